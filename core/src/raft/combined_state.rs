//! The application's replicated state and that of an extension (`funk-state`), side by side in one log.
//!
//! An extension's entry is unguarded and starts with [`MARK`] and a 1. An application's entry that happens to start with the mark is
//! escaped by the mark and a 0. A snapshot with both states is the mark, the extension's part, the application's part, and the length of
//! the former as eight little-endian bytes. Until an extension has applied an entry, entries and snapshots are the application's
//! own bytes, so a program without it can still read them (rule V2).

use std::io::{self, Write};
use std::sync::Arc;

use bytes::Bytes;

use super::extension_state::{ExtensionSnapshot, ExtensionState};
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::LogIndex;
use crate::types::state::{
    Applied, NoState, ReplicatedState, RestoreError, SnapshotWriter, too_large,
};

const MARK: &[u8] = b"\xf0funk\0entities\x8c\x17";
const APPLICATION: u8 = 0;
const EXTENSION: u8 = 1;

pub(crate) const NO_EXTENSION: &str = "the cluster keeps entities in its log, and this program has none; run the same program as the other nodes, \
                            or start this node as a non-member";

/// Whether these bytes, an unguarded entry or a snapshot, are not for the application alone.
pub(crate) fn is_marked(bytes: &[u8]) -> bool {
    bytes.starts_with(MARK)
}

pub(crate) fn application_entry(bytes: Bytes) -> Bytes {
    match is_marked(&bytes) {
        true => [MARK, &[APPLICATION], &bytes].concat().into(),
        false => bytes,
    }
}

/// The inverse of [`application_entry`]; `None` for an extension's entry.
pub(crate) fn application_bytes(entry: &[u8]) -> Option<&[u8]> {
    match entry.strip_prefix(MARK) {
        Some([APPLICATION, bytes @ ..]) => Some(bytes),
        Some([EXTENSION, ..]) => None,
        _ => Some(entry),
    }
}

pub(crate) fn extension_entry(bytes: &[u8]) -> Bytes {
    [MARK, &[EXTENSION], bytes].concat().into()
}

pub(crate) fn is_extension_entry(bytes: &[u8]) -> bool {
    matches!(bytes.strip_prefix(MARK), Some([EXTENSION, ..]))
}

pub(crate) struct CombinedState {
    application: Box<dyn ReplicatedState>,
    /// With a snapshot of its initial state.
    extension: Option<(Arc<dyn ExtensionState>, Bytes)>,
    is_extension_used: bool,
}

impl CombinedState {
    pub(crate) fn new(
        application: Option<Box<dyn ReplicatedState>>,
        extension: Option<Arc<dyn ExtensionState>>,
    ) -> io::Result<Self> {
        let with_initial = |state: Arc<dyn ExtensionState>| {
            let mut initial = Vec::new();
            state.begin_snapshot(LogIndex(0))(&mut initial)?;
            io::Result::Ok((state, initial.into()))
        };
        Ok(Self {
            application: application.unwrap_or_else(|| Box::new(NoState)),
            extension: extension.map(with_initial).transpose()?,
            is_extension_used: false,
        })
    }

    /// Fails for an extension's entry if there is none: skipping it would lose data once this node sends a snapshot.
    pub(crate) fn apply(&mut self, entry: Applied<'_>) -> io::Result<Bytes> {
        match entry
            .bytes
            .strip_prefix(MARK)
            .filter(|_| entry.shard.is_none())
        {
            Some([APPLICATION, bytes @ ..]) => {
                Ok(self.application.apply(Applied { bytes, ..entry }))
            }
            Some([EXTENSION, bytes @ ..]) => match &mut self.extension {
                Some((extension, _)) => {
                    self.is_extension_used = true;
                    extension.apply(Applied { bytes, ..entry })
                }
                None => Err(io::Error::other(NO_EXTENSION)),
            },
            _ => Ok(self.application.apply(entry)),
        }
    }

    /// Applies an extension's entry if that does not block. The application's own may take any time.
    pub(crate) fn try_apply(&mut self, entry: Applied<'_>) -> Option<Bytes> {
        let (extension, _) = self.extension.as_ref().filter(|_| entry.shard.is_none())?;
        let bytes = entry.bytes.strip_prefix(MARK)?.strip_prefix(&[EXTENSION])?;
        let response = extension.try_apply(Applied { bytes, ..entry })?;
        self.is_extension_used = true;
        Some(response)
    }

    /// Begins a snapshot that includes the entries before `end`.
    pub(crate) fn begin_snapshot(&self, end: LogIndex) -> CombinedSnapshot {
        let is_saved = self.is_extension_used || mutated(Mutant::UnusedExtensionSaved);
        let extension = self.extension.as_ref().filter(|_| is_saved);
        CombinedSnapshot {
            application: self.application.begin_snapshot(),
            extension: extension.map(|(state, _)| state.begin_snapshot(end)),
        }
    }

    /// Restores a snapshot that includes the entries before `end`.
    pub(crate) fn restore(&mut self, snapshot: Bytes, end: LogIndex) -> io::Result<()> {
        let (extension, application) = split(&snapshot).unwrap_or((Bytes::new(), snapshot));
        // Older releases save an unused extension, too.
        let initial = self.extension.as_ref().map(|(_, initial)| initial);
        self.is_extension_used = !extension.is_empty() && initial != Some(&extension);
        match &mut self.extension {
            Some((state, initial)) if extension.is_empty() => {
                state.restore(initial.clone(), end)?
            }
            Some((state, _)) => state.restore(extension, end)?,
            None if extension.is_empty() => {}
            None => return Err(io::Error::other(RestoreError(NO_EXTENSION.to_owned()))),
        }
        self.application
            .restore(application)
            .map_err(io::Error::other)
    }
}

/// Both states at one point of the log.
pub(crate) struct CombinedSnapshot {
    application: SnapshotWriter,
    /// Run twice, to measure and to write: a snapshot begins with its length, and a buffer would double the state's memory.
    extension: Option<ExtensionSnapshot>,
}

impl CombinedSnapshot {
    /// Returns the snapshot's length and its writer. Only the application's part is buffered, in pieces of `piece` bytes.
    /// Fails beyond `most` bytes. Blocks.
    pub(crate) fn measure(self, piece: usize, most: usize) -> io::Result<(usize, SnapshotWriter)> {
        let application = self.application.write(piece, most)?;
        let mut counted = Counted(0);
        let extension = match self.extension {
            Some(write) => write(&mut counted).map(|()| Some(SnapshotWriter::new(write)))?,
            None if application.first().is_some_and(|first| is_marked(first)) => {
                Some(Bytes::new().into())
            }
            None if application.len() == 1 => {
                return Ok((application[0].len(), application[0].clone().into()));
            }
            None => None,
        };
        let trailer = (counted.0 as u64).to_le_bytes();
        let added = extension
            .as_ref()
            .map_or(0, |_| MARK.len() + counted.0 + trailer.len());
        let length = added + application.iter().map(Bytes::len).sum::<usize>();
        if length > most {
            return Err(too_large(most));
        }
        let writer = SnapshotWriter::new(move |out| {
            let mut pieces = application.into_iter();
            let Some(extension) = extension else {
                return pieces.try_for_each(|piece| out.write_all(&piece));
            };
            out.write_all(MARK)?;
            extension.write_to(out)?;
            pieces.try_for_each(|piece| out.write_all(&piece))?;
            out.write_all(&trailer)
        });
        Ok((length, writer))
    }

    /// Like [`SnapshotWriter::write`].
    pub(crate) fn write(self, piece: usize, most: usize) -> io::Result<Vec<Bytes>> {
        self.measure(piece, most)?.1.write(piece, most)
    }
}

/// The extension's part of a snapshot and the application's, if it has both.
pub(crate) fn split(snapshot: &Bytes) -> Option<(Bytes, Bytes)> {
    let (parts, length) = snapshot.strip_prefix(MARK)?.split_last_chunk()?;
    let (extension, application) =
        parts.split_at_checked(u64::from_le_bytes(*length).try_into().ok()?)?;
    Some((
        snapshot.slice_ref(extension),
        snapshot.slice_ref(application),
    ))
}

/// Counts bytes and discards them.
struct Counted(usize);

impl Write for Counted {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::extension_state::{Checkpoint, Export};
    use crate::types::ids::Epoch;
    use crate::wal::volume::Volume;
    use std::sync::Mutex;

    const END: LogIndex = LogIndex(2);

    /// Holds its last entry, and responds with the one before.
    struct Register(Bytes);

    impl ReplicatedState for Register {
        fn apply(&mut self, entry: Applied<'_>) -> Bytes {
            std::mem::replace(&mut self.0, entry.bytes.to_vec().into())
        }

        fn snapshot(&self) -> Bytes {
            self.0.clone()
        }

        fn restore(&mut self, snapshot: Bytes) -> Result<(), RestoreError> {
            self.0 = snapshot;
            Ok(())
        }
    }

    impl ExtensionState for Mutex<Register> {
        fn open(&self, _: Volume, _: LogIndex) -> io::Result<()> {
            Ok(())
        }

        fn apply(&self, entry: Applied<'_>) -> io::Result<Bytes> {
            Ok(self.lock().unwrap().apply(entry))
        }

        fn begin_snapshot(&self, _: LogIndex) -> ExtensionSnapshot {
            let bytes = self.lock().unwrap().snapshot();
            Box::new(move |out| out.write_all(&bytes))
        }

        fn restore(&self, snapshot: Bytes, _: LogIndex) -> io::Result<()> {
            self.lock().unwrap().0 = snapshot;
            Ok(())
        }

        fn end(&self) -> LogIndex {
            END
        }

        fn stored_bytes(&self) -> Option<u64> {
            None
        }

        fn begin_checkpoint(&self, _: bool) -> Option<Checkpoint> {
            None
        }

        fn export(&self) -> Option<Export> {
            None
        }
    }

    fn state(has_extension: bool) -> CombinedState {
        let extension = has_extension.then(|| Arc::new(Mutex::new(Register("e0".into()))) as _);
        CombinedState::new(Some(Box::new(Register("a0".into()))), extension).unwrap()
    }

    fn apply(state: &mut CombinedState, bytes: &[u8]) -> io::Result<Bytes> {
        state.apply(Applied {
            index: LogIndex(1),
            shard: None,
            epoch: Epoch(0),
            bytes,
        })
    }

    fn snapshot(state: &CombinedState) -> Bytes {
        state
            .begin_snapshot(END)
            .write(1_000, 1_000)
            .unwrap()
            .concat()
            .into()
    }

    fn used() -> CombinedState {
        let mut both = state(true);
        apply(&mut both, &extension_entry(b"e1")).unwrap();
        both
    }

    #[test]
    fn v2_an_unused_extension_leaves_no_trace() {
        assert_eq!(snapshot(&state(true)), "a0");
        let of_older_release = [MARK, b"e0a1", &2_u64.to_le_bytes()].concat();
        let mut both = used();
        both.restore(of_older_release.into(), END).unwrap();
        assert_eq!(snapshot(&both), "a1");
    }

    #[test]
    fn the_measured_length_is_exact_and_limited() {
        for state in [state(false), used()] {
            let length = snapshot(&state).len();
            assert_eq!(
                state.begin_snapshot(END).measure(100, length).unwrap().0,
                length
            );
            assert!(state.begin_snapshot(END).measure(100, length - 1).is_err());
        }
    }

    #[test]
    fn golden_bytes() {
        let mut both = state(true);
        assert_eq!(
            extension_entry(b"e1"),
            b"\xf0funk\0entities\x8c\x17\x01e1"[..]
        );
        assert_eq!(apply(&mut both, &extension_entry(b"e1")).unwrap(), "e0");
        assert_eq!(
            apply(&mut both, &application_entry("a1".into())).unwrap(),
            "a0"
        );
        let golden = Bytes::from_static(b"\xf0funk\0entities\x8c\x17e1a1\x02\0\0\0\0\0\0\0");
        assert_eq!(snapshot(&both), golden);
        let mut restored = state(true);
        restored.restore(golden.clone(), END).unwrap();
        assert_eq!(snapshot(&restored), golden);
    }

    #[test]
    fn a_snapshot_from_before_the_extension_is_the_applications() {
        let mut both = state(true);
        apply(&mut both, &extension_entry(b"e1")).unwrap();
        both.restore(snapshot(&state(false)), END).unwrap();
        assert_eq!(snapshot(&state(false)), "a0");
        assert_eq!(snapshot(&both), snapshot(&state(true)));
    }

    #[test]
    fn a_program_without_the_extension_stops_instead_of_losing_it() {
        assert!(apply(&mut state(false), &extension_entry(b"e1")).is_err());
        assert!(state(false).restore(snapshot(&used()), END).is_err());
    }

    #[test]
    fn the_applications_bytes_are_never_taken_for_the_extensions() {
        for lookalike in [extension_entry(b"x"), snapshot(&used())] {
            let (mut first, mut second) = (state(false), state(false));
            apply(&mut first, &application_entry(lookalike.clone())).unwrap();
            second.restore(snapshot(&first), END).unwrap();
            assert_eq!(apply(&mut second, b"").unwrap(), lookalike);
        }
    }
}
