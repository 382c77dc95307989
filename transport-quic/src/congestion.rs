//! Quinn's congestion control, changed so that a connection's close frame is always sent.
//!
//! Quinn holds the frame that closes a connection back like any other packet, as long as there is something to be sent and the
//! congestion window is full. A closed connection takes no acknowledgements any more, so its window stays full, and the peer
//! would wait for its idle timeout.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use quinn::congestion::{Controller, ControllerFactory, ControllerMetrics, CubicConfig};
use quinn::{Connection, VarInt};
use quinn_proto::RttEstimator;

/// Makes the controllers of new connections.
#[derive(Debug, Default)]
pub(crate) struct Congestion(Arc<CubicConfig>);

impl ControllerFactory for Congestion {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        Box::new(Control {
            inner: self.0.clone().build(now, current_mtu),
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
    /// Shared by all copies: quinn hands out no other access to the one that it uses.
    is_closed: Arc<AtomicBool>,
}

impl Controller for Control {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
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
        self.inner.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_end_acks(
        &mut self,
        now: Instant,
        in_flight: u64,
        app_limited: bool,
        largest_packet_num_acked: Option<u64>,
    ) {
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
        self.inner.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        match self.is_closed.load(Ordering::Relaxed) {
            true => u64::MAX,
            false => self.inner.window(),
        }
    }

    fn metrics(&self) -> ControllerMetrics {
        self.inner.metrics()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self {
            inner: self.inner.clone_box(),
            is_closed: self.is_closed.clone(),
        })
    }

    fn initial_window(&self) -> u64 {
        self.inner.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
