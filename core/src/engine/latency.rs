//! Rule L7: which of the reported latencies the leader's timeouts must allow for.

use std::cmp::Reverse;
use std::time::Duration;

use super::Engine;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::NodeId;

/// Maximum number of slow followers that are probed in one update of the scale.
const MAX_PROBED: usize = 4;

/// What a leader knows about its followers' latencies.
#[derive(Default)]
pub(super) struct Latencies {
    /// How long a majority of the voters takes to respond, including their disks.
    pub(super) majority: Duration,
    /// The longest round trip to a follower that is slower than the majority. Its lease must outlast that.
    pub(super) round_trip: Duration,
    /// The highest latency of any follower.
    pub(super) highest: Duration,
}

impl Engine {
    pub(crate) fn slowest_round_trip(&self) -> Duration {
        self.membership.slowest_round_trip()
    }

    /// A report is a round trip and a disk's latency in one number. So the leader probes the slowest followers, to learn the
    /// round trip alone.
    pub(super) fn measure_followers(&mut self) -> Latencies {
        let timing = &self.config.settings.timing;
        let Some(leader) = &self.leader_state else {
            return Latencies::default();
        };
        let mut reports: Vec<(Duration, &NodeId)> =
            leader.latencies(self.now, timing.dead_after).collect();
        reports.sort_by_key(|(latency, _)| Reverse(*latency));
        let highest = reports.first().map_or(Duration::ZERO, |report| report.0);
        let me = &self.config.instance.node;
        let majorities = self.raft.voters.iter().map(|voters| {
            let votes = |node: &NodeId| voters.iter().any(|id| id.node == *node);
            let needed = voters.len() / 2 + 1 - usize::from(votes(me));
            let fastest = reports.iter().rev().filter(|(_, node)| votes(node));
            fastest.take(needed).map(|(latency, _)| *latency).max()
        });
        let mut majority = majorities.flatten().max().unwrap_or_default();
        if mutated(Mutant::SlowestDiskDecides) {
            majority = highest;
        }
        reports.retain(|(latency, _)| *latency > majority);
        let round_trips = reports.iter().filter_map(|(latency, node)| {
            let measured = self.membership.round_trip(node)?;
            Some(measured.min(*latency))
        });
        let round_trip = round_trips.max().unwrap_or_default();
        let slow = reports.iter().take(MAX_PROBED);
        let slow = slow.filter(|(latency, _)| *latency > timing.heartbeat);
        let slow: Vec<NodeId> = slow.map(|(_, node)| (*node).clone()).collect();
        for node in &slow {
            self.membership.probe_directly(node);
        }
        self.drain_membership();
        Latencies {
            majority,
            round_trip,
            highest,
        }
    }
}
