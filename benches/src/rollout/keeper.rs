//! The benchmark's `Keeper`: counters and a large archive for each shard, only in memory.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use funk::internal::lock;
use funk::typed::{Handle, Keeper, Message, Typed};
use funk::{AcquireError, OwnedShard, ServiceRequest, ShardId};
use funk_config::Config;
use serde::{Deserialize, Serialize};

use super::service::Archives;
use crate::Failure;

const ARCHIVE_BYTES: usize = 1 << 20;
const BUILD_TIME: Duration = Duration::from_secs(1);

/// Adds to the counter of a room, and returns it.
#[derive(Serialize, Deserialize)]
pub(super) struct Visit(pub(super) usize, pub(super) u64);

impl Message for Visit {
    type Reply = u64;
}

#[derive(Serialize, Deserialize)]
pub(super) struct Shard {
    pub(super) visits: Mutex<BTreeMap<usize, u64>>,
    pub(super) archive: Bytes,
}

impl Shard {
    pub(super) async fn build(shard: ShardId) -> Self {
        tokio::time::sleep(BUILD_TIME).await;
        let word =
            |at: usize| xxhash_rust::xxh3::xxh3_128_with_seed(&at.to_le_bytes(), shard.0.into());
        let words: Vec<_> = (0..ARCHIVE_BYTES / 16)
            .map(|at| word(at).to_le_bytes())
            .collect();
        Self {
            visits: Mutex::default(),
            archive: words.into_flattened().into(),
        }
    }

    pub(super) fn visit(&self, Visit(room, more): Visit) -> u64 {
        let mut visits = lock(&self.visits);
        let count = visits.entry(room).or_default();
        *count += more;
        *count
    }
}

struct Rooms;

impl Keeper for Rooms {
    type State = Shard;

    async fn open(&self, owned: OwnedShard) -> Result<Shard, AcquireError> {
        Ok(Shard::build(owned.shard).await)
    }
}

impl Handle<Visit> for Rooms {
    async fn handle(&self, shard: &Shard, visit: Visit, _: &ServiceRequest) -> u64 {
        shard.visit(visit)
    }
}

#[derive(clap::Args)]
pub(crate) struct KeeperArgs {
    #[command(flatten)]
    config: Config,
    #[arg(long)]
    transfers: bool,
    /// Run the service with its own hooks instead
    #[arg(long)]
    service: bool,
}

impl KeeperArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let mut service = Typed::new(Rooms).handles::<Visit>();
        if self.transfers {
            service = service.transfers_state();
        }
        let node = self.config.load()?.prepare()?;
        let timeout = node.shutdown_timeout();
        let cluster = node
            .start(|builder| match self.service {
                true => builder.service(Archives::default()),
                false => builder.service(service),
            })
            .await?;
        cluster.shutdown_signal()?.await;
        cluster.shutdown(timeout).await;
        Ok(())
    }
}
