//! The waits of an attempt, and when each of its pending operations is due (rule W8).

use super::{AttemptState, Due, OpenWait, Pending};
use crate::engine::jobs::waits::PendingWait;
use crate::format::steps::{error_row, wait_row};

impl AttemptState {
    /// The pending wait that the program has given this name.
    pub(crate) fn wait(&self, given: &str) -> Option<&PendingWait> {
        Some(&self.waits.get(given)?.pending.what)
    }

    pub(crate) fn waits(&self) -> impl ExactSizeIterator<Item = &PendingWait> {
        self.waits.values().map(|wait| &wait.pending.what)
    }

    pub(crate) fn first_failure(&self, race: &str) -> Option<&str> {
        self.waits.get(race)?.first_failure.as_deref()
    }

    /// The wait has no outcome yet.
    pub(crate) fn keep_waiting(&mut self, wait: PendingWait) {
        let (given, due_ms) = (wait.given.clone(), wait.deadline.until_ms);
        let earlier = self.waits.remove(&given);
        if earlier.is_none() {
            self.winners.remove(&given);
        }
        self.raced.extend(wait.steps().map(str::to_owned));
        let wait = OpenWait {
            pending: Pending::new(wait, due_ms),
            first_failure: earlier.and_then(|earlier| earlier.first_failure),
        };
        self.waits.insert(given, wait);
    }

    /// A wait yields its outcome, which may be that of the step `winner`. Returns its turn, if it `has_turn`.
    pub(crate) fn finish_wait(
        &mut self,
        wait: &PendingWait,
        winner: Option<&str>,
        has_turn: bool,
    ) -> Option<u32> {
        let (given, wait) = (&wait.given, &wait.name);
        let is_new_error = winner.is_some() && winner == self.first_failure(given);
        match winner {
            Some(step) => self.winners.insert(given.clone(), step.to_owned()),
            None => self.winners.remove(given),
        };
        self.end_wait(given, winner);
        // A race that a step has failed may run again, so the step's error names that outcome.
        match winner.filter(|_| !self.is_used(wait)) {
            _ if !has_turn => None,
            Some(step) if is_new_error => {
                let number = self.errors.count(step).saturating_sub(1);
                self.order.add(error_row(step, number))
            }
            Some(step) => {
                let number = self.errors.count(step);
                self.order.take_turn(&error_row(step, number))
            }
            None => {
                let item = wait_row(wait);
                self.order.take_turn(&item).or_else(|| self.order.add(item))
            }
        }
    }

    /// The wait has an outcome, or the attempt ends for it. The steps of a race no longer count, except for its `winner`.
    pub(super) fn end_wait(&mut self, given: &str, winner: Option<&str>) -> Option<PendingWait> {
        let wait = self.waits.remove(given)?.pending.what;
        for loser in wait.steps().filter(|step| Some(*step) != winner) {
            self.drop_loser(loser);
        }
        Some(wait)
    }

    /// Ends all pending waits, and returns them.
    pub(crate) fn end_waits(&mut self) -> Vec<PendingWait> {
        let names = Vec::from_iter(self.waits.keys().cloned());
        let ended = names.iter().filter_map(|given| self.end_wait(given, None));
        ended.collect()
    }

    /// A step of a race neither runs nor waits any longer.
    pub(crate) fn drop_loser(&mut self, step: &str) {
        self.places.release(step);
        self.running.remove(step);
        self.backoffs.remove(step);
    }

    /// The program no longer waits for the outcome of this wait, or of any. It also stops waiting when it is suspended, which must leave the waits.
    pub(crate) fn abandon_wait(&mut self, given: Option<&str>) {
        match given {
            _ if self.is_suspended => {}
            Some(given) => _ = self.end_wait(given, None),
            None => _ = self.end_waits(),
        }
    }

    /// The pending waits for which the function holds should ask again, because a signal or an event has arrived.
    pub(crate) fn wake_waits(&mut self, has_arrived: impl Fn(&PendingWait) -> bool) {
        for wait in self.waits.values_mut() {
            if has_arrived(&wait.pending.what) {
                wait.pending.due_ms = 0;
            }
        }
    }

    /// When this step should ask again. At once if it is not pending.
    pub(crate) fn step_due_ms(&self, step: &str) -> u64 {
        self.backoffs.get(step).map_or(0, |it| it.due_ms)
    }

    /// The same for a wait.
    pub(crate) fn wait_due_ms(&self, given: &str) -> u64 {
        self.waits.get(given).map_or(0, |it| it.pending.due_ms)
    }

    /// When [`announce`](Self::announce) next has something.
    #[cfg_attr(not(feature = "http"), allow(dead_code, reason = "for the proxy"))]
    pub(crate) fn next_announcement_ms(&self) -> u64 {
        let backoffs = self.backoffs.values().filter(|it| !it.is_announced);
        let wait = self.waits.values().map(|it| &it.pending);
        let wait = wait.filter(|it| !it.is_announced);
        let times = backoffs.map(|it| it.due_ms).chain(wait.map(|it| it.due_ms));
        times.min().unwrap_or(u64::MAX)
    }

    /// Returns what has become due since it was last pending.
    #[cfg_attr(not(feature = "http"), allow(dead_code, reason = "for the proxy"))]
    pub(crate) fn announce(&mut self, now_ms: u64) -> Due {
        let steps = self.backoffs.iter_mut();
        let due = steps.filter_map(|(step, it)| it.announce(now_ms).then(|| step.clone()));
        let mut due = Due {
            steps: due.collect(),
            wait: false,
        };
        for wait in self.waits.values_mut() {
            due.wait |= wait.pending.announce(now_ms);
        }
        due
    }
}
