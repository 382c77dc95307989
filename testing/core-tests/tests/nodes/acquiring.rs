//! `acquire` hooks that cannot make all of their shards ready.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use funk::{
    AcquireError, Cluster, OwnedShard, Request, Service, ServiceError, ServiceRequest, ShardId,
    Storage,
};

use crate::common::{PATIENCE, World, simulate};

/// Makes one shard ready after the other and gives up at the first that fails, as `?` in a loop does: it names that one, and
/// has not even looked at those behind it. Every eighth shard fails twice.
#[derive(Default)]
struct GivesUp {
    ready: Mutex<BTreeSet<ShardId>>,
    failures: Mutex<BTreeMap<ShardId, u32>>,
    /// All failures of all nodes.
    named: Arc<AtomicU64>,
}

impl GivesUp {
    fn make_ready(&self, shard: ShardId) -> Result<(), AcquireError> {
        let mut failures = self.failures.lock().unwrap();
        let failures = failures.entry(shard).or_default();
        if shard.0.is_multiple_of(8) && *failures < 2 {
            *failures += 1;
            self.named.fetch_add(1, Ordering::Relaxed);
            return Err(AcquireError {
                shards: vec![shard],
                reason: format!("shard {shard} is locked"),
            });
        }
        self.ready.lock().unwrap().insert(shard);
        Ok(())
    }
}

impl Service for GivesUp {
    async fn call(&self, request: ServiceRequest) -> Result<Bytes, ServiceError> {
        let is_ready = self.ready.lock().unwrap().contains(&request.guard.shard());
        Ok(if is_ready {
            "ready"
        } else {
            "served by mistake"
        }
        .into())
    }

    async fn acquire(&self, _: Cluster, shards: Vec<OwnedShard>) -> Result<(), AcquireError> {
        let shards = shards.into_iter().map(|owned| owned.shard);
        shards
            .into_iter()
            .try_for_each(|shard| self.make_ready(shard))
    }
}

#[test]
fn what_a_failing_hook_does_not_name_is_served_only_once_it_is_ready() {
    simulate(async {
        let mut world = World::new(41);
        let named = Arc::new(AtomicU64::new(0));
        for n in 1..=3 {
            let service = GivesUp {
                named: named.clone(),
                ..GivesUp::default()
            };
            let describe = |builder: funk::Builder| builder.service(service);
            world.start_with(n, Storage::memory(), describe).await;
        }
        let cluster = &world.node(1).cluster;
        assert!(cluster.operational(PATIENCE).await);
        let deadline = Duration::from_secs(30);
        for shard in (0..64).map(ShardId) {
            let answer = cluster.call(Request::shard(shard, "").deadline(deadline));
            assert_eq!(answer.await.unwrap().body, "ready", "shard {shard}");
        }
        let failed = |node: &crate::common::TestNode| {
            let counters = node.cluster.counters();
            counters.get("acquire hooks failed").copied().unwrap_or(0)
        };
        let failed: u64 = world.nodes.values().map(failed).sum();
        assert!(failed >= 16);
        assert_eq!(
            failed,
            named.load(Ordering::Relaxed),
            "the others need not wait for another try"
        );
    });
}
