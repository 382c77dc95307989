//! How `funk state` finds a node of the cluster, while others may be restarting.

use std::net::SocketAddr;

use clap::Args;
use funk::{CallError, Client, NodeStatus};
use funk_state::EntityClient;

use crate::arguments::{HostPort, host_port};
use crate::client::{ClientArgs, retry_timeouts};
use crate::failure::Failure;
use crate::output::errln;

#[derive(Args, Clone, Debug)]
pub(super) struct Connection {
    /// Addresses of nodes of the cluster, separated by commas; one that responds is enough
    #[arg(long, value_name = "ADDR,...", default_value = "127.0.0.1:7401", value_parser = host_port, value_delimiter = ',')]
    connect: Vec<HostPort>,
    #[command(flatten)]
    client: ClientArgs,
}

impl Connection {
    /// For the nodes of `funk dev`.
    #[cfg(unix)]
    pub(super) fn local(cluster: funk::ids::ClusterName, nodes: Vec<SocketAddr>) -> Self {
        Self {
            connect: nodes.into_iter().map(HostPort::Address).collect(),
            client: ClientArgs::local(cluster),
        }
    }

    /// The arguments with which another command reaches the same cluster.
    pub(super) fn flags(&self) -> Vec<String> {
        let connect = self.connect.iter().map(|host_port| match host_port {
            HostPort::Address(address) => address.to_string(),
            HostPort::Name(name) => name.clone(),
        });
        let connect = ["--connect".to_owned(), Vec::from_iter(connect).join(",")];
        connect.into_iter().chain(self.client.flags()).collect()
    }

    pub(super) fn explain(&self, error: &CallError) -> String {
        self.client.explain(error)
    }

    /// Starts a client for another address than those of `--connect`.
    pub(super) fn start_at(&self, address: SocketAddr) -> Result<Client, Failure> {
        Ok(self.client.start(&[HostPort::Address(address)])?.0)
    }

    /// Connects, and gives `work` the number of shards too.
    pub(super) async fn run(
        &self,
        work: impl AsyncFnOnce(&EntityClient, u32) -> Result<u8, Failure>,
    ) -> Result<u8, Failure> {
        let work =
            async |entities: &EntityClient, node: &NodeStatus| work(entities, node.shards).await;
        self.run_with_node(work).await
    }

    /// Connects, and gives `work` the status of the node that has responded too.
    pub(super) async fn run_with_node(
        &self,
        work: impl AsyncFnOnce(&EntityClient, &NodeStatus) -> Result<u8, Failure>,
    ) -> Result<u8, Failure> {
        let (client, addresses) = self.start()?;
        let result = match self.member(&client, &addresses).await {
            Ok(node) => work(&client.clone().into(), &node).await,
            Err(failure) => Err(failure),
        };
        client.close().await;
        result
    }

    /// Starts the client. The name of a pod that restarts has no address, so one name that resolves is enough.
    pub(super) fn start(&self) -> Result<(Client, Vec<SocketAddr>), Failure> {
        let (mut known, mut errors) = (Vec::new(), Vec::new());
        for host_port in &self.connect {
            match host_port.addresses("--connect") {
                Ok(_) => known.push(host_port.clone()),
                Err(error) => errors.push(error),
            }
        }
        if known.is_empty() && !errors.is_empty() {
            return Err(errors.remove(0).into());
        }
        for error in errors {
            errln!("funk state: {error}");
        }
        self.client.start(&known)
    }

    /// The number of shards, from the first node that has joined the cluster.
    pub(super) async fn shards(
        &self,
        client: &Client,
        addresses: &[SocketAddr],
    ) -> Result<u32, Failure> {
        Ok(self.member(client, addresses).await?.shards)
    }

    /// The status of the first node that has joined the cluster.
    async fn member(
        &self,
        client: &Client,
        addresses: &[SocketAddr],
    ) -> Result<NodeStatus, Failure> {
        retry_timeouts(|| async {
            let (mut reason, mut starting) = (String::new(), None);
            for address in addresses {
                reason = match client.status(*address).await {
                    Ok(status) if status.shards > 0 => {
                        crate::hints::remember_responding(*address);
                        return Ok(status);
                    }
                    Ok(_) => {
                        starting = Some(*address);
                        "the node has not joined a cluster yet; see `funk status`".to_owned()
                    }
                    Err(error) => self.client.explain(&error),
                };
            }
            if let Some(address) = starting {
                crate::hints::remember_responding(address);
            }
            Err(Failure::error(reason))
        })
        .await
    }
}
