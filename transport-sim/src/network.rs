//! What all transports of one simulation share: who is believed, what is lost, and the fingerprint of the run.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use funk::NodeId;
use funk::internal::lock;
use turmoil::net::UdpSocket;

use crate::links::{Admission, Direction, Links, Packet};
use crate::ports::{Hosts, Socket};
use crate::random::Random;

/// The transport between the nodes of a simulation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Network {
    /// [`SimTransport`](crate::SimTransport): streams over simulated TCP, datagrams over simulated UDP. It is the faster one,
    /// and its fingerprint covers every byte.
    #[default]
    Tcp,
    /// The QUIC transport that ships, TLS included, over simulated UDP. Its fingerprint covers the length of every
    /// packet but not the content, because the keys come from the operating system.
    Quic,
}

/// Which names the nodes on a simulated host may use.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Names {
    /// Only the name of the host. Over QUIC it has certificates for that name only.
    #[default]
    OfHosts,
    /// Any name: for tests that run several nodes on one host.
    Claimed,
}

/// The network that the transports of one simulation share. Clones refer to the same network.
#[derive(Clone)]
pub struct SimNetwork(Arc<Mutex<State>>);

struct State {
    names: Names,
    fingerprint: u64,
    messages: u64,
    loss: f64,
    chance: u64,
    hosts: Hosts,
    links: Links,
    /// Where the node of each name listens, or did before it went.
    nodes: BTreeMap<NodeId, SocketAddr>,
    /// Counts the runs of hosts, and the certificates that ended.
    moment: u64,
    /// When the present run of each host began.
    begun: BTreeMap<IpAddr, u64>,
    /// Hosts whose certificates have ended, and when.
    ended: BTreeMap<IpAddr, u64>,
}

impl fmt::Debug for SimNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimNetwork({:016x})", self.fingerprint())
    }
}

impl SimNetwork {
    /// Creates a network without loss. `seed` is for everything random in it.
    pub fn new(names: Names, seed: u64) -> Self {
        Self(Arc::new(Mutex::new(State {
            names,
            fingerprint: 0,
            messages: 0,
            loss: 0.0,
            chance: seed,
            hosts: Hosts::default(),
            links: Links::default(),
            nodes: BTreeMap::new(),
            moment: 0,
            begun: BTreeMap::new(),
            ended: BTreeMap::new(),
        })))
    }

    /// A hash over all messages so far, in order: time, sender, receiver, length and bytes of each. The bytes of QUIC packets
    /// are left out, because their keys differ in every run.
    pub fn fingerprint(&self) -> u64 {
        self.lock().fingerprint
    }

    /// Number of messages sent so far: datagrams and pieces of streams, or QUIC packets.
    pub fn messages(&self) -> u64 {
        self.lock().messages
    }

    /// Loses each datagram and each QUIC packet with this probability, from 0 to 1. Streams over TCP lose data only through
    /// cuts.
    pub fn lose_datagrams(&self, probability: f64) {
        self.lock().loss = probability.clamp(0.0, 1.0);
    }

    /// Says whether the certificate of the node on this host has ended. Nobody makes a new connection with it then, while what is
    /// connected goes on. Only for [`Network::Tcp`]: with QUIC, give the transport other credentials.
    pub(crate) fn end_certificate(&self, host: IpAddr, has_ended: bool) {
        let mut state = self.lock();
        state.moment += 1;
        let moment = state.moment;
        match has_ended {
            true => drop(state.ended.entry(host).or_insert(moment)),
            false => drop(state.ended.remove(&host)),
        }
    }

    /// Why two hosts cannot make a connection with each other.
    pub(crate) fn certificate_problem(&self, a: IpAddr, b: IpAddr) -> Option<String> {
        let state = self.lock();
        let ended = [a, b]
            .into_iter()
            .find(|host| state.ended.contains_key(host));
        ended.map(|host| format!("the certificate of {host} has ended"))
    }

    /// Whether datagrams pass between two hosts: on a connection from before a certificate ended they do.
    pub(crate) fn passes(&self, a: IpAddr, b: IpAddr) -> bool {
        let state = self.lock();
        let ended = [a, b]
            .into_iter()
            .filter_map(|host| state.ended.get(&host))
            .min();
        let begun = |host| state.begun.get(&host).copied().unwrap_or_default();
        ended.is_none_or(|ended| begun(a) < *ended && begun(b) < *ended)
    }

    /// The node of this name listens there.
    pub(crate) fn listens(&self, node: &NodeId, addr: SocketAddr) {
        self.lock().nodes.insert(node.clone(), addr);
    }

    /// Where the node listens, or did before it went: what a look-up of its host's name finds.
    pub(crate) fn find(&self, host: &str) -> Option<SocketAddr> {
        let state = self.lock();
        let mut nodes = state.nodes.iter();
        nodes.find_map(|(node, addr)| (node.as_str() == host).then_some(*addr))
    }

    /// Notes that a message leaves.
    pub(crate) fn note(&self, from: SocketAddr, to: SocketAddr, bytes: &[u8]) {
        self.lock().note(from, to, bytes.len(), bytes);
    }

    /// Notes that a packet leaves whose bytes differ from run to run.
    pub(crate) fn note_length(&self, from: SocketAddr, to: SocketAddr, len: usize) {
        self.lock().note(from, to, len, &[]);
    }

    /// A socket of that host was opened; it closes at the latest with the next run of the host.
    pub(crate) fn enlist<T: Send + 'static>(&self, host: IpAddr, socket: &Arc<Socket<T>>) {
        self.lock().hosts.enlist(host, socket);
    }

    /// Takes a host's power: nothing leaves it any more.
    pub(crate) fn power_off(&self, host: IpAddr) {
        self.lock().hosts.power_off(host);
    }

    /// A run of a host begins. To be called within the host.
    pub(crate) fn power_on(&self, host: IpAddr) {
        let earlier = {
            let mut state = self.lock();
            state.moment += 1;
            let moment = state.moment;
            state.begun.insert(host, moment);
            state.hosts.power_on(host)
        };
        earlier.iter().for_each(|socket| socket.close());
    }

    /// Whether a host can send.
    pub(crate) fn has_power(&self, host: IpAddr) -> bool {
        self.lock().hosts.has_power(host)
    }

    /// Whether the network swallows this datagram.
    pub(crate) fn loses(&self) -> bool {
        let mut state = self.lock();
        if state.loss == 0.0 {
            return false;
        }
        state.chance = state.chance.wrapping_add(0x9e37_79b9_7f4a_7c15);
        // 53 bits, as many as a float holds.
        let drawn = (scramble(state.chance) >> 11) as f64 / (1_u64 << 53) as f64;
        drawn < state.loss
    }

    pub(crate) fn set_rate(&self, direction: Direction, bytes_per_second: Option<u64>) {
        self.lock().links.set_rate(direction, bytes_per_second);
    }

    /// Sends a datagram from the running host, as fast as its link allows. Returns `false` if it was dropped.
    #[allow(
        clippy::disallowed_methods,
        reason = "the network's part: it is not paused with the node"
    )]
    pub(crate) fn send(
        &self,
        from: IpAddr,
        socket: &Arc<UdpSocket>,
        to: SocketAddr,
        bytes: &[u8],
    ) -> bool {
        let (now, weak) = (now(), Arc::downgrade(socket));
        let admission = self.lock().links.admit(now, from, weak, to, bytes);
        match (admission, tokio::runtime::Handle::try_current()) {
            (Admission::Unlimited, _) => socket.try_send_to(bytes, to).is_ok(),
            (Admission::Queued(sent_at), Ok(host)) => {
                let network = self.clone();
                host.spawn(async move {
                    tokio::time::sleep(sent_at - now).await;
                    let due = network.lock().links.take_due(sent_at, (from, to.ip()));
                    due.into_iter().for_each(Packet::send);
                });
                true
            }
            (Admission::Queued(_) | Admission::Dropped, _) => false,
        }
    }

    /// How long a piece of a stream must wait for its link, if that has a limit.
    pub(crate) fn reserve(&self, direction: Direction, bytes: usize) -> Option<Duration> {
        self.lock().links.reserve(now(), direction, bytes)
    }

    /// The largest piece of a stream, if the link has a limit.
    pub(crate) fn piece_bytes(&self, direction: Direction) -> Option<usize> {
        self.lock().links.piece_bytes(direction)
    }

    /// Whether a node at this address may bear this name.
    pub(crate) fn believes(&self, node: &NodeId, ip: IpAddr) -> bool {
        match self.lock().names {
            Names::Claimed => true,
            Names::OfHosts => turmoil::reverse_lookup(ip).as_deref() == Some(node.as_str()),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }
}

impl State {
    fn note(&mut self, from: SocketAddr, to: SocketAddr, len: usize, bytes: &[u8]) {
        let now = now();
        self.messages += 1;
        let mut hash = self.fingerprint;
        for addr in [from, to] {
            hash = mix(hash, u64::from(addr.port()));
            hash = match addr.ip() {
                IpAddr::V4(ip) => mix(hash, u64::from(ip.to_bits())),
                IpAddr::V6(ip) => mix(mix(hash, ip.to_bits() as u64), (ip.to_bits() >> 64) as u64),
            };
        }
        hash = [now.as_nanos() as u64, len as u64]
            .into_iter()
            .fold(hash, mix);
        let (words, rest) = bytes.as_chunks();
        let mut last = [0; 8];
        last[..rest.len()].copy_from_slice(rest);
        for word in words.iter().chain([&last]) {
            hash = mix(hash, u64::from_le_bytes(*word));
        }
        self.fingerprint = hash;
    }
}

fn now() -> Duration {
    turmoil::sim_elapsed().unwrap_or_default()
}

fn mix(hash: u64, word: u64) -> u64 {
    scramble(hash.rotate_left(5) ^ word)
}

/// A number that has nothing to do with others of its kind, and follows from this one.
pub(crate) fn scramble(z: u64) -> u64 {
    Random::new(z).next()
}
