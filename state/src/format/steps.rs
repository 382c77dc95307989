//! What is stored of a job beside its name: "Stored format" in `docs/internals/steps.md`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::format::head::{Collection, Head};
use crate::format::record::{BYTES_VERSION, Content, State};
use crate::types::retry::RetryPolicy;

/// Begins the name of a job's map. No name in the state protocol has a space.
const MAP_PREFIX: &str = "funk.job ";
/// Begins the name of that map while the job is kept.
const KEPT_PREFIX: &str = "funk.kept ";
/// The name of the message that hands back unread signals. Its body is the job's name.
pub(crate) const UNREAD_MESSAGE: &str = "funk.unread";

/// The map with what outlives the jobs of an entity: unread signals and outcomes.
pub(crate) const SHARED_MAP: &str = "funk jobs";
/// The map with those who wait for the ends of an entity's jobs (rule W36).
pub(crate) const WATCHERS_MAP: &str = "funk watchers";
/// The map that an entity has while an import has yet to write rows of its jobs (rule W28).
pub(crate) const IMPORT_MAP: &str = "funk import";
/// The row of [`SHARED_MAP`] with the names of the jobs that have an outcome, oldest first.
pub(crate) const ENDED: &str = "ended";
/// Begins the row of a step that has [begun](Begun).
pub(crate) const BEGUN: &str = "begun/";

/// Begins the row with the result of a step.
pub(crate) const STEP: &str = "step/";

/// Begins the rows with the order of the outcomes (rule W30).
pub(crate) const ORDER: &str = "order/";

/// The row from which the ids of the steps are derived.
pub(crate) const SEED: &str = "seed";
/// Steps may have run without a mark (rule W18).
pub(crate) const UNMARKED: &str = "unmarked";
/// The row with the [`RetryPolicy`](crate::RetryPolicy).
pub(crate) const RETRY: &str = "retry";
/// The row with the reason why the job has failed for good.
pub(crate) const FAILURE: &str = "failure";
/// The row with the version of the code under which the job began, unless that is 1.
pub(crate) const VERSION: &str = "version";
/// The row that says that a policy has run out. It has the name of the last step, or `null`.
pub(crate) const EXHAUSTED: &str = "exhausted";
/// The empty row that says that the job is to be kept.
pub(crate) const KEEP: &str = "keep";
/// The row with the job's [`Kept`](super::job_notes::Kept).
pub(crate) const KEPT: &str = "kept";
/// The row that counts how often the job was resumed.
pub(crate) const RESUMED: &str = "resumed";
/// Begins the row with the number of a step's error that has ended the job.
pub(crate) const FINAL: &str = "final/";
/// The row with the time of the entity's expiry, if the job was started or resumed after that (rule W27).
pub(crate) const OVERDUE: &str = "overdue";
/// The empty row that says that the handler of a failure has changed something. It is a prefix of the next two.
pub(crate) const HANDLED: &str = "handler";
/// Begins the empty row of a step or wait that the handler of a failure has begun.
pub(crate) const HANDLER: &str = "handler/";
/// Precedes the name of a signal that the handler of the failure has consumed.
pub(crate) const HANDLER_SIGNAL: &str = "handler-signal/";
/// Begins the empty row of an event whose wait has timed out.
pub(crate) const IDLE: &str = "idle/";
/// Begins the row of [`SHARED_MAP`] with a job's [`Left`](super::job_notes::Left).
pub(crate) const LEFT: &str = "left/";

/// The reason with which a second start stops a job (rule W14).
pub(crate) const REPLACED_REASON: &str = "a new start has replaced the job";
/// The reason with which an expiry stops a job (rule W27).
pub(crate) const EXPIRED_REASON: &str = "the entity has expired";

pub(crate) fn map_of(job: &str) -> String {
    format!("{MAP_PREFIX}{job}")
}

/// The inverse of [`map_of`].
pub(crate) fn job_of(map: &str) -> Option<&str> {
    map.strip_prefix(MAP_PREFIX)
}

pub(crate) fn kept_map_of(job: &str) -> String {
    format!("{KEPT_PREFIX}{job}")
}

/// The inverse of [`kept_map_of`].
pub(crate) fn kept_job_of(map: &str) -> Option<&str> {
    map.strip_prefix(KEPT_PREFIX)
}

/// Whether a map has the name of one that holds steps, signals, outcomes or watchers, or marks their import.
pub(crate) fn is_job_map(map: &str) -> bool {
    [SHARED_MAP, WATCHERS_MAP, IMPORT_MAP].contains(&map)
        || job_of(map).or(kept_job_of(map)).is_some()
}

/// The row with the result of a step.
pub(crate) fn step_row(name: &str) -> String {
    [STEP, name].concat()
}

/// The row with the value of a signal.
pub(crate) fn signal_row(name: &str) -> String {
    format!("signal/{name}")
}

/// The row with the [`Deadline`] of a wait or a sleep.
pub(crate) fn wait_row(name: &str) -> String {
    format!("wait/{name}")
}

/// The name of the wait for an event, after so many others for it.
pub(crate) fn event_wait(event: &str, number: u32) -> String {
    format!("{event} {number}")
}

/// The row with the event that has ended a wait.
pub(crate) fn event_row(wait: &str) -> String {
    format!("event/{wait}")
}

pub(crate) fn begun_row(step: &str) -> String {
    format!("{BEGUN}{step}")
}

/// The prefix of the rows with the order of a job, or of the handler of its failure.
pub(crate) fn order_rows(has_failed: bool) -> &'static str {
    match has_failed {
        true => "order/handler/",
        false => "order/job/",
    }
}

pub(crate) fn order_row(has_failed: bool, number: u32) -> String {
    format!("{}{number:08x}", order_rows(has_failed))
}

/// The item by which the order names the outcome in this row. A signal or an event is the outcome of its wait.
pub(crate) fn order_item(row: &str) -> String {
    match row.split_once('/') {
        Some(("signal" | "event", wait)) => wait_row(wait),
        _ => row.to_owned(),
    }
}

/// The prefix of some rows of one name. The length keeps names with a slash apart.
fn prefix(what: &str, name: &str) -> String {
    format!("{what}/{}/{name}/", name.len())
}

/// The prefix of a step's [errors](StoredError).
pub(crate) fn error_rows(step: &str) -> String {
    prefix("error", step)
}

/// The [prefix](error_rows) of an item, if that is an error's.
pub(crate) fn error_rows_of(item: &[u8]) -> Option<&[u8]> {
    item.strip_prefix(b"error/")?;
    Some(&item[..=item.iter().rposition(|byte| *byte == b'/')?])
}

/// The step in the item of an error, of which this is the part `LENGTH/NAME/NUMBER`.
pub(crate) fn failed_step(item: &str) -> Option<&str> {
    Some(item.split_once('/')?.1.rsplit_once('/')?.0)
}

/// The row with the error that a step yields after so many others.
pub(crate) fn error_row(step: &str, number: u32) -> String {
    format!("{}{number:08x}", error_rows(step))
}

/// The row of [`SHARED_MAP`] with a job's result.
pub(crate) fn result_row(job: &str) -> String {
    format!("result/{job}")
}

/// The row of [`SHARED_MAP`] with the reason why a job has failed for good.
pub(crate) fn failure_row(job: &str) -> String {
    format!("failure/{job}")
}

/// The row of [`SHARED_MAP`] with a job's [`Mailbox`].
pub(crate) fn mailbox_row(job: &str) -> String {
    format!("mailbox/{job}")
}

/// The row of [`SHARED_MAP`] with a job's [`Successor`].
pub(crate) fn successor_row(job: &str) -> String {
    format!("successor/{job}")
}

/// The prefix in [`SHARED_MAP`] of the signals that no job of this name has consumed.
pub(crate) fn unread_rows(job: &str) -> String {
    prefix("unread", job)
}

/// Returns what orders an unread signal by its arrival, and its name.
pub(crate) fn parse_unread<'a>(job: &str, item: &'a [u8]) -> Option<((&'a str, &'a str), &'a str)> {
    let rest = str::from_utf8(item).ok()?.strip_prefix(&unread_rows(job))?;
    let (mailbox, rest) = rest.split_once('/')?;
    let (name, number) = rest.splitn(3, '/').nth(2)?.rsplit_once('/')?;
    Some(((mailbox, number), name))
}

/// The signals and events that wait for a running job (rule W9). Stored as JSON, like the following types.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Mailbox {
    /// Begins with the time of its creation.
    pub(crate) id: String,
    pub(crate) next: u64,
    pub(crate) len: usize,
    /// The most that any sender has asked for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) if_unread: Option<IfUnread>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) restart: Option<Restart>,
}

/// What a sender wants if the job ends without reading its signal (rule W15). In any case, it raises a condition until it is taken.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
pub enum IfUnread {
    /// The signal is listed as reported, which fails a test.
    Report,
    /// The entity gets a message.
    HandBack,
}

/// The job starts anew if it returns without reading one of these events (rule W15).
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Restart {
    /// The number of the last such event of each name. A job takes them in order, so it has read all if it has read that one.
    pub(crate) events: BTreeMap<String, u64>,
    pub(crate) policy: Option<RetryPolicy>,
}

/// The job that starts when the handler of a failure ends (rule W14).
#[derive(Serialize, Deserialize)]
pub(crate) struct Successor {
    pub(crate) policy: Option<RetryPolicy>,
    pub(crate) mailbox: Option<Mailbox>,
}

impl Mailbox {
    pub(crate) fn rows(&self, job: &str) -> String {
        format!("{}{}/", unread_rows(job), self.id)
    }

    pub(crate) fn rows_of(&self, job: &str, source: &Source) -> String {
        self.rows(job) + &prefix(source.label(), source.name())
    }

    pub(crate) fn item(&self, job: &str, source: &Source, number: u64) -> String {
        format!("{}{number:016x}", self.rows_of(job, source))
    }

    pub(crate) fn next_item(&self, job: &str, source: &Source) -> String {
        self.item(job, source, self.next)
    }
}

/// What can end a wait before its time, with its name.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
pub enum Source {
    /// A job takes one of each name.
    Signal(String),
    /// A job takes any number of each name, in order.
    Event(String),
    /// Its result or its error.
    Step(String),
}

#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
impl Source {
    /// The name that the program has given it.
    pub fn name(&self) -> &str {
        let (Self::Signal(name) | Self::Event(name) | Self::Step(name)) = self;
        name
    }

    /// The name of the variant.
    pub fn label(&self) -> &'static str {
        match self {
            Self::Signal(_) => "signal",
            Self::Event(_) => "event",
            Self::Step(_) => "step",
        }
    }
}

/// A step that has begun and has no result (rule W10).
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Begun {
    /// The failures that the step's own policy has counted (rule W7).
    pub(crate) failures: u32,
    pub(crate) retry_ms: u64,
    /// The last error. A step that only polls has none.
    pub(crate) error: Option<String>,
    /// All tries that have failed, with or without a policy.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) tries: u32,
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

/// The error of a step's action (rule W6).
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
pub struct StoredError {
    /// For operators.
    pub message: String,
    /// What the program needs to raise the error again.
    pub data: String,
    /// Whether the step's own policy allows no further attempt.
    pub is_final: bool,
    /// Whether the job itself has stopped the step.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_cut_off: bool,
    /// Whether the job has acted on the error, so that the step must not run again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_acted_on: bool,
    /// Whether that act may have come from a parallel branch, which has not seen the error.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_parallel: bool,
}

impl StoredError {
    /// When it has occurred, if an SDK of release 0.1.4 has stored it. Those ordered errors by this time, each in a unit of its own.
    pub(crate) fn time(&self) -> Option<f64> {
        let data: serde_json::Value = serde_json::from_str(self.data.split_once('\n')?.1).ok()?;
        data.get("at").or(data.get(0))?.as_f64()
    }
}

/// The state of a wait, a sleep or a race.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Deadline {
    pub(crate) until_ms: u64,
    /// Once this is set, no signal of the wait's name is accepted (rule W2).
    pub(crate) timed_out: bool,
    /// Only a race has these fields (rule W8).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) sources: Vec<Source>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) winner: Option<Source>,
    /// While the entity's record names this wait: the sources of the job's other waits.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) beside: Vec<Source>,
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
    /// Whether the job has failed for good because a policy has run out. It is a further byte 1, which older rows lack.
    #[serde(skip)]
    pub(crate) is_exhausted: bool,
}

impl Progress {
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (progress, rest) = postcard::take_from_bytes(bytes).ok()?;
        Some(Self {
            is_exhausted: rest.first() == Some(&1),
            ..progress
        })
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
        let mut data = postcard::to_extend(self, Vec::new()).expect("plain data always encodes");
        data.extend(self.is_exhausted.then_some(1));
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

    /// Whether a map holds the steps of one of these jobs or of a kept one, or their signals and outcomes.
    pub(crate) fn is_steps(&self, map: &str) -> bool {
        is_job_map(map) && job_of(map).is_none_or(|job| self.jobs.contains_key(job))
    }

    /// Whether jobs may have a compensation, kept steps or signals, which an expiry must not erase (rule W27).
    pub(crate) fn delays_expiry(&self) -> bool {
        let may_have_signals = self.maps.contains_key(SHARED_MAP);
        let mut jobs = self.jobs.keys();
        !self.kept.is_empty()
            || !self.left.is_empty()
            || jobs.any(|job| may_have_signals || self.steps(job).is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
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
            is_exhausted: false,
        };
        let golden = &b"\x01\x02\x03\x04\x01\x01\x01s\x01\x01e"[..];
        assert_eq!(progress.encode().unwrap().data, golden);
        assert_eq!(Progress::decode(golden).as_ref(), Some(&progress));
        let exhausted = Progress {
            is_exhausted: true,
            ..progress
        };
        let golden = [golden, b"\x01"].concat();
        assert_eq!(exhausted.encode().unwrap().data, golden);
        assert_eq!(Progress::decode(&golden), Some(exhausted));
        assert_eq!(Progress::default().encode(), None);

        let entity = RecordKey::entity("room", b"a").unwrap();
        let key = entity.part(KeyType::Waiting, &1_u64.to_be_bytes()).0;
        assert_eq!(key, &b"\x0d\0\x06\x04rooma\0\0\0\0\0\0\0\x01"[..]);
        assert_eq!(shard_of(&key, 7), Some(funk::key::shard_of(b"a", 7)));
    }

    #[test]
    fn golden_rows_of_errors_races_and_mailboxes() {
        let mailbox = Mailbox {
            id: "m".to_owned(),
            next: 10,
            len: 2,
            ..Mailbox::default()
        };
        let event = Source::Event("a/b".to_owned());
        let item = mailbox.next_item("j", &event);
        assert_eq!(
            [
                &item,
                &mailbox_row("j"),
                &error_row("s", 1),
                &begun_row("s"),
                &event_row("w"),
                &result_row("j"),
                &failure_row("j")
            ],
            [
                "unread/1/j/m/event/3/a/b/000000000000000a",
                "mailbox/j",
                "error/1/s/00000001",
                "begun/s",
                "event/w",
                "result/j",
                "failure/j"
            ]
        );
        assert_eq!(
            parse_unread("j", item.as_bytes()),
            Some((("m", "000000000000000a"), "a/b"))
        );
        let deadline = Deadline {
            sources: vec![Source::Signal("s".to_owned()), Source::Step("t".to_owned())],
            winner: Some(event),
            ..Deadline::default()
        };
        let error = StoredError {
            message: "m".to_owned(),
            data: "d".to_owned(),
            is_final: true,
            ..StoredError::default()
        };
        assert_eq!(
            serde_json::to_string(&(mailbox, deadline, error, Begun::default())).unwrap(),
            concat!(
                r#"[{"id":"m","next":10,"len":2},"#,
                r#"{"until_ms":0,"timed_out":false,"sources":[{"signal":"s"},{"step":"t"}],"winner":{"event":"a/b"}},"#,
                r#"{"message":"m","data":"d","is_final":true},{"failures":0,"retry_ms":0,"error":null}]"#
            )
        );
    }

    #[test]
    fn golden_rows_of_successors_and_tries() {
        let mailbox = Mailbox {
            if_unread: Some(IfUnread::HandBack),
            restart: Some(Restart {
                events: [("e".to_owned(), 2)].into(),
                policy: None,
            }),
            ..Mailbox::default()
        };
        let successor = Successor {
            policy: None,
            mailbox: Some(mailbox),
        };
        let begun = Begun {
            tries: 2,
            ..Begun::default()
        };
        assert_eq!(
            serde_json::to_string(&(successor, IfUnread::Report, begun)).unwrap(),
            concat!(
                r#"[{"policy":null,"mailbox":{"id":"","next":0,"len":0,"if_unread":"hand_back","restart":{"events":{"e":2},"policy":null}}},"#,
                r#""report",{"failures":0,"retry_ms":0,"error":null,"tries":2}]"#
            )
        );
        assert_eq!(
            [kept_map_of("j"), successor_row("j")],
            ["funk.kept j", "successor/j"]
        );
    }

    #[test]
    fn golden_rows_of_the_order_and_of_errors_that_were_acted_on() {
        assert_eq!(
            [order_row(false, 10), order_row(true, 0)],
            ["order/job/0000000a", "order/handler/00000000"]
        );
        let error = StoredError {
            is_cut_off: true,
            is_acted_on: true,
            is_parallel: true,
            ..StoredError::default()
        };
        assert_eq!(
            serde_json::to_string(&error).unwrap(),
            r#"{"message":"","data":"","is_final":false,"is_cut_off":true,"is_acted_on":true,"is_parallel":true}"#
        );
    }

    #[test]
    fn golden_times_in_the_errors_of_released_sdks() {
        let data = [
            "E: e\n{\"at\": 1.5}",
            "E: e\n[2,[\"error\"]]",
            "E: e\n[]",
            "7",
        ];
        let error = |data: &str| StoredError {
            data: data.to_owned(),
            ..StoredError::default()
        };
        let times = data.map(|data| error(data).time());
        assert_eq!(times, [Some(1.5), Some(2.0), None, None]);
    }

    #[test]
    fn golden_rows_of_jobs() {
        let names = [map_of("j"), step_row("s"), signal_row("s"), wait_row("s")];
        assert_eq!(names, ["funk.job j", "step/s", "signal/s", "wait/s"]);
        let deadline = Deadline {
            until_ms: 9,
            timed_out: true,
            ..Deadline::default()
        };
        assert_eq!(
            serde_json::to_string(&(deadline, RetryPolicy::default().attempts(3))).unwrap(),
            r#"[{"until_ms":9,"timed_out":true},{"attempts":3,"backoff_ms":100,"max_backoff_ms":300000}]"#
        );
    }
}
