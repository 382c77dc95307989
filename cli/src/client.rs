//! The client behind the commands that contact a running cluster.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use funk::ids::ClusterName;
use funk::{CallError, Client, NodeId, NodeStatus};
use funk_config::internal::credentials::{self, Identity};
use funk_quic::QuicConfig;
use tokio::time::Instant;

use crate::arguments::{CLIENT, CLUSTER, HostPort, cluster_name, node_name};
use crate::failure::Failure;

/// Arguments of every client.
#[derive(Args, Clone, Debug)]
pub(crate) struct ClientArgs {
    /// Name of the cluster, as its nodes were started with
    #[arg(long, value_name = "NAME", default_value = CLUSTER, value_parser = cluster_name)]
    cluster: ClusterName,
    /// Directory with ca.pem, CLIENT.pem and CLIENT.key (default: certificates that work on this machine only)
    #[arg(long, value_name = "DIR")]
    tls: Option<PathBuf>,
    /// Name of this client, as in its certificate
    #[arg(long, value_name = "CLIENT", default_value = CLIENT, value_parser = node_name)]
    client: NodeId,
}

/// A client's connection closes when the node has been silent for this long. Calls that wait on it are notified at once.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// Short, so that the next address is tried soon.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_millis(250);
const CONNECT_ATTEMPTS: usize = 3;

impl ClientArgs {
    /// For a cluster on this machine that runs without `--tls`.
    #[cfg(unix)]
    pub(crate) fn local(cluster: ClusterName) -> Self {
        Self {
            cluster,
            tls: None,
            client: node_name(CLIENT).expect("the default is valid"),
        }
    }

    /// These arguments for a command line, without those that have their defaults.
    pub(crate) fn flags(&self) -> Vec<String> {
        let tls = self.tls.as_ref().map(|folder| folder.display().to_string());
        let flags = [
            (
                "--cluster",
                Some(self.cluster.to_string()).filter(|name| name != CLUSTER),
            ),
            ("--tls", tls),
            (
                "--client",
                Some(self.client.to_string()).filter(|name| name != CLIENT),
            ),
        ];
        let given = flags
            .into_iter()
            .filter_map(|(flag, value)| Some([flag.to_owned(), value?]));
        given.flatten().collect()
    }

    /// Starts the client, which connects on first use, and returns it with the resolved addresses.
    pub(crate) fn start(
        &self,
        host_ports: &[HostPort],
    ) -> Result<(Client, Vec<SocketAddr>), Failure> {
        let typed = host_ports.iter().map(|host_port| match host_port {
            HostPort::Address(address) => address.to_string(),
            HostPort::Name(name) => name.clone(),
        });
        crate::hints::remember(typed.collect(), self.flags());
        let found = host_ports
            .iter()
            .map(|host_port| host_port.addresses("--connect"));
        let found: Vec<Vec<SocketAddr>> = found.collect::<Result<_, _>>()?;
        let addresses = found.concat();
        let named: Vec<_> = addresses.iter().map(|addr| ("--connect", *addr)).collect();
        let name = credentials::client(&self.client);
        let identity = Identity::load(&name, self.tls.as_ref(), &named)?;
        let any: SocketAddr = if addresses.iter().all(SocketAddr::is_ipv4) {
            ([0, 0, 0, 0], 0).into()
        } else {
            // Reaches IPv4 addresses, too.
            ([0_u16; 8], 0).into()
        };
        let loopback = addresses.iter().all(|addr| addr.ip().is_loopback());
        let local = match (loopback, any) {
            (true, SocketAddr::V4(_)) => ([127, 0, 0, 1], 0).into(),
            (_, any) => any,
        };
        let config = QuicConfig {
            idle_timeout: IDLE_TIMEOUT,
            connect_timeout: CONNECT_TIMEOUT,
            backoff_min: Duration::from_millis(20),
            backoff_max: MAX_BACKOFF,
            ..QuicConfig::default()
        };
        let transport = identity.bind(local, config).map_err(Failure::error)?;
        let (cluster, name) = (self.cluster.as_str(), self.client.as_str());
        let client = Client::start(cluster, name, transport, addresses.iter().copied());
        let client = client.map_err(Failure::error)?;
        let names = host_ports.iter().filter_map(HostPort::name);
        client.follow_names(names);
        Ok((client, addresses))
    }

    /// What went wrong, with what to do about it.
    pub(crate) fn explain(&self, error: &CallError) -> String {
        match error {
            // A rejection already contains the reason and the remedy.
            CallError::Unreachable(reason) if !reason.contains("refused") => format!(
                "{error}; check that a node of cluster `{}` runs there (`funk node --listen ADDR`) and that this \
                 machine can reach it",
                self.cluster
            ),
            // The certificate of the authority that all processes of one user share.
            CallError::Unreachable(reason)
                if self.tls.is_none() && reason.contains("another authority") =>
            {
                format!(
                    "{error}. Without --tls, commands and nodes trust each other only if one user runs them: run this as \
                     the user of the node, not as another user, or give both certificates with --tls"
                )
            }
            error => error.to_string(),
        }
    }
}

/// The status of the node at one of these addresses. A host may have several, and not respond at all of them.
pub(crate) async fn status(
    client: &Client,
    addresses: &[SocketAddr],
) -> Result<NodeStatus, CallError> {
    retry_timeouts(|| async {
        let mut asked = Err(CallError::Unreachable("there is no address".to_owned()));
        for addr in addresses {
            asked = client.status(*addr).await;
            if asked.is_ok() {
                break;
            }
        }
        asked
    })
    .await
}

/// Repeats a command's first query if it has timed out. An overloaded node responds late, and that is when operators need it.
pub(crate) async fn retry_timeouts<T, E, F: Future<Output = Result<T, E>>>(
    query: impl Fn() -> F,
) -> Result<T, E> {
    for _ in 1..CONNECT_ATTEMPTS {
        let begun = Instant::now();
        match query().await {
            Err(_) if begun.elapsed() >= CONNECT_TIMEOUT => tokio::time::sleep(MAX_BACKOFF).await,
            result => return result,
        }
    }
    query().await
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_timeout_is_retried_but_a_rejection_is_not() {
        for (takes, expected) in [(CONNECT_TIMEOUT, 3), (Duration::ZERO, 1)] {
            let attempts = Cell::new(0);
            let failed: Result<(), ()> = retry_timeouts(|| async {
                attempts.set(attempts.get() + 1);
                tokio::time::sleep(takes).await;
                Err(())
            })
            .await;
            assert_eq!((failed, attempts.get()), (Err(()), expected));
        }
    }
}
