//! [`Pace`]: how many steps of background work may run while they slow requests down (rule E32).
//!
//! Latencies are averaged as logarithms, so that a few slow requests do not outweigh many quick ones.

use std::time::Duration;

use funk::time::Time;

use crate::mutants::{Mutant, mutated};

/// The limit changes at most this often.
pub(crate) const ROUND: Duration = Duration::from_millis(50);
/// A burst that was cut to the lowest limit proceeds only at multiples of this time.
const TICK: Duration = Duration::from_millis(20);
/// So many steps cause no queue worth measuring. A burst begins with this limit.
const LIGHT_LOAD: usize = 2;
const MIN_LIMIT: f64 = 1.0;
/// As good as no limit.
const MAX_LIMIT: f64 = 65_536.0;
/// By this factor background work may slow requests.
const TOLERANCE: f64 = 1.3;
/// The most that one round divides or multiplies the limit by.
const MAX_CUT: f64 = 4.0;
const MAX_GROWTH: f64 = 1.25;
/// Added to each latency, for the part that the owner cannot see.
const UNSEEN_LATENCY: Duration = Duration::from_millis(1);
/// After this time without a response there is no limit.
const IDLE_AFTER: Duration = Duration::from_secs(3);
/// Work that has been held back for longer is the node's normal load.
const MAX_BURST: Duration = Duration::from_secs(120);
/// The weight of a round in the baseline under a light load, and under a load that must be accepted.
const LIGHT_WEIGHT: f64 = 1.0 / 8.0;
const ACCEPTED_WEIGHT: f64 = 1.0 / 64.0;

/// The background work of a node.
#[derive(Clone, Copy, Default)]
pub(crate) struct Workload {
    /// The steps that count against the limit.
    pub(crate) running: usize,
    /// Whether the limit holds back further ones.
    pub(crate) is_held: bool,
    /// Whether it is more than the node's requests have earned.
    pub(crate) exceeds_credit: bool,
}

impl Workload {
    pub(crate) fn is_light(self) -> bool {
        self.running <= LIGHT_LOAD && !self.is_held
    }
}

/// The latency without a burst, and its mean deviation.
#[derive(Clone, Copy)]
struct Baseline {
    level: f64,
    spread: f64,
}

#[derive(Default)]
pub(crate) struct Pace {
    limit: f64,
    baseline: Option<Baseline>,
    /// What is added to the baseline, because requests have been slow even at the lowest limit.
    excess: f64,
    /// How far the last rounds were below the tolerated latency.
    margin: f64,
    /// Whether this burst has been cut to the lowest limit.
    has_ticks: bool,
    load: Workload,
    held_since: Option<Time>,
    /// The highest load that the requests of this round have met.
    peak: Workload,
    round_ends: Time,
    samples: u32,
    latencies: f64,
    /// How long a task has last waited for a processor. A request waits as long before it can be timed.
    lag: Duration,
    in_flight: usize,
    /// The end of the last round with a response, and the usual time between two such rounds.
    sampled_at: Option<Time>,
    gap: Duration,
}

impl Pace {
    pub(crate) fn limit(&mut self, now: Time) -> usize {
        self.end_round(now);
        match self.silence(now) >= IDLE_AFTER || mutated(Mutant::BurstsUnpaced) {
            true => usize::MAX,
            false => self.limit as usize,
        }
    }

    /// When a step may begin, or an inbox continue, unless it is now. Those that proceed together share their commits.
    pub(crate) fn next_tick(&self, now: Time) -> Option<Time> {
        let waits = self.has_ticks
            && self.load.is_held
            && self.load.exceeds_credit
            && !mutated(Mutant::BurstsIgnoreTicks);
        waits.then(|| Time((now.0 + 1).next_multiple_of(TICK.as_nanos() as u64)))
    }

    pub(crate) fn set_workload(&mut self, load: Workload, now: Time) {
        self.load = load;
        self.peak.running = self.peak.running.max(load.running);
        self.peak.is_held |= load.is_held;
        if load.is_held {
            self.held_since.get_or_insert(now);
        }
    }

    pub(crate) fn set_lag(&mut self, lag: Duration) {
        self.lag = lag;
    }

    pub(crate) fn request_began(&mut self) {
        self.in_flight += 1;
    }

    pub(crate) fn request_ended(&mut self, latency: Duration, now: Time) {
        self.in_flight -= 1;
        self.samples += 1;
        if self.peak.is_light() {
            self.lag = Duration::ZERO;
        }
        self.latencies += (latency + self.lag + UNSEEN_LATENCY).as_secs_f64().ln();
        self.end_round(now);
    }

    fn silence(&self, now: Time) -> Duration {
        self.sampled_at.map_or(IDLE_AFTER, |at| now.since(at))
    }

    fn end_round(&mut self, now: Time) {
        if now < self.round_ends {
            return;
        }
        self.round_ends = now + ROUND;
        let silence = self.silence(now);
        if self.samples > 0 {
            match silence < IDLE_AFTER {
                true => self.gap = silence.max((3 * self.gap + silence) / 4),
                false => (self.limit, self.gap) = (MAX_LIMIT, ROUND),
            }
            self.adjust(self.latencies / f64::from(self.samples), now);
            (self.samples, self.latencies, self.sampled_at) = (0, 0.0, Some(now));
        } else if self.in_flight > 0 && silence < IDLE_AFTER {
            return;
        } else if self.peak.is_held && silence > 3 * self.gap {
            // The requests seem to have ended.
            self.limit *= 2.0;
        }
        self.limit = self.limit.clamp(MIN_LIMIT, MAX_LIMIT);
        self.held_since = self.held_since.filter(|_| !self.peak.is_light());
        self.has_ticks &= !self.peak.is_light();
        self.peak = self.load;
    }

    fn adjust(&mut self, latency: f64, now: Time) {
        if self.peak.is_light() {
            self.learn(latency, LIGHT_WEIGHT);
            self.excess /= 2.0;
            // Not at once, because a burst has gaps.
            (self.limit, self.margin) = ((self.limit * LIGHT_LOAD as f64).sqrt(), 0.0);
            return;
        }
        let margin = self.margin_of(latency, now);
        self.margin = self.margin.midpoint(margin);
        // Only as far as this round and the average agree: the one is noisy, and the other late.
        let agreed = self.margin.max(margin.min(0.0)).min(margin.max(0.0));
        let factor = agreed.exp().clamp(1.0 / MAX_CUT, MAX_GROWTH);
        if factor < 1.0 {
            self.limit = self.limit.min(self.peak.running as f64) * factor;
            self.has_ticks |= self.limit < LIGHT_LOAD as f64;
        } else if self.peak.is_held {
            self.limit *= factor;
        }
    }

    /// How far a latency beside a burst is below the tolerated one.
    fn margin_of(&mut self, latency: f64, now: Time) -> f64 {
        let is_lowest = self.limit < LIGHT_LOAD as f64;
        let is_lasting = self.held_since.is_some_and(|at| now >= at + MAX_BURST);
        if is_lasting || (is_lowest && self.baseline.is_none()) {
            self.learn(latency, ACCEPTED_WEIGHT);
        }
        let Some(Baseline { level, spread }) = self.baseline else {
            return -MAX_CUT.ln();
        };
        let margin = level + spread.max(TOLERANCE.ln()) - latency;
        if margin >= 0.0 {
            // Whatever else has slowed the requests is over.
            self.excess /= 2.0;
        } else if is_lowest {
            self.excess += ACCEPTED_WEIGHT * (latency - level - self.excess);
        }
        margin + self.excess
    }

    fn learn(&mut self, latency: f64, weight: f64) {
        let Baseline { level, spread } = self.baseline.get_or_insert(Baseline {
            level: latency,
            spread: 0.0,
        });
        *spread += weight * ((latency - *level).abs() - *spread);
        *level += weight * (latency - *level);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The limits during a burst without an end, for each 100 ms. A request's latency in ms depends on its number and on the running steps.
    fn limits(seconds: u32, latency: impl Fn(u32, usize) -> Option<usize>) -> Vec<usize> {
        let mut pace = Pace::default();
        let limits = (0..50 + 10 * seconds).map(|n| {
            let now = Time::default() + 2 * ROUND * n;
            let due = if n < 50 { 0 } else { 1_000 };
            let running = pace.limit(now).min(due);
            pace.set_workload(
                Workload {
                    running,
                    is_held: running < due,
                    exceeds_credit: true,
                },
                now,
            );
            if let Some(ms) = latency(n, running) {
                pace.request_began();
                pace.request_ended(Duration::from_millis(ms as u64), now + ROUND);
            }
            running
        });
        Vec::from_iter(limits).split_off(50)
    }

    #[test]
    fn e32_a_burst_slows_requests_less_than_twice_until_it_is_the_normal_load() {
        let limits = limits(360, |_, running| Some(20 + running));
        assert!(
            limits[10..1_200]
                .iter()
                .all(|limit| (4..20).contains(limit)),
            "{limits:?}"
        );
        assert_eq!(limits.last(), Some(&1_000));
    }

    #[test]
    fn e32_the_requests_that_send_a_burst_do_not_raise_its_limit_for_good() {
        let senders = |n| if (50..130).contains(&n) { 100 } else { 0 };
        let limits = limits(50, |n, running| Some(20 + running + senders(n)));
        assert!(limits.iter().all(|limit| *limit < 20), "{limits:?}");
    }

    #[test]
    fn e32_work_that_is_not_to_blame_is_not_held_back_for_long() {
        assert_eq!(limits(1, |_, _| None)[0], 1_000);
        assert_eq!(limits(2, |n, _| (n < 50).then_some(5))[15], 1_000);
        assert_eq!(limits(4, |_, _| Some(5))[35], 1_000);
        let mixed = |n, _| Some(if n % 3 == 0 { 1 } else { 1_000 });
        assert_eq!(limits(4, mixed)[35], 1_000);
        let slower_anyway = |n, _| Some(if n < 50 { 5 } else { 50 });
        assert_eq!(limits(90, slower_anyway).last(), Some(&1_000));
    }
}
