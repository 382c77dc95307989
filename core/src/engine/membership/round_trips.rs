//! How long the answers of other nodes take, by the probes of gossip: every node is probed, whoever leads.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::Membership;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::{MemberKind, NodeId};
use crate::types::time::Time;

/// Answers of a node that are looked at: the quickest of them counts.
const LATEST: usize = 5;
/// A single late answer may be due to a process that stood still.
const ENOUGH: usize = 2;
/// A slow answer is checked when it is this old. In a large cluster gossip takes minutes to come back to the same node.
const CHECK_AFTER: Duration = Duration::from_secs(2);
/// Nodes whose slow answers are checked at once.
const MAX_CHECKED: usize = 4;

/// The latest answers of each node.
#[derive(Debug, Default)]
pub(super) struct RoundTrips(BTreeMap<NodeId, Answers>);

#[derive(Debug, Default)]
struct Answers {
    latest: VecDeque<Duration>,
    heard_at: Time,
    /// When it was last probed out of turn.
    checked_at: Time,
}

impl Answers {
    fn note(&mut self, took: Duration, now: Time) {
        let is_of_its_own = now - took >= self.heard_at;
        self.heard_at = now;
        match self.latest.back_mut() {
            // Asked before the last answer came: when a process goes on that stood still, it answers all at once.
            Some(last) if !is_of_its_own => *last = took.min(*last),
            _ => self.latest.push_back(took),
        }
        if self.latest.len() > LATEST {
            self.latest.pop_front();
        }
    }

    fn quickest(&self) -> Option<Duration> {
        let quickest = self.latest.iter().min().copied();
        quickest.filter(|_| self.latest.len() >= ENOUGH)
    }
}

impl Membership {
    pub(super) fn note_round_trip(&mut self, node: &NodeId, took: Duration) {
        if self.known.contains_key(node) {
            let answers = self.round_trips.0.entry(node.clone()).or_default();
            answers.note(took, self.now);
        }
    }

    /// How long each voter that is there takes to answer.
    fn round_trips(&self) -> impl Iterator<Item = (Duration, &NodeId, &Answers)> {
        self.round_trips.0.iter().filter_map(|(node, answers)| {
            let (took, known) = (answers.quickest()?, self.known.get(node)?);
            let counts = known.state.is_there() && known.identity.profile.kind == MemberKind::Voter;
            counts.then_some((took, node, answers))
        })
    }

    /// How long the slowest voter that is there takes to answer.
    pub fn slowest_round_trip(&self) -> Duration {
        self.round_trips()
            .map(|(took, ..)| took)
            .max()
            .unwrap_or_default()
    }

    /// Probes a member out of turn, without the help of others: see [`has_answered`](Self::has_answered).
    pub(in crate::engine) fn probe_directly(&mut self, node: &NodeId) {
        if let Some(known) = self.known.get(node).filter(|_| self.farewell.is_none()) {
            self.swim.probe(self.now, known.identity.clone());
            self.flush();
        }
    }

    /// Whether a member has answered a direct probe at or after `since`.
    pub(in crate::engine) fn has_answered(&self, node: &NodeId, since: Time) -> bool {
        let answers = self.round_trips.0.get(node);
        answers.is_some_and(|answers| answers.heard_at >= since)
    }

    /// Probes the slowest voters again, if they took longer than `enough` a while ago: they may only have been busy (rule L7).
    pub(in crate::engine) fn check_slow_answers(&mut self, enough: Duration) {
        if self.farewell.is_some() || mutated(Mutant::SlowAnswersKept) {
            return;
        }
        let mut slow: Vec<_> = self
            .round_trips()
            .filter(|(took, ..)| *took > enough)
            .collect();
        slow.sort_by_key(|(took, ..)| std::cmp::Reverse(*took));
        slow.truncate(MAX_CHECKED);
        slow.retain(|(.., answers)| {
            answers.heard_at.max(answers.checked_at) + CHECK_AFTER <= self.now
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
        let mut answers = Answers::default();
        // Three questions wait until it goes on after 1.5 s.
        for took in [1_300, 900, 500] {
            answers.note(ms(took), at(1_500));
        }
        assert_eq!(answers.quickest(), None);
        answers.note(ms(1), at(1_700));
        assert_eq!(answers.quickest(), Some(ms(1)));
        let mut far = Answers::default();
        far.note(ms(300), at(300));
        far.note(ms(310), at(700));
        assert_eq!(far.quickest(), Some(ms(300)));
    }
}
