//! [`Recent`]: the busiest entities of the last minute, in bounded memory (rule E33).

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use funk::time::Time;
use serde::{Deserialize, Serialize};

use crate::format::record::RecordKey;
use crate::mutants::{Mutant, mutated};
use crate::types::activity::{Activity, keep_highest};
use crate::types::limits::MAX_TOP_KEYS;

const PERIOD: Duration = Duration::from_secs(10);
const RETENTION: Duration = Duration::from_secs(60);
/// From this many entities on, a period keeps only the highest.
const MAX_KEYS: usize = 256;
/// Further kinds get no sum. Programs behind the proxy can name any kind in a call.
const MAX_KINDS: usize = 256;

/// Sent between nodes by position.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Tally {
    pub(crate) keys: BTreeMap<RecordKey, Activity>,
    pub(crate) kinds: BTreeMap<String, Activity>,
}

impl Tally {
    fn add_to_kind(&mut self, kind: &str, activity: Activity) {
        if let Some(sum) = self.kinds.get_mut(kind) {
            *sum += activity;
        } else if self.kinds.len() < MAX_KINDS {
            self.kinds.insert(kind.to_owned(), activity);
        }
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        for (key, activity) in &other.keys {
            *self.keys.entry(key.clone()).or_default() += *activity;
        }
        for (kind, activity) in &other.kinds {
            self.add_to_kind(kind, *activity);
        }
    }

    /// Keeps the entities that are among the `count` highest of any measure.
    pub(crate) fn keep_top(&mut self, count: usize) {
        let mut keys = Vec::from_iter(std::mem::take(&mut self.keys));
        if mutated(Mutant::TopForgetsBusyKeys) {
            keys.truncate(count);
        }
        keep_highest(&mut keys, count);
        self.keys = keys.into_iter().collect();
    }
}

/// Each period with its start, oldest first.
#[derive(Default)]
pub(crate) struct Recent(VecDeque<(Time, Tally)>);

impl Recent {
    /// Ignores a record that is no entity. Operators' commands lock a placeholder without a kind.
    pub(crate) fn add(&mut self, entity: &RecordKey, activity: Activity, now: Time) {
        let Some(kind) = entity.entity_kind().filter(|kind| !kind.is_empty()) else {
            return;
        };
        if self.0.back().is_none_or(|(at, _)| now >= *at + PERIOD) {
            self.expire(now);
            if let Some((_, last)) = self.0.back_mut() {
                last.keep_top(MAX_TOP_KEYS);
            }
            self.0.push_back((now, Tally::default()));
        }
        let (_, tally) = self.0.back_mut().expect("a period has begun");
        tally.add_to_kind(kind, activity);
        if let Some(sum) = tally.keys.get_mut(entity) {
            return *sum += activity;
        }
        if tally.keys.len() >= MAX_KEYS {
            tally.keep_top(MAX_TOP_KEYS);
        }
        // Copied, because it may be a slice of a large buffer.
        tally
            .keys
            .insert(RecordKey(Bytes::copy_from_slice(&entity.0)), activity);
    }

    pub(crate) fn sum_into(&mut self, sum: &mut Tally, now: Time) {
        self.expire(now);
        self.0.iter().for_each(|(_, tally)| sum.merge(tally));
    }

    fn expire(&mut self, now: Time) {
        self.0.retain(|(at, _)| now < *at + RETENTION);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn e33_busy_and_slow_keys_are_found_among_many_and_forgotten_after_a_minute() {
        let key = |name: &str| RecordKey::entity("k", name.as_bytes()).unwrap();
        let request = |lock_micros| Activity {
            requests: 1,
            lock_micros,
            ..Activity::default()
        };
        let at = |ms| Time::default() + Duration::from_millis(ms);
        let mut recent = Recent::default();
        recent.add(&key("slow"), request(9_000), at(0));
        for n in 0..5_000 {
            let name = if n % 50 == 0 { "busy" } else { &n.to_string() };
            recent.add(&key(name), request(10), at(10 * n));
            assert!(
                recent
                    .0
                    .iter()
                    .all(|(_, tally)| tally.keys.len() <= MAX_KEYS)
            );
        }
        let mut top = |ms| {
            let mut sum = Tally::default();
            recent.sum_into(&mut sum, at(ms));
            sum.keep_top(1);
            let keys = sum.keys.into_iter().map(|(key, sum)| (key, sum.requests));
            (sum.kinds["k"].requests, Vec::from_iter(keys))
        };
        assert_eq!(
            top(50_000),
            (5_001, vec![(key("busy"), 100), (key("slow"), 1)])
        );
        assert_eq!(top(60_000), (4_000, vec![(key("busy"), 80)]));
    }
}
