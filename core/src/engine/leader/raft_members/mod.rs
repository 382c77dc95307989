//! The target raft configuration (rules M0 to M5), as a pure function of what the leader knows.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::engine::io::{MemberChange, RaftMembers};
use crate::engine::membership::Member;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::{Instance, MemberKind, NodeId, RaftId};
use crate::types::tags::ZONE_TAG;
use crate::types::time::Time;
use crate::types::timing::Timing;

/// Nodes that announce their leave within this time of each other may be part of one shutdown, because an operator who stops
/// a whole cluster signals its nodes one after the other.
const JOINT_LEAVE_WINDOW: Duration = Duration::from_secs(1);

/// What the leader knows.
pub(crate) struct Situation<'a> {
    pub(crate) now: Time,
    pub(crate) me: &'a NodeId,
    pub(crate) raft: &'a RaftMembers,
    pub(crate) members: &'a BTreeMap<NodeId, Member>,
    pub(crate) timing: &'a Timing,
    /// The target number of voters.
    pub(crate) voters: usize,
    /// How long a node has not responded to pings.
    pub(crate) silent_for: &'a dyn Fn(&NodeId) -> Duration,
    /// Whether an incarnation has responded to a ping recently, in this term, and can acknowledge a write soon.
    pub(crate) answers: &'a dyn Fn(&Instance) -> bool,
    /// Whether the committed or the pending map names the node.
    pub(crate) owns: &'a dyn Fn(&NodeId) -> bool,
    /// Whether the node may be in the group (rule M15).
    pub(crate) admits: &'a dyn Fn(&NodeId) -> bool,
    /// Whether an operator has removed the node (rule M15).
    pub(crate) is_removed: &'a dyn Fn(&NodeId) -> bool,
}

impl Situation<'_> {
    fn kind(&self, node: &NodeId) -> MemberKind {
        self.members
            .get(node)
            .map_or(MemberKind::NonVoter, |member| member.kind)
    }

    /// Whether the incarnation that holds *this store* responds. A node that lost its store cannot vote as its former self
    /// (rule M0). One that has not responded in this term yet counts as dead, because waiting is harmless here.
    fn is_live(&self, id: &RaftId) -> bool {
        let holds = |member: &Member| member.store == id.store && (self.answers)(&member.instance);
        id.node == *self.me || self.members.get(&id.node).is_some_and(holds)
    }

    fn is_leaving_or_left(&self, node: &NodeId) -> bool {
        self.members
            .get(node)
            .is_some_and(Member::is_leaving_or_left)
    }

    /// Whether another node is leaving or has left, and owns nothing any more.
    fn has_departed(&self, id: &RaftId) -> bool {
        id.node != *self.me && self.is_leaving_or_left(&id.node) && !(self.owns)(&id.node)
    }

    fn is_silent(&self, id: &RaftId, timeout: Duration) -> bool {
        id.node != *self.me && (self.silent_for)(&id.node) >= timeout
    }

    /// Whether a voter has been silent for long enough to lose its vote (rule M2).
    fn is_dead(&self, id: &RaftId) -> bool {
        if mutated(Mutant::LiveVotersReplaced) {
            return self.is_silent(id, self.timing.replace_after);
        }
        // The timeout scale stretches `dead_after` but not `replace_after`, and a silent node is live until `dead_after`.
        self.is_silent(id, self.timing.replace_after.max(self.timing.dead_after))
    }

    fn is_present(&self, node: &NodeId) -> bool {
        self.members.get(node).is_some_and(Member::is_present)
    }

    /// The failure zone in the node's tags.
    fn zone(&self, node: &NodeId) -> Option<&str> {
        self.members.get(node)?.tags.get(ZONE_TAG)
    }
}

/// The next configuration, if another one is due: one joint change at a time (rule M1).
pub(crate) fn next_change(s: &Situation<'_>) -> Option<MemberChange> {
    let current = match s.raft.voters.as_slice() {
        [current] => current,
        [before, wanted] => return end_joint_change(s, before, wanted),
        _ => return None,
    };
    let admitted = with_newcomers(s, current);
    let next = wanted(s, admitted.clone());
    let is_new = |next: &MemberChange| next.voters != *current || next.members != s.raft.members;
    // An unsafe removal must not block admissions, because a newcomer may make it safe.
    [next, admitted]
        .into_iter()
        .filter(is_new)
        .find(|next| is_safe(s, next) && may_shrink(s, current, next))
}

/// The voters that are leaving and may exit with their votes (rule M5).
pub(crate) fn may_exit_as_voters(s: &Situation<'_>) -> BTreeSet<NodeId> {
    let [current] = s.raft.voters.as_slice() else {
        return BTreeSet::new();
    };
    let departed = current.iter().filter(|id| s.has_departed(id));
    let departed: BTreeSet<NodeId> = departed.map(|id| id.node.clone()).collect();
    if departed.is_empty() || mutated(Mutant::DismissedWithoutQuorum) {
        return departed;
    }
    let stays = |id: &&RaftId| s.is_live(id) && !s.is_leaving_or_left(&id.node);
    let has_quorum = current.iter().filter(stays).count() > current.len() / 2;
    // A change that is due needs a quorum of the current voters, which may depend on the leaving ones.
    match has_quorum && wanted(s, with_newcomers(s, current)).voters == *current {
        true => departed,
        false => BTreeSet::new(),
    }
}

/// The configuration to aim for, whether or not it is safe to propose now.
fn wanted(s: &Situation<'_>, mut next: MemberChange) -> MemberChange {
    dismiss(s, &mut next);
    replace_voters(s, &mut next);
    add_voters(s, &mut next);
    shed_absent_voters(s, &mut next);
    zones::break_tie(s, &mut next);
    let MemberChange { voters, members } = &mut next;
    members.retain(|id, _| voters.contains(id) || !s.has_departed(id));
    next
}

/// Rule M5: leaving voters shrink the group only if some voter stays, and only once it is clear which others leave with them.
/// If all leave, the configuration stays as it is on their disks, and any quorum of them can restart the cluster.
fn may_shrink(s: &Situation<'_>, current: &BTreeSet<RaftId>, next: &MemberChange) -> bool {
    if mutated(Mutant::ShrinksToTheLast) {
        return true;
    }
    let mut dropped = current.difference(&next.voters);
    if next.voters.len() >= current.len()
        // The dropped voters are not leaving: they returned with a new store, for example.
        || !dropped.any(|id| s.is_leaving_or_left(&id.node))
    {
        return true;
    }
    let left_recently = |id: &RaftId| {
        let member = s.members.get(&id.node);
        s.is_leaving_or_left(&id.node)
            && member.is_some_and(|member| s.now < member.since + JOINT_LEAVE_WINDOW)
    };
    next.voters.iter().any(|id| !s.is_leaving_or_left(&id.node))
        && !current.iter().any(left_recently)
}

/// Completes a joint change whose leader is gone, before any other change (rule M1). Moves forwards if a quorum of the new
/// voters is live, otherwise back.
fn end_joint_change(
    s: &Situation<'_>,
    before: &BTreeSet<RaftId>,
    wanted: &BTreeSet<RaftId>,
) -> Option<MemberChange> {
    let to = |voters: &BTreeSet<RaftId>| MemberChange {
        voters: voters.clone(),
        members: s.raft.members.clone(),
    };
    [to(wanted), to(before)]
        .into_iter()
        .find(|next| is_safe(s, next))
}

/// Adds new nodes, and nodes that returned with a new store, as non-voters (rule M0).
fn with_newcomers(s: &Situation<'_>, voters: &BTreeSet<RaftId>) -> MemberChange {
    let mut next = MemberChange {
        voters: voters.clone(),
        members: s.raft.members.clone(),
    };
    for (node, member) in s.members {
        let may_join = member.kind != MemberKind::NonMember && (s.admits)(node);
        if !may_join || !s.is_present(node) || node == s.me {
            continue;
        }
        let id = RaftId {
            node: node.clone(),
            store: member.store,
        };
        for (old, _) in s.raft.named(node).filter(|(old, _)| **old != id) {
            next.members.remove(old);
            next.voters.remove(old);
        }
        next.members.insert(id, member.addr);
    }
    next
}

/// Drops nodes that an operator has removed, and those that are silent for `stale_after` (rules M2, M15).
///
/// A silent node that gossip sees is kept, because it may just have been admitted. Only members are pinged, so dropping a new
/// or long absent node for its silence would keep it silent, and out of the group, for ever.
fn dismiss(s: &Situation<'_>, next: &mut MemberChange) {
    let gone = |id: &RaftId| {
        let is_removed = (s.is_removed)(&id.node);
        let left =
            s.is_leaving_or_left(&id.node) && (is_removed || mutated(Mutant::RestartCostsVote));
        let timeout = match is_removed {
            true => s.timing.dead_after,
            false => s.timing.stale_after,
        };
        let stale = !s.is_present(&id.node) && s.is_silent(id, timeout);
        id.node != *s.me && (left || stale) && !(s.owns)(&id.node)
    };
    next.members.retain(|id, _| !gone(id));
    next.voters.retain(|id| !gone(id));
}

/// Replaces absent voters with promotable nodes (rule M3).
fn replace_voters(s: &Situation<'_>, next: &mut MemberChange) {
    // With a vacancy, replacing a silent voter early costs it nothing: it fills the vacancy when it returns.
    let has_vacancy = next.voters.len() < s.voters;
    if has_vacancy && mutated(Mutant::FreePlaceBeforeDeadVoter) {
        return;
    }
    let is_absent = |id: &RaftId| {
        s.is_dead(id) || s.has_departed(id) || has_vacancy && s.is_silent(id, s.timing.dead_after)
    };
    for absent in longest_absent_first(s, next, is_absent) {
        let Some(id) = promotable(s, next, Some(&absent), false) else {
            return;
        };
        next.voters.remove(&absent);
        next.voters.insert(id);
    }
}

/// Fills vacancies, then spreads the voters over zones (rule M3).
fn add_voters(s: &Situation<'_>, next: &mut MemberChange) {
    // A voter that has not responded to a new leader yet may be dead and need the newcomer as its replacement.
    let all_answer = next.voters.iter().all(|id| s.is_live(id));
    while (all_answer || mutated(Mutant::FreePlaceBeforeDeadVoter))
        && next.voters.len() < s.voters
        && let Some(id) = promotable(s, next, None, false)
    {
        next.voters.insert(id);
    }
    while next.voters.len() >= s.voters
        && let Some((crowded, id)) = spread(s, next)
    {
        next.voters.remove(&crowded);
        next.voters.insert(id);
    }
}

/// Demotes absent voters as far as that lowers the quorum (rule M3a).
fn shed_absent_voters(s: &Situation<'_>, next: &mut MemberChange) {
    if mutated(Mutant::AbsentVotersKept) {
        return;
    }
    let is_live = |id: &&RaftId| s.is_live(id) && !s.has_departed(id);
    let live = next.voters.iter().filter(is_live).count();
    // With an even number of live voters, one more voter does not raise the quorum.
    let ideal = live | 1;
    let is_absent = |id: &RaftId| s.has_departed(id) || ideal >= 3 && s.is_dead(id);
    let absent = longest_absent_first(s, next, is_absent);
    let reachable = (next.voters.len() - absent.len()).max(ideal) | 1;
    if live > reachable / 2 {
        let excess = next.voters.len().saturating_sub(reachable);
        absent.iter().take(excess).for_each(|id| {
            next.voters.remove(id);
        });
    }
}

/// The voters that are absent, those least likely to return first.
fn longest_absent_first(
    s: &Situation<'_>,
    next: &MemberChange,
    is_absent: impl Fn(&RaftId) -> bool,
) -> Vec<RaftId> {
    let absent = next.voters.iter().filter(|id| is_absent(id));
    let mut absent: Vec<RaftId> = absent.cloned().collect();
    absent.sort_by_key(|id| Reverse((s.silent_for)(&id.node)));
    absent
}

/// A node that may become a voter, from the zone with the fewest voters (not counting `without`), then by name. If `zoned`,
/// only nodes with a zone tag qualify.
fn promotable(
    s: &Situation<'_>,
    next: &MemberChange,
    without: Option<&RaftId>,
    zoned: bool,
) -> Option<RaftId> {
    let fit = |id: &&RaftId| {
        let node = &id.node;
        !next.voters.contains(*id)
            && s.kind(node) == MemberKind::Voter
            && s.is_live(id)
            && !s.is_leaving_or_left(node)
            && s.raft.has_caught_up(id)
            && (!zoned || s.zone(node).is_some())
    };
    let voters = |zone: Option<&str>| {
        let staying = next.voters.iter().filter(|&id| Some(id) != without);
        staying.filter(|id| s.zone(&id.node) == zone).count()
    };
    let candidates = next.members.keys().filter(fit);
    candidates
        .min_by_key(|id| voters(s.zone(&id.node)))
        .cloned()
}

/// A voter, and a replacement from a zone with at least two voters fewer. Each exchange evens out the zones, so the process
/// terminates, and the loss of one of three zones costs as few voters as possible.
///
/// Requires every voter to have a zone, because one whose tags have not been pulled yet would seem to have none.
fn spread(s: &Situation<'_>, next: &MemberChange) -> Option<(RaftId, RaftId)> {
    let zones = |id: &RaftId| s.zone(&id.node);
    if !next.voters.iter().all(|id| zones(id).is_some()) {
        return None;
    }
    let voters = |zone: Option<&str>| next.voters.iter().filter(|id| zones(id) == zone).count();
    let id = promotable(s, next, None, true)?;
    let least = voters(zones(&id));
    let crowded = |id: &&RaftId| id.node != *s.me && voters(zones(id)) >= least + 2;
    // From the fullest zone, prefer an unresponsive voter; otherwise take the last by name.
    let crowded = next.voters.iter().filter(crowded);
    let last = crowded.max_by_key(|id| (voters(zones(id)), !s.is_live(id)))?;
    Some((last.clone(), id))
}

/// Rule M2: whether the configuration has a quorum of live voters. An empty one never has.
fn is_safe(s: &Situation<'_>, next: &MemberChange) -> bool {
    if mutated(Mutant::RemovalBelowQuorum) {
        return true;
    }
    let live = next.voters.iter().filter(|id| s.is_live(id)).count();
    live > next.voters.len() / 2
}

#[cfg(test)]
mod tests;
pub(crate) mod zones;
