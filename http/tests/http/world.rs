//! Nodes on a network in memory, under tokio's stepped clock: a test takes no real time, and every wait in it is simulated.

use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use bytes::Bytes;
use funk::ids::BootId;
use funk::runtime::Environment;
use funk::transport::Transport;
use funk::transport::memory::{MemoryNetwork, MemoryTransport};
use funk::{Cluster, NodeState};
use funk_http::internal::proxy::Chosen;
use funk_http::{Body, ShardLayer, Sharded, key};
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use tower::{Layer, ServiceExt};

/// Only a hang takes so long.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

pub(crate) struct Node {
    pub(crate) cluster: Cluster,
    pub(crate) app: Sharded,
    transport: Arc<MemoryTransport>,
}

/// Three nodes with the same application.
pub(crate) struct World {
    pub(crate) network: MemoryNetwork,
    pub(crate) nodes: Vec<Node>,
}

/// Runs a test under a stepped clock.
pub(crate) fn simulate(test: impl Future<Output = ()>) {
    run(pin!(test));
}

// Not generic, or the runtime would be compiled once for each test.
fn run(test: Pin<&mut dyn Future<Output = ()>>) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap();
    runtime.block_on(async {
        let outside = Environment::simulated(0, 1.0, Duration::ZERO);
        tokio::time::timeout(PATIENCE * 5, outside.scope(test))
            .await
            .expect("the test hangs");
    });
}

impl World {
    /// The key of a request is the second segment of its path.
    pub(crate) async fn start(app: impl Fn() -> Router) -> Self {
        Self::start_with(app, |layer| layer).await
    }

    pub(crate) async fn start_with(
        app: impl Fn() -> Router,
        describe: impl Fn(ShardLayer) -> ShardLayer,
    ) -> Self {
        Self::launch(&app, &describe).await
    }

    async fn launch(app: &dyn Fn() -> Router, describe: &dyn Fn(ShardLayer) -> ShardLayer) -> Self {
        let mut world = Self {
            network: MemoryNetwork::new(),
            nodes: Vec::new(),
        };
        for n in 1..=3 {
            let node = world.start_node(n, app, describe).await;
            world.nodes.push(node);
        }
        for node in &world.nodes {
            assert!(node.cluster.operational(PATIENCE).await);
        }
        world
    }

    async fn start_node(
        &self,
        n: u16,
        app: impl Fn() -> Router,
        describe: impl Fn(ShardLayer) -> ShardLayer,
    ) -> Node {
        let (cluster, transport) = self.start_cluster(n).await;
        let layer = describe(ShardLayer::new(cluster.clone(), key::path_segment(1)));
        Node {
            cluster,
            app: layer.layer(app()),
            transport,
        }
    }

    /// Starts a node that has no application yet.
    pub(crate) async fn start_cluster(&self, n: u16) -> (Cluster, Arc<MemoryTransport>) {
        let addr = |n: u16| SocketAddr::from(([127, 0, 0, 1], 7_000 + n));
        let transport = self.network.transport_at(addr(n)).unwrap();
        let environment = Environment::simulated(u64::from(n), 1.0, Duration::ZERO);
        let start = Cluster::builder("shop", &format!("n{n}"))
            .transport(transport.clone())
            .seeds((1..=3).map(addr))
            .bootstrap_expect(3)
            .storage(funk::Storage::memory())
            .shards(64)
            .boot_id(BootId(n.into()))
            .start();
        (environment.scope(start).await.unwrap(), transport)
    }

    /// A key of which the node of this place owns the shard.
    pub(crate) fn key_of(&self, at: usize) -> String {
        keys_of(&self.nodes[at].cluster).next().expect("endless")
    }

    /// A power cut.
    pub(crate) async fn kill(&mut self, at: usize) {
        let node = self.nodes.remove(at);
        node.transport.abort();
        node.cluster.stop().await;
    }

    /// Waits until a map is in force that leaves nothing to be moved.
    pub(crate) async fn settled(&self) {
        for node in &self.nodes {
            let mut events = node.cluster.events();
            while node.cluster.pending_map().is_some()
                || node.cluster.state() != NodeState::Operational
            {
                events.next().await.unwrap();
            }
        }
    }
}

/// Keys of which this node owns the shards now.
pub(crate) fn keys_of(cluster: &Cluster) -> impl Iterator<Item = String> {
    let keys = (0..).map(|n| format!("k{n}"));
    keys.filter(|key| {
        let shard = cluster.shard_of(key.as_bytes()).unwrap();
        cluster.guard(shard).is_some()
    })
}

impl Node {
    pub(crate) async fn ask(&self, request: Request<Body>) -> Response<Body> {
        let answered = self.app.clone().oneshot(request).await;
        answered.unwrap_or_else(|never| match never {})
    }

    /// Asks as `funk proxy` does.
    pub(crate) async fn ask_with(&self, path: &str, chosen: Chosen) -> Response<Body> {
        let (mut head, ()) = Request::get(path).body(()).unwrap().into_parts();
        self.app.serve(&mut head, body(""), chosen).await
    }

    pub(crate) async fn get(&self, path: &str) -> Response<Body> {
        self.ask(Request::get(path).body(body("")).unwrap()).await
    }
}

pub(crate) fn body(text: impl Into<Bytes>) -> Body {
    let body = Full::new(text.into());
    body.map_err(|never| match never {}).boxed_unsync()
}

/// All of a response's body.
pub(crate) async fn text(response: Response<Body>) -> String {
    let body = response.into_body().collect().await.unwrap().to_bytes();
    String::from_utf8(body.to_vec()).unwrap()
}

/// One of the headers that the layer sets.
pub(crate) fn header<'a>(response: &'a Response<Body>, name: &http::HeaderName) -> &'a str {
    let value = response.headers().get(name);
    value.map_or("", |value| value.to_str().unwrap())
}
