//! What nodes and clients send each other about entities.

#[cfg(test)]
mod access_tests;
pub(crate) mod call_ids;
pub(crate) mod causes;
pub(crate) mod errors;
pub(crate) mod feed;
pub(crate) mod index;
pub(crate) mod limits;
pub(crate) mod lineage;
pub(crate) mod message;
pub(crate) mod repair;
pub(crate) mod runs;
pub(crate) mod version_8;

use std::collections::BTreeSet;

use bytes::Bytes;
use funk::ShardId;
use postcard::ser_flavors::Size;
use serde::{Deserialize, Serialize, Serializer};

use crate::engine::custody::StoreId;
use crate::engine::durable::Seen;
use crate::format::head::{Collection, Head, StoredMessage};
use crate::format::record::{CallId, Content, Fingerprint, RecordKey, State, Subject, Timer};
use crate::format::repeat::Rule;
use crate::format::steps::Wait;
use crate::format::tickets::Ticket;
use crate::store::batch::{BackupSize, Change};
use crate::types::error::Error;
use crate::types::limits::MAX_IDEMPOTENCY_KEY_BYTES;
use crate::types::position::Position;
pub(crate) use errors::{await_upgrade, decode_response, is_unknown_call};

/// The name of the service.
pub(crate) const SERVICE: &str = "funk.entities";
/// The name of the message in which a client sends a [`Follow`], since any other call needs an operator's certificate.
pub(crate) const FOLLOW_MESSAGE: &str = "funk.follow";

/// By what a repeat of a request is recognised.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Identity {
    /// Running it again does no harm.
    None,
    Call(CallId),
    IdempotencyKey(Bytes, Fingerprint),
    /// The same for a call from a handler, since protocol version 9. On its owner, an HTTP request also has its caller here.
    Caused(Bytes, Fingerprint, Box<causes::Provenance>),
}

impl Identity {
    pub(crate) fn subject(&self) -> Option<Subject> {
        match self {
            Self::None => None,
            Self::Call(call) => Some(Subject::Call(*call)),
            Self::IdempotencyKey(_, fingerprint) => Some(Subject::Request(*fingerprint)),
            Self::Caused(_, fingerprint, provenance) => {
                // The receipt of a call with a derived key belongs to one caller (rule E28).
                let caller = provenance.caller.filter(|_| self.is_derived());
                Some(Subject::Request(Fingerprint {
                    head: fingerprint.head ^ caller.unwrap_or(0),
                    body: fingerprint.body,
                }))
            }
        }
    }

    /// The record for its receipt, unless that is the entity's.
    pub(crate) fn own_record(&self, entity: &RecordKey) -> Result<Option<RecordKey>, Error> {
        let Some(name) = self.idempotency_key() else {
            return Ok(None);
        };
        Error::check_size(
            "the idempotency key's length in bytes",
            name.len(),
            MAX_IDEMPOTENCY_KEY_BYTES,
        )?;
        Ok(Some(entity.with_idempotency_key(name)))
    }
}

/// What moves with a shard (rule E9). Encoded by position. What a node cannot decode, it ignores.
#[derive(Serialize, Deserialize)]
pub(crate) struct HotRecords {
    /// A node must not serve what comes from another kind of store.
    pub(crate) is_from_log: bool,
    /// Each with its stored value, the most recently used first.
    pub(crate) records: Vec<(RecordKey, Option<Bytes>)>,
}

/// Encoded by position: append only.
#[derive(Serialize, Deserialize)]
pub(crate) enum Call<'a> {
    /// A typed message. The response is its encoded reply.
    Ask {
        name: &'a str,
        #[serde(serialize_with = "as_bytes")]
        message: &'a [u8],
        identity: Identity,
        chain: Vec<RecordKey>,
    },
    /// Which entities the holder of this one's lock is calling.
    Probe(RecordKey),
    /// The [`Content`] of the entity of this kind.
    Get(String),
    /// Replaces the content of the entity of this kind.
    Put(String, Content),
    /// The [`Page`] of a shard that follows this record key.
    Page(Bytes),
    /// Addressed to a shard.
    Operate(Operation),
    /// Like `Page`, but the response is [`FailingTimers`].
    FailingTimers(Bytes),
    Wake(Wake),
    Follow(Follow),
    Inspect(Inspect),
    Index(index::IndexCall),
    /// Responds with a [`JobOutcome`](crate::JobOutcome), after a short wait if the job runs.
    JobOutcome {
        kind: String,
        job: String,
        wait: std::time::Duration,
    },
    /// Addressed to any shard of a node. Responds with its [`NodeTop`].
    Top,
    /// Addressed to a shard.
    Feed(feed::FeedCall),
    /// Addressed to a shard.
    Limits(limits::LimitCall),
    /// Responds with whether this work can still run (rule E42). Since protocol version 9.
    CanRun(crate::format::causes::Work),
    /// Responds with nothing. Since protocol version 9.
    StartRun(Box<runs::StartRun>),
}

/// The busiest entities of one node.
#[derive(Serialize, Deserialize)]
pub(crate) struct NodeTop {
    pub(crate) node: funk::NodeId,
    pub(crate) are_keys_secret: bool,
    pub(crate) tally: crate::engine::top::Tally,
}

/// The content of a record, or why it cannot be read.
pub(crate) type StoredContent = Result<Content, String>;

/// Each with its entity, its name and its last error, and where the next page starts.
pub(crate) type FailingTimers = (
    Vec<(RecordKey, String, Timer, Option<String>)>,
    Option<Bytes>,
);

/// A step of an operation on the whole store. Unless noted, the response is a [`Mark`]. Encoded by position: append only.
#[derive(Serialize, Deserialize)]
pub(crate) enum Operation {
    /// Responds, with nothing, once the shard complies.
    Await(Mark),
    Suspend,
    Resume,
    PauseTimers {
        id: u64,
        renewals: u64,
    },
    ResumeTimers {
        id: u64,
    },
    UseStore,
    /// Responds with an id and the [`Origin`]. A [`lineage::Source`] follows, except from an owner of 0.1.4.
    BeginBackup,
    /// Responds with rows.
    ReadBackup {
        id: u64,
        after: Option<(funk::ShardId, Bytes)>,
        bytes: usize,
    },
    /// After the mark, the response says whether the backup has all that the cluster has. `rows` and `bytes` are always 0.
    BeginRestore {
        origin: Origin,
        rows: u64,
        bytes: u64,
        replaces: bool,
    },
    /// Deletes some of the old rows, and responds with their number.
    Clear {
        generation: u64,
        replaces: bool,
    },
    /// Responds with nothing.
    Load {
        generation: u64,
        rows: Vec<Change>,
    },
    FinishRestore {
        generation: u64,
    },
    /// Like `Clear`, for a log whose whole content was restored into another store.
    FreeLog(Origin),
    /// Begins a pause like `PauseTimers`, unless there is another.
    PauseAlone {
        id: u64,
    },
    /// Only operators of 0.1.4 send it. Responds with nothing.
    RequireSections,
    /// Fails unless the backup fits on all nodes, and responds with nothing.
    CheckRoom(BackupSize),
    /// Responds with the nodes that have a copy of the log store, and the number of shards.
    ListReplicas,
    /// Begins or continues the compaction of one node, and responds with its stage.
    Compact {
        node: funk::NodeId,
        id: u64,
    },
    /// Like `FinishRestore`, into a suspension. Operators of 0.1.4 first send it without a generation, which changes nothing.
    FinishSuspended(Option<u64>),
    /// Takes a former member off the list of `ListReplicas`, and responds with whether it was there.
    ForgetReplica(funk::NodeId),
    /// Responds with the [`lineage::Lineage`]. With `prepares` it creates the tables of a new database. Since 0.2.0, like the following.
    Lineage {
        prepares: bool,
    },
    /// Like `BeginRestore`, unless the store's newest restore has another id than `last`.
    BeginAfter {
        last: Option<u64>,
        origin: Origin,
        replaces: bool,
    },
    /// Like `FinishRestore` for the generation `restore.id`. The store records the restore in the same step.
    FinishRecorded {
        restore: lineage::Restore,
        suspends: bool,
    },
    /// Records a restore of some entities, and responds with nothing.
    Record(lineage::Restore),
    /// Opens an empty store that awaits a restore. Responds with a mark, or with `None` if the store is open.
    Init,
}

/// The condition on which a restore begins.
#[derive(Clone, Copy)]
pub(crate) enum Begin {
    Always,
    /// The store's newest restore still has this id (rule A13).
    After(Option<u64>),
}

/// A change of a store's control record.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Mark {
    pub(crate) store: StoreId,
    pub(crate) revision: u64,
    pub(crate) generation: u64,
    /// How many shards have to comply with it.
    pub(crate) shards: u32,
}

/// Where and when a backup was taken. Part of its file format.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Origin {
    pub(crate) cluster: String,
    pub(crate) shards: u32,
    pub(crate) taken_ms: u64,
    pub(crate) suspension: Option<u64>,
}

/// What operators do with rows and messages. The strings are kinds. Encoded by position: append only.
#[derive(Serialize, Deserialize)]
#[allow(
    clippy::large_enum_variant,
    reason = "it exists only while it is encoded or served"
)]
pub(crate) enum Inspect {
    /// The first stored rows of a range, and the rest of the range.
    Scan(std::ops::Range<Bytes>),
    Retry(String),
    Discard(String, Position),
    Import(String, Import),
    /// Deletes the inbox and some arrivals. Responds with [`Discarded`].
    DiscardAll(String),
    /// Like `Scan`, for the records of jobs. Responds with [`JobReport`]s. The tickets of each follow.
    Jobs(std::ops::Range<Bytes>),
    /// Responds with the index and the error of the first entity whose kind or state the program does not know, if there is one.
    Check(Vec<(RecordKey, Content)>),
    /// Like `Import` of an entity, with the bytes of [`Head::encode`].
    ImportEntity(String, Content, Bytes),
    /// With the name of a job. Both respond with whether it exists.
    RetryJob(String, String),
    CancelJob(String, String),
    /// Like `CancelJob`, with the reason.
    AbortJob(String, String, String),
    /// With the timer's name. Responds with nothing.
    RepeatTimer(String, String, Rule),
    /// With the id of a rejected message. Both respond with whether it was there.
    ResendRejected(String, u64),
    DiscardRejected(String, u64),
    /// Like [`Call::Page`], with empty contents. It may leave out the entities of other kinds than this.
    Keys(Option<String>, Bytes),
    /// Responds with the names of the kinds that the owner's program has.
    Kinds,
    /// Resumes or discards a job that is kept since this failure. Responds with whether there was one.
    EndFailure {
        kind: String,
        job: String,
        failed_ms: u64,
        resumes: bool,
    },
    /// Responds with the entity's [`Revision`](repair::Revision), which covers the rows of its maps if the flag is set. Since 0.2.0, like the following.
    Revision(String, bool),
    /// Responds with whether the entity still had the revision, and so was repaired.
    Repair(String, repair::Repair),
    /// Responds with whether the job still had the revision, and so was repaired (rule W22).
    RepairJob {
        kind: String,
        job: String,
        revision: u64,
        repair: JobRepair,
    },
    /// Deletes the signals that jobs of this name have left, if they are unread since this time. Responds with whether they were.
    DiscardUnread {
        kind: String,
        job: String,
        since_ms: u64,
    },
}

/// What an operator does to a job. Encoded by position: append only.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum JobRepair {
    /// It also resumes a kept job.
    Retry,
    /// It also discards a kept job.
    Cancel,
    /// Runs the handler of its failure, with this reason.
    Abort(String),
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Discarded {
    pub(crate) messages: u64,
    /// Whether arrivals may be left.
    pub(crate) has_more: bool,
}

/// A job as its owner knows it.
#[derive(Serialize, Deserialize)]
pub(crate) struct JobReport {
    pub(crate) entity: RecordKey,
    pub(crate) name: String,
    pub(crate) timer: Timer,
    pub(crate) is_running: bool,
    pub(crate) attempt: u32,
    pub(crate) step: Option<String>,
    pub(crate) wait: Option<Wait>,
    pub(crate) failure: Option<String>,
    pub(crate) last_error: Option<String>,
    /// Each with its step.
    #[serde(skip)]
    pub(crate) tickets: Vec<(String, Ticket)>,
    /// `None` from an owner of 0.1.4.
    #[serde(skip)]
    pub(crate) revision: Option<u64>,
    #[serde(skip)]
    pub(crate) relatives: runs::Relatives,
}

/// Leaves room for appends.
pub(crate) const MAX_IMPORTED_INDEX: u64 = i64::MAX as u64;

/// A line of an export. Encoded by position: append only.
#[derive(Clone, Serialize, Deserialize)]
#[allow(clippy::large_enum_variant, reason = "most lines are entities")]
pub(crate) enum Import {
    /// The ids in the head mean nothing.
    Entity(Content, Head),
    Map {
        name: String,
        is_first: bool,
        rows: Vec<(Bytes, State)>,
    },
    Log {
        name: String,
        is_first: bool,
        entries: Vec<(u64, State)>,
    },
    /// Each with its id, and until when it is delayed.
    Messages(Vec<(Bytes, Option<u64>, StoredMessage)>),
}

/// Messages were stored for a node's entities.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Wake {
    pub(crate) arrivals: BTreeSet<(ShardId, RecordKey)>,
    /// When the first delayed one is due.
    pub(crate) due_ms: Option<u64>,
}

impl Wake {
    pub(crate) fn add(&mut self, shard: ShardId, arrival: RecordKey) {
        match arrival.delayed_until_ms() {
            Some(ms) => self.due_ms = Some(ms.min(self.due_ms.unwrap_or(ms))),
            None => _ = self.arrivals.insert((shard, arrival.unit())),
        }
    }
}

/// The calls of subscriptions. Encoded by position: append only.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Follow {
    /// The [`Tail`] of a log. For a node, the entity's [`Life`](crate::engine::grant::Life) follows.
    Read {
        kind: String,
        log: String,
        from: Option<Position>,
    },
    /// A newer [`Seen`], and the topics that have changed in the key's shard, or `None` if any may have.
    News { seen: Seen, waits: bool },
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Tail {
    pub(crate) shard: ShardId,
    pub(crate) log: Option<Collection>,
    /// Consecutive entries with their indexes, if the position is one of this log.
    pub(crate) entries: Vec<(u64, Bytes)>,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Page {
    /// Each entity's content, or why it cannot be read.
    pub(crate) entities: Vec<(RecordKey, StoredContent)>,
    /// Where the next page starts.
    pub(crate) next: Option<Bytes>,
}

/// A slice is otherwise written byte by byte.
fn as_bytes<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

/// Allocates once: `Bytes` needs a second allocation for a vector with spare capacity.
pub(crate) fn encode(value: &impl Serialize) -> Bytes {
    let size = postcard::serialize_with_flavor(value, Size::default());
    let bytes = size.and_then(|size| postcard::to_extend(value, Vec::with_capacity(size)));
    bytes.expect("plain data always encodes").into()
}

impl Call<'_> {
    pub(crate) fn encode(&self) -> Bytes {
        encode(self)
    }
}
