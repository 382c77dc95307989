//! `funk proxy`: a node whose service is an HTTP program beside it.

mod acquired;
mod client;
mod files;
mod front;
mod health;
mod hooks;
mod leaving;
mod moves;
mod own_headers;
mod reserved;
mod routing;
pub(crate) mod settings;
mod state;
mod throttle;
mod transfers;
mod transport;
mod upstream;

use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use funk::runtime::Environment;
use funk_http::ShardLayer;

use crate::arguments::{HostPort, host_port_or_port, seconds};
use crate::failure::Failure;
use crate::node::web::Web;
use crate::node::{self, NodeArgs};
use acquired::Acquired;
use client::{Client, ClientArgs};
use files::Files;
use front::{Front, FrontArgs};
use health::HealthArgs;
use hooks::Hooks;
use moves::{MoveArgs, Moves};
use reserved::Reserved;
use routing::{Routing, RoutingArgs, no_key};
use state::{State, StateArgs};
use upstream::Upstream;

/// How long responses in flight may take after the node has stopped.
const FINAL_RESPONSES_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) const EXAMPLES: &str = "\
Examples:
  funk proxy --name n1 --listen 127.0.0.1:7401 --join 127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403 --bootstrap-expect 3 \\
       --http 127.0.0.1:8081 --upstream http://127.0.0.1:3001 --key path:1
  curl http://127.0.0.1:8081/carts/ann          use any proxy; the program beside the owner of `ann` responds

Start one proxy beside each instance of your program, which needs to know nothing of funk. Requests with the same key go to
one instance at a time, also while nodes fail, join and leave; that instance receives them concurrently. A request without a key
goes to the program beside the proxy that receives it. HTTP/1, HTTP/2, gRPC, streams and WebSockets are supported.

A request whose key servers could read in two ways gets 400. For a session id that the program chooses, add --wrap-id:
  --key cookie:connect.sid --wrap-id cookie:connect.sid --route '/static key=none'

What the program keeps only in memory is lost or stale after a move of a shard; --export and --import carry it through planned moves
only. Use --state, or a store of your own that rejects older fencing tokens than the one in the request header `funk-epoch`.

A proxy has shards, and is ready, only while its program is healthy.

Every flag can also be set by an environment variable (FUNK_UPSTREAM for --upstream) or in the TOML file of --config.
`funk config check` shows the effective values and their sources.

The manual, docs/proxy.md, describes keys, durable state, hooks, health checks and limits.

The events and the exit status are those of `funk node`.";

/// Arguments of `funk proxy`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ProxyArgs {
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    front: FrontArgs,
    /// TCP address for probes and monitoring of this node itself, as --http of `funk node`
    #[arg(long, value_name = "ADDR", value_parser = host_port_or_port)]
    node_http: Option<HostPort>,
    /// Host names that requests to --node-http may use, besides its addresses and `localhost`
    #[arg(
        long,
        value_name = "NAME,...",
        value_delimiter = ',',
        requires = "node_http"
    )]
    node_http_host: Vec<String>,
    #[command(flatten)]
    client: ClientArgs,
    #[command(flatten)]
    routing: RoutingArgs,
    /// Timeout until a response begins, in seconds; gRPC clients set their own
    #[arg(long, value_name = "SECONDS", default_value = "30", value_parser = seconds)]
    deadline: Duration,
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
    state: StateArgs,
}

pub(crate) async fn run(arguments: ProxyArgs) -> Result<u8, Failure> {
    let files = Files::new();
    let client = Client::new(arguments.client, files.clone())?;
    let front = Front::bind(arguments.front, files.clone()).await?;
    let web = arguments.node_http.as_ref();
    let web = Web::bind("--node-http", web, arguments.node_http_host).await?;
    let hooks = [
        &arguments.acquire,
        &arguments.release,
        &arguments.moves.prepare,
        &arguments.moves.export,
        &arguments.moves.import,
        &arguments.state.timer,
    ];
    let reserved = hooks.into_iter().flatten();
    let reserved = Reserved::new(reserved.map(|hook| client::hook_path(hook)));
    let routing = Routing::new(arguments.routing, arguments.deadline, reserved.clone());
    let routing = routing.map_err(Failure::bad_arguments)?;
    let acquired = Acquired::new(arguments.acquire.clone());
    let upstream = Upstream::new(client.clone(), acquired, reserved);
    let (state, state_listener) =
        State::new(arguments.state, upstream.clone(), client.host(), files).await?;
    let state = Arc::new(state);
    let hooks = Hooks {
        upstream: upstream.clone(),
        release: arguments.release,
        moves: Moves::new(arguments.moves, arguments.acquire, upstream.clone()),
    };
    let mut server = None;
    let status = node::run_with(
        arguments.node,
        |builder, _| state.install(builder.service(hooks).starts_unready()),
        |cluster, lines| {
            let program = upstream.clone();
            let keep = async move { program.acquired.keep(&program).await };
            cluster.spawn_supervised("the task that watches the program", keep);
            health::monitor(
                cluster,
                upstream.clone(),
                arguments.health,
                arguments.deadline,
            );
            let layer = ShardLayer::new(cluster.clone(), no_key)
                .try_next_owner()
                .manage_streams();
            state.start(cluster, state_listener);
            let sharded = routing.around(cluster.clone(), layer.around(state.clone()));
            let address = front.address;
            let serve = leaving::serve(front, sharded, cluster.clone());
            server = Some(cluster.spawn_supervised("the HTTP server", serve));
            lines.serves_http(address);
            if let Some(web) = web {
                web.serve(cluster, lines);
            }
        },
    );
    let status = status.await;
    if let Some(server) = server {
        let environment = Environment::current();
        environment.timeout(FINAL_RESPONSES_TIMEOUT, server).await;
    }
    status
}
