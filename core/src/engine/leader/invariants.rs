//! The leader's invariants, and the conditions of what it sends and proposes. See `engine::invariants`.

use std::collections::VecDeque;

use super::{Context, LeaderState, is_in_map};
use crate::engine::io::Output;
use crate::engine::log::entry::LogMessage;
use crate::engine::message::{Grant, Message, Ping};
use crate::testing::mutants::checks_invariants;
use crate::types::ids::{Instance, LogIndex, NodeId};

impl LeaderState {
    /// Asserts the leader's state after a step, and that it justifies the step's outputs, which begin at `first`.
    pub(in crate::engine) fn check_step(
        &self,
        cx: &Context<'_>,
        outputs: &VecDeque<Output>,
        first: usize,
    ) {
        if !checks_invariants() {
            return;
        }
        self.check_state(cx);
        for output in outputs.range(first..) {
            match output {
                Output::Send {
                    to,
                    message: Message::Ping(ping, _),
                } => self.check_ping(cx, to.node.as_ref().expect("a ping names its node"), ping),
                Output::Propose { term, message } => {
                    assert_eq!(*term, self.term, "P1: an entry for another term");
                    self.check_entry(cx, message);
                }
                Output::ChangeMembers(change) => {
                    assert!(
                        self.is_active(cx) && self.changing_members,
                        "M1: the configuration changes without an active leader that waits for it"
                    );
                    let mut voters = change.voters.iter();
                    assert!(
                        voters.len() > 0 && voters.all(|id| change.members.contains_key(id)),
                        "M1: a configuration has no voter, or one that is no member: {change:?}"
                    );
                }
                _ => {}
            }
        }
    }

    fn check_state(&self, cx: &Context<'_>) {
        assert!(
            self.is_ready() || (!self.active && self.excused.is_empty()),
            "P1: the leader acts before its term is opened"
        );
        assert!(
            self.quorum_at.is_none_or(|at| at >= self.quorum_floor),
            "L0: a quorum from before a suspension counts"
        );
        assert!(
            self.expiry_in_flight
                || self.logged_limit.longest(self.successor_wait) == self.successor_wait,
            "L7: the leader may grant leases that its successor would not wait for"
        );
        for instance in &self.excused {
            let follower = self.followers.get(instance);
            assert!(
                follower.is_some_and(|follower| follower.barred.is_some())
                    && self.lease_expires_at(cx, instance) <= cx.now,
                "L5: {instance} is excused, but may have or get a lease"
            );
        }
    }

    fn check_ping(&self, cx: &Context<'_>, node: &NodeId, ping: &Ping) {
        assert!(
            self.is_ready() && ping.term == self.term,
            "P1: a ping of a term that this leader has not opened"
        );
        let owns =
            || is_in_map(cx.committed, node) || cx.pending.is_some_and(|p| is_in_map(&p.map, node));
        assert!(
            !(ping.dismissed && owns()),
            "M5: {node} is dismissed while a map names it"
        );
        if let Some(grant) = &ping.grant {
            let (node, boot) = (node.clone(), ping.boot);
            self.check_grant(cx, &Instance { node, boot }, grant);
        }
    }

    fn check_grant(&self, cx: &Context<'_>, to: &Instance, grant: &Grant) {
        assert!(self.is_active(cx), "L3: an inactive leader grants a lease");
        assert_eq!(
            grant.map,
            cx.committed.index(),
            "L1: a grant names another map than the committed one"
        );
        assert!(
            grant.lease <= self.logged_limit.lease,
            "L7: a grant is longer than the log allows"
        );
        let stamp = self.followers.get(to).and_then(|follower| follower.stamp);
        assert!(
            stamp.is_some_and(|(stamp, received)| stamp == grant.stamp
                && received + grant.lease <= self.lease_expires_at(cx, to)),
            "L2: the leader would not wait for the lease that it grants to {to}"
        );
    }

    fn check_entry(&self, cx: &Context<'_>, message: &LogMessage) {
        assert!(
            self.is_active(cx) || matches!(message, LogMessage::LeaderOpened { .. }),
            "P1, L3: an inactive leader proposes {message:?}"
        );
        assert!(
            message.version() <= cx.version || matches!(message, LogMessage::VersionRaised { .. }),
            "V1: a member may be unable to read {message:?}"
        );
        match message {
            LogMessage::ProposedShardMap { base, .. } => assert_eq!(
                *base,
                cx.committed.index(),
                "P2: a proposal is based on another map than the committed one"
            ),
            LogMessage::ShardMapCommitted { map, .. } => self.check_commit(cx, *map),
            _ => {}
        }
    }

    fn check_commit(&self, cx: &Context<'_>, map: LogIndex) {
        let pending = cx
            .pending
            .filter(|pending| pending.map.index() == map && pending.term == self.term)
            .expect("P5: only the pending proposal of the leader's own term is committed");
        for instance in pending.ack_set.iter() {
            let acked = match instance == cx.me {
                true => cx.own_acked,
                false => self.followers.get(instance).and_then(|f| f.acked),
            };
            let member = pending.map.member(&instance.node);
            let is_named = member.is_some_and(|member| member.instance == *instance);
            assert!(
                acked == Some(map) || (self.excused.contains(instance) && !is_named),
                "I4: map {map} is committed although {instance} has neither acknowledged it nor is excused and left out"
            );
        }
    }
}
