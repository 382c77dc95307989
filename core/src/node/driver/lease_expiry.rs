//! Logs each expiry of this node's lease, with its most likely cause and the remedy.

use std::fmt;
use std::time::Duration;

use crate::engine::{Engine, Input, Message};
use crate::node::Node;
use crate::types::events::{MemberState, Role};
use crate::types::ids::NodeId;
use crate::types::time::Time;

/// Minimum interval between two warnings. The next warning reports how many were suppressed.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Why a lease was not renewed.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Cause {
    /// The driver woke this much too late.
    Stalled(Duration),
    /// Fewer than a majority of the voters are alive, according to gossip.
    NoQuorum {
        alive: usize,
        voters: usize,
    },
    /// This node leads, but its heartbeats were not acknowledged in time.
    HeartbeatsUnanswered,
    /// Nothing came from the last known leader.
    LeaderSilent(NodeId),
    /// The leader's pings arrive, but do not renew the lease.
    NoGrant(NodeId),
    NoLeader,
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const LONGER: &str = "give all nodes a longer --failover (`Timing::with_failover`)";
        match self {
            Self::Stalled(delay) => write!(
                f,
                "this process was paused or starved of CPU for {} ms. Check its CPU limit, swapping and blocking calls; to ride \
                 out such pauses, {LONGER}",
                delay.as_millis()
            ),
            Self::NoQuorum { alive, voters } => write!(
                f,
                "there is no quorum: this node reaches {alive} of {voters} voters. Start the missing nodes, or repair the network"
            ),
            Self::HeartbeatsUnanswered => write!(
                f,
                "this node leads, but no quorum acknowledged its heartbeats in time. Check the other voters and the network; if they \
                 are only slow, {LONGER}"
            ),
            Self::LeaderSilent(leader) => write!(
                f,
                "the leader {leader} is unreachable, and no other has taken over yet. Check that node and the network to it; if \
                 it was only paused, {LONGER}"
            ),
            Self::NoGrant(leader) => write!(
                f,
                "the leader {leader} is heard but renews no lease: it lacks a quorum, does not hear this node, or this node's log \
                 is behind. Run `funk status` on both; if they are only slow, {LONGER}"
            ),
            Self::NoLeader => write!(
                f,
                "no leader was elected in time. Check the voters and the network; if they are only slow, {LONGER}"
            ),
        }
    }
}

/// The driver's observations that can explain an expiry.
#[derive(Default)]
pub(super) struct LeaseExpiries {
    /// When the driver's timer is due.
    due: Option<Time>,
    /// When the longest recent delay of the driver ended, and its length.
    stall: (Time, Duration),
    /// Sender and time of the last ping.
    ping: Option<(NodeId, Time)>,
    /// Whether this node was the leader when its lease was last seen valid.
    has_led: bool,
    /// Generation of the last lease whose expiry was noticed. There is no lease of generation 0.
    expired: u64,
    next_warning: Time,
    suppressed: u64,
}

impl LeaseExpiries {
    pub(super) fn sleeps_until(&mut self, due: Option<Time>) {
        self.due = due;
    }

    pub(super) fn observe(&mut self, now: Time, input: &Input) {
        if let Input::Message { from, message } = input
            && matches!(message, Message::Ping(_) | Message::PacedPing(..))
        {
            self.ping = Some((from.instance.node.clone(), now));
        }
    }

    /// Logs a new expiry. Must be called whenever the driver wakes, before the engine can renew the lease.
    pub(super) fn check(&mut self, node: &Node, engine: &Engine) {
        let (now, lease) = (node.environment.now(), engine.lease());
        let late = self.due.map_or(Duration::ZERO, |due| now.since(due));
        let is_stale = now.since(self.stall.0) > engine.config().settings.timing.lease;
        if is_stale || late >= self.stall.1 {
            self.stall = (now, late);
        }
        if now < lease.until {
            self.has_led = engine.role() == Role::Leader;
            return;
        }
        if std::mem::replace(&mut self.expired, lease.generation) == lease.generation {
            return;
        }
        node.counters.add("leases expired");
        if now < self.next_warning {
            self.suppressed += 1;
            return;
        }
        self.next_warning = now + LOG_INTERVAL;
        let (cause, suppressed) = (
            self.cause(now, engine),
            std::mem::take(&mut self.suppressed),
        );
        tracing::warn!(
            node = %node.instance, suppressed,
            "the lease expired, so requests on this node's shards are interrupted until it is renewed: {cause}"
        );
    }

    fn cause(&self, now: Time, engine: &Engine) -> Cause {
        let timing = &engine.config().settings.timing;
        // A leader's own lease is much shorter than those that it grants.
        let length = match self.has_led {
            true => timing.leader_bound,
            false => timing.lease,
        };
        let (ended, stall) = self.stall;
        if now.since(ended) <= length && stall >= length / 3 {
            return Cause::Stalled(stall);
        }
        let is_alive = |voter: &&NodeId| {
            let member = engine.members().get(*voter);
            member.is_some_and(|member| member.state == MemberState::Alive)
        };
        let voters = engine.voters();
        let (alive, voters) = (voters.iter().filter(is_alive).count(), voters.len());
        if voters > 0 && alive * 2 <= voters {
            return Cause::NoQuorum { alive, voters };
        }
        match &self.ping {
            _ if self.has_led => Cause::HeartbeatsUnanswered,
            Some((leader, at)) if now.since(*at) < timing.dead_after => {
                Cause::NoGrant(leader.clone())
            }
            Some((leader, _)) => Cause::LeaderSilent(leader.clone()),
            None => Cause::NoLeader,
        }
    }
}
