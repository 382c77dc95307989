//! What a leader knows of the other nodes from their pongs.

use std::collections::VecDeque;
use std::time::Duration;

use super::{Context, LeaderState};
use crate::engine::io::Output;
use crate::engine::message::Pong;
use crate::types::ids::{BootId, Instance, LogIndex, NodeId};
use crate::types::time::Time;
use crate::types::timing::Timing;

/// A decision looks at every node, and after a new map every node has news. So between two rounds of pings the leader acts at once on
/// no more pongs than take this many looks; the others wait for the next round. In a cluster of a dozen nodes none ever does.
const MAX_URGENT_NODE_VISITS: usize = 1_024;

/// One run of another node, as the leader knows it in this term.
#[derive(Debug, Default)]
pub(super) struct Follower {
    /// When the last pong came.
    pub(super) heard: Option<Time>,
    /// Newest stamp on its clock, and when that pong came here.
    pub(super) stamp: Option<(Time, Time)>,
    /// When all that it was granted has certainly lapsed (rule L2): the pong that was echoed, and the lease of that time.
    pub(super) lease_expires_at: Option<Time>,
    /// How long answers take it (rule L7).
    pub(super) slowness: Duration,
    /// Latest proposal it has applied, and since when this is known.
    pub(super) applied: (LogIndex, Time),
    /// Latest proposal it acknowledged in this term.
    pub(super) acked: Option<LogIndex>,
    /// Latest map in force of which it served all that it owns.
    pub(super) served: LogIndex,
    /// No grants until a map newer than this is in force (rule L5).
    pub(super) barred: Option<LogIndex>,
}

impl LeaderState {
    /// The runs of a node that have answered in this term, oldest first, and when each did last.
    pub(super) fn heard_incarnations(&self, node: &NodeId) -> impl Iterator<Item = (BootId, Time)> {
        let oldest = Instance {
            node: node.clone(),
            boot: BootId(0),
        };
        let incarnations = self.followers.range(oldest..);
        let incarnations = incarnations.take_while(move |(instance, _)| instance.node == *node);
        incarnations.filter_map(|(instance, follower)| Some((instance.boot, follower.heard?)))
    }

    /// When any run of the node answered last.
    pub(super) fn last_heard(&self, node: &NodeId) -> Option<Time> {
        self.heard_incarnations(node).map(|(_, heard)| heard).max()
    }

    /// Whether the node answered a ping lately.
    pub(in crate::engine) fn answers(&self, node: &NodeId, now: Time, timing: &Timing) -> bool {
        self.last_heard(node)
            .is_some_and(|heard| now < heard + timing.dead_after)
    }

    /// How long answers take the slowest of those that answer.
    pub(in crate::engine) fn slowest(&self, now: Time, dead_after: Duration) -> Duration {
        let answers = |follower: &&Follower| follower.heard.is_some_and(|at| now < at + dead_after);
        let followers = self.followers.values().filter(answers);
        let slowness = followers.map(|follower| follower.slowness);
        slowness.max().unwrap_or_default()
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
        let was_silent = follower
            .heard
            .is_none_or(|heard| cx.now >= heard + cx.settings.timing.dead_after);
        follower.heard = Some(cx.now);
        if follower.stamp.is_none_or(|(stamp, _)| stamp < pong.stamp) {
            follower.stamp = Some((pong.stamp, cx.now));
        }
        if follower.applied.0 < pong.applied {
            follower.applied = (pong.applied, cx.now);
        }
        follower.served = follower.served.max(pong.served);
        // An acknowledgement counts in the term of the leader that it was given to (rule P5).
        if pong.term == self.term {
            follower.acked = follower.acked.max(pong.acked);
        }
        if was_silent || before != progress(follower) || !pong.unacquirable.is_empty() {
            self.relevant_pongs += 1;
            // The shards of a hand-over are not served until the last acknowledgement is acted on.
            let has_acked = follower.acked == cx.pending.map(|pending| pending.map.index());
            let is_last = has_acked && self.awaited.remove(from) && self.awaited.is_empty();
            let urgent = (MAX_URGENT_NODE_VISITS / cx.members.len().max(1)).max(1);
            self.dirty |= is_last || self.relevant_pongs <= urgent;
        }
        follower.slowness = slowness;
        let first = follower.lease_expires_at.is_none() && follower.barred.is_none();
        self.avoid_owner(cx, from, &pong.unacquirable);
        if first && self.is_active(cx) {
            // Its first lease in this term: every millisecond until it is granted is unserved time.
            self.ping(cx, &from.node, from.clone(), out);
        }
    }
}
