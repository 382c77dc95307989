//! Follows the program's own tasks, so that faults reach them however long their periods are.

use std::collections::BTreeSet;
use std::time::Duration;

use super::recording::{warn, with};

/// How long a run waits for a task that has neither written nor proposed yet.
const UNKNOWN_PERIOD: Duration = Duration::from_secs(20);
/// A run waits for no longer period.
const MAX_PERIOD: Duration = Duration::from_secs(60);
/// Faults are aimed at tasks for at most so many further periods.
const AIMED_PERIODS: u32 = 3;
/// How long after an aimed fault another node has taken over.
const TAKEOVER: Duration = Duration::from_millis(1_500);
/// How long the work of one period may take.
const WORK: Duration = Duration::from_millis(500);

/// For how many periods a seed leaves its tasks alone. A task's first action often finds nothing that it could harm.
pub(super) fn unharmed_periods(seed: u64) -> u64 {
    seed % 2
}

#[derive(Default)]
pub(crate) struct Tasks {
    /// The hosts that run the program. The others run the test.
    nodes: BTreeSet<String>,
    /// Whether the program has a hook in which it may start some.
    may_exist: bool,
    /// Whether one has written or proposed.
    has_acted: bool,
    /// The longest sleep of a leader's task, or the longest time until an action.
    period: Duration,
    acted_at: Duration,
    /// When the latest task of a leader began, and when a fault has last hit an action.
    begun_at: Duration,
    hit_at: Option<Duration>,
}

/// What a run still does for its tasks, after its other faults have ended.
#[derive(Clone, Copy, Default, Debug)]
pub struct Overtime {
    /// Whether a task may yet reach a moment, or write after a late write.
    pub is_waiting: bool,
    /// Whether faults may be aimed meanwhile.
    pub is_aiming: bool,
}

impl Tasks {
    pub(crate) fn note_start(&mut self, node: &str, has_start_hooks: bool) {
        self.nodes.insert(node.to_owned());
        self.may_exist |= has_start_hooks;
    }

    pub(super) fn runs_on(&self, host: &str) -> bool {
        self.nodes.contains(host)
    }

    pub(super) fn note_begin(&mut self, now: Duration) {
        (self.may_exist, self.begun_at) = (true, now);
    }

    pub(super) fn note_action(&mut self, now: Duration, is_hit: bool) {
        let gap = now.saturating_sub(self.acted_at.max(self.begun_at));
        self.period = self.period.max(gap.min(MAX_PERIOD));
        (self.has_acted, self.acted_at) = (true, now);
        self.hit_at = is_hit.then_some(now).or(self.hit_at);
    }

    fn overtime(&self, seed: u64, now: Duration, faults_end: Duration) -> Overtime {
        let period = match (self.has_acted, self.may_exist) {
            (true, _) => self.period,
            (false, true) => self.period.max(UNKNOWN_PERIOD),
            (false, false) => return Overtime::default(),
        };
        let unharmed = period * unharmed_periods(seed) as u32 * u32::from(self.has_acted);
        let faults_end = faults_end + unharmed;
        let aims_until = faults_end + period * AIMED_PERIODS;
        let disturbed_at = self.hit_at.map_or(faults_end, |hit| hit + TAKEOVER);
        // Repeated elections must not prolong the run for ever.
        let begun_at = self.begun_at.min(aims_until + TAKEOVER);
        let is_waiting = now < faults_end.max(disturbed_at).max(begun_at) + period + WORK;
        Overtime {
            is_waiting,
            is_aiming: is_waiting && now < aims_until,
        }
    }
}

/// A leader's task begins a sleep.
pub(super) fn note_sleep(span: Duration) {
    if span > MAX_PERIOD {
        return warn(&format!(
            "a task of the leader sleeps for more than {MAX_PERIOD:?}, so no fault reaches the work after that; give the test a shorter period"
        ));
    }
    with(|run| run.tasks.period = run.tasks.period.max(span));
}

/// What the run on this thread does for its tasks now.
#[doc(hidden)]
pub fn overtime(faults_end: Duration) -> Overtime {
    with(|run| run.tasks.overtime(run.seed, run.now, faults_end)).unwrap_or_default()
}
