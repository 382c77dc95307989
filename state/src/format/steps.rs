//! What is stored of a job beside its name: "Stored format" in `docs/internals/steps.md`.

use serde::{Deserialize, Serialize};

use crate::format::head::{Collection, Head};
use crate::format::record::{BYTES_VERSION, Content, State};

/// Begins the name of a job's map. No name in the state protocol has a space.
const MAP_PREFIX: &str = "funk.job ";

/// The row from which the ids of the steps are derived.
pub(crate) const SEED: &str = "seed";
/// The row with the [`RetryPolicy`](crate::RetryPolicy).
pub(crate) const RETRY: &str = "retry";
/// The row with the reason why the job has failed for good.
pub(crate) const FAILURE: &str = "failure";

pub(crate) fn map_of(job: &str) -> String {
    format!("{MAP_PREFIX}{job}")
}

/// The inverse of [`map_of`].
pub(crate) fn job_of(map: &str) -> Option<&str> {
    map.strip_prefix(MAP_PREFIX)
}

/// The row with the result of a step.
pub(crate) fn step_row(name: &str) -> String {
    format!("step/{name}")
}

/// The row with the value of a signal.
pub(crate) fn signal_row(name: &str) -> String {
    format!("signal/{name}")
}

/// The row with the [`Deadline`] of a wait or a sleep.
pub(crate) fn wait_row(name: &str) -> String {
    format!("wait/{name}")
}

/// Stored as JSON.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Deadline {
    pub(crate) until_ms: u64,
    /// Once this is set, no signal is accepted (rule W2).
    pub(crate) timed_out: bool,
}

/// What a job waits for.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Wait {
    pub(crate) name: String,
    /// Whether a signal of that name ends it. Otherwise it is a sleep.
    pub(crate) takes_signal: bool,
    pub(crate) until_ms: u64,
}

/// What the attempts of a job have left in its record, as its state (rule W3). The record's timer counts the failures.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// The epoch under which an attempt has begun and not ended.
    pub(crate) running: Option<u64>,
    /// The failures that were not the job's.
    pub(crate) excused: u32,
    pub(crate) crashes: u32,
    /// Whether the job has failed for good, which its entity does not record yet.
    pub(crate) is_final: bool,
    /// The step in which the last attempt has failed.
    pub(crate) step: Option<String>,
    pub(crate) error: Option<String>,
}

impl Progress {
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok()
    }

    /// A corrupt one counts as none: it holds nothing that safety depends on.
    pub(crate) fn of(job: &Content) -> Self {
        let state = job.state.as_ref();
        state
            .and_then(|state| Self::decode(&state.data))
            .unwrap_or_default()
    }

    /// `None` if it is empty, so that the record has its earlier format.
    pub(crate) fn encode(&self) -> Option<State> {
        let data = postcard::to_extend(self, Vec::new()).expect("plain data always encodes");
        (*self != Self::default()).then(|| State {
            version: BYTES_VERSION,
            data: data.into(),
        })
    }
}

impl Head {
    pub(crate) fn steps(&self, job: &str) -> Option<Collection> {
        self.maps.get(&map_of(job)).copied()
    }

    /// Whether a map holds the steps of one of these jobs.
    pub(crate) fn is_steps(&self, map: &str) -> bool {
        job_of(map).is_some_and(|job| self.jobs.contains_key(job))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RetryPolicy;
    use crate::format::key_type::KeyType;
    use crate::format::keys::shard_of;
    use crate::format::record::{Record, RecordKey};
    use crate::types::ids::JobId;

    #[test]
    fn golden_bytes_of_jobs() {
        let mut record = Record::default();
        let wait = Wait {
            name: "w".to_owned(),
            takes_signal: true,
            until_ms: 9,
        };
        record.content.edit_head(|head| {
            head.jobs.insert("j".to_owned(), JobId(7));
            head.waits.insert("j".to_owned(), wait);
        });
        let golden = &b"\x01\0\0\0\x01\0\0\x01\x01j\x07\0\x0a\x07\x01\x01j\x01w\x01\x09"[..];
        assert_eq!(record.encode().unwrap(), golden);
        assert_eq!(Record::decode(golden), Ok(record));

        let progress = Progress {
            running: Some(2),
            excused: 3,
            crashes: 4,
            is_final: true,
            step: Some("s".to_owned()),
            error: Some("e".to_owned()),
        };
        let golden = &b"\x01\x02\x03\x04\x01\x01\x01s\x01\x01e"[..];
        assert_eq!(progress.encode().unwrap().data, golden);
        assert_eq!(Progress::decode(golden), Some(progress));
        assert_eq!(Progress::default().encode(), None);

        let entity = RecordKey::entity("room", b"a").unwrap();
        let key = entity.part(KeyType::Waiting, &1_u64.to_be_bytes()).0;
        assert_eq!(key, &b"\x0d\0\x06\x04rooma\0\0\0\0\0\0\0\x01"[..]);
        assert_eq!(shard_of(&key, 7), Some(funk::key::shard_of(b"a", 7)));
    }

    #[test]
    fn golden_rows_of_jobs() {
        let names = [map_of("j"), step_row("s"), signal_row("s"), wait_row("s")];
        assert_eq!(names, ["funk.job j", "step/s", "signal/s", "wait/s"]);
        let deadline = Deadline {
            until_ms: 9,
            timed_out: true,
        };
        assert_eq!(
            serde_json::to_string(&(deadline, RetryPolicy::default().attempts(3))).unwrap(),
            r#"[{"until_ms":9,"timed_out":true},{"attempts":3,"backoff_ms":100,"max_backoff_ms":300000}]"#
        );
    }
}
