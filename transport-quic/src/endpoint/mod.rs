//! A running transport: it accepts and dials connections, keeps their tables, and delivers what arrives.

mod accepting;
mod address_change;
mod connecting;
pub(crate) mod connections;
pub(crate) mod counters;
mod credentials;
pub(crate) mod dials;
mod duplicate_names;
mod maintenance;
#[cfg(test)]
mod pair_tests;
mod receiving;
mod refusals;
pub(crate) mod reset;

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use bytes::Bytes;
use funk::Instance;
use funk::ids::{BootId, PeerAddr};
use funk::internal::lock;
use funk::limits::MAX_DATAGRAM_BYTES;
use funk::transport::{ClusterGate, Incoming, LocalNode, Peer, PeerKind, Stream, TransportError};
use quinn::{Connection, ConnectionError, VarInt};
use rustls::pki_types::CertificateDer;
use tokio::sync::{Notify, mpsc};
use tracing::{debug, warn};

use crate::api::config::QuicConfig;
use crate::certificates::credentials::Credentials;
use crate::certificates::holder::Holder;
use crate::certificates::tls::{self, Tls};
use crate::connection::hello::Hello;
use crate::connection::link::{Link, Sent, Traffic};
use crate::connection::refusal::{self, Failure, Refusal};
use crate::runtime::Tasks;
use crate::udp::buffers::CappedBuffers;
use crate::udp::mtu::SmallMtus;
use crate::udp::own_address::OwnAddress;
use crate::udp::socket::Switch;
use crate::udp::unknown_senders::UnknownSenders;
use accepting::Handshakes;
use connections::{Connections, Origin};
use counters::Counters;
use dials::{Backoff, Dials, Queued};
use duplicate_names::DuplicateNames;
use refusals::Refusals;
use reset::ResetKeys;

/// What arrived and was not yet taken by the node: streams wait beyond it, datagrams are dropped.
const INCOMING_QUEUE: usize = 4_096;
/// Clients connected at once; past it they are refused, and counted.
const MAX_CLIENTS: usize = 4_096;
/// Time for the closing frames to reach the peers.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
/// How often a stream is opened anew when its connection turns out to be dead.
const OPEN_ATTEMPTS: usize = 2;

/// A started transport.
#[derive(Debug)]
pub(crate) struct Endpoint {
    local: LocalNode,
    gate: ClusterGate,
    own: Arc<OwnAddress>,
    config: QuicConfig,
    reset_keys: Arc<ResetKeys>,
    quic: quinn::Endpoint,
    /// `None`: other clients send from the same port.
    switch: Option<Arc<Switch>>,
    tasks: Tasks,
    counters: Arc<Counters>,
    state: Mutex<State>,
    dial_numbers: AtomicU64,
    closed: AtomicBool,
    handshakes: Handshakes,
    small_mtus: Arc<SmallMtus>,
    capped_buffers: Option<Arc<CappedBuffers>>,
    /// The credentials have changed, and the connections have not been rechecked since.
    changed: Arc<Notify>,
    duplicate_names: DuplicateNames,
}

#[derive(Debug)]
struct State {
    /// For new connections, in both directions.
    tls: Arc<Tls>,
    /// Seconds since 1970 before which no expiry warning is logged again.
    warn_from: i64,
    /// Given to the tasks of each connection; the node sees its end when all are gone.
    incoming: Option<mpsc::Sender<Incoming>>,
    connections: Connections<Link>,
    /// Connections of clients, each independent of the others, whatever its name.
    clients: Vec<Arc<Link>>,
    dials: Dials<Link>,
    refusals: Refusals,
}

/// What an endpoint is made of.
pub(crate) struct Parts {
    pub(crate) local: LocalNode,
    pub(crate) gate: ClusterGate,
    pub(crate) own: Arc<OwnAddress>,
    pub(crate) credentials: Credentials,
    pub(crate) config: QuicConfig,
    pub(crate) port: Port,
    pub(crate) tasks: Tasks,
    pub(crate) counters: Arc<Counters>,
    pub(crate) small_mtus: Arc<SmallMtus>,
    pub(crate) capped_buffers: Option<Arc<CappedBuffers>>,
}

/// What an endpoint sends from.
pub(crate) enum Port {
    Own(Arc<dyn quinn::AsyncUdpSocket>),
    /// That of several clients.
    Shared(quinn::Endpoint),
}

impl Endpoint {
    pub(crate) fn start(
        parts: Parts,
    ) -> Result<(Arc<Self>, mpsc::Receiver<Incoming>), TransportError> {
        let Parts {
            local,
            gate,
            own,
            credentials,
            config,
            port,
            tasks,
            counters,
            small_mtus,
            capped_buffers,
        } = parts;
        let reset_keys = Arc::new(ResetKeys::new(&credentials, &local));
        let tls = Arc::new(Tls::new(credentials, &config)?);
        let (unknown_senders, stray_senders) = UnknownSenders::new();
        let open = |socket| {
            let mut endpoint_config = reset::endpoint_config(&reset_keys, &unknown_senders);
            if tasks.environment().is_simulated() {
                endpoint_config.rng_seed(Some(seed(&tasks)));
            }
            let switch = Arc::new(Switch::new(socket, unknown_senders.clone())?);
            let quic = quinn::Endpoint::new_with_abstract_socket(
                endpoint_config,
                // Each connection is accepted with the credentials of that moment; this says that there are any.
                (local.kind == PeerKind::Node).then(|| tls.listener()),
                switch.clone(),
                Arc::new(tasks.clone()),
            )?;
            Ok((quic, Some(switch)))
        };
        let opened = match port {
            Port::Own(socket) => open(socket),
            Port::Shared(_) if local.kind == PeerKind::Node => {
                let reason = "a node needs a port of its own";
                Err(std::io::Error::other(reason))
            }
            Port::Shared(quic) => Ok((quic, None)),
        };
        let (quic, switch) = opened.map_err(|error| TransportError::Bind {
            addr: own.get(),
            reason: error.to_string(),
        })?;
        let (incoming, receiver) = mpsc::channel(INCOMING_QUEUE);
        let backoff = Backoff {
            min: config.backoff_min,
            max: config.backoff_max,
        };
        let endpoint = Arc::new(Self {
            state: Mutex::new(State {
                tls,
                warn_from: 0,
                incoming: Some(incoming),
                connections: Connections::new(local.instance.node.clone()),
                clients: Vec::new(),
                dials: Dials::new(backoff),
                refusals: Refusals::default(),
            }),
            local,
            gate,
            own,
            config,
            reset_keys,
            quic,
            switch,
            tasks,
            counters,
            dial_numbers: AtomicU64::new(1),
            closed: AtomicBool::new(false),
            handshakes: Handshakes::new(),
            small_mtus,
            capped_buffers,
            changed: Arc::default(),
            duplicate_names: DuplicateNames::default(),
        });
        endpoint.log_warnings();
        if endpoint.switch.is_some() {
            endpoint.tasks.spawn(endpoint.clone().accept());
        }
        endpoint.tasks.spawn(maintenance::maintain(&endpoint));
        if endpoint.own.is_followed() {
            endpoint.tasks.spawn(address_change::follow(&endpoint));
        }
        let unknown_senders = dial_unknown(Arc::downgrade(&endpoint), stray_senders);
        endpoint.tasks.spawn(unknown_senders);
        Ok((endpoint, receiver))
    }

    pub(crate) fn send_datagram(self: &Arc<Self>, to: &PeerAddr, payload: Bytes) {
        if self.is_closed() || payload.len() > MAX_DATAGRAM_BYTES || self.is_self(to) {
            return self.counters.add_dropped(1);
        }
        let found = self.state().connections.find(to).cloned();
        if let Some(link) = found {
            if self.send_on(&link, &payload) {
                return;
            }
            self.state().connections.remove(&link);
        }
        let now = self.monotonic();
        let queued = self.state().dials.enqueue(to, payload, now);
        match queued {
            Queued::Start => self.start_dial(to.clone()),
            Queued::Waits => {}
            Queued::Dropped => self.counters.add_dropped(1),
        }
    }

    pub(crate) async fn open_stream(
        self: &Arc<Self>,
        to: &PeerAddr,
        traffic: Traffic,
    ) -> Result<(Peer, Stream), TransportError> {
        let mut lost = None;
        for _ in 0..OPEN_ATTEMPTS {
            let link = self.connect(to).await?;
            match link.open_stream(traffic).await {
                Ok(stream) => return Ok((link.peer.clone(), stream)),
                // Nothing was sent on it: another connection will do.
                Err(error) => {
                    self.state().connections.remove(&link);
                    lost = Some(Failure::from(&error));
                }
            }
        }
        let failure = lost.unwrap_or(Failure::Myself);
        Err(to_error(to, &failure))
    }

    /// Number of open connections, those of clients included.
    pub(crate) fn connections(&self) -> usize {
        let state = self.state();
        state.connections.iter().count() + state.clients.len()
    }

    /// Whether the client has shown an operator's certificate on a connection that is open.
    pub(crate) fn may_operate(&self, client: &Peer) -> bool {
        let state = self.state();
        let mapping = &*state.tls.credentials.verifier.mapping;
        let mut links = state.clients.iter().filter(|link| link.peer == *client);
        links.any(|link| {
            let certificates = connecting::certificates(&link.quic);
            let certificate = certificates.first();
            certificate.is_some_and(|certificate| {
                Holder::of(certificate, mapping).is_ok_and(|holder| holder.may_operate())
            })
        })
    }

    /// Closes all connections, waits until peers were notified, and stops.
    pub(crate) async fn close(&self) {
        if self.closed.swap(true, Ordering::SeqCst) {
            return;
        }
        self.send_close_frames();
        if self.switch.is_some() {
            let environment = self.tasks.environment().clone();
            let told = environment.timeout(CLOSE_TIMEOUT, self.quic.wait_idle());
            told.await;
        }
        self.end();
    }

    /// Switches the socket off, then ends.
    pub(crate) fn abort(&self) {
        self.closed.store(true, Ordering::SeqCst);
        self.end();
    }

    /// Notifies peers without waiting, for callers that cannot wait.
    pub(crate) fn abandon(&self) {
        if !self.closed.swap(true, Ordering::SeqCst) {
            self.send_close_frames();
        }
    }

    fn send_close_frames(&self) {
        let reason = "the node is stopping";
        {
            let state = self.state();
            let links = state.connections.iter().chain(&state.clients);
            links.for_each(|link| link.close(refusal::STOPPING, reason));
        }
        // A shared port tells the peers by itself, as long as there are other clients, or the runtime lives.
        if self.switch.is_some() {
            // Includes connections that have not exchanged hellos yet.
            let code = VarInt::from_u32(refusal::STOPPING);
            self.quic.close(code, reason.as_bytes());
        }
    }

    fn end(&self) {
        if let Some(switch) = &self.switch {
            switch.off();
        }
        self.tasks.stop();
        let links = {
            let mut state = self.state();
            state.incoming = None;
            state.dials.clear();
            let clients = std::mem::take(&mut state.clients);
            (state.connections.clear(), clients)
        };
        drop(links);
    }

    /// The connection that is kept with a peer.
    #[cfg(test)]
    pub(crate) fn kept(&self, to: &PeerAddr) -> Option<Arc<Link>> {
        self.state().connections.find(to).cloned()
    }

    #[cfg(test)]
    pub(crate) fn open_connections(&self) -> usize {
        self.quic.open_connections()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Relaxed)
    }

    fn is_self(&self, to: &PeerAddr) -> bool {
        to.addr == self.own.get()
            || self.local.kind == PeerKind::Node
                && to
                    .node
                    .as_ref()
                    .is_some_and(|node| *node == self.local.instance.node)
    }

    fn monotonic(&self) -> Duration {
        self.tasks.environment().monotonic()
    }

    /// Whether the datagram has been taken care of: sent, or dropped and counted. Otherwise the connection is dead.
    fn send_on(&self, link: &Arc<Link>, payload: &Bytes) -> bool {
        match link.send_datagram(payload) {
            Sent::Yes => true,
            Sent::Full => {
                self.counters.add_dropped(1);
                true
            }
            Sent::TooLarge if !link.may_send_as_stream() => {
                self.counters.add_dropped(1);
                true
            }
            Sent::TooLarge => {
                let (link, counters) = (link.clone(), self.counters.clone());
                let payload = payload.clone();
                self.tasks.spawn(async move {
                    if link.send_as_stream(payload).await.is_err() {
                        counters.add_dropped(1);
                    }
                });
                true
            }
            Sent::Lost => false,
        }
    }

    fn flush(&self, link: &Arc<Link>, queued: Vec<Bytes>) {
        for payload in queued {
            if !self.send_on(link, &payload) {
                self.counters.add_dropped(1);
            }
        }
    }

    /// Counts and logs why a connection did not come about.
    fn record_failure(self: &Arc<Self>, addr: SocketAddr, failure: &Failure) {
        let reason = match failure {
            Failure::Refused(reason) => reason,
            Failure::NameTaken(reason) => {
                self.duplicate_names.refused();
                reason
            }
            Failure::GivesWay(reason) => {
                self.duplicate_names.replaces(addr);
                reason
            }
            Failure::NewerDuplicate(reason) => {
                self.met_newer();
                reason
            }
            Failure::Superseded { reason, by } => {
                self.notify_superseded(*by);
                reason
            }
            Failure::Malformed(reason) => {
                self.counters.add_malformed();
                reason
            }
            Failure::Unreachable(reason) => return debug!(%addr, reason, "no connection"),
            Failure::Myself => return debug!(%addr, "this address is the node itself"),
        };
        self.counters.add_refused();
        if let Some(suppressed) = self.counters.may_log(self.monotonic()) {
            let local = &self.local.instance;
            warn!(%local, %addr, reason, suppressed, "connection refused");
        }
    }

    fn notify_superseded(&self, by: Option<BootId>) {
        if let Some(incoming) = self.state().incoming.clone() {
            // With a full queue it is told again at the next attempt.
            let _ = incoming.try_send(Incoming::Superseded { by });
        }
    }

    fn record_close(self: &Arc<Self>, link: &Link, end: &ConnectionError) {
        let (peer, addr) = (&link.peer.instance, link.peer.addr);
        if link.peer.kind == PeerKind::Node && refusal::is_peers_close(end) {
            self.counters.add_closed_by_peer();
        }
        match Failure::from(end) {
            failure @ (Failure::Refused(_)
            | Failure::NameTaken(_)
            | Failure::NewerDuplicate(_)
            | Failure::GivesWay(_)
            | Failure::Malformed(_)
            | Failure::Superseded { .. }) => self.record_failure(addr, &failure),
            Failure::Unreachable(reason) => debug!(%peer, %addr, reason, "connection ended"),
            Failure::Myself => {}
        }
    }
}

/// Holds no endpoint while it waits: what it waits for ends only with the endpoint.
async fn dial_unknown(endpoint: Weak<Endpoint>, mut senders: mpsc::Receiver<SocketAddr>) {
    while let Some(addr) = senders.recv().await {
        let Some(endpoint) = endpoint.upgrade() else {
            return;
        };
        endpoint.dial_stray(addr);
    }
}

fn to_error(to: &PeerAddr, failure: &Failure) -> TransportError {
    let addr = to.addr;
    match failure.clone() {
        Failure::Refused(reason)
        | Failure::NameTaken(reason)
        | Failure::NewerDuplicate(reason)
        | Failure::GivesWay(reason)
        | Failure::Malformed(reason)
        | Failure::Superseded { reason, .. } => TransportError::Refused { addr, reason },
        Failure::Unreachable(reason) => TransportError::Unreachable { addr, reason },
        Failure::Myself => TransportError::Refused {
            addr,
            reason: "it is the address of this node itself".to_owned(),
        },
    }
}

/// IPv4 addresses as such, though a socket for both kinds sees them mapped.
pub(crate) fn canonical(addr: SocketAddr) -> SocketAddr {
    SocketAddr::new(addr.ip().to_canonical(), addr.port())
}

fn seed(tasks: &Tasks) -> [u8; 32] {
    let mut seed = [0; 32];
    for part in seed.chunks_exact_mut(8) {
        part.copy_from_slice(&tasks.environment().next_seed().to_le_bytes());
    }
    seed
}
