//! [`Position`]: how far the code of a job has come, and [`Segment`]: what it has read on the way (rules W23 and W26).

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The row with the job's [`Position`].
pub(crate) const POSITION: &str = "position";
/// The row with the [`Position`] of the handler of the job's failure.
pub(crate) const HANDLER_POSITION: &str = "handler-position";
/// Begins the rows with a [`Segment`]. They sort last, so that pages can end before them.
pub(crate) const READS: &str = "~read/";

/// Begins the records of a job, or of the handler of its failure after so many resumptions.
pub(crate) fn records_of(resumed: Option<u32>) -> String {
    let run = resumed.map_or(0, |count| u64::from(count) + 1);
    format!("{READS}{run:x}/")
}

pub(crate) fn record_row(prefix: &str, number: u32) -> String {
    format!("{prefix}{number:08x}")
}

/// A call of a step or a wait.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Point {
    pub(crate) name: String,
    pub(crate) is_wait: bool,
    /// How often the attempt had used this name and got an error.
    pub(crate) uses: u32,
    /// The number of explicit commits with changes before it.
    pub(crate) commits: u32,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Position {
    /// The last step or wait.
    pub(crate) point: Option<Point>,
    /// The number of explicit commits with changes, before and after it.
    pub(crate) commits: u32,
    /// The number of changes that steps, waits and flushes have committed for the job's own code.
    pub(crate) carried: u32,
    /// That number after the last flush (rule W33).
    pub(crate) flushed: u32,
    /// Those of the last of these transactions. Without a point, those of the first explicit commits.
    pub(crate) fingerprints: Vec<u64>,
    /// The version of the code that has come so far, or 0 if its program does not report versions (rule W26).
    pub(crate) version: u32,
    /// Whether the job has parallel branches, which reach their steps in any order.
    pub(crate) is_parallel: bool,
    /// Whether the point is a wait that has run beside other branches, so that their commits may precede or follow it.
    pub(crate) had_branches: bool,
    /// Whether a higher version has left the old path, and has yet to pass the changes that were carried on it (rule W26).
    pub(crate) is_in_doubt: bool,
    /// The step or wait at which a higher version has left the old path, until the job reaches it after all (rule W26).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) missed: Option<String>,
    /// The number of rows with a [`Segment`].
    pub(crate) records: u32,
    #[serde(skip_serializing_if = "Branches::is_empty")]
    pub(crate) branches: Branches,
    /// What has preceded the point. `None` once the job has had branches or errors, with which that can differ between attempts.
    pub(crate) counts: Option<Counts>,
}

/// Some of the steps and waits that have run in parallel (rule W31).
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Branches {
    /// In the order of their calls.
    pub(crate) names: Vec<String>,
    /// How many of them were called before the position's point.
    pub(crate) passed: usize,
}

impl Branches {
    fn is_empty(&self) -> bool {
        self.names.is_empty()
    }
}

/// What a job's own code has done outside its steps (rule W32).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Counts {
    pub(crate) writes: u32,
    pub(crate) calls: u32,
}

/// The reads that have preceded one step, wait or explicit commit. Stored by position.
#[derive(PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Segment {
    pub(crate) reads: Vec<Read>,
    /// The sum of the hashes of those that have not fitted.
    pub(crate) rest: Option<u64>,
    /// `None` is an explicit commit.
    pub(crate) end: Option<Point>,
}

/// A reply, as its difference from the last one with this key. Stored by position.
#[derive(PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Read {
    /// A hash of what was asked for.
    pub(crate) key: u64,
    /// How many bytes at the start and at the end have stayed.
    prefix: usize,
    suffix: usize,
    pub(crate) middle: Bytes,
}

impl Read {
    pub(crate) fn new(key: u64, last: &[u8], reply: &[u8]) -> Self {
        let is_equal = |(old, new): &(&u8, &u8)| old == new;
        let prefix = last.iter().zip(reply).take_while(is_equal).count();
        let (old, new) = (last[prefix..].iter().rev(), reply[prefix..].iter().rev());
        let suffix = old.zip(new).take_while(is_equal).count();
        Self {
            key,
            prefix,
            suffix,
            middle: Bytes::copy_from_slice(&reply[prefix..reply.len() - suffix]),
        }
    }

    pub(crate) fn reply(&self, last: &[u8]) -> Bytes {
        let start = &last[..self.prefix.min(last.len())];
        let end = &last[last.len().saturating_sub(self.suffix)..];
        [start, &self.middle, end].concat().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_stores_only_its_difference() {
        for (last, reply, middle) in [
            ("", "abc", "abc"),
            ("abc", "abc", ""),
            ("a9c", "a10c", "10"),
            ("aa", "aaa", "a"),
            ("aba", "a", ""),
        ] {
            let read = Read::new(0, last.as_bytes(), reply.as_bytes());
            assert_eq!(read.middle, middle);
            assert_eq!(read.reply(last.as_bytes()), reply);
        }
    }
}
