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
const AVOID_FOR: Duration = Duration::from_secs(60);

/// Epochs of a new cluster begin before this one, in the year 2220: then all of them fit into the 53 bits of a number in JSON,
/// however long the cluster lives.
const LAST_EPOCHS_BEGIN: u64 = 7_900_000_000_000_000;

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
pub(super) struct Leading {
    term: Term,
    /// `t` of rule L4: read after the deciding vote had arrived.
    elected_at: Time,
    /// Once this leader's own `LeaderOpened` was applied (rule P1).
    ready: Option<Ready>,
    /// The longest times that it may promise: those that the log says (rule L7).
    promised: LeaseSpans,
    /// What its next `LeaderOpened` says.
    to_promise: LeaseSpans,
    /// What it promises at present, and since when it has promised no more than that.
    given: LeaseSpans,
    given_since: Time,
    /// For how long the next leader would wait, by the log.
    said: LeaseSpans,
    /// It said that longer leases have lapsed, and that has not been applied yet.
    outlives: bool,
    /// `q` of rule L3.
    quorum_at: Option<Time>,
    /// Answers to heartbeats sent before this do not count: the clocks parted meanwhile (rule L0).
    quorum_floor: Time,
    /// When a leader that leaves may offer leadership to another node again.
    hand_on_at: Time,
    /// Silence is counted from here at the earliest: until then this node itself did not run.
    awake_since: Time,
    followers: BTreeMap<Instance, Follower>,
    excused: BTreeSet<Instance>,
    /// Live runs whose acknowledgement of the pending proposal was missing at the last decision.
    awaited: BTreeSet<Instance>,
    /// Since the last round of pings.
    pongs_with_news: usize,
    next_ping: Time,
    /// Whether it acted when it was last driven (rule L3): otherwise only a quorum's answer wakes it, not a ping.
    acting: bool,
    /// All may go: the others are told until then, when this node goes itself (rule M13).
    sees_off_until: Option<Time>,
    in_flight: Option<InFlight>,
    /// When the pending proposal of this term was applied here.
    pending_since: Time,
    /// Members wanted other than those of the map: when to act on it (rule M4).
    settle_at: Option<Time>,
    /// The members for which the committed map was found to need no change.
    right_for: Option<balance::RightFor>,
    /// Something changed that may make `right_for` untrue: look at the map again.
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
    next_clearing: Time,
    /// When the map in force was applied here, or this leader became ready.
    in_force_since: Time,
    changing_members: bool,
    /// Voters that are leaving and keep their votes (rule M5).
    may_exit_as_voters: BTreeSet<NodeId>,
    /// When a configuration change may be tried again: the last one was refused.
    change_members_at: Time,
    /// It speaks a newer version than some member, which was counted.
    holds_version_back: bool,
    /// Something came that may change what is to be done. Most of what a leader hears, hundreds of times a second, are
    /// answers that only say that all is as it was: for those nothing is thought over.
    has_news: bool,
    /// When waiting alone changes what is to be done, and why.
    next_timer: Option<(Time, Timer)>,
}

impl Leading {
    pub(super) fn new(term: Term, now: Time, spans: LeaseSpans) -> Self {
        Self {
            term,
            elected_at: now,
            ready: None,
            promised: spans,
            to_promise: spans,
            given: spans,
            given_since: now,
            said: spans,
            outlives: false,
            quorum_at: None,
            quorum_floor: Time::default(),
            hand_on_at: now,
            awake_since: now,
            followers: BTreeMap::new(),
            excused: BTreeSet::new(),
            awaited: BTreeSet::new(),
            pongs_with_news: 0,
            next_ping: now,
            acting: false,
            sees_off_until: None,
            in_flight: None,
            pending_since: now,
            settle_at: None,
            right_for: None,
            reconsider: false,
            pins: BTreeMap::new(),
            benched: BTreeMap::new(),
            avoid: BTreeMap::new(),
            weights: None,
            loads: None,
            removed: BTreeMap::new(),
            next_clearing: now,
            in_force_since: now,
            changing_members: false,
            may_exit_as_voters: BTreeSet::new(),
            change_members_at: now,
            holds_version_back: false,
            has_news: true,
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
    pub(super) fn acts_until(&self, timing: &Timing) -> Option<Time> {
        let early = mutated(Mutant::ServesBeforeReady) || mutated(Mutant::GrantsBeforeReady);
        if self.ready.is_none() && !early {
            return None;
        }
        self.quorum_at.map(|q| q + self.spans(timing).leader_bound)
    }

    /// What this leader promises at present.
    fn spans(&self, timing: &Timing) -> LeaseSpans {
        let wanted = timing.lease_spans();
        if mutated(Mutant::LongerLeasesUnsaid) {
            return wanted;
        }
        wanted.shortest(self.promised)
    }

    /// Whether it may promise these times. If not, the log is to say so soon.
    pub(super) fn promise(&mut self, spans: LeaseSpans) -> bool {
        let is_said = self.is_ready() && self.promised.longest(spans) == self.promised;
        if is_said || mutated(Mutant::LongerLeasesUnsaid) {
            return true;
        }
        self.to_promise = self.to_promise.longest(spans);
        self.has_news = true;
        false
    }

    fn acts(&self, cx: &Context<'_>) -> bool {
        if mutated(Mutant::GrantWithoutQuorum) {
            return self.is_ready();
        }
        self.acts_until(&cx.settings.timing)
            .is_some_and(|until| cx.now < until)
    }

    /// What is to be done is thought over with the next [`drive`](Self::drive).
    pub(super) fn note_news(&mut self) {
        self.has_news = true;
    }

    /// Whether the map in force was found to need no change.
    pub(super) fn is_at_rest(&self) -> bool {
        self.right_for.is_some() && !self.reconsider && self.in_flight.is_none()
    }

    /// Looks at the map again, though it was right for the nodes that there are.
    pub(super) fn reconsider(&mut self) {
        self.reconsider = true;
        self.has_news = true;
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
        self.said = spans;
        if !self.outlives {
            self.promised = self.to_promise.shortest(spans);
            // About to be given: it does not count as run out before it was.
            self.given = self.given.longest(self.promised);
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
        self.in_force_since = now;
        self.next_ping = now;
    }

    pub(super) fn handle_proposed(&mut self, now: Time) {
        self.in_flight = None;
        self.pending_since = now;
        self.settle_at = None;
    }

    pub(super) fn handle_committed(&mut self, now: Time, before: &ShardMap, map: &ShardMap) {
        self.in_flight = None;
        self.in_force_since = now;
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

    pub(super) fn handle_earlier_lapsed(&mut self) {
        self.in_flight = None;
        self.outlives = false;
        self.said = self.promised;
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
    pub(super) fn handle_stall(&mut self, now: Time) -> bool {
        self.awake_since = now;
        self.acting
    }

    /// The machine slept: what was heard before proves nothing about a quorum now (rule L0).
    pub(super) fn handle_clock_jump(&mut self, now: Time) {
        self.quorum_at = None;
        self.quorum_floor = now;
        self.awake_since = now;
    }

    /// Whether a leader that leaves may (again) try to hand leadership on.
    pub(super) fn may_hand_on(&self, now: Time) -> bool {
        self.is_ready() && now >= self.hand_on_at
    }

    /// Leadership was offered to another node; if nothing comes of it, it is offered again at this time.
    pub(super) fn handed_on(&mut self, again: Time) {
        self.hand_on_at = again;
    }

    /// Shards that their owner could not acquire go to another node.
    fn keep_away(&mut self, cx: &Context<'_>, owner: &Instance, shards: &[ShardId]) {
        for &shard in shards {
            if shard.0 < cx.committed.shards() && cx.committed.owner(shard) == Some(owner) {
                let avoided = (owner.node.clone(), cx.now + AVOID_FOR);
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
        self.note_given(cx);
        let acted = self.acting;
        self.acting = self.acts(cx);
        self.see_off(cx);
        if !self.pings() {
            self.next_timer = None;
            return;
        }
        if self.next_ping <= cx.now {
            // Raft's heartbeats keep the same beat (rule L8).
            self.next_ping = cx.now.next_multiple_of(cx.settings.timing.ping);
            self.ping_all(cx, out);
            self.pongs_with_news = 0;
            // What time alone changes, silence above all, is seen now at the latest.
            self.has_news = true;
        }
        if !self.acting {
            self.next_timer = None;
            return;
        }
        let is_due = self.next_timer.is_some_and(|(at, _)| at <= cx.now);
        if !std::mem::take(&mut self.has_news) && acted && !is_due {
            return;
        }
        self.decide(cx, out, counters);
        self.next_timer = cx.alarm.next();
    }

    /// Thinks everything over.
    fn decide(&mut self, cx: &Context<'_>, out: &mut VecDeque<Output>, counters: &mut Counters) {
        self.drive_members(cx, out);
        self.clear_cordons(cx, out);
        self.keep_away(cx, cx.me, cx.own_unacquirable);
        self.expire(cx);
        if let Some(in_flight) = &self.in_flight {
            if cx.now < in_flight.retry_at {
                return cx.alarm.set(in_flight.retry_at, Timer::ProposeAgain);
            }
            self.in_flight = None;
        }
        match cx.pending {
            _ if self.promise_longer(cx, out) => {}
            _ if self.raise_version(cx, out, counters) => {}
            _ if self.begin_epochs(cx, out) => {}
            _ if self.outlive_leases(cx, out) => {}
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
            self.say_promise(cx, out);
            // Raft refuses a new leader's writes until a first heartbeat is answered, if leadership was handed to
            // it. Nobody is served until this entry is applied, and two of it do no harm: it is repeated soon.
            let retry_at = cx.now + cx.settings.timing.heartbeat;
            self.in_flight = Some(InFlight { retry_at });
        }
        let retry_at = self.in_flight.as_ref().map(|entry| entry.retry_at);
        cx.alarm.set(retry_at, Timer::ProposeAgain);
    }

    fn say_promise(&mut self, cx: &Context<'_>, out: &mut VecDeque<Output>) {
        let (leader, spans) = (cx.me.clone(), self.to_promise);
        self.send(cx, LogMessage::LeaderOpened { leader, spans }, out);
    }

    /// Rule L7: longer times stand in the log before they are promised. Whether that is under way.
    fn promise_longer(&mut self, cx: &Context<'_>, out: &mut VecDeque<Output>) -> bool {
        let is_longer = self.promised.longest(self.to_promise) != self.promised;
        // An entry that says less must not come behind the one that says more.
        let says = is_longer && !self.outlives;
        if says {
            self.say_promise(cx, out);
        }
        says
    }

    /// Pings all with the next [`drive`](Self::drive).
    pub(super) fn ping_at_once(&mut self) {
        self.next_ping = Time::default();
    }

    pub(super) fn next_timer(&self) -> Option<(Time, Timer)> {
        let ping = self.pings().then_some((self.next_ping, Timer::Ping));
        earliest([ping, self.next_timer])
    }

    /// Without a quorum only those are pinged that are to be told that they may go.
    fn pings(&self) -> bool {
        self.acting || self.sees_off_until.is_some()
    }

    fn note_given(&mut self, cx: &Context<'_>) {
        let now_given = self.spans(&cx.settings.timing);
        if now_given.longest(self.given) != now_given {
            self.given_since = cx.now;
        }
        self.given = now_given;
    }

    /// Once all longer leases have run out, those of earlier leaders and this one's own, later leaders need not wait for them
    /// any more: says so in the log. Whether it did.
    fn outlive_leases(&mut self, cx: &Context<'_>, out: &mut VecDeque<Output>) -> bool {
        // Said once only: see `promise_longer`. Should it be lost, the next leader waits longer.
        if self.outlives || self.given.longest(self.said) == self.given {
            return false;
        }
        let longest = self.said.leader_bound + self.said.lease;
        let since = self.elected_at.max(self.given_since);
        let lapsed_at = since + cx.settings.timing.starred(longest);
        if cx.now < lapsed_at && !mutated(Mutant::LapsedAtOnce) {
            cx.alarm.set(lapsed_at, Timer::EarlierLeasesLapsed);
            return false;
        }
        let (spans, term) = (self.given, self.term);
        (self.promised, self.to_promise) = (spans, spans);
        self.outlives = true;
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
        let spoken = spoken_by_all(cx);
        let version = if mutated(Mutant::VersionRaisedEarly) {
            wanted
        } else {
            wanted.min(spoken)
        };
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
        cx.alarm.set(retry_at, Timer::ProposeAgain);
        out.push_back(Output::Propose {
            term: self.term,
            message,
        });
    }
}

/// Microseconds since 1970, by the clock that is furthest ahead: this node's, or any that a node has named its run by. No log
/// grows by an entry each microsecond, so that a later cluster begins behind this one.
fn epochs_after(cx: &Context<'_>) -> Epoch {
    let runs = cx.members.values().map(|member| member.instance.boot.0);
    let micros = runs.chain([cx.wall_nanos]).map(|nanos| nanos / 1_000);
    // A clock that is centuries ahead says nothing.
    let sound = micros.filter(|&micros| micros < LAST_EPOCHS_BEGIN);
    Epoch(sound.max().unwrap_or(0).max(1))
}

/// The newest version that every raft member and every owner of shards speaks, as far as gossip knows them: one that it
/// does not know may be of any release. Members that are down count like the others, for they may come back. Before there is a
/// map one that is not known holds nobody up: its tokens would begin with 1 (rule P7), and it serves nobody yet.
fn spoken_by_all(cx: &Context<'_>) -> u8 {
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
    let spoken = |node: &NodeId| {
        let member = cx.members.get(node);
        member.map_or(unknown, |member| member.versions.newest)
    };
    raft.chain(owners.map(|member| &member.instance.node))
        .map(spoken)
        .min()
        .unwrap_or(cx.settings.versions.oldest)
}

fn names(map: &ShardMap, node: &NodeId) -> bool {
    map.member(node).is_some()
}
