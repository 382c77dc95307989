//! [`QuicTransport`]: a bound socket at first, and a running endpoint once the node has started.

use std::net::{SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use bytes::Bytes;
use funk::ids::PeerAddr;
use funk::internal::lock;
use funk::runtime::Environment;
use funk::transport::{
    BoxFuture, ClusterGate, Incoming, LocalNode, Peer, PeerKind, Stream, Transport,
    TransportCounters, TransportError,
};
use quinn::AsyncUdpSocket;
use tokio::sync::mpsc;

use crate::api::client_port::ClientPort;
use crate::api::config::QuicConfig;
use crate::certificates::credentials::Credentials;
use crate::connection::link::Traffic;
use crate::endpoint::counters::Counters;
use crate::endpoint::{Endpoint, Parts, Port};
use crate::runtime::Tasks;
use crate::udp::buffers::{self, CappedBuffers};
use crate::udp::moving_socket::MovingSocket;
use crate::udp::mtu::SmallMtus;
use crate::udp::own_address::OwnAddress;

/// A transport over QUIC with mutual TLS, on one UDP port.
///
/// Dropping it closes its connections. Call [`close`](Transport::close) to be sure that peers notice.
#[derive(Debug)]
pub struct QuicTransport {
    own: Arc<OwnAddress>,
    /// The system chose the port.
    is_new_port: bool,
    /// For `start`. Locked while it runs, so that no change of them is lost.
    credentials: Mutex<Credentials>,
    config: QuicConfig,
    counters: Arc<Counters>,
    /// Taken by `start`, or dropped by `close` and `abort`.
    socket: Mutex<Option<Socket>>,
    gate: OnceLock<ClusterGate>,
    endpoint: OnceLock<Arc<Endpoint>>,
}

#[derive(Debug)]
enum Socket {
    System(UdpSocket),
    Abstract(Arc<dyn AsyncUdpSocket>),
    /// Other clients use it, too.
    Shared(ClientPort),
}

/// Binds a UDP port, and says which one the system has chosen.
pub(crate) fn bind(addr: SocketAddr) -> Result<(UdpSocket, SocketAddr), TransportError> {
    let wrong = |error: std::io::Error| TransportError::Bind {
        addr,
        reason: error.to_string(),
    };
    let socket = UdpSocket::bind(addr).map_err(wrong)?;
    let bound = socket.local_addr().map_err(wrong)?;
    buffers::enlarge(&socket);
    Ok((socket, bound))
}

impl QuicTransport {
    /// Binds a UDP port. With port 0 the system picks a free one, which [`local_addr`](Transport::local_addr) returns.
    pub fn bind(
        addr: SocketAddr,
        credentials: Credentials,
        config: QuicConfig,
    ) -> Result<Arc<Self>, TransportError> {
        let (socket, bound) = bind(addr)?;
        // Nobody connects to a client.
        let is_node = credentials.name().kind() == PeerKind::Node;
        let own = match config.advertised {
            None if is_node && bound.ip().is_unspecified() => {
                OwnAddress::find(bound, &config.towards)
            }
            None => OwnAddress::given(bound),
            Some(advertised) if advertised.port() == 0 => {
                OwnAddress::given(SocketAddr::new(advertised.ip(), bound.port()))
            }
            Some(advertised) => OwnAddress::given(advertised),
        };
        let socket = Socket::System(socket);
        let is_new_port = addr.port() == 0 && config.advertised.is_none_or(|addr| addr.port() == 0);
        Ok(Self::with(socket, (own, is_new_port), credentials, config))
    }

    /// Uses a given socket instead of one of the system, for simulators. Peers reach it at `local_addr`.
    pub fn with_abstract_socket(
        socket: Arc<dyn AsyncUdpSocket>,
        local_addr: SocketAddr,
        credentials: Credentials,
        config: QuicConfig,
    ) -> Arc<Self> {
        let own = OwnAddress::given(local_addr);
        Self::with(Socket::Abstract(socket), (own, false), credentials, config)
    }

    pub(crate) fn at(port: ClientPort, credentials: Credentials, config: QuicConfig) -> Arc<Self> {
        let own = OwnAddress::given(port.addr());
        Self::with(Socket::Shared(port), (own, false), credentials, config)
    }

    fn with(
        socket: Socket,
        (own, is_new_port): (OwnAddress, bool),
        credentials: Credentials,
        config: QuicConfig,
    ) -> Arc<Self> {
        Arc::new(Self {
            own: Arc::new(own),
            is_new_port,
            credentials: Mutex::new(credentials),
            config,
            counters: Arc::default(),
            socket: Mutex::new(Some(socket)),
            gate: OnceLock::new(),
            endpoint: OnceLock::new(),
        })
    }

    /// Replaces the credentials, for example with a renewed certificate or another set of trusted CAs. Works at any time, before
    /// or after the start, and from any thread.
    ///
    /// New connections use them at once, in both directions. Existing connections continue, and those that this side opened are
    /// replaced. A connection whose peer's CA is no longer trusted is closed after ten seconds.
    ///
    /// Fails if they belong to another node or client, and leaves everything as it was.
    pub fn set_credentials(&self, credentials: Credentials) -> Result<(), TransportError> {
        let mut current = self.credentials();
        match self.endpoint.get() {
            Some(endpoint) => endpoint.set_credentials(credentials.clone())?,
            // The name is given, and checked, at the start.
            None => credentials.check_kind(current.name().kind())?,
        }
        *current = credentials;
        Ok(())
    }

    fn credentials(&self) -> MutexGuard<'_, Credentials> {
        lock(&self.credentials)
    }

    #[cfg(test)]
    pub(crate) fn endpoint(&self) -> &Endpoint {
        self.endpoint.get().expect("started")
    }

    async fn open(
        &self,
        to: &PeerAddr,
        traffic: Traffic,
    ) -> Result<(Peer, Stream), TransportError> {
        match self.endpoint.get() {
            Some(endpoint) => endpoint.open_stream(to, traffic).await,
            None => Err(TransportError::Closed),
        }
    }

    fn take_socket(&self) -> Option<Socket> {
        lock(&self.socket).take()
    }
}

impl Transport for QuicTransport {
    fn start(&self, local: LocalNode) -> Result<mpsc::Receiver<Incoming>, TransportError> {
        let credentials = self.credentials();
        credentials.check(local.kind, &local.instance.node)?;
        let socket = self.take_socket().ok_or(TransportError::Closed)?;
        let mut tasks = Tasks::new(Environment::current());
        let small_mtus = Arc::new(SmallMtus::new(tasks.environment().clone()));
        let mut capped_buffers = None;
        let port = match socket {
            Socket::Abstract(socket) => Port::Own(socket),
            Socket::System(socket) => {
                // A client has few peers, and no status to show it in.
                if local.kind == PeerKind::Node {
                    capped_buffers = CappedBuffers::watch(&socket, &tasks);
                }
                let wrapped = MovingSocket::wrap(socket, small_mtus.clone());
                Port::Own(wrapped.map_err(|error| TransportError::Bind {
                    addr: self.own.get(),
                    reason: error.to_string(),
                })?)
            }
            Socket::Shared(port) => {
                let (endpoint, writes) = port.endpoint()?;
                tasks.writes = writes;
                Port::Shared(endpoint)
            }
        };
        let (endpoint, incoming) = Endpoint::start(Parts {
            local,
            gate: self.gate.get().cloned().unwrap_or_default(),
            own: self.own.clone(),
            credentials: credentials.clone(),
            config: self.config.clone(),
            port,
            tasks,
            counters: self.counters.clone(),
            small_mtus,
            capped_buffers,
        })?;
        // The socket can be taken only once.
        let _ = self.endpoint.set(endpoint);
        Ok(incoming)
    }

    fn set_gate(&self, gate: ClusterGate) {
        let _ = self.gate.set(gate);
    }

    fn local_addr(&self) -> SocketAddr {
        self.own.get()
    }

    fn has_new_address(&self) -> bool {
        self.is_new_port
    }

    fn send_datagram(&self, to: &PeerAddr, payload: Bytes) {
        match self.endpoint.get() {
            Some(endpoint) => endpoint.send_datagram(to, payload),
            None => self.counters.add_dropped(1),
        }
    }

    fn open_stream<'a>(
        &'a self,
        to: &'a PeerAddr,
    ) -> BoxFuture<'a, Result<(Peer, Stream), TransportError>> {
        Box::pin(self.open(to, Traffic::Cluster))
    }

    fn open_stream_for_call<'a>(
        &'a self,
        to: &'a PeerAddr,
    ) -> BoxFuture<'a, Result<(Peer, Stream), TransportError>> {
        Box::pin(self.open(to, Traffic::Calls))
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            drop(self.take_socket());
            if let Some(endpoint) = self.endpoint.get() {
                endpoint.close().await;
            }
        })
    }

    fn abort(&self) {
        drop(self.take_socket());
        if let Some(endpoint) = self.endpoint.get() {
            endpoint.abort();
        }
    }

    fn counters(&self) -> TransportCounters {
        self.counters.snapshot()
    }

    fn opens_unheard(&self) -> bool {
        true
    }

    fn connections(&self) -> usize {
        let endpoint = self.endpoint.get();
        endpoint.map_or(0, |endpoint| endpoint.connections())
    }

    fn may_operate(&self, client: &Peer) -> bool {
        let endpoint = self.endpoint.get();
        endpoint.is_some_and(|endpoint| endpoint.may_operate(client))
    }

    fn warnings(&self) -> Vec<String> {
        let endpoint = self.endpoint.get();
        endpoint.map_or_else(Vec::new, |endpoint| endpoint.warnings())
    }
}

impl Drop for QuicTransport {
    fn drop(&mut self) {
        if let Some(endpoint) = self.endpoint.get() {
            endpoint.abandon();
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::time::Duration;

    use funk::ids::{BootId, ClusterName};
    use funk::versions::VersionRange;
    use funk::{Instance, NodeId};
    use quinn::udp::UdpSocketState;

    use super::*;
    use crate::Authority;

    /// The warnings of a node whose receive buffer is tiny, and that was sent so many packets before it began to read.
    async fn warnings_after(packets: usize) -> Vec<String> {
        let node = NodeId::new("n1").unwrap();
        let credentials = Authority::new().unwrap().node_credentials(&node).unwrap();
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let transport = QuicTransport::bind(any, credentials, QuicConfig::default()).unwrap();
        if let Some(Socket::System(socket)) = &*transport.socket.lock().unwrap() {
            let state = UdpSocketState::new(socket.into()).unwrap();
            state.set_recv_buffer_size(socket.into(), 8 << 10).unwrap();
        }
        let sender = UdpSocket::bind(any).unwrap();
        for _ in 0..packets {
            sender.send_to(&[0; 1_000], transport.local_addr()).unwrap();
        }
        let boot = BootId(1);
        let local = LocalNode {
            cluster: ClusterName::new("test").unwrap(),
            instance: Instance { node, boot },
            versions: VersionRange::SPOKEN,
            kind: PeerKind::Node,
        };
        let environment = Environment::simulated(1, 1.0, Duration::ZERO);
        let _incoming = environment
            .scope(async { transport.start(local).unwrap() })
            .await;
        environment.sleep(Duration::from_secs(60)).await;
        transport.warnings()
    }

    #[tokio::test(start_paused = true)]
    async fn a_capped_buffer_is_among_the_warnings_once_it_has_dropped_packets() {
        assert_eq!(warnings_after(1).await, [""; 0]);
        let warnings = warnings_after(100).await;
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        for part in ["dropped", "8 KiB", "sysctl -w net.core.rmem_max=2097152"] {
            assert!(warnings[0].contains(part), "{warnings:?}");
        }
    }
}
