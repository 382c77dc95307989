//! The application's replicated state and that of an extension (`funk-state`), side by side in one log.
//!
//! An extension's entry is unguarded and starts with [`MARK`] and a 1. An application's entry that happens to start with the mark is
//! escaped by the mark and a 0. A snapshot with both states is the mark, the extension's part, the application's part, and the length of
//! the former as eight little-endian bytes. Without an extension, entries and snapshots are the application's own bytes.

use std::io::{self, Write};

use bytes::Bytes;

use super::state::{Applied, NoState, ReplicatedState, RestoreError, SnapshotWriter};

const MARK: &[u8] = b"\xf0funk\0entities\x8c\x17";
const APPLICATION: u8 = 0;
const EXTENSION: u8 = 1;

const NO_EXTENSION: &str = "the cluster keeps entities in its log, and this program has none; run the same program as the other nodes, \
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

pub(crate) fn extension_entry(bytes: &[u8]) -> Bytes {
    [MARK, &[EXTENSION], bytes].concat().into()
}

pub(crate) struct CombinedState {
    application: Box<dyn ReplicatedState>,
    /// With a snapshot of its initial state.
    extension: Option<(Box<dyn ReplicatedState>, Bytes)>,
}

impl CombinedState {
    pub(crate) fn new(
        application: Option<Box<dyn ReplicatedState>>,
        extension: Option<Box<dyn ReplicatedState>>,
    ) -> Self {
        let with_initial = |state: Box<dyn ReplicatedState>| {
            let initial = state.snapshot();
            (state, initial)
        };
        Self {
            application: application.unwrap_or_else(|| Box::new(NoState)),
            extension: extension.map(with_initial),
        }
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
                Some((extension, _)) => Ok(extension.apply(Applied { bytes, ..entry })),
                None => Err(io::Error::other(NO_EXTENSION)),
            },
            _ => Ok(self.application.apply(entry)),
        }
    }

    pub(crate) fn begin_snapshot(&self) -> SnapshotWriter {
        let application = self.application.begin_snapshot();
        let extension = match &self.extension {
            Some((extension, _)) => extension.begin_snapshot(),
            None if application.written().is_some_and(is_marked) => Bytes::new().into(),
            None => return application,
        };
        SnapshotWriter::new(move |out| {
            out.write_all(MARK)?;
            let mut counted = Counted(out, 0);
            extension.write_to(&mut counted)?;
            let Counted(out, length) = counted;
            application.write_to(out)?;
            out.write_all(&length.to_le_bytes())
        })
    }

    pub(crate) fn restore(&mut self, snapshot: Bytes) -> Result<(), RestoreError> {
        let (extension, application) = split(&snapshot).unwrap_or((Bytes::new(), snapshot));
        match &mut self.extension {
            Some((state, initial)) if extension.is_empty() => state.restore(initial.clone())?,
            Some((state, _)) => state.restore(extension)?,
            None if extension.is_empty() => {}
            None => return Err(RestoreError(NO_EXTENSION.to_owned())),
        }
        self.application.restore(application)
    }
}

/// The extension's part of a snapshot and the application's, if it has both.
fn split(snapshot: &Bytes) -> Option<(Bytes, Bytes)> {
    let (parts, length) = snapshot.strip_prefix(MARK)?.split_last_chunk()?;
    let (extension, application) =
        parts.split_at_checked(u64::from_le_bytes(*length).try_into().ok()?)?;
    Some((
        snapshot.slice_ref(extension),
        snapshot.slice_ref(application),
    ))
}

struct Counted<'a>(&'a mut dyn Write, u64);

impl Write for Counted<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0
            .write(bytes)
            .inspect(|written| self.1 += *written as u64)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ids::{Epoch, LogIndex};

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

    fn state(has_extension: bool) -> CombinedState {
        let register =
            |initial: &'static str| Box::new(Register(initial.into())) as Box<dyn ReplicatedState>;
        CombinedState::new(Some(register("a0")), has_extension.then(|| register("e0")))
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
            .begin_snapshot()
            .write(1_000, 1_000)
            .unwrap()
            .concat()
            .into()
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
        restored.restore(golden.clone()).unwrap();
        assert_eq!(snapshot(&restored), golden);
    }

    #[test]
    fn a_snapshot_from_before_the_extension_is_the_applications() {
        let mut both = state(true);
        apply(&mut both, &extension_entry(b"e1")).unwrap();
        both.restore(snapshot(&state(false))).unwrap();
        assert_eq!(snapshot(&state(false)), "a0");
        assert_eq!(snapshot(&both), snapshot(&state(true)));
    }

    #[test]
    fn a_program_without_the_extension_stops_instead_of_losing_it() {
        assert!(apply(&mut state(false), &extension_entry(b"e1")).is_err());
        assert!(state(false).restore(snapshot(&state(true))).is_err());
    }

    #[test]
    fn the_applications_bytes_are_never_taken_for_the_extensions() {
        for lookalike in [extension_entry(b"x"), snapshot(&state(true))] {
            let (mut first, mut second) = (state(false), state(false));
            apply(&mut first, &application_entry(lookalike.clone())).unwrap();
            second.restore(snapshot(&first)).unwrap();
            assert_eq!(apply(&mut second, b"").unwrap(), lookalike);
        }
    }
}
