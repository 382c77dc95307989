//! Translates deadlines to other nodes' clocks, so that a call ends on its owner before its origin gives up (rule C4).
//!
//! Clocks are not synchronized. A node reports a reading of its clock, and from then on that clock advances at least as fast as
//! ours, less the rate error of both. This gives a lower bound on the remote clock for every later local time.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::transport::{Peer, Stream};
use crate::types::ids::{BootId, Instance, NodeId};
use crate::types::sync::lock;
use crate::types::time::Time;
use crate::types::timing::MAX_CLOCK_ERROR;
use crate::wire::{self, FrameError, Lost, RpcError, StreamKind, decode};

/// A reading is refreshed when the possible drift since would cost a call more than this fraction of its remaining time.
const MAX_DRIFT_FRACTION: f64 = 0.1;
/// Maximum number of remembered clocks: enough for a cluster's nodes and some departed ones.
const MAX_CLOCKS: usize = 2 * crate::types::limits::MAX_WORKERS;

/// Largest encoded [`ClockReading`].
const MAX_READING_BYTES: usize = 32;

/// A node's report of its own clock.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct ClockReading {
    /// The current time on that clock.
    pub(crate) now: Time,
    /// The maximum rate error that the node is configured with.
    pub(crate) error: f64,
}

/// Estimates of the clocks of the nodes that calls are sent to.
#[derive(Debug)]
pub(crate) struct Clocks {
    /// The maximum rate error of the local clock.
    error: f64,
    known: Mutex<BTreeMap<NodeId, Estimate>>,
}

#[derive(Clone, Copy, Debug)]
struct Estimate {
    boot: BootId,
    /// A lower bound on the remote clock at `received_at`.
    remote_time: Time,
    received_at: Time,
    /// A lower bound on its rate, relative to the local clock.
    rate: f64,
}

impl Estimate {
    /// A lower bound on the remote clock at local time `at`.
    fn at(&self, at: Time) -> Time {
        self.remote_time + at.since(self.received_at).mul_f64(self.rate)
    }
}

impl Clocks {
    pub(crate) fn new(error: f64) -> Self {
        Self {
            error,
            known: Mutex::default(),
        }
    }

    fn known(&self) -> MutexGuard<'_, BTreeMap<NodeId, Estimate>> {
        lock(&self.known)
    }

    /// The reading that this node reports at `now`.
    pub(crate) fn own_reading(&self, now: Time) -> ClockReading {
        ClockReading {
            now,
            error: self.error,
        }
    }

    /// Records a reading that arrived at local time `received_at`.
    pub(crate) fn record(&self, of: &Instance, reading: ClockReading, received_at: Time) {
        if !(0.0..=MAX_CLOCK_ERROR).contains(&reading.error) {
            return;
        }
        let error = self.error.max(reading.error);
        let rate = (1.0 - error) / (1.0 + error);
        let mut clocks = self.known();
        let mut known = Estimate {
            boot: of.boot,
            remote_time: reading.now,
            received_at,
            rate,
        };
        let Some(before) = clocks.get_mut(&of.node) else {
            if clocks.len() >= MAX_CLOCKS {
                clocks.clear();
            }
            clocks.insert(of.node.clone(), known);
            return;
        };
        if before.boot == of.boot {
            if received_at < before.received_at {
                return;
            }
            // The previous estimate may be tighter than a reading that was delayed in transit.
            known.remote_time = known.remote_time.max(before.at(received_at));
        }
        *before = known;
    }

    /// The latest time on that node's clock that is certain to come before the local `deadline`.
    ///
    /// Returns `None` if there is no recent reading of that incarnation. The caller then queries the clock.
    pub(crate) fn translate(&self, of: &Instance, now: Time, deadline: Time) -> Option<Time> {
        let known = *self.known().get(&of.node)?;
        // The reading may have arrived after `now` was taken.
        let left = deadline.since(now.max(known.received_at));
        let lost = now.since(known.received_at).mul_f64(1.0 - known.rate);
        let is_fresh = !left.is_zero() && lost <= left.mul_f64(MAX_DRIFT_FRACTION);
        (known.boot == of.boot && is_fresh).then(|| known.at(deadline))
    }
}

/// An upper bound on the local clock once `left` has passed on another node's.
pub(super) fn latest_after(now: Time, left: Duration) -> Time {
    now + left.mul_f64((1.0 + MAX_CLOCK_ERROR) / (1.0 - MAX_CLOCK_ERROR))
}

/// Queries the peer's clock over a new stream.
pub(crate) async fn query_clock(stream: Stream, peer: &Peer) -> Result<ClockReading, RpcError> {
    let (kind, mut is_sent) = (StreamKind::Clock, false);
    let response = wire::ask(
        stream,
        kind,
        peer.version,
        &[],
        MAX_READING_BYTES,
        &mut is_sent,
    );
    decode(&response.await?).ok_or_else(|| Lost::Broken(FrameError::CutOff).into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn instance(boot: u64) -> Instance {
        Instance {
            node: NodeId::new("b").unwrap(),
            boot: BootId(boot),
        }
    }

    fn at(ms: u64) -> Time {
        Time::default() + Duration::from_millis(ms)
    }

    fn reading(ms: u64) -> ClockReading {
        ClockReading {
            now: at(ms),
            error: 0.01,
        }
    }

    #[test]
    fn a_clock_is_asked_for_when_it_is_unknown_of_another_run_or_old() {
        let clocks = Clocks::new(0.01);
        assert_eq!(clocks.translate(&instance(1), at(0), at(100)), None);
        clocks.record(&instance(1), reading(7_000), at(0));
        let translated = clocks.translate(&instance(1), at(0), at(100)).unwrap();
        assert!(
            translated > at(7_097) && translated < at(7_100),
            "{translated:?}"
        );
        assert_eq!(clocks.translate(&instance(2), at(0), at(100)), None);
        assert!(clocks.translate(&instance(1), at(400), at(500)).is_some());
        assert_eq!(clocks.translate(&instance(1), at(900), at(1_000)), None);
        assert!(clocks.translate(&instance(1), at(900), at(6_000)).is_some());
    }

    proptest! {
        /// Whatever the two clocks do within their error, and however long messages take.
        #[test]
        fn c4_a_translated_deadline_never_comes_after_the_deadline(
            ours in 0.99_f64..1.01, theirs in 0.99_f64..1.01,
            readings in prop::collection::vec((0_u64..5_000, 0_u64..300), 1..6),
            wait in 0_u64..20_000, timeout in 1_u64..10_000,
        ) {
            let (our_clock, their_clock) = (
                |ms: f64| Time(((1_000.0 + ms * ours) * 1e6) as u64),
                |ms: f64| Time(((77_000.0 + ms * theirs) * 1e6) as u64),
            );
            let clocks = Clocks::new(0.01);
            let mut last: f64 = 0.0;
            for (said, travelled) in readings {
                let reading = ClockReading { now: their_clock(said as f64), error: 0.01 };
                // Responses may be reordered. Each is recorded when it arrives.
                last = last.max((said + travelled) as f64);
                clocks.record(&instance(1), reading, our_clock(last));
            }
            // A reading that has just arrived is fresh enough.
            let (now, soon) = (our_clock(last), our_clock(last + 1.0));
            prop_assert!(clocks.translate(&instance(1), now, soon).is_some());
            let now = last + wait as f64;
            let deadline = now + timeout as f64;
            // Rule C2: this bounds the deadline of any later attempt.
            let left = our_clock(deadline).since(our_clock(now));
            prop_assert!(latest_after(their_clock(now), left) >= their_clock(deadline));
            if let Some(translated) = clocks.translate(&instance(1), our_clock(now), our_clock(deadline)) {
                prop_assert!(translated.0 <= their_clock(deadline).0 + 1_000, "a microsecond for the floats");
            }
        }
    }
}
