//! Builds a proxy from its options, and attaches it to a node.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use funk::runtime::Task;
use funk::{Builder, Cluster};
use funk_config::internal::seconds;
use funk_http::internal::proxy::{Holding, Limiter};
use funk_http::{ShardLayer, Sharded};
use funk_state::internal::blob::identify;
use http::Method;
use tokio::net::TcpListener;

use crate::error::StartError;
use crate::files::Files;
use crate::front::{Front, FrontArgs, StartWriter};
use crate::health::{self, HealthArgs};
use crate::hooks::Hooks;
use crate::hooks::moves::{MoveArgs, Moves};
use crate::leaving;
use crate::overload::OverloadArgs;
use crate::reserved::Reserved;
use crate::routing::{Routing, RoutingArgs, no_key};
use crate::state::{State, StateArgs};
use crate::upstream::Upstream;
use crate::upstream::acquired::Acquired;
use crate::upstream::client::{self, Client, ClientArgs};

/// The flags that a proxy has besides those of its node.
#[derive(Args, Clone, Debug)]
pub struct Options {
    #[command(flatten)]
    pub(crate) front: FrontArgs,
    #[command(flatten)]
    client: ClientArgs,
    #[command(flatten)]
    pub(crate) routing: RoutingArgs,
    /// Timeout until a response begins, in seconds; gRPC clients set their own
    #[arg(long, value_name = "SECONDS", default_value = "30", value_parser = seconds)]
    pub(crate) deadline: Duration,
    /// Path of the program to which shards are posted before they are served, or grpc:/SERVICE/METHOD
    #[arg(long, value_name = "PATH", value_parser = client::parse_hook)]
    acquire: Option<String>,
    /// Path of the program to which shards are posted after their last request, or grpc:/SERVICE/METHOD
    #[arg(long, value_name = "PATH", value_parser = client::parse_hook)]
    release: Option<String>,
    #[command(flatten)]
    moves: MoveArgs,
    #[command(flatten)]
    health: HealthArgs,
    #[command(flatten)]
    overload: OverloadArgs,
    #[command(flatten)]
    state: StateArgs,
}

impl Options {
    /// Whether they describe a [`Proxy`], or else a [`Gateway`](crate::Gateway).
    pub fn has_program(&self) -> bool {
        self.client.has_upstream()
    }

    /// Rejects what [`Proxy::bind`] would, as far as that takes no network and writes no file.
    pub fn verify(self) -> Result<(), StartError> {
        self.front.verify()?;
        let has_program = self.has_program();
        let routing = Routing::new(self.routing, self.deadline, Reserved::new([""; 0]));
        let routing = routing.map_err(StartError::Setting)?;
        if has_program {
            self.client.verify()?;
            self.state.verify(self.client.host(), &routing.routes)?;
        }
        self.front.check_keys(&routing.routes)
    }
}

/// A proxy whose ports are bound, and not served yet.
pub struct Proxy {
    front: Front,
    routing: Routing,
    state: Arc<State>,
    state_listener: Option<TcpListener>,
    upstream: Upstream,
    health: HealthArgs,
    overload: OverloadArgs,
    deadline: Duration,
}

/// The part of a proxy that its node needs before it starts.
pub struct ProxyService {
    hooks: Hooks,
    state: Arc<State>,
}

impl ProxyService {
    /// Makes the program the node's service.
    pub fn install(self, builder: Builder) -> Builder {
        self.state
            .install(builder.service(self.hooks).starts_unready())
    }
}

/// Lets the program save what its WebSockets leave behind, before its node leaves.
pub struct Saves {
    state: Arc<State>,
    sharded: Sharded,
}

impl Saves {
    /// The share of the time for shutdown that saves may take. The rest is for the hand-over.
    const SHARE: f64 = 0.75;

    /// With `--state`, closes the WebSockets and waits while the program saves.
    pub async fn finish(self, shutdown_timeout: Duration) {
        let timeout = shutdown_timeout.mul_f64(Self::SHARE);
        self.state
            .await_saves(|| self.sharded.close_sockets(), timeout)
            .await;
    }
}

impl Proxy {
    /// Binds the ports. `max_files` is the process's limit on open files, and `start_writer` is for the access log.
    pub async fn bind(
        options: Options,
        max_files: Option<u64>,
        start_writer: StartWriter,
    ) -> Result<(Self, ProxyService), StartError> {
        let hooks = [
            &options.acquire,
            &options.release,
            &options.moves.prepare,
            &options.moves.export,
            &options.moves.import,
            &options.state.timer,
            &options.state.inbox,
            &options.state.job,
        ];
        let reserved = hooks.into_iter().flatten();
        let reserved = Reserved::new(reserved.map(|hook| client::hook_path(hook)));
        let routing = Routing::new(options.routing, options.deadline, reserved.clone());
        let routing = routing.map_err(StartError::Setting)?;
        options.front.check_keys(&routing.routes)?;
        let files = Files::new(max_files);
        let client = Client::new(options.client, routing.filter.clone(), files.clone())?;
        let front = Front::bind(options.front, files.clone(), start_writer).await?;
        let acquired = Acquired::new(options.acquire.clone());
        let upstream = Upstream::new(client.clone(), acquired, reserved);
        let (state, state_listener) = State::new(
            options.state,
            upstream.clone(),
            routing.routes.clone(),
            client.host(),
            files,
        )
        .await?;
        let state = Arc::new(state);
        let hooks = Hooks {
            upstream: upstream.clone(),
            release: options.release,
            moves: Moves::new(options.moves, options.acquire, upstream.clone()),
        };
        let proxy = Self {
            front,
            routing,
            state: state.clone(),
            state_listener,
            upstream,
            health: options.health,
            overload: options.overload,
            deadline: options.deadline,
        };
        Ok((proxy, ProxyService { hooks, state }))
    }

    /// The address for HTTP clients.
    pub fn address(&self) -> SocketAddr {
        self.front.address
    }

    /// Starts to serve clients. The task completes when the node has left and the last response is sent.
    pub fn start(self, cluster: &Cluster) -> (Task<()>, Saves) {
        let program = self.upstream.clone();
        let keep = async move { program.acquired.keep(&program).await };
        cluster.spawn_supervised("the task that watches the program", keep);
        let limiter = self
            .overload
            .limiter(cluster, self.upstream.clone(), self.deadline);
        self.state.share(limiter.as_ref());
        let routes = self.routing.complete();
        health::monitor(cluster, self.upstream, self.health, self.deadline, routes);
        let layer = layer(cluster);
        let layer = self.state.start(cluster, self.state_listener, layer);
        let sharded = layer.around(Limiter::around(limiter, self.state.clone()));
        let routed = self.routing.around(cluster.clone(), sharded.clone());
        self.state.send_calls_through(&routed);
        let serve = leaving::serve(self.front, routed, cluster.clone());
        let saves = Saves {
            state: self.state,
            sharded,
        };
        (cluster.spawn_supervised("the HTTP server", serve), saves)
    }
}

pub(crate) fn layer(cluster: &Cluster) -> ShardLayer {
    // Rule E6b. A gateway cannot know whether the owner has state, and one without ignores the identity.
    let is_put_or_delete = |method: &Method| matches!(*method, Method::PUT | Method::DELETE);
    identify(ShardLayer::new(cluster.clone(), no_key), is_put_or_delete)
        .try_next_owner()
        .hold_requests(Holding::Always)
        .manage_streams()
}
