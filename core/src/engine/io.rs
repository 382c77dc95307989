//! What goes into the engine and what comes out.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::log::entry::LogMessage;
use super::log::state::{Change, Replicated};
use super::membership::Tags;
use super::message::Message;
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

/// Everything that the engine learns.
#[derive(Clone, Debug)]
pub enum Input {
    /// Time passed: due timers fire. Every other input does this too.
    Tick,
    /// A datagram of the protocol.
    Message {
        /// Who sent it, proven by the transport.
        from: Peer,
        /// What it says.
        message: Message,
    },
    /// What raft says about leadership now. On election it must be given *after* the deciding vote arrived (rule L4).
    Leadership(Leadership),
    /// An entry of the protocol was applied, in order; what it did was decided by [`Replicated::apply`].
    Applied {
        /// Log index of the entry.
        index: LogIndex,
        /// Raft term of the entry.
        term: Term,
        /// What it did.
        change: Change,
    },
    /// A snapshot replaced the state machine (rule P3).
    Installed(Replicated),
    /// The application has still to apply entries before this one. Told before the map that the entry, or a snapshot that ends
    /// with it, puts in force; [`CaughtUp`](Self::CaughtUp) follows (rule S8).
    Behind(LogIndex),
    /// The application has applied all entries before this one.
    CaughtUp(LogIndex),
    /// The raft configuration, when it changed, with how far each member has come (leader only).
    RaftMembers(RaftMembers),
    /// A quorum of voters has answered, in this term, heartbeats *sent* at or after this time (rule L3).
    QuorumAck {
        /// Term in which it was answered.
        term: Term,
        /// `q`, on the lease clock.
        sent_at: Time,
    },
    /// The result of [`Output::ChangeMembers`]: the change ended, well or not.
    MembersChanged {
        /// Whether it took effect.
        done: bool,
    },
    /// Clock and suspend-counting clock parted: the machine slept. Leases are dropped.
    ClockJumped,
    /// All guards of a closed shard are gone and its hooks have ended: answer to [`Output::Close`].
    Drained(Vec<(ShardId, Epoch)>),
    /// The `acquire` hooks of these have ended: answer to [`Output::Acquire`].
    Acquired {
        /// They may be served.
        shards: Vec<(ShardId, Epoch)>,
        /// They may not: the hook is to be run again, later.
        failed: Vec<(ShardId, Epoch)>,
    },
    /// Answer to [`Output::PullTags`]; `None`: it failed, the engine tries again.
    TagsPulled {
        /// Whose tags.
        from: Instance,
        /// Their version.
        version: u64,
        /// The tags.
        tags: Option<Tags>,
    },
    /// How long it takes at present until entries are durable on this node's disk.
    DiskTakes(Duration),
    /// Others reach this node at another address from now on.
    Moved(SocketAddr),
    /// These are the addresses behind the names among its seeds now.
    LookedUp(Vec<SocketAddr>),
    /// The raft log of this node is initialised, by itself or by a leader.
    Initialised {
        /// The cluster it belongs to.
        cluster: ClusterId,
        /// Whether it holds nothing but an initialisation: the first membership and blank entries. It is told again
        /// when that changes; in doubt `false`. A store that holds a log is reported before any other input.
        only_own: bool,
    },
    /// The node's store is an older copy of itself: a leader knows more entries of it than it holds (rule P6).
    StoreIsOlder {
        /// The last entry that the store has acknowledged.
        acknowledged: LogIndex,
        /// The last one that was found in it.
        found: LogIndex,
    },
    /// The node's store was replaced by an empty one (after [`Output::AbandonLog`]).
    StoreReplaced(StoreId),
    /// For a non-member: what a member said about leader and map.
    Observed {
        /// The leader, if one is known.
        leader: Option<NodeId>,
        /// The committed map.
        map: Arc<ShardMap>,
    },
    /// A peer refuses this run because a newer one of the same name was seen (the transport says so).
    Superseded {
        /// The newer run, if the peer named it.
        by: Option<BootId>,
    },
    /// The transport has refused a node of another cluster with the same name (rule B4).
    ForeignCluster {
        /// The node.
        node: NodeId,
        /// Its cluster.
        cluster: ClusterId,
    },
    /// The application asks for these weights, checked by the caller: one for each shard, or `None`: all weigh the same.
    /// On the leader they come with the next map; on any other node nothing happens.
    SetWeights(Option<Arc<[u32]>>),
    /// Somebody asks that shards be kept from a node, or not any more (`None`). On the leader it goes into the log, on
    /// any other node nothing happens (rule M9).
    SetCordon {
        /// The node.
        node: NodeId,
        /// What is to hold for it.
        cordon: Option<Cordon>,
    },
    /// How much work each shard has made lately, compared to the others: one number for each, at least 1. On the leader of a cluster
    /// that balances by it (rule M16); on any other node nothing happens.
    SetLoads(Arc<[u32]>),
    /// An operator orders something. On the leader it is begun, if it can be; on any other node nothing happens. How far it is:
    /// [`Engine::progress`](super::Engine::progress).
    Order(Order),
    /// Whether all services of this node say that they are ready; they are until the first such input (rule M10).
    Ready(bool),
    /// The application asks to leave: drain, then be removed (rule M5).
    Leave,
    /// The time to leave is up: the node puts down what it has, and goes (rule S7).
    PutDown,
    /// The application asks that another node leads.
    StepDown,
    /// The node stops at once.
    Stop,
}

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

/// The raft configuration and, on the leader, its progress.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RaftMembers {
    /// Voters; two sets while a joint change is under way.
    pub voters: Vec<BTreeSet<RaftId>>,
    /// All members, non-voters too, with their addresses.
    pub members: BTreeMap<RaftId, SocketAddr>,
    /// On the leader: the last index known to be stored on each member.
    pub matched: BTreeMap<RaftId, LogIndex>,
    /// Last index in this node's log.
    pub last_index: LogIndex,
}

/// A member that lacks at most so many entries has caught up: it is one round of replication behind.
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

    /// Whether the node is a member, with whatever store.
    pub(super) fn has(&self, node: &NodeId) -> bool {
        self.named(node).next().is_some()
    }

    /// Whether the member could vote without holding up the others.
    pub fn has_caught_up(&self, id: &RaftId) -> bool {
        let matched = self.matched.get(id).copied().unwrap_or(LogIndex(0));
        self.last_index.0.saturating_sub(matched.0) <= CAUGHT_UP_LAG
    }

    /// Whether a leader that knew the other decides as it did: entries come and are stored all the time.
    pub(super) fn is_equivalent_to(&self, other: &Self) -> bool {
        let caught_up = |id: &RaftId| self.has_caught_up(id) == other.has_caught_up(id);
        self.voters == other.voters
            && self.members == other.members
            && self.members.keys().all(caught_up)
    }
}

/// The raft configuration that should be: reached by one joint change.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MemberChange {
    /// The voters.
    pub voters: BTreeSet<RaftId>,
    /// All members, voters included, with their addresses.
    pub members: BTreeMap<RaftId, SocketAddr>,
}

/// The lease as the router must see it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LeaseView {
    /// Guards of another generation are void: a lapse lay between (rule S6).
    pub generation: u64,
    /// Valid before this time; never, if it has passed.
    pub until: Time,
}

/// Where requests go.
#[derive(Clone, Debug, Default)]
pub struct Routes {
    /// The committed map.
    pub map: Arc<ShardMap>,
    /// Index of the pending proposal, if there is one.
    pub pending: Option<LogIndex>,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// The term that raft knows it to lead in; 0 on a non-member.
    pub leader_term: Term,
    /// Where members are.
    pub addrs: Arc<BTreeMap<NodeId, PeerAddr>>,
    /// Members that are suspect, failed or have left: nothing more is sent to them.
    pub unreachable: Arc<BTreeSet<NodeId>>,
    /// Members that are leaving or have left: they answer what they were sent, though their goodbye may arrive first.
    pub leaving: Arc<BTreeSet<NodeId>>,
    /// Nodes that the operator keeps shards from.
    pub cordons: Arc<Cordons>,
    /// The operator's standing orders.
    pub orders: Arc<Orders>,
}

impl Routes {
    /// Whether the leader has left the node out of the map although nobody meant it to go.
    pub(crate) fn has_dropped(&self, node: &NodeId) -> bool {
        self.map.member(node).is_none()
            && !self.leaving.contains(node)
            && self.cordons.get(node) != Some(&Cordon::Drained)
    }

    /// Whether this node is at another address now: what was sent to it at that one is not answered any more.
    pub(crate) fn has_moved(&self, from: &PeerAddr) -> bool {
        let node = from.node.as_ref();
        let now = node.and_then(|node| self.addrs.get(node));
        now.is_some_and(|now| now.addr != from.addr)
    }
}

/// Everything that the engine wants done.
#[derive(Clone, Debug)]
pub enum Output {
    /// Send a datagram.
    Send {
        /// To whom.
        to: PeerAddr,
        /// What.
        message: Message,
    },
    /// Fetch a node's tags over a stream; answer with [`Input::TagsPulled`].
    PullTags {
        /// From whom.
        from: PeerAddr,
        /// Whose tags.
        instance: Instance,
        /// The version that gossip speaks of.
        version: u64,
    },
    /// Initialise the raft log with these members, as this cluster; answer with [`Input::Initialised`].
    Initialise {
        /// The new cluster's id.
        cluster: ClusterId,
        /// Its first voters.
        members: BTreeMap<RaftId, SocketAddr>,
    },
    /// Raft messages of this cluster are acceptable from now on (and of no other).
    Accept(ClusterId),
    /// Throw the log away, which is empty or holds nothing but an initialisation, and begin with an empty store of
    /// a new id; answer with [`Input::StoreReplaced`].
    AbandonLog,
    /// Append to the log if this node leads in exactly `term`: fire and observe.
    Propose {
        /// The term.
        term: Term,
        /// The entry.
        message: LogMessage,
    },
    /// Change the raft configuration; answer with [`Input::MembersChanged`].
    ChangeMembers(MemberChange),
    /// Hand leadership to this member.
    TransferLeadership(RaftId),
    /// Run the `acquire` hooks; answer each with [`Input::Acquired`].
    Acquire(Vec<(ShardId, Epoch)>),
    /// Answer requests for these from now on.
    Open(Vec<(ShardId, Epoch)>),
    /// Hand out no more guards, wait for those in flight, run the `release` hooks; answer each with [`Input::Drained`].
    Close(Vec<(ShardId, Epoch)>),
    /// The lease changed.
    Lease(LeaseView),
    /// All times of raft are to run at this pace, and the slowest voter takes this long to answer.
    Pace {
        /// The pace.
        pace: TimeoutScale,
        /// How long an answer takes.
        round_trip: Duration,
    },
    /// Where requests go changed.
    Routes(Routes),
    /// Something happened.
    Event(Event),
    /// The node has put its shards down and may be stopped. See [`Engine::is_dismissed`](super::Engine::is_dismissed).
    Left,
}
