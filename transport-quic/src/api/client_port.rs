//! One UDP port for all clients of a program.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use funk::internal::lock;
use funk::transport::TransportError;
use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime};

use crate::api::config::QuicConfig;
use crate::api::transport::{QuicTransport, bind};
use crate::certificates::credentials::Credentials;
use crate::connection::batching::Writes;

/// A UDP port for any number of clients in one program, whatever their names and clusters. A client with a transport of its own
/// has a port and buffers of its own, too.
///
/// ```no_run
/// # async fn connect(authority: funk_quic::Authority) -> Result<(), Box<dyn std::error::Error>> {
/// use funk::{Client, NodeId};
/// use funk_quic::{ClientPort, QuicConfig};
///
/// let port = ClientPort::bind("0.0.0.0:0".parse()?)?;
/// for tenant in ["ann", "ben"] {
///     let credentials = authority.client_credentials(&NodeId::new(tenant)?)?;
///     let transport = port.transport(credentials, QuicConfig::default());
///     let client = Client::start("shop", tenant, transport, ["10.0.0.1:7400".parse()?])?;
/// #   drop(client);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct ClientPort(Arc<Port>);

#[derive(Debug)]
struct Port {
    addr: SocketAddr,
    state: Mutex<State>,
}

#[derive(Debug)]
enum State {
    Bound(UdpSocket),
    Running(quinn::Endpoint, Writes),
    Failed,
}

impl ClientPort {
    /// Binds a UDP port. With port 0 the system picks a free one.
    pub fn bind(addr: SocketAddr) -> Result<Self, TransportError> {
        let (socket, addr) = bind(addr)?;
        Ok(Self(Arc::new(Port {
            addr,
            state: Mutex::new(State::Bound(socket)),
        })))
    }

    /// Creates the transport of one client. The port stays open until the last client that uses it has gone.
    ///
    /// The runtime on which the first of them starts drives the port for all.
    pub fn transport(&self, credentials: Credentials, config: QuicConfig) -> Arc<QuicTransport> {
        QuicTransport::at(self.clone(), credentials, config)
    }

    pub(crate) fn addr(&self) -> SocketAddr {
        self.0.addr
    }

    /// What all connections from this port belong to. Started by the first client.
    pub(crate) fn endpoint(&self) -> Result<(quinn::Endpoint, Writes), TransportError> {
        let mut state = lock(&self.0.state);
        if let State::Running(endpoint, writes) = &*state {
            return Ok((endpoint.clone(), writes.clone()));
        }
        let State::Bound(socket) = std::mem::replace(&mut *state, State::Failed) else {
            return Err(TransportError::Closed);
        };
        let config = quinn::EndpointConfig::default();
        let writes = Writes::default();
        let runtime = Arc::new(PortRuntime(writes.clone()));
        let started = quinn::Endpoint::new(config, None, socket, runtime);
        let endpoint = started.map_err(|error| TransportError::Bind {
            addr: self.0.addr,
            reason: error.to_string(),
        })?;
        *state = State::Running(endpoint.clone(), writes.clone());
        Ok((endpoint, writes))
    }
}

/// Tokio as it is: the port outlives the clients.
#[derive(Debug)]
struct PortRuntime(Writes);

impl Runtime for PortRuntime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        TokioRuntime.new_timer(at)
    }

    fn spawn(&self, driver: Pin<Box<dyn Future<Output = ()> + Send>>) {
        TokioRuntime.spawn(Box::pin(
            self.0
                .gathered(driver, funk::runtime::Environment::current()),
        ));
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }
}
