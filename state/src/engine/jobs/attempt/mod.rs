//! [`AttemptState`]: the state of one attempt of a job, and its transitions (rules W1, W6 to W8, W17 to W19, and W30).
//!
//! A step is unused, running, pending, or used. An error makes a running step pending if its policy retries it, and otherwise unused.

mod waits;

use std::collections::{BTreeMap, BTreeSet};

use super::children::Children;
use super::errors::{Errors, MAX_UNSTORED_PER_STEP, Yielded};
use super::order::Order;
use super::places::Places;
use super::position::{Halt, Tracker};
use super::record::Failed;
use super::waits::PendingWait;
use crate::format::steps::{Begun, StoredError, error_row, error_rows, step_row};
use crate::types::error::Error;

/// Something that has no outcome yet, and asks again once it is due.
struct Pending<T> {
    what: T,
    due_ms: u64,
    /// Whether the program has been told that it is due.
    is_announced: bool,
}

impl<T> Pending<T> {
    fn new(what: T, due_ms: u64) -> Self {
        Self {
            what,
            due_ms,
            is_announced: false,
        }
    }

    fn announce(&mut self, now_ms: u64) -> bool {
        self.due_ms <= now_ms && !std::mem::replace(&mut self.is_announced, true)
    }
}

/// A pending wait, sleep or race.
struct OpenWait {
    pending: Pending<PendingWait>,
    /// The step of a race that has failed first.
    first_failure: Option<String>,
}

/// What should ask again.
#[derive(Default, PartialEq, Eq, Debug)]
#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
pub struct Due {
    /// Whether a pending wait should.
    pub wait: bool,
    /// The steps whose retries are due, or that a limit has admitted.
    pub steps: Vec<String>,
}

/// Who gets the outcome of a step, unless that is the job's own code. Such an outcome has no turn.
#[derive(PartialEq, Eq)]
pub(crate) enum Receiver {
    /// The race with this name.
    Race(String),
    /// The try of another step, or a program that does not keep turns.
    Other,
}

#[derive(Default)]
pub(crate) struct AttemptState {
    pub(crate) errors: Errors,
    pub(crate) order: Order,
    receivers: BTreeMap<String, Receiver>,
    /// Whether the program says which turns its calls have seen. Otherwise it never acts on an error (rule W6).
    reports_seen: bool,
    seen_by_call: Option<u32>,
    /// The step that has decided each race.
    winners: BTreeMap<String, String>,
    pub(crate) places: Places,
    pub(crate) children: Children,
    pub(crate) tracker: Tracker,
    /// The steps and waits that have yielded their result.
    used: BTreeSet<String>,
    /// The number of each try that runs.
    running: BTreeMap<String, u32>,
    backoffs: BTreeMap<String, Pending<Begun>>,
    /// Whether the program may begin a step by itself, or has done so (rule W18).
    has_permit: bool,
    /// By the names that the program has given them.
    waits: BTreeMap<String, OpenWait>,
    /// The other steps of a race that one has failed. Their errors are not kept, so that the race replays only the first.
    losers: BTreeSet<String>,
    /// The steps of all races that have been pending.
    raced: BTreeSet<String>,
    /// How many waits for events of each name have ended.
    event_counts: BTreeMap<String, u32>,
    /// The version of the job's code, until it is stored (rule W16).
    pub(crate) unstored_version: Option<u32>,
    /// For operators: the step that has begun or failed last, until it has a result.
    last_step: Option<String>,
    /// What an error of the attempt means, and the reason if that ends the job.
    verdict: (Failed, Option<String>),
    is_suspended: bool,
    halt: Option<Halt>,
}

impl AttemptState {
    /// `has_rows` says whether earlier attempts have stored anything.
    pub(crate) fn new(tracker: Tracker, has_rows: bool) -> Self {
        Self {
            tracker,
            order: Order::new(has_rows),
            ..Self::default()
        }
    }

    /// The program says which turns its calls have seen. Such a program also reports a higher version (rule W26).
    pub(crate) fn rely_on_reports(&mut self) {
        self.reports_seen = true;
        self.tracker.rely_on_version();
    }

    #[cfg_attr(not(feature = "http"), allow(dead_code, reason = "for the proxy"))]
    pub(crate) fn reports_seen(&self) -> bool {
        self.reports_seen
    }
}

/// Names.
impl AttemptState {
    pub(crate) fn is_used(&self, name: &str) -> bool {
        self.used.contains(name)
    }

    /// A step or a wait yields its result.
    pub(crate) fn use_name(&mut self, name: &str) {
        self.last_step.take_if(|step| step == name);
        self.used.insert(name.to_owned());
    }

    /// Uses a name for an outcome from a page. Returns `false` if that needs a transaction: to store errors, or to reject a second use.
    pub(crate) fn use_replayed(&mut self, name: &str) -> bool {
        self.errors.unstored().is_empty() && self.used.insert(name.to_owned())
    }

    pub(crate) fn event_count(&self, name: &str) -> u32 {
        self.event_counts.get(name).copied().unwrap_or(0)
    }

    /// At least so many waits for this event have ended.
    pub(crate) fn skip_events(&mut self, name: &str, count: u32) {
        let own = self.event_counts.entry(name.to_owned()).or_default();
        *own = count.max(*own);
    }

    pub(crate) fn last_step(&self) -> Option<&str> {
        self.last_step.as_deref()
    }
}

/// Steps.
impl AttemptState {
    /// The program calls a step. Returns whether it only asks again, which does not mean that the job has gone on.
    pub(crate) fn call_step(&mut self, step: &str, receiver: Option<Receiver>) -> bool {
        match receiver.or(self.race_of(step).map(|_| Receiver::Other)) {
            Some(receiver) => self.receivers.insert(step.to_owned(), receiver),
            None => self.receivers.remove(step),
        };
        self.losers.remove(step);
        self.backoffs.remove(step).is_some()
    }

    /// A step yields the result of an earlier attempt. Returns its turn.
    pub(crate) fn replay_result(&mut self, step: &str) -> Option<u32> {
        self.use_name(step);
        let has_turn = self.receivers.remove(step).is_none();
        self.order.take_turn(&step_row(step)).filter(|_| has_turn)
    }

    /// A step yields the error of an earlier attempt. Returns its turn.
    pub(crate) fn replay_error(&mut self, step: &str, error: &StoredError) -> Option<u32> {
        let number = self.errors.count(step);
        self.errors.replay(step, error);
        let turn = self.order.take_turn(&error_row(step, number));
        if !error.is_acted_on {
            self.watch_error(step, number, turn);
        }
        turn.filter(|_| !self.receivers.contains_key(step))
    }

    /// The job's own code calls an entity, and so acts on its errors.
    pub(crate) fn note_own_call(&mut self) {
        if self.reports_seen && !self.errors.is_empty() {
            self.seen_by_call = Some(self.order.next_turn());
        }
    }

    /// How many turns had been given at the last such call that has followed an error.
    pub(crate) fn seen_by_call(&self) -> Option<u32> {
        self.seen_by_call
    }

    /// Any later call may depend on an error without a turn.
    fn watch_error(&mut self, step: &str, number: u32, turn: Option<u32>) {
        if self.receivers.get(step) != Some(&Receiver::Other) {
            let mut others = self.running.keys().chain(self.backoffs.keys());
            let error = Yielded {
                number,
                seen: turn.map_or(0, |turn| turn.saturating_add(1)),
                is_parallel: others.any(|other| !self.receivers.contains_key(other)),
            };
            self.errors.watch(step, error);
        }
    }

    /// The step waits until the time in its row.
    pub(crate) fn defer_step(&mut self, step: &str, begun: Begun) {
        debug_assert!(!self.is_used(step), "W1: {step:?} has a result");
        self.running.remove(step);
        let due_ms = begun.retry_ms;
        self.backoffs
            .insert(step.to_owned(), Pending::new(begun, due_ms));
    }

    /// The step waits for its limit, which has no time.
    pub(crate) fn queue_step(&mut self, step: &str) {
        let never = Begun {
            retry_ms: u64::MAX,
            ..Begun::default()
        };
        self.defer_step(step, never);
    }

    /// The step waits for the end of its child.
    pub(crate) fn await_child(&mut self, step: &str) {
        self.children.note_awaited(step);
        self.queue_step(step);
    }

    /// A step that was cut off, or has lost its race, no longer waits.
    pub(crate) fn awaits_child(&self, step: &str) -> bool {
        self.children.awaited().contains(step) && self.backoffs.contains_key(step)
    }

    pub(crate) fn awaits_children(&self) -> bool {
        (self.children.awaited().iter()).any(|step| self.backoffs.contains_key(step))
    }

    /// The step's child has ended, so it should ask again.
    pub(crate) fn wake_child(&mut self, step: &str) {
        if let Some(pending) = self.backoffs.get_mut(step) {
            pending.due_ms = 0;
        }
    }

    /// The step's ticket has been admitted, so it should ask again.
    pub(crate) fn admit_step(&mut self, step: &str) {
        if let Some(pending) = self.backoffs.get_mut(step)
            && self.places.queued().contains(step)
        {
            pending.due_ms = 0;
        }
    }

    /// The program has left a limited step without an outcome, and will not report one soon.
    pub(crate) fn leave_place(&mut self, step: &str) {
        self.places.release_unknown(step);
        self.backoffs
            .retain(|own, it| own != step || it.what.retry_ms != u64::MAX);
    }

    pub(crate) fn note_ticket_removed(&mut self, step: &str) {
        self.places.forget(step);
        self.note_room();
    }

    /// The next step that has no ticket should ask again.
    pub(crate) fn note_room(&mut self) {
        for next in self.places.without_ticket() {
            if let Some(pending) = self.backoffs.get_mut(next).filter(|it| it.due_ms > 0) {
                pending.due_ms = 0;
                break;
            }
        }
    }

    /// A try begins. Without a number, the program will not report its failure.
    pub(crate) fn begin_try(&mut self, step: &str, number: Option<u32>) {
        debug_assert!(!self.is_used(step), "W1: {step:?} has a result");
        self.backoffs.remove(step);
        self.running
            .extend(number.map(|number| (step.to_owned(), number)));
        self.last_step = Some(step.to_owned());
    }

    /// Permits the program to begin the step after this one by itself, unless something else runs or needs a commit (rule W18).
    pub(crate) fn permit_after(&mut self, step: &str) -> bool {
        let is_alone = self.running.keys().all(|own| own == step)
            && self.backoffs.is_empty()
            && self.waits.is_empty();
        // The program could begin a loser again, whose outcome would then be refused.
        let permits =
            is_alone && self.receivers.is_empty() && self.errors.is_empty() && !self.has_unstored();
        self.has_permit |= permits;
        permits
    }

    /// If a step that has not been begun here has an outcome, the program has used its permit for it.
    fn note_permitted(&mut self, step: &str) {
        if self.has_permit && !self.running.contains_key(step) && !self.is_used(step) {
            self.has_permit = false;
            self.running.insert(step.to_owned(), 1);
            self.tracker.note_finished(step);
        }
    }

    /// The result of a step is about to be committed. Returns its turn.
    pub(crate) fn finish_step(&mut self, step: &str) -> Option<u32> {
        self.note_permitted(step);
        if self.errors.count(step) > 0 {
            self.errors.forget(step);
            self.order.forget(&error_rows(step));
        }
        self.use_name(step);
        self.decide_race(step);
        match self.receivers.remove(step) {
            Some(_) => None,
            None => self.order.add(step_row(step)),
        }
    }

    /// That commit has failed, so the attempt may try the step again.
    #[cfg_attr(not(feature = "http"), allow(dead_code, reason = "for the proxy"))]
    pub(crate) fn reopen_step(&mut self, step: &str) {
        self.used.remove(step);
        self.winners.retain(|_, winner| winner != step);
        self.places.release_unknown(step);
        self.last_step = Some(step.to_owned());
    }

    /// A try's result is durable, or its step's row counts its failure.
    pub(crate) fn end_try(&mut self, step: &str) {
        self.places.release(step);
        self.running.remove(step);
    }

    /// A step yields an error to the job, which is stored if the job continues. Returns its turn.
    ///
    /// A step that the job has cut off counts as failed. Nothing gets that error, and operators need not see it.
    pub(crate) fn fail_step(&mut self, step: &str, error: StoredError) -> Option<u32> {
        self.note_permitted(step);
        self.places.release(step);
        if self.lose_race_to_error(step) {
            return None;
        }
        self.decide_race(step);
        let (number, is_cut_off) = (self.errors.count(step), error.is_cut_off);
        if !is_cut_off {
            self.last_step = Some(step.to_owned());
        }
        self.errors.add(step, error, self.running.remove(step));
        if let Some(oldest) = number.checked_sub(MAX_UNSTORED_PER_STEP) {
            self.order.forget(&error_row(step, oldest));
        }
        // The race that this error fails takes that turn, or a later one.
        let earliest = (!is_cut_off).then(|| self.order.next_turn());
        self.watch_error(step, number, earliest);
        match is_cut_off || self.receivers.contains_key(step) {
            true => None,
            false => self.order.add(error_row(step, number)),
        }
    }

    /// The pending race that has this step.
    fn race_of(&self, step: &str) -> Option<&PendingWait> {
        let has_step = |wait: &&PendingWait| wait.steps().any(|own| own == step);
        self.is_raced(step).then(|| self.waits().find(has_step))?
    }

    /// The first outcome of one of its steps decides a pending race.
    fn decide_race(&mut self, step: &str) {
        if let Some(race) = self.race_of(step).map(|race| race.given.clone()) {
            self.winners.entry(race).or_insert_with(|| step.to_owned());
        }
    }

    /// Whether this race is over, or another step has decided it.
    pub(crate) fn has_lost(&self, race: &str, step: &str) -> bool {
        match self.winners.get(race) {
            Some(winner) => winner != step,
            None => !self.waits.contains_key(race),
        }
    }

    /// Whether the step was begun for a race that it has lost.
    pub(crate) fn is_loser(&self, step: &str) -> bool {
        matches!(self.receivers.get(step), Some(Receiver::Race(race)) if self.has_lost(race, step))
    }

    /// Notes the first error in a pending race. Returns whether this step has lost to an earlier one.
    fn lose_race_to_error(&mut self, step: &str) -> bool {
        self.backoffs.remove(step);
        let race = self.race_of(step).map(|race| race.given.clone());
        if let Some(race) = race.and_then(|race| self.waits.get_mut(&race)) {
            let first = race.first_failure.get_or_insert_with(|| step.to_owned());
            let others = race.pending.what.steps().filter(|other| other != first);
            self.losers.extend(others.map(str::to_owned));
        }
        let has_lost = self.losers.contains(step);
        if has_lost {
            self.running.remove(step);
        }
        has_lost
    }

    pub(crate) fn has_running_tries(&self) -> bool {
        !self.running.is_empty() || self.has_permit
    }

    /// Whether a try that was begun here is running.
    pub(crate) fn has_begun_tries(&self) -> bool {
        !self.running.is_empty()
    }

    /// Whether a step or a wait is running or pending.
    pub(crate) fn is_busy(&self) -> bool {
        self.has_begun_tries() || !self.backoffs.is_empty() || !self.waits.is_empty()
    }

    /// Whether a race has started the step. A loser may still ask to begin after the race has ended.
    pub(crate) fn is_raced(&self, step: &str) -> bool {
        self.raced.contains(step)
    }

    /// Whether the job's next commit must store something that the attempt has only noted.
    pub(crate) fn has_unstored(&self) -> bool {
        !self.errors.unstored().is_empty()
            || !self.errors.uncounted().is_empty()
            || self.unstored_version.is_some()
    }

    /// The step whose retry is due first.
    pub(crate) fn first_retry(&self) -> Option<(String, Begun)> {
        let backoffs = self.backoffs.iter();
        let (step, first) = backoffs.min_by_key(|(_, backoff)| backoff.what.retry_ms)?;
        Some((step.clone(), first.what.clone()))
    }
}

/// How the attempt ends.
impl AttemptState {
    /// Makes the handler's success mean that all its branches wait, and not that the job has ended.
    pub(crate) fn suspend(&mut self) -> Result<(), Error> {
        if self.waits.is_empty() && self.backoffs.is_empty() {
            return Err(Error::invalid(
                "the job cannot be suspended, because no wait and no retry of a step is pending",
            ));
        }
        self.is_suspended = true;
        Ok(())
    }

    pub(crate) fn is_suspended(&self) -> bool {
        self.is_suspended
    }

    /// The owner ends the attempt. That overrides what the program makes of it.
    pub(crate) fn halt(&mut self, why: Halt) {
        self.halt.get_or_insert(why);
    }

    pub(crate) fn halted(&self) -> Option<&str> {
        self.halt.as_deref()
    }

    /// Classifies the error with which the attempt will end, unless the job is to end for good.
    pub(crate) fn classify(&mut self, how: Failed) {
        debug_assert!(!how.is_final(), "a final failure has a reason");
        if !self.verdict.0.is_final() {
            self.verdict.0 = how;
        }
    }

    pub(crate) fn give_up(&mut self, reason: String) {
        self.verdict = (Failed::ForGood, Some(reason));
    }

    /// The last try of a step, or a result that cannot be stored, has ended the attempt. If the job has given up because of that, its own decision stands (rule W14).
    pub(crate) fn exhaust(&mut self, step: Option<&str>, reason: String) {
        if !self.verdict.0.is_final() {
            self.verdict = (Failed::Exhausted, Some(reason));
            self.last_step = step.map(str::to_owned).or(self.last_step.take());
        }
    }

    pub(crate) fn failure(&self) -> Failed {
        match self.halt {
            Some(_) => Failed::Excusably,
            None => self.verdict.0,
        }
    }

    /// Why the job is not to be retried, if it is not.
    pub(crate) fn final_reason(&self) -> Option<&str> {
        self.verdict.1.as_deref().filter(|_| self.halt.is_none())
    }

    /// The handler has returned, or was dropped.
    pub(crate) fn stop(&mut self) {
        self.running.clear();
        self.has_permit = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::steps::{Deadline, Source};

    fn error() -> StoredError {
        StoredError::default()
    }

    /// A race of the running steps `a` and `b`, until the time 50.
    fn racing() -> AttemptState {
        let mut state = AttemptState::default();
        let sources = ["a", "b"].map(|step| Source::Step(step.to_owned())).into();
        state.keep_waiting(PendingWait {
            given: "race".to_owned(),
            name: "race".to_owned(),
            is_stored: false,
            takes_signal: false,
            deadline: Deadline {
                until_ms: 50,
                sources,
                ..Deadline::default()
            },
        });
        state.begin_try("a", Some(1));
        state.begin_try("b", Some(3));
        state
    }

    #[test]
    fn w8_a_race_keeps_only_its_first_error() {
        let mut state = racing();
        state.fail_step("b", error());
        state.fail_step("a", error());
        assert_eq!(state.first_failure("race"), Some("b"));
        let unstored = Vec::from_iter(state.errors.unstored().keys().cloned());
        assert_eq!(unstored, [("b".to_owned(), 0)]);
        assert_eq!(*state.errors.uncounted(), [("b".to_owned(), 3)].into());
    }

    #[test]
    fn w26_a_loser_that_begins_after_its_race_still_belongs_to_it() {
        let mut state = racing();
        state.end_wait("race", Some("a"));
        assert!(state.is_raced("b") && !state.is_raced("c"));
    }

    #[test]
    fn w19_a_ticket_is_released_again_if_its_removal_is_not_committed() {
        for leave in [AttemptState::leave_place, AttemptState::reopen_step] {
            let mut state = AttemptState::default();
            state.places.run("a");
            state.note_ticket_removed("a");
            leave(&mut state, "a");
            assert!(state.places.released().contains("a"));
        }
    }

    #[test]
    fn w18_a_permit_counts_as_a_running_try_and_an_error_ends_the_permits() {
        assert!(!racing().permit_after("a"));
        let mut state = AttemptState::default();
        assert!(state.permit_after("a") && state.has_running_tries());
        state.fail_step("b", error());
        assert_eq!(*state.errors.uncounted(), [("b".to_owned(), 1)].into());
        assert!(!state.has_running_tries() && !state.permit_after("c"));
    }

    #[test]
    fn w8_what_is_due_is_announced_once_and_a_loser_is_forgotten() {
        let mut state = racing();
        let backoff = Begun {
            retry_ms: 20,
            ..Begun::default()
        };
        state.defer_step("a", backoff);
        assert_eq!(state.announce(19), Due::default());
        assert_eq!(state.announce(20).steps, ["a"]);
        assert_eq!(state.next_announcement_ms(), 50);
        state.wake_waits(|_| true);
        assert!(state.announce(20).wait && !state.announce(99).wait);
        state.end_waits();
        assert!(!state.has_running_tries() && state.suspend().is_err());
    }
}
