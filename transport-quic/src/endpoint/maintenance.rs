//! The periodic maintenance of an endpoint: keep-alive probes and rechecks of credentials.

use super::*;

/// Connections that are probed in one round only to keep them open for gossip. In larger clusters the others are made anew.
const MAX_KEPT_WARM: usize = 64;

/// Keeps connections with open but silent streams alive: a response may take longer than the idle timeout. Rechecks all
/// connections when the credentials have changed. Holds no reference to the endpoint while it sleeps, so that the endpoint can be
/// dropped.
pub(super) fn maintain(endpoint: &Arc<Endpoint>) -> impl Future<Output = ()> + use<> {
    let (environment, period) = (
        endpoint.tasks.environment().clone(),
        endpoint.config.idle() / 3,
    );
    let (endpoint, changed) = (Arc::downgrade(endpoint), endpoint.changed.clone());
    async move {
        loop {
            let has_changed = tokio::select! {
                biased;
                () = changed.notified() => true,
                () = environment.sleep(period) => false,
            };
            let Some(endpoint) = endpoint.upgrade() else {
                return;
            };
            if has_changed {
                endpoint.renew_connections();
            } else {
                endpoint.probe_used();
            }
            endpoint.log_warnings();
        }
    }
}

impl Endpoint {
    /// Makes the peers answer on all connections on which streams are open: an answer may take longer than the idle
    /// timeout. A client probes all: its next request should not have to find out that its connection is gone.
    fn probe_used(&self) {
        let used: Vec<_> = {
            let state = self.state();
            let links = state.connections.iter().chain(&state.clients);
            let is_client = self.local.kind == PeerKind::Client;
            let is_kept = |link: &Arc<Link>| state.connections.is_kept(link);
            let wanted = links.filter(|link| link.in_use() || is_client && is_kept(link));
            let cooling = state.connections.iter().filter(|link| link.cools_down());
            let cooling = cooling.filter(|link| is_kept(link) && !link.in_use());
            let mut cooling: Vec<_> = cooling.collect();
            cooling.truncate(MAX_KEPT_WARM);
            wanted.chain(cooling).cloned().collect()
        };
        used.iter().for_each(|link| link.probe());
    }
}
