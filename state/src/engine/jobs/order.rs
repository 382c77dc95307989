//! [`Order`]: the order in which a job gets its outcomes (rule W30).
//!
//! An outcome is named by an *item*, which is that of its row. Its *turn* is its place in the order, and holds for one attempt.

use std::collections::BTreeMap;

use crate::mutants::{Mutant, mutated};

const ITEMS_PER_ROW: usize = 16;
/// Further items are left to the next commit.
const MAX_ROWS_PER_COMMIT: usize = 32;

/// A row of the order that has changed.
pub(crate) struct Row {
    pub(crate) number: u32,
    pub(crate) items: Vec<String>,
    /// Whether the store has an earlier version, if that is known.
    pub(crate) exists: Option<bool>,
}

#[derive(Default)]
pub(crate) struct Order {
    /// Whether earlier attempts may have stored an order that this one has not read. Its outcomes then get no turns.
    is_unread: bool,
    stored: BTreeMap<String, u32>,
    next_turn: u32,
    /// The number of the last row, and the items from its beginning.
    last_row: u32,
    tail: Vec<String>,
    /// How many of these a transaction has written, and whether one has been committed.
    written: usize,
    is_durable: bool,
    row_count: usize,
}

impl Order {
    pub(super) fn new(is_unread: bool) -> Self {
        Self {
            is_unread,
            ..Self::default()
        }
    }

    pub(crate) fn is_unread(&self) -> bool {
        self.is_unread
    }

    /// Continues an order from its `items` and its `last` row. Of equal items the last counts, because the others were deleted.
    pub(crate) fn load(items: Vec<String>, last: Option<(u32, Vec<String>)>, rows: usize) -> Self {
        let places = BTreeMap::from_iter(items.into_iter().zip(0_u32..));
        let mut places = Vec::from_iter(places);
        places.sort_unstable_by_key(|(_, place)| *place);
        if mutated(Mutant::ReplayIgnoresOrder) {
            places.clear();
        }
        let (last_row, tail) = match last {
            Some((number, tail)) if (1..ITEMS_PER_ROW).contains(&tail.len()) => (number, tail),
            Some((number, _)) => (number.saturating_add(1), Vec::new()),
            None => Default::default(),
        };
        Self {
            is_unread: false,
            next_turn: places.len() as u32,
            stored: places.into_iter().map(|(item, _)| item).zip(0..).collect(),
            last_row,
            written: tail.len(),
            is_durable: !tail.is_empty(),
            tail,
            row_count: rows,
        }
    }

    /// How many of the job's rows hold an order.
    pub(crate) fn row_count(&self) -> usize {
        self.row_count
    }

    pub(super) fn next_turn(&self) -> u32 {
        self.next_turn
    }

    /// The turn of an outcome of an earlier attempt.
    pub(crate) fn turn_of(&self, item: &str) -> Option<u32> {
        self.stored.get(item).copied()
    }

    /// The same, but only once. A race and the step that fails it share an item.
    pub(super) fn take_turn(&mut self, item: &str) -> Option<u32> {
        self.stored.remove(item)
    }

    /// Gives a new outcome the next turn.
    pub(super) fn add(&mut self, item: String) -> Option<u32> {
        if self.is_unread {
            return None;
        }
        self.tail.push(item);
        let turn = self.next_turn;
        self.next_turn = turn.saturating_add(1);
        Some(turn)
    }

    /// Gives the next turn to an outcome that was stored without one.
    pub(crate) fn adopt(&mut self, item: String) {
        let turn = self.add(item.clone());
        self.stored.extend(turn.map(|turn| (item, turn)));
    }

    /// Leaves out the items with this prefix that are not written yet, because their outcomes will never be stored.
    pub(super) fn forget(&mut self, prefix: &str) {
        let unwritten = self.tail.split_off(self.written).into_iter();
        self.tail
            .extend(unwritten.filter(|item| !item.starts_with(prefix)));
    }

    /// The rows that the transaction must write. The last row is always written whole, which repairs it after a failed commit.
    pub(crate) fn take_changes(&mut self) -> Vec<Row> {
        let mut rows = Vec::new();
        while self.written < self.tail.len() && rows.len() < MAX_ROWS_PER_COMMIT {
            if self.written == ITEMS_PER_ROW {
                self.tail.drain(..ITEMS_PER_ROW);
                self.last_row = self.last_row.saturating_add(1);
                (self.written, self.is_durable) = (0, false);
            }
            let is_new = self.written == 0;
            self.row_count += usize::from(is_new);
            self.written = self.tail.len().min(ITEMS_PER_ROW);
            rows.push(Row {
                number: self.last_row,
                items: self.tail[..self.written].to_vec(),
                exists: (is_new || self.is_durable).then_some(self.is_durable),
            });
        }
        rows
    }

    /// The transaction that has added this item is committed.
    pub(crate) fn note_durable(&mut self, item: &str) {
        self.is_durable |= self.tail[..self.written].iter().any(|own| own == item);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn items(text: &str) -> Vec<String> {
        text.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn w30_turns_have_no_gaps_and_new_ones_follow_the_stored() {
        let mut order = Order::load(items("a b a c"), Some((3, items("a c"))), 4);
        let turns = ["b", "a", "c", "d"].map(|item| order.turn_of(item));
        assert_eq!(turns, [Some(0), Some(1), Some(2), None]);
        assert_eq!(order.add("d".to_owned()), Some(3));
        let row = order.take_changes().remove(0);
        assert_eq!((row.number, row.exists), (3, Some(true)));
        assert_eq!(row.items, items("a c d"));
        assert_eq!(Order::new(true).add("a".to_owned()), None);
    }

    #[test]
    fn w30_a_row_is_known_to_exist_only_after_its_commit() {
        let mut order = Order::default();
        let write = |order: &mut Order, item: usize| {
            order.add(item.to_string());
            let row = order.take_changes().remove(0);
            (row.number, row.exists)
        };
        assert_eq!(write(&mut order, 0), (0, Some(false)));
        assert_eq!(write(&mut order, 1), (0, None));
        order.note_durable("1");
        for item in 2..ITEMS_PER_ROW {
            assert_eq!(write(&mut order, item), (0, Some(true)));
        }
        assert_eq!(write(&mut order, 16), (1, Some(false)));
        order.note_durable("15");
        assert_eq!(write(&mut order, 17), (1, None));
    }
}
