//! `funk proxy`: a node whose service is an HTTP program beside it.

pub(crate) mod settings;

use std::time::Duration;

use clap::Args;
use funk::runtime::Environment;
use funk_cluster::internal::open_files;
use funk_cluster::internal::web::Web;
use funk_proxy::{Gateway, Options, Proxy};

use crate::arguments::{HostPort, host_port_or_port};
use crate::failure::{Failure, from_proxy};
use crate::node::{self, NodeArgs};
use crate::output;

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
  --key cookie:connect.sid --wrap-id cookie:connect.sid --wrap-id-secret wrap-id.secret --route '/static key=none'

What the program keeps only in memory is lost or stale after a move of a shard; --export and --import carry it through planned moves
only. Use --state, or a store of your own that rejects older fencing tokens than the one in the request header `funk-epoch`.

A proxy has shards, and is ready, only while its program is healthy. With --non-member and without --upstream it is a gateway.

Every flag can also be set by an environment variable (FUNK_UPSTREAM for --upstream) or in the TOML file of --config.
`funk config check` shows the effective values and their sources.

The manual, docs/building/proxy.md, describes keys, durable state, hooks, health checks and limits.

The events and the exit status are those of `funk node`.";

/// Arguments of `funk proxy`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ProxyArgs {
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    proxy: Options,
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
}

enum Bound {
    Proxy(Box<Proxy>),
    Gateway(Box<Gateway>),
}

pub(crate) async fn run(arguments: ProxyArgs) -> Result<u8, Failure> {
    open_files::raise_limit();
    let (options, files, log) = (
        arguments.proxy,
        open_files::limit(),
        output::queue_access_log,
    );
    let (bound, service) = if options.has_program() {
        let (proxy, service) = Proxy::bind(options, files, log).await.map_err(from_proxy)?;
        (Bound::Proxy(proxy.into()), Some(service))
    } else {
        let gateway = Gateway::bind(options, files, log)
            .await
            .map_err(from_proxy)?;
        (Bound::Gateway(gateway.into()), None)
    };
    let web = match &arguments.node_http {
        Some(address) => Some(Web::bind("--node-http", address, arguments.node_http_host).await?),
        None => None,
    };
    let mut server = None;
    let status = node::run_with(
        arguments.node,
        |builder, _| match service {
            Some(service) => service.install(builder),
            None => builder,
        },
        |cluster, lines| {
            let (address, task, saves) = match bound {
                Bound::Proxy(proxy) => {
                    let (address, (task, saves)) = (proxy.address(), proxy.start(cluster));
                    (address, task, Some(saves))
                }
                Bound::Gateway(gateway) => (gateway.address(), gateway.start(cluster), None),
            };
            server = Some(task);
            lines.serves_http(address);
            if let Some(web) = web {
                lines.serves_health(web.serve(cluster));
            }
            saves
        },
    );
    let status = status.await;
    if let Some(server) = server {
        let environment = Environment::current();
        environment.timeout(FINAL_RESPONSES_TIMEOUT, server).await;
    }
    status
}
