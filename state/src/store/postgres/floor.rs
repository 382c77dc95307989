//! The serial number below which the feed has no unpublished record, and can get none (rule H12).

use crate::mutants::{Mutant, mutated};

/// Identifies a published record, also across a rollback of the database.
#[derive(Clone, Copy, Default)]
pub(super) struct Published {
    pub(super) id: i64,
    pub(super) start: i64,
    pub(super) sum: i64,
}

/// What one statement has seen, which began with a [`Floor`].
pub(super) struct Observation {
    /// Whether the floor's anchor still exists.
    pub(super) has_anchor: bool,
    pub(super) first_unpublished: Option<i64>,
    pub(super) last: Option<Published>,
    /// The transactions that held a write lock on the table after the statement's snapshot. `None` if it did not list them.
    pub(super) writers: Option<Vec<String>>,
}

/// Invariant: no number exceeds that of the anchor.
#[derive(Clone, Default)]
pub(super) struct Floor {
    /// All other fields hold only while this record exists.
    pub(super) anchor: Published,
    /// Every record up to this number is published.
    pub(super) published: i64,
    /// No commit up to this number is in flight.
    pub(super) settled: i64,
    /// This number is settled once the `writers` have ended.
    awaited: i64,
    writers: Vec<String>,
}

impl Floor {
    pub(super) fn after(mut self, seen: Observation) -> Self {
        let Some(last) = seen.last.filter(|_| !mutated(Mutant::FeedHasNoFloor)) else {
            return Self::default();
        };
        if !seen.has_anchor {
            self = Self::default();
        }
        // Only a number that was settled before the statement's snapshot counts.
        let before_unpublished = seen.first_unpublished.map_or(i64::MAX, |id| id - 1);
        self.published = self.settled.min(before_unpublished);
        if let Some(mut writers) = seen.writers {
            writers.retain(|_| !mutated(Mutant::FloorPassesOpenCommit));
            if !writers.iter().any(|writer| self.writers.contains(writer)) {
                self.settled = match writers.is_empty() {
                    true => last.id,
                    false => self.awaited,
                };
                (self.awaited, self.writers) = (last.id, writers);
            }
        }
        self.anchor = last;
        for number in [&mut self.published, &mut self.settled, &mut self.awaited] {
            *number = last.id.min(*number);
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_floor_rises_beside_changing_writers_but_not_past_one_that_stays() {
        let mut floor = Floor::default();
        for (last, first_unpublished, writers, has_anchor, expected) in [
            (10, None, "a b", false, 0),
            (20, None, "b c", true, 0),
            (30, None, "c d", true, 0),
            (40, Some(7), "e", true, 6),
            (50, None, "", true, 30),
            (50, None, "", true, 50),
            // A late commit was published last.
            (45, None, "", true, 45),
            // The database has gone back.
            (60, None, "", false, 0),
        ] {
            floor = floor.after(Observation {
                has_anchor,
                first_unpublished,
                last: Some(Published {
                    id: last,
                    ..Published::default()
                }),
                writers: Some(writers.split_whitespace().map(str::to_owned).collect()),
            });
            assert_eq!(floor.published, expected, "at {last}");
        }
    }
}
