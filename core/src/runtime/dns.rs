//! Periodic DNS resolution of seed hostnames. A restarted peer may have a new address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use super::Environment;

/// Refresh interval while a peer is missing.
const DEGRADED_REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// Refresh interval while all peers are alive.
const HEALTHY_REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// Resolves `hostnames` periodically and calls `on_change` when the set of addresses changes.
///
/// A failed lookup keeps the previous addresses. Returns when `peer_missing` returns `None`.
pub(crate) async fn watch_hostnames(
    environment: &Environment,
    hostnames: Vec<String>,
    peer_missing: impl Fn() -> Option<bool>,
    mut on_change: impl FnMut(&BTreeSet<SocketAddr>),
) {
    let mut found: BTreeMap<&str, Vec<SocketAddr>> = BTreeMap::new();
    let mut reported = BTreeSet::new();
    let mut waited = HEALTHY_REFRESH_INTERVAL;
    while let Some(peer_missing) = peer_missing() {
        if waited >= HEALTHY_REFRESH_INTERVAL || peer_missing {
            waited = Duration::ZERO;
            for name in &hostnames {
                match environment.look_up(name).await {
                    Ok(addresses) => drop(found.insert(name, addresses)),
                    // The previous addresses may still be valid.
                    Err(error) => tracing::debug!(name, %error, "DNS lookup failed"),
                }
            }
            let addresses: BTreeSet<SocketAddr> = found.values().flatten().copied().collect();
            if addresses != reported {
                on_change(&addresses);
                reported = addresses;
            }
        }
        environment.sleep(DEGRADED_REFRESH_INTERVAL).await;
        waited += DEGRADED_REFRESH_INTERVAL;
    }
}
