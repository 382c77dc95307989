//! The demo's application: counters as entities in the log, and a service that answers the probes of shards.
//!
//! Both report their guards to the ledger. Some increments also write a guarded entry, so that the order of tokens in the log is checked.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use funk::internal::extension::Watched;
use funk::typed::Message;
use funk::{
    Applied, Builder, Cluster, Epoch, ReplicatedState, RestoreError, Service, ServiceError,
    ServiceRequest, ShardGuard, ShardId, StartError,
};
use funk_state::{Entities, Entity, Kind};
use serde::{Deserialize, Serialize};

use super::measure::ledger::{Held, Ledger};
use crate::counter::protocol::Refusal;

/// One increment in so many writes a guarded entry.
const GUARDED_WRITE_INTERVAL: u64 = 16;

/// Adds 0 or 1 to a counter, and returns its value.
#[derive(Serialize, Deserialize)]
pub(crate) struct Add(pub(crate) u64);

impl Message for Add {
    type Reply = u64;
}

/// Starts a node with the demo's application.
pub(crate) async fn start(builder: Builder, ledger: &Arc<Ledger>) -> Result<Cluster, StartError> {
    let node = Arc::new(OnceLock::new());
    let (own_node, own_ledger) = (node.clone(), ledger.clone());
    let counters = Kind::new("counter").on(move |counter, Add(amount)| {
        let cluster = own_node.get().and_then(Watched::upgrade);
        std::future::ready(add(counter, amount, cluster, &own_ledger))
    });
    let tokens = Tokens {
        highest: BTreeMap::new(),
        ledger: ledger.clone(),
    };
    let builder = builder.service(Probed(ledger.clone())).state(tokens);
    let cluster = Entities::builder()
        .kind(counters)
        .build()
        .install(builder)
        .start()
        .await?;
    node.get_or_init(|| cluster.watch());
    Ok(cluster)
}

fn add(
    mut counter: Entity<u64>,
    amount: u64,
    cluster: Option<Cluster>,
    ledger: &Arc<Ledger>,
) -> u64 {
    if amount > 0 {
        *counter += amount;
    }
    // A shard that is being handed over gives no further guard.
    if let Some(cluster) = cluster
        && let Some(guard) = cluster
            .shard_of(counter.key())
            .and_then(|shard| cluster.guard(shard))
    {
        let held = hold(ledger, &cluster, guard);
        let sample = *counter + u64::from(held.guard().shard().0);
        if held.may_answer() && amount > 0 && sample.is_multiple_of(GUARDED_WRITE_INTERVAL) {
            cluster
                .environment()
                .spawn(async move { held.guard().propose("").await });
        }
    }
    *counter
}

fn hold(ledger: &Arc<Ledger>, cluster: &Cluster, guard: ShardGuard) -> Held<ShardGuard> {
    ledger.enter(cluster.instance(), guard.shard(), guard.epoch(), guard)
}

struct Probed(Arc<Ledger>);

impl Service for Probed {
    async fn call(&self, request: ServiceRequest) -> Result<Bytes, ServiceError> {
        match hold(&self.0, &request.cluster, request.guard).may_answer() {
            true => Ok(Bytes::new()),
            false => Err(Refusal::NotExecuted.into()),
        }
    }
}

struct Tokens {
    /// The highest token that was applied, by shard.
    highest: BTreeMap<u32, u64>,
    ledger: Arc<Ledger>,
}

impl ReplicatedState for Tokens {
    fn apply(&mut self, entry: Applied<'_>) -> Bytes {
        if let Some(shard) = entry.shard {
            let highest = self.highest.entry(shard.0).or_default();
            if entry.epoch.0 < *highest {
                self.ledger
                    .applied_out_of_order(ShardId(shard.0), entry.epoch, Epoch(*highest));
            }
            *highest = entry.epoch.0.max(*highest);
        }
        Bytes::new()
    }

    fn snapshot(&self) -> Bytes {
        serde_json::to_vec(&self.highest)
            .expect("a map of numbers always encodes")
            .into()
    }

    fn restore(&mut self, snapshot: Bytes) -> Result<(), RestoreError> {
        self.highest = serde_json::from_slice(&snapshot)
            .map_err(|error| RestoreError(format!("tokens: {error}")))?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use funk::ids::LogIndex;

    #[test]
    fn a_token_that_goes_back_is_found_after_a_snapshot_too() {
        let [mut first, mut second] = [(); 2].map(|()| Tokens {
            highest: BTreeMap::new(),
            ledger: Arc::new(Ledger::new(4)),
        });
        let entry = |epoch| Applied {
            index: LogIndex(1),
            shard: Some(ShardId(2)),
            epoch: Epoch(epoch),
            bytes: b"",
        };
        first.apply(entry(5));
        first.apply(entry(5));
        second.restore(first.snapshot()).unwrap();
        assert!(second.restore(Bytes::from_static(b"{")).is_err());
        second.apply(entry(4));
        assert_eq!(
            (first.ledger.wrong_owner(), second.ledger.wrong_owner()),
            (0, 1)
        );
    }
}
