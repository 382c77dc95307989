//! The leader's view of the other nodes, built from their pongs.

use std::collections::VecDeque;
use std::time::Duration;

use super::{Context, LeaderState};
use crate::engine::io::Output;
use crate::engine::message::Pong;
use crate::types::ids::{BootId, Instance, LogIndex, NodeId};
use crate::types::time::Time;
use crate::types::timing::Timing;

/// Bounds the work that pongs trigger between two rounds of pings. Each decision visits every node, and after a new map every
/// node reports progress. Pongs beyond this budget wait for the next round, which never happens with a dozen nodes.
const MAX_URGENT_NODE_VISITS: usize = 1_024;

/// What the leader has learnt in this term about one incarnation of another node.
#[derive(Debug, Default)]
pub(super) struct Follower {
    /// When its last pong arrived.
    pub(super) heard: Option<Time>,
    /// It was silent when `dead_after` grew, and has not responded since (rule L7).
    pub(super) stays_silent: bool,
    /// Its newest stamp, on its own clock, and when that pong arrived, on the leader's.
    pub(super) stamp: Option<(Time, Time)>,
    /// When all its grants have certainly expired (rule L2): the arrival of an echoed pong plus `L*`.
    pub(super) lease_expires_at: Option<Time>,
    /// The response latency that it reports (rule L7).
    pub(super) slowness: Duration,
    /// The latest proposal that it has applied, and when the leader learnt that.
    pub(super) applied: (LogIndex, Time),
    /// Latest proposal it acknowledged in this term.
    pub(super) acked: Option<LogIndex>,
    /// The latest committed map of which it has served all its shards.
    pub(super) served: LogIndex,
    /// It gets no grants until a map newer than this one is committed (rule L5).
    pub(super) barred: Option<LogIndex>,
}

impl Follower {
    /// Whether it has responded to a ping within `dead_after`, and was not silent before that grew.
    pub(super) fn responds(&self, now: Time, dead_after: Duration) -> bool {
        !self.stays_silent && self.heard.is_some_and(|heard| now < heard + dead_after)
    }
}

impl LeaderState {
    /// The incarnations of a node, oldest first.
    fn incarnations(&self, node: &NodeId) -> impl Iterator<Item = (&Instance, &Follower)> {
        let oldest = Instance {
            node: node.clone(),
            boot: BootId(0),
        };
        let incarnations = self.followers.range(oldest..);
        incarnations.take_while(move |(instance, _)| instance.node == *node)
    }

    /// Those that have responded in this term, with the time of their last pong.
    pub(super) fn heard_incarnations(&self, node: &NodeId) -> impl Iterator<Item = (BootId, Time)> {
        self.incarnations(node)
            .filter_map(|(instance, follower)| Some((instance.boot, follower.heard?)))
    }

    /// When this incarnation last responded in this term.
    pub(in crate::engine) fn heard(&self, instance: &Instance) -> Option<Time> {
        self.followers.get(instance)?.heard
    }

    /// When any incarnation of the node last responded.
    pub(super) fn last_heard(&self, node: &NodeId) -> Option<Time> {
        self.heard_incarnations(node).map(|(_, heard)| heard).max()
    }

    /// Whether the node has responded to a ping within `dead_after`.
    pub(in crate::engine) fn answers(&self, node: &NodeId, now: Time, timing: &Timing) -> bool {
        self.incarnations(node)
            .any(|(_, follower)| follower.responds(now, timing.dead_after))
    }

    /// Whether a store of this node has every entry that is due (rule M24).
    pub(super) fn keeps_up(&self, cx: &Context<'_>, node: &NodeId) -> bool {
        let mut stores = cx.raft.named(node);
        stores.any(|(id, _)| self.lags.keeps_up(cx.raft, id))
    }

    /// The latencies that the responsive followers report.
    pub(in crate::engine) fn latencies(
        &self,
        now: Time,
        dead_after: Duration,
    ) -> impl Iterator<Item = (Duration, &NodeId)> {
        self.followers
            .iter()
            .filter(move |(_, follower)| follower.responds(now, dead_after))
            .map(|(instance, follower)| (follower.slowness, &instance.node))
    }

    /// Rule L7: `dead_after` is about to grow. That must not revive a dead node, which would then get a longer lease.
    pub(in crate::engine) fn keep_silence(&mut self, now: Time, dead_after: Duration) {
        for follower in self.followers.values_mut() {
            let since = follower.heard.unwrap_or_default().max(self.awake_since);
            follower.stays_silent |= now >= since + dead_after;
        }
    }

    pub(in crate::engine) fn handle_pong(
        &mut self,
        cx: &Context<'_>,
        from: &Instance,
        (pong, slowness): (&Pong, Duration),
        out: &mut VecDeque<Output>,
    ) {
        let follower = self.followers.entry(from.clone()).or_default();
        let progress = |f: &Follower| (f.applied.0, f.acked, f.served);
        let before = progress(follower);
        let was_silent = !follower.responds(cx.now, cx.settings.timing.dead_after);
        follower.stays_silent = false;
        follower.heard = Some(cx.now);
        if follower.stamp.is_none_or(|(stamp, _)| stamp < pong.stamp) {
            follower.stamp = Some((pong.stamp, cx.now));
        }
        if follower.applied.0 < pong.applied {
            follower.applied = (pong.applied, cx.now);
        }
        follower.served = follower.served.max(pong.served);
        // An acknowledgement counts only in the term in which it was given (rule P5).
        if pong.term == self.term {
            follower.acked = follower.acked.max(pong.acked);
        }
        if was_silent || before != progress(follower) || !pong.unacquirable.is_empty() {
            self.relevant_pongs += 1;
            // The last acknowledgement is always handled at once: the moving shards are unserved until then.
            let has_acked = follower.acked == cx.pending.map(|pending| pending.map.index());
            let is_last = has_acked && self.awaited.remove(from) && self.awaited.is_empty();
            let urgent = (MAX_URGENT_NODE_VISITS / cx.members.len().max(1)).max(1);
            self.dirty |= is_last || self.relevant_pongs <= urgent;
        }
        follower.slowness = slowness;
        let first = follower.lease_expires_at.is_none() && follower.barred.is_none();
        self.avoid_owner(cx, from, &pong.unacquirable);
        if first && self.is_active(cx) {
            // Grant its first lease of this term immediately: it may be unable to serve until then.
            self.ping(cx, &from.node, from.clone(), out);
        }
    }
}
