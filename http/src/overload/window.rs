//! [`Window`]: how many requests an application may have in its backlog (rules Q1 to Q3 of `docs/internals/overload.md`).

use std::cmp::{max_by_key, min_by_key};
use std::collections::BTreeSet;
use std::time::Duration;

use crate::mutants::{Mutant, mutated};

/// The backlog that an application may have before anything is known about it.
const INITIAL_SIZE: u64 = 32;
/// One request for a worker, and one that is ready to follow it.
const MIN_SIZE: u64 = 2;
/// An unused window shrinks after this time, so that an old peak admits no new burst.
const DECAY_INTERVAL: Duration = Duration::from_secs(10);
/// The least rise of the latency that counts as a step.
const MIN_STEP: Duration = Duration::from_millis(150);
/// So many steps show a queue. A pause, or a change to slower requests, causes only one.
const STEPS: u32 = 3;
/// The least product of the steps and the backlog. A few requests are often slow by chance.
const MIN_EVIDENCE: u64 = 48;
/// The least time that requests are meant to wait inside an overloaded application, so that its workers are never idle.
const MIN_SLACK: Duration = Duration::from_millis(250);
/// How many responses an adjustment of the limit is based on.
const ROUND_SAMPLES: u32 = 4;
/// A smaller ratio between the backlogs of two rounds says nothing.
const MIN_CHANGE: f64 = 1.3;
/// The latency counts as caused by a queue if it changes at least with this power of the backlog.
const MIN_ELASTICITY: f64 = 0.4;
/// The limit ends when the application is silent for this long, although its backlog should have drained.
const MAX_SILENCE: Duration = Duration::from_secs(1);
/// The limit ends when no request has had to wait for this long.
const CALM: Duration = Duration::from_secs(2);
/// A response that overtakes more requests than this, and a quarter of the backlog, counts only if another does the same
/// within [`LEAP_INTERVAL`]. A health check that bypasses the application's queue must not hide it.
const LEAP: u64 = 4;
const LEAP_INTERVAL: Duration = Duration::from_millis(500);
/// From this many `strays` on, the latency says nothing about a queue.
const MAX_STRAYS: u64 = 8;
/// A request that is abandoned sooner may have used up its client's patience before it was sent.
const STRAY_AFTER: Duration = Duration::from_secs(3);
/// A client that waits longer than this is taken for a long poll, whose end says nothing about a queue.
const MAX_PATIENCE: Duration = Duration::from_secs(10);
/// A request counts as overtaken once so many later ones were withdrawn.
const MAX_WITHDRAWN: usize = 4_096;

/// A request that was given to the application.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sent {
    number: u64,
    at: Duration,
    /// The backlog that it joined, including itself.
    position: u64,
}

/// Whether the latency rises step by step.
#[derive(Default)]
struct Trend {
    /// The latency without a queue.
    base: Duration,
    /// The latency and the request's position at the last step.
    level: Duration,
    position: u64,
    steps: u32,
    /// Since the first step: the responses that were not far slower, and the requests that have left the backlog.
    /// Behind a queue they are about equal.
    responses: u64,
    passed: u64,
}

impl Trend {
    fn is_orderly(&self, min_responses: u64) -> bool {
        self.responses >= min_responses && 3 * self.responses >= 2 * self.passed
    }

    fn record(&mut self, latency: Duration, position: u64) {
        let step = MIN_STEP.max(self.base / 2);
        if latency < self.base + step {
            (self.base, self.steps) = (self.base.min(latency), 0);
            (self.level, self.position) = (self.base, position);
            (self.responses, self.passed) = (0, 0);
        } else if latency + step <= self.level {
            (self.level, self.position) = (latency, position);
            self.steps = self.steps.saturating_sub(1);
        } else if latency >= self.level + step {
            // A queue adds at most one request's time from one response to the next, and only if it has not become shorter.
            let is_longer = position > self.position - self.position / 4;
            let explained = match is_longer && latency < self.level + 4 * step {
                true => 2 * step,
                false => Duration::ZERO,
            };
            self.base += (latency - self.level).saturating_sub(explained);
            self.steps += u32::from(!explained.is_zero());
            (self.level, self.position) = (latency, position);
        }
    }
}

/// The state while the application seems to queue.
struct Limit {
    /// The latency at which the window aims.
    goal: Duration,
    /// The time that each request of the backlog adds.
    spacing: Duration,
    /// The last request that was sent without it.
    began_after: u64,
    round: Round,
    /// The mean latency and position of the previous round.
    previous: (Duration, f64),
    /// Whether the latency has followed the last change of the window. `None` before the first is measured.
    is_confirmed: Option<bool>,
    /// When a backlog was first written off, unless there has been a response since, or a client has left.
    silent_at: Option<Duration>,
}

/// The responses to requests that were sent since the window last changed.
#[derive(Clone, Copy, Default)]
struct Round {
    after: u64,
    samples: u32,
    latencies: Duration,
    positions: u64,
}

impl Round {
    fn after(after: u64) -> Self {
        Self {
            after,
            ..Self::default()
        }
    }
}

/// Invariant: `passed <= sent`.
#[derive(Default)]
pub(super) struct Window {
    size: u64,
    /// The number of the last request.
    sent: u64,
    /// The number of the newest request that has a response. Earlier ones have begun, however long they take.
    passed: u64,
    passed_at: Duration,
    /// The requests after `passed` that wait for a lock, and so are no part of the backlog (rule Q8).
    withdrawn: BTreeSet<u64>,
    /// Like `passed`, without the backlogs that were written off.
    overtaken: u64,
    /// By how many the overtaken requests that were abandoned have recently outnumbered the responses. They are long polls.
    strays: u64,
    /// The last response that was a [`LEAP`], with its latency.
    leap: Option<(Sent, Duration)>,
    /// When a request last had to wait.
    full_at: Duration,
    /// The largest backlog since `decayed_at`.
    peak: u64,
    decayed_at: Duration,
    trend: Trend,
    limit: Option<Limit>,
}

impl Window {
    pub(super) fn new() -> Self {
        Self {
            size: INITIAL_SIZE,
            trend: Trend {
                position: u64::MAX,
                ..Trend::default()
            },
            ..Self::default()
        }
    }

    /// A cancelled request stays in it, because many servers handle it all the same.
    fn backlog(&self) -> u64 {
        self.sent - self.passed - self.withdrawn.len() as u64
    }

    /// How many requests leave the backlog if this one has a response.
    fn backlog_up_to(&self, sent: Sent) -> u64 {
        sent.number.saturating_sub(self.passed) - self.withdrawn.range(..sent.number).count() as u64
    }

    /// Forgets a request, as if it had not been sent. There must be no further input about it.
    pub(super) fn withdraw(&mut self, sent: Sent) {
        if sent.number > self.passed && !mutated(Mutant::LockWaitsCount) {
            self.withdrawn.insert(sent.number);
        }
        while let Some(&first) = self.withdrawn.first()
            && (first == self.passed + 1 || self.withdrawn.len() > MAX_WITHDRAWN)
        {
            self.pass(first);
        }
    }

    fn pass(&mut self, number: u64) {
        self.passed = number;
        while self.withdrawn.first().is_some_and(|first| *first <= number) {
            self.withdrawn.pop_first();
        }
    }

    pub(super) fn has_room(&self) -> bool {
        self.backlog() < self.size
    }

    /// Whether the application seems to queue.
    pub(super) fn is_limited(&self) -> bool {
        self.limit.is_some()
    }

    /// Whether a larger window would only make the application's queue longer.
    pub(super) fn is_confirmed(&self) -> bool {
        let limit = self.limit.as_ref();
        limit.is_some_and(|limit| limit.is_confirmed == Some(true))
    }

    /// Whether the application responds to nothing under the limit, so that the limit may be wrong.
    pub(super) fn is_silent(&self) -> bool {
        (self.limit.as_ref()).is_some_and(|limit| limit.silent_at.is_some())
    }

    /// When the backlog last moved.
    pub(super) fn passed_at(&self) -> Duration {
        self.passed_at
    }

    pub(super) fn send(&mut self, now: Duration) -> Sent {
        if self.backlog() == 0 {
            self.passed_at = now;
        }
        self.sent += 1;
        self.peak = self.peak.max(self.backlog());
        Sent {
            number: self.sent,
            at: now,
            position: self.backlog(),
        }
    }

    /// Makes room for requests that have waited since `since` without evidence of a queue.
    pub(super) fn widen(&mut self, since: Duration) {
        if mutated(Mutant::WindowNeverWidens) {
            return;
        }
        let factor = if self.passed_at > since { 2 } else { 8 };
        self.size = self.size.max(self.backlog()).saturating_mul(factor);
    }

    /// Applies what depends only on time. `is_full`: requests are waiting.
    pub(super) fn advance(&mut self, now: Duration, is_full: bool) {
        if is_full {
            self.full_at = now;
        }
        if now >= self.decayed_at + DECAY_INTERVAL {
            let is_recent = now < self.decayed_at + 2 * DECAY_INTERVAL;
            let peak = if is_recent { self.peak } else { self.backlog() };
            self.size = self.size.min(INITIAL_SIZE.max(2 * peak));
            (self.peak, self.decayed_at) = (self.backlog(), now);
        }
        let backlog = self.backlog();
        let Some(limit) = &mut self.limit else { return };
        let drained = limit.spacing.mul_f64(backlog as f64) + limit.goal;
        let is_silent = backlog > 0 && now >= self.passed_at + drained;
        let stays_silent = limit.silent_at.is_some_and(|at| now >= at + MAX_SILENCE);
        if now >= self.full_at + CALM.max(4 * limit.goal) || is_silent && stays_silent {
            self.lift();
        } else if is_silent {
            // Their clients have left, or they are slow requests. The next ones will tell.
            limit.silent_at.get_or_insert(now);
            limit.round = Round::after(self.sent + self.size - 1);
            self.pass(self.sent);
        }
    }

    /// A request was dropped before its response began.
    pub(super) fn abandoned(&mut self, sent: Sent, now: Duration) {
        let latency = now.saturating_sub(sent.at);
        let is_stray = sent.number < self.overtaken && latency > STRAY_AFTER;
        self.strays = (self.strays + u64::from(is_stray)).min(2 * MAX_STRAYS);
        if self.strays >= MAX_STRAYS {
            self.lift();
        } else if let Some(limit) = &mut self.limit {
            if sent.number > limit.began_after && limit.silent_at.take().is_some() {
                self.size = MIN_SIZE.max(self.size / 2);
            }
        } else if self.has_outgrown_patience(sent, latency, now) {
            self.begin_limit(sent, latency, now);
        }
    }

    /// Whether the latency was rising when this request was given up, so that no response will show further steps.
    fn has_outgrown_patience(&self, sent: Sent, latency: Duration, now: Duration) -> bool {
        sent.number > self.passed
            && self.trend.steps > 0
            && self.strays == 0
            && self
                .trend
                .is_orderly(if latency < STRAY_AFTER { 2 } else { 16 })
            && now < self.passed_at + latency
            && self.backlog() >= INITIAL_SIZE / 2
            && (self.trend.level..MAX_PATIENCE).contains(&latency)
    }

    fn lift(&mut self) {
        self.limit = None;
        self.size = self.size.max(INITIAL_SIZE);
        (self.trend.level, self.trend.steps) = (self.trend.base, 0);
    }

    /// A response has begun. `is_full`: requests are waiting.
    pub(super) fn responded(&mut self, sent: Sent, now: Duration, is_full: bool) {
        self.strays = self.strays.saturating_sub(1);
        let mut response = (sent, now.saturating_sub(sent.at));
        self.trend.responses += u64::from(response.1 <= 2 * self.trend.level + MIN_STEP);
        if self.backlog_up_to(sent) > LEAP.max(self.backlog() / 4) {
            let is_recent = |(other, latency): &(Sent, Duration)| {
                other.number > self.passed && now <= other.at + *latency + LEAP_INTERVAL
            };
            let Some(other) = self.leap.filter(is_recent) else {
                return self.leap = Some(response);
            };
            self.leap = Some(max_by_key(response, other, |(sent, _)| sent.number));
            response = min_by_key(response, other, |(sent, _)| sent.number);
        }
        let (sent, latency) = response;
        let advance = self.backlog_up_to(sent);
        if advance == 0 {
            return;
        }
        self.pass(sent.number);
        (self.overtaken, self.passed_at) = (sent.number, now);
        if mutated(Mutant::OvertakenRequestsCount) {
            self.passed -= advance - 1;
        }
        if self.is_limited() {
            return self.adjust(sent, latency, is_full);
        }
        self.trend.passed += advance;
        self.trend.record(latency, sent.position);
        if self.trend.steps == 0 && is_full {
            self.size += advance;
        } else if self.has_evidence(sent) {
            self.begin_limit(sent, latency, now);
        }
    }

    fn begin_limit(&mut self, sent: Sent, latency: Duration, now: Duration) {
        if mutated(Mutant::QueueUnnoticed) {
            return;
        }
        let base = self.trend.base;
        let goal = base + MIN_SLACK.max(base / 2);
        let spacing = latency.div_f64(sent.position as f64);
        let size = goal.div_duration_f64(spacing).ceil() as u64;
        self.size = size.min(sent.position / 2).max(MIN_SIZE);
        self.full_at = now;
        self.limit = Some(Limit {
            goal,
            spacing,
            began_after: self.sent,
            round: Round::after(self.sent),
            previous: (latency, sent.position as f64),
            is_confirmed: None,
            silent_at: None,
        });
    }

    fn has_evidence(&self, sent: Sent) -> bool {
        let Trend { steps, .. } = self.trend;
        steps >= STEPS
            && u64::from(steps) * sent.position.min(self.backlog()) >= MIN_EVIDENCE
            && self.trend.is_orderly(6)
    }

    /// Changes the window after each round, and watches whether the latency follows.
    fn adjust(&mut self, sent: Sent, latency: Duration, is_full: bool) {
        let Some(limit) = &mut self.limit else { return };
        limit.silent_at = None;
        let round = &mut limit.round;
        if sent.number <= round.after {
            return;
        }
        round.samples += 1;
        round.latencies += latency;
        round.positions += sent.position;
        if round.samples < ROUND_SAMPLES || sent.number < round.after + self.size / 2 {
            return;
        }
        let mean = round.latencies / round.samples;
        let position = round.positions as f64 / f64::from(round.samples);
        limit.spacing = mean.div_f64(position);
        let before = std::mem::replace(&mut limit.previous, (mean, position));
        let change = (position / before.1).ln();
        if change.abs() >= MIN_CHANGE.ln() {
            let elasticity = mean.div_duration_f64(before.0).ln() / change;
            let is_first = limit
                .is_confirmed
                .replace(elasticity >= MIN_ELASTICITY)
                .is_none();
            if is_first && elasticity < MIN_ELASTICITY / 4.0 {
                self.trend.base = self.trend.base.max(mean);
                return self.lift();
            }
        }
        if mean > limit.goal && limit.is_confirmed != Some(false) {
            self.size = MIN_SIZE.max(self.size / 2);
        } else if is_full {
            self.size *= 2;
        }
        // The next round begins once the window is full.
        limit.round = Round::after(self.sent.max(self.passed + self.size - 1));
    }
}
