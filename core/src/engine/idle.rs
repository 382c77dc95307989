//! Rule L9: a cluster that is not used lengthens its timeouts.

use std::time::Duration;

use super::Engine;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::time::Time;
use crate::types::timeout_scale::TimeoutScale;
use crate::types::timing::Timing;

/// How long a node must have been unused.
const IDLE_AFTER: Duration = Duration::from_secs(60);

pub(super) fn reports_idle(latency: Duration) -> bool {
    latency.subsec_nanos() & 1 == 1
}

/// Whether the timeouts of an idle cluster leave room for pings and heartbeats at [`TimeoutScale::IDLE_INTERVALS`].
pub(super) fn allows_idle_intervals(configured: &Timing) -> bool {
    let stretched = Timing {
        heartbeat: TimeoutScale::IDLE_INTERVALS.stretch(configured.heartbeat),
        ping: TimeoutScale::IDLE_INTERVALS.stretch(configured.ping),
        ..configured.at(TimeoutScale::IDLE)
    };
    stretched.check().is_ok()
}

impl Engine {
    /// Tells the engine whether the node has been used since the last call. Without these calls it is never idle.
    pub(crate) fn observe_usage(&mut self, now: Time, is_used: bool) {
        let is_used = is_used && !mutated(Mutant::IdleDespiteUse);
        self.unused_since = self.unused_since.or(Some(now)).filter(|_| !is_used);
    }

    pub(super) fn is_idle(&self) -> bool {
        self.config.settings.timing.adaptive
            && self
                .unused_since
                .is_some_and(|since| self.now >= since + IDLE_AFTER)
    }

    /// Whether this node leads, and it and all followers are idle.
    pub(super) fn leads_idle_cluster(&self) -> bool {
        let dead_after = self.config.settings.timing.dead_after;
        let leader = self.leader_state.as_ref().filter(|_| self.is_idle());
        leader.is_some_and(|leader| {
            let mut reports = leader.latencies(self.now, dead_after);
            reports.all(|(latency, _)| reports_idle(latency))
                || mutated(Mutant::IdleLeaderDecidesAlone)
        })
    }

    /// The latency for a pong.
    pub(super) fn reported_latency(&self) -> Duration {
        let latency = self.slowness();
        Duration::new(
            latency.as_secs(),
            latency.subsec_nanos() & !1 | u32::from(self.is_idle()),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn l9_intervals_are_stretched_only_within_the_constraints() {
        let auto = Timing::auto();
        assert!(allows_idle_intervals(&auto));
        let tight = Timing {
            dead_after: auto.ping * 3,
            ..auto
        };
        assert!(tight.check().is_ok() && !allows_idle_intervals(&tight));
    }
}
