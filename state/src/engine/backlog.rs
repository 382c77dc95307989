//! The kinds of background work, and how much of each waits or fails on a node.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use funk::time::Time;

use crate::format::head::Collection;
use crate::format::key_type::KeyType;
use crate::format::record::RecordKey;
use crate::types::ids::CollectionId;

/// Fewer failures in a row are normal after a restart.
pub(crate) const MIN_FAILURES: u32 = 3;
/// How many times of arrival are remembered for one inbox. Beyond it, the age of its later messages is underestimated.
const MAX_MARKS: usize = 32;

/// What an operator sees of a kind of background work.
#[derive(Clone, Copy)]
pub(crate) struct Names {
    /// The label of its gauges, and its command in `funk state`.
    pub(crate) work: &'static str,
    /// Its two conditions.
    pub(crate) failing: &'static str,
    pub(crate) late: &'static str,
}

macro_rules! background {
    ($($variant:ident = $name:literal,)*) => {
        /// Work for which an owner calls the program by itself. Its conditions and gauges follow from this list, and the test
        /// `each_kind_of_background_work_has_a_command_alerts_and_a_panel` demands the rest.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub(crate) enum Background {
            $($variant,)*
        }

        impl Background {
            pub(crate) const ALL: [Self; [$($name),*].len()] = [$(Self::$variant),*];

            pub(crate) fn names(self) -> Names {
                match self {
                    $(Self::$variant => Names {
                        work: $name,
                        failing: concat!($name, "-failing"),
                        late: concat!($name, "-late"),
                    },)*
                }
            }
        }
    };
}

background! {
    Timers = "timers",
    Messages = "messages",
    Jobs = "jobs",
}

impl Background {
    /// The first bytes of the keys that are due when such work is to begin. An inbox is due for work that has begun.
    pub(crate) fn due_types(self) -> Vec<u8> {
        let types: &[KeyType] = match self {
            Self::Timers => &[KeyType::Entity, KeyType::Rest],
            Self::Messages => &[KeyType::Arrival],
            Self::Jobs => &[KeyType::Job, KeyType::Waiting],
        };
        types.iter().map(|key_type| *key_type as u8).collect()
    }
}

/// A record whose last attempts have failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Failure {
    pub(crate) record: RecordKey,
    pub(crate) failures: u32,
}

impl Failure {
    /// The text for a condition, which names no key (rule E41).
    pub(crate) fn describe(&self) -> String {
        let owner = self.record.as_part().map(|(entity, _)| entity);
        let kind = owner.as_ref().unwrap_or(&self.record).entity_kind();
        let (kind, failures) = (kind.unwrap_or_default(), self.failures);
        format!("one of the kind {kind} has failed {failures} times")
    }
}

/// What one survey has found of one kind of work.
#[derive(Clone, Default, Debug)]
pub(crate) struct Backlog {
    pub(crate) waiting: u64,
    /// How long the oldest has waited.
    pub(crate) age: Duration,
    /// The same among those that no failure holds up.
    pub(crate) lateness: Duration,
    /// The one that has failed most often.
    pub(crate) failure: Option<Failure>,
}

impl Backlog {
    pub(crate) fn add(&mut self, waiting: u64, age: Duration, failure: Option<Failure>) {
        self.waiting += waiting;
        self.age = self.age.max(age);
        match failure.filter(|failure| failure.failures >= MIN_FAILURES) {
            None => self.lateness = self.lateness.max(age),
            Some(new) => {
                self.failure.take_if(|old| old.failures < new.failures);
                self.failure.get_or_insert(new);
            }
        }
    }
}

/// Since when the entries of each queue have waited, as far as the surveys of this node have seen. The store has no such times.
#[derive(Default)]
pub(crate) struct Ages {
    /// By record and id: the entries below each index were there at that time.
    queues: BTreeMap<(RecordKey, CollectionId), VecDeque<(u64, Time)>>,
}

impl Ages {
    /// Takes a queue over from the `previous` survey, and returns the age of its first entry.
    pub(crate) fn observe(
        &mut self,
        previous: &Self,
        record: RecordKey,
        queue: Collection,
        now: Time,
    ) -> Duration {
        let key = (record, queue.id);
        let mut marks = previous.queues.get(&key).cloned().unwrap_or_default();
        marks.retain(|(next, _)| *next > queue.first);
        if marks.back().is_none_or(|(next, _)| *next < queue.next) {
            marks.truncate(MAX_MARKS - 1);
            marks.push_back((queue.next, now));
        }
        let age = now.since(marks[0].1);
        self.queues.insert(key, marks);
        age
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_age_of_a_queue_is_that_of_its_first_entry() {
        let (record, mut ages) = (RecordKey("inbox".into()), Ages::default());
        let surveys = [
            (1, 0, 2),
            (1, 0, 4),
            (1, 1, 6),
            (1, 2, 6),
            (1, 6, 7),
            (2, 0, 1),
        ];
        let mut now = Time::default();
        let found = surveys.map(|(id, first, next)| {
            now = now + Duration::from_secs(5);
            let (previous, queue) = (
                std::mem::take(&mut ages),
                Collection {
                    id: CollectionId(id),
                    first,
                    next,
                },
            );
            ages.observe(&previous, record.clone(), queue, now)
                .as_secs()
        });
        assert_eq!(found, [0, 5, 10, 10, 0, 0]);
    }
}
