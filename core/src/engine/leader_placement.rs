//! Decides when leadership moves to a voter that is nearer to the writes, or in the preferred zone (rule M23).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::membership::Member;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::NodeId;
use crate::types::tags::{LEADER_ZONE_TAG, Tags, ZONE_TAG};
use crate::types::time::Time;

/// A move by distance must save each write this much.
pub(crate) const MIN_GAIN: Duration = Duration::from_millis(10);
/// A voter must be the better leader in so many consecutive measurements.
const CONFIRMATIONS: u32 = 4;
/// How long a node that has passed leadership on does not do so again.
const ZONE_BACKOFF: Duration = Duration::from_secs(60);
const DISTANCE_BACKOFF: Duration = Duration::from_secs(600);

/// What a voter would be like as the leader.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Candidate {
    pub(crate) node: NodeId,
    pub(crate) is_preferred: bool,
    /// See [`write_time`].
    pub(crate) write_time: Duration,
}

impl Candidate {
    fn beats(&self, leader: &Self) -> bool {
        match self.is_preferred == leader.is_preferred {
            true => {
                leader.write_time.saturating_sub(self.write_time) >= self.write_time.max(MIN_GAIN)
            }
            false => self.is_preferred,
        }
    }
}

/// Only the node's own tags count, so that nodes with different settings agree.
pub(crate) fn is_preferred(tags: &Tags) -> bool {
    preferred_zone(tags).is_some_and(|zone| tags.get(ZONE_TAG) == Some(zone))
}

/// A manifest may fill the tag from a variable that is not set.
fn preferred_zone(tags: &Tags) -> Option<&str> {
    tags.get(LEADER_ZONE_TAG).filter(|zone| !zone.is_empty())
}

/// A warning if this node prefers a zone that cannot lead.
pub(crate) fn zone_warning(
    own: &Tags,
    members: &BTreeMap<NodeId, Member>,
    voters: &BTreeSet<NodeId>,
) -> Option<String> {
    let zone = preferred_zone(own).filter(|_| !voters.is_empty())?;
    let is_in_zone =
        |member: &Member| is_preferred(&member.tags) && member.tags.get(ZONE_TAG) == Some(zone);
    let may_lead = |voter| members.get(voter).is_none_or(is_in_zone);
    (!voters.iter().any(may_lead)).then(|| {
        format!("the leader should be in zone {zone:?}, but no voter has that value in both its tags `zone` and `leader-zone`; correct the tags")
    })
}

/// How long an average write would be in the network under a leader with these round trips to the live voters, itself included: from its
/// owner to the leader, and on to a quorum. `None` if they are no quorum.
pub(crate) fn write_time(mut round_trips: Vec<Duration>, voters: usize) -> Option<Duration> {
    round_trips.sort_unstable();
    let quorum = *round_trips.get(voters / 2)?;
    Some(quorum + round_trips.iter().sum::<Duration>() / round_trips.len() as u32)
}

/// What a leader remembers between measurements.
#[derive(Default)]
pub(crate) struct Placement {
    /// For each better voter, in how many consecutive measurements it was.
    streaks: BTreeMap<NodeId, u32>,
    moved_at: Option<Time>,
}

impl Placement {
    /// A measurement has failed, or was not needed.
    pub(crate) fn skip(&mut self) {
        self.streaks.clear();
    }

    /// Adds a measurement. Returns the voter that should lead now.
    pub(crate) fn update(
        &mut self,
        now: Time,
        leader: &Candidate,
        mut others: Vec<Candidate>,
    ) -> Option<Candidate> {
        let earlier = std::mem::take(&mut self.streaks);
        others.retain(|other| other.beats(leader));
        others.retain(|other| {
            let streak = earlier.get(&other.node).unwrap_or(&0) + 1;
            self.streaks.insert(other.node.clone(), streak);
            streak >= CONFIRMATIONS || mutated(Mutant::LeaderMovesAtOnce)
        });
        let best = others
            .into_iter()
            .min_by_key(|other| (!other.is_preferred, other.write_time))?;
        let backoff = match best.is_preferred == leader.is_preferred {
            true => DISTANCE_BACKOFF,
            false => ZONE_BACKOFF,
        };
        if self.moved_at.is_some_and(|at| now < at + backoff) {
            return None;
        }
        self.moved_at = Some(now);
        self.skip();
        Some(best)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn candidate(is_preferred: bool, round_trips: &[u64]) -> Candidate {
        let times = round_trips
            .iter()
            .copied()
            .map(Duration::from_millis)
            .collect();
        Candidate {
            node: NodeId::new("n").unwrap(),
            is_preferred,
            write_time: write_time(times, round_trips.len()).unwrap(),
        }
    }

    #[test]
    fn m23_a_move_must_halve_the_writes_or_reach_the_preferred_zone() {
        for (leader, other, beats) in [
            (&[0, 70, 70][..], &[70, 0, 2][..], true),
            (&[0, 70, 70], &[70, 0, 50], false),
            (&[0, 5, 5], &[5, 0, 0], false),
            (&[0, 1, 70, 70, 70], &[70, 70, 0, 1, 1], true),
            (&[0, 1, 70, 70], &[70, 70, 0, 1], false),
        ] {
            assert_eq!(
                candidate(false, other).beats(&candidate(false, leader)),
                beats,
                "{leader:?}"
            );
            assert!(!candidate(false, other).beats(&candidate(true, leader)));
            assert!(candidate(true, leader).beats(&candidate(false, other)));
        }
        assert_eq!(write_time(vec![Duration::ZERO], 3), None);
    }

    #[test]
    fn m23_a_node_passes_leadership_on_rarely() {
        let (far, near) = (
            candidate(false, &[0, 70, 70]),
            candidate(false, &[70, 0, 2]),
        );
        let mut placement = Placement::default();
        let moves = (5..1_000).step_by(5).filter(|&second| {
            let now = Time::default() + Duration::from_secs(second);
            placement.update(now, &far, vec![near.clone()]).is_some()
        });
        assert_eq!(moves.collect::<Vec<_>>(), [20, 620]);
    }
}
