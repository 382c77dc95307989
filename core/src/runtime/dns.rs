//! Names of hosts, looked up again and again: machines come back at other addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use super::Environment;

/// Pause between two look-ups while somebody is missed, who may be behind a name.
const DEGRADED_REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// The same while all is well.
const HEALTHY_REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// Looks all names up, as long as `misses` knows whether somebody is missed, and tells all their addresses when they change.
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
                    // What it was before may still be right.
                    Err(error) => tracing::debug!(name, %error, "no address"),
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
