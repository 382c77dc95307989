//! Logs each expiry of this node's lease, with its most likely cause and the remedy. Repeated lapses are a condition.

use std::collections::VecDeque;
use std::time::Duration;

use crate::engine::failover::Failover;
use crate::engine::{Engine, Input, Message};
use crate::node::Node;
use crate::types::conditions::Effect;
use crate::types::events::{MemberState, Role};
use crate::types::ids::NodeId;
use crate::types::time::Time;
use crate::types::timing::MAX_FAILOVER;

/// Minimum interval between two warnings. The next warning reports how many were suppressed.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// So many lapses within the window are the condition `leases`.
const REPEATED_LAPSES: usize = 3;
const LAPSE_WINDOW: Duration = Duration::from_secs(600);
/// Every lease outlasts a pause of this fraction of the failover time.
const FAILOVER_PER_PAUSE: u32 = 4;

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

impl Cause {
    /// The cause and the remedy, for a lease that has not been renewed for this long.
    fn describe(&self, unrenewed: Duration) -> String {
        let longer = remedy(unrenewed);
        match self {
            Self::Stalled(delay) => format!(
                "this process was paused or starved of CPU for {} ms. Check its CPU limit, swapping and blocking calls; to ride \
                 out such pauses, {longer}",
                delay.as_millis()
            ),
            Self::NoQuorum { alive, voters } => format!(
                "there is no quorum: this node reaches {alive} of {voters} voters. Start the missing nodes, or repair the network"
            ),
            Self::HeartbeatsUnanswered => format!(
                "this node leads, but no quorum acknowledged its heartbeats in time. Check the other voters and the network; if they \
                 are only slow, {longer}"
            ),
            Self::LeaderSilent(leader) => format!(
                "the leader {leader} is unreachable, and no other has taken over yet. Check that node and the network to it; if \
                 it was only paused, {longer}"
            ),
            Self::NoGrant(leader) => format!(
                "the leader {leader} is heard but renews no lease: it lacks a quorum, does not hear this node, or this node's log \
                 is behind. Run `funk status` on both; if they are only slow, {longer}"
            ),
            Self::NoLeader => format!(
                "no leader was elected in time. Check the voters and the network; if they are only slow, {longer}"
            ),
        }
    }
}

/// The setting with which every lease outlasts this time without a renewal.
fn remedy(unrenewed: Duration) -> String {
    let failover = (unrenewed * FAILOVER_PER_PAUSE).min(MAX_FAILOVER);
    let seconds = failover.as_millis().div_ceil(1_000);
    format!("give all nodes `--failover {seconds}` (`Timing::with_failover`)")
}

/// Logs a change of the failover time.
pub(super) fn log_failover(node: &Node, before: &Failover, now: &Failover) {
    match now.warning() {
        _ if before == now => {}
        Some(warning) => tracing::warn!(node = %node.instance, "{warning}"),
        None if before.time.is_zero() || before.time == now.time => {}
        None => tracing::info!(
            node = %node.instance,
            "a failover now takes about {:.2} s, because {}", now.time.as_secs_f64(), now.cause
        ),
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
    /// While the lease is expired: about when it was last renewed.
    renewed_at: Option<Time>,
    /// The latest lapses: when each ended, and how long the lease had not been renewed.
    lapses: VecDeque<(Time, Duration)>,
    next_warning: Time,
    suppressed: u64,
}

impl LeaseExpiries {
    pub(super) fn sleeps_until(&mut self, due: Option<Time>) {
        self.due = due;
    }

    pub(super) fn observe(&mut self, now: Time, input: &Input) {
        if let Input::Message { from, message } = input
            && matches!(message, Message::Ping(..))
        {
            self.ping = Some((from.instance.node.clone(), now));
        }
    }

    /// Logs a new expiry. Must be called whenever the driver wakes, before the engine can renew the lease.
    pub(super) fn check(&mut self, node: &Node, engine: &Engine) {
        let (now, lease) = (node.environment.now(), engine.lease());
        let late = self.due.map_or(Duration::ZERO, |due| now.since(due));
        node.progress.record_delay(now, late);
        let is_stale = now.since(self.stall.0) > engine.config().settings.timing.lease;
        if is_stale || late >= self.stall.1 {
            self.stall = (now, late);
        }
        self.track_lapses(node, now, now < lease.until);
        if now < lease.until {
            self.has_led = engine.role() == Role::Leader;
            return;
        }
        if std::mem::replace(&mut self.expired, lease.generation) == lease.generation {
            return;
        }
        node.counters.add("leases expired");
        let renewed_at = lease.until - self.lease_length(engine);
        self.renewed_at = Some(renewed_at);
        if now < self.next_warning {
            self.suppressed += 1;
            return;
        }
        self.next_warning = now + LOG_INTERVAL;
        let (cause, suppressed) = (
            self.cause(now, engine).describe(now.since(renewed_at)),
            std::mem::take(&mut self.suppressed),
        );
        tracing::warn!(
            node = %node.instance, suppressed,
            "the lease expired, so requests on this node's shards wait or fail until it is renewed: {cause}"
        );
    }

    /// Sets and clears the condition `leases`.
    fn track_lapses(&mut self, node: &Node, now: Time, is_valid: bool) {
        let is_old = |(ended, _): &mut (Time, Duration)| now.since(*ended) > LAPSE_WINDOW;
        let has_aged = self.lapses.pop_front_if(is_old).is_some();
        let unrenewed = self
            .renewed_at
            .take_if(|_| is_valid)
            .map(|at| now.since(at));
        // No setting outlasts a longer time. That is an outage.
        match unrenewed.filter(|&time| time <= MAX_FAILOVER / FAILOVER_PER_PAUSE) {
            Some(unrenewed) => self.lapses.push_back((now, unrenewed)),
            None if has_aged => {}
            None => return,
        }
        if self.lapses.len() > REPEATED_LAPSES {
            self.lapses.pop_front();
        }
        let longest = self.lapses.iter().map(|(_, unrenewed)| *unrenewed).max();
        let longest = longest.filter(|_| self.lapses.len() == REPEATED_LAPSES);
        let reason = longest.map(|longest| {
            format!(
                "the lease has expired at least {REPEATED_LAPSES} times in {} minutes, after up to {} ms without a renewal. Check \
                 the CPU limits of the nodes and the network, or {}",
                LAPSE_WINDOW.as_secs() / 60,
                longest.as_millis(),
                remedy(longest)
            )
        });
        node.set_condition("leases", Effect::Warning, reason);
    }

    /// A leader's own lease is shorter than those that it grants.
    fn lease_length(&self, engine: &Engine) -> Duration {
        match self.has_led {
            true => engine.config().settings.timing.leader_bound,
            false => engine.failover().time,
        }
    }

    fn cause(&self, now: Time, engine: &Engine) -> Cause {
        let (timing, length) = (&engine.config().settings.timing, self.lease_length(engine));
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
