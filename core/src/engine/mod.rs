//! The protocol as a pure state machine: no clock, source of randomness, IO or `async`.
//!
//! [`Engine`] holds one node's protocol state. The node's driver runs this loop:
//!
//! 1. Call [`handle_input`](Engine::handle_input) with an [`Input`] and the time on the lease clock, which never goes back.
//! 2. Call [`poll_output`](Engine::poll_output) until it returns `None`, and carry out each [`Output`].
//! 3. Arm one timer for [`poll_timeout`](Engine::poll_timeout), and deliver [`Input::Tick`] when it fires.
//!
//! A peer cannot make the engine fail: bad messages are counted and dropped. Raft runs beside the engine, not in it.
//!
//! The parts, in a good order for reading (rule numbers refer to `docs/internals/protocol.md`):
//!
//! - [`io`] and [`message`]: inputs, outputs, and the datagrams between engines.
//! - [`membership`]: gossip and failure detection. [`bootstrap`]: forming a new cluster. `lifecycle`: from start to exit.
//! - `log`: the log's entries and the state that they build ([`replicated`]). Raft's state machine applies them and passes
//!   the results to the engine as inputs.
//! - `owner`: this node's lease, and the shards that it serves.
//! - `leader`: lease grants, hand-overs and the raft configuration. `admin`: operators' orders.
//! - `map`: computing ([`placement`]) and encoding ([`map_encoding`]) shard maps.
//! - `timeout_scale`: adaptive timeouts, from `latency`, `pauses` and `idle`.
//! - `leader_placement`: which voter should lead. `lag`: which members cannot acknowledge a write soon.
//! - `following`: the cluster and the map of a non-member.
//! - `successor`: which of two clusters stops after a recovery.
//! - `stall`, `quorum` and `failover`: diagnostics for operators. `invariants`: what holds after every input.
//!
//! `mutated(Mutant::..)` marks a deliberate fault. It is the constant `false` in ordinary builds, so skip those branches.
//!
//! This module is public for simulators and fuzzers. It is not covered by semantic versioning.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng;

mod accessors;
mod admin;
pub mod bootstrap;
mod counters;
pub(crate) mod failover;
mod following;
mod idle;
mod invariants;
#[cfg(all(test, debug_assertions))]
mod invariants_tests;
pub mod io;
pub(crate) mod lag;
mod latency;
mod leader;
pub(crate) mod leader_placement;
mod lifecycle;
pub(crate) mod log;
pub(crate) mod map;
pub mod membership;
pub mod message;
mod owner;
mod pauses;
mod quorum;
mod stall;
mod successor;
mod timeout_scale;
mod timer;

pub use crate::types::cordons::{Cordon, Cordons};
pub use crate::types::events::{Event, NodeState, Role};
pub use crate::types::orders::{Order, OrderError, Orders, Progress};
pub use crate::types::stall::Standstill;
pub use crate::types::{cordons, events, orders, shard_map};
pub use counters::Counters;
pub use io::{Input, Leadership, LeaseView, MemberChange, Output, RaftMembers, Routes};
pub use leader::flaps;
pub(crate) use leader::raft_members::zones::zone_risk;
pub use log::state as replicated;
pub use map::{encoding as map_encoding, placement};
pub use membership::Tags;
pub use message::Message;
pub use owner::pings::MAX_UNACQUIRABLE;
pub use quorum::Quorum;
pub use timer::Timer;

use crate::testing::mutants::{Mutant, mutated};
use crate::types::collect::CollectMap;
use crate::types::ids::{
    BootId, ClusterId, ClusterName, Epoch, Instance, LogIndex, MemberKind, NodeId, PeerAddr,
    RaftId, ShardId, StoreId, Term,
};
use crate::types::peer::Peer;
use crate::types::settings::Settings;
use crate::types::shard_map::ShardMap;
use crate::types::tags::PREPARES_TAG;
use crate::types::time::Time;
use crate::types::versions;
use bootstrap::Bootstrap;
use leader::flaps::Flaps;
use leader::{Context, LeaderState};
use log::state::{Change, Pending, Replicated};
use membership::{Member, MemberEvent, MemberState, Membership, MembershipOutput};
use owner::catch_up::CatchUp;
use owner::lease::Lease;
use owner::serving::{Serving, Steps};
use timeout_scale::TimeoutScaler;
use timer::{Alarm, earliest};

/// The configuration of an [`Engine`].
#[derive(Clone, Debug)]
pub struct EngineConfig {
    /// Name of the cluster. Nodes with another cluster name are rejected.
    pub cluster: ClusterName,
    /// This node's name and incarnation.
    pub instance: Instance,
    /// The address at which peers reach this node.
    pub addr: SocketAddr,
    /// Whether no peer can know `addr` from an earlier incarnation.
    pub is_new_addr: bool,
    /// Id of this node's raft store.
    pub store: StoreId,
    /// The node's settings.
    pub settings: Settings,
    /// Initial tags.
    pub tags: Tags,
    /// The wall clock at start, in nanoseconds since 1970. Used only for the first epochs of a new cluster (rule P7).
    pub wall_nanos: u64,
}

/// One node's protocol state. See the [module](self) for how to drive it.
#[derive(Debug)]
pub struct Engine {
    config: EngineConfig,
    started: Time,
    now: Time,
    outputs: VecDeque<Output>,
    counters: Counters,

    membership: Membership,
    bootstrap: Bootstrap,
    /// The cluster that this node belongs to or has promised itself to.
    cluster: Option<ClusterId>,
    /// What the raft log holds; `None` while it is empty.
    log: Option<lifecycle::LogState>,
    /// The store is being replaced by an empty one. Meanwhile the node promises nothing and accepts no cluster.
    abandoning: bool,

    leadership: Leadership,
    /// Newest term seen in raft or in a ping (rule L6a).
    newest_term: Term,
    /// The cluster that `newest_term` belongs to.
    term_cluster: Option<ClusterId>,
    leader_state: Option<LeaderState>,
    raft: RaftMembers,

    /// The cluster's protocol version, according to the log.
    version: u8,
    /// The base that is added to a log index to get an epoch (rule P7).
    epochs_after: Epoch,
    /// Rule P8.
    pub(crate) register: crate::types::register::Register,
    committed: Arc<ShardMap>,
    pending: Option<Pending>,
    cordons: Arc<Cordons>,
    orders: Arc<Orders>,
    flaps: Flaps,
    /// Since when the services are not ready.
    unready_since: Option<Time>,
    /// The node starts unready, and its services have not been ready yet (rule M10a).
    never_ready: bool,
    /// The node is not ready, and announces that without waiting for `unready_after`.
    is_unready_at_once: bool,
    lease: Lease,
    /// Grants that echo an earlier stamp are ignored, because the machine has been suspended since (rule L0).
    min_valid_stamp: Time,
    serving: Serving,
    catch_up: CatchUp,
    /// The proposal that was acknowledged last. A new acknowledgement is sent once immediately, then with every pong.
    announced_ack: Option<LogIndex>,

    state: NodeState,
    role: Role,
    leader: Option<NodeId>,
    /// When the node was asked to leave.
    leaving_since: Option<Time>,
    /// The shutdown timeout has passed: the node exits as soon as its shards are released.
    shutdown_timed_out: bool,
    /// The cluster no longer needs this node. It exits once its shards are released.
    dismissed: bool,
    departed: bool,
    succession: successor::Succession,
    /// When the node stops, because it has given way to another cluster (rule B4a).
    replaced_until: Option<Time>,
    routes_changed: bool,
    /// The membership revision on which the published routes are based.
    published_revision: u64,
    published_lease: LeaseView,
    stall_detector: stall::StallDetector,
    scaler: TimeoutScaler,
    pauses: pauses::Pauses,
    /// Since when the application has not used this node (rule L9).
    unused_since: Option<Time>,
    /// The addresses to which the seed hostnames resolve.
    resolved_seeds: Vec<SocketAddr>,
    following: following::Following,
}

impl Engine {
    /// Creates the engine of a node that has just started. `rng` is used only for gossip and for the id of a new cluster.
    pub fn new(config: EngineConfig, mut rng: ChaCha8Rng, now: Time) -> Self {
        let membership = Membership::new(
            lifecycle::membership_config(&config),
            ChaCha8Rng::from_rng(&mut rng),
            now,
        );
        let bootstrap = Bootstrap::new(lifecycle::bootstrap_config(&config), rng, now);
        Self {
            started: now,
            now,
            outputs: VecDeque::new(),
            counters: Counters::default(),
            membership,
            bootstrap,
            cluster: None,
            log: None,
            abandoning: false,
            leadership: Leadership::default(),
            newest_term: Term(0),
            term_cluster: None,
            leader_state: None,
            raft: RaftMembers::default(),
            version: versions::FIRST,
            epochs_after: Epoch(0),
            register: Default::default(),
            committed: Arc::default(),
            pending: None,
            cordons: Arc::default(),
            orders: Arc::default(),
            flaps: Flaps::default(),
            unready_since: None,
            never_ready: config.settings.starts_unready,
            is_unready_at_once: config.settings.starts_unready || config.settings.starts_impaired,
            lease: Lease::default(),
            min_valid_stamp: Time::default(),
            serving: Serving::default(),
            catch_up: CatchUp::default(),
            announced_ack: None,
            state: NodeState::Starting,
            role: Role::Unknown,
            leader: None,
            leaving_since: None,
            shutdown_timed_out: false,
            departed: false,
            succession: successor::Succession::default(),
            replaced_until: None,
            dismissed: false,
            routes_changed: true,
            published_revision: 0,
            published_lease: LeaseView::default(),
            stall_detector: stall::StallDetector::new(now),
            unused_since: None,
            scaler: TimeoutScaler::new(&config.settings.timing, now),
            pauses: pauses::Pauses::default(),
            resolved_seeds: Vec::new(),
            following: following::Following::default(),
            config,
        }
    }

    /// Handles one input and queues the resulting outputs. `now` must never go back.
    pub fn handle_input(&mut self, now: Time, input: Input) {
        debug_assert!(
            now >= self.now,
            "the lease clock went back from {:?} to {now:?}",
            self.now
        );
        self.detect_suspension(now);
        self.now = now.max(self.now);
        if self.state == NodeState::Invalid {
            return;
        }
        let before = self.before_input();
        if self.replaced_until.is_some() {
            self.handle_input_when_replaced(input);
            return self.check_input(before);
        }
        let is_relevant = self.is_relevant(&input);
        self.dispatch(input);
        if let Some(leader) = self.leader_state.as_mut().filter(|_| is_relevant) {
            leader.mark_dirty();
        }
        self.follow_up();
        self.check_input(before);
    }

    /// Returns the next output, or `None` if there is none until the next input.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// When [`Input::Tick`] is due; `None` if no timer is pending.
    pub fn poll_timeout(&self) -> Option<Time> {
        self.next_timer().map(|(at, _)| at)
    }

    /// The earliest pending timer and its purpose.
    pub fn next_timer(&self) -> Option<(Time, Timer)> {
        let due = |at: Option<Time>, timer| at.map(|at| (at, timer));
        let later = |at: Option<Time>, timer| due(at.filter(|&at| at > self.now), timer);
        if self.replaced_until.is_some() {
            let gossip = due(self.membership.poll_timeout(), Timer::Gossip);
            return earliest([gossip, later(self.replaced_until, Timer::StopReplacedNode)]);
        }
        let expiry = self.lease.view().until;
        earliest([
            due(self.membership.poll_timeout(), Timer::Gossip),
            due(self.bootstrap.poll_timeout(), Timer::Bootstrap),
            self.leader_state.as_ref().and_then(LeaderState::next_timer),
            due(self.serving.poll_timeout(), Timer::AcquireRetry),
            due(self.catch_up.poll_timeout(), Timer::CatchUpTimeout),
            later(Some(expiry), Timer::LeaseExpiry),
            later(self.exit_alone_at(), Timer::ExitAlone),
            later(self.unready_at(), Timer::ReportUnready),
            later(self.succession.deadline(), Timer::StopReplacedNode),
            self.stall_timer(),
        ])
    }

    /// Replaces this node's tags. Peers pull them when gossip announces the new version.
    pub fn set_tags(&mut self, now: Time, tags: Tags) {
        let before = self.before_input();
        self.membership.set_tags(now, tags);
        self.follow_up();
        self.check_input(before);
    }

    /// Whether this input may change a leader's decisions. The frequent inputs rarely do.
    fn is_relevant(&self, input: &Input) -> bool {
        match input {
            // The handlers of timers, pongs and gossip mark the leader dirty themselves.
            Input::Tick
            | Input::QuorumAck { .. }
            | Input::Message {
                message: Message::Pong(..) | Message::Gossip(_),
                ..
            } => false,
            Input::RaftMembers(raft) => !raft.is_equivalent_to(&self.raft),
            _ => true,
        }
    }

    fn dispatch(&mut self, input: Input) {
        match input {
            Input::Tick => {}
            Input::Message { from, message } => self.handle_message(from, message),
            Input::Leadership(leadership) => self.handle_leadership(leadership),
            Input::Applied { term, change, .. } => self.handle_applied(term, change),
            Input::Installed(replicated) => self.handle_installed(replicated),
            Input::Behind(index) => self.catch_up.handle_behind(index),
            Input::CaughtUp(index) => {
                let due = self.catch_up.handle_caught_up(index);
                self.acquire(due);
            }
            Input::RaftMembers(raft) => self.handle_raft_members(raft),
            Input::QuorumAck { term, sent_at } => {
                if let Some(leader) = self
                    .leader_state
                    .as_mut()
                    .filter(|leader| leader.term() == term)
                {
                    if mutated(Mutant::QuorumWhenAnswered) {
                        return leader.handle_quorum_ack(self.now);
                    }
                    leader.handle_quorum_ack(sent_at);
                }
            }
            Input::MembersChanged { done } => {
                if let Some(leader) = &mut self.leader_state {
                    leader.handle_members_changed(self.now, done, &self.config.settings.timing);
                }
            }
            Input::ClockJumped => self.handle_clock_jump(),
            Input::Drained(shards) => {
                let steps = self.serving.drained(&shards);
                self.apply_steps(steps);
            }
            Input::Acquired { shards, failed } => self.handle_acquired(&shards, &failed),
            Input::TagsPulled {
                from,
                version,
                tags,
            } => self.membership.tags_pulled(self.now, from, version, tags),
            Input::Prepared { by, round } => {
                if let Some(leader) = &mut self.leader_state {
                    leader.handle_prepared(&by, round);
                }
            }
            Input::DiskLatency(latency) => self.handle_disk(latency),
            Input::Moved(addr) => self.handle_moved(addr),
            Input::SeedsResolved(addresses) => {
                self.resolved_seeds = addresses;
                if self.state != NodeState::Starting && !self.is_leaving() {
                    self.membership.join(self.now, &self.seeds());
                }
            }
            Input::Initialised { cluster, only_own } => self.handle_initialised(cluster, only_own),
            Input::StoreReplaced(store) => self.handle_store_replaced(store),
            Input::StoreIsOlder {
                acknowledged,
                found,
            } => self.emit(Event::StoreIsOlder {
                acknowledged,
                found,
            }),
            Input::Observed {
                cluster,
                leader,
                map,
            } => self.handle_observed(cluster, leader, map),
            Input::Superseded { by } => self.handle_superseded(by),
            Input::ForeignCluster { node, cluster } => {
                self.membership.report_foreign(self.now, &node, cluster);
            }
            Input::SetWeights(weights) => self.with_leader_state(|leader, cx, _, counters| {
                leader.handle_weights(cx, weights, counters);
            }),
            Input::SetCordon { node, cordon } => self.with_leader_state(|leader, cx, out, _| {
                leader.handle_cordon(cx, node, cordon, out);
            }),
            Input::SetLoads(loads) => self.with_leader_state(|leader, cx, _, counters| {
                leader.handle_loads(cx, loads, counters);
            }),
            Input::Order(order) => self.handle_order(order),
            Input::Ready(ready) => self.handle_ready(ready),
            Input::Leave => self.handle_leave(),
            Input::ShutdownTimeout => self.handle_shutdown_timeout(),
            Input::StepDown => self.transfer_leadership(None),
            Input::Stop => self.handle_stop(),
        }
    }

    /// Advances every part of the engine after an input. The order matters: each step sees the effects of the earlier ones.
    fn follow_up(&mut self) {
        if self.state == NodeState::Starting && !self.is_leaving() {
            // Not in `new`: the first input may name the node's cluster, and the join request must carry it.
            self.membership.join(self.now, &self.seeds());
        }
        self.publish_readiness();
        self.update_following();
        self.membership.handle_timeout(self.now);
        self.drain_membership();
        self.decide_succession();
        if self.replaced_until.is_some() {
            return;
        }
        self.drive_bootstrap();
        let steps = self.serving.handle_timeout(self.now);
        self.apply_steps(steps);
        self.check_catch_up_timeout();
        self.update_timeout_scale();
        self.drive_leader();
        self.transfer_leadership_if_unfit();
        self.serve_own_shards();
        self.release_if_leaving();
        self.publish_lease();
        self.announce_ack();
        self.update_state();
        self.check_for_stall();
        self.publish_routes();
    }

    fn emit(&mut self, event: Event) {
        self.outputs.push_back(Output::Event(event));
    }

    // Messages.

    fn handle_message(&mut self, from: Peer, message: Message) {
        match message {
            Message::Gossip(bytes) => self.membership.handle_gossip(self.now, &from, &bytes),
            Message::Bootstrap(message) => self.bootstrap.handle_message(self.now, &from, message),
            Message::Ping(ping, heartbeat) => self.handle_ping(&from, ping, heartbeat),
            Message::Pong(pong, slowness) => self.handle_pong(&from, &pong, slowness),
        }
    }

    /// Records a term. A term newer than the one in which this node leads deposes it.
    fn observe_term(&mut self, term: Term) {
        self.newest_term = self.newest_term.max(term);
        if self
            .leader_state
            .as_ref()
            .is_some_and(|leader| leader.term() < self.newest_term)
        {
            self.leader_state = None;
            self.counters.add("deposed by a newer term");
        }
    }

    /// The latest proposal applied here, committed or not.
    fn latest(&self) -> LogIndex {
        self.pending
            .as_ref()
            .map_or(self.committed.index(), |pending| pending.map.index())
    }

    // Leader.

    /// Runs `act` on the leader's state and a read-only view of the rest. Does nothing unless this node leads.
    fn with_leader_state(
        &mut self,
        act: impl FnOnce(&mut LeaderState, &Context<'_>, &mut VecDeque<Output>, &mut Counters),
    ) {
        let own_acked = self.acked();
        let own_served = self.served();
        let own_unacquirable: Vec<ShardId> = self.serving.unacquirable().collect();
        let own_caught_up = self.can_take_shards();
        let Some(leader) = &mut self.leader_state else {
            return;
        };
        let context = Context {
            now: self.now,
            settings: &self.config.settings,
            me: &self.config.instance,
            cluster: self.cluster,
            may_own: self.leaving_since.is_none(),
            version: self.version,
            epochs_after: self.epochs_after,
            wall_nanos: self.config.wall_nanos + self.now.since(self.started).as_nanos() as u64,
            cordons: &self.cordons,
            orders: &self.orders,
            flaps: &self.flaps,
            committed: &self.committed,
            pending: self.pending.as_ref(),
            own_acked,
            own_served,
            own_unacquirable: &own_unacquirable,
            own_caught_up,
            members: self.membership.members(),
            raft: &self.raft,
            alarm: Alarm::default(),
        };
        let first_output = self.outputs.len();
        act(leader, &context, &mut self.outputs, &mut self.counters);
        leader.check_step(&context, &self.outputs, first_output);
    }

    // Eligibility for shards.

    fn set_cordons(&mut self, cordons: Arc<Cordons>) {
        self.cordons = cordons;
        self.routes_changed = true;
    }

    fn set_orders(&mut self, orders: Arc<Orders>) {
        self.orders = orders;
        self.routes_changed = true;
        if let Some(leader) = &mut self.leader_state {
            leader.reconsider();
        }
    }

    /// Rule M11: counts the nodes that drop out of the map without having left or been drained.
    fn count_flaps(&mut self, next: &ShardMap) {
        let (cordons, members) = (&self.cordons, self.membership.members());
        let is_planned = |instance: &Instance| {
            let member = members.get(&instance.node);
            let leaves = member
                .is_some_and(|member| member.is_leaving_or_left() && member.instance == *instance);
            leaves || cordons.get(&instance.node) == Some(&Cordon::Drained)
        };
        let settle = self.config.settings.timing.settle_joins;
        let flaps = &mut self.flaps;
        flaps.handle_committed(self.now, &self.committed, next, settle, is_planned);
    }

    /// Rules S8 and M10a: a node without shards gets none while its application lags, or before it has been ready once.
    fn can_take_shards(&self) -> bool {
        let never_ready = self.never_ready && !mutated(Mutant::ShardsBeforeFirstReady);
        self.is_owner() || (self.catch_up.is_caught_up() && !never_ready)
    }

    fn handle_ready(&mut self, ready: bool) {
        self.never_ready &= !ready;
        self.is_unready_at_once &= !ready;
        self.unready_since = match (ready, self.unready_since) {
            (true, _) => None,
            (false, since) => since.or(Some(self.now)),
        };
    }

    /// Rules M21 and M26: a node that is not ready announces that with the next input.
    pub(crate) fn skip_unready_delay(&mut self) {
        self.is_unready_at_once |= self.unready_since.is_some();
    }

    /// Rule M10a no longer applies, although another condition may keep the node from being ready.
    pub(crate) fn note_services_ready(&mut self) {
        self.never_ready = false;
    }

    fn unready_at(&self) -> Option<Time> {
        self.unready_since
            .map(|since| since + self.config.settings.timing.unready_after)
    }

    /// Rule M10: gossips that the services are not ready after `unready_after`, and that they are ready again immediately.
    fn publish_readiness(&mut self) {
        let ready = !self.is_unready_at_once && self.unready_at().is_none_or(|at| self.now < at);
        // Rule T2: its shards are not served any more, so they must not wait for a preparation.
        let is_urgent = self.has_released() && self.config.tags.get(PREPARES_TAG).is_some();
        self.membership.set_ready(self.now, ready && !is_urgent);
    }

    fn drive_leader(&mut self) {
        if let Some(leader) = self.leader_state.as_mut().filter(|_| self.routes_changed) {
            leader.mark_dirty();
        }
        self.with_leader_state(LeaderState::drive);
    }

    fn publish_routes(&mut self) {
        if !std::mem::take(&mut self.routes_changed) {
            return;
        }
        let addr = |member: &Member| PeerAddr {
            node: Some(member.instance.node.clone()),
            addr: member.addr,
        };
        let addrs = self
            .membership
            .members()
            .iter()
            .map(|(node, member)| (node.clone(), addr(member)))
            .collect_map();
        let reported_applied = self.leadership.leader.as_ref().map(|id| &id.node);
        let is_unreachable = |member: &&Member| match member.state {
            MemberState::Alive | MemberState::Leaving => false,
            // Raft still hears this suspect as its leader, so calls and proposals that wait for it are not aborted.
            MemberState::Suspect => reported_applied != Some(&member.instance.node),
            MemberState::Failed | MemberState::Left => true,
        };
        let unreachable = self
            .membership
            .members()
            .values()
            .filter(is_unreachable)
            .map(|member| member.instance.node.clone())
            .collect();
        let members = self.membership.members().iter();
        let leaving = members.filter(|(_, member)| member.is_leaving_or_left());
        let leaving = leaving.map(|(node, _)| node.clone()).collect();
        self.outputs.push_back(Output::Routes(Routes {
            map: self.committed.clone(),
            epoch_base: (self.committed.shards() > 0).then_some(self.epochs_after),
            pending: self.pending.as_ref().map(|pending| pending.map.index()),
            leader: self.leader.clone(),
            leader_term: self.leadership.term,
            addrs: Arc::new(addrs),
            unreachable: Arc::new(unreachable),
            leaving: Arc::new(leaving),
            cordons: self.cordons.clone(),
            orders: self.orders.clone(),
        }));
    }
}
