//! Reading the replicated log: [`Cluster::log_messages`], and the [`LogMessage`]s that it returns.
//!
//! Use it to audit or debug a cluster. To build state from the log, implement [`ReplicatedState`](crate::ReplicatedState), which
//! also receives snapshots and so misses nothing.
//!
//! ```
//! use funk::Cluster;
//! use funk::ids::LogIndex;
//! use funk::log::LogError;
//!
//! fn print_log(cluster: &Cluster) -> Result<(), LogError> {
//!     let mut from = LogIndex(0);
//!     loop {
//!         let page = cluster.log_messages(from)?;
//!         if page.entries.is_empty() {
//!             return Ok(());
//!         }
//!         for entry in &page.entries {
//!             println!("{} {:?}", entry.index, entry.message);
//!         }
//!         from = page.next;
//!     }
//! }
//! ```

use super::cluster::Cluster;
#[doc(inline)]
pub use crate::engine::log::entry::{LogMessage, LogMessageError, MAX_REASON_BYTES};
use crate::raft::combined_state::application_bytes;
use crate::types::ids::{Epoch, LogIndex, Term};
#[doc(inline)]
pub use crate::types::orders::StandingOrder;
use crate::types::register;

/// A committed entry of the log.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct LogEntry {
    /// Its index. Raft's own entries have no message and are left out, so indices have gaps.
    pub index: LogIndex,
    /// The term of the leader that appended it.
    pub term: Term,
    /// Its content.
    pub message: LogMessage,
}

impl LogEntry {
    /// The bytes that the application passed to [`Cluster::propose`] or [`ShardGuard::propose`](crate::ShardGuard::propose). `None`
    /// for all other entries, including the library's own [`LogMessage::App`]s, such as those of entities.
    ///
    /// The log also holds the proposals of guards that were rejected because their shard had moved.
    pub fn proposed(&self) -> Option<&[u8]> {
        let LogMessage::App {
            shard,
            epoch,
            bytes,
        } = &self.message
        else {
            return None;
        };
        match *shard {
            None => application_bytes(bytes),
            // Epoch 0 marks a fence, which changes nothing.
            Some(shard) => (shard != register::SHARD && *epoch != Epoch(0)).then_some(bytes),
        }
    }
}

/// Consecutive entries of the log. See [`Cluster::log_messages`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct LogPage {
    /// In order: about 1 MiB at most, or one larger entry. Empty only at the end of the log.
    pub entries: Vec<LogEntry>,
    /// The index from which to continue.
    pub next: LogIndex,
    /// The oldest index that this node retains. If the read began below it, a [snapshot](crate::Builder::snapshot_every) has replaced
    /// the entries in between.
    pub first_retained: LogIndex,
}

/// Why the log cannot be read.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LogError {
    /// The node is a non-member, or has stopped.
    #[error(
        "this node has no log, because it is a non-member or has stopped; read it on a running member"
    )]
    NoLog,
    /// An entry cannot be decoded. The node stops when it applies that entry.
    #[error("entry {index} cannot be read: {reason}")]
    Unreadable {
        /// The entry.
        index: LogIndex,
        /// What is wrong with it.
        reason: LogMessageError,
    },
}

impl Cluster {
    /// Reads the committed messages that this node retains, from index `from` on, a page at a time. The [module](crate::log) has an
    /// example.
    ///
    /// This node's copy may lag behind the leader's, but it has every entry that the node has applied.
    ///
    /// # Errors
    ///
    /// [`LogError::NoLog`] on a non-member or a node that has stopped, and [`LogError::Unreadable`] if this program is too old for
    /// an entry.
    #[doc(alias = "GetLogMessages")]
    pub fn log_messages(&self, from: LogIndex) -> Result<LogPage, LogError> {
        let raft = self.node.raft.load_full().ok_or(LogError::NoLog)?;
        let (first_retained, committed) = raft.committed_messages(from);
        let mut entries = Vec::with_capacity(committed.len());
        for (index, term, bytes) in committed {
            let message = LogMessage::decode(&bytes, self.node.versions)
                .map_err(|reason| LogError::Unreadable { index, reason })?;
            entries.push(LogEntry {
                index,
                term,
                message,
            });
        }
        let after_last = entries.last().map(|last| LogIndex(last.index.0 + 1));
        Ok(LogPage {
            entries,
            next: after_last.unwrap_or(from.max(first_retained)),
            first_retained,
        })
    }
}
