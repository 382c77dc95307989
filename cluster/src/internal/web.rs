//! The HTTP port of a node itself: health, status and metrics.

use std::net::SocketAddr;

use axum::response::Redirect;
use axum::routing::get;
use funk::Cluster;
use funk::runtime::Environment;
use funk_config::internal::HostPort;
use tokio::net::TcpListener;

use super::failure::{CANNOT_LISTEN, Failure};
#[cfg(feature = "metrics")]
use super::metrics::Metrics;
use super::server::{Limits, Port};

/// Publishes the URL of this node's console, so that an open page can switch to it when its own node fails.
fn offer_console(cluster: Cluster, address: SocketAddr) {
    let ip = match address.ip().is_unspecified() {
        true => cluster.local_addr().ip(),
        false => address.ip(),
    };
    let url = format!("http://{}/console", SocketAddr::new(ip, address.port()));
    Environment::current().spawn(async move {
        if let Err(error) = cluster.set_endpoint("console", &url).await {
            tracing::warn!(%error, "the console cannot be offered to other nodes");
        }
    });
}

/// Listens for HTTP clients. Errors name `setting`.
pub async fn listen(
    setting: &str,
    host_port: &HostPort,
) -> Result<(TcpListener, SocketAddr), Failure> {
    let addresses = host_port.addresses(setting)?;
    let failed = |error| {
        let message = format!("{setting}: cannot listen on {}: {error}", addresses[0]);
        Failure::new(CANNOT_LISTEN, message)
    };
    let listener = TcpListener::bind(&*addresses).await.map_err(failed)?;
    let address = listener.local_addr().map_err(failed)?;
    Ok((listener, address))
}

/// A port that answers once the node has started.
pub struct Web {
    listener: TcpListener,
    address: SocketAddr,
    hosts: Vec<String>,
    #[cfg(feature = "metrics")]
    metrics: Option<Metrics>,
}

impl Web {
    /// To be called before the node starts, or its metrics are not recorded.
    pub async fn bind(
        argument: &str,
        host_port: &HostPort,
        hosts: Vec<String>,
    ) -> Result<Self, Failure> {
        let (listener, address) = listen(argument, host_port).await?;
        Ok(Self {
            listener,
            address,
            hosts,
            #[cfg(feature = "metrics")]
            metrics: Metrics::install(),
        })
    }

    /// Answers for as long as the process runs: a node that leaves is still watched. Returns the address.
    pub fn serve(self, cluster: &Cluster) -> SocketAddr {
        let hosts: Vec<&str> = self.hosts.iter().map(String::as_str).collect();
        let routes = funk_http::health::routes(cluster.clone(), &hosts);
        #[cfg(feature = "metrics")]
        let routes = self
            .metrics
            .map_or(routes, |metrics| metrics.routes(cluster, &hosts));
        let routes = routes.route("/", get(|| async { Redirect::temporary("/console") }));
        let port = Port::new(self.listener, Limits::of_probes());
        cluster.spawn_supervised("the HTTP server for probes", port.serve(routes));
        offer_console(cluster.clone(), self.address);
        self.address
    }
}
