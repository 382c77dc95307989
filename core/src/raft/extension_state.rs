//! [`ExtensionState`]: the replicated state of `funk-state`, which can be larger than memory.
//!
//! It keeps a file in the data directory, and a raft snapshot only refers to that. `docs/internals/disk.md` has the rules.

use std::io;

use bytes::Bytes;

pub use super::types::Urgency;
use crate::types::ids::{LogIndex, NodeId};
use crate::types::state::Applied;
use crate::wal::volume::Volume;

/// Writes the bytes of a snapshot, the same ones each time. Blocks.
pub type ExtensionSnapshot = Box<dyn Fn(&mut dyn io::Write) -> io::Result<()> + Send>;

/// Writes the changes that were in memory when it began. Blocks.
pub type Checkpoint = Box<dyn FnOnce() -> io::Result<()> + Send>;

/// Writes the state, as it was when the export began, as the file of another volume. Blocks.
pub type Export = Box<dyn FnOnce(&Volume) -> io::Result<()> + Send>;

/// Like [`ReplicatedState`](crate::ReplicatedState), with a file. Any error stops the node.
///
/// The *end* of a state is an index: the state includes all entries before it, and none from it on. The end may be ahead of raft.
pub trait ExtensionState: Send + Sync + 'static {
    /// Discards everything in memory, and continues from the volume's file, if there is one. Fails if the file is ahead of a log
    /// with this end (rule D4). Blocks.
    fn open(&self, volume: Volume, log_end: LogIndex) -> io::Result<()>;

    /// Applies an entry, unless it precedes the end (rule D2). Blocks.
    fn apply(&self, entry: Applied<'_>) -> io::Result<Bytes>;

    /// Like [`apply`](Self::apply), but never blocks: it returns `None`, without effect, if it would have to (rule D11).
    fn try_apply(&self, _entry: Applied<'_>) -> Option<Bytes> {
        None
    }

    /// The whole state or, if it has a file, a reference to that. The snapshot includes the entries before `end`.
    fn begin_snapshot(&self, end: LogIndex) -> ExtensionSnapshot;

    /// Advances to a snapshot that includes the entries before `end`. Blocks.
    fn restore(&self, snapshot: Bytes, end: LogIndex) -> io::Result<()>;

    /// The current end.
    fn end(&self) -> LogIndex;

    /// The approximate size of the state if it has a file.
    fn stored_bytes(&self) -> Option<u64>;

    /// `None` if there is nothing to write, or no file to write to. The caller runs one checkpoint at a time.
    fn begin_checkpoint(&self, may_create: bool) -> Option<Checkpoint>;

    /// The state as it is now, if it has a file.
    fn export(&self) -> Option<Export>;

    /// Begins to bring a member's state up to date in place (rule D13). `None` if that is not possible now.
    fn begin_update(&self, _member: &NodeId) -> Option<Box<dyn Update>> {
        None
    }

    /// Handles a request of another node's [`Update`]. Blocks.
    fn receive_update(&self, _request: &[u8]) -> io::Result<Received> {
        Ok(Received::Malformed)
    }
}

/// The leader's side of an update of one member.
pub trait Update: Send {
    /// Takes the reply to the latest request, and returns what to do next. Without a reply, that request is repeated. Blocks.
    fn next(&mut self, reply: Option<&[u8]>) -> io::Result<Step>;
}

/// What the leader does next in an [`Update`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Send this request, of at most a few megabytes.
    Send(Bytes),
    /// Keep the log from now on, because the member will get the state as it is now. Then call again without a reply.
    KeepLog,
    /// Drop this update, and begin another after a backoff.
    Abandon,
}

/// The outcome of [`ExtensionState::receive_update`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Received {
    /// The reply for the leader.
    Reply(Bytes),
    /// The caller must write a checkpoint, and pass the request again.
    NeedsCheckpoint,
    /// The request cannot be decoded.
    Malformed,
}
