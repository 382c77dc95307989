//! [`Keys`]: the queue in front of each key's lock (rule Q8 of `docs/internals/overload.md`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use super::queue::{HOLD, MAX_WAITING, TICK};
use crate::mutants::{Mutant, mutated};

/// How many requests may be ahead of a key's queue at first. With the holder of the lock, they leave one of four workers free.
const INITIAL_LIMIT: usize = 2;
/// The wait for the lock at which the limit aims, so that the lock is never idle.
const TARGET_WAIT: Duration = Duration::from_millis(5);
/// A queue of this length is never shed, however slow its key is.
const MIN_SHED_LENGTH: usize = 16;
/// The longest queue for a lock that is not being passed on.
const MAX_STALLED_LENGTH: usize = 1_024;
/// How many requests may pass older ones after the last loss.
const MAX_LOSSES: u32 = 4;

/// A request, from its arrival until it [leaves](Keys::leave).
#[derive(Clone, Debug)]
pub(super) struct Place {
    key: Bytes,
    id: u64,
}

/// What a request does once it has passed the queue.
#[derive(Clone, Copy, Debug)]
pub(super) enum Progress {
    Waits,
    /// Its wait has ended without the lock.
    Resumes,
    Locks,
}

#[derive(Debug)]
pub(super) enum Verdict<W> {
    Pass(W),
    Shed(W),
}

/// A pure state machine. `W` stands for a waiter.
///
/// Drain [`poll_output`](Self::poll_output) after each input, and [`tick`](Self::tick) each [`TICK`] while requests [wait](Self::waiting).
pub(super) struct Keys<W> {
    timeout: Duration,
    keys: BTreeMap<Bytes, Key<W>>,
    /// The keys that had a queue at the last tick, or have got one since.
    busy: BTreeSet<Bytes>,
    waiting: usize,
    last_id: u64,
    outputs: VecDeque<Verdict<W>>,
}

struct Key<W> {
    places: usize,
    /// By their ids, each with the `clock` of its arrival.
    queue: BTreeMap<u64, (W, Duration)>,
    /// The requests that have passed the queue, and may still ask for the lock.
    approaching: BTreeSet<u64>,
    /// Those that wait for it, and since when.
    at_lock: BTreeMap<u64, Duration>,
    /// For these two together.
    limit: usize,
    /// How long the last holder has waited at the lock.
    last_wait: Duration,
    /// The longest of the recent such waits, which fades.
    peak_wait: Duration,
    moved_at: Duration,
    /// The time in which the lock was being passed on. A stall counts only in part, because the queue may drain quickly after it.
    clock: Duration,
    /// Each request that is shed or given up lets the newest one go first.
    losses: u32,
}

impl<W> Key<W> {
    fn new(now: Duration) -> Self {
        Self {
            places: 0,
            queue: BTreeMap::new(),
            approaching: BTreeSet::new(),
            at_lock: BTreeMap::new(),
            limit: INITIAL_LIMIT,
            last_wait: Duration::ZERO,
            peak_wait: Duration::ZERO,
            moved_at: now,
            clock: Duration::ZERO,
            losses: 0,
        }
    }

    fn ahead(&self) -> usize {
        self.approaching.len() + self.at_lock.len()
    }

    fn is_stalled(&self, now: Duration) -> bool {
        !self.at_lock.is_empty() && now >= self.moved_at + TICK
    }

    fn has_room(&self, now: Duration) -> bool {
        let limit = match self.queue.is_empty() {
            true => self.limit.max(INITIAL_LIMIT),
            false => self.limit,
        };
        self.ahead() < limit && (self.ahead() < INITIAL_LIMIT || !self.is_stalled(now))
            || mutated(Mutant::KeyWithoutQueue)
    }

    /// Stops counting the requests that do not seem to need the lock, such as long polls.
    fn advance(&mut self, now: Duration) {
        let patience = (4 * self.peak_wait).clamp(TICK / 2, HOLD);
        if self.at_lock.is_empty() && now >= self.moved_at + patience {
            self.approaching.clear();
            // Those of a slow key more likely wait for a worker, and a flood of them would then occupy all.
            if self.peak_wait <= 2 * TARGET_WAIT {
                self.limit += self.queue.len().min(3 * self.limit);
            }
            self.peak_wait = self.peak_wait * 3 / 4;
            (self.moved_at, self.last_wait) = (now, Duration::ZERO);
        }
    }

    fn locks(&mut self, id: u64, now: Duration, timeout: Duration) {
        self.approaching.remove(&id);
        self.last_wait = now.saturating_sub(self.at_lock.remove(&id).unwrap_or(now));
        self.peak_wait = self.last_wait.max(self.peak_wait * 7 / 8);
        self.clock += now.saturating_sub(self.moved_at).min(timeout / 4);
        self.moved_at = now;
        if self.last_wait > TARGET_WAIT {
            self.limit = self.ahead().min(self.limit - 1).max(1);
        } else if !self.queue.is_empty() {
            self.limit += 1;
        }
    }

    fn leave(&mut self, id: u64, is_served: bool) {
        self.places -= 1;
        self.at_lock.remove(&id);
        self.queue.remove(&id);
        if !is_served && !self.queue.is_empty() {
            self.losses = MAX_LOSSES.min(self.losses + 1);
        }
        let is_idle = self.at_lock.is_empty() && self.last_wait <= TARGET_WAIT;
        if self.approaching.remove(&id) && is_idle && !self.queue.is_empty() {
            self.limit += 1;
        }
    }

    fn next_verdict(&mut self, now: Duration, timeout: Duration) -> Option<Verdict<W>> {
        let (_, (_, arrival)) = self.queue.first_key_value()?;
        let is_late = self.last_wait > TARGET_WAIT && self.clock >= *arrival + timeout;
        let max_length = match (is_late, self.is_stalled(now)) {
            (true, _) => MIN_SHED_LENGTH,
            (false, true) => MAX_STALLED_LENGTH,
            (false, false) => MAX_WAITING,
        };
        if self.queue.len() > max_length {
            self.losses = MAX_LOSSES.min(self.losses + 1);
            let (_, (waiter, _)) = self.queue.pop_first()?;
            return Some(Verdict::Shed(waiter));
        }
        if !self.has_room(now) {
            return None;
        }
        let (id, (waiter, _)) = match self.losses {
            0 => self.queue.pop_first()?,
            _ => self.queue.pop_last()?,
        };
        self.losses = self.losses.saturating_sub(1);
        self.approaching.insert(id);
        Some(Verdict::Pass(waiter))
    }
}

impl<W> Keys<W> {
    pub(super) fn new(timeout: Duration) -> Self {
        Self {
            timeout,
            keys: BTreeMap::new(),
            busy: BTreeSet::new(),
            waiting: 0,
            last_id: 0,
            outputs: VecDeque::new(),
        }
    }

    /// The number of requests in all queues.
    pub(super) fn waiting(&self) -> usize {
        self.waiting
    }

    /// Calls `waiter` unless the request passes at once.
    pub(super) fn arrive(
        &mut self,
        key: Bytes,
        now: Duration,
        waiter: impl FnOnce() -> W,
    ) -> Place {
        self.last_id += 1;
        let id = self.last_id;
        self.keys
            .entry(key.clone())
            .or_insert_with(|| Key::new(now));
        let has_queue = self.change(&key, now, |key| {
            key.places += 1;
            key.advance(now);
            match key.queue.is_empty() && key.has_room(now) {
                true => drop(key.approaching.insert(id)),
                false => drop(key.queue.insert(id, (waiter(), key.clock))),
            }
        });
        if has_queue {
            self.busy.insert(key.clone());
        }
        Place { key, id }
    }

    pub(super) fn progress(&mut self, place: &Place, progress: Progress, now: Duration) {
        let (id, timeout) = (place.id, self.timeout);
        self.change(&place.key, now, |key| match progress {
            Progress::Waits => {
                key.approaching.remove(&id);
                key.at_lock.insert(id, now);
            }
            Progress::Resumes => drop(key.at_lock.remove(&id)),
            Progress::Locks => key.locks(id, now, timeout),
        });
    }

    /// To be called once for each request, whatever has become of it.
    pub(super) fn leave(&mut self, place: &Place, is_served: bool, now: Duration) {
        self.change(&place.key, now, |key| key.leave(place.id, is_served));
    }

    pub(super) fn tick(&mut self, now: Duration) {
        let mut busy = std::mem::take(&mut self.busy);
        busy.retain(|key| self.change(key, now, |key| key.advance(now)));
        self.busy = busy;
    }

    pub(super) fn poll_output(&mut self) -> Option<Verdict<W>> {
        self.outputs.pop_front()
    }

    /// Returns whether the key has a queue afterwards.
    fn change(&mut self, name: &Bytes, now: Duration, input: impl FnOnce(&mut Key<W>)) -> bool {
        let Some(key) = self.keys.get_mut(name) else {
            return false;
        };
        self.waiting -= key.queue.len();
        input(key);
        while let Some(verdict) = key.next_verdict(now, self.timeout) {
            self.outputs.push_back(verdict);
        }
        let length = key.queue.len();
        self.waiting += length;
        if key.places == 0 {
            self.keys.remove(name);
        }
        length > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_queue_behind_a_lock_that_hangs_is_bounded_and_leaves_nothing_behind() {
        let (mut keys, name) = (Keys::new(Duration::from_secs(2)), Bytes::from("k"));
        let mut places = vec![keys.arrive(name.clone(), Duration::ZERO, || ())];
        keys.progress(&places[0], Progress::Waits, Duration::ZERO);
        places.extend((0..MAX_STALLED_LENGTH + 4).map(|_| keys.arrive(name.clone(), HOLD, || ())));
        let verdicts = Vec::from_iter(std::iter::from_fn(|| keys.poll_output()));
        assert!(matches!(verdicts[..], [Verdict::Shed(()), _, _]));
        assert_eq!(keys.waiting(), MAX_STALLED_LENGTH);
        for place in places {
            keys.leave(&place, false, HOLD);
        }
        keys.tick(HOLD);
        assert!(keys.keys.is_empty() && keys.busy.is_empty() && keys.waiting() == 0);
    }
}
