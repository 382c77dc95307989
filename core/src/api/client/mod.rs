//! A client calls a cluster without being a member of it: any node delivers its calls.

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
/// How long a node may take to answer a question for its status.
const STATUS_WITHIN: Duration = Duration::from_secs(3);

/// Calls a cluster from a program that is not a member. Cheap to clone; clones share their connections.
///
/// A client begins with any of the nodes that it was given. From it the client learns who owns which shard, and where all nodes
/// are. From then on it asks the owners themselves. Those that it cannot reach it asks through another node. So the nodes that it
/// began with may be replaced while it runs. If all nodes may come back at other addresses at once, use
/// [`follow_names`](Self::follow_names).
///
/// Until its deadline, a request that certainly was not executed is sent to the next node. A lost answer is fetched again,
/// through any node, as long as the shard's owner is alive. After a change of owner only an
/// [idempotent](Request::idempotent) request is sent again; any other fails with [`CallError::Ambiguous`]. As with
/// [`Cluster::call`](crate::Cluster::call), a request is not executed any more once its call has returned.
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
    /// Who answered the latest search for a node that does.
    found: watch::Sender<Option<SocketAddr>>,
    caller: Arc<CallIds>,
    clocks: Clocks,
    /// The map in force, as far as any node has told.
    map: ArcSwap<KnownMap>,
    /// Whether owners are asked themselves, where they can be.
    asks_owners: AtomicBool,
    /// About the longest that nodes have lately taken to tell their clocks, in microseconds.
    round_trip_us: AtomicU64,
}

impl Shared {
    async fn status(&self, addr: SocketAddr) -> Result<NodeStatus, CallError> {
        self.ask(addr, StreamKind::Status, &(), status::read).await
    }

    /// Asks a node what it knows.
    async fn ask<A>(
        &self,
        addr: SocketAddr,
        kind: StreamKind,
        question: &impl Serialize,
        read: impl Fn(&[u8]) -> Option<A>,
    ) -> Result<A, CallError> {
        let to = PeerAddr { node: None, addr };
        let asked = rpc::query_with(&self.rpc, &to, kind, question, STATUS_WITHIN, read);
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
    /// for `name`. Any number of clients may share a name.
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
        // Nobody asks anything of a client. The task ends with the transport.
        environment.spawn(async move { while incoming.recv().await.is_some() {} });
        let rpc = Rpc::new(transport.clone(), environment.clone());
        Ok(Self(Arc::new(Shared {
            name,
            calls: StreamPool::new(rpc.clone(), environment.clone(), StreamKind::ClientCall),
            rpc,
            caller: CallIds::new(&environment),
            clocks: Clocks::new(Timing::default().clock_error),
            map: ArcSwap::default(),
            asks_owners: AtomicBool::new(true),
            round_trip_us: AtomicU64::new(0),
            environment,
            transport,
            servers: Mutex::new(servers),
            found: watch::Sender::default(),
        })))
    }

    /// From now on also asks the nodes behind these names, each as `HOST:PORT`. They are looked up again while a node does not
    /// answer, so the client finds the cluster even if all nodes come back at other addresses at once.
    pub fn follow_names(&self, names: impl IntoIterator<Item = impl Into<String>>) {
        let names: Vec<String> = names.into_iter().map(Into::into).collect();
        if names.is_empty() {
            return;
        }
        let (shared, environment) = (Arc::downgrade(&self.0), self.0.environment.clone());
        self.0.environment.spawn(async move {
            let misses = || {
                let shared = shared.upgrade()?;
                Some(shared.servers().misses_somebody())
            };
            let followed = dns::watch_hostnames(&environment, names, misses, |addresses| {
                if let Some(shared) = shared.upgrade() {
                    shared.servers().are_behind_names(addresses);
                }
            });
            followed.await;
        });
    }

    /// From now on calls go through any node, as if no owner were within reach: for tests of what nodes do for clients.
    #[doc(hidden)]
    pub fn go_through_any_node(&self) {
        self.0.asks_owners.store(false, Ordering::Relaxed);
    }

    /// Sends a request to the owner of its shard and returns the answer.
    pub async fn call(&self, request: Request) -> Result<Answer, CallError> {
        self.call_counting(request).await.0
    }

    /// Like [`call`](Self::call), and also returns how many attempts were made.
    pub async fn call_counting(&self, mut request: Request) -> (Result<Answer, CallError>, u32) {
        let shared = self.0.clone();
        let environment = shared.environment.clone();
        let call = async move {
            let span = spans::call(&shared.name, &mut request, None);
            let mut stats = CallStats::begin(shared.environment.now());
            let call = shared.call(&request, &mut stats);
            let result = call.instrument(span.clone()).await;
            spans::record_outcome(&span, &result, stats);
            (result, stats.attempts)
        };
        environment.scope(call).await
    }

    /// Asks the node at `addr` for its current status.
    pub async fn status(&self, addr: SocketAddr) -> Result<NodeStatus, CallError> {
        let shared = self.0.clone();
        let environment = shared.environment.clone();
        let ask = async move { shared.status(addr).await };
        environment.scope(ask).await
    }

    /// Asks the node at `addr` for the shard map in force there.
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

    /// Asks the node at `addr` what has changed the shard map: see [`Cluster::history`](crate::Cluster::history).
    pub async fn history(&self, addr: SocketAddr) -> Result<Vec<MapChange>, CallError> {
        let shared = self.0.clone();
        let environment = shared.environment.clone();
        let read = |answer: &[u8]| decode(answer);
        let ask = async move { shared.ask(addr, StreamKind::History, &(), read).await };
        environment.scope(ask).await
    }

    /// Asks the node at `addr` what has happened there after the event of this number; 0: as far back as it remembers, which is the last
    /// 1,000 events. If nothing has, it answers after a second.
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

    /// Who offers an endpoint, by the first node that can be asked; `None`: that one does not answer.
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

    /// Cordons, drains or uncordons (`None`) a node, and waits until that is done. The node at `addr` carries it out.
    ///
    /// See [`Cluster::cordon`](crate::Cluster::cordon), [`drain`](crate::Cluster::drain) and
    /// [`uncordon`](crate::Cluster::uncordon).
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

    /// Gives an operator's order, and waits until it is carried out. The node at `addr` sees to it.
    ///
    /// See [`Cluster::order`](crate::Cluster::order). The client's certificate must be one for operators.
    pub async fn order(&self, addr: SocketAddr, order: Order) -> Result<(), OrderError> {
        let shared = self.0.clone();
        let environment = shared.environment.clone();
        let ask = async move {
            let to = PeerAddr { node: None, addr };
            orders::request(&shared.rpc, &to, &order).await
        };
        environment.scope(ask).await
    }

    /// Closes all connections. Calls under way end as if all nodes had fallen silent.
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
