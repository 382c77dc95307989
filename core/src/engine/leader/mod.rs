//! What a leader does: pings and grants in `grants`, pongs in `followers`, excuses in `pending`, the next map in `balance`, the raft group in
//! `members`, the end of a cluster that all leave in `farewell` (rules P1, P4, P5, L1 to L5, M4, M8, M13).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::Counters;
use super::io::{Output, RaftMembers};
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

/// Epochs of a new cluster begin before this one, in the year 2220: then all of them fit into the 53 bits of a number in JSON,
/// however long the cluster lives.
const MAX_EPOCH_BASE: u64 = 7_900_000_000_000_000;

mod balance;
mod eligible;
pub mod flaps;
mod followers;
mod grants;
mod members;
mod pending;
pub(super) mod raft_members;
mod reason;
mod shutdown;

use followers::Follower;
use pending::Pin;

/// Weights of the shards, or `None`: all weigh the same.
pub(super) type Weights = Option<Arc<[u32]>>;

/// What the rest of the engine knows, read-only.
pub(super) struct Context<'a> {
    pub(super) now: Time,
    pub(super) settings: &'a Settings,
    pub(super) me: &'a Instance,
    pub(super) cluster: Option<ClusterId>,
    /// Whether this node itself may own shards: it is not leaving.
    pub(super) may_own: bool,
    /// The version that the cluster has reached.
    pub(super) version: u8,
    /// From where the log counts epochs; 0: it has not said so.
    pub(super) epochs_after: Epoch,
    /// The wall clock, in nanoseconds since 1970.
    pub(super) wall_nanos: u64,
    /// Nodes that the operator keeps shards from (rule M9).
    pub(super) cordons: &'a Cordons,
    /// What operators have ordered (rules M14, M15).
    pub(super) orders: &'a Orders,
    /// Who came and went too often (rule M11).
    pub(super) flaps: &'a Flaps,
    pub(super) committed: &'a ShardMap,
    pub(super) pending: Option<&'a Pending>,
    /// The proposal that this node itself has drained for.
    pub(super) own_acked: Option<LogIndex>,
    /// The map of which this node itself serves all that it owns.
    pub(super) own_served: LogIndex,
    /// Shards that this node itself could not acquire.
    pub(super) own_unacquirable: &'a [ShardId],
    /// Whether this node itself owns shards, or could acquire them at once (rule S8).
    pub(super) own_caught_up: bool,
    pub(super) members: &'a BTreeMap<NodeId, Member>,
    pub(super) raft: &'a RaftMembers,
    /// When the answer to something that was asked may be another one.
    pub(super) alarm: Alarm,
}

/// An entry of this leader that is on its way through the log.
#[derive(Debug)]
struct InFlight {
    /// When to think it lost: `Propose` is fire-and-observe.
    retry_at: Time,
}

/// What a leader learns when its term opens.
#[derive(Debug)]
struct Ready {
    since: Time,
    /// Who led the last ready term before.
    previous: Option<Instance>,
    /// For how long leases of earlier terms may go on (rule L4).
    spans: LeaseSpans,
}

/// A leader's state, from the deciding vote to the end of its term.
#[derive(Debug)]
pub(super) struct LeaderState {
    term: Term,
    /// `t` of rule L4: read after the deciding vote had arrived.
    elected_at: Time,
    /// Once this leader's own `LeaderOpened` was applied (rule P1).
    ready: Option<Ready>,
    /// The longest times that it may promise: those that the log says (rule L7).
    logged_limit: LeaseSpans,
    /// What its next `LeaderOpened` says.
    next_limit: LeaseSpans,
    /// What it promises at present, and since when it has promised no more than that.
    granting: LeaseSpans,
    granting_since: Time,
    /// For how long the next leader would wait, by the log.
    successor_wait: LeaseSpans,
    /// It said that longer leases have lapsed, and that has not been applied yet.
    expiry_in_flight: bool,
    /// `q` of rule L3.
    quorum_at: Option<Time>,
    /// Answers to heartbeats sent before this do not count: the clocks parted meanwhile (rule L0).
    quorum_floor: Time,
    /// When a leader that leaves may offer leadership to another node again.
    next_transfer_at: Time,
    /// Silence is counted from here at the earliest: until then this node itself did not run.
    awake_since: Time,
    followers: BTreeMap<Instance, Follower>,
    excused: BTreeSet<Instance>,
    /// Live runs whose acknowledgement of the pending proposal was missing at the last decision.
    awaited: BTreeSet<Instance>,
    /// Since the last round of pings.
    relevant_pongs: usize,
    next_ping: Time,
    /// Whether it acted when it was last driven (rule L3): otherwise only a quorum's answer wakes it, not a ping.
    active: bool,
    /// All may go: the others are told until then, when this node goes itself (rule M13).
    shutdown_notice_until: Option<Time>,
    in_flight: Option<InFlight>,
    /// When the pending proposal of this term was applied here.
    pending_since: Time,
    /// Members wanted other than those of the map: when to act on it (rule M4).
    settle_at: Option<Time>,
    /// The members for which the committed map was found to need no change.
    settled_for: Option<balance::SettledFor>,
    /// Something changed that may make `settled_for` untrue: look at the map again.
    reconsider: bool,
    pins: BTreeMap<ShardId, Pin>,
    /// Runs that gain nothing for a while, because they still hold on to what they lost before (rule P4).
    benched: BTreeMap<Instance, Pin>,
    avoid: BTreeMap<ShardId, (NodeId, Time)>,
    /// Weights that the next map brings, if it is to bring any.
    weights: Option<Weights>,
    /// How much work each shard makes, as measured last (rule M16).
    loads: Option<Arc<[u32]>>,
    /// Dead nodes that an operator removes, and until when that counts: whoever ordered it orders it again.
    removed: BTreeMap<NodeId, Time>,
    /// When cordons of nodes that are gone may be taken away again: the last time it may have been in vain.
    next_cordon_cleanup: Time,
    /// When the map in force was applied here, or this leader became ready.
    committed_at: Time,
    changing_members: bool,
    /// Voters that are leaving and keep their votes (rule M5).
    may_exit_as_voters: BTreeSet<NodeId>,
    /// When a configuration change may be tried again: the last one was refused.
    change_members_at: Time,
    /// It speaks a newer version than some member, which was counted.
    holds_version_back: bool,
    /// Something came that may change what is to be done. Most of what a leader hears, hundreds of times a second, are
    /// answers that only say that all is as it was: for those nothing is thought over.
    dirty: bool,
    /// When waiting alone changes what is to be done, and why.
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
            pins: BTreeMap::new(),
            benched: BTreeMap::new(),
            avoid: BTreeMap::new(),
            weights: None,
            loads: None,
            removed: BTreeMap::new(),
            next_cordon_cleanup: now,
            committed_at: now,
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

    /// Rule L3: until when this leader may act and serve its own shards; `None` before it is ready.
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

    /// What this leader promises at present.
    fn lease_durations(&self, timing: &Timing) -> LeaseSpans {
        let wanted = timing.lease_spans();
        if mutated(Mutant::LongerLeasesUnsaid) {
            return wanted;
        }
        wanted.shortest(self.logged_limit)
    }

    /// Whether it may promise these times. If not, the log is to say so soon.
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

    /// What is to be done is thought over with the next [`drive`](Self::drive).
    pub(super) fn mark_dirty(&mut self) {
        self.dirty = true;
    }

    /// Whether the map in force was found to need no change.
    pub(super) fn is_settled(&self) -> bool {
        self.settled_for.is_some() && !self.reconsider && self.in_flight.is_none()
    }

    /// Looks at the map again, though it was right for the nodes that there are.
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
            // About to be given: it does not count as run out before it was.
            self.granting = self.granting.longest(self.logged_limit);
        }
        if self.ready.is_some() {
            // Sent again, because the first was slow or longer times are promised: the first says who led before.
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
        // A shard that moved after all begins anew with the shortest back-off.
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

    /// The cluster has reached another version, or epochs begin elsewhere.
    pub(super) fn handle_raised(&mut self) {
        self.in_flight = None;
        self.reconsider = true;
    }

    /// A configuration change ended. One that was refused is not tried again at once: raft would refuse it again.
    pub(super) fn handle_members_changed(&mut self, now: Time, done: bool, timing: &Timing) {
        self.changing_members = false;
        if !done {
            self.change_members_at = now + timing.election_max;
        }
    }

    /// The machine stood still until now: what others did not say meanwhile proves nothing. Answers whether it
    /// should have acted.
    pub(super) fn handle_suspension(&mut self, now: Time) -> bool {
        self.awake_since = now;
        self.active
    }

    /// The machine slept: what was heard before proves nothing about a quorum now (rule L0).
    pub(super) fn handle_clock_jump(&mut self, now: Time) {
        self.quorum_at = None;
        self.quorum_floor = now;
        self.awake_since = now;
    }

    /// Whether a leader that leaves may (again) try to hand leadership on.
    pub(super) fn may_transfer_leadership(&self, now: Time) -> bool {
        self.is_ready() && now >= self.next_transfer_at
    }

    /// Leadership was offered to another node; if nothing comes of it, it is offered again at this time.
    pub(super) fn defer_next_transfer(&mut self, again: Time) {
        self.next_transfer_at = again;
    }

    /// Shards that their owner could not acquire go to another node.
    fn avoid_owner(&mut self, cx: &Context<'_>, owner: &Instance, shards: &[ShardId]) {
        for &shard in shards {
            if shard.0 < cx.committed.shards() && cx.committed.owner(shard) == Some(owner) {
                let avoided = (owner.node.clone(), cx.now + AVOID_DURATION);
                self.reconsider |= self.avoid.insert(shard, avoided).is_none();
            }
        }
    }

    /// All that follows from the state as it is now.
    pub(super) fn drive(
        &mut self,
        cx: &Context<'_>,
        out: &mut VecDeque<Output>,
        counters: &mut Counters,
    ) {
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
            // Raft's heartbeats keep the same beat (rule L8).
            self.next_ping = cx.now.next_multiple_of(cx.settings.timing.ping);
            self.ping_all(cx, out);
            self.relevant_pongs = 0;
            // What time alone changes, silence above all, is seen now at the latest.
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

    /// Thinks everything over.
    fn decide(&mut self, cx: &Context<'_>, out: &mut VecDeque<Output>, counters: &mut Counters) {
        self.drive_members(cx, out);
        self.clear_cordons(cx, out);
        self.avoid_owner(cx, cx.me, cx.own_unacquirable);
        self.expire(cx);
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
            None => self.drive_idle(cx, out),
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
            // Raft refuses a new leader's writes until a first heartbeat is answered, if leadership was handed to
            // it. Nobody is served until this entry is applied, and two of it do no harm: it is repeated soon.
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

    /// Rule L7: longer times stand in the log before they are promised. Whether that is under way.
    fn propose_longer_leases(&mut self, cx: &Context<'_>, out: &mut VecDeque<Output>) -> bool {
        let is_longer = self.logged_limit.longest(self.next_limit) != self.logged_limit;
        // An entry that says less must not come behind the one that says more.
        let proposes = is_longer && !self.expiry_in_flight;
        if proposes {
            self.propose_leader_opened(cx, out);
        }
        proposes
    }

    /// Pings all with the next [`drive`](Self::drive).
    pub(super) fn ping_now(&mut self) {
        self.next_ping = Time::default();
    }

    pub(super) fn next_timer(&self) -> Option<(Time, Timer)> {
        let ping = self.should_ping().then_some((self.next_ping, Timer::Ping));
        earliest([ping, self.next_timer])
    }

    /// Without a quorum only those are pinged that are to be told that they may go.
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

    /// Once all longer leases have run out, those of earlier leaders and this one's own, later leaders need not wait for them
    /// any more: says so in the log. Whether it did.
    fn expire_earlier_leases(&mut self, cx: &Context<'_>, out: &mut VecDeque<Output>) -> bool {
        // Said once only: see `propose_longer_leases`. Should it be lost, the next leader waits longer.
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

    /// Proposes that the cluster reaches the newest version that all speak; whether it did.
    ///
    /// This is the only place where the version rises, and nothing of a later one is ever proposed: see `send`.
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

    /// Rule P7: before there is any map, tokens are set to begin behind all that earlier clusters of this name can have given.
    /// Whether that is under way.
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

/// Microseconds since 1970, by the clock that is furthest ahead: this node's, or any that a node has named its run by. No log
/// grows by an entry each microsecond, so that a later cluster begins behind this one.
fn epochs_after(cx: &Context<'_>) -> Epoch {
    let boots = cx.members.values().map(|member| member.instance.boot.0);
    let micros = boots.chain([cx.wall_nanos]).map(|nanos| nanos / 1_000);
    // A clock that is centuries ahead says nothing.
    let plausible = micros.filter(|&micros| micros < MAX_EPOCH_BASE);
    Epoch(plausible.max().unwrap_or(0).max(1))
}

/// The newest version that every raft member and every owner of shards speaks, as far as gossip knows them: one that it
/// does not know may be of any release. Members that are down count like the others, for they may come back. Before there is a
/// map one that is not known holds nobody up: its tokens would begin with 1 (rule P7), and it serves nobody yet.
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
