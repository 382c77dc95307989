//! Names of hosts, looked up again and again: machines come back at other addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use super::Environment;

/// Pause between two look-ups while somebody is missed, who may be behind a name.
const SOON: Duration = Duration::from_secs(2);
/// The same while all is well.
const LATER: Duration = Duration::from_secs(60);

/// Looks all names up, as long as `misses` knows whether somebody is missed, and tells all their addresses when they change.
pub(crate) async fn follow(
    environment: &Environment,
    names: Vec<String>,
    misses: impl Fn() -> Option<bool>,
    mut tell: impl FnMut(&BTreeSet<SocketAddr>),
) {
    let mut found: BTreeMap<&str, Vec<SocketAddr>> = BTreeMap::new();
    let mut told = BTreeSet::new();
    let mut waited = LATER;
    while let Some(misses) = misses() {
        if waited >= LATER || misses {
            waited = Duration::ZERO;
            for name in &names {
                match environment.look_up(name).await {
                    Ok(addresses) => drop(found.insert(name, addresses)),
                    // What it was before may still be right.
                    Err(error) => tracing::debug!(name, %error, "no address"),
                }
            }
            let addresses: BTreeSet<SocketAddr> = found.values().flatten().copied().collect();
            if addresses != told {
                tell(&addresses);
                told = addresses;
            }
        }
        environment.sleep(SOON).await;
        waited += SOON;
    }
}
