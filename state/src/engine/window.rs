//! What a subscribing node knows of a log, and what each subscriber gets next (rule E18).

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::format::head::Collection;
use crate::types::position::{Position, Start};

/// More than two responses of the owner, so that a subscriber that catches up does not evict what the others are reading.
const MAX_CACHED_BYTES: usize = 2 << 20;
const ENTRY_OVERHEAD_BYTES: usize = 96;

/// The bounds of a log as its owner last reported them, and the entries that were fetched last.
#[derive(Default)]
pub(crate) struct Window {
    log: Option<Collection>,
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
        matches!(self.next(&mut Cursor::At(position)), Next::Missing(_))
    }

    pub(crate) fn forget_entries(&mut self) {
        *self = Self {
            log: self.log,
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
        // A log shrinks at its end only if a backup was restored.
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
    }

    /// Advances a cursor. The window must have been updated since the cursor was created.
    pub(crate) fn next(&self, cursor: &mut Cursor) -> Next {
        let Some(log) = self.log else {
            return match std::mem::replace(cursor, Cursor::Unborn) {
                Cursor::At(_) | Cursor::Start(Start::After(_)) => Next::Trimmed,
                _ => Next::End,
            };
        };
        let at = |index| Position::new(log.id, index);
        let position = match *cursor {
            Cursor::Start(Start::First) => at(log.first),
            Cursor::Start(Start::Last(count)) => at(log.next.saturating_sub(count).max(log.first)),
            Cursor::Start(Start::After(last)) => {
                Position::new(last.log, last.index.saturating_add(1))
            }
            Cursor::Unborn => at(0),
            Cursor::At(position) => position,
        };
        let (index, next) = match self.entries.get(&position.index) {
            _ if position.log != log.id || !(log.first..=log.next).contains(&position.index) => {
                (log.first, Next::Trimmed)
            }
            _ if position.index == log.next => (log.next, Next::End),
            Some(value) => (position.index + 1, Next::Entry(position, value.clone())),
            // It has missed nothing if the oldest entry is trimmed before it arrives.
            None if *cursor == Cursor::Start(Start::First) => return Next::Missing(position),
            None => (position.index, Next::Missing(position)),
        };
        *cursor = Cursor::At(at(index));
        next
    }
}
