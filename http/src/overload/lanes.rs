//! [`Lanes`]: the order of the requests that wait for the window (rule Q9 of `docs/internals/overload.md`).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use bytes::Bytes;

use crate::mutants::{Mutant, mutated};

/// A request takes the slow lane if so many of its key are waiting.
const MAX_FAST_PER_KEY: usize = 4;
/// While both lanes have requests, the slow one gets one of this many places.
const SLOW_TURN: u32 = 4;

struct Request<W> {
    waiter: W,
    key: Option<Bytes>,
    arrival: Duration,
}

/// Ids rise with the time of arrival.
pub(super) struct Lanes<W> {
    fast: BTreeMap<u64, Request<W>>,
    slow: BTreeMap<u64, Request<W>>,
    /// How many requests each key has in both.
    counts: BTreeMap<Bytes, usize>,
    turn: u32,
}

impl<W> Lanes<W> {
    pub(super) fn new() -> Self {
        Self {
            fast: BTreeMap::new(),
            slow: BTreeMap::new(),
            counts: BTreeMap::new(),
            turn: 0,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.fast.len() + self.slow.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(super) fn insert(&mut self, id: u64, key: Option<Bytes>, waiter: W, arrival: Duration) {
        let mut lane = &mut self.fast;
        if let Some(key) = &key {
            let count = self.counts.entry(key.clone()).or_default();
            *count += 1;
            if *count > MAX_FAST_PER_KEY && !mutated(Mutant::OneLaneForAllKeys) {
                lane = &mut self.slow;
            }
        }
        lane.insert(
            id,
            Request {
                waiter,
                key,
                arrival,
            },
        );
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<W> {
        let request = self.fast.remove(&id).or_else(|| self.slow.remove(&id))?;
        if let Some(Entry::Occupied(mut count)) = request.key.map(|key| self.counts.entry(key)) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
        Some(request.waiter)
    }

    /// The id and the arrival of the request that has waited longest.
    pub(super) fn oldest(&self) -> Option<(u64, Duration)> {
        let firsts = [&self.fast, &self.slow]
            .into_iter()
            .filter_map(BTreeMap::first_key_value);
        firsts.map(|(id, request)| (*id, request.arrival)).min()
    }

    pub(super) fn pop(&mut self, is_newest_first: bool) -> Option<W> {
        self.turn = (self.turn + 1) % SLOW_TURN;
        let lane = match self.fast.is_empty() || self.turn == 0 && !self.slow.is_empty() {
            true => &self.slow,
            false => &self.fast,
        };
        let (&id, _) = match is_newest_first {
            true => lane.last_key_value()?,
            false => lane.first_key_value()?,
        };
        self.remove(id)
    }
}
