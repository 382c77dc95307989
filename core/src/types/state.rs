//! [`ReplicatedState`], a state machine of the application's own that every node has a copy of.

use std::fmt;
use std::io;

use bytes::Bytes;
use funk_history::copies::Reader;

use super::ids::{Epoch, LogIndex, ShardId};

/// An entry that the application proposed, as it is applied. Every node sees the same entries in the same order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Applied<'a> {
    /// Index of the entry in the log.
    pub index: LogIndex,
    /// The shard whose guard proposed it, or `None` if it came from [`Cluster::propose`](crate::Cluster::propose).
    pub shard: Option<ShardId>,
    /// The fencing token of that guard: the shard's epoch in the committed map at this entry. 0 without a guard.
    pub epoch: Epoch,
    /// The bytes that were proposed, at most [`MAX_APP_ENTRY_BYTES`](crate::limits::MAX_APP_ENTRY_BYTES).
    pub bytes: &'a [u8],
}

/// The application cannot read a snapshot. The node stops, because it cannot continue without the state.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the application cannot restore a snapshot: {0}")]
pub struct RestoreError(pub String);

/// A state machine of the application's own, with a full copy on every node. Entries are added with
/// [`ShardGuard::propose`](crate::ShardGuard::propose) and [`Cluster::propose`](crate::Cluster::propose).
///
/// It must depend on the entries alone: not on a clock, on randomness, or on the node it runs on. Non-members have no
/// copy.
///
/// [`Replicated`](crate::typed::Replicated) implements it for a type of yours, with typed entries. Implement it yourself if you need
/// another encoding, or a snapshot that is written in the background.
///
/// # Reading the state
///
/// The node takes the value that you pass to [`Builder::state`](crate::Builder::state). So keep the data in an `Arc<Mutex<_>>`, one
/// for each node, and give your service a clone. Read a shard's data under its guard: the owner's copy has everything that earlier
/// owners proposed, while other copies may lag.
///
/// # What a slow state delays
///
/// The methods are called one at a time, by a thread that does nothing else, and may block. Elections, leases,
/// hand-overs and calls continue meanwhile, however long one takes. Only what needs the state on this node has to wait:
///
/// - Proposals return once they are applied on the leader and on the node that proposed them. A snapshot is taken every
///   10,000 entries or so (of a large state less often), on all nodes at about the same time, and proposals wait for
///   [`snapshot`](Self::snapshot). With [`begin_snapshot`](Self::begin_snapshot) they wait only until the state is copied.
/// - Shards that the node gains are acquired once the state holds everything that was proposed under their earlier
///   owners. A node that joins gets no shards before that.
///
/// A node whose state is [`MAX_UNAPPLIED_BYTES`](crate::limits::MAX_UNAPPLIED_BYTES) behind accepts no more entries
/// until it has caught up.
///
/// # How large it may be
///
/// A snapshot may have [`MAX_STATE_BYTES`](crate::limits::MAX_STATE_BYTES). From three quarters of that on, each one
/// logs a warning.
///
/// A larger one is dropped, with an error in the log. The nodes then keep the previous snapshot and all entries since,
/// so that nothing is lost while the application makes its state smaller. When those entries take
/// [`MAX_LOG_BYTES`](crate::limits::MAX_LOG_BYTES), proposals are rejected as
/// [`Overloaded`](crate::ProposeError::Overloaded).
pub trait ReplicatedState: Send + 'static {
    /// Applies an entry. What the leader's copy returns becomes [`Proposed::response`](crate::Proposed::response).
    fn apply(&mut self, entry: Applied<'_>) -> Bytes;

    /// Returns the whole state as bytes, from which [`restore`](Self::restore) can make the same state on any node.
    fn snapshot(&self) -> Bytes;

    /// Takes a snapshot in two steps, for a state that takes long to write. Calls [`snapshot`](Self::snapshot) by
    /// default.
    ///
    /// Make a cheap copy here (an `Arc`, a persistent map, a checkpoint of a database), and return a writer for its bytes.
    /// The writer runs later, on another thread, while further entries are applied.
    ///
    /// ```
    /// use std::{collections::BTreeMap, io::Write, sync::Arc};
    /// use funk::{Applied, ReplicatedState, RestoreError, SnapshotWriter};
    /// use bytes::Bytes;
    ///
    /// /// Copied when it is written to while a snapshot has it.
    /// struct Orders(Arc<BTreeMap<u64, String>>);
    ///
    /// impl ReplicatedState for Orders {
    ///     fn begin_snapshot(&self) -> SnapshotWriter {
    ///         let orders = self.0.clone();
    ///         SnapshotWriter::new(move |out| {
    ///             orders.iter().try_for_each(|(number, text)| writeln!(out, "{number} {text}"))
    ///         })
    ///     }
    /// #   fn apply(&mut self, entry: Applied<'_>) -> Bytes {
    /// #       let text = String::from_utf8_lossy(entry.bytes).into_owned();
    /// #       Arc::make_mut(&mut self.0).insert(entry.index.0, text);
    /// #       Bytes::new()
    /// #   }
    /// #   fn snapshot(&self) -> Bytes {
    /// #       unreachable!("`begin_snapshot` is called")
    /// #   }
    /// #   fn restore(&mut self, _: Bytes) -> Result<(), RestoreError> {
    /// #       Ok(())
    /// #   }
    /// }
    /// ```
    fn begin_snapshot(&self) -> SnapshotWriter {
        self.snapshot().into()
    }

    /// Replaces the whole state with that of a snapshot.
    fn restore(&mut self, snapshot: Bytes) -> Result<(), RestoreError>;

    /// Checks its entries, and shows and compares its bytes in simulations.
    #[doc(hidden)]
    fn reader(&self) -> Reader {
        Reader::BYTES
    }
}

type Write = Box<dyn FnOnce(&mut dyn io::Write) -> io::Result<()> + Send>;

/// Writes the bytes of a snapshot, after the state was copied. See [`ReplicatedState::begin_snapshot`].
pub struct SnapshotWriter(Source);

enum Source {
    Written(Bytes),
    Later(Write),
}

impl fmt::Debug for SnapshotWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SnapshotWriter")
    }
}

impl From<Bytes> for SnapshotWriter {
    fn from(bytes: Bytes) -> Self {
        Self(Source::Written(bytes))
    }
}

impl SnapshotWriter {
    /// Creates a writer from a function that writes the whole snapshot. It is called once, on a thread where it may
    /// block.
    ///
    /// If it fails, the error is logged, and another snapshot is begun some thousand entries later.
    pub fn new(write: impl FnOnce(&mut dyn io::Write) -> io::Result<()> + Send + 'static) -> Self {
        Self(Source::Later(Box::new(write)))
    }

    /// Runs the writer, for a simulation.
    ///
    /// # Errors
    ///
    /// That of the writer.
    #[doc(hidden)]
    pub fn into_bytes(self) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.write_to(&mut bytes).map(|()| bytes)
    }

    pub(crate) fn write_to(self, out: &mut dyn io::Write) -> io::Result<()> {
        match self.0 {
            Source::Written(bytes) => out.write_all(&bytes),
            Source::Later(write) => write(out),
        }
    }

    /// Returns the bytes in pieces of at most `piece`, unless they already are in one buffer. Fails beyond `most` bytes.
    pub(crate) fn write(self, piece: usize, most: usize) -> io::Result<Vec<Bytes>> {
        match self.0 {
            Source::Written(bytes) if bytes.len() > most => Err(too_large(most)),
            Source::Written(bytes) => Ok(vec![bytes]),
            Source::Later(write) => {
                let mut pieces = Pieces {
                    pieces: Vec::new(),
                    last: Vec::new(),
                    piece,
                    left: most + 1,
                };
                let written = write(&mut pieces);
                if pieces.left == 0 {
                    return Err(too_large(most));
                }
                written?;
                pieces.pieces.push(pieces.last.into());
                Ok(pieces.pieces)
            }
        }
    }
}

pub(crate) fn too_large(most: usize) -> io::Error {
    let what = format!("it has more than {most} bytes");
    io::Error::new(io::ErrorKind::FileTooLarge, what)
}

/// Collects what is written. In pieces, so that a large state is not moved as it grows.
struct Pieces {
    pieces: Vec<Bytes>,
    last: Vec<u8>,
    piece: usize,
    /// Bytes that still fit, and one more.
    left: usize,
}

impl io::Write for Pieces {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.last.len() == self.piece {
            let full = std::mem::take(&mut self.last);
            self.pieces.push(full.into());
        }
        let taken = bytes.len().min(self.piece - self.last.len()).min(self.left);
        self.last.extend_from_slice(&bytes[..taken]);
        self.left -= taken;
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// An empty state, used if the application has none: it accepts entries and forgets them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct NoState;

impl ReplicatedState for NoState {
    fn apply(&mut self, _: Applied<'_>) -> Bytes {
        Bytes::new()
    }

    fn snapshot(&self) -> Bytes {
        Bytes::new()
    }

    fn restore(&mut self, _: Bytes) -> Result<(), RestoreError> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(sizes: &'static [usize], most: usize) -> io::Result<Vec<usize>> {
        let writer = SnapshotWriter::new(|out| {
            let mut write = |size: &usize| out.write_all(&vec![7; *size]);
            sizes.iter().try_for_each(&mut write)
        });
        let pieces = writer.write(10, most)?;
        Ok(pieces.iter().map(Bytes::len).collect())
    }

    #[test]
    fn what_is_written_is_kept_in_pieces_up_to_a_limit() {
        assert_eq!(written(&[], 25).unwrap(), [0]);
        assert_eq!(written(&[3, 3, 3, 1], 25).unwrap(), [10]);
        assert_eq!(written(&[4, 17, 4], 25).unwrap(), [10, 10, 5]);
        for too_many in [&[26][..], &[25, 1], &[1, 1_000]] {
            let error = written(too_many, 25).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::FileTooLarge, "{error}");
        }
        let there = |bytes| SnapshotWriter::from(Bytes::from(vec![7; bytes])).write(10, 25);
        assert_eq!(there(25).unwrap()[0].len(), 25);
        assert_eq!(there(26).unwrap_err().kind(), io::ErrorKind::FileTooLarge);
    }
}
