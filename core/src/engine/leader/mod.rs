//! The leader's state and decisions (rules P1, P4, P5, L1 to L5, M4, M8, M13).
//!
//! [`LeaderState`] exists from an election to the end of the term. The leader is *ready* once its own `LeaderOpened` entry is
//! applied (rule P1), and *active* while a quorum has recently responded to its heartbeats (rule L3). Only an active leader
//! grants leases and changes maps. [`LeaderState::drive`] runs after every input, and `decide` lists the decisions by
//! priority.
//!
//! - `grants`, `followers`: pings with lease grants, and the pongs that respond to them.
//! - `eligible`, `flaps`, `balance`, `reason`: which nodes may own shards, and the next map.
//! - `rollout`, `preparation`: planned moves.
//! - `pending`: bringing a proposal to its commit.
//! - `members`, `raft_members`: the raft configuration.
//! - `shutdown`: the shutdown of a whole cluster.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::Counters;
use super::io::{Output, RaftMembers};
use super::lag::Lags;
use super::log::entry::LogMessage;
use super::log::state::Pending;
use super::membership::Member;
use super::timer::{Alarm, Timer, earliest};
use crate::testing::mutants::{Mutant, mutated};
use crate::types::cordons::Cordons;
use crate::types::ids::{ClusterId, Epoch, Instance, LogIndex, NodeId, ShardId, Term};
use crate::types::orders::Orders;
use crate::types::settings::Settings;
use crate::types::shard_map::ShardMap;
use crate::types::time::Time;
use crate::types::timing::{LeaseSpans, Timing};
use flaps::Flaps;

/// How long a shard is kept away from a node that could not acquire it.
const AVOID_DURATION: Duration = Duration::from_secs(60);

/// Upper bound on a new cluster's epoch base, reached in the year 2220. It keeps every epoch within the 53 bits of a JSON
/// number, however long the cluster lives.
const MAX_EPOCH_BASE: u64 = 7_900_000_000_000_000;

mod balance;
mod eligible;
pub mod flaps;
mod followers;
mod grants;
mod invariants;
mod members;
mod pending;
mod preparation;
pub(super) mod raft_members;
mod reason;
mod rollout;
mod shutdown;

use followers::Follower;
use pending::Pin;

/// The weight of each shard; `None` if all are equal.
pub(super) type Weights = Option<Arc<[u32]>>;

/// A read-only view of the rest of the engine.
pub(super) struct Context<'a> {
    pub(super) now: Time,
    pub(super) settings: &'a Settings,
    pub(super) me: &'a Instance,
    pub(super) cluster: Option<ClusterId>,
    /// Whether this node itself may own shards: it is not leaving.
    pub(super) may_own: bool,
    /// The cluster's protocol version.
    pub(super) version: u8,
    /// The epoch base in the log; 0 if none is set (rule P7).
    pub(super) epochs_after: Epoch,
    /// The wall clock, in nanoseconds since 1970.
    pub(super) wall_nanos: u64,
    /// The cordoned and drained nodes (rule M9).
    pub(super) cordons: &'a Cordons,
    /// The operator's standing orders (rules M14, M15).
    pub(super) orders: &'a Orders,
    /// The flap history (rule M11).
    pub(super) flaps: &'a Flaps,
    pub(super) committed: &'a ShardMap,
    pub(super) pending: Option<&'a Pending>,
    /// The proposal that this node itself has drained for.
    pub(super) own_acked: Option<LogIndex>,
    /// The committed map of which this node itself serves all its shards.
    pub(super) own_served: LogIndex,
    /// Shards that this node itself could not acquire.
    pub(super) own_unacquirable: &'a [ShardId],
    /// Whether this node itself owns shards, or could acquire them at once (rule S8).
    pub(super) own_caught_up: bool,
    pub(super) members: &'a BTreeMap<NodeId, Member>,
    pub(super) raft: &'a RaftMembers,
    /// Collects the earliest time at which a decision could change without any input.
    pub(super) alarm: Alarm,
}

impl Context<'_> {
    /// What gossip knows about this incarnation.
    fn member(&self, instance: &Instance) -> Option<&Member> {
        let member = self.members.get(&instance.node);
        member.filter(|member| member.instance == *instance)
    }

    fn is_slow(&self, instance: &Instance) -> bool {
        self.member(instance).is_some_and(Member::is_slow)
    }

    fn tag(&self, instance: &Instance, name: &str) -> Option<&str> {
        self.member(instance)?.tags.get(name)
    }
}

/// An entry that this leader has proposed and that has not been applied yet.
#[derive(Debug)]
struct InFlight {
    /// When to assume that it is lost, since `Propose` has no response.
    retry_at: Time,
}

/// What a leader learns when its `LeaderOpened` is applied.
#[derive(Debug)]
struct Ready {
    since: Time,
    /// The leader of the previous ready term.
    previous: Option<Instance>,
    /// The longest lease durations of earlier terms (rule L4).
    spans: LeaseSpans,
}

/// A leader's state, from the deciding vote to the end of its term.
#[derive(Debug)]
pub(super) struct LeaderState {
    term: Term,
    /// `t` of rule L4: read after the deciding vote had arrived.
    elected_at: Time,
    /// Set once this leader's own `LeaderOpened` is applied (rule P1).
    ready: Option<Ready>,
    /// The longest lease durations that it may use: those that it has recorded in the log (rule L7).
    logged_limit: LeaseSpans,
    /// The durations for its next `LeaderOpened`.
    next_limit: LeaseSpans,
    /// The durations that it uses now, and since when it has used none longer.
    granting: LeaseSpans,
    granting_since: Time,
    /// The durations that the next leader would wait for, according to the log.
    successor_wait: LeaseSpans,
    /// An `EarlierLeasesLapsed` entry has been proposed and not applied yet.
    expiry_in_flight: bool,
    /// `q` of rule L3.
    quorum_at: Option<Time>,
    /// Responses to heartbeats sent before this time are ignored, because the machine has been suspended since (rule L0).
    quorum_floor: Time,
    /// When the leader may try again to transfer leadership.
    next_transfer_at: Time,
    /// A follower's silence counts from this time at the earliest. Before it, this node was not ready or was suspended.
    awake_since: Time,
    followers: BTreeMap<Instance, Follower>,
    pub(super) lags: Lags,
    excused: BTreeSet<Instance>,
    /// Live incarnations that had not acknowledged the pending proposal at the last decision.
    awaited: BTreeSet<Instance>,
    /// Pongs that reported a change since the last round of pings.
    relevant_pongs: usize,
    next_ping: Time,
    /// Whether it was active when it was last driven (rule L3). An inactive leader is woken by a quorum, not by its ping
    /// timer.
    active: bool,
    /// During a whole-cluster shutdown: until when the leader dismisses the others before it exits itself (rule M13).
    shutdown_notice_until: Option<Time>,
    in_flight: Option<InFlight>,
    /// When the pending proposal of this term was applied here.
    pending_since: Time,
    /// When to act on a difference between the eligible nodes and the map's members (rule M4).
    settle_at: Option<Time>,
    /// The members for which the committed map was found to need no change.
    settled_for: Option<balance::SettledFor>,
    /// `settled_for` may be stale, so the placement must run again.
    reconsider: bool,
    /// The next map, while nodes prepare for it (rule T1).
    preparation: Option<preparation::Preparation>,
    /// How many rounds of lists it has sent to nodes that prepare.
    preparation_rounds: u64,
    /// Set while the eligible nodes have different versions (rule T4).
    rollout: Option<rollout::Rollout>,
    /// Until when owners that are not ready keep their shards, because recently no node worked (rule M12).
    outage_until: Time,
    pins: BTreeMap<ShardId, Pin>,
    /// Incarnations that gain no shards for a while, because they have not drained shards lost earlier (rule P4a).
    benched: BTreeMap<Instance, Pin>,
    avoid: BTreeMap<ShardId, (NodeId, Time)>,
    /// Weights to include in the next map, if any were set.
    weights: Option<Weights>,
    /// The last measured load of each shard (rule M16).
    loads: Option<Arc<[u32]>>,
    /// Nodes that an operator is removing, and when that order expires unless it is repeated.
    removed: BTreeMap<NodeId, Time>,
    /// When to retry clearing the cordons of departed nodes, in case the last proposal was lost.
    next_cordon_cleanup: Time,
    /// When the committed map was applied here, or this leader became ready.
    committed_at: Time,
    /// Since when each voter has lagged, or has announced that it cannot vote (rule M27).
    unfit_since: BTreeMap<NodeId, Time>,
    changing_members: bool,
    /// Voters that are leaving and keep their votes (rule M5).
    may_exit_as_voters: BTreeSet<NodeId>,
    /// When to retry after a rejected configuration change.
    change_members_at: Time,
    /// Whether the counter for a version that is held back by an older member has been incremented in this term.
    holds_version_back: bool,
    /// An input may have changed a decision. Most inputs, hundreds each second, only confirm the known state and skip
    /// `decide`.
    dirty: bool,
    /// When a decision may change without any input, and why.
    next_timer: Option<(Time, Timer)>,
}

impl LeaderState {
    pub(super) fn new(term: Term, now: Time, spans: LeaseSpans) -> Self {
        Self {
            term,
            elected_at: now,
            ready: None,
            logged_limit: spans,
            next_limit: spans,
            granting: spans,
            granting_since: now,
            successor_wait: spans,
            expiry_in_flight: false,
            quorum_at: None,
            quorum_floor: Time::default(),
            next_transfer_at: now,
            awake_since: now,
            followers: BTreeMap::new(),
            lags: Lags::new(now),
            excused: BTreeSet::new(),
            awaited: BTreeSet::new(),
            relevant_pongs: 0,
            next_ping: now,
            active: false,
            shutdown_notice_until: None,
            in_flight: None,
            pending_since: now,
            settle_at: None,
            settled_for: None,
            reconsider: false,
            preparation: None,
            preparation_rounds: 0,
            rollout: None,
            outage_until: Time::default(),
            pins: BTreeMap::new(),
            benched: BTreeMap::new(),
            avoid: BTreeMap::new(),
            weights: None,
            loads: None,
            removed: BTreeMap::new(),
            next_cordon_cleanup: now,
            committed_at: now,
            unfit_since: BTreeMap::new(),
            changing_members: false,
            may_exit_as_voters: BTreeSet::new(),
            change_members_at: now,
            holds_version_back: false,
            dirty: true,
            next_timer: None,
        }
    }

    pub(super) fn term(&self) -> Term {
        self.term
    }

    pub(super) fn is_ready(&self) -> bool {
        self.ready.is_some()
    }

    /// Rule L3: until when this leader may act and serve its own shards; `None` until it is ready and has heard a quorum.
    pub(super) fn active_until(&self, timing: &Timing) -> Option<Time> {
        let mut is_ready = self.is_ready();
        // Deliberate faults.
        is_ready |= mutated(Mutant::ServesBeforeReady) || mutated(Mutant::GrantsBeforeReady);
        if !is_ready {
            return None;
        }
        self.quorum_at
            .map(|q| q + self.lease_durations(timing).leader_bound)
    }

    /// The lease durations to use now: the configured ones, capped by those recorded in the log (rule L7).
    fn lease_durations(&self, timing: &Timing) -> LeaseSpans {
        let wanted = timing.lease_spans();
        if mutated(Mutant::LongerLeasesUnsaid) {
            return wanted;
        }
        wanted.shortest(self.logged_limit)
    }

    /// Returns whether the log already allows these lease durations. If not, schedules an entry that records them.
    pub(super) fn promise(&mut self, spans: LeaseSpans) -> bool {
        let is_logged = self.is_ready() && self.logged_limit.longest(spans) == self.logged_limit;
        if is_logged || mutated(Mutant::LongerLeasesUnsaid) {
            return true;
        }
        self.next_limit = self.next_limit.longest(spans);
        self.dirty = true;
        false
    }

    fn is_active(&self, cx: &Context<'_>) -> bool {
        if mutated(Mutant::GrantWithoutQuorum) {
            return self.is_ready();
        }
        self.active_until(&cx.settings.timing)
            .is_some_and(|until| cx.now < until)
    }

    /// Makes the next [`drive`](Self::drive) re-evaluate all decisions.
    pub(super) fn mark_dirty(&mut self) {
        self.dirty = true;
    }

    /// Whether the committed map needs no change.
    pub(super) fn is_settled(&self) -> bool {
        self.settled_for.is_some() && !self.reconsider && self.in_flight.is_none()
    }

    /// Runs the placement again, even if the eligible nodes are unchanged.
    pub(super) fn reconsider(&mut self) {
        self.reconsider = true;
        self.dirty = true;
    }

    pub(super) fn handle_quorum_ack(&mut self, sent_at: Time) {
        if sent_at >= self.quorum_floor {
            self.quorum_at = self.quorum_at.max(Some(sent_at));
        }
    }

    /// This leader's own `LeaderOpened` was applied: it is ready.
    pub(super) fn handle_opened(
        &mut self,
        cx: &Context<'_>,
        previous: Option<Instance>,
        spans: LeaseSpans,
    ) {
        let now = cx.now;
        self.in_flight = None;
        self.successor_wait = spans;
        if !self.expiry_in_flight {
            self.logged_limit = self.next_limit.shortest(spans);
            // Count the new durations as used, so that they are not declared expired before their first grant.
            self.granting = self.granting.longest(self.logged_limit);
        }
        if self.ready.is_some() {
            // A repeat, because the first was slow or the durations grew. Only the first names the previous leader.
            return;
        }
        self.ready = Some(Ready {
            since: now,
            previous,
            spans,
        });
        self.awake_since = now;
        self.committed_at = now;
        self.next_ping = now;
    }

    pub(super) fn handle_proposed(&mut self, now: Time) {
        self.in_flight = None;
        self.pending_since = now;
        self.settle_at = None;
    }

    pub(super) fn handle_committed(&mut self, now: Time, before: &ShardMap, map: &ShardMap) {
        self.in_flight = None;
        self.committed_at = now;
        self.weights
            .take_if(|weights| weights.as_ref() == map.weights());
        self.excused.clear();
        self.reconsider = true;
        // A shard that has moved starts again with the shortest backoff.
        self.pins
            .retain(|&shard, _| map.epoch(shard) == before.epoch(shard));
        for follower in self.followers.values_mut() {
            follower.barred = follower.barred.filter(|&at| at >= map.index());
        }
    }

    pub(super) fn handle_void(&mut self) {
        self.in_flight = None;
        self.reconsider = true;
    }

    pub(super) fn handle_earlier_leases_expired(&mut self) {
        self.in_flight = None;
        self.expiry_in_flight = false;
        self.successor_wait = self.logged_limit;
    }

    /// The cluster's version or epoch base has been raised.
    pub(super) fn handle_raised(&mut self) {
        self.in_flight = None;
        self.reconsider = true;
    }

    /// A configuration change has completed. A rejected one is retried after a delay, since raft would reject it again now.
    pub(super) fn handle_members_changed(&mut self, now: Time, done: bool, timing: &Timing) {
        self.changing_members = false;
        if !done {
            self.change_members_at = now + timing.election_max;
        }
    }

    /// This process was suspended until now, so the followers' silence proves nothing. Returns whether the leader was active.
    pub(super) fn handle_suspension(&mut self, now: Time) -> bool {
        self.awake_since = now;
        self.active
    }

    /// The machine was suspended: earlier responses prove nothing about a quorum now (rule L0).
    pub(super) fn handle_clock_jump(&mut self, now: Time) {
        self.quorum_at = None;
        self.quorum_floor = now;
        self.awake_since = now;
    }

    /// Whether the leader may try to transfer leadership now.
    pub(super) fn may_transfer_leadership(&self, now: Time) -> bool {
        now >= self.next_transfer_at
    }

    /// A leadership transfer has been requested. If it has no effect, it is retried at `again`.
    pub(super) fn defer_next_transfer(&mut self, again: Time) {
        self.next_transfer_at = again;
    }

    /// Keeps shards away from an owner that could not acquire them.
    fn avoid_owner(&mut self, cx: &Context<'_>, owner: &Instance, shards: &[ShardId]) {
        for &shard in shards {
            if shard.0 < cx.committed.shards() && cx.committed.owner(shard) == Some(owner) {
                let avoided = (owner.node.clone(), cx.now + AVOID_DURATION);
                self.reconsider |= self.avoid.insert(shard, avoided).is_none();
            }
        }
    }

    /// Opens the term, sends the pings that are due, and decides if anything may have changed.
    pub(super) fn drive(
        &mut self,
        cx: &Context<'_>,
        out: &mut VecDeque<Output>,
        counters: &mut Counters,
    ) {
        self.lags.advance(cx.now, cx.raft, &cx.settings.timing);
        if !self.is_ready() {
            if mutated(Mutant::GrantsBeforeReady) && self.next_ping <= cx.now {
                self.next_ping = cx.now + cx.settings.timing.ping;
                self.ping_all(cx, out);
            }
            self.open_term(cx, out);
            self.next_timer = cx.alarm.next();
            return;
        }
        self.record_lease_durations(cx);
        let was_active = self.active;
        self.active = self.is_active(cx);
        self.drive_cluster_shutdown(cx);
        if !self.should_ping() {
            self.next_timer = None;
            return;
        }
        if self.next_ping <= cx.now {
            // Aligned with raft's heartbeats (rule L8).
            self.next_ping = cx.now.next_multiple_of(cx.settings.timing.ping);
            self.ping_all(cx, out);
            self.relevant_pongs = 0;
            // Catches whatever changes with time alone, above all a follower's silence.
            self.dirty = true;
        }
        if !self.active {
            self.next_timer = None;
            return;
        }
        let is_due = self.next_timer.is_some_and(|(at, _)| at <= cx.now);
        if !std::mem::take(&mut self.dirty) && was_active && !is_due {
            return;
        }
        self.decide(cx, out, counters);
        self.next_timer = cx.alarm.next();
    }

    /// Evaluates all decisions. At most one entry of the `match` below is in flight at a time, and its arms are in order of
    /// priority.
    fn decide(&mut self, cx: &Context<'_>, out: &mut VecDeque<Output>, counters: &mut Counters) {
        self.drive_members(cx, out);
        self.clear_cordons(cx, out);
        self.avoid_owner(cx, cx.me, cx.own_unacquirable);
        self.expire(cx);
        self.track_outage(cx);
        if let Some(in_flight) = &self.in_flight {
            if cx.now < in_flight.retry_at {
                return cx.alarm.set(in_flight.retry_at, Timer::ProposalRetry);
            }
            self.in_flight = None;
        }
        match cx.pending {
            _ if self.propose_longer_leases(cx, out) => {}
            _ if self.raise_version(cx, out, counters) => {}
            _ if self.begin_epochs(cx, out) => {}
            _ if self.expire_earlier_leases(cx, out) => {}
            // P5: acknowledgements given to another leader do not count here.
            Some(pending) if pending.term != self.term => self.propose(cx, "a new leader", out),
            Some(pending) => self.drive_pending(cx, pending, out, counters),
            None => self.drive_idle(cx, out, counters),
        }
    }

    /// Rule P1: each term opens with an entry that names its leader; once that is applied the leader is ready.
    fn open_term(&mut self, cx: &Context<'_>, out: &mut VecDeque<Output>) {
        if self
            .in_flight
            .as_ref()
            .is_none_or(|entry| entry.retry_at <= cx.now)
        {
            self.propose_leader_opened(cx, out);
            // After a leadership transfer, raft rejects writes until a first heartbeat is acknowledged. Nothing is served
            // until this entry is applied and a duplicate is harmless, so retry quickly.
            let retry_at = cx.now + cx.settings.timing.heartbeat;
            self.in_flight = Some(InFlight { retry_at });
        }
        let retry_at = self.in_flight.as_ref().map(|entry| entry.retry_at);
        cx.alarm.set(retry_at, Timer::ProposalRetry);
    }

    fn propose_leader_opened(&mut self, cx: &Context<'_>, out: &mut VecDeque<Output>) {
        let (leader, spans) = (cx.me.clone(), self.next_limit);
        self.send(cx, LogMessage::LeaderOpened { leader, spans }, out);
    }

    /// Rule L7: records longer lease durations in the log before they are used. Returns whether it proposed an entry.
    fn propose_longer_leases(&mut self, cx: &Context<'_>, out: &mut VecDeque<Output>) -> bool {
        let is_longer = self.logged_limit.longest(self.next_limit) != self.logged_limit;
        // An entry with shorter durations must not be appended after one with longer durations.
        let proposes = is_longer && !self.expiry_in_flight;
        if proposes {
            self.propose_leader_opened(cx, out);
        }
        proposes
    }

    /// Makes the next [`drive`](Self::drive) ping all nodes.
    pub(super) fn ping_now(&mut self) {
        self.next_ping = Time::default();
    }

    pub(super) fn next_timer(&self) -> Option<(Time, Timer)> {
        let ping = self.should_ping().then_some((self.next_ping, Timer::Ping));
        earliest([ping, self.next_timer])
    }

    /// An inactive leader pings only to dismiss the other nodes during a whole-cluster shutdown.
    fn should_ping(&self) -> bool {
        self.active || self.shutdown_notice_until.is_some()
    }

    fn record_lease_durations(&mut self, cx: &Context<'_>) {
        let current = self.lease_durations(&cx.settings.timing);
        if current.longest(self.granting) != current {
            self.granting_since = cx.now;
        }
        self.granting = current;
    }

    /// Rule L4a: once all longer leases have expired, this leader's and its predecessors', records that later leaders need
    /// not wait for them. Returns whether it proposed an entry.
    fn expire_earlier_leases(&mut self, cx: &Context<'_>, out: &mut VecDeque<Output>) -> bool {
        // Proposed only once: see `propose_longer_leases`. If the entry is lost, the next leader merely waits longer.
        if self.expiry_in_flight || self.granting.longest(self.successor_wait) == self.granting {
            return false;
        }
        let longest = self.successor_wait.leader_bound + self.successor_wait.lease;
        let since = self.elected_at.max(self.granting_since);
        let expires_at = since + cx.settings.timing.starred(longest);
        if cx.now < expires_at && !mutated(Mutant::LapsedAtOnce) {
            cx.alarm.set(expires_at, Timer::EarlierLeasesExpiry);
            return false;
        }
        let (spans, term) = (self.granting, self.term);
        (self.logged_limit, self.next_limit) = (spans, spans);
        self.expiry_in_flight = true;
        self.send(cx, LogMessage::EarlierLeasesLapsed { spans, term }, out);
        true
    }

    /// Proposes raising the cluster to the newest version that all members support. Returns whether it proposed an entry.
    ///
    /// The version rises nowhere else, and no entry of a later version than the cluster's may be proposed.
    fn raise_version(
        &mut self,
        cx: &Context<'_>,
        out: &mut VecDeque<Output>,
        counters: &mut Counters,
    ) -> bool {
        let wanted = cx.settings.versions.newest;
        if wanted <= cx.version {
            return false;
        }
        let supported = supported_by_all(cx);
        let mut version = wanted.min(supported);
        if mutated(Mutant::VersionRaisedEarly) {
            version = wanted;
        }
        if version < wanted && !std::mem::replace(&mut self.holds_version_back, true) {
            counters.add("versions held back until all members speak them");
        }
        if version <= cx.version {
            return false;
        }
        self.send(cx, LogMessage::VersionRaised { version }, out);
        true
    }

    /// Rule P7: before the first map, sets the epoch base above every epoch that an earlier cluster of this name can have
    /// issued. Returns whether it proposed an entry.
    fn begin_epochs(&mut self, cx: &Context<'_>, out: &mut VecDeque<Output>) -> bool {
        let message = LogMessage::EpochsBegin {
            after: epochs_after(cx),
        };
        let is_new = cx.committed.shards() == 0 && cx.pending.is_none();
        if !is_new
            || cx.epochs_after > Epoch(0)
            || cx.version < message.version()
            || mutated(Mutant::EpochsBeginAnew)
        {
            return false;
        }
        self.send(cx, message, out);
        true
    }

    fn send(&mut self, cx: &Context<'_>, message: LogMessage, out: &mut VecDeque<Output>) {
        let retry_at = cx.now + cx.settings.timing.election_max;
        self.in_flight = Some(InFlight { retry_at });
        cx.alarm.set(retry_at, Timer::ProposalRetry);
        out.push_back(Output::Propose {
            term: self.term,
            message,
        });
    }
}

/// The epoch base: microseconds since 1970 on the clock that is furthest ahead, this node's or the one behind any member's
/// boot id. No log grows by an entry each microsecond, so a later cluster starts above this one's epochs.
fn epochs_after(cx: &Context<'_>) -> Epoch {
    let boots = cx.members.values().map(|member| member.instance.boot.0);
    let micros = boots.chain([cx.wall_nanos]).map(|nanos| nanos / 1_000);
    // Ignore a clock that is centuries ahead.
    let plausible = micros.filter(|&micros| micros < MAX_EPOCH_BASE);
    Epoch(plausible.max().unwrap_or(0).max(1))
}

/// The newest version that every raft member and shard owner supports, according to gossip. Members that are down count too,
/// because they may return. An unknown node counts as the oldest version, except before the first map: it serves nothing yet,
/// and waiting for it would make epochs start at 1 (rule P7).
fn supported_by_all(cx: &Context<'_>) -> u8 {
    let raft = cx.raft.members.keys().map(|id| &id.node);
    let pending = cx.pending.map(|pending| pending.map.members());
    let maps = [Some(cx.committed.members()), pending];
    let owners = maps.into_iter().flatten().flatten();
    let is_new = cx.committed.shards() == 0 && cx.pending.is_none();
    let unknown = if is_new {
        cx.settings.versions.newest
    } else {
        cx.settings.versions.oldest
    };
    let supported = |node: &NodeId| {
        let member = cx.members.get(node);
        member.map_or(unknown, |member| member.versions.newest)
    };
    raft.chain(owners.map(|member| &member.instance.node))
        .map(supported)
        .min()
        .unwrap_or(cx.settings.versions.oldest)
}

fn is_in_map(map: &ShardMap, node: &NodeId) -> bool {
    map.member(node).is_some()
}
