//! Limits a connection's window so that it keeps only a short queue on a slow link (rule R9).
//!
//! Cubic sends until a queue overflows. Heartbeats wait in that queue too, for longer than a lease allows. A queue shows as a round trip
//! above that of the idle path, so the window stops growing there. The path's own [jitter](super::jitter) is no queue.

use std::time::{Duration, Instant};

use funk::mutants::{Mutant, mutated};

use super::jitter::Jitter;

/// The delay that a connection may add to its path: half of the shortest usual interval between heartbeats.
const MIN_ALLOWED_DELAY: Duration = Duration::from_millis(10);
/// On a long path it may add this fraction of the round trip, which varies more there.
const ALLOWED_DELAY_DIVISOR: u32 = 4;
/// The window shrinks after so many slow rounds in a row. A busy machine delays single rounds without any queue.
const SLOW_ROUNDS: u32 = 3;
/// The most that the window grows in one round.
const MAX_GROWTH: f64 = 1.25;
/// The smallest window: four packets of the usual size. Larger packets get a window of two.
const MIN_WINDOW_BYTES: u64 = 4_800;
/// A round with at most so much in flight measures the idle path.
const LIGHT_BYTES: u64 = 12_000;

/// The limit of one connection. A *round* ends when a packet that was sent in it is acknowledged.
#[derive(Clone, Debug)]
pub(super) struct QueueLimit {
    window: u64,
    round_began: Instant,
    /// The most bytes that were in flight in this round.
    peak_bytes: u64,
    /// The bytes that were in flight with the first packet of this round, which measures the round trip.
    first_bytes: Option<u64>,
    jitter: Jitter,
    /// The shortest round trip since the last light round. It rises with a new route or with others' traffic, which a smaller window
    /// would not help against.
    idle_round_trip: Duration,
    slow_rounds: u32,
    /// Whether the previous round has filled the window. After a pause the queue is empty, whatever the window.
    was_full: bool,
}

impl QueueLimit {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            window: u64::MAX,
            round_began: now,
            peak_bytes: 0,
            first_bytes: None,
            jitter: Jitter::default(),
            idle_round_trip: Duration::MAX,
            slow_rounds: 0,
            was_full: false,
        }
    }

    pub(super) fn window(&self) -> u64 {
        self.window
    }

    pub(super) fn on_sent(&mut self, in_flight: u64) {
        self.peak_bytes = self.peak_bytes.max(in_flight);
        self.first_bytes.get_or_insert(in_flight);
    }

    /// `full_window` is the connection's window if data is waiting for it.
    pub(super) fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        full_window: Option<u64>,
        mtu: u64,
    ) {
        if sent < self.round_began {
            return;
        }
        self.round_began = now;
        let round_trip = now.saturating_duration_since(sent);
        let min_window = MIN_WINDOW_BYTES.max(2 * mtu);
        let is_light =
            std::mem::take(&mut self.peak_bytes) <= LIGHT_BYTES || self.window <= min_window;
        let was_full = std::mem::replace(&mut self.was_full, full_window.is_some());
        if is_light || round_trip < self.idle_round_trip {
            self.idle_round_trip = round_trip;
        }
        if let Some(in_flight) = self.first_bytes.take() {
            self.jitter.record(in_flight, round_trip);
        }
        let allowed = MIN_ALLOWED_DELAY.max(self.idle_round_trip / ALLOWED_DELAY_DIVISOR);
        let Some(window) = full_window else {
            self.slow_rounds = 0;
            return;
        };
        let unqueued = match mutated(Mutant::JitterShrinksWindow) {
            true => self.idle_round_trip,
            false => self.idle_round_trip + self.jitter.estimate(),
        };
        let delay = round_trip.saturating_sub(unqueued);
        let scaled = |factor: f64| ((window as f64 * factor) as u64).max(min_window);
        if delay <= allowed {
            self.slow_rounds = 0;
            // The root dampens the growth, whose effect shows only a round later.
            let growth = allowed.div_duration_f64(delay).sqrt().min(MAX_GROWTH);
            if was_full {
                self.window = self.window.max(scaled(growth));
            }
        } else if self.slow_rounds + 1 < SLOW_ROUNDS {
            self.slow_rounds += 1;
            self.window = scaled(1.0);
        } else {
            self.slow_rounds = 0;
            let share = (unqueued + allowed).div_duration_f64(round_trip);
            self.window = scaled(share.max(0.25));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MTU: u64 = 1_200;
    const MAX_WINDOW: u64 = 320 << 10;

    /// Fills the window in each round. `round_trip` gets the round's number and the window. Returns the windows.
    fn windows(round_trip: impl Fn(usize, u64) -> Duration) -> Vec<u64> {
        #[allow(clippy::disallowed_methods, reason = "any instant will do")]
        let mut now = Instant::now();
        let mut limit = QueueLimit::new(now);
        let round = |number| {
            let window = limit
                .window()
                .min(if number == 0 { MTU } else { MAX_WINDOW });
            let sent = now;
            now += round_trip(number, window);
            limit.on_sent(window);
            limit.on_ack(now, sent, Some(window), MTU);
            window
        };
        (0..200).map(round).collect()
    }

    #[test]
    fn r9_a_slow_link_stays_busy_with_a_short_queue() {
        // 4 MB/s, which carry 40 kB in the allowed 10 ms.
        let windows = windows(|_, window| Duration::from_nanos(window * 250));
        let is_short = |window: &u64| (20_000..45_000).contains(window);
        assert!(windows[10..].iter().all(is_short), "{windows:?}");
    }

    /// A delay of up to `max_ms` in each round: the sum of one for each direction.
    fn jitter(round: usize, max_ms: u64) -> Duration {
        let draw = |direction: u64| {
            let mixed = (2 * round as u64 + direction + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            ((mixed ^ mixed >> 31).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 40) % (max_ms * 500)
        };
        Duration::from_micros(draw(0) + draw(1))
    }

    #[test]
    fn r9_jitter_is_not_congestion() {
        for first in (0..20_000).step_by(200) {
            let windows = windows(|round, _| Duration::from_millis(20) + jitter(first + round, 80));
            let mean = windows.iter().sum::<u64>() / windows.len() as u64;
            assert!(mean > MAX_WINDOW * 3 / 4, "{windows:?}");
        }
    }

    #[test]
    fn r9_a_slow_link_with_jitter_keeps_a_queue_of_about_that_jitter() {
        // 1 MB/s, which carry 40 kB in the 40 ms of jitter.
        let windows = windows(|round, window| Duration::from_micros(window) + jitter(round, 40));
        let mean = windows[20..].iter().sum::<u64>() / windows[20..].len() as u64;
        assert!((10_000..60_000).contains(&mean), "{windows:?}");
    }

    #[test]
    fn r9_delays_that_are_no_queue_cost_no_lasting_throughput() {
        let ms = Duration::from_millis;
        let stalls = windows(|round, _| ms(if round % 3 == 0 { 1 } else { 80 }));
        assert!(stalls[1..].iter().all(|&window| window == MAX_WINDOW));
        let longer_route = windows(|round, _| ms(if round < 10 { 1 } else { 80 }));
        assert!(
            longer_route[50..]
                .iter()
                .all(|&window| window == MAX_WINDOW)
        );
    }
}
