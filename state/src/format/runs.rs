//! What is stored of runs and children: "Stored format" in `docs/internals/steps.md`. All types are stored by position.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::causes::Work;
use super::record::RecordKey;
use crate::types::retry::RetryPolicy;

/// The name of a [`Message`].
pub(crate) const RUN_MESSAGE: &str = "funk.run";
/// Begins the row of a child that waits for room in its entity. Deeper ones come first.
pub(crate) const QUEUED: &str = "queued/";
/// Begins the rows of all children.
pub(crate) const CHILDREN: &str = "child/";

const INFIX: &str = ":run-";
pub(crate) const ID_DIGITS: usize = 32;
/// The name of a run is so much longer than that of its function.
pub(crate) const RUN_SUFFIX_BYTES: usize = INFIX.len() + ID_DIGITS;

/// `id` has 32 hexadecimal digits.
pub(crate) fn run_name(function: &str, id: &str) -> String {
    [function, INFIX, id].concat()
}

/// The name by which a program knows a job. That of a run is the name of its function.
pub fn plain_name(job: &str) -> &str {
    function_of(job).unwrap_or(job)
}

/// The function that a job runs, if the job has the name of a run.
pub(crate) fn function_of(job: &str) -> Option<&str> {
    let (function, id) = job.rsplit_once(INFIX)?;
    let is_id = id.len() == ID_DIGITS && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_id.then_some(function)
}

/// The row with a [`Run`]. Like the following, it is in the map that the jobs of an entity share.
pub(crate) fn run_row(job: &str) -> String {
    format!("run/{job}")
}

pub(crate) fn queued_row(job: &str, depth: u8, since_ms: u64) -> String {
    format!("{QUEUED}{:02x}/{since_ms:016x}/{job}", u8::MAX - depth)
}

/// The row with a job's [`Family`].
pub(crate) fn family_row(job: &str) -> String {
    format!("family/{job}")
}

/// The prefix of the rows of a family's children.
pub(crate) fn child_rows(family: u64) -> String {
    format!("{CHILDREN}{family:016x}/")
}

/// The prefix of the rows of the children that have ended, or of those that have not.
pub(crate) fn child_rows_in(family: u64, has_ended: bool) -> String {
    child_rows(family) + if has_ended { "ended/" } else { "open/" }
}

/// The prefix of the rows of a job's watchers. The length keeps names with a slash apart.
pub(crate) fn watcher_rows(job: &str) -> String {
    format!("{}/{job}/", job.len())
}

/// The row with a watcher's [`Parent`] and token.
pub(crate) fn watcher_row(job: &str, token: u64) -> String {
    format!("{}{token:016x}", watcher_rows(job))
}

/// A job with an argument (rule W34).
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Run {
    /// Tells this start from others under the same name.
    pub(crate) token: u64,
    /// Empty once the run has ended.
    pub(crate) argument: Bytes,
    pub(crate) policy: Option<RetryPolicy>,
    /// The number of its ancestors.
    pub(crate) depth: u8,
    pub(crate) parent: Option<Parent>,
    /// Only a run without a parent has this.
    pub(crate) request: Option<Request>,
    /// Since when it waits for room.
    pub(crate) queued_ms: Option<u64>,
    /// Why its parent has aborted it. If it is kept, it then leaves its parent.
    pub(crate) aborted: Option<String>,
    /// The trace context of its caller, as it is stored.
    pub(crate) trace: Bytes,
    /// The ids of its steps are derived from this (rule W1).
    pub(crate) seed: u64,
}

/// What recognises a repeat of the request that has started a run.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Request {
    /// Of the argument, and of the caller if the id is derived.
    pub(crate) fingerprint: u64,
    /// The derived key of the call (rule E43).
    pub(crate) call: Option<Bytes>,
    /// The outcome lasts while this can run again (rule E42).
    pub(crate) work: Option<Work>,
}

/// Where the end of a child is reported. The parent's own id changes at each wait.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Parent {
    pub(crate) entity: RecordKey,
    pub(crate) job: String,
    pub(crate) family: u64,
    pub(crate) step_id: String,
}

/// The children of one job, from its start to its end (rule W35).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Family {
    pub(crate) id: u64,
    /// How often the job has failed for good. The children of earlier rounds have been aborted.
    pub(crate) round: u32,
    /// How many children have yet to report their end.
    pub(crate) open: u32,
}

/// The round of a child that has lost its race, or whose step was cut off. No family reaches it.
pub(crate) const LOST_ROUND: u32 = u32::MAX;

/// A child as its parent knows it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Child {
    pub(crate) step: String,
    pub(crate) entity: RecordKey,
    pub(crate) job: String,
    pub(crate) token: u64,
    pub(crate) round: u32,
    /// How many errors its step had yielded before the start.
    pub(crate) errors: u32,
    pub(crate) is_detached: bool,
    pub(crate) outcome: Option<RunOutcome>,
}

/// The result of a run, or why it has none.
#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
pub type RunOutcome = Result<Bytes, String>;

/// What the owners of parents and children send each other, and themselves. Append only.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Message {
    Start {
        job: String,
        run: Box<Run>,
        timeout_ms: Option<u64>,
    },
    Ended {
        parent: Parent,
        token: u64,
        outcome: RunOutcome,
    },
    Abort {
        job: String,
        token: u64,
        reason: String,
    },
    /// A child that no longer exists is reported as failed.
    Check {
        job: String,
        token: u64,
        parent: Parent,
    },
    Sweep(Sweep),
    /// Deletes the outcome of a run without a parent.
    Forget {
        job: String,
        token: u64,
        work: Option<Work>,
    },
    /// Asks for an `Ended` once a job has ended that the sender has not started (rule W36).
    Watch {
        job: String,
        token: u64,
        parent: Parent,
    },
    /// Sends that to the next of a job's watchers.
    WakeWatchers {
        job: String,
    },
}

/// Visits the next page of a family's children.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Sweep {
    pub(crate) job: String,
    pub(crate) family: u64,
    /// The last row that it has visited, or else the prefix of the rows.
    pub(crate) after: Bytes,
    /// With this it checks the children, and comes again after that time. Otherwise it aborts those that nobody waits for.
    pub(crate) interval_ms: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::encode;

    const ID: &str = "0123456789abcdef0123456789abcdef";

    #[test]
    fn only_the_name_of_a_run_has_a_function() {
        assert_eq!(function_of(&run_name("a:b", ID)), Some("a:b"));
        for job in ["a", "a:run-1", &format!("a:run-{ID}0"), &format!("a:{ID}")] {
            assert_eq!(function_of(job), None);
        }
    }

    #[test]
    fn golden_rows_of_runs_and_children() {
        assert_eq!(
            [
                run_row("j"),
                queued_row("j", 1, 10),
                family_row("j"),
                child_rows_in(11, false),
                child_rows_in(11, true),
                watcher_row("j", 12)
            ],
            [
                "run/j",
                "queued/fe/000000000000000a/j",
                "family/j",
                "child/000000000000000b/open/",
                "child/000000000000000b/ended/",
                "1/j/000000000000000c"
            ]
        );
        let (entity, job) = (RecordKey(Bytes::from("e")), "j".to_owned());
        let family = Family {
            id: 1,
            round: 2,
            open: 3,
        };
        let child = Child {
            step: "s".to_owned(),
            entity,
            job,
            token: 4,
            round: 5,
            errors: 6,
            is_detached: true,
            outcome: Some(Ok("r".into())),
        };
        let golden = b"\x01\x02\x03\x01s\x01e\x01j\x04\x05\x06\x01\x01\0\x01r";
        assert_eq!(encode(&(family, child)), &golden[..]);
    }

    #[test]
    fn golden_messages_of_runs() {
        let (job, token) = (|| "j".to_owned(), 7);
        let parent = || Parent {
            entity: RecordKey(Bytes::from("e")),
            job: "p".to_owned(),
            family: 1,
            step_id: "i".to_owned(),
        };
        let run = Run {
            token,
            argument: "a".into(),
            policy: None,
            depth: 2,
            parent: Some(parent()),
            request: Some(Request {
                fingerprint: 3,
                call: Some("c".into()),
                work: None,
            }),
            queued_ms: Some(4),
            aborted: Some("b".to_owned()),
            trace: "t".into(),
            seed: 6,
        };
        let messages: [(Message, &[u8]); 8] = [
            (
                Message::Start {
                    job: job(),
                    run: Box::new(run),
                    timeout_ms: Some(5),
                },
                b"\0\x01j\x07\x01a\0\x02\x01\x01e\x01p\x01\x01i\x01\x03\x01\x01c\0\x01\x04\x01\x01b\x01t\x06\x01\x05",
            ),
            (
                Message::Ended {
                    parent: parent(),
                    token,
                    outcome: Err("f".to_owned()),
                },
                b"\x01\x01e\x01p\x01\x01i\x07\x01\x01f",
            ),
            (
                Message::Abort {
                    job: job(),
                    token,
                    reason: "r".to_owned(),
                },
                b"\x02\x01j\x07\x01r",
            ),
            (
                Message::Check {
                    job: job(),
                    token,
                    parent: parent(),
                },
                b"\x03\x01j\x07\x01e\x01p\x01\x01i",
            ),
            (
                Message::Sweep(Sweep {
                    job: job(),
                    family: 1,
                    after: "a".into(),
                    interval_ms: Some(2),
                }),
                b"\x04\x01j\x01\x01a\x01\x02",
            ),
            (
                Message::Forget {
                    job: job(),
                    token,
                    work: None,
                },
                b"\x05\x01j\x07\0",
            ),
            (
                Message::Watch {
                    job: job(),
                    token,
                    parent: parent(),
                },
                b"\x06\x01j\x07\x01e\x01p\x01\x01i",
            ),
            (Message::WakeWatchers { job: job() }, b"\x07\x01j"),
        ];
        for (message, golden) in messages {
            assert_eq!(encode(&message), golden);
        }
    }
}
