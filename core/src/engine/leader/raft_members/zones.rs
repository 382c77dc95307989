//! Keeps one of three zones from holding half of the votes, or warns that it does (rule M3b).

use std::collections::{BTreeMap, BTreeSet};

use super::Situation;
use crate::engine::io::MemberChange;
use crate::engine::membership::Member;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::{NodeId, RaftId};
use crate::types::tags::ZONE_TAG;

/// With fewer zones, one always holds half of the votes.
const MIN_ZONES: usize = 3;

/// The number of voters in each zone; `None` unless every voter has one.
fn votes<'a, 'b>(
    members: &'a BTreeMap<NodeId, Member>,
    voters: impl Iterator<Item = &'b NodeId>,
) -> Option<BTreeMap<&'a str, usize>> {
    let mut votes = BTreeMap::new();
    for voter in voters {
        *votes
            .entry(members.get(voter)?.tags.get(ZONE_TAG)?)
            .or_default() += 1;
    }
    Some(votes)
}

/// Takes one vote from a zone that has exactly half of them.
pub(super) fn break_tie(s: &Situation<'_>, next: &mut MemberChange) {
    if let Some(id) = tying_voter(s, &next.voters)
        && !mutated(Mutant::ZoneKeepsHalf)
    {
        next.voters.remove(&id);
    }
}

fn tying_voter(s: &Situation<'_>, voters: &BTreeSet<RaftId>) -> Option<RaftId> {
    let votes = votes(s.members, voters.iter().map(|id| &id.node))?;
    if votes.len() < MIN_ZONES || !voters.iter().all(|id| s.is_live(id)) {
        return None;
    }
    let (zone, _) = votes
        .into_iter()
        .find(|(_, votes)| votes * 2 == voters.len())?;
    let in_zone = voters
        .iter()
        .filter(|id| id.node != *s.me && s.zone(&id.node) == Some(zone));
    // Prefer one that was only about to get its vote, so that nothing changes.
    let is_new = |id: &RaftId| !s.raft.voters.iter().any(|current| current.contains(id));
    in_zone
        .max_by_key(|id| (is_new(id), s.is_leaving_or_left(&id.node)))
        .cloned()
}

/// A warning if the nodes are in three or more zones, and the loss of one would still stop the cluster.
pub(crate) fn zone_risk(
    members: &BTreeMap<NodeId, Member>,
    voters: &BTreeSet<NodeId>,
) -> Option<String> {
    let present = members.values().filter(|member| member.is_present());
    let zones: BTreeSet<&str> = present
        .filter_map(|member| member.tags.get(ZONE_TAG))
        .collect();
    let votes = votes(members, voters.iter()).filter(|_| zones.len() >= MIN_ZONES)?;
    let (zone, votes) = votes
        .into_iter()
        .find(|(_, votes)| votes * 2 >= voters.len())?;
    Some(format!(
        "the cluster stops if zone {zone:?} is lost, which has {votes} of {} voters; add nodes that may vote to the other zones",
        voters.len()
    ))
}
