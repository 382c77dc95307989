//! Follows changes of the machine's IP address.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use super::Endpoint;

/// How often the address is checked.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Periodically checks that the machine still has the address that peers know. Holds no reference to the endpoint while it
/// sleeps, so that the endpoint can be dropped.
pub(super) fn follow(endpoint: &Arc<Endpoint>) -> impl Future<Output = ()> + use<> {
    let environment = endpoint.tasks.environment().clone();
    let endpoint = Arc::downgrade(endpoint);
    async move {
        loop {
            environment.sleep(POLL_INTERVAL).await;
            let Some(endpoint) = endpoint.upgrade() else {
                return;
            };
            if endpoint.own.refresh() {
                endpoint.move_on();
            }
        }
    }
}

impl Endpoint {
    /// Connections that this node dialled migrate to the new address, as QUIC allows for clients. Those that peers dialled are
    /// lost, because they use the old address.
    fn move_on(&self) {
        tracing::info!(local = %self.local.instance, addr = %self.own.get(), "this node has another address");
        let mut state = self.state();
        let links = state.connections.iter();
        let lost: Vec<_> = links
            .filter(|link| !link.origin.dialed_here)
            .cloned()
            .collect();
        lost.iter().for_each(|link| state.connections.remove(link));
    }
}
