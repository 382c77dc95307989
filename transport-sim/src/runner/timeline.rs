//! The timeline of a run: its faults, what its handlers do, the events of its nodes and their logs.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::time::Duration;

use funk_history::panics::LOCATION_PREFIX;

/// Of a longer timeline only the end is kept.
const MAX_EVENTS: usize = 200_000;
/// An excerpt follows so many keys.
const MAX_KEYS: usize = 3;
/// An excerpt has so many events of a key at the end, and before a fault that has hit it.
const CONTEXT: usize = 8;
/// An excerpt has the last so many lines about faults.
const MAX_FAULT_LINES: usize = 20;
/// An excerpt has the last so many writes, failed writes and restores of a key, however long ago they were.
const MAX_CHANGES: usize = 4;
/// An excerpt has the last so many writes of tasks. They are rare, and a test mostly checks them at its end.
const MAX_TASK_WRITES: usize = 20;

/// Begins the line of a warning, which an excerpt always has.
pub(super) const WARNING: &str = "WARNING";
/// The key of what the program does outside its calls and hooks.
pub(super) const TASK: &str = "(task)";
/// Among the shards of an event that concerns all of them.
pub(super) const ALL_SHARDS: u32 = u32::MAX;

/// What an event is about.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Topic {
    /// A log line or a note of the program or its test.
    Note,
    /// Elections, members and shard maps.
    Cluster,
    Fault,
    /// All wall clocks advance.
    Skip,
    Handler,
    Commit,
    Error,
    /// A fault hits a handler.
    Hit,
    /// A write is sent to the mock of a store.
    Write,
    /// A copy of the replicated state is restored.
    Restore,
}

/// What a line of the timeline concerns.
#[derive(Clone, Default)]
pub(crate) struct Subject {
    /// The key of a call or an entity, or [`TASK`]. Empty if there is none.
    pub(super) key: String,
    /// The key in the mock of a store. Empty if there is none.
    pub(super) row: String,
    pub(super) shards: Vec<u32>,
}

pub(super) struct Event {
    pub(super) at: Duration,
    /// `None` for what the simulator does.
    pub(super) node: Option<String>,
    pub(super) topic: Topic,
    /// Empty if it concerns no key.
    pub(super) key: String,
    pub(super) row: String,
    pub(super) shards: Vec<u32>,
    pub(super) text: String,
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (at, node) = (self.at.as_secs_f64(), self.node.as_deref().unwrap_or("-"));
        write!(f, "{at:8.3}s {node:6} ")?;
        if !self.key.is_empty() {
            write!(f, "{:?}: ", self.key)?;
        }
        f.write_str(&self.text)
    }
}

#[derive(Default)]
pub(crate) struct Timeline {
    pub(super) events: VecDeque<Event>,
    pub(super) dropped: usize,
    /// When the history of a key went wrong.
    pub(crate) wrong_at: Option<Duration>,
}

impl Timeline {
    pub(super) fn push(&mut self, event: Event) {
        if self.events.len() == MAX_EVENTS {
            self.events.pop_front();
            self.dropped += 1;
        }
        self.events.push_back(event);
    }

    /// The keys that a failure names. Without any, those that faults have hit and the last one that was used.
    pub(super) fn keys_involved(&self, reason: &str) -> Vec<&str> {
        // The values of `assert_eq` and a line number would match numeric keys.
        let message = ["\n  left: ", LOCATION_PREFIX]
            .iter()
            .fold(reason, |text, end| {
                text.split_once(end).map_or(text, |(start, _)| start)
            });
        let keyed = self
            .events
            .iter()
            .rev()
            .filter(|event| !event.key.is_empty());
        let mut seen = BTreeSet::new();
        let all = self.events.iter().rev();
        let all = all
            .flat_map(|event| [&*event.key, &*event.row])
            .filter(|key| !key.is_empty() && seen.insert(*key));
        let mut named = Vec::from_iter(all.filter(|key| mentions(message, key)).take(MAX_KEYS));
        // What a task writes to a row follows from its proposals.
        let is_of_task = |event: &Event| event.key == TASK && named.contains(&&*event.row);
        if !named.contains(&TASK) && self.events.iter().any(is_of_task) {
            named.push(TASK);
        }
        if !named.is_empty() {
            return named;
        }
        seen.clear();
        let hit = keyed.clone().filter(|event| event.topic == Topic::Hit);
        let task = keyed.clone().find(|event| event.key == TASK);
        let likely = keyed
            .take(1)
            .chain(task)
            .chain(hit)
            .map(|event| &*event.key);
        likely
            .filter(|key| seen.insert(*key))
            .take(MAX_KEYS)
            .collect()
    }

    /// The faults, and what has happened to these keys around them and at the end.
    pub(super) fn excerpt(&self, keys: &[&str]) -> String {
        let find = |matches: &dyn Fn(&Event) -> bool| {
            Vec::from_iter((0..self.events.len()).filter(|at| matches(&self.events[*at])))
        };
        let faults = find(&|event| event.topic == Topic::Fault);
        let mut shown = BTreeSet::from_iter(faults.into_iter().rev().take(MAX_FAULT_LINES));
        shown.extend(find(&|event| {
            event.topic == Topic::Fault && event.text.starts_with(WARNING)
        }));
        for key in keys {
            let of_key = self
                .events
                .iter()
                .find(|event| event.key == *key && !event.shards.is_empty());
            let has_row = self.events.iter().any(|event| event.row == *key);
            let concerns_its_shard = |event: &Event| {
                let mut shards = of_key.into_iter().flat_map(|it| [it.shards[0], ALL_SHARDS]);
                // A hook writes the rows of many keys.
                let is_other_row = has_row && !event.row.is_empty();
                let is_of_hook = event.key.is_empty() && !is_other_row;
                is_of_hook && shards.any(|shard| event.shards.contains(&shard))
            };
            let own =
                find(&|event| event.key == *key || event.row == *key || concerns_its_shard(event));
            let last = |topic| own.iter().rposition(|at| self.events[*at].topic == topic);
            // What is repeated after a fault takes longer than what led to it.
            let wrong = self
                .wrong_at
                .map(|time| own.partition_point(|at| self.events[*at].at <= time));
            let is_change: [fn(&Event) -> bool; 4] = [
                |event| event.topic == Topic::Write,
                |event| event.topic == Topic::Write && event.key.is_empty(),
                |event| event.topic == Topic::Error && !event.row.is_empty(),
                |event| event.topic == Topic::Restore,
            ];
            for is_change in is_change {
                let earlier = own[..wrong.unwrap_or(own.len())].iter().rev();
                let changes = earlier.filter(|at| is_change(&self.events[**at]));
                shown.extend(changes.take(MAX_CHANGES));
            }
            let writes = find(&|event| {
                event.topic == Topic::Write && event.key == TASK && event.row == *key
            });
            shown.extend(writes.into_iter().rev().take(MAX_TASK_WRITES));
            let windows = match wrong {
                Some(_) => vec![(4 * CONTEXT, wrong, 0)],
                None => vec![
                    (CONTEXT, last(Topic::Hit), 2 * CONTEXT),
                    (CONTEXT, last(Topic::Commit), 2),
                    (CONTEXT, last(Topic::Error), 2),
                    (CONTEXT, Some(own.len()), 0),
                ],
            };
            for (before, centre, after) in windows {
                shown.extend(centre.into_iter().flat_map(|centre| {
                    &own[centre.saturating_sub(before)..own.len().min(centre + after)]
                }));
            }
        }
        if keys.iter().all(|key| *key == TASK) {
            let restores = find(&|event| event.topic == Topic::Restore);
            shown.extend(restores.into_iter().rev().take(MAX_CHANGES));
        }
        let skips = find(&|event| event.topic == Topic::Skip);
        for at in shown.clone() {
            shown.extend(skips[..skips.partition_point(|skip| *skip < at)].last());
        }
        let (mut text, mut omitted) = (String::new(), 0);
        for (at, event) in self.events.iter().enumerate() {
            if !shown.contains(&at) {
                omitted += usize::from(keys.contains(&&*event.key));
                continue;
            }
            if omitted > 0 {
                text += &format!("{:17}({} more)\n", "", std::mem::take(&mut omitted));
            }
            text += &format!("{event}\n");
        }
        text
    }
}

/// Whether the key stands in the text as a whole word.
fn mentions(text: &str, key: &str) -> bool {
    let continues = |c: char| c.is_alphanumeric() || c == '-' || c == '_';
    text.match_indices(key).any(|(at, _)| {
        !text[..at].ends_with(continues) && !text[at + key.len()..].starts_with(continues)
    })
}

impl fmt::Display for Timeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.dropped > 0 {
            writeln!(f, "({} earlier lines were dropped)", self.dropped)?;
        }
        self.events
            .iter()
            .try_for_each(|event| writeln!(f, "{event}"))
    }
}
