//! Round-trip times to other nodes, measured by gossip's probes, which every node sends whether or not it leads.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::{Member, Membership};
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::{MemberKind, NodeId};
use crate::types::time::Time;

/// Samples kept for each node. Their minimum is its round-trip time.
const MAX_SAMPLES: usize = 5;
/// A single slow sample may come from a suspended process, so it does not count.
const MIN_SAMPLES: usize = 2;
/// A slow node is probed again after this time. In a large cluster, gossip takes minutes to return to the same node.
const RECHECK_DELAY: Duration = Duration::from_secs(2);
/// Maximum number of slow nodes that are probed again at once.
const MAX_CHECKED: usize = 4;

/// The latest samples of each node.
#[derive(Debug, Default)]
pub(super) struct RoundTrips(BTreeMap<NodeId, Samples>);

#[derive(Debug, Default)]
struct Samples {
    latest: VecDeque<Duration>,
    heard_at: Time,
    /// When it was last probed out of turn.
    checked_at: Time,
}

impl Samples {
    fn record(&mut self, took: Duration, now: Time) {
        let is_independent = now - took >= self.heard_at;
        self.heard_at = now;
        match self.latest.back_mut() {
            // Sent before the previous response arrived. A resumed process responds to all probes at once, so count them as
            // one.
            Some(last) if !is_independent => *last = took.min(*last),
            _ => self.latest.push_back(took),
        }
        if self.latest.len() > MAX_SAMPLES {
            self.latest.pop_front();
        }
    }

    fn minimum(&self) -> Option<Duration> {
        let minimum = self.latest.iter().min().copied();
        minimum.filter(|_| self.latest.len() >= MIN_SAMPLES)
    }
}

impl Membership {
    pub(super) fn record_round_trip(&mut self, node: &NodeId, took: Duration) {
        if self.known.contains_key(node) {
            let samples = self.round_trips.0.entry(node.clone()).or_default();
            samples.record(took, self.now);
        }
    }

    /// The round-trip time of each live voter.
    fn round_trips(&self) -> impl Iterator<Item = (Duration, &NodeId, &Samples)> {
        self.round_trips.0.iter().filter_map(|(node, samples)| {
            let (took, known) = (samples.minimum()?, self.known.get(node)?);
            let counts = known.state.is_there() && known.identity.profile.kind == MemberKind::Voter;
            (counts && !self.is_starved(node)).then_some((took, node, samples))
        })
    }

    /// The round-trip time of a member, if it is known.
    pub(in crate::engine) fn round_trip(&self, node: &NodeId) -> Option<Duration> {
        let minimum = self.round_trips.0.get(node)?.minimum();
        minimum.filter(|_| !self.is_starved(node))
    }

    /// Whether the delays of this member are its own pauses, which the timeouts need not allow for (rule L7a).
    pub(in crate::engine) fn is_starved(&self, node: &NodeId) -> bool {
        self.members.get(node).is_some_and(Member::is_starved)
            && !mutated(Mutant::StarvedNodeLengthensLeases)
    }

    /// The round-trip time of the slowest live voter.
    pub fn slowest_round_trip(&self) -> Duration {
        self.round_trips()
            .map(|(took, ..)| took)
            .max()
            .unwrap_or_default()
    }

    /// Probes a member directly and out of turn. See [`has_answered`](Self::has_answered).
    pub(in crate::engine) fn probe_directly(&mut self, node: &NodeId) {
        if let Some(known) = self
            .known
            .get(node)
            .filter(|_| self.leave_notices.is_none())
        {
            self.swim.probe(self.now, known.identity.clone());
            self.flush();
        }
    }

    /// Whether a member has responded to a direct probe at or after `since`.
    pub(in crate::engine) fn has_answered(&self, node: &NodeId, since: Time) -> bool {
        let samples = self.round_trips.0.get(node);
        samples.is_some_and(|samples| samples.heard_at >= since)
    }

    /// Probes the slowest voters again if their round trips exceeded `threshold` a while ago. They may only have been busy
    /// (rule L7).
    pub(in crate::engine) fn recheck_slow_voters(&mut self, threshold: Duration) {
        if self.leave_notices.is_some() || mutated(Mutant::SlowAnswersKept) {
            return;
        }
        let mut slow: Vec<_> = self
            .round_trips()
            .filter(|(took, ..)| *took > threshold)
            .collect();
        slow.sort_by_key(|(took, ..)| std::cmp::Reverse(*took));
        slow.truncate(MAX_CHECKED);
        slow.retain(|(.., samples)| {
            samples.heard_at.max(samples.checked_at) + RECHECK_DELAY <= self.now
        });
        let slow: Vec<NodeId> = slow.into_iter().map(|(_, node, _)| node.clone()).collect();
        for node in slow {
            self.swim
                .probe(self.now, self.known[&node].identity.clone());
            self.round_trips.0.entry(node).or_default().checked_at = self.now;
        }
        self.flush();
    }
}

impl RoundTrips {
    pub(super) fn forget(&mut self, node: &NodeId) {
        self.0.remove(node);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_that_stood_still_is_not_taken_for_a_slow_network() {
        let ms = Duration::from_millis;
        let at = |millis| Time::default() + ms(millis);
        let mut samples = Samples::default();
        // Three probes wait until it resumes after 1.5 s.
        for took in [1_300, 900, 500] {
            samples.record(ms(took), at(1_500));
        }
        assert_eq!(samples.minimum(), None);
        samples.record(ms(1), at(1_700));
        assert_eq!(samples.minimum(), Some(ms(1)));
        let mut far = Samples::default();
        far.record(ms(300), at(300));
        far.record(ms(310), at(700));
        assert_eq!(far.minimum(), Some(ms(300)));
    }
}
