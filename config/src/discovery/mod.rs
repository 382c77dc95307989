//! Finds nodes of the same cluster when no seeds are given. Discovery yields only addresses: a peer must still present a
//! certificate.

mod address_file;
mod mdns;

use std::net::SocketAddr;
use std::time::Duration;

use funk::runtime::Environment;
use funk::{Cluster, MemberState, NodeState};

/// Search interval until the node is operational.
const STARTUP_SEARCH_INTERVAL: Duration = Duration::from_millis(500);
/// Search interval afterwards, while a peer is missing.
const DEGRADED_SEARCH_INTERVAL: Duration = Duration::from_secs(5);

/// Searches for peers and announces this node. Stops with the node.
pub(crate) struct Discovery;

impl Discovery {
    /// `is_network`: the node has a certificate that nodes on other machines accept.
    pub(crate) fn begin(cluster: &Cluster, is_network: bool) {
        let addr = cluster.local_addr();
        let here = address_file::AddressFile::create(cluster, addr);
        let network = is_network.then(|| mdns::Announcement::begin(cluster, addr));
        let network = network.and_then(|begun| {
            let failed = |error| tracing::warn!(%error, "cannot discover other machines by mDNS: pass their addresses with --join");
            begun.map_err(failed).ok()
        });
        let (watched, ended) = (cluster.watch(), cluster.ended());
        Environment::current().spawn(async move {
            let search = search(watched, here, network);
            tokio::select! {
                () = search => {}
                () = ended => {}
            }
        });
    }
}

async fn search(
    cluster: funk::internal::extension::Watched,
    here: Option<address_file::AddressFile>,
    network: Option<mdns::Announcement>,
) {
    let environment = Environment::current();
    let mut said = Vec::new();
    loop {
        let Some(cluster) = cluster.upgrade() else {
            return;
        };
        if is_peer_missing(&cluster) {
            let mut found: Vec<SocketAddr> = Vec::new();
            found.extend(here.iter().flat_map(address_file::AddressFile::others));
            found.extend(network.iter().flat_map(mdns::Announcement::others));
            found.sort_unstable();
            found.dedup();
            if found != said {
                tracing::info!(node = %cluster.node_id(), ?found, "found nodes of the cluster; some addresses may be stale");
                cluster.look_at(found.clone());
                said = found;
            }
        }
        let pause = match cluster.state() {
            NodeState::Operational => DEGRADED_SEARCH_INTERVAL,
            _ => STARTUP_SEARCH_INTERVAL,
        };
        drop(cluster);
        environment.sleep(pause).await;
    }
}

fn is_peer_missing(cluster: &Cluster) -> bool {
    let members = cluster.members();
    cluster.state() != NodeState::Operational
        || members.len() < 2
        || members
            .iter()
            .any(|member| member.state != MemberState::Alive)
}
