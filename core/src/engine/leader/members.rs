//! Proposing changes of the raft configuration, cordons and orders (rules M0 to M3, M9, M27).

use std::collections::VecDeque;
use std::time::Duration;

use super::{Context, LeaderState, is_in_map, raft_members};
use crate::engine::io::Output;
use crate::engine::log::entry::LogMessage;
use crate::engine::membership::Member;
use crate::engine::timer::Timer;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::collect::CollectMap;
use crate::types::cordons::Cordon;
use crate::types::ids::{Instance, NodeId, RaftId};

/// How long an order to remove a node stays valid unless it is repeated.
const REMOVAL_ORDER_TTL: Duration = Duration::from_secs(5);

impl LeaderState {
    /// Rule M9: proposes a cordon. The caller repeats the request until it sees the entry applied.
    pub(in crate::engine) fn handle_cordon(
        &mut self,
        cx: &Context<'_>,
        node: NodeId,
        cordon: Option<Cordon>,
        out: &mut VecDeque<Output>,
    ) {
        if self.is_active(cx) && cx.cordons.get(&node).copied() != cordon {
            let message = LogMessage::NodeCordoned { node, cordon };
            out.push_back(Output::Propose {
                term: self.term,
                message,
            });
        }
    }

    /// Rules M14 and M15: proposes an order. The caller repeats it until it is applied.
    pub(in crate::engine) fn propose_order(
        &mut self,
        cx: &Context<'_>,
        message: LogMessage,
        out: &mut VecDeque<Output>,
    ) {
        if self.is_active(cx) {
            out.push_back(Output::Propose {
                term: self.term,
                message,
            });
        }
    }

    /// Rule M15: records that an operator removes the node, so that the leader need not wait for it to return.
    pub(in crate::engine) fn handle_removal(&mut self, cx: &Context<'_>, node: NodeId) {
        self.removed.retain(|_, until| cx.now < *until);
        self.removed.insert(node, cx.now + REMOVAL_ORDER_TTL);
    }

    pub(in crate::engine) fn has_removed(&self, node: &NodeId) -> bool {
        self.removed.contains_key(node)
    }

    /// Clears the cordons of nodes that have left or were forgotten, so that they start uncordoned if they return.
    pub(super) fn clear_cordons(&mut self, cx: &Context<'_>, out: &mut VecDeque<Output>) {
        let in_raft = |node: &NodeId| cx.raft.has(node);
        if cx.cordons.is_empty() || cx.now < self.next_cordon_cleanup || !in_raft(&cx.me.node) {
            return;
        }
        let is_there = |node: &NodeId| cx.members.get(node).is_some_and(Member::is_present);
        let gone =
            |node: &&NodeId| !in_raft(node) && !is_there(node) && !is_in_map(cx.committed, node);
        let gone: Vec<NodeId> = cx.cordons.keys().filter(gone).cloned().collect();
        for node in gone {
            self.next_cordon_cleanup = cx.now + cx.settings.timing.election_max;
            self.handle_cordon(cx, node, None, out);
        }
    }

    /// Rule M27: notes since when each voter has been of no use to a quorum.
    fn track_unfit_voters(&mut self, cx: &Context<'_>) {
        let timing = &cx.settings.timing;
        let is_unfit = |id: &&RaftId| {
            let lags = self.lags.lags(cx.now, cx.raft, id, timing)
                && !mutated(Mutant::LaggingVoterKeepsVote);
            id.node != cx.me.node
                && (lags || cx.members.get(&id.node).is_some_and(|it| !it.can_vote()))
        };
        let since = |id: &RaftId| {
            let since = self.unfit_since.get(&id.node).copied();
            (id.node.clone(), since.unwrap_or(cx.now))
        };
        let voters = cx.raft.voters.iter().flatten();
        self.unfit_since = voters.filter(is_unfit).map(since).collect_map();
    }

    pub(super) fn drive_members(&mut self, cx: &Context<'_>, out: &mut VecDeque<Output>) {
        self.track_unfit_voters(cx);
        self.may_exit_as_voters.clear();
        if self.changing_members {
            return;
        }
        if cx.now < self.change_members_at {
            return cx
                .alarm
                .set(self.change_members_at, Timer::MemberChangeRetry);
        }
        let Some(ready_at) = self.ready.as_ref().map(|ready| ready.since) else {
            return;
        };
        let silent_for = |node: &NodeId| {
            if *node == cx.me.node {
                return Duration::ZERO;
            }
            let heard = self.last_heard(node);
            let silence = cx.now.since(
                heard
                    .unwrap_or_default()
                    .max(ready_at)
                    .max(self.awake_since),
            );
            // Rule M27: it responds to pings, but is replaced like a dead voter.
            let timing = &cx.settings.timing;
            let unfit_for = self.unfit_since.get(node).map(|&at| cx.now.since(at));
            let timeout = timing.replace_after.max(timing.dead_after);
            let unfit_for = unfit_for.filter(|&unfit_for| unfit_for >= timeout);
            silence.max(unfit_for.unwrap_or_default())
        };
        let owns = |node: &NodeId| {
            is_in_map(cx.committed, node) || cx.pending.is_some_and(|p| is_in_map(&p.map, node))
        };
        let answers = |instance: &Instance| {
            let follower = self.followers.get(instance);
            follower.is_some_and(|f| f.responds(cx.now, cx.settings.timing.dead_after))
                && cx.member(instance).is_none_or(Member::can_vote)
                && (self.keeps_up(cx, &instance.node)
                    || mutated(Mutant::DismissedBesideLag)
                    || mutated(Mutant::PromotedBeforeFirstAck))
        };
        let admits = |node: &NodeId| {
            let is_known = || cx.raft.has(node);
            cx.settings.admits_all || cx.orders.admitted.contains(node) || is_known()
        };
        let is_removed = |node: &NodeId| {
            let until = self.removed.get(node);
            until.is_some_and(|until| cx.now < *until)
        };
        let situation = raft_members::Situation {
            now: cx.now,
            me: &cx.me.node,
            raft: cx.raft,
            members: cx.members,
            timing: &cx.settings.timing,
            voters: cx.settings.voters,
            silent_for: &silent_for,
            answers: &answers,
            owns: &owns,
            admits: &admits,
            is_removed: &is_removed,
        };
        match raft_members::next_change(&situation) {
            Some(change) => {
                self.changing_members = true;
                out.push_back(Output::ChangeMembers(change));
            }
            None => self.may_exit_as_voters = raft_members::may_exit_as_voters(&situation),
        }
    }

    /// Whether a change of the raft configuration is in flight.
    pub(in crate::engine) fn is_changing_members(&self) -> bool {
        self.changing_members
    }
}
