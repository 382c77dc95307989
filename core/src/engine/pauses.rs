//! Rule L7a: the leader lengthens the timeouts after a node has paused.

use std::time::Duration;

use super::Engine;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::{Instance, NodeId};
use crate::types::time::Time;
use crate::types::timeout_scale::{STEPS, TimeoutScale};
use crate::types::timing::Timing;

/// The largest scale that pauses can cause. It bounds the failover time of a cluster with one bad machine.
const MAX_SCALE: TimeoutScale = TimeoutScale::IDLE;
/// The scale is halved after each such period without a similar pause.
const HALF_LIFE: Duration = Duration::from_secs(60);
/// A shorter gap, in ping intervals, is explained by a lost packet or by an interval that has just been shortened.
const MIN_GAP_IN_PINGS: u32 = 3;

/// The pause that decides the scale.
#[derive(Debug)]
pub(super) struct Pause {
    pub(super) node: NodeId,
    pub(super) length: Duration,
    /// The smallest scale that it still allows.
    pub(super) scale: TimeoutScale,
    halves_at: Time,
}

/// The pauses that this node has seen while it led.
#[derive(Debug, Default)]
pub(super) struct Pauses {
    longest: Option<Pause>,
    /// When this node's own last pause ended.
    resumed_at: Time,
    /// The last leader that pinged this node, and when. A leader that pauses is usually deposed, so its successor measures that.
    last_ping: Option<(Instance, Time)>,
}

impl Pauses {
    /// The pause that counts now.
    pub(super) fn current(&mut self, now: Time) -> Option<&Pause> {
        while let Some(pause) = self.longest.as_mut().filter(|pause| now >= pause.halves_at) {
            pause.halves_at = pause.halves_at + HALF_LIFE;
            pause.scale = pause.scale.twice_as_fast();
            self.longest
                .take_if(|pause| pause.scale == TimeoutScale::FASTEST);
        }
        self.longest.as_ref()
    }

    /// A network that becomes slow causes gaps too. Round trips show when that is over, so the gap need not be remembered.
    pub(super) fn forget_up_to(&mut self, scale: TimeoutScale) {
        self.longest
            .take_if(|pause| scale > TimeoutScale::GIVEN && pause.scale <= scale);
    }

    pub(super) fn forget_of(&mut self, is_excused: impl Fn(&NodeId) -> bool) {
        self.longest.take_if(|pause| is_excused(&pause.node));
    }

    /// Returns whether the pause raises the scale.
    fn record(&mut self, now: Time, node: &NodeId, length: Duration, configured: &Timing) -> bool {
        // No scale that pauses can cause would have kept the node's shards. That is an outage.
        if length > MAX_SCALE.stretch(configured.lease) {
            return false;
        }
        let scale = scale_for(length, configured);
        let current = self.current(now).map(|pause| pause.scale);
        let halves_at = now + HALF_LIFE;
        if scale > current.unwrap_or(TimeoutScale::FASTEST) {
            self.longest = Some(Pause {
                node: node.clone(),
                length,
                scale,
                halves_at,
            });
            return true;
        }
        if let Some(pause) = &mut self.longest
            && scale > pause.scale.twice_as_fast()
        {
            pause.halves_at = halves_at;
        }
        false
    }
}

/// The smallest scale at which the shortest lease, the leader's own, outlasts a pause of this length.
fn scale_for(length: Duration, configured: &Timing) -> TimeoutScale {
    let outlasts = |scale: &TimeoutScale| {
        let timing = configured.at(*scale);
        timing.leader_bound >= timing.heartbeat + length
    };
    let scale = STEPS.into_iter().find(outlasts);
    scale.unwrap_or(MAX_SCALE).min(MAX_SCALE)
}

impl Engine {
    /// This node was an active leader, which handles an input in every ping interval, and the next one comes only `now`.
    pub(super) fn observe_own_gap(&mut self, now: Time) {
        let me = self.config.instance.node.clone();
        if self.observe_gap(&me, self.now, now) {
            self.pauses.resumed_at = now;
        }
    }

    pub(super) fn observe_ping(&mut self, from: &Instance) {
        match &mut self.pauses.last_ping {
            Some((leader, at)) if leader == from => *at = self.now,
            other => *other = Some((from.clone(), self.now)),
        }
    }

    /// Must be called before the leader handles the pong.
    pub(super) fn observe_pong(&mut self, from: &Instance) {
        let Some(leader) = &self.leader_state else {
            return;
        };
        if self.membership.is_starved(&from.node) {
            return;
        }
        let as_leader = self.pauses.last_ping.take_if(|(leader, _)| leader == from);
        let heard = leader.heard(from).or(as_leader.map(|(_, at)| at));
        // After this node's own pause, all others seem to have been silent.
        if let Some(heard) = heard.filter(|&heard| heard >= self.pauses.resumed_at) {
            self.observe_gap(&from.node, heard, self.now);
        }
    }

    /// Returns whether the gap is a pause.
    fn observe_gap(&mut self, node: &NodeId, since: Time, now: Time) -> bool {
        let (gap, timing) = (now.since(since), &self.config.settings.timing);
        if !timing.adaptive || gap <= timing.ping * MIN_GAP_IN_PINGS {
            return false;
        }
        // A gap includes up to one ping interval. If that counted in full, a larger scale would cause a still larger one.
        let configured = self.scaler.configured();
        let length = gap - timing.ping.saturating_sub(configured.ping);
        if !mutated(Mutant::PausesIgnored) && self.pauses.record(now, node, length, configured) {
            self.counters.add("pauses learnt from");
            self.scaler.update_now();
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scale(pauses: &mut Pauses, second: u64) -> Option<u32> {
        let now = Time::default() + Duration::from_secs(second);
        pauses.current(now).map(|pause| pause.scale.hundredths())
    }

    fn record(pauses: &mut Pauses, second: u64, millis: u64) {
        let now = Time::default() + Duration::from_secs(second);
        let (node, length) = (NodeId::new("n1").unwrap(), Duration::from_millis(millis));
        pauses.record(now, &node, length, &Timing::auto());
    }

    #[test]
    fn l7a_the_scale_follows_the_length_of_a_pause_up_to_a_limit() {
        for (millis, expected) in [
            (40, None),
            (90, Some(100)),
            (220, Some(300)),
            (520, Some(600)),
            (2_000, Some(800)),
            (3_000, None),
        ] {
            let mut pauses = Pauses::default();
            record(&mut pauses, 0, millis);
            assert_eq!(scale(&mut pauses, 0), expected, "{millis} ms");
        }
    }

    #[test]
    fn l7a_the_scale_is_halved_after_each_minute_without_a_similar_pause() {
        let mut pauses = Pauses::default();
        record(&mut pauses, 0, 520);
        record(&mut pauses, 50, 380);
        record(&mut pauses, 100, 120);
        let scales = [109, 110, 170, 230, 290].map(|second| scale(&mut pauses, second));
        assert_eq!(scales, [Some(600), Some(300), Some(150), Some(100), None]);
    }
}
