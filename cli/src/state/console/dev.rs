//! [`DevConsole`]: the console for the nodes of `funk dev`. It has no token, and may make changes.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use funk::ids::ClusterName;

use super::access::Access;
use super::session::Session;
use crate::state::connection::Connection;

#[derive(Clone)]
pub(crate) struct DevConsole {
    cluster: ClusterName,
    session: Arc<Session>,
}

impl DevConsole {
    pub(crate) fn new(cluster: ClusterName, nodes: Vec<SocketAddr>) -> Self {
        let connection = Connection::local(cluster.clone(), nodes);
        let session = Arc::new(Session::new(connection, Access::Development));
        Self { cluster, session }
    }

    /// The caller adds [`same_origin`](super::access::same_origin).
    pub(crate) fn routes(&self) -> Router {
        super::routes(self.session.clone())
    }

    /// Reaches the cluster at this address from now on.
    pub(crate) async fn follow(&self, node: SocketAddr) {
        let connection = Connection::local(self.cluster.clone(), vec![node]);
        self.session.reconnect(connection).await;
    }
}
