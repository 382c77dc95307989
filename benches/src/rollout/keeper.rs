//! The Rust program of the benchmark: counters and a large archive for each shard, only in memory.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use funk::typed::{Handle, Keeper, Message, Typed};
use funk::{AcquireError, OwnedShard, ServiceRequest};
use funk_config::Config;
use serde::{Deserialize, Serialize};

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
struct Shard {
    visits: Mutex<BTreeMap<usize, u64>>,
    archive: Bytes,
}

struct Rooms;

impl Keeper for Rooms {
    type State = Shard;

    async fn open(&self, owned: OwnedShard) -> Result<Shard, AcquireError> {
        tokio::time::sleep(BUILD_TIME).await;
        let word = |at: usize| {
            xxhash_rust::xxh3::xxh3_128_with_seed(&at.to_le_bytes(), owned.shard.0.into())
        };
        let words: Vec<_> = (0..ARCHIVE_BYTES / 16)
            .map(|at| word(at).to_le_bytes())
            .collect();
        Ok(Shard {
            visits: Mutex::default(),
            archive: words.into_flattened().into(),
        })
    }
}

impl Handle<Visit> for Rooms {
    async fn handle(&self, shard: &Shard, Visit(room, more): Visit, _: &ServiceRequest) -> u64 {
        let mut visits = shard.visits.lock().unwrap_or_else(PoisonError::into_inner);
        let count = visits.entry(room).or_default();
        *count += more;
        *count
    }
}

#[derive(clap::Args)]
pub(crate) struct KeeperArgs {
    #[command(flatten)]
    config: Config,
    #[arg(long)]
    transfers: bool,
}

impl KeeperArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let mut service = Typed::new(Rooms).handles::<Visit>();
        if self.transfers {
            service = service.transfers_state();
        }
        let node = self.config.load()?.prepare()?;
        let timeout = node.shutdown_timeout();
        let cluster = node.start(|builder| builder.service(service)).await?;
        cluster.shutdown_signal()?.await;
        cluster.shutdown(timeout).await;
        Ok(())
    }
}
