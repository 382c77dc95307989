//! Rule V4: a node does not open the data of an old cluster while nodes that are too old for it still run.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;

use crate::raft::Stores;
use crate::runtime::Environment;
use crate::testing::mutants::{Mutant, mutated};
use crate::transport::TransportError;
use crate::types::ids::PeerAddr;
use crate::types::settings::Settings;
use crate::types::versions::{NO_COMMON_VERSION, ways_to_upgrade};
use crate::wire::{NotSent, Rpc};

/// A peer that does not respond within this time counts as stopped.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Fails if the store has a version that this node does not speak, and one of its members or of the seeds is too old.
pub(super) async fn check(
    environment: &Environment,
    rpc: &Rpc,
    stores: &Stores,
    settings: &Settings,
) -> Result<(), String> {
    let version = stores.cluster_version().await;
    let Some(version) = version.filter(|version| *version < settings.versions.oldest) else {
        return Ok(());
    };
    let seeds = settings.seeds.iter().copied();
    let addrs: BTreeSet<SocketAddr> = stores.member_addrs().into_iter().chain(seeds).collect();
    let probes = addrs.into_iter().map(|addr| async move {
        let to = PeerAddr { node: None, addr };
        let connected = environment.timeout(CONNECT_TIMEOUT, rpc.connect(&to));
        is_too_old(&connected.await?.err()?).then_some(addr)
    });
    match join_all(probes).await.into_iter().flatten().next() {
        Some(addr) if !mutated(Mutant::StartsBesideOldNode) => Err(format!(
            "the cluster has protocol version {version}, and the node at {addr} is too old for this release, which speaks {}. \
             No data was changed. To upgrade, {}",
            settings.versions,
            ways_to_upgrade()
        )),
        _ => Ok(()),
    }
}

fn is_too_old(error: &NotSent) -> bool {
    matches!(
        error,
        NotSent::Transport(TransportError::Refused { reason, .. }) if reason.contains(NO_COMMON_VERSION)
    )
}
