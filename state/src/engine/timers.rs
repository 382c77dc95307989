//! What happens to a record that is due: a timer fires, or receipts expire (rules E7, E10 and E27).
//!
//! All methods but [`Shard::postpone`] take a hold of [`Access::Timers`](super::Access::Timers).

use std::time::Duration;

use funk::internal::Backoff;

use super::{Denied, Hold, Now, ReplyBudget, Reset, Shard};
use crate::format::key_type::KeyType;
use crate::format::record::{Content, Subject, Timer};
use crate::format::repeat::Repetition;
use crate::format::trace::TRACES;
use crate::later;
use crate::mutants::{Mutant, mutated};
use crate::store::batch::Change;
use crate::types::error::Error;

/// The wait after a handler's first failure, and after a scan or a record could not be processed.
pub(crate) const MIN_BACKOFF: Duration = Duration::from_millis(100);
pub(crate) const MAX_BACKOFF: Duration = Duration::from_secs(300);
/// The least time for which a retry is deferred while too many others wait.
const DEFERRAL: Duration = Duration::from_secs(10);

/// The timer of an entity that fires next.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Due {
    pub(crate) name: String,
    pub(crate) timer: Timer,
    /// Boxed, because every request has room for a `Due`.
    repetition: Option<Box<Repetition>>,
    firing: Option<u64>,
    /// Whether all due timers of the entity have failed before.
    pub(crate) is_retry: bool,
    /// Whether the entity has trace contexts, so that this timer may have one.
    pub(crate) may_have_trace: bool,
}

impl Content {
    /// The [firing](Due::firing) for which a timer is set.
    pub(crate) fn firing(&self, name: &str) -> Option<u64> {
        Some(Due::of(self, name, false)?.firing())
    }
}

impl Due {
    fn of(content: &Content, name: &str, is_retry: bool) -> Option<Self> {
        let head = content.head();
        Some(Self {
            name: name.to_owned(),
            timer: *content.timers.get(name)?,
            repetition: head.repeats.get(name).cloned().map(Box::new),
            firing: head.firings.get(name).copied(),
            is_retry,
            may_have_trace: head.maps.contains_key(TRACES),
        })
    }

    /// Counts from 1, and again from 1 for each time of a repeating timer.
    pub(crate) fn attempt(&self) -> u32 {
        self.timer.failures.saturating_add(1)
    }

    /// The time for which it fires. A timer that does not repeat knows only when this attempt was due.
    pub(crate) fn planned_ms(&self) -> u64 {
        self.repetition
            .as_ref()
            .map_or(self.timer.due_ms, |repetition| repetition.planned_ms)
    }

    /// The same in all attempts of this firing, and in no other firing of the timer (rule E28).
    pub(crate) fn firing(&self) -> u64 {
        self.firing.unwrap_or(self.planned_ms())
    }

    /// Removes the timer from a handler's copy of its entity, or sets it for its next time. `false`: a request has cancelled or moved it,
    /// so it must not take effect.
    pub(crate) fn take_from(&self, content: &mut Content, now_ms: u64) -> Result<bool, Error> {
        let is_set = content.timers.get(&self.name) == Some(&self.timer);
        if is_set && !mutated(Mutant::FiredTimerStays) {
            content.advance_timer(&self.name, now_ms)?;
        }
        Ok(is_set)
    }

    /// Undoes [`take_from`](Self::take_from) for a handler that has failed but keeps its changes, unless it has set another timer.
    pub(crate) fn put_back(&self, content: &mut Content) {
        let kept = content.head().repeats.get(&self.name);
        if let Some(old) = self.repetition.as_deref()
            && kept.is_some_and(|kept| kept.rule == old.rule)
            && !mutated(Mutant::FailedTimeSkipped)
        {
            content.timers.remove(&self.name);
            content.edit_head(|head| head.repeats.insert(self.name.clone(), old.clone()));
        }
        if !content.timers.contains_key(&self.name) {
            content.timers.insert(self.name.clone(), self.timer);
            content.set_firing(&self.name, self.firing);
        }
    }
}

fn jitter(max: Duration, random: u64) -> Duration {
    max * (random % 1_000) as u32 / 1_000
}

/// Handlers that have blocked each other until a timeout must miss each other next time, so the jitter grows with their duration.
pub(super) fn backoff(failures: u32, duration: Duration, random: u64) -> Duration {
    let base = Backoff::new(MIN_BACKOFF, MAX_BACKOFF).doubled(failures);
    base + jitter((base / 4).max(duration / 8), random)
}

impl Shard {
    /// The earliest timer that a request waits for, or else the earliest that is due.
    pub(crate) fn due_timer(&mut self, hold: &Hold, now: Now) -> Result<Option<Due>, Reset> {
        self.check(hold)?;
        self.expire(hold, now.wall_ms);
        // The clock may have stepped back since the requests arrived.
        self.stop_waiting(hold, |_, timer| timer.due_ms > now.wall_ms);
        let slot = self.held(hold)?;
        let first = slot.waiters.iter().find(|waiter| !waiter.timers.is_empty());
        let is_awaited = |name| first.is_some_and(|waiter| waiter.timers.contains(name));
        let timers = &slot.record.content.timers;
        let due = timers
            .iter()
            .filter(|(_, timer)| timer.due_ms <= now.wall_ms);
        let next = due.min_by_key(|(name, timer)| (!is_awaited(name), timer.due_ms));
        let is_retry = !timers.values().any(|timer| timer.precedes(now.wall_ms));
        Ok(next.and_then(|(name, _)| Due::of(&slot.record.content, name, is_retry)))
    }

    /// Whether the entity has jobs, and they delay its expiry (rule W27).
    pub(crate) fn has_overdue_jobs(&mut self, hold: &Hold, now: Now) -> Result<bool, Reset> {
        let content = &self.held(hold)?.record.content;
        Ok(content.is_overdue(now.wall_ms) && !content.head().jobs.is_empty())
    }

    /// The timer has run. Requests that wait for it proceed, even if it is due again.
    pub(crate) fn fired(&mut self, hold: &Hold, name: &str) {
        self.stop_waiting(hold, |timer, _| timer == name);
    }

    fn stop_waiting(&mut self, hold: &Hold, is_over: impl Fn(&str, &Timer) -> bool) {
        if let Some(slot) = self
            .slots
            .get_mut(&hold.key)
            .filter(|slot| slot.is_held_by(hold.ticket))
        {
            slot.prune_timers(is_over);
            slot.advance(&hold.key, &mut self.outputs);
        }
    }

    /// This node cannot run the timer, so the requests that wait for it must go to the next owner.
    pub(crate) fn cannot_fire(&mut self, hold: &Hold) {
        if let Some(slot) = self
            .slots
            .get_mut(&hold.key)
            .filter(|slot| slot.is_held_by(hold.ticket))
        {
            slot.deny(Denied::Moving, &mut self.outputs, |waiter| {
                !waiter.timers.is_empty()
            });
        }
    }

    /// Sets a timer again whose handler has failed after `duration`. Takes the entity's lock, and returns the number of failures, or
    /// `None` if a request has set or cancelled the timer meanwhile.
    pub(crate) fn postpone(
        &mut self,
        lock: &Hold,
        due: &Due,
        duration: Duration,
        random: u64,
        now: Now,
    ) -> Result<Option<u32>, Reset> {
        let slot = self.held(lock)?;
        let timer = slot.record.content.timers.get_mut(&due.name);
        let Some(timer) = timer.filter(|timer| **timer == due.timer) else {
            return Ok(None);
        };
        timer.due_ms = later(now.wall_ms, backoff(timer.failures, duration, random));
        timer.failures = timer.failures.saturating_add(1);
        let (failures, content) = (timer.failures, &mut slot.record.content);
        if due.repetition.is_none() && !content.head().firings.contains_key(&due.name) {
            content.set_firing(&due.name, Some(due.firing()));
        }
        let changes = slot.changes(&lock.key);
        self.append(changes);
        Ok(Some(failures))
    }

    /// Moves a record back in the store's index, so that scans reach those behind it. Only its retries are delayed.
    pub(crate) fn defer(&mut self, hold: &Hold, random: u64, now: Now) -> Result<(), Reset> {
        let slot = self.held(hold)?;
        if slot.corrupt.is_none() {
            let mut changes = slot.changes(&hold.key);
            let timers = slot.record.content.timers.values();
            let new = timers
                .filter(|timer| timer.failures == 0)
                .map(|timer| timer.due_ms);
            let content = &slot.record.content;
            let expires_ms = content.head().expires_ms;
            changes[0].due_ms = new
                .chain(expires_ms.filter(|_| !content.is_overdue(now.wall_ms)))
                .chain([later(now.wall_ms, DEFERRAL + jitter(DEFERRAL, random))])
                .min();
            self.append(changes);
        }
        Ok(())
    }

    /// Writes a record that has no due timer, without its expired receipts. That also corrects the store's index. Returns the reason
    /// if the record is corrupt.
    pub(crate) fn sweep(
        &mut self,
        hold: &Hold,
        budget: ReplyBudget,
        now: Now,
    ) -> Result<Option<String>, Reset> {
        let slot = self.held(hold)?;
        if hold.key.key_type() == Some(KeyType::Period) {
            return Ok(self.sweep_periods(now));
        }
        // The receipt has moved into a period since the scan.
        if slot.place.is_some() {
            self.append(vec![Change::new(hold.key.0.clone(), None, None)]);
            return Ok(None);
        }
        if let Some((value, reason)) = slot.corrupt.as_deref().cloned() {
            let (key, due_ms) = (slot.stored_key(&hold.key), later(now.wall_ms, MAX_BACKOFF));
            self.append(vec![Change::new(key.0, Some(value), Some(due_ms))]);
            return Ok(Some(reason));
        }
        slot.record.drop_expired_receipts(now.wall_ms);
        for receipt in &mut slot.record.receipts {
            if budget != ReplyBudget::Ample && matches!(receipt.subject, Subject::Request(_)) {
                receipt
                    .reply
                    .take_if(|reply| !ReplyBudget::Spent.admits(reply));
            }
        }
        let mut changes = slot.changes(&hold.key);
        // Rule W27: scans must not return to it at once. Its next change makes it due again.
        if slot.record.content.is_overdue(now.wall_ms) {
            let has_jobs = !slot.record.content.head().jobs.is_empty();
            let again_ms = has_jobs.then(|| later(now.wall_ms, MAX_BACKOFF));
            changes[0].due_ms = slot.record.due_ms_with(again_ms);
        }
        self.append(changes);
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_and_its_jitter_grows_with_the_failed_attempt() {
        let range = |failures, seconds| {
            [0, 999]
                .map(|random| backoff(failures, Duration::from_secs(seconds), random).as_millis())
        };
        assert_eq!(range(0, 0), [100, 124]);
        assert_eq!(range(3, 0), [800, 999]);
        assert_eq!(range(0, 30), [100, 3_846]);
        assert_eq!(range(u32::MAX, 0), [300_000, 374_925]);
    }
}
