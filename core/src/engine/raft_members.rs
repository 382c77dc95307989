//! The raft configuration that should be (rules M0 to M3): a pure function of what the leader knows.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::io::{MemberChange, RaftMembers};
use super::membership::{Member, MemberState, ZONE_TAG};
use crate::ids::{Instance, MemberKind, NodeId, RaftId};
use crate::mutants::{Mutant, mutated};
use crate::time::Time;
use crate::timing::Timing;

/// Nodes that say within so much of each other that they leave may be told to go together: whoever stops a whole cluster
/// tells them one after the other.
const TOGETHER: Duration = Duration::from_secs(1);

/// What the leader knows.
pub(super) struct Situation<'a> {
    pub(super) now: Time,
    pub(super) me: &'a NodeId,
    pub(super) raft: &'a RaftMembers,
    pub(super) members: &'a BTreeMap<NodeId, Member>,
    pub(super) timing: &'a Timing,
    /// How many voters to keep.
    pub(super) voters: usize,
    /// For how long a node has not answered pings.
    pub(super) silent_for: &'a dyn Fn(&NodeId) -> Duration,
    /// Whether a run has answered pings lately, in this term.
    pub(super) answers: &'a dyn Fn(&Instance) -> bool,
    /// Whether a map in force or pending names the node.
    pub(super) owns: &'a dyn Fn(&NodeId) -> bool,
    /// Whether the node may be in the group (rule M15).
    pub(super) admits: &'a dyn Fn(&NodeId) -> bool,
    /// Whether an operator says that the node will not come back (rule M15).
    pub(super) is_removed: &'a dyn Fn(&NodeId) -> bool,
}

impl Situation<'_> {
    fn kind(&self, node: &NodeId) -> MemberKind {
        self.members
            .get(node)
            .map_or(MemberKind::NonVoter, |member| member.kind)
    }

    /// Whether the run that holds *this store* answers: a name that lost its store cannot vote as what it was
    /// (rule M0). A run that was not heard in this term yet counts as dead here: to wait costs nothing.
    fn is_live(&self, id: &RaftId) -> bool {
        let holds = |member: &Member| member.store == id.store && (self.answers)(&member.instance);
        id.node == *self.me || self.members.get(&id.node).is_some_and(holds)
    }

    fn is_going(&self, node: &NodeId) -> bool {
        let going =
            |member: &Member| matches!(member.state, MemberState::Leaving | MemberState::Left);
        self.members.get(node).is_some_and(going)
    }

    fn is_present(&self, node: &NodeId) -> bool {
        let present =
            |member: &Member| matches!(member.state, MemberState::Alive | MemberState::Suspect);
        self.members.get(node).is_some_and(present)
    }

    /// What fails together with the node, as it says itself.
    fn zone(&self, node: &NodeId) -> Option<&str> {
        self.members.get(node)?.tags.get(ZONE_TAG)
    }
}

/// The next configuration, if another one is due: one joint change at a time (rule M1).
pub(super) fn next_change(s: &Situation<'_>) -> Option<MemberChange> {
    let current = match s.raft.voters.as_slice() {
        [current] => current,
        [before, wanted] => return end_joint_change(s, before, wanted),
        _ => return None,
    };
    let mut next = MemberChange {
        voters: current.clone(),
        members: s.raft.members.clone(),
    };
    admit(s, &mut next);
    let admitted = next.clone();
    dismiss(s, &mut next);
    choose_voters(s, &mut next);
    let is_new = |next: &MemberChange| next.voters != *current || next.members != s.raft.members;
    // Who cannot be dismissed safely keeps nobody out: with a newcomer it may become safe.
    [next, admitted]
        .into_iter()
        .filter(is_new)
        .find(|next| is_safe(s, next) && may_shrink(s, current, next))
}

/// The group shrinks by voters that leave only if a voter stays, and only when it is clear who leaves with them (rule M5).
/// A group of which all leave stays as it is, on all their disks, and decides again when most of them are back.
fn may_shrink(s: &Situation<'_>, current: &BTreeSet<RaftId>, next: &MemberChange) -> bool {
    let mut dropped = current.difference(&next.voters);
    if next.voters.len() >= current.len()
        // The others were only replaced: they came back with a new store.
        || !dropped.any(|id| s.is_going(&id.node))
        || mutated(Mutant::ShrinksToTheLast)
    {
        return true;
    }
    let said_so_lately = |id: &RaftId| {
        let member = s.members.get(&id.node);
        s.is_going(&id.node) && member.is_some_and(|member| s.now < member.since + TOGETHER)
    };
    next.voters.iter().any(|id| !s.is_going(&id.node))
        && !current.difference(&next.voters).any(said_so_lately)
}

/// The leader that began this joint change is gone: it is brought to an end before anything else (rule M1),
/// forwards if the voters that were wanted are there, else back.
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

/// New nodes, and names that came back with a new store: as non-voters (rule M0).
fn admit(s: &Situation<'_>, next: &mut MemberChange) {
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
}

/// Nodes that left and own nothing any more, and those that are silent for `stale_after` (rules M2, M5).
///
/// Not those that gossip sees: they would have been admitted just now. Only members are pinged, so one that was
/// not, because it was new or had been away for long, would stay silent, and outside, for ever.
fn dismiss(s: &Situation<'_>, next: &mut MemberChange) {
    let gone = |id: &RaftId| {
        let left = s.is_going(&id.node);
        let patience = match (s.is_removed)(&id.node) {
            true => s.timing.dead_after,
            false => s.timing.stale_after,
        };
        let stale = !s.is_present(&id.node) && (s.silent_for)(&id.node) >= patience;
        id.node != *s.me && (left || stale) && !(s.owns)(&id.node)
    };
    next.members.retain(|id, _| !gone(id));
    next.voters.retain(|id| !gone(id));
}

/// Keeps as many voters as asked for, spread over zones: dead ones are replaced, free places filled (rule M3).
fn choose_voters(s: &Situation<'_>, next: &mut MemberChange) {
    // The pace stretches `dead_after` alone, and until then a silent node counts as live (rule M2).
    let patience = match mutated(Mutant::LiveVotersReplaced) {
        true => s.timing.replace_after,
        false => s.timing.replace_after.max(s.timing.dead_after),
    };
    let is_dead = |id: &&RaftId| id.node != *s.me && (s.silent_for)(&id.node) >= patience;
    while next.voters.len() < s.voters {
        let Some(id) = promotable(s, next, None, false) else {
            break;
        };
        next.voters.insert(id);
    }
    let dead: Vec<RaftId> = next.voters.iter().filter(is_dead).cloned().collect();
    for dead in dead {
        let Some(id) = promotable(s, next, Some(&dead), false) else {
            return;
        };
        next.voters.remove(&dead);
        next.voters.insert(id);
    }
    while next.voters.len() >= s.voters
        && let Some((crowded, id)) = spread(s, next)
    {
        next.voters.remove(&crowded);
        next.voters.insert(id);
    }
}

/// A node that may become a voter, of the zone that has the fewest of them, `without` this one; then by name. If
/// `zoned`, only one that says its zone.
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
            && !s.is_going(node)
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

/// A voter to be replaced by a node of a zone that has at least two voters fewer. Each such exchange makes zones more
/// alike, so it ends, and the loss of one zone of three takes no more voters than it must.
///
/// Only if each voter says its zone: one whose tags are still on their way would seem to be in none.
fn spread(s: &Situation<'_>, next: &MemberChange) -> Option<(RaftId, RaftId)> {
    let zones = |id: &RaftId| s.zone(&id.node);
    if !next.voters.iter().all(|id| zones(id).is_some()) {
        return None;
    }
    let voters = |zone: Option<&str>| next.voters.iter().filter(|id| zones(id) == zone).count();
    let id = promotable(s, next, None, true)?;
    let least = voters(zones(&id));
    let crowded = |id: &&RaftId| id.node != *s.me && voters(zones(id)) >= least + 2;
    // Of the fullest zone one that does not answer, if there is one; else the last by name.
    let crowded = next.voters.iter().filter(crowded);
    let last = crowded.max_by_key(|id| (voters(zones(id)), !s.is_live(id)))?;
    Some((last.clone(), id))
}

/// Never fewer live voters than a quorum (rule M2), and never none.
fn is_safe(s: &Situation<'_>, next: &MemberChange) -> bool {
    if mutated(Mutant::RemovalBelowQuorum) {
        return true;
    }
    let live = next.voters.iter().filter(|id| s.is_live(id)).count();
    live > next.voters.len() / 2
}

#[cfg(test)]
mod tests;
