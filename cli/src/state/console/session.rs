//! [`Session`]: what the console keeps between requests.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};

use funk::internal::lock;
use funk_state::EntityClient;

use super::access::Access;
use super::link::Link;
use super::plans::Plan;
use crate::failure::Failure;
use crate::state::connection::Connection;

pub(super) struct Session {
    pub(super) access: Access,
    memory: Mutex<Memory>,
}

pub(super) struct Memory {
    link: Arc<Link>,
    /// The addresses of the members that have last responded.
    pub(super) contacts: Vec<SocketAddr>,
    /// When the console first saw each present problem, in milliseconds since 1970. Nodes do not record that.
    pub(super) first_seen_ms: BTreeMap<String, u64>,
    /// The one that was used last comes first.
    pub(super) plans: Vec<Plan>,
}

impl Session {
    pub(super) fn new(connection: Connection, access: Access) -> Self {
        let memory = Mutex::new(Memory {
            link: Arc::new(Link::new(connection)),
            contacts: Vec::new(),
            first_seen_ms: BTreeMap::new(),
            plans: Vec::new(),
        });
        Self { access, memory }
    }

    pub(super) fn memory(&self) -> MutexGuard<'_, Memory> {
        lock(&self.memory)
    }

    pub(super) fn link(&self) -> Arc<Link> {
        self.memory().link.clone()
    }

    /// The entities, and the number of shards.
    pub(super) async fn connect(&self) -> Result<(EntityClient, u32), Failure> {
        self.link().connect().await
    }

    /// Uses this connection from now on, unless the present one is the same.
    #[cfg(unix)]
    pub(super) async fn reconnect(&self, connection: Connection) {
        let former = {
            let mut memory = self.memory();
            if memory.link.connection.flags() == connection.flags() {
                return;
            }
            memory.contacts.clear();
            std::mem::replace(&mut memory.link, Arc::new(Link::new(connection)))
        };
        former.close().await;
    }
}
