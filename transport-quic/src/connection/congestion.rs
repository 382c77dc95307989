//! Quinn's congestion control, with four changes.
//!
//! **The window is no larger than the path needs.** Cubic grows until packets are lost, but quinn queues what it receives without
//! a bound, so a fast path loses none. Megabytes would wait in that queue, ahead of heartbeats and small calls, and would have left
//! the processor's cache by the time they are decrypted.
//!
//! **A slow link keeps only a short queue:** see [`queueing`](super::queueing).
//!
//! **A full window does not hold back acknowledgements.** Quinn puts them into its next packet of data, so while data waits for
//! the window it sends none. When both ends are in that state, each waits for the other until a probe timeout. That inflates the
//! measured round trip, and with it the next timeout, up to seconds. So each time that quinn is woken it may send one more packet,
//! from a bounded reserve. That packet wakes the peer in turn, and the reserve is free again once the packets are acknowledged.
//!
//! **A connection's close frame is always sent.** Quinn holds it back like any other packet while there is data to send and the
//! congestion window is full. A closed connection takes no acknowledgements any more, so its window stays full, and the peer
//! would wait for its idle timeout.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use funk::mutants::{Mutant, mutated};
use quinn::congestion::{Controller, ControllerFactory, ControllerMetrics, CubicConfig};
use quinn::{Connection, VarInt};
use quinn_proto::RttEstimator;

use super::queueing::QueueLimit;

/// The window may always grow to this size, which keeps both ends of a short path busy.
const SHORT_PATH_WINDOW_BYTES: u64 = 320 << 10;
/// On a longer path it may grow until it carries this rate: 10 Gbit/s, about what the one task of a connection can encrypt.
const MAX_BYTES_PER_MICROSECOND: u64 = 1_250;
/// The reserve beyond a full window is half of that window, and at least this many packets.
const MIN_RESERVE_PACKETS: u64 = 4;

/// The largest useful window on a path whose shortest round trip, without any queue, takes this long.
pub(crate) fn max_window(min_rtt: Duration) -> u64 {
    let micros = u64::try_from(min_rtt.as_micros()).unwrap_or(u64::MAX);
    SHORT_PATH_WINDOW_BYTES.max(micros.saturating_mul(MAX_BYTES_PER_MICROSECOND))
}

/// Makes the controllers of new connections.
#[derive(Debug, Default)]
pub(crate) struct Congestion(Arc<CubicConfig>);

impl ControllerFactory for Congestion {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        Box::new(Control {
            inner: self.0.clone().build(now, current_mtu),
            max_window: SHORT_PATH_WINDOW_BYTES,
            queue_limit: QueueLimit::new(now),
            mtu: current_mtu.into(),
            in_flight: 0,
            has_just_sent: AtomicBool::new(false),
            is_closed: Arc::default(),
        })
    }
}

/// Closes a connection and notifies the peer, however much data is in flight.
pub(crate) fn close(connection: &Connection, code: u32, reason: &[u8]) {
    let code = VarInt::from_u32(code);
    connection.close(code, reason);
    // Not before: what waits to be sent would leave at once, too.
    if let Ok(control) = connection
        .congestion_state()
        .into_any()
        .downcast::<Control>()
    {
        control.is_closed.store(true, Ordering::Relaxed);
    }
    // Has quinn look at the window again.
    connection.close(code, reason);
}

struct Control {
    inner: Box<dyn Controller>,
    max_window: u64,
    queue_limit: QueueLimit,
    mtu: u64,
    /// Exact after an acknowledgement. Until the next, it includes packets without data, and lacks probes of the packet size.
    in_flight: u64,
    /// Quinn sends until the window refuses, and then sleeps. So the first query after a send belongs to the same wake-up.
    has_just_sent: AtomicBool,
    /// Shared by all copies: quinn hands out no other access to the one that it uses.
    is_closed: Arc<AtomicBool>,
}

impl Control {
    /// The window without the reserve.
    fn regular_window(&self) -> u64 {
        self.inner.window().min(self.max_window)
    }
}

impl Controller for Control {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.in_flight += bytes;
        self.queue_limit.on_sent(self.in_flight);
        *self.has_just_sent.get_mut() = true;
        self.inner.on_sent(now, bytes, last_packet_number);
    }

    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        app_limited: bool,
        rtt: &RttEstimator,
    ) {
        let is_full = !app_limited && !mutated(Mutant::BulkFillsQueue);
        let full_window = is_full.then(|| self.regular_window());
        self.queue_limit.on_ack(now, sent, full_window, self.mtu);
        self.max_window = max_window(rtt.min()).min(self.queue_limit.window());
        // Cubic must not grow beyond the cap, or it would take many losses to shrink the window.
        let app_limited = app_limited || self.inner.window() >= self.max_window;
        self.inner.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_end_acks(
        &mut self,
        now: Instant,
        in_flight: u64,
        app_limited: bool,
        largest_packet_num_acked: Option<u64>,
    ) {
        self.in_flight = in_flight;
        self.inner
            .on_end_acks(now, in_flight, app_limited, largest_packet_num_acked);
    }

    fn on_congestion_event(
        &mut self,
        now: Instant,
        sent: Instant,
        is_persistent_congestion: bool,
        lost_bytes: u64,
    ) {
        self.inner
            .on_congestion_event(now, sent, is_persistent_congestion, lost_bytes);
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.mtu = new_mtu.into();
        self.inner.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        if self.is_closed.load(Ordering::Relaxed) {
            return u64::MAX;
        }
        let regular = self.regular_window();
        if self.has_just_sent.swap(false, Ordering::Relaxed) {
            return regular;
        }
        let reserve = (regular / 2).max(MIN_RESERVE_PACKETS * self.mtu);
        // Quinn sends only what stays strictly below the window.
        let one_more_packet = self.in_flight + self.mtu + 1;
        one_more_packet.clamp(regular, regular.saturating_add(reserve))
    }

    fn metrics(&self) -> ControllerMetrics {
        let mut metrics = self.inner.metrics();
        metrics.congestion_window = self.regular_window();
        metrics
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self {
            inner: self.inner.clone_box(),
            queue_limit: self.queue_limit.clone(),
            has_just_sent: AtomicBool::new(false),
            is_closed: self.is_closed.clone(),
            ..*self
        })
    }

    fn initial_window(&self) -> u64 {
        self.inner.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cap_grows_with_the_round_trip() {
        assert_eq!(max_window(Duration::ZERO), SHORT_PATH_WINDOW_BYTES);
        assert_eq!(max_window(Duration::from_millis(1)), 1_250_000);
        assert_eq!(max_window(Duration::from_millis(100)), 125_000_000);
        assert_eq!(max_window(Duration::MAX), u64::MAX);
    }

    #[tokio::test]
    async fn a_full_window_admits_one_packet_for_each_wake_up_until_the_reserve_is_used() {
        const MTU: u16 = 1_200;
        let now = funk::runtime::Environment::current().instant();
        let mut control = Arc::<Congestion>::default().build(now, MTU);
        let (packet, mut in_flight) = (u64::from(MTU), 0);
        let mut wake_up = || {
            let before = in_flight;
            while in_flight + packet < control.window() {
                control.on_sent(now, packet, 0);
                in_flight += packet;
            }
            (in_flight - before) / packet
        };
        // The first window is ten packets, and its reserve five.
        assert_eq!([(); 8].map(|()| wake_up()), [9, 1, 1, 1, 1, 1, 0, 0]);
    }
}
