//! The engine's inputs and outputs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::log::entry::LogMessage;
use super::log::state::{Change, Replicated};
use super::membership::Tags;
use super::message::Message;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::cordons::{Cordon, Cordons};
use crate::types::events::Event;
use crate::types::ids::{
    BootId, ClusterId, Epoch, Instance, LogIndex, NodeId, PeerAddr, RaftId, ShardId, StoreId, Term,
};
use crate::types::orders::{Order, Orders};
use crate::types::peer::Peer;
use crate::types::shard_map::ShardMap;
use crate::types::time::Time;
use crate::types::timeout_scale::TimeoutScale;

/// An event that the driver passes to the engine.
#[derive(Clone, Debug)]
pub enum Input {
    /// Time has passed, and due timers fire. Every other input fires them too.
    Tick,
    /// A datagram of the protocol.
    Message {
        /// The sender, authenticated by the transport.
        from: Peer,
        /// The message.
        message: Message,
    },
    /// Raft's view of leadership has changed. An election must be reported *after* the deciding vote has arrived (rule L4).
    Leadership(Leadership),
    /// A protocol entry was applied. Entries are reported in log order, with the result of [`Replicated::apply`].
    Applied {
        /// Log index of the entry.
        index: LogIndex,
        /// Raft term of the entry.
        term: Term,
        /// Its effect.
        change: Change,
    },
    /// A snapshot replaced the state machine (rule P3).
    Installed(Replicated),
    /// The application has not yet applied all entries before this index. Reported before the map that this entry, or a
    /// snapshot that ends with it, commits. [`CaughtUp`](Self::CaughtUp) follows (rule S8).
    Behind(LogIndex),
    /// The application has applied all entries before this one.
    CaughtUp(LogIndex),
    /// The raft configuration or, on the leader, the members' replication progress has changed.
    RaftMembers(RaftMembers),
    /// A quorum of voters has responded, in this term, to heartbeats *sent* at or after `sent_at` (rule L3).
    QuorumAck {
        /// The term of the heartbeats.
        term: Term,
        /// `q`, on the lease clock.
        sent_at: Time,
    },
    /// The change requested by [`Output::ChangeMembers`] has succeeded or failed.
    MembersChanged {
        /// Whether it took effect.
        done: bool,
    },
    /// The lease clock has run ahead of the monotonic clock, so the machine was suspended. The lease is dropped (rule L0).
    ClockJumped,
    /// Completes [`Output::Close`]: all guards of these shards are dropped and their hooks have returned.
    Drained(Vec<(ShardId, Epoch)>),
    /// Completes [`Output::Acquire`]: the `acquire` hooks of these shards have returned.
    Acquired {
        /// The shards that may be served.
        shards: Vec<(ShardId, Epoch)>,
        /// The shards whose hook failed and will be retried.
        failed: Vec<(ShardId, Epoch)>,
    },
    /// Completes [`Output::PullTags`].
    TagsPulled {
        /// Whose tags.
        from: Instance,
        /// Their version.
        version: u64,
        /// The tags; `None` if the pull failed, in which case the engine retries.
        tags: Option<Tags>,
    },
    /// Completes [`Output::Prepare`]: the node has prepared its shards, has failed to, or cannot be reached.
    Prepared {
        /// The node.
        by: Instance,
        /// The list that it was sent.
        round: Round,
    },
    /// The current latency of making entries durable on this node's disk.
    DiskLatency(Duration),
    /// This node's address has changed.
    Moved(SocketAddr),
    /// The seed hostnames now resolve to these addresses.
    SeedsResolved(Vec<SocketAddr>),
    /// The raft log of this node is initialised, by itself or by a leader.
    Initialised {
        /// The cluster it belongs to.
        cluster: ClusterId,
        /// Whether the log is provisional (rule B3): it holds only the first membership, blank entries and openings of terms,
        /// and none is known to be committed. Reported again when that changes; `false` if in doubt. A store that holds a log
        /// is reported before any other input.
        only_own: bool,
    },
    /// The store was rolled back: a leader knows that it has acknowledged entries which it no longer holds (rule P6).
    StoreIsOlder {
        /// The last entry that the store has acknowledged.
        acknowledged: LogIndex,
        /// The last entry found in it.
        found: LogIndex,
    },
    /// The node's store was replaced by an empty one (after [`Output::AbandonLog`]).
    StoreReplaced(StoreId),
    /// On a non-member: the newest cluster, leader and map that the members report (rule M25).
    Observed {
        /// The cluster of the map.
        cluster: Option<ClusterId>,
        /// The leader, if one is known.
        leader: Option<NodeId>,
        /// The committed map.
        map: Arc<ShardMap>,
    },
    /// The transport reports that a peer rejects this incarnation, because it has seen a newer one with the same name.
    Superseded {
        /// The newer incarnation, if the peer named it.
        by: Option<BootId>,
    },
    /// The transport has rejected a node of another cluster with the same name (rule B4).
    ForeignCluster {
        /// The node.
        node: NodeId,
        /// Its cluster.
        cluster: ClusterId,
    },
    /// Sets the shard weights, validated by the caller: one for each shard, or `None` for equal weights. The leader includes
    /// them in the next map; other nodes ignore the input.
    SetWeights(Option<Arc<[u32]>>),
    /// Sets or clears a node's cordon (rule M9). The leader proposes it; other nodes ignore the input.
    SetCordon {
        /// The node.
        node: NodeId,
        /// The cordon; `None` clears it.
        cordon: Option<Cordon>,
    },
    /// The recent relative load of each shard, at least 1. Used only by a leader that balances by measured load (rule M16).
    SetLoads(Arc<[u32]>),
    /// An operator's order. The leader starts it if it is valid; other nodes ignore the input. See
    /// [`Engine::progress`](super::Engine::progress).
    Order(Order),
    /// Whether all services of this node report that they are ready. They count as ready until the first such input (rule
    /// M10), unless the node starts unready (rule M10a).
    Ready(bool),
    /// Starts a graceful leave: the node hands its shards over, then waits to be dismissed (rule M5).
    Leave,
    /// The shutdown timeout has passed: the node releases its shards without a hand-over and exits (rule S7).
    ShutdownTimeout,
    /// Transfers leadership to another voter.
    StepDown,
    /// Stops the node immediately.
    Stop,
}

/// Orders the lists of [`Output::Prepare`]: the leader's term, and a count within it.
pub type Round = (Term, u64);

/// Leadership as raft sees it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Leadership {
    /// Current term.
    pub term: Term,
    /// The leader of that term, if known.
    pub leader: Option<RaftId>,
    /// Whether that is this node.
    pub is_leader: bool,
}

/// The raft configuration and, on the leader, the replication progress.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RaftMembers {
    /// The voters; two sets during a joint change.
    pub voters: Vec<BTreeSet<RaftId>>,
    /// All members, non-voters too, with their addresses.
    pub members: BTreeMap<RaftId, SocketAddr>,
    /// On the leader: the last index known to be stored on each member.
    pub matched: BTreeMap<RaftId, LogIndex>,
    /// Last index in this node's log.
    pub last_index: LogIndex,
}

/// A member that lacks at most this many entries, one round of replication, counts as caught up.
const CAUGHT_UP_LAG: u64 = 64;

impl RaftMembers {
    /// The members of this name, with their addresses: two while a node's store is being replaced.
    pub(super) fn named(&self, node: &NodeId) -> impl Iterator<Item = (&RaftId, &SocketAddr)> {
        let first = RaftId {
            node: node.clone(),
            store: StoreId(0),
        };
        let members = self.members.range(first..);
        members.take_while(move |(id, _)| id.node == *node)
    }

    /// Whether the node is a member, with any store.
    pub(super) fn has(&self, node: &NodeId) -> bool {
        self.named(node).next().is_some()
    }

    /// Whether the member could vote without delaying commits (rule M3).
    pub fn has_caught_up(&self, id: &RaftId) -> bool {
        let assumed = mutated(Mutant::PromotedBeforeFirstAck).then_some(&LogIndex(0));
        let matched = self.matched.get(id).or(assumed);
        matched.is_some_and(|matched| self.last_index.0.saturating_sub(matched.0) <= CAUGHT_UP_LAG)
    }

    /// Whether a leader would decide the same from either value. Ignores ordinary replication progress, which changes
    /// constantly.
    pub(super) fn is_equivalent_to(&self, other: &Self) -> bool {
        let caught_up = |id: &RaftId| self.has_caught_up(id) == other.has_caught_up(id);
        self.voters == other.voters
            && self.members == other.members
            && self.members.keys().all(caught_up)
    }
}

/// A target raft configuration, reached by one joint change.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MemberChange {
    /// The voters.
    pub voters: BTreeSet<RaftId>,
    /// All members, voters included, with their addresses.
    pub members: BTreeMap<RaftId, SocketAddr>,
}

/// The lease as request routing sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LeaseView {
    /// Increases when the lease is renewed after it has expired. Guards of an earlier generation are invalid (rule S6).
    pub generation: u64,
    /// The lease is valid strictly before this time.
    pub until: Time,
}

/// What request routing needs to know.
#[derive(Clone, Debug, Default)]
pub struct Routes {
    /// The committed map.
    pub map: Arc<ShardMap>,
    /// What is added to a log index to make an epoch (rule P7). `None` before the first map, when it may still change.
    pub epoch_base: Option<Epoch>,
    /// Index of the pending proposal, if there is one.
    pub pending: Option<LogIndex>,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// The leader's raft term; 0 on a non-member.
    pub leader_term: Term,
    /// The members' addresses.
    pub addrs: Arc<BTreeMap<NodeId, PeerAddr>>,
    /// Members that are suspect, have failed or have left. No more requests are sent to them.
    pub unreachable: Arc<BTreeSet<NodeId>>,
    /// Members that are leaving or have left. They still respond to requests in flight, but their leave notice may arrive
    /// first.
    pub leaving: Arc<BTreeSet<NodeId>>,
    /// The cordoned and drained nodes.
    pub cordons: Arc<Cordons>,
    /// The operator's standing orders.
    pub orders: Arc<Orders>,
}

impl Routes {
    /// Whether the node is gone after announcing that it leaves.
    pub(crate) fn has_left(&self, node: &NodeId) -> bool {
        self.unreachable.contains(node) && self.leaving.contains(node)
    }

    /// Whether the node is missing from the map although it is neither leaving nor drained.
    pub(crate) fn has_dropped(&self, node: &NodeId) -> bool {
        self.map.member(node).is_none()
            && !self.leaving.contains(node)
            && self.cordons.get(node) != Some(&Cordon::Drained)
    }

    /// Whether the peer's address has changed, so that requests sent to `from` will get no response.
    pub(crate) fn has_moved(&self, from: &PeerAddr) -> bool {
        let node = from.node.as_ref();
        let now = node.and_then(|node| self.addrs.get(node));
        now.is_some_and(|now| now.addr != from.addr)
    }
}

/// An action that the engine requests from the driver.
#[derive(Clone, Debug)]
pub enum Output {
    /// Send a datagram.
    Send {
        /// The receiver.
        to: PeerAddr,
        /// The message.
        message: Message,
    },
    /// Fetch a node's tags over a stream; complete with [`Input::TagsPulled`].
    PullTags {
        /// The node's address.
        from: PeerAddr,
        /// Whose tags.
        instance: Instance,
        /// The version that gossip announces.
        version: u64,
    },
    /// Initialise the raft log as this cluster with these members; complete with [`Input::Initialised`].
    Initialise {
        /// The new cluster's id.
        cluster: ClusterId,
        /// Its first voters.
        members: BTreeMap<RaftId, SocketAddr>,
    },
    /// From now on, accept raft messages of this cluster only.
    Accept(ClusterId),
    /// Replace the store, whose log is empty or holds only an initialisation, by an empty one with a new id; complete with
    /// [`Input::StoreReplaced`].
    AbandonLog,
    /// Append an entry if this node leads in exactly `term`. There is no response: the engine observes whether it is applied.
    Propose {
        /// The term.
        term: Term,
        /// The entry.
        message: LogMessage,
    },
    /// Change the raft configuration; complete with [`Input::MembersChanged`].
    ChangeMembers(MemberChange),
    /// Transfer leadership to this member.
    TransferLeadership(RaftId),
    /// Tell a node, which may be this one, which shards it is about to get; complete with [`Input::Prepared`] (rule T1).
    Prepare {
        /// The node.
        to: Instance,
        /// Identifies this list, which replaces earlier ones.
        round: Round,
        /// The shards, with their present epochs. An empty list calls the moves off.
        shards: Vec<(ShardId, Epoch)>,
    },
    /// Run the `acquire` hooks; complete each with [`Input::Acquired`].
    Acquire(Vec<(ShardId, Epoch)>),
    /// Start serving these shards.
    Open(Vec<(ShardId, Epoch)>),
    /// Issue no more guards, wait for those in flight, run the `release` hooks; complete each with [`Input::Drained`].
    Close(Vec<(ShardId, Epoch)>),
    /// The lease changed.
    Lease(LeaseView),
    /// Scale raft's timeouts.
    TimeoutScale {
        /// The timeout scale.
        scale: TimeoutScale,
        /// How much longer raft waits for a response: the round trip to the slowest voter, or a slow follower's latency.
        round_trip: Duration,
    },
    /// The routes changed.
    Routes(Routes),
    /// Publish an event.
    Event(Event),
    /// The node has released its shards and may be stopped. See [`Engine::is_dismissed`](super::Engine::is_dismissed).
    Left,
}
