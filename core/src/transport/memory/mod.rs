//! An in-process network for unit tests: no sockets, no certificates, and fault injection.
//!
//! ```
//! use funk::transport::memory::MemoryNetwork;
//! use funk::transport::Transport;
//!
//! let network = MemoryNetwork::new();
//! let (alice, bob) = (network.transport(), network.transport());
//! network.cut(alice.local_addr(), bob.local_addr());
//! network.heal_all();
//! ```
//!
//! The network authenticates nothing: it trusts the names that nodes start with.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng;
use tokio::sync::mpsc;

use super::pipes::{self, Pipes};
use super::{
    BoxFuture, ClusterGate, Incoming, LocalNode, Peer, PeerKind, Stream, Transport,
    TransportCounters, TransportError,
};
use crate::runtime::Environment;
use crate::types::ids::{BootId, Instance, NodeId, PeerAddr};
use crate::types::limits::MAX_DATAGRAM_BYTES;
use crate::types::sync::lock;

/// Datagrams and streams that wait for a node; further datagrams are dropped and counted, further streams wait.
const INCOMING_QUEUE: usize = 1_024;
/// Timeout of a connection attempt across a partition.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of tracked streams at which closed ones are first pruned.
const FIRST_SWEEP: usize = 64;

/// A network between nodes in one process, for tests, with faults on demand. Clones are the same network.
#[derive(Clone)]
pub struct MemoryNetwork(Arc<Mutex<State>>);

/// A node's transport on a [`MemoryNetwork`]. Dropping it closes it.
pub struct MemoryTransport {
    network: MemoryNetwork,
    id: u64,
}

struct State {
    /// Every transport that was not dropped, including closed ones.
    nodes: BTreeMap<u64, Node>,
    /// The transports that hold an address.
    listening: BTreeMap<SocketAddr, u64>,
    /// Pairs that cannot reach each other, smaller address first.
    cuts: BTreeSet<(SocketAddr, SocketAddr)>,
    streams: Vec<Open>,
    sweep_at: usize,
    next: u64,
    loss: f64,
    chance: ChaCha8Rng,
}

struct Node {
    addr: SocketAddr,
    running: Option<Running>,
    gate: ClusterGate,
    counters: TransportCounters,
}

struct Running {
    local: LocalNode,
    incoming: mpsc::Sender<Incoming>,
    /// Newest incarnation seen, for each name.
    newest: BTreeMap<NodeId, BootId>,
}

/// A tracked stream, so that faults can be applied to it.
struct Open {
    ends: [End; 2],
    pipes: Weak<Pipes>,
}

struct End {
    id: u64,
    addr: SocketAddr,
    instance: Instance,
    kind: PeerKind,
}

/// Why a message does not reach its destination.
enum Obstacle {
    /// A partition: the sender gets no error.
    Silence,
    Error(TransportError),
}

impl Default for MemoryNetwork {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for MemoryNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("MemoryNetwork")
    }
}

impl fmt::Debug for MemoryTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let addr = self.local_addr();
        f.debug_tuple("MemoryTransport").field(&addr).finish()
    }
}

impl MemoryNetwork {
    /// Creates an empty network without faults.
    pub fn new() -> Self {
        Self(Arc::new(Mutex::new(State {
            nodes: BTreeMap::new(),
            listening: BTreeMap::new(),
            cuts: BTreeSet::new(),
            streams: Vec::new(),
            sweep_at: FIRST_SWEEP,
            next: 0,
            loss: 0.0,
            chance: ChaCha8Rng::seed_from_u64(0),
        })))
    }

    /// Creates a transport at an address of its own.
    pub fn transport(&self) -> Arc<MemoryTransport> {
        let mut state = self.lock();
        loop {
            state.next += 1;
            let [.., a, b, c] = state.next.to_be_bytes();
            let addr = (Ipv4Addr::new(10, a, b, c), 7_000).into();
            if !state.listening.contains_key(&addr) {
                return self.bind(&mut state, addr);
            }
        }
    }

    /// Creates a transport at a given address, which must be free: never used, or its transport closed, aborted or
    /// dropped.
    pub fn transport_at(&self, addr: SocketAddr) -> Result<Arc<MemoryTransport>, TransportError> {
        let mut state = self.lock();
        if state.listening.contains_key(&addr) {
            let reason = "the address is in use".to_owned();
            return Err(TransportError::Bind { addr, reason });
        }
        state.next += 1;
        Ok(self.bind(&mut state, addr))
    }

    fn bind(&self, state: &mut State, addr: SocketAddr) -> Arc<MemoryTransport> {
        let id = state.next;
        state.listening.insert(addr, id);
        let node = Node {
            addr,
            running: None,
            gate: ClusterGate::default(),
            counters: TransportCounters::default(),
        };
        state.nodes.insert(id, node);
        Arc::new(MemoryTransport {
            network: self.clone(),
            id,
        })
    }

    /// Changes the address of a running node, as a DHCP server might. Streams at the old address stall permanently. Does
    /// nothing if the new address is in use.
    pub fn move_node(&self, from: SocketAddr, to: SocketAddr) {
        let mut state = self.lock();
        if !state.listening.contains_key(&to)
            && let Some(id) = state.listening.remove(&from)
        {
            state.listening.insert(to, id);
            if let Some(node) = state.nodes.get_mut(&id) {
                node.addr = to;
            }
            state.update_streams();
        }
    }

    /// Partitions two addresses from each other, in both directions: datagrams are lost, and streams stall.
    #[doc(alias = "partition")]
    pub fn cut(&self, a: SocketAddr, b: SocketAddr) {
        let mut state = self.lock();
        state.cuts.insert(pair(a, b));
        state.update_streams();
    }

    /// Breaks the open streams between two addresses, as the timeout of a connection does.
    #[doc(hidden)]
    pub fn break_streams(&self, a: SocketAddr, b: SocketAddr) {
        let state = self.lock();
        let is_between =
            |stream: &&Open| pair(stream.ends[0].addr, stream.ends[1].addr) == pair(a, b);
        let streams = state.streams.iter().filter(is_between);
        let streams = Vec::from_iter(streams.filter_map(|stream| stream.pipes.upgrade()));
        drop(state);
        streams.iter().for_each(|pipes| pipes.sever());
    }

    /// Cuts an address off from all that are on the network now.
    pub fn isolate(&self, addr: SocketAddr) {
        let mut state = self.lock();
        let others: Vec<SocketAddr> = state.listening.keys().copied().collect();
        let others = others.into_iter().filter(|other| *other != addr);
        state.cuts.extend(others.map(|other| pair(addr, other)));
        state.update_streams();
    }

    /// Ends the cut between two addresses. Streams between them resume.
    pub fn heal(&self, a: SocketAddr, b: SocketAddr) {
        let mut state = self.lock();
        state.cuts.remove(&pair(a, b));
        state.update_streams();
    }

    /// Ends all cuts.
    pub fn heal_all(&self) {
        let mut state = self.lock();
        state.cuts.clear();
        state.update_streams();
    }

    /// Makes the network lose datagrams, each with this probability from 0 to 1. The same ones are lost in every run.
    pub fn lose_datagrams(&self, probability: f64) {
        self.lock().loss = probability.clamp(0.0, 1.0);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }
}

fn pair(a: SocketAddr, b: SocketAddr) -> (SocketAddr, SocketAddr) {
    (a.min(b), a.max(b))
}

impl State {
    fn running(&self, id: u64) -> Option<&Running> {
        self.nodes.get(&id)?.running.as_ref()
    }

    fn count(&mut self, id: u64, count: impl FnOnce(&mut TransportCounters)) {
        if let Some(node) = self.nodes.get_mut(&id) {
            count(&mut node.counters);
        }
    }

    /// Performs the handshake from `from` to `to`, and returns the node that was reached.
    fn handshake(&mut self, from: u64, to: &PeerAddr) -> Result<u64, Obstacle> {
        let addr = to.addr;
        let caller = self
            .running(from)
            .ok_or(Obstacle::Error(TransportError::Closed))?;
        let caller_local = caller.local.clone();
        let caller_addr = self.nodes[&from].addr;
        if self.cuts.contains(&pair(caller_addr, addr)) {
            return Err(Obstacle::Silence);
        }
        let found = self.listening.get(&addr).copied();
        let Some((id, callee)) = found.and_then(|id| Some((id, self.running(id)?))) else {
            let reason = "no transport listens there".to_owned();
            return Err(Obstacle::Error(TransportError::Unreachable {
                addr,
                reason,
            }));
        };
        let callee_local = callee.local.clone();
        if callee_local.kind == PeerKind::Client {
            let reason = "a client accepts no connections".to_owned();
            return Err(Obstacle::Error(TransportError::Unreachable {
                addr,
                reason,
            }));
        }
        let (caller_gate, callee_gate) = (&self.nodes[&from].gate, &self.nodes[&id].gate);
        let there = callee_gate.check_ranked(
            &caller_local.instance.node,
            caller_gate.cluster(),
            caller_gate.rank(),
        );
        let here = caller_gate.check_ranked(
            &callee_local.instance.node,
            callee_gate.cluster(),
            callee_gate.rank(),
        );
        if let Err(foreign) = here.and(there) {
            for side in [from, id] {
                self.count(side, |counters| counters.refused += 1);
            }
            let reason = foreign.to_string();
            return Err(Obstacle::Error(TransportError::Refused { addr, reason }));
        }
        let is_node = caller_local.kind == PeerKind::Node;
        let superseded = is_node && self.is_stale(id, &caller_local.instance);
        if superseded {
            let by = self.running(id).and_then(|running| {
                let newest = running.newest.get(&caller_local.instance.node);
                newest.copied()
            });
            self.notify_superseded(from, by);
        }
        let stale = superseded || self.is_stale(from, &callee_local.instance);
        let spoken = caller_local.versions.common(callee_local.versions);
        let (reason, both) = if let Err(none) = spoken {
            (none.to_string(), true)
        } else if callee_local.cluster != caller_local.cluster {
            (format!("its cluster is {}", callee_local.cluster), true)
        } else if to
            .node
            .as_ref()
            .is_some_and(|name| *name != callee_local.instance.node)
        {
            (format!("it is {}", callee_local.instance.node), false)
        } else if stale {
            ("a newer run of the same name was seen".to_owned(), true)
        } else {
            self.record_incarnation(from, &callee_local.instance);
            if is_node {
                self.record_incarnation(id, &caller_local.instance);
            }
            return Ok(id);
        };
        self.count(from, |counters| counters.refused += 1);
        if both {
            self.count(id, |counters| counters.refused += 1);
        }
        Err(Obstacle::Error(TransportError::Refused { addr, reason }))
    }

    fn is_stale(&self, at: u64, peer: &Instance) -> bool {
        let newest = self
            .running(at)
            .and_then(|running| running.newest.get(&peer.node));
        newest.is_some_and(|newest| peer.boot < *newest)
    }

    fn notify_superseded(&self, at: u64, by: Option<BootId>) {
        if let Some(running) = self.running(at) {
            // If the queue is full, the node is notified at its next attempt.
            let _ = running.incoming.try_send(Incoming::Superseded { by });
        }
    }

    /// Records a peer's incarnation, and resets the streams with its earlier ones.
    fn record_incarnation(&mut self, at: u64, peer: &Instance) {
        let node = self.nodes.get_mut(&at);
        let Some(running) = node.and_then(|node| node.running.as_mut()) else {
            return;
        };
        let before = running.newest.insert(peer.node.clone(), peer.boot);
        if before.is_none_or(|before| before == peer.boot) {
            return;
        }
        for stream in &self.streams {
            let [a, b] = &stream.ends;
            let is_older = |end: &End| {
                end.kind == PeerKind::Node
                    && end.instance.node == peer.node
                    && end.instance.boot < peer.boot
            };
            let replaced = (a.id == at && is_older(b)) || (b.id == at && is_older(a));
            if let (true, Some(pipes)) = (replaced, stream.pipes.upgrade()) {
                pipes.replace();
            }
        }
    }

    /// Applies the cuts, and the changes of addresses, to the streams that there are.
    fn update_streams(&self) {
        let has_moved = |end: &End| {
            let node = self.nodes.get(&end.id);
            node.is_some_and(|node| node.addr != end.addr)
        };
        for stream in &self.streams {
            let [a, b] = &stream.ends;
            let is_cut = self.cuts.contains(&pair(a.addr, b.addr));
            if let Some(pipes) = stream.pipes.upgrade() {
                pipes.freeze(is_cut || has_moved(a) || has_moved(b));
            }
        }
    }

    fn streams_of(&self, id: u64) -> impl Iterator<Item = Arc<Pipes>> {
        let of_node = move |stream: &&Open| stream.ends.iter().any(|end| end.id == id);
        let streams = self.streams.iter().filter(of_node);
        streams.filter_map(|stream| stream.pipes.upgrade())
    }

    /// The node as the other one sees it.
    fn peer(&self, id: u64, other: u64) -> Option<Peer> {
        let node = self.nodes.get(&id)?;
        let local = &node.running.as_ref()?.local;
        let others = self.running(other)?.local.versions;
        Some(Peer {
            version: local.versions.common(others).ok()?,
            instance: local.instance.clone(),
            kind: local.kind,
            addr: node.addr,
        })
    }

    fn send(&mut self, from: u64, to: &PeerAddr, payload: Bytes) {
        let is_lost = self.loss > 0.0 && self.chance.random_bool(self.loss);
        let fits = payload.len() <= MAX_DATAGRAM_BYTES;
        let reached = if fits && !is_lost {
            self.handshake(from, to).ok()
        } else {
            None
        };
        let delivered = reached.map(|id| {
            let incoming = self
                .peer(from, id)
                .map(|from| Incoming::Datagram { from, payload });
            let sent = incoming
                .zip(self.running(id))
                .map(|(incoming, to)| to.incoming.try_send(incoming));
            (id, matches!(sent, Some(Ok(()))))
        });
        match delivered {
            Some((_, true)) => {}
            Some((id, false)) => self.count(id, |counters| counters.datagrams_dropped += 1),
            None => self.count(from, |counters| counters.datagrams_dropped += 1),
        }
    }

    /// Our end of a new stream, and where its other end has to go.
    fn connect(&mut self, from: u64, to: &PeerAddr) -> Result<Connected, Obstacle> {
        let id = self.handshake(from, to)?;
        let gone = || Obstacle::Error(TransportError::Closed);
        let (opener, peer) = self
            .peer(from, id)
            .zip(self.peer(id, from))
            .ok_or_else(gone)?;
        let (pipes, ours, theirs) = pipes::new();
        let end = |id, peer: &Peer| End {
            id,
            addr: peer.addr,
            instance: peer.instance.clone(),
            kind: peer.kind,
        };
        self.streams.push(Open {
            ends: [end(from, &opener), end(id, &peer)],
            pipes: Arc::downgrade(&pipes),
        });
        if self.streams.len() >= self.sweep_at {
            self.streams.retain(|open| open.pipes.strong_count() > 0);
            self.sweep_at = FIRST_SWEEP.max(2 * self.streams.len());
        }
        let incoming = self.running(id).ok_or_else(gone)?.incoming.clone();
        let offer = Incoming::Stream {
            from: opener,
            stream: theirs,
        };
        Ok(Connected {
            peer,
            ours,
            offer,
            incoming,
        })
    }
}

struct Connected {
    peer: Peer,
    ours: Stream,
    offer: Incoming,
    incoming: mpsc::Sender<Incoming>,
}

impl MemoryTransport {
    /// Takes the node off the network.
    fn end(&self, end_stream: impl Fn(&Pipes)) {
        let mut state = self.network.lock();
        state
            .streams_of(self.id)
            .for_each(|pipes| end_stream(&pipes));
        if let Some(node) = state.nodes.get_mut(&self.id) {
            node.running = None;
            let addr = node.addr;
            if state.listening.get(&addr) == Some(&self.id) {
                state.listening.remove(&addr);
            }
        }
    }

    fn is_ended(&self, state: &State) -> bool {
        let listening = state.nodes.get(&self.id);
        let listening = listening.and_then(|node| state.listening.get(&node.addr));
        listening != Some(&self.id)
    }
}

impl Transport for MemoryTransport {
    fn start(&self, local: LocalNode) -> Result<mpsc::Receiver<Incoming>, TransportError> {
        let mut state = self.network.lock();
        if self.is_ended(&state) {
            return Err(TransportError::Closed);
        }
        let (incoming, receiver) = mpsc::channel(INCOMING_QUEUE);
        if let Some(node) = state.nodes.get_mut(&self.id) {
            node.running = Some(Running {
                local,
                incoming,
                newest: BTreeMap::new(),
            });
        }
        Ok(receiver)
    }

    fn set_gate(&self, gate: ClusterGate) {
        if let Some(node) = self.network.lock().nodes.get_mut(&self.id) {
            node.gate = gate;
        }
    }

    fn local_addr(&self) -> SocketAddr {
        // The entry exists until the transport is dropped.
        self.network.lock().nodes[&self.id].addr
    }

    /// The in-memory network trusts every peer.
    fn may_operate(&self, _: &Peer) -> bool {
        true
    }

    /// Nodes in memory are those of tests, which need not wait.
    fn has_new_address(&self) -> bool {
        true
    }

    fn send_datagram(&self, to: &PeerAddr, payload: Bytes) {
        self.network.lock().send(self.id, to, payload);
    }

    fn open_stream<'a>(
        &'a self,
        to: &'a PeerAddr,
    ) -> BoxFuture<'a, Result<(Peer, Stream), TransportError>> {
        Box::pin(async move {
            let addr = to.addr;
            let unreachable = |reason: &str| TransportError::Unreachable {
                addr,
                reason: reason.to_owned(),
            };
            let mut connected = self.network.lock().connect(self.id, to);
            if let Err(Obstacle::Silence) = connected {
                Environment::current().sleep(CONNECT_TIMEOUT).await;
                connected = self.network.lock().connect(self.id, to);
            }
            let connected = connected.map_err(|obstacle| match obstacle {
                Obstacle::Silence => unreachable("no answer in time"),
                Obstacle::Error(error) => error,
            })?;
            let offered = connected.incoming.send(connected.offer).await;
            offered.map_err(|_| unreachable("the peer has closed"))?;
            Ok((connected.peer, connected.ours))
        })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async { self.end(Pipes::sever) })
    }

    fn abort(&self) {
        self.end(Pipes::kill);
    }

    fn counters(&self) -> TransportCounters {
        let state = self.network.lock();
        let node = state.nodes.get(&self.id);
        node.map(|node| node.counters).unwrap_or_default()
    }
}

impl Drop for MemoryTransport {
    fn drop(&mut self) {
        self.end(Pipes::sever);
        self.network.lock().nodes.remove(&self.id);
    }
}

#[cfg(test)]
mod tests;
