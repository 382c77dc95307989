//! The encoding of a snapshot, and access to its bytes in memory or on disk.

use std::io;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use super::application::AppEntry;
use super::cleaner::Cleaner;
use super::format;
use super::types::{StoredMembership, TypeConfig};
use crate::engine::log::entry::LogMessageError;
use crate::runtime::Environment;
use crate::types::ids::{ClusterId, Epoch, LogIndex, ShardId};
use crate::types::state::SnapshotWriter;
use crate::types::sync::lock;
use crate::types::versions::{FIRST, VersionRange};
use crate::wal::files::Files;
use crate::wal::snapshot_file;

/// Snapshot bytes per request. A few chunks saturate any link, and one fits into a frame.
pub(super) const SNAPSHOT_CHUNK_BYTES: usize = 1 << 20;
/// The largest snapshot that is accepted. An incoming snapshot is buffered in memory, only one at a time.
pub(super) const MAX_SNAPSHOT_BYTES: u64 = 1 << 30;
/// How long a partial snapshot is kept for its transfer to resume. Longer than a reconnection takes.
pub(super) const SNAPSHOT_RESUME_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) type Snapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotData>;

/// The part of a snapshot that precedes the application's bytes. It includes the raft membership, so that a snapshot file is
/// self-contained.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Head {
    pub(super) cluster: Option<ClusterId>,
    #[serde(with = "format")]
    pub(super) membership: StoredMembership,
    pub(super) replicated: Bytes,
}

/// Precedes the version byte in a snapshot that still has unapplied application entries. No version is this high, so an older
/// release sees an unknown version, asks for an upgrade, and leaves the directory unchanged.
const UNFINISHED: u8 = u8::MAX;

/// The application's part of a snapshot.
#[derive(Default)]
pub(super) struct ApplicationPart {
    /// The application's own snapshot. `None` stands for its initial state.
    pub(super) written: Option<Bytes>,
    /// Entries to apply on top of it. Empty unless the snapshot was taken without the application, as in a recovery.
    pub(super) entries: Vec<AppEntry>,
}

impl ApplicationPart {
    /// Whether the application must still turn this into a snapshot of its own.
    pub(super) fn is_unfinished(&self) -> bool {
        self.written.is_none() || !self.entries.is_empty()
    }
}

/// The stored form of an [`AppEntry`].
type Unapplied = (LogIndex, Option<ShardId>, Epoch, Bytes);

/// A snapshot's bytes: the cluster's protocol version, the [`Head`], and the length-prefixed application part.
#[derive(Clone, Debug)]
pub(crate) enum SnapshotData {
    /// In memory, as consecutive pieces.
    Memory(Arc<[Bytes]>),
    /// In an open file, which stays readable after a newer snapshot replaces it.
    File(Arc<Stored>),
}

/// See [`SnapshotData::File`].
#[derive(Debug)]
pub(crate) struct Stored {
    files: Arc<dyn Files>,
    /// Taken only by `drop`.
    snapshot: Mutex<Option<snapshot_file::Snapshot>>,
    len: u64,
    /// Set once the file is removed.
    cleaner: OnceLock<Cleaner>,
}

impl Drop for Stored {
    fn drop(&mut self) {
        let snapshot = self.snapshot.get_mut().ok().and_then(Option::take);
        if let Some((cleaner, snapshot)) = self.cleaner.get().zip(snapshot) {
            cleaner.free(snapshot.into_file());
        }
    }
}

/// A snapshot that is about to be saved: `start`, followed by bytes that are produced as they are written.
pub(super) struct Unsaved {
    start: SnapshotData,
    rest: SnapshotWriter,
    rest_bytes: usize,
}

impl From<SnapshotData> for Unsaved {
    fn from(start: SnapshotData) -> Self {
        Self {
            start,
            rest: Bytes::new().into(),
            rest_bytes: 0,
        }
    }
}

impl Unsaved {
    /// `application` must write `length` bytes.
    pub(super) fn new(
        head: &Head,
        version: u8,
        length: usize,
        application: SnapshotWriter,
    ) -> io::Result<Self> {
        Ok(Self {
            start: encode_head(head, version, length)?.into(),
            rest: application,
            rest_bytes: length,
        })
    }

    pub(super) fn len(&self) -> u64 {
        self.start.len() + self.rest_bytes as u64
    }

    /// Blocks.
    pub(super) fn write_to(self, out: &mut dyn io::Write) -> io::Result<()> {
        self.start
            .pieces()?
            .iter()
            .try_for_each(|piece| out.write_all(piece))?;
        self.rest.write_to(out)
    }

    /// Blocks.
    pub(super) fn into_memory(self) -> io::Result<SnapshotData> {
        let mut pieces = self.start.pieces()?.to_vec();
        if self.rest_bytes > 0 {
            pieces.extend(self.rest.write(SNAPSHOT_CHUNK_BYTES, self.rest_bytes)?);
        }
        Ok(SnapshotData::Memory(pieces.into()))
    }
}

/// What precedes an application part of `length` bytes.
fn encode_head(head: &Head, version: u8, length: usize) -> io::Result<Bytes> {
    let encoded = postcard::to_extend(&(head, length), vec![version]);
    encoded.map(Bytes::from).map_err(io::Error::other)
}

impl From<Bytes> for SnapshotData {
    fn from(bytes: Bytes) -> Self {
        Self::Memory([bytes].into())
    }
}

impl SnapshotData {
    pub(super) fn new(head: &Head, version: u8, application: Vec<Bytes>) -> io::Result<Self> {
        let length: usize = application.iter().map(Bytes::len).sum();
        let pieces = std::iter::once(encode_head(head, version, length)?).chain(application);
        Ok(Self::Memory(pieces.collect()))
    }

    /// Builds a snapshot without running the application, which finishes it at the next start.
    pub(super) fn without_application(
        head: &Head,
        version: u8,
        part: ApplicationPart,
    ) -> io::Result<Self> {
        if !part.is_unfinished() {
            return Self::new(head, version, part.written.into_iter().collect());
        }
        let entries = part.entries.into_iter();
        let entries: Vec<Unapplied> = entries
            .map(|due| (due.index, due.shard, due.epoch, due.bytes))
            .collect();
        let begin = postcard::to_extend(head, vec![UNFINISHED, version]);
        let begin = begin.and_then(|begin| postcard::to_extend(&part.written.is_some(), begin));
        let begin = begin.and_then(|begin| postcard::to_extend(&entries, begin));
        let begin = Bytes::from(begin.map_err(io::Error::other)?);
        Ok(Self::Memory(
            std::iter::once(begin).chain(part.written).collect(),
        ))
    }

    pub(super) fn stored(files: Arc<dyn Files>, snapshot: snapshot_file::Snapshot) -> Self {
        Self::File(Arc::new(Stored {
            files,
            len: snapshot.state_bytes(),
            snapshot: Mutex::new(Some(snapshot)),
            cleaner: OnceLock::new(),
        }))
    }

    /// The file has been removed. `cleaner` frees it after its last reader, which may be a transfer on an async thread.
    pub(super) fn retire(self, cleaner: &Cleaner) {
        if let Self::File(stored) = self {
            stored.cleaner.get_or_init(|| cleaner.clone());
        }
    }

    pub(super) fn len(&self) -> u64 {
        match self {
            Self::Memory(pieces) => pieces.iter().map(|piece| piece.len() as u64).sum(),
            Self::File(stored) => stored.len,
        }
    }

    /// The cluster's protocol version, which begins the snapshot.
    pub(super) async fn version(&self) -> Option<u8> {
        let head = self.read(0).await.ok()?;
        head.strip_prefix(&[UNFINISHED])
            .unwrap_or(&head)
            .first()
            .copied()
    }

    /// Reads up to [`SNAPSHOT_CHUNK_BYTES`] from `offset`. The result is empty only at the end.
    pub(super) async fn read(&self, offset: u64) -> io::Result<Bytes> {
        match self {
            Self::Memory(pieces) => Ok(part(pieces, offset)),
            Self::File(stored) => {
                let stored = stored.clone();
                let environment = Environment::current();
                let read = environment.blocking(move || stored.read(offset)).await;
                read.unwrap_or_else(|| Err(io::Error::other("reading a snapshot panicked")))
            }
        }
    }

    /// All bytes, without joining the pieces. Blocks if they are in a file.
    pub(super) fn pieces(&self) -> io::Result<Arc<[Bytes]>> {
        match self {
            Self::Memory(pieces) => Ok(pieces.clone()),
            Self::File(_) => Ok([self.whole()?].into()),
        }
    }

    /// All bytes in one piece. Blocks if they are in a file.
    pub(super) fn whole(&self) -> io::Result<Bytes> {
        match self {
            Self::Memory(pieces) if pieces.len() == 1 => Ok(pieces[0].clone()),
            _ => {
                let mut whole = BytesMut::with_capacity(self.len() as usize);
                while (whole.len() as u64) < self.len() {
                    let offset = whole.len() as u64;
                    whole.extend_from_slice(&match self {
                        Self::Memory(pieces) => part(pieces, offset),
                        Self::File(stored) => stored.read(offset)?,
                    });
                }
                Ok(whole.freeze())
            }
        }
    }
}

fn part(pieces: &[Bytes], offset: u64) -> Bytes {
    let mut begin = 0;
    for piece in pieces {
        let within = (offset - begin) as usize;
        if within < piece.len() {
            let end = piece.len().min(within + SNAPSHOT_CHUNK_BYTES);
            return piece.slice(within..end);
        }
        begin += piece.len() as u64;
    }
    Bytes::new()
}

impl Stored {
    fn read(&self, offset: u64) -> io::Result<Bytes> {
        let snapshot = lock(&self.snapshot);
        let read = snapshot.as_ref().expect("not dropped yet").read(offset);
        read.map_err(|fault| fault.at(&*self.files).into())
    }
}

/// Splits a snapshot into its head and the application's part, without copying the application's bytes.
pub(super) fn decode(
    snapshot: &Bytes,
    versions: VersionRange,
) -> io::Result<(Head, ApplicationPart)> {
    let is_unfinished = snapshot.first() == Some(&UNFINISHED);
    let (&version, body) = snapshot[usize::from(is_unfinished)..]
        .split_first()
        .ok_or_else(|| unreadable("it is empty"))?;
    if version < FIRST || version > versions.newest {
        return Err(unreadable(LogMessageError::UnknownVersion {
            found: version,
            newest: versions.newest,
        }));
    }
    let (head, rest) = postcard::take_from_bytes(body).map_err(unreadable)?;
    if is_unfinished {
        let (has_written, rest) = postcard::take_from_bytes::<bool>(rest).map_err(unreadable)?;
        let (entries, written) =
            postcard::take_from_bytes::<Vec<Unapplied>>(rest).map_err(unreadable)?;
        let due = |(index, shard, epoch, bytes)| AppEntry {
            index,
            shard,
            epoch,
            bytes,
            responder: None,
        };
        let part = ApplicationPart {
            written: has_written.then(|| snapshot.slice_ref(written)),
            entries: entries.into_iter().map(due).collect(),
        };
        return Ok((head, part));
    }
    let (length, application) = postcard::take_from_bytes::<usize>(rest).map_err(unreadable)?;
    if application.len() != length {
        return Err(unreadable("its length is wrong"));
    }
    let part = ApplicationPart {
        written: Some(snapshot.slice_ref(application)),
        entries: Vec::new(),
    };
    Ok((head, part))
}

pub(super) fn unreadable(error: impl std::fmt::Display) -> io::Error {
    let text = format!("a snapshot cannot be read: {error}");
    io::Error::new(io::ErrorKind::InvalidData, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head() -> Head {
        Head {
            cluster: Some(ClusterId(7)),
            membership: StoredMembership::default(),
            replicated: Bytes::from_static(b"maps"),
        }
    }

    /// The released encoding: one value whose last field is the application's bytes.
    #[test]
    fn golden_bytes() {
        let application = [&b"sta"[..], b"", b"te"].map(Bytes::from_static);
        let made = SnapshotData::new(&head(), 1, application.to_vec()).unwrap();
        let whole = made.whole().unwrap();
        assert_eq!(whole, &b"\x01\x01\x07\x00\x00\x00\x04maps\x05state"[..]);
        let (found, application) = decode(&whole, VersionRange::SPOKEN).unwrap();
        assert_eq!(
            (&found.replicated[..], application.written.as_deref()),
            (&b"maps"[..], Some(&b"state"[..]))
        );
        assert!(!application.is_unfinished());
        for cut in 0..whole.len() {
            assert!(decode(&whole.slice(..cut), VersionRange::SPOKEN).is_err());
        }
    }

    #[test]
    fn golden_bytes_of_one_that_the_application_has_to_finish() {
        for (written, bytes) in [
            (
                None,
                &b"\xff\x01\x01\x07\x00\x00\x00\x04maps\x00\x01\x09\x01\x02\x03\x03new"[..],
            ),
            (
                Some("old"),
                b"\xff\x01\x01\x07\x00\x00\x00\x04maps\x01\x01\x09\x01\x02\x03\x03newold",
            ),
        ] {
            let part = ApplicationPart {
                written: written.map(Bytes::from),
                entries: vec![AppEntry {
                    index: LogIndex(9),
                    shard: Some(ShardId(2)),
                    epoch: Epoch(3),
                    bytes: Bytes::from_static(b"new"),
                    responder: None,
                }],
            };
            let made = SnapshotData::without_application(&head(), 1, part).unwrap();
            let whole = made.whole().unwrap();
            assert_eq!(whole, bytes);
            let (_, part) = decode(&whole, VersionRange::SPOKEN).unwrap();
            assert_eq!(part.written, written.map(Bytes::from));
            assert_eq!(part.entries.len(), 1);
            let due = &part.entries[0];
            assert_eq!(
                (due.index, due.shard, due.epoch, &due.bytes[..]),
                (LogIndex(9), Some(ShardId(2)), Epoch(3), &b"new"[..])
            );
        }
    }

    #[test]
    fn large_pieces_are_read_in_parts() {
        let sizes = [SNAPSHOT_CHUNK_BYTES + 1, 0, 5];
        let pieces = sizes.map(|size| Bytes::from(vec![size as u8; size]));
        let data = SnapshotData::Memory(pieces.into());
        let SnapshotData::Memory(pieces) = &data else {
            unreachable!()
        };
        let (mut offset, mut lengths) = (0, Vec::new());
        loop {
            let read = part(pieces, offset);
            if read.is_empty() {
                break;
            }
            offset += read.len() as u64;
            lengths.push(read.len());
        }
        assert_eq!(lengths, [SNAPSHOT_CHUNK_BYTES, 1, 5]);
        assert_eq!(offset, data.len());
        assert_eq!(data.whole().unwrap().len() as u64, offset);
    }
}
