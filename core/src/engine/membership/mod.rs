//! Cluster membership by SWIM gossip, with tags, graceful leaves and recovery from partitions.
//!
//! [`Membership`] is a state machine without IO, driven like the engine: pass it gossip and the time, then drain
//! [`poll_output`](Membership::poll_output) and arm a timer for [`poll_timeout`](Membership::poll_timeout). The foca crate
//! spreads identities and probes members. This module adds the following:
//!
//! - Whatever must reach every node, including late joiners, is part of the identity (`identity`).
//! - Packets with another cluster name, another cluster id or a forged sender are rejected (`packet`, `inbound`).
//! - Seeds and failed members are contacted repeatedly, so that the halves of a partition merge again (`joining`).
//! - Suspects are pinged directly (`suspicion`).
//! - Tags are fetched when gossip announces a newer version (`tag_pulls`, [`Tags`]).
//!
//! *Incarnation* means one lifetime of a process ([`BootId`]), except in foca's types, where it is SWIM's refutation counter.
//!
//! Sources: SWIM with suspicion (Das, Gupta, Motivala, 2002); Lifeguard (Dadgar, Phillips, Currey, 2017), for a node
//! distrusting its own timers after a suspension and slowing down under overload; serf, for counting a member as left if it
//! announced its leave before it disappeared.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use foca::{Header, Message};
use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng;

use super::Counters;
use crate::types::ids::{
    BootId, ClusterId, ClusterName, Instance, MemberKind, NodeId, PeerAddr, StoreId,
};
use crate::types::peer::Peer;
use crate::types::time::Time;
use crate::types::timeout_scale::TimeoutScale;
use crate::types::timing::MIN_PROBE;
use crate::types::versions::VersionRange;

mod identity;
mod inbound;
mod invariants;
mod joining;
mod member;
mod outbound;
mod packet;
mod rivals;
mod round_trips;
mod suspicion;
mod swim;
mod tag_pulls;
#[cfg(test)]
mod tests;
mod view;

pub use crate::types::events::MemberState;
pub use crate::types::limits::MAX_KNOWN;
pub use crate::types::tags::{ENDPOINT_PREFIX, TagError, Tags, ZONE_TAG};
use identity::{Identity, Profile, portable};
use joining::Joining;
pub use member::{Member, MemberEvent};
use packet::{NameDigest, Packet, PacketError, SwimMessage};
pub(crate) use rivals::Rival;
use round_trips::RoundTrips;
use swim::Swim;
use tag_pulls::TagPulls;

/// How many rounds of leave notices are sent while the node is still running.
const LEAVE_NOTICE_ROUNDS: u32 = 3;

/// Gossip's intervals and timeouts.
#[derive(Clone, Debug)]
pub struct MembershipTiming {
    /// The probe interval. In each, a node probes one other node.
    pub probe: Duration,
    /// How long a suspect has to refute the suspicion.
    pub suspect: Duration,
    /// How long a member that left or failed is still listed.
    pub stale_after: Duration,
}

/// The configuration of [`Membership`].
#[derive(Clone, Debug)]
pub struct MembershipConfig {
    /// Packets with another cluster name are dropped.
    pub cluster: ClusterName,
    /// This node's name and incarnation.
    pub instance: Instance,
    /// The address at which peers reach it.
    pub addr: SocketAddr,
    /// Its raft store.
    pub store: StoreId,
    /// Whether it is a voter, a non-voter or a non-member.
    pub kind: MemberKind,
    /// How many candidates it waits for to form a cluster.
    pub expect: u16,
    /// Its share of the load relative to other nodes; at least 1.
    pub capacity: u32,
    /// Whether it can be given shards at its start (rule M10a).
    pub ready: bool,
    /// Its tags.
    pub tags: Tags,
    /// The protocol versions that it supports.
    pub versions: VersionRange,
    /// Intervals and timeouts.
    pub timing: MembershipTiming,
}

/// An action that [`Membership`] requests.
#[derive(Clone, PartialEq, Debug)]
pub enum MembershipOutput {
    /// Send a gossip packet, at most [`MAX_GOSSIP_BYTES`](crate::limits::MAX_GOSSIP_BYTES).
    Send {
        /// The receiver.
        to: PeerAddr,
        /// The packet.
        payload: Bytes,
    },
    /// Fetch a member's tags over a stream, then call [`Membership::tags_pulled`].
    PullTags {
        /// The member's address.
        from: PeerAddr,
        /// The member.
        instance: Instance,
        /// The version that gossip announces. The response may be newer.
        version: u64,
    },
    /// Something happened to a member.
    Event(MemberEvent),
    /// The node belongs to another cluster with the same name. Its gossip is rejected.
    ForeignCluster {
        /// The node.
        node: NodeId,
        /// Its cluster.
        cluster: ClusterId,
    },
    /// A member reports that this recovered cluster has replaced theirs.
    Replaced(ClusterId),
    /// A newer incarnation of this node is in the cluster, so this one must stop.
    Superseded(BootId),
}

/// Decodes and re-encodes a gossip packet of this cluster, for fuzz targets; `None` if it is invalid.
pub(crate) fn reencode(cluster: &ClusterName, bytes: &[u8]) -> Option<Bytes> {
    let digest = NameDigest::of(cluster);
    Some(digest.encode(&digest.decode(bytes).ok()?))
}

/// What is known about another node, whether or not it is listed.
#[derive(Debug)]
struct Known {
    identity: Identity,
    state: MemberState,
    /// When it last appeared or disappeared.
    since: Time,
    /// It is no longer listed in `members`.
    stale: bool,
    /// It has been removed from the raft group.
    dismissed: bool,
}

/// One node's gossip state. See the [module](self) for how to drive it.
pub struct Membership {
    now: Time,
    digest: NameDigest,
    timing: MembershipTiming,
    instance: Instance,
    /// This node's current profile, gossiped as soon as the rate limit in `revise` allows.
    profile: Profile,
    next_revision: Time,
    /// Once the node has left: the remaining rounds of leave notices, and when the next is due.
    leave_notices: Option<(u32, Time)>,
    /// The recovered cluster that has replaced this node's. It is announced with the leave notices.
    replaced_by: Option<ClusterId>,

    swim: Swim,
    joining: Joining,
    pulls: TagPulls,
    round_trips: RoundTrips,
    rng: ChaCha8Rng,

    /// Invariant: the nodes that `swim` knew at the last `sync`.
    known: BTreeMap<NodeId, Known>,
    /// Invariant: this node, and those of `known` that are not stale.
    members: BTreeMap<NodeId, Member>,
    /// The members of the raft group. Those that have left are expected to return.
    group: BTreeSet<NodeId>,
    /// The number of changes to `members`.
    revision: u64,
    heard: Option<ClusterId>,
    /// On a non-member, the cluster to whose nodes it keeps. Unlike `profile.cluster`, it is not announced.
    followed: Option<ClusterId>,
    next_sweep: Option<Time>,
    /// When to ping the suspects next.
    next_suspect_ping: Option<Time>,
    rejections: BTreeMap<NodeId, Time>,
    rivals: rivals::Rivals,

    outputs: VecDeque<MembershipOutput>,
    counters: Counters,
}

impl Membership {
    /// Creates the state of a node that has just started and knows no peers. `rng` chooses gossip partners and jitter.
    pub fn new(mut config: MembershipConfig, mut rng: ChaCha8Rng, now: Time) -> Self {
        config.timing.probe = config.timing.probe.max(MIN_PROBE);
        let profile = Profile {
            addr: portable(config.addr),
            store: config.store,
            kind: config.kind,
            expect: config.expect,
            capacity: config.capacity,
            tag_version: u64::from(!config.tags.is_empty()),
            leaving: false,
            unready: !config.ready,
            cluster: None,
            versions: config.versions,
        };
        let identity = Identity {
            node: config.instance.node.clone(),
            boot: config.instance.boot,
            generation: 0,
            profile: profile.clone(),
        };
        let mut own = Member::new(&identity, MemberState::Alive, now);
        own.tag_version = profile.tag_version;
        own.tags = Arc::new(config.tags);
        let swim_rng = ChaCha8Rng::from_rng(&mut rng);
        Self {
            now,
            digest: NameDigest::of(&config.cluster),
            instance: config.instance.clone(),
            profile,
            next_revision: now,
            leave_notices: None,
            replaced_by: None,
            swim: Swim::new(identity, &config.timing, swim_rng),
            joining: Joining::new(config.timing.probe),
            pulls: TagPulls::new(config.timing.probe),
            round_trips: RoundTrips::default(),
            rng,
            known: BTreeMap::new(),
            members: BTreeMap::from([(config.instance.node, own)]),
            group: BTreeSet::new(),
            revision: 0,
            heard: None,
            followed: None,
            next_sweep: None,
            next_suspect_ping: None,
            rejections: BTreeMap::new(),
            rivals: rivals::Rivals::default(),
            outputs: VecDeque::new(),
            counters: Counters::default(),
            timing: config.timing,
        }
    }

    /// Sends join requests to these seeds until one responds, and from then on to those that are not members.
    pub fn join(&mut self, now: Time, seeds: &[SocketAddr]) {
        self.advance(now);
        let seeds: BTreeSet<_> = seeds.iter().map(|seed| portable(*seed)).collect();
        let others = seeds.into_iter().filter(|seed| *seed != self.profile.addr);
        self.joining.start(now, others.collect());
        self.send_join_requests();
    }

    /// Handles a gossip packet. An invalid one is counted and dropped.
    pub fn handle_gossip(&mut self, now: Time, from: &Peer, bytes: &[u8]) {
        self.advance(now);
        let packet = match self.digest.decode(bytes) {
            Ok(packet) => packet,
            Err(PacketError::ClusterName) => {
                return self.counters.add("gossip of another cluster name");
            }
            Err(_) => return self.counters.add("malformed gossip"),
        };
        let sender = packet.sender();
        if sender.instance() != from.instance {
            return self.counters.add("gossip with a claimed sender");
        }
        if let Some(cluster) = self.foreign(sender) {
            return self.reject_foreign(from, &packet, cluster);
        }
        if sender.node == self.instance.node {
            self.counters.add("gossip of another run of this node");
            return self.observe_own_incarnation(sender.boot);
        }
        match packet {
            Packet::Refusal(_) => {}
            Packet::Rival(_, rival) => self.meet_rival(self.now, rival, false),
            Packet::Replaced(_, by) => self.outputs.push_back(MembershipOutput::Replaced(by)),
            Packet::Join(sender) => self.handle_message(SwimMessage {
                header: Header {
                    src: sender,
                    src_incarnation: 0,
                    dst: self.swim.identity().clone(),
                    message: Message::Announce,
                },
                members: Vec::new(),
            }),
            Packet::Swim(message) => self.handle_message(*message),
        }
    }

    /// Fires the timers that are due.
    pub fn handle_timeout(&mut self, now: Time) {
        self.advance(now);
        if self.leave_notices.is_some() {
            return self.send_leave_notices();
        }
        self.detect_suspension();
        if self.next_revision <= now {
            self.revise();
        }
        if self.swim.handle_timeout(now) {
            self.sync();
        }
        if self.next_sweep.is_some_and(|at| at <= now) {
            self.sweep();
        }
        self.ping_suspects();
        self.send_join_requests();
        self.pull_tags();
    }

    /// When [`handle_timeout`](Self::handle_timeout) is due; `None` if no timer is pending.
    pub fn poll_timeout(&self) -> Option<Time> {
        if let Some((rounds, at)) = self.leave_notices {
            return (rounds > 0).then_some(at);
        }
        let revision = (self.profile != self.swim.identity().profile).then_some(self.next_revision);
        let times = [
            revision,
            self.swim.poll_timeout(),
            self.next_sweep,
            self.next_suspect_ping,
            self.joining.poll_timeout(),
            self.pulls.poll_timeout(),
        ];
        times.into_iter().flatten().min()
    }

    /// Returns the next output, if any.
    pub fn poll_output(&mut self) -> Option<MembershipOutput> {
        self.outputs.pop_front()
    }

    /// Every member, including this node. Those that left or failed stay listed for `stale_after`.
    pub fn members(&self) -> &BTreeMap<NodeId, Member> {
        &self.members
    }

    /// The initialised cluster to which live peers belong; the smallest id if they differ.
    pub fn heard_cluster(&self) -> Option<ClusterId> {
        self.heard
    }

    /// Counts of the rare situations reached so far.
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Sets this node's initialised cluster, and declares the members of other clusters down.
    pub fn set_cluster(&mut self, cluster: ClusterId) {
        if self.profile.cluster == Some(cluster) {
            return;
        }
        self.profile.cluster = Some(cluster);
        self.declare_foreign_down();
        self.revise();
    }

    /// Makes a non-member reject the nodes of all clusters but this one (rule M25).
    pub(in crate::engine) fn set_followed(&mut self, cluster: Option<ClusterId>) {
        if std::mem::replace(&mut self.followed, cluster) != cluster {
            self.declare_foreign_down();
        }
    }

    fn declare_foreign_down(&mut self) {
        let foreign: Vec<_> = self
            .known
            .values()
            .filter(|known| known.state.is_there() && self.foreign(&known.identity).is_some())
            .map(|known| known.identity.clone())
            .collect();
        for identity in foreign {
            self.swim.declare_down(self.now, identity);
        }
        self.sync();
    }

    /// The raft store was replaced by an empty one: the node belongs to no cluster now.
    pub fn set_store(&mut self, now: Time, store: StoreId) {
        self.advance(now);
        self.profile.store = store;
        self.profile.cluster = None;
        if let Some(own) = self.members.get_mut(&self.instance.node) {
            own.store = store;
            self.revision += 1;
        }
        self.revise();
    }

    /// Scales the probe interval and the suspicion timeout.
    pub fn set_timeout_scale(&mut self, scale: TimeoutScale) {
        self.swim.set_timeout_scale(scale);
    }

    /// Changes this node's address.
    pub fn set_addr(&mut self, now: Time, addr: SocketAddr) {
        self.advance(now);
        self.profile.addr = portable(addr);
        if let Some(own) = self.members.get_mut(&self.instance.node) {
            own.addr = self.profile.addr;
            self.revision += 1;
        }
        self.revise();
        // Contact the peers that lost this node when it moved.
        self.joining.wake(now, true);
    }

    /// Replaces this node's tags. The new version is gossiped within a probe interval.
    pub fn set_tags(&mut self, now: Time, tags: Tags) {
        self.advance(now);
        let Some(own) = self.members.get_mut(&self.instance.node) else {
            return;
        };
        if *own.tags == tags {
            return;
        }
        own.tags = Arc::new(tags);
        own.tag_version += 1;
        self.revision += 1;
        self.profile.tag_version = own.tag_version;
        if self.next_revision <= now {
            self.revise();
        }
    }

    /// Sets whether this node can be given shards. A change is gossiped within a probe interval.
    pub fn set_ready(&mut self, now: Time, ready: bool) {
        self.advance(now);
        if self.profile.unready != ready {
            return;
        }
        self.profile.unready = !ready;
        if let Some(own) = self.members.get_mut(&self.instance.node) {
            own.ready = ready;
            self.revision += 1;
        }
        if self.next_revision <= now {
            self.revise();
        }
    }

    /// Completes [`MembershipOutput::PullTags`]. With `None` the pull failed and is retried later.
    pub fn tags_pulled(&mut self, now: Time, from: Instance, version: u64, tags: Option<Tags>) {
        self.advance(now);
        let (Some(known), Some(member)) =
            (self.known.get(&from.node), self.members.get_mut(&from.node))
        else {
            return;
        };
        if member.instance != from {
            return self.counters.add("tags of another run");
        }
        match tags {
            Some(tags) if version >= member.tag_version => {
                let changed = version > member.tag_version || *member.tags != tags;
                member.tag_version = version;
                member.tags = Arc::new(tags);
                self.revision += 1;
                if changed && known.state.is_there() {
                    let event = MemberEvent::Updated(from.clone());
                    self.outputs.push_back(MembershipOutput::Event(event));
                }
            }
            Some(_) => self.counters.add("tags older than those held"),
            None => self.counters.add("tags not pulled"),
        }
        if known.state.is_there() && known.identity.profile.tag_version > member.tag_version {
            self.pulls.failed(now, &from.node);
        } else {
            self.pulls.forget(&from.node);
        }
        self.pull_tags();
    }

    /// Increases with every change of [`members`](Self::members), including those without an event, such as a suspicion or a
    /// forgotten member.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Announces that this node is leaving. It stays a member until [`leave`](Self::leave).
    pub fn announce_leaving(&mut self, now: Time) {
        self.advance(now);
        self.profile.leaving = true;
        self.revise();
    }

    /// Announces that this node has left. From then on it only repeats that notice.
    pub fn leave(&mut self, now: Time) {
        self.advance(now);
        if self.leave_notices.is_some() {
            return;
        }
        self.profile.leaving = true;
        self.revise();
        self.swim.stop();
        self.set_own_state(MemberState::Left);
        self.leave_notices = Some((LEAVE_NOTICE_ROUNDS, now));
        self.send_leave_notices();
    }

    /// As [`leave`](Self::leave), and tells the members that a recovered cluster has replaced theirs.
    pub(in crate::engine) fn announce_replaced(&mut self, now: Time, by: ClusterId) {
        self.replaced_by = Some(by);
        self.leave(now);
    }

    // Timers.

    fn advance(&mut self, now: Time) {
        self.now = self.now.max(now);
    }

    /// A timer that is more than a probe interval late means that this process was suspended.
    fn detect_suspension(&mut self) {
        let late = self.swim.poll_timeout().map(|due| self.now.since(due));
        if let Some(stalled) = late.filter(|late| *late > self.timing.probe) {
            self.counters.add("gossip timers late");
            self.swim.postpone(stalled);
        }
    }

    /// Sends the join requests that are due: to seeds and missing members, and to a live member for its feed.
    fn send_join_requests(&mut self) {
        if self.joining.poll_timeout().is_none_or(|at| at > self.now) {
            return;
        }
        let alone = self.is_alone();
        if self.joining.begin_round(self.now, alone, &mut self.rng) {
            let there = self.known.values().filter(|known| known.state.is_there());
            let addrs: BTreeSet<_> = there.map(|known| known.identity.profile.addr).collect();
            let seeds = self.joining.seeds(alone, |seed| addrs.contains(seed));
            let mut to: Vec<_> = seeds
                .into_iter()
                .map(|addr| PeerAddr { node: None, addr })
                .collect();
            let failed = self.known.values().filter(|known| match known.state {
                MemberState::Failed => !known.dismissed,
                MemberState::Left => self.group.contains(&known.identity.node),
                _ => false,
            });
            let failed: Vec<_> = failed.map(|known| known.identity.peer_addr()).collect();
            if failed.is_empty() && !self.joining.has_seeds() {
                self.joining.rest();
            }
            to.extend(Joining::sample(failed, &mut self.rng));
            to.into_iter().for_each(|to| self.send_join(to));
        }
        if self.joining.begin_catch_up(self.now, self.swim.backoff()) {
            let there = self.known.values().filter(|known| known.state.is_there());
            let there: Vec<_> = there.map(|known| known.identity.peer_addr()).collect();
            if !there.is_empty() {
                let chosen = self.rng.random_range(0..there.len());
                self.send_join(there[chosen].clone());
            }
        }
    }

    fn send_join(&mut self, to: PeerAddr) {
        let join = Packet::Join(self.swim.identity().clone());
        self.send(to, &join);
    }

    fn pull_tags(&mut self) {
        for node in self.pulls.start_due(self.now) {
            if let Some(known) = self.known.get(&node) {
                self.outputs.push_back(MembershipOutput::PullTags {
                    from: known.identity.peer_addr(),
                    instance: known.identity.instance(),
                    version: known.identity.profile.tag_version,
                });
            }
        }
    }

    fn send(&mut self, to: PeerAddr, packet: &Packet) {
        let payload = self.digest.encode(packet);
        self.outputs
            .push_back(MembershipOutput::Send { to, payload });
    }

    fn flush(&mut self) {
        for _ in 0..self.swim.take_rejected() {
            self.counters.add("gossip refused by SWIM");
        }
        for (to, body) in self.swim.take_sends() {
            if to.node != self.instance.node {
                self.outputs.push_back(MembershipOutput::Send {
                    to: to.peer_addr(),
                    payload: self.digest.frame_swim(&body),
                });
            }
        }
    }
}

impl fmt::Debug for Membership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Membership")
            .field("identity", self.swim.identity())
            .field("members", &self.members)
            .field("counters", &self.counters)
            .finish_non_exhaustive()
    }
}
