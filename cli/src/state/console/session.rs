//! [`Session`]: what the console keeps between requests.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};

use funk::Client;
use funk_state::EntityClient;
use tokio::sync::OnceCell;

use super::access::Access;
use super::repairs::Plan;
use crate::failure::Failure;
use crate::state::connection::Connection;

pub(super) struct Session {
    pub(super) connection: Connection,
    pub(super) access: Access,
    /// With the addresses of `--connect`. It starts with the first request, because `funk dev` may never need it.
    client: OnceCell<(Client, Vec<SocketAddr>)>,
    /// A client that was started for loopback addresses reaches no other machine, so the status of other members needs a second one.
    remote_client: OnceCell<Client>,
    shards: OnceCell<u32>,
    memory: Mutex<Memory>,
}

#[derive(Default)]
pub(super) struct Memory {
    /// The addresses of the members that have last responded.
    pub(super) contacts: Vec<SocketAddr>,
    /// When the console first saw each present problem, in milliseconds since 1970. Nodes do not record that.
    pub(super) first_seen_ms: BTreeMap<String, u64>,
    pub(super) plan: Option<Plan>,
}

impl Session {
    pub(super) fn new(connection: Connection, access: Access) -> Self {
        Self {
            connection,
            access,
            client: OnceCell::new(),
            remote_client: OnceCell::new(),
            shards: OnceCell::new(),
            memory: Mutex::default(),
        }
    }

    pub(super) fn memory(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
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
