//! An external database for simulations.

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use funk::ShardId;
use funk::runtime::Environment;

use super::table::Table;
use super::{Batch, Fence, Pending, Store, StoreError};
use crate::lock;

/// How a [`SimulatedStore`] misbehaves. Probabilities are per request, from 0 to 1. The default is a fast and reliable store.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
#[non_exhaustive]
pub struct StoreFaults {
    /// The longest time that a request takes to arrive, and its response to return.
    pub latency: Duration,
    /// The request is rejected. At 1 the store is down.
    pub rejected: f64,
    /// The request is applied, and its acknowledgement is lost.
    pub unacknowledged: f64,
    /// The request is reported as failed, and applied after up to 30 later requests.
    pub late: f64,
}

impl StoreFaults {
    /// A slow store in which three requests in a hundred go wrong.
    pub fn unreliable() -> Self {
        Self {
            latency: Duration::from_millis(8),
            rejected: 0.01,
            unacknowledged: 0.01,
            late: 0.01,
        }
    }

    /// A store that rejects every request.
    pub fn down() -> Self {
        Self {
            rejected: 1.0,
            ..Self::default()
        }
    }
}

/// A store in memory that can be slow, fail, lose acknowledgements and apply writes late. Clones are the same store: give one to each
/// node of a simulation. Its delays and faults follow from the seed.
#[derive(Clone, Default)]
pub struct SimulatedStore(Arc<Mutex<Shared>>);

type LateWrite = Box<dyn FnOnce(&mut Table) + Send>;

#[derive(Default)]
struct Shared {
    table: Table,
    faults: StoreFaults,
    requests: u64,
    loads: u64,
    /// With the number of the request before which each arrives.
    late: Vec<(u64, LateWrite)>,
}

impl fmt::Debug for SimulatedStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimulatedStore({:?})", lock(&self.0).faults)
    }
}

impl SimulatedStore {
    /// Creates an empty store.
    pub fn new(faults: StoreFaults) -> Self {
        let store = Self::default();
        store.set_faults(faults);
        store
    }

    /// Changes how the store misbehaves from now on.
    pub fn set_faults(&self, faults: StoreFaults) {
        lock(&self.0).faults = faults;
    }

    /// How many keys have been loaded.
    pub fn loads(&self) -> u64 {
        lock(&self.0).loads
    }

    /// The memory that the stored keys and values take, in bytes.
    pub fn bytes(&self) -> usize {
        lock(&self.0).table.bytes
    }

    fn request<T: Send>(
        &self,
        apply: impl FnOnce(&mut Table) -> T + Send + 'static,
    ) -> Pending<'_, T> {
        Box::pin(async move {
            let (environment, faults) = (Environment::current(), lock(&self.0).faults);
            let fraction = || (environment.next_seed() >> 11) as f64 / (1_u64 << 53) as f64;
            environment.sleep(faults.latency.mul_f64(fraction())).await;
            let result = {
                let Shared {
                    table,
                    requests,
                    late,
                    ..
                } = &mut *lock(&self.0);
                *requests += 1;
                late.extract_if(.., |(at, _)| at <= requests)
                    .for_each(|(_, write)| write(table));
                if fraction() < faults.rejected {
                    Err(StoreError::NotApplied(
                        "the simulated store is down".to_owned(),
                    ))
                } else if fraction() < faults.late {
                    let at = *requests + 1 + environment.next_seed() % 30;
                    late.push((at, Box::new(|table| drop(apply(table)))));
                    Err(StoreError::Unknown(
                        "the simulated store timed out".to_owned(),
                    ))
                } else {
                    Ok(apply(table))
                }
            };
            environment.sleep(faults.latency.mul_f64(fraction())).await;
            if result.is_ok() && fraction() < faults.unacknowledged {
                return Err(StoreError::Unknown(
                    "the simulated store closed the connection".to_owned(),
                ));
            }
            result
        })
    }
}

impl Store for SimulatedStore {
    fn open<'a>(&'a self, cluster: &'a str, shards: u32) -> Pending<'a, ()> {
        let cluster = cluster.to_owned();
        Box::pin(async move {
            self.request(move |table| table.open(&cluster, shards))
                .await?
        })
    }

    fn claim<'a>(&'a self, claims: &'a [(ShardId, Fence)]) -> Pending<'a, Vec<bool>> {
        let claims = claims.to_vec();
        self.request(move |table| table.claim(&claims))
    }

    fn commit<'a>(&'a self, batches: &'a [Batch]) -> Pending<'a, Vec<bool>> {
        let batches = batches.to_vec();
        self.request(move |table| table.commit(&batches))
    }

    fn load<'a>(&'a self, keys: &'a [(ShardId, Bytes)]) -> Pending<'a, Vec<Option<Bytes>>> {
        lock(&self.0).loads += keys.len() as u64;
        let keys = keys.to_vec();
        self.request(move |table| table.load(&keys))
    }

    fn due<'a>(
        &'a self,
        shards: &'a [ShardId],
        until_ms: u64,
        limit: usize,
    ) -> Pending<'a, Vec<(u64, ShardId, Bytes)>> {
        let shards = shards.to_vec();
        self.request(move |table| table.due(&shards, until_ms, limit))
    }

    fn list<'a>(
        &'a self,
        shard: ShardId,
        after: &'a [u8],
        limit: usize,
    ) -> Pending<'a, Vec<Bytes>> {
        let after = after.to_vec();
        self.request(move |table| table.list(shard, &after, limit))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_simulated_store_conforms() {
        let latency = Duration::from_millis(5);
        let store = SimulatedStore::new(StoreFaults {
            latency,
            ..StoreFaults::default()
        });
        let environment = Environment::simulated(1, 1.0, Duration::ZERO);
        environment
            .scope(crate::store::conformance::check(&store))
            .await;
    }
}
