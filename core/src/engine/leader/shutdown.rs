//! Whole-cluster shutdown (rule M13): the leader commits an empty map, dismisses all other nodes, and exits last.

use std::collections::BTreeSet;
use std::time::Duration;

use super::balance::SettledFor;
use super::{Context, LeaderState};
use crate::types::events::MemberState;
use crate::types::ids::{MemberKind, NodeId};
use crate::types::time::Time;

impl LeaderState {
    /// Whether this node and every other node that could own shards or vote are leaving.
    pub(super) fn all_are_leaving(&self, cx: &Context<'_>) -> bool {
        !cx.may_own && !others(cx).into_iter().any(|node| self.stays(cx, node))
    }

    /// Whether the node stays, according to gossip. One that gossip does not know or shows as failed stays while it responds
    /// to pings.
    fn stays(&self, cx: &Context<'_>, node: &NodeId) -> bool {
        let instance = self.newest_incarnation(cx, node);
        let member = cx
            .members
            .get(node)
            .filter(|member| member.instance == instance);
        match member.map(|member| member.state) {
            Some(MemberState::Alive | MemberState::Suspect) => true,
            Some(MemberState::Leaving | MemberState::Left) => false,
            Some(MemberState::Failed) | None => self.is_alive(cx, &instance),
        }
    }

    /// Whether the committed map is final: all nodes are leaving and no shard is left to release. (As in any hand-over, the
    /// leader waits `drain_timeout` for an owner that does not drain.)
    fn all_may_exit(&self, cx: &Context<'_>) -> bool {
        let settled_for = self.settled_for.as_ref();
        let is_last = settled_for.is_some_and(SettledFor::is_empty);
        is_last && cx.pending.is_none() && self.all_are_leaving(cx)
    }

    /// Starts or cancels the notice period, in which several pings dismiss the other nodes before this one exits.
    pub(super) fn drive_cluster_shutdown(&mut self, cx: &Context<'_>) {
        if !self.all_may_exit(cx) {
            self.shutdown_notice_until = None;
            return;
        }
        let is_alone = others(cx).is_empty();
        let duration = if is_alone {
            Duration::ZERO
        } else {
            cx.settings.timing.dead_after
        };
        self.shutdown_notice_until.get_or_insert(cx.now + duration);
    }

    pub(in crate::engine) fn is_shutdown_notice_over(&self, now: Time) -> bool {
        self.shutdown_notice_until.is_some_and(|until| until <= now)
    }
}

/// All other nodes that could own shards or vote.
fn others<'a>(cx: &Context<'a>) -> BTreeSet<&'a NodeId> {
    let gossip = cx.members.iter();
    let gossip = gossip.filter(|(_, member)| member.kind != MemberKind::NonMember);
    let raft = cx.raft.members.keys().map(|id| &id.node);
    let all = gossip.map(|(node, _)| node).chain(raft);
    all.filter(|node| **node != cx.me.node).collect()
}
