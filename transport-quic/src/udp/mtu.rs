//! Peers towards which the MTU is below QUIC's minimum.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use funk::internal::lock;
use funk::runtime::Environment;
use tracing::warn;

use crate::endpoint::canonical;

/// UDP payload that every path must carry unfragmented (RFC 9000, 14).
const MIN_PAYLOAD_BYTES: usize = 1_200;
/// Size of the IP and UDP headers.
const IPV4_HEADER_BYTES: usize = 28;
const IPV6_HEADER_BYTES: usize = 48;
/// How long an address is reported after its last rejected packet, and the time between two log messages.
const REPORT_FOR: Duration = Duration::from_secs(60);
/// Addresses that are remembered; more would only repeat the reason.
const MAX_ADDRESSES: usize = 5;

/// Addresses to which the system has refused to send a packet of the minimum size.
#[derive(Debug)]
pub(crate) struct SmallMtus {
    environment: Environment,
    /// Whether there are any: all that most packets cost.
    any: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    rejected_at: BTreeMap<SocketAddr, Duration>,
    log_from: Duration,
}

impl SmallMtus {
    pub(crate) fn new(environment: Environment) -> Self {
        Self {
            environment,
            any: AtomicBool::new(false),
            state: Mutex::default(),
        }
    }

    /// The system has rejected a packet as too long. That is expected of larger ones, which probe for the MTU.
    pub(crate) fn rejected(&self, to: SocketAddr, bytes: usize) {
        if bytes > MIN_PAYLOAD_BYTES {
            return;
        }
        let (to, now) = (canonical(to), self.environment.monotonic());
        let mut state = self.state();
        if state.rejected_at.len() < MAX_ADDRESSES || state.rejected_at.contains_key(&to) {
            state.rejected_at.insert(to, now);
            self.any.store(true, Ordering::Relaxed);
        }
        if now >= state.log_from {
            state.log_from = now + REPORT_FOR;
            drop(state);
            warn!("{}", describe(&[to]));
        }
    }

    /// The system has taken a packet.
    pub(crate) fn sent(&self, to: SocketAddr, bytes: usize) {
        if bytes >= MIN_PAYLOAD_BYTES && self.any.load(Ordering::Relaxed) {
            self.state().rejected_at.remove(&canonical(to));
        }
    }

    /// Why no connection to this address is possible, if its MTU is the reason.
    pub(crate) fn reason(&self, to: SocketAddr) -> Option<String> {
        let is_rejected = self.state().rejected_at.contains_key(&to);
        is_rejected.then(|| describe(&[to]))
    }

    pub(crate) fn warning(&self) -> Option<String> {
        let addrs: Vec<_> = self.state().rejected_at.keys().copied().collect();
        (!addrs.is_empty()).then(|| describe(&addrs))
    }

    /// The state, without what has expired.
    fn state(&self) -> MutexGuard<'_, State> {
        let now = self.environment.monotonic();
        let mut state = lock(&self.state);
        state.rejected_at.retain(|_, at| now < *at + REPORT_FOR);
        let any = !state.rejected_at.is_empty();
        self.any.store(any, Ordering::Relaxed);
        state
    }
}

fn describe(addrs: &[SocketAddr]) -> String {
    let headers = match addrs.iter().any(SocketAddr::is_ipv6) {
        true => IPV6_HEADER_BYTES,
        false => IPV4_HEADER_BYTES,
    };
    let addrs: Vec<_> = addrs.iter().map(ToString::to_string).collect();
    format!(
        "the MTU towards {} is too small for QUIC, so the system rejects packets as too long: raise the MTU of the interface or \
         tunnel to at least {}",
        addrs.join(", "),
        MIN_PAYLOAD_BYTES + headers
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_address_is_reported_until_a_full_packet_passes_or_none_is_tried() {
        let environment = Environment::simulated(1, 1.0, Duration::ZERO);
        let mtus = SmallMtus::new(environment.clone());
        let (v4, v6) = ("10.0.0.1:1".parse().unwrap(), "[::1]:1".parse().unwrap());
        mtus.rejected(v4, 1_201);
        assert_eq!(mtus.warning(), None, "it was a probe");
        mtus.rejected("[::ffff:10.0.0.1]:1".parse().unwrap(), 1_200);
        mtus.sent(v4, 1_199);
        assert!(mtus.reason(v4).unwrap().ends_with("at least 1228"));
        mtus.sent(v4, 1_200);
        assert_eq!(mtus.warning(), None);
        mtus.rejected(v6, 1_200);
        assert!(mtus.warning().unwrap().ends_with("at least 1248"));
        environment.sleep(REPORT_FOR).await;
        assert_eq!(mtus.warning(), None);
    }
}
