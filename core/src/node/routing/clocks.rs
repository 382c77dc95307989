//! What the clocks of other nodes show, so that a call ends everywhere before its caller gives up (rule C4).
//!
//! Clocks are never compared. A node says what its own shows; from then on it has gone on at least as fast as ours, but
//! for the error that both may have. So every moment on our clock has a time on the other's that certainly comes before.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::transport::{Peer, Stream};
use crate::types::ids::{BootId, Instance, NodeId};
use crate::types::time::Time;
use crate::types::timing::MAX_CLOCK_ERROR;
use crate::wire::{self, FrameError, Lost, RpcError, StreamKind, decode};

/// A reading is asked for anew when its age costs a call more than this part of its time.
const MAX_DRIFT_FRACTION: f64 = 0.1;
/// Most clocks that are remembered: nodes of a cluster, and some that have gone.
const MAX_CLOCKS: usize = 2 * crate::types::limits::MAX_WORKERS;

/// Largest encoded [`ClockReading`].
const MAX_READING_BYTES: usize = 32;

/// What a node says of its clock.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct ClockReading {
    /// What it shows.
    pub(crate) now: Time,
    /// By how much its rate may err, as the node is configured.
    pub(crate) error: f64,
}

/// The clocks of those that calls are sent to.
#[derive(Debug)]
pub(crate) struct Clocks {
    /// By how much our own rate may err.
    error: f64,
    known: Mutex<BTreeMap<NodeId, Estimate>>,
}

#[derive(Clone, Copy, Debug)]
struct Estimate {
    boot: BootId,
    /// What it showed, at the latest when we heard of it.
    remote_time: Time,
    received_at: Time,
    /// How fast it goes at least, in units of our clock.
    rate: f64,
}

impl Estimate {
    /// What it shows at least when ours shows `at`.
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
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What our own clock shows at `now`, for others.
    pub(crate) fn own_reading(&self, now: Time) -> ClockReading {
        ClockReading {
            now,
            error: self.error,
        }
    }

    /// A node has said what its clock shows; that reached us at `received_at`.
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
            // What was known may say more than a reading that was under way for longer.
            known.remote_time = known.remote_time.max(before.at(received_at));
        }
        *before = known;
    }

    /// The latest time on that node's clock that certainly comes before `deadline` on ours. `None`: ask it what its clock
    /// shows; it never said so, or too long ago.
    pub(crate) fn translate(&self, of: &Instance, now: Time, deadline: Time) -> Option<Time> {
        let known = *self.known().get(&of.node)?;
        // It may have been heard of after `now` was read.
        let left = deadline.since(now.max(known.received_at));
        let lost = now.since(known.received_at).mul_f64(1.0 - known.rate);
        let is_fresh = !left.is_zero() && lost <= left.mul_f64(MAX_DRIFT_FRACTION);
        (known.boot == of.boot && is_fresh).then(|| known.at(deadline))
    }
}

/// What our clock shows at most when `left` has passed on another node's.
pub(super) fn latest_after(now: Time, left: Duration) -> Time {
    now + left.mul_f64((1.0 + MAX_CLOCK_ERROR) / (1.0 - MAX_CLOCK_ERROR))
}

/// Asks the node at the other end of a fresh stream what its clock shows.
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
                // Answers may overtake each other: each is noted when it arrives.
                last = last.max((said + travelled) as f64);
                clocks.record(&instance(1), reading, our_clock(last));
            }
            // Whoever has just asked need not ask again.
            let (now, soon) = (our_clock(last), our_clock(last + 1.0));
            prop_assert!(clocks.translate(&instance(1), now, soon).is_some());
            let now = last + wait as f64;
            let deadline = now + timeout as f64;
            // Rule C2: whatever a later copy names.
            let left = our_clock(deadline).since(our_clock(now));
            prop_assert!(latest_after(their_clock(now), left) >= their_clock(deadline));
            if let Some(translated) = clocks.translate(&instance(1), our_clock(now), our_clock(deadline)) {
                prop_assert!(translated.0 <= their_clock(deadline).0 + 1_000, "a microsecond for the floats");
            }
        }
    }
}
