//! What a subscribing node knows of a log, and what each subscriber gets next (rule E18).

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::grant::Life;
use crate::format::head::Collection;
use crate::types::position::{Position, Start};

/// More than two responses of the owner, so that a subscriber that catches up does not evict what the others are reading.
const MAX_CACHED_BYTES: usize = 2 << 20;
const ENTRY_OVERHEAD_BYTES: usize = 96;

/// The bounds of a log as its owner last reported them, and the entries that were fetched last.
#[derive(Default)]
pub(crate) struct Window {
    log: Option<Collection>,
    /// `None` until the owner has reported it, which it does only to nodes.
    pub(crate) life: Option<Life>,
    entries: BTreeMap<u64, Bytes>,
    /// The indexes of `entries`, oldest fetch first.
    order: VecDeque<u64>,
    bytes: usize,
}

/// All that a subscriber costs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Cursor {
    Start(Start),
    /// There was no log, so each entry of the next one is due.
    Unborn,
    At(Position),
    /// At this position, or at the oldest entry if that is later.
    #[cfg_attr(not(feature = "http"), allow(dead_code))]
    From(Position),
}

#[cfg(feature = "http")]
impl Cursor {
    /// The position after which a subscriber resumes here, if that is known yet. The one before index 0 has the highest index.
    pub(crate) fn resumes_after(self) -> Option<Position> {
        match self {
            Self::Start(_) => None,
            Self::Unborn => Some(Position::UNBORN),
            Self::At(next) | Self::From(next) => {
                Some(Position::new(next.log, next.index.wrapping_sub(1)))
            }
        }
    }
}

#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Next {
    Entry(Position, Bytes),
    /// The cursor's position is gone. It has moved to the oldest entry.
    Trimmed,
    /// This entry must be fetched.
    Missing(Position),
    End,
}

impl Window {
    /// The position of the next entry to be appended.
    pub(crate) fn end(&self) -> Option<Position> {
        self.log.map(|log| Position::new(log.id, log.next))
    }

    pub(crate) fn lacks(&self, position: Position) -> bool {
        matches!(self.next(&mut Cursor::At(position), 0), Next::Missing(_))
    }

    pub(crate) fn forget_entries(&mut self) {
        *self = Self {
            log: self.log,
            life: self.life,
            ..Self::default()
        };
    }

    /// Takes the owner's response to a read `from` a position.
    pub(crate) fn update(
        &mut self,
        from: Option<Position>,
        mut log: Option<Collection>,
        entries: Vec<(u64, Bytes)>,
    ) {
        // A log shrinks at its end only if its store has gone back in time.
        if !self
            .log
            .zip(log)
            .is_some_and(|(old, new)| old.id == new.id && old.next <= new.next)
        {
            self.forget_entries();
        }
        // The log was trimmed while the owner read it.
        if let (Some(log), Some(from), Some((first, _))) = (&mut log, from, entries.first())
            && *first > from.index
        {
            log.first = *first;
        }
        self.log = log;
        for (index, value) in entries {
            let bytes = value.len() + ENTRY_OVERHEAD_BYTES;
            if self.entries.insert(index, value).is_none() {
                self.bytes += bytes;
                self.order.push_back(index);
            }
        }
        while self.bytes > MAX_CACHED_BYTES
            && let Some(value) = self
                .order
                .pop_front()
                .and_then(|index| self.entries.remove(&index))
        {
            self.bytes = self
                .bytes
                .saturating_sub(value.len() + ENTRY_OVERHEAD_BYTES);
        }
        debug_assert_eq!(
            self.order.len(),
            self.entries.len(),
            "an entry would never be evicted"
        );
    }

    /// Advances a cursor, past all indexes below `floor`. The window must have been updated since the cursor was created.
    pub(crate) fn next(&self, cursor: &mut Cursor, floor: u64) -> Next {
        if *cursor == Cursor::Start(Start::After(Position::UNBORN)) {
            *cursor = Cursor::Unborn;
        }
        let Some(log) = self.log else {
            return match std::mem::replace(cursor, Cursor::Unborn) {
                Cursor::Unborn | Cursor::Start(Start::First | Start::Last(_)) => Next::End,
                _ => Next::Trimmed,
            };
        };
        let at = |index| Position::new(log.id, index);
        let mut position = match *cursor {
            Cursor::Start(Start::First) => at(log.first),
            Cursor::Start(Start::Last(count)) => at(log.next.saturating_sub(count).max(log.first)),
            Cursor::Start(Start::After(last)) => {
                Position::new(last.log, last.index.wrapping_add(1))
            }
            Cursor::Unborn => at(0),
            Cursor::At(position) => position,
            Cursor::From(from) => Position::new(from.log, from.index.max(log.first)),
        };
        position.index = position.index.max(floor.min(log.next));
        let (index, next) = match self.entries.get(&position.index) {
            _ if position.log != log.id || !(log.first..=log.next).contains(&position.index) => {
                (log.first, Next::Trimmed)
            }
            _ if position.index == log.next => (log.next, Next::End),
            Some(value) => (position.index + 1, Next::Entry(position, value.clone())),
            // It has missed nothing if the oldest entry is trimmed before it arrives.
            None if matches!(cursor, Cursor::Start(Start::First) | Cursor::From(_)) => {
                return Next::Missing(position);
            }
            None => (position.index, Next::Missing(position)),
        };
        *cursor = Cursor::At(at(index));
        next
    }
}
