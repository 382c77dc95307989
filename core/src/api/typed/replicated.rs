//! [`Replicated`]: a replicated state whose entries, replies and snapshots are values.

use std::any::type_name;
use std::sync::{Arc, PoisonError, RwLock};
use std::{fmt, io};

use bytes::Bytes;
use funk_history::copies::{Part, Reader};
use funk_history::trace;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::encoding::show;
use super::transfer::{are_alike, encode_checked};
use crate::api::cluster::Cluster;
use crate::api::guard::ShardGuard;
use crate::types::call::{ProposeError, Proposed};
use crate::types::state::{Applied, ReplicatedState, RestoreError, SnapshotWriter};

/// A value that every node has a copy of, and that changes only by entries of the log. [`Replicated`] has an example.
///
/// # Changing it between releases
///
/// Entries and snapshots are stored as MessagePack with names, and a later release replays them.
///
/// - Keep each variant of [`Entry`](Self::Entry), with its fields and its effect. For anything new, add a variant.
/// - Propose a new variant only once all nodes know it, so in the next release. A node stops at an entry with an unknown variant or
///   field, because its copy would differ from the others. It continues with a release that knows the entry.
/// - Give a new field of the state `#[serde(default)]`.
pub trait StateMachine: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// A change, usually an enum.
    type Entry: Serialize + DeserializeOwned + Send + 'static;
    /// What the proposer of an entry gets.
    type Reply: Serialize + DeserializeOwned + 'static;

    /// Applies an entry. That must depend on the state and the entry alone: not on a clock, on chance, or on the order of a `HashMap`.
    ///
    /// A panic stops every node. To reject an entry, let the reply be a `Result`.
    fn apply(&mut self, entry: Self::Entry) -> Self::Reply;
}

/// One node's copy of a [`StateMachine`]. Clones share it: give one to [`Builder::state`](crate::Builder::state), and others to the
/// services and tasks of that node.
///
/// ```
/// use funk::typed::{EntryError, Replicated, StateMachine};
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Default, Serialize, Deserialize)]
/// struct Stock(u32);
///
/// #[derive(Serialize, Deserialize)]
/// enum Change {
///     Add(u32),
///     TakeOne,
/// }
///
/// impl StateMachine for Stock {
///     type Entry = Change;
///     /// What is left, or `None` if the change is impossible.
///     type Reply = Option<u32>;
///
///     fn apply(&mut self, change: Change) -> Option<u32> {
///         self.0 = match change {
///             Change::Add(count) => self.0.checked_add(count)?,
///             Change::TakeOne => self.0.checked_sub(1)?,
///         };
///         Some(self.0)
///     }
/// }
///
/// # async fn sell(cluster: funk::Cluster) -> Result<(), EntryError> {
/// let stock = Replicated::<Stock>::default();
/// // `Cluster::builder(..).state(stock.clone())`, and then:
/// let left = stock.propose(&cluster, Change::TakeOne).await?;
/// let is_empty = stock.read(|stock| stock.0 == 0);
/// # Ok(())
/// # }
/// ```
#[derive(Default)]
pub struct Replicated<S>(Arc<RwLock<S>>);

/// Why an entry has no reply.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EntryError {
    /// The proposal failed.
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// The entry would not arrive as it is. Nothing was proposed.
    #[error("the entry cannot be proposed: {0}")]
    Unsendable(String),
    /// The entry was applied, but its reply cannot be read. Check that all nodes have the same state.
    #[error("the entry was applied, but its reply cannot be read: {0}")]
    NotUnderstood(String),
}

impl EntryError {
    /// Whether the entry was applied, or may still be.
    pub fn may_be_applied(&self) -> bool {
        matches!(
            self,
            Self::NotUnderstood(_)
                | Self::Propose(ProposeError::Ambiguous(_) | ProposeError::Stopped)
        )
    }
}

impl<S> Clone for Replicated<S> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<S> fmt::Debug for Replicated<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Replicated({})", type_name::<S>())
    }
}

impl<S: StateMachine> Replicated<S> {
    /// Creates a copy that has applied no entry. `initial` must be the same on all nodes.
    pub fn new(initial: S) -> Self {
        Self(Arc::new(RwLock::new(initial)))
    }

    /// Looks at this node's copy. No entry is applied meanwhile.
    ///
    /// The copy has all that this node has proposed. Under a guard it has all that earlier owners of the shard have proposed, and in
    /// a leader's task all entries of earlier terms. It may lack other entries.
    pub fn read<R>(&self, look: impl FnOnce(&S) -> R) -> R {
        look(&self.0.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Proposes an entry as [`Cluster::propose`] does, and returns its reply.
    ///
    /// # Errors
    ///
    /// [`EntryError::may_be_applied`] tells whether the entry may take effect all the same.
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe: if the future is dropped, the entry may still be applied.
    pub async fn propose(
        &self,
        cluster: &Cluster,
        entry: S::Entry,
    ) -> Result<S::Reply, EntryError> {
        let bytes = encode_entry(&entry)?;
        decode_reply(cluster.propose(bytes).await?)
    }

    /// Proposes an entry as [`ShardGuard::propose`] does, so it has an effect only while this node owns the shard.
    ///
    /// # Errors
    ///
    /// As for [`propose`](Self::propose).
    ///
    /// # Cancel safety
    ///
    /// As for [`ShardGuard::propose`].
    pub async fn propose_guarded(
        &self,
        guard: &ShardGuard,
        entry: S::Entry,
    ) -> Result<S::Reply, EntryError> {
        let bytes = encode_entry(&entry)?;
        decode_reply(guard.propose(bytes).await?)
    }

    fn change<R>(&self, change: impl FnOnce(&mut S) -> R) -> R {
        change(&mut self.0.write().unwrap_or_else(PoisonError::into_inner))
    }
}

impl<S: StateMachine> ReplicatedState for Replicated<S> {
    fn apply(&mut self, applied: Applied<'_>) -> Bytes {
        // A copy that skipped the entry would differ from the others, so the node must stop.
        let entry = decode_entry(applied.bytes).unwrap_or_else(|reason| panic!("{reason}"));
        let reply = self.change(|state| state.apply(entry));
        // The proposer cannot decode an empty reply, and reports that.
        encode(&reply).unwrap_or_else(|reason| {
            tracing::error!("the reply to an entry cannot be sent: {reason}");
            trace::defect(|| format!("the reply to an entry cannot be sent: {reason}"));
            Bytes::new()
        })
    }

    fn snapshot(&self) -> Bytes {
        let snapshot = self.read(encode);
        snapshot.unwrap_or_else(|reason| panic!("{reason}"))
    }

    fn begin_snapshot(&self) -> SnapshotWriter {
        match self.read(encode) {
            Ok(bytes) => bytes.into(),
            // The node then keeps its log, and loses nothing.
            Err(reason) => SnapshotWriter::new(|_| Err(io::Error::other(reason))),
        }
    }

    fn restore(&mut self, snapshot: Bytes) -> Result<(), RestoreError> {
        let restored = rmp_serde::from_slice(&snapshot).map_err(|error| {
            RestoreError(format!(
                "it is no `{}` of this release ({error}); give a new field `#[serde(default)]`",
                type_name::<S>()
            ))
        })?;
        self.change(|state| *state = restored);
        Ok(())
    }

    fn reader(&self) -> Reader {
        reader::<S>()
    }
}

fn encode<T: Serialize + DeserializeOwned>(value: &T) -> Result<Bytes, String> {
    let mut bytes = Vec::new();
    encode_checked(value, &mut bytes).map(|()| bytes.into())
}

fn encode_entry<T: Serialize + DeserializeOwned>(entry: &T) -> Result<Bytes, EntryError> {
    encode(entry).map_err(|reason| {
        trace::defect(|| format!("an entry cannot be proposed: {reason}"));
        EntryError::Unsendable(reason)
    })
}

/// Fails for an unknown field too, which another release would have applied.
fn decode_entry<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    let (mut deserializer, mut unknown) = (rmp_serde::Deserializer::from_read_ref(bytes), None);
    let entry = serde_ignored::deserialize(&mut deserializer, |path| {
        unknown = Some(path.to_string());
    });
    let reason = match (entry, unknown) {
        (Ok(entry), None) => return Ok(entry),
        (Ok(_), Some(path)) => format!("it has the unknown field `{path}`"),
        (Err(error), _) => error.to_string(),
    };
    let name = type_name::<T>();
    Err(format!(
        "the entry is no `{name}` of this release: {reason}"
    ))
}

fn decode_reply<T: DeserializeOwned>(proposed: Proposed) -> Result<T, EntryError> {
    rmp_serde::from_slice(&proposed.response)
        .map_err(|error| EntryError::NotUnderstood(error.to_string()))
}

fn reader<S: StateMachine>() -> Reader {
    fn shown<T: Serialize + DeserializeOwned + 'static>(bytes: &[u8]) -> Option<String> {
        show(&rmp_serde::from_slice::<T>(bytes).ok()?)
    }
    Reader {
        as_value: |part, bytes| match part {
            Part::Entry => shown::<S::Entry>(bytes),
            Part::Reply => shown::<S::Reply>(bytes),
            Part::Snapshot => shown::<S>(bytes),
        },
        are_alike,
        check_entry: |bytes| decode_entry::<S::Entry>(bytes).map(drop),
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Serialize, Deserialize, PartialEq, Debug)]
    enum Old {
        Add { count: u8 },
    }

    #[derive(Serialize, Deserialize, PartialEq, Debug)]
    enum New {
        Clear,
        Add {
            count: u8,
            #[serde(default)]
            times: u8,
        },
    }

    #[test]
    fn a_later_release_reads_an_entry_and_an_earlier_one_refuses_what_it_does_not_know() {
        let old = encode(&Old::Add { count: 1 }).unwrap();
        assert_eq!(old, b"\x81\xa3Add\x81\xa5count\x01"[..], "a stored format");
        assert_eq!(decode_entry(&old), Ok(New::Add { count: 1, times: 0 }));
        let refusal = |new| decode_entry::<Old>(&encode(&new).unwrap()).unwrap_err();
        assert!(refusal(New::Clear).contains("unknown variant `Clear`"));
        assert!(refusal(New::Add { count: 1, times: 2 }).contains("unknown field `times`"));
    }
}
