//! [`Client`], which calls a cluster without being a member of it. Any node can deliver its calls.

mod calls;
mod probe;
mod servers;

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arc_swap::ArcSwap;
use serde::Serialize;
use tokio::sync::watch;
use tracing::Instrument;

use crate::node::config::{ConfigError, StartError};
use crate::node::routing::{CallIds, Clocks};
use crate::node::rpc;
use crate::node::rpc::cordon::{self, CordonError};
use crate::node::rpc::observe::KnownMap;
use crate::node::rpc::orders;
use crate::runtime::{Environment, dns};
use crate::telemetry::event_log::PastEvent;
use crate::telemetry::map_history::MapChange;
use crate::telemetry::simulated;
use crate::telemetry::spans::{self, CallStats};
use crate::telemetry::status::{self, NodeStatus};
use crate::transport::{LocalNode, PeerKind, Transport};
use crate::types::call::{Answer, CallError, Request};
use crate::types::cordons::Cordon;
use crate::types::ids::{BootId, ClusterName, Instance, NodeId, PeerAddr};
use crate::types::orders::{Order, OrderError};
use crate::types::shard_map::ShardMap;
use crate::types::timing::Timing;
use crate::types::versions::VersionRange;
use crate::wire::{Rpc, StreamKind, StreamPool, decode};
use servers::Servers;

/// Maximum number of node addresses that a client can be given.
pub const MAX_ADDRESSES: usize = 64;
/// Timeout of a query for a node's status, map, history or events.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// Calls a cluster from a program that is not a member. Cheap to clone; clones share their connections.
///
/// A client first contacts any of the nodes that it was given, and learns the shard map and the addresses of all nodes. It then
/// calls owners directly, or through another node if it cannot reach them. So the initial nodes may be replaced while it runs. If
/// all nodes may change their addresses at once, use [`follow_names`](Self::follow_names).
///
/// Until its deadline, a request that certainly was not executed is sent to the next node. A lost response is fetched again,
/// through any node, as long as the shard's owner is alive. After a change of owner only an
/// [idempotent](Request::idempotent) request is sent again; any other fails with [`CallError::Ambiguous`]. As with
/// [`Cluster::call`](crate::Cluster::call), a request can no longer run once its call has returned.
///
/// # Example
///
/// ```
/// use std::error::Error;
/// use std::sync::Arc;
///
/// use funk::transport::Transport;
/// use funk::{CallError, Client, Request};
///
/// // The transport has a client's credentials for the name "checkout".
/// async fn add_apples(transport: Arc<dyn Transport>) -> Result<(), Box<dyn Error>> {
///     let client = Client::start("shop", "checkout", transport, ["192.0.2.1:7400".parse()?])?;
///     match client.call(Request::key("cart-17", "add apples")).await {
///         Ok(answer) => println!("added on {}", answer.owner),
///         Err(CallError::Ambiguous(_)) => println!("outcome unknown: read the cart before you retry"),
///         Err(error) if error.is_retryable() => println!("not added, retry later: {error}"),
///         Err(error) => println!("failed: {error}"),
///     }
///     client.close().await;
///     Ok(())
/// }
/// ```
#[derive(Clone)]
pub struct Client(Arc<Shared>);

struct Shared {
    name: NodeId,
    environment: Environment,
    transport: Arc<dyn Transport>,
    rpc: Rpc,
    /// Streams for calls.
    calls: StreamPool,
    servers: Mutex<Servers>,
    /// Result of the latest search for a responsive node.
    found: watch::Sender<Option<SocketAddr>>,
    caller: Arc<CallIds>,
    clocks: Clocks,
    /// The newest committed map that any node has reported.
    map: ArcSwap<KnownMap>,
    /// Whether calls go directly to owners that are reachable.
    calls_owners: AtomicBool,
    /// Decaying maximum of the round trips of clock queries, in microseconds.
    round_trip_us: AtomicU64,
}

impl Shared {
    async fn status(&self, addr: SocketAddr) -> Result<NodeStatus, CallError> {
        self.ask(addr, StreamKind::Status, &status::REQUEST, |bytes| {
            crate::wire::decode(bytes)
        })
        .await
    }

    /// Sends a read-only query to a node.
    async fn ask<A>(
        &self,
        addr: SocketAddr,
        kind: StreamKind,
        question: &impl Serialize,
        read: impl Fn(&[u8]) -> Option<A>,
    ) -> Result<A, CallError> {
        let to = PeerAddr { node: None, addr };
        let asked = rpc::query_with(&self.rpc, &to, kind, question, QUERY_TIMEOUT, read);
        asked
            .await
            .map_err(|error| CallError::Unreachable(error.to_string()))
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Client({})", self.0.name)
    }
}

impl Client {
    /// Starts a client on the caller's tokio runtime. It connects when it makes its first call.
    ///
    /// `addresses` are those of some nodes, 1 to [`MAX_ADDRESSES`]. The transport's credentials must be a client's, and
    /// for `name`. Any number of clients may share a name. On a [`MemoryNetwork`](crate::transport::memory::MemoryNetwork), any new
    /// transport will do.
    ///
    /// # Errors
    ///
    /// [`StartError::Config`] for invalid names or a wrong number of addresses, [`StartError::Transport`] if the transport
    /// does not start, and [`StartError::NoRuntime`] outside a tokio runtime.
    pub fn start(
        cluster: &str,
        name: &str,
        transport: Arc<dyn Transport>,
        addresses: impl IntoIterator<Item = SocketAddr>,
    ) -> Result<Self, StartError> {
        if tokio::runtime::Handle::try_current().is_err() {
            return Err(StartError::NoRuntime);
        }
        let addresses: Vec<_> = addresses.into_iter().collect();
        let (cluster, name) = check(cluster, name, &addresses).map_err(StartError::Config)?;
        let environment = Environment::current();
        let mut incoming = transport.start(LocalNode {
            versions: VersionRange::SPOKEN,
            cluster,
            instance: Instance {
                node: name.clone(),
                boot: BootId(environment.wall_nanos()),
            },
            kind: PeerKind::Client,
        })?;
        let servers = Servers::new(addresses, environment.rng());
        // Clients serve no requests, so anything incoming is dropped. The task ends with the transport.
        environment.spawn(async move { while incoming.recv().await.is_some() {} });
        let rpc = Rpc::new(transport.clone(), environment.clone());
        Ok(Self(Arc::new(Shared {
            name,
            calls: StreamPool::new(rpc.clone(), environment.clone(), StreamKind::ClientCall),
            rpc,
            caller: CallIds::new(&environment),
            clocks: Clocks::new(Timing::default().clock_error),
            map: ArcSwap::default(),
            calls_owners: AtomicBool::new(true),
            round_trip_us: AtomicU64::new(0),
            environment,
            transport,
            servers: Mutex::new(servers),
            found: watch::Sender::default(),
        })))
    }

    /// Also uses the nodes behind these hostnames, each as `HOST:PORT`. The client resolves them again while a node does not
    /// respond, so it finds the cluster even if all nodes change their addresses at once.
    #[doc(alias("dns", "seed_names"))]
    pub fn follow_names(&self, names: impl IntoIterator<Item = impl Into<String>>) {
        let names: Vec<String> = names.into_iter().map(Into::into).collect();
        if names.is_empty() {
            return;
        }
        let (shared, environment) = (Arc::downgrade(&self.0), self.0.environment.clone());
        self.0.environment.spawn(async move {
            let misses = || {
                let shared = shared.upgrade()?;
                Some(shared.servers().has_failed_node())
            };
            let followed = dns::watch_hostnames(&environment, names, misses, |addresses| {
                if let Some(shared) = shared.upgrade() {
                    shared.servers().set_resolved(addresses);
                }
            });
            followed.await;
        });
    }

    /// Routes further calls through any node, as if no owner were reachable. For tests of forwarding.
    #[doc(hidden)]
    pub fn go_through_any_node(&self) {
        self.0.calls_owners.store(false, Ordering::Relaxed);
    }

    /// Closes the streams that no call uses. They may lead to nodes that have crashed. For simulations.
    #[doc(hidden)]
    pub fn close_idle_streams(&self) {
        self.0.calls.close_idle();
    }

    /// Sends `request` to the node that owns its shard and returns the response.
    ///
    /// # Errors
    ///
    /// After [`CallError::Ambiguous`] the request may have run. After [`CallError::Service`] it ran and failed. After any other
    /// error, such as [`CallError::Unreachable`], it did not run; see [`CallError::is_retryable`].
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe: if the future is dropped, the request may still run until its deadline. Prefer [`Request::deadline`] to a
    /// timeout around the call.
    pub async fn call(&self, request: Request) -> Result<Answer, CallError> {
        self.call_counting(request).await.0
    }

    /// Like [`call`](Self::call), with the same errors and cancel safety, but also returns the number of attempts.
    pub async fn call_counting(&self, mut request: Request) -> (Result<Answer, CallError>, u32) {
        let shared = self.0.clone();
        let environment = shared.environment.clone();
        let call = async move {
            let span = spans::call(&shared.name, &mut request, None);
            let mut stats = CallStats::begin(shared.environment.now());
            let reported = simulated::Call::begin(&request);
            let call = shared.call(&request, &mut stats);
            let result = call.instrument(span.clone()).await;
            reported.end(&result);
            spans::record_outcome(&span, &result, stats);
            (result, stats.attempts)
        };
        environment.scope(call).await
    }

    /// Requests the current status of the node at `addr`.
    ///
    /// # Errors
    ///
    /// [`CallError::Unreachable`] if no valid response arrives within three seconds. No other node is tried.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the query changes nothing.
    pub async fn status(&self, addr: SocketAddr) -> Result<NodeStatus, CallError> {
        let shared = self.0.clone();
        let environment = shared.environment.clone();
        let ask = async move { shared.status(addr).await };
        environment.scope(ask).await
    }

    /// Requests the committed shard map from the node at `addr`.
    ///
    /// # Errors
    ///
    /// As for [`status`](Self::status).
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the query changes nothing.
    pub async fn shard_map(&self, addr: SocketAddr) -> Result<Arc<ShardMap>, CallError> {
        let shared = self.0.clone();
        let environment = shared.environment.clone();
        let ask = async move {
            let nothing = KnownMap::default();
            let read = |answer: &[u8]| Some(nothing.updated(answer)?.map);
            shared
                .ask(addr, StreamKind::Map, &nothing.query(), read)
                .await
        };
        environment.scope(ask).await
    }

    /// Requests the changes of the shard map from the node at `addr`: see [`Cluster::history`](crate::Cluster::history).
    ///
    /// # Errors
    ///
    /// As for [`status`](Self::status).
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the query changes nothing.
    pub async fn history(&self, addr: SocketAddr) -> Result<Vec<MapChange>, CallError> {
        let shared = self.0.clone();
        let environment = shared.environment.clone();
        let read = crate::node::rpc::history::read;
        let ask = async move { shared.ask(addr, StreamKind::History, &(), read).await };
        environment.scope(ask).await
    }

    /// Requests the events after number `after` from the node at `addr`. With 0 it returns all that the node keeps: the last
    /// 1,000. If there are none, the node waits up to a second for one.
    ///
    /// # Errors
    ///
    /// As for [`status`](Self::status).
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the query consumes no events.
    pub async fn events(&self, addr: SocketAddr, after: u64) -> Result<Vec<PastEvent>, CallError> {
        let shared = self.0.clone();
        let environment = shared.environment.clone();
        let read = |answer: &[u8]| decode(answer);
        let ask = async move { shared.ask(addr, StreamKind::Events, &after, read).await };
        environment.scope(ask).await
    }

    pub(crate) fn environment(&self) -> &Environment {
        &self.0.environment
    }

    /// The nodes that offer an endpoint, according to the preferred node; `None` if that node does not respond.
    pub(crate) async fn offers(&self, endpoint: &str) -> Option<BTreeMap<NodeId, String>> {
        let now = self.0.environment.now();
        let addr = self.0.servers().first(now);
        match self.status(addr).await {
            Ok(mut status) => Some(status.endpoints.remove(endpoint).unwrap_or_default()),
            Err(_) => {
                self.0.servers().failed(addr, now);
                None
            }
        }
    }

    /// Cordons, drains or uncordons (`None`) a node, through the node at `addr`, and waits until that is done.
    ///
    /// See [`Cluster::cordon`](crate::Cluster::cordon), [`drain`](crate::Cluster::drain) and
    /// [`uncordon`](crate::Cluster::uncordon).
    ///
    /// # Errors
    ///
    /// As for those methods. [`CordonError::NotAllowed`] unless the client has an operator's certificate, and
    /// [`CordonError::Unreachable`] if the node at `addr` does not respond. The change may then have been made.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel a request that was sent. Repeating the call is safe.
    pub async fn set_cordon(
        &self,
        addr: SocketAddr,
        node: &NodeId,
        cordon: Option<Cordon>,
    ) -> Result<(), CordonError> {
        let (shared, node) = (self.0.clone(), node.clone());
        let environment = shared.environment.clone();
        let ask = async move {
            let to = PeerAddr { node: None, addr };
            cordon::request(&shared.rpc, &to, &node, cordon).await
        };
        environment.scope(ask).await
    }

    /// Runs an admin command through the node at `addr`, and waits until it has taken effect.
    ///
    /// # Errors
    ///
    /// As for [`Cluster::order`](crate::Cluster::order). [`OrderError::NotAllowed`] unless the client has an operator's
    /// certificate. [`OrderError::Unreachable`] if the node does not respond; the command may then have taken effect.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel a command that was sent.
    #[doc(alias("admin", "command"))]
    pub async fn order(&self, addr: SocketAddr, order: Order) -> Result<(), OrderError> {
        let shared = self.0.clone();
        let environment = shared.environment.clone();
        let ask = async move {
            let to = PeerAddr { node: None, addr };
            orders::request(&shared.rpc, &to, &order).await
        };
        environment.scope(ask).await
    }

    /// Closes the connections of this client and its clones. A call in flight that may have run fails with
    /// [`CallError::Ambiguous`], and later calls with [`CallError::Unreachable`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, peers may not be notified. Closing again is safe.
    pub async fn close(&self) {
        self.0.transport.close().await;
    }
}

fn check(
    cluster: &str,
    name: &str,
    addresses: &[SocketAddr],
) -> Result<(ClusterName, NodeId), Vec<ConfigError>> {
    let mut errors = Vec::new();
    let mut wrong = |key: &'static str, value: String, allowed: String| {
        errors.push(ConfigError {
            key,
            value,
            allowed,
        });
    };
    let cluster_name = ClusterName::new(cluster)
        .map_err(|error| wrong("cluster", format!("{cluster:?}"), error.to_string()))
        .ok();
    let client = NodeId::new(name)
        .map_err(|error| wrong("client", format!("{name:?}"), error.to_string()))
        .ok();
    if addresses.is_empty() || addresses.len() > MAX_ADDRESSES {
        wrong(
            "addresses",
            addresses.len().to_string(),
            format!("pass the addresses of 1 to {MAX_ADDRESSES} nodes"),
        );
    }
    match (cluster_name, client) {
        (Some(cluster), Some(client)) if errors.is_empty() => Ok((cluster, client)),
        _ => Err(errors),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn everything_that_is_wrong_with_a_description_is_said() {
        let errors = check("Bad", "-", &[]).unwrap_err();
        let keys: Vec<_> = errors.iter().map(|error| error.key).collect();
        assert_eq!(keys, ["cluster", "client", "addresses"]);
    }
}
