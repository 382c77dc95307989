//! [`Link`]: the clients through which the console reaches its cluster.

use std::net::SocketAddr;

use funk::Client;
use funk_state::EntityClient;
use tokio::sync::OnceCell;

use crate::failure::Failure;
use crate::state::connection::Connection;

pub(super) struct Link {
    pub(super) connection: Connection,
    /// With the addresses of `--connect`. It starts with the first request, because `funk dev` may never need it.
    client: OnceCell<(Client, Vec<SocketAddr>)>,
    /// A client that was started for loopback addresses reaches no other machine, so the status of other members needs a second one.
    remote_client: OnceCell<Client>,
    shards: OnceCell<u32>,
}

impl Link {
    pub(super) fn new(connection: Connection) -> Self {
        Self {
            connection,
            client: OnceCell::new(),
            remote_client: OnceCell::new(),
            shards: OnceCell::new(),
        }
    }

    pub(super) async fn client(&self) -> Result<&(Client, Vec<SocketAddr>), Failure> {
        let start = || async { self.connection.start() };
        self.client.get_or_try_init(start).await
    }

    /// A client that can reach this address.
    pub(super) async fn client_for(&self, address: SocketAddr) -> Result<&Client, Failure> {
        let (client, seeds) = self.client().await?;
        if address.ip().is_loopback() || seeds.iter().any(|seed| !seed.ip().is_loopback()) {
            return Ok(client);
        }
        let start = || async { self.connection.start_at(address) };
        self.remote_client.get_or_try_init(start).await
    }

    /// The entities, and the number of shards.
    pub(super) async fn connect(&self) -> Result<(EntityClient, u32), Failure> {
        let (client, seeds) = self.client().await?;
        let count = || self.connection.shards(client, seeds);
        let shards = self.shards.get_or_try_init(count).await?;
        Ok((client.clone().into(), *shards))
    }

    pub(super) async fn close(&self) {
        let first = self.client.get().map(|(client, _)| client);
        for client in first.into_iter().chain(self.remote_client.get()) {
            client.close().await;
        }
    }
}
