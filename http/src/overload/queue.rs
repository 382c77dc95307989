//! [`Queue`]: the work that waits for room in the [`Window`], and when it is shed (rules Q2, Q4 and Q5).

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::lanes::Lanes;
use super::window::{Sent, Window};
use crate::mutants::{Mutant, mutated};

/// While work waits, [`Queue::poll_output`] must be called this often.
pub(super) const TICK: Duration = Duration::from_millis(50);
/// A longer gap between two calls is a pause of this process, and does not count as time.
const MAX_GAP: Duration = Duration::from_millis(200);
/// How long work waits for evidence of a queue before the window widens.
pub(super) const HOLD: Duration = Duration::from_millis(400);
/// Most requests that wait. Beyond it the oldest is shed, or sent if the application is not known to queue.
pub(super) const MAX_WAITING: usize = 16_384;
/// While requests wait too, background work gets one of this many places.
const BACKGROUND_TURN: u32 = 4;

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Class {
    Request,
    /// Timers, messages and jobs, which are never shed.
    Background,
}

#[derive(Debug)]
pub(super) enum Output<W> {
    Send(W, Sent),
    Shed(W),
    /// Check whether the application accepts more work, and call [`Queue::probed`] when it has.
    Probe,
}

#[derive(Clone, Copy, PartialEq)]
enum Probe {
    Due,
    SentAt(Duration),
    Passed,
}

/// A pure state machine. `W` stands for a waiter, and times are those of any monotonic clock.
///
/// After each input, and each [`TICK`] unless it [is empty](Self::is_empty), drain [`poll_output`](Self::poll_output).
pub(super) struct Queue<W> {
    timeout: Duration,
    window: Window,
    requests: Lanes<W>,
    /// By their ids, and so in the order of their arrival.
    background: BTreeMap<u64, W>,
    last_id: u64,
    /// How many requests were sent while background work waited.
    turn: u32,
    /// Since when work has waited for a window of the current size.
    held_at: Duration,
    probe: Probe,
    was_probe_slow: bool,
    /// When a request was last shed, or given up by its client.
    lost_at: Option<Duration>,
    /// The time without pauses, and what they have added up to.
    now: Duration,
    paused: Duration,
}

impl<W> Queue<W> {
    pub(super) fn new(timeout: Duration) -> Self {
        Self {
            timeout,
            window: Window::new(),
            requests: Lanes::new(),
            background: BTreeMap::new(),
            last_id: 0,
            turn: 0,
            held_at: Duration::ZERO,
            probe: Probe::Due,
            was_probe_slow: false,
            lost_at: None,
            now: Duration::ZERO,
            paused: Duration::ZERO,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty() && self.background.is_empty()
    }

    /// Whether requests wait, or the application seems to queue.
    pub(super) fn is_congested(&mut self, clock: Duration) -> bool {
        self.advance(clock);
        !self.requests.is_empty() || self.window.is_limited()
    }

    pub(super) fn waiting_requests(&self) -> usize {
        self.requests.len()
    }

    fn advance(&mut self, clock: Duration) {
        let gap = clock.saturating_sub(self.paused + self.now);
        match gap > MAX_GAP && !self.is_empty() && !mutated(Mutant::PauseCountsAsWaiting) {
            true => self.paused += gap,
            false => self.now += gap,
        }
        self.window.advance(self.now, !self.is_empty());
    }

    /// Admits work that need not wait.
    pub(super) fn try_send(&mut self, clock: Duration) -> Option<Sent> {
        self.advance(clock);
        (self.is_empty() && self.window.has_room()).then(|| self.window.send(self.now))
    }

    /// Adds work that [`try_send`](Self::try_send) has not admitted, and returns its id.
    pub(super) fn push(&mut self, class: Class, key: Option<Bytes>, waiter: W) -> u64 {
        if self.is_empty() {
            self.was_probe_slow = false;
            self.hold();
        }
        self.last_id += 1;
        match class {
            Class::Request => self.requests.insert(self.last_id, key, waiter, self.now),
            Class::Background => drop(self.background.insert(self.last_id, waiter)),
        }
        self.last_id
    }

    pub(super) fn cancel(&mut self, id: u64) {
        if self.requests.remove(id).is_some() {
            self.lost_at = Some(self.now);
        }
        self.background.remove(&id);
    }

    pub(super) fn responded(&mut self, sent: Sent, clock: Duration) {
        self.advance(clock);
        self.window.responded(sent, self.now, !self.is_empty());
    }

    pub(super) fn withdraw(&mut self, sent: Sent) {
        self.window.withdraw(sent);
    }

    pub(super) fn abandoned(&mut self, sent: Sent, clock: Duration) {
        self.advance(clock);
        self.lost_at = Some(self.now);
        self.window.abandoned(sent, self.now);
    }

    pub(super) fn probed(&mut self, clock: Duration) {
        self.advance(clock);
        self.was_probe_slow = self.is_probe_late();
        self.probe = match self.was_probe_slow {
            true => Probe::Due,
            false => Probe::Passed,
        };
    }

    fn is_probe_late(&self) -> bool {
        matches!(self.probe, Probe::SentAt(at) if self.now > at + HOLD)
    }

    fn hold(&mut self) {
        self.held_at = self.now;
        if self.probe == Probe::Passed {
            self.probe = Probe::Due;
        }
    }

    pub(super) fn poll_output(&mut self, clock: Duration) -> Option<Output<W>> {
        if self.is_empty() {
            return None;
        }
        self.advance(clock);
        let (now, is_limited) = (self.now, self.window.is_limited());
        if is_limited {
            self.hold();
        } else if self.probe == Probe::Due && now >= self.held_at + HOLD / 2 {
            self.probe = Probe::SentAt(now);
            return Some(Output::Probe);
        }
        // Further responses may complete the evidence.
        let moved = self.window.passed_at().min(self.held_at + 2 * HOLD);
        if self.probe == Probe::Passed && now >= self.held_at.max(moved) + HOLD {
            self.window.widen(self.held_at);
            self.hold();
        }
        let timeout = self.timeout().filter(|_| !mutated(Mutant::NothingShed));
        let is_crowded = self.requests.len() > MAX_WAITING;
        if self.window.has_room() || is_crowded && timeout.is_none() {
            return Some(Output::Send(self.next()?, self.window.send(now)));
        }
        let (timeout, (oldest, arrival)) = (timeout?, self.requests.oldest()?);
        if now.saturating_sub(arrival) < timeout && !is_crowded {
            return None;
        }
        self.lost_at = Some(now);
        self.requests.remove(oldest).map(Output::Shed)
    }

    /// How long a request may wait. `None` without evidence that the application queues.
    fn timeout(&self) -> Option<Duration> {
        if !self.window.is_limited() {
            return (self.is_probe_late() || self.was_probe_slow).then_some(self.timeout);
        }
        let factor = if self.window.is_confirmed() { 1 } else { 2 };
        (!self.window.is_silent()).then_some(factor * self.timeout)
    }

    fn next(&mut self) -> Option<W> {
        self.turn += u32::from(!self.background.is_empty());
        if self.requests.is_empty() || self.turn >= BACKGROUND_TURN {
            self.turn = 0;
            if let Some((_, waiter)) = self.background.pop_first() {
                return Some(waiter);
            }
        }
        // If not all can be served, those whose clients are most likely to be still waiting go first.
        let is_losing = (self.lost_at).is_some_and(|at| self.now - at < 2 * self.timeout);
        self.requests.pop(is_losing)
    }
}
