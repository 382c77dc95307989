//! [`Activity`]: the figures by which entities count as busy.

use std::cmp::Reverse;
use std::ops::AddAssign;

use serde::{Deserialize, Serialize};

/// What an entity, or all of a kind, has done in the last minute.
// Sent between nodes by position.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Activity {
    /// Requests and calls, including the rejected ones. Timers, messages and jobs count only in the lock time and the bytes.
    pub requests: u64,
    /// How long its lock was held, in microseconds. A lock counts when it is released.
    pub lock_micros: u64,
    /// Requests that were rejected because too many were waiting.
    pub rejections: u64,
    /// The size of the states, rows and messages that it has written.
    pub written_bytes: u64,
}

impl Activity {
    pub(crate) const MEASURES: [fn(&Self) -> u64; 4] = [
        |activity| activity.rejections,
        |activity| activity.lock_micros,
        |activity| activity.requests,
        |activity| activity.written_bytes,
    ];
}

impl AddAssign for Activity {
    fn add_assign(&mut self, other: Self) {
        self.requests = self.requests.saturating_add(other.requests);
        self.lock_micros = self.lock_micros.saturating_add(other.lock_micros);
        self.rejections = self.rejections.saturating_add(other.rejections);
        self.written_bytes = self.written_bytes.saturating_add(other.written_bytes);
    }
}

/// Keeps the entries that are among the `count` highest of any measure.
pub(crate) fn keep_highest<K>(entries: &mut Vec<(K, Activity)>, count: usize) {
    let mut is_kept = vec![false; entries.len()];
    for measure in Activity::MEASURES {
        let values = entries
            .iter()
            .map(|(_, activity)| Reverse(measure(activity)));
        let mut ranks = Vec::from_iter(values.zip(0..).filter(|(value, _)| value.0 > 0));
        if count < ranks.len() {
            ranks.select_nth_unstable(count);
        }
        for (_, at) in ranks.into_iter().take(count) {
            is_kept[at] = true;
        }
    }
    let mut is_kept = is_kept.into_iter();
    entries.retain(|_| is_kept.next() == Some(true));
}
