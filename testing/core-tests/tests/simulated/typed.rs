//! A typed service under random faults, tested as a user would test it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use funk::runtime::Environment;
use funk::typed::{Handle, Keeper, Message, Typed};
use funk::{AcquireError, OwnedShard, ServiceRequest, ShardId};
use funk_sim::models::{Counter, CounterOperation::Increment};
use funk_sim::{History, SimCluster, SimulationConfig};
use serde::{Deserialize, Serialize};

use crate::common::name;

const SEED: u64 = 1;
const FAULTS_FOR: Duration = Duration::from_secs(5);
const PATIENCE: Duration = Duration::from_secs(30);

#[derive(Serialize, Deserialize)]
struct AddOne;

impl Message for AddOne {
    type Reply = u64;
}

type Counts = BTreeMap<Bytes, u64>;

/// Counts in memory, so that its answers are wrong if two nodes serve a shard or one keeps the state of an earlier time.
#[derive(Clone, Default)]
struct Counters {
    /// Outlives the nodes.
    store: Arc<Mutex<BTreeMap<ShardId, Counts>>>,
    forgets_to_save: bool,
}

impl Keeper for Counters {
    type State = Mutex<Counts>;

    async fn open(&self, owned: OwnedShard) -> Result<Self::State, AcquireError> {
        let saved = self.store.lock().unwrap().get(&owned.shard).cloned();
        Ok(Mutex::new(saved.unwrap_or_default()))
    }
}

impl Handle<AddOne> for Counters {
    async fn handle(&self, counts: &Self::State, _: AddOne, request: &ServiceRequest) -> u64 {
        let mut counts = counts.lock().unwrap();
        *counts.entry(request.key.clone()).or_default() += 1;
        if !self.forgets_to_save {
            let mut store = self.store.lock().unwrap();
            store.insert(request.guard.shard(), counts.clone());
        }
        counts[&request.key]
    }
}

fn check_under_faults(counters: Counters) -> Result<(), String> {
    let mut sim = SimCluster::new(&SimulationConfig::new(SEED), move |builder, _| {
        let service = Typed::new(counters.clone()).handles::<AddOne>();
        builder
            .bootstrap_expect(3)
            .storage(funk::Storage::dir("data"))
            .shards(8)
            .service(service)
    });
    sim.start_many(3);
    let history = History::default();
    let calls = history.clone();
    sim.client(&name("client"), move |client, _| {
        let calls = calls.clone();
        async move {
            for key in ["apples", "pears", "plums", "figs"].into_iter().cycle() {
                let call = client.ask(key, AddOne);
                let _ = calls.record(key, call, |n| Increment(n.copied())).await;
                let pause = Duration::from_millis(20);
                Environment::current().sleep(pause).await;
            }
        }
    });
    assert!(sim.run_until_operational(PATIENCE).unwrap());
    sim.random_faults(SEED, FAULTS_FOR);
    sim.run_for(FAULTS_FOR).unwrap();
    let so_far = history.len();
    let recovered = sim.run_until(PATIENCE, |_| history.len() > so_far + 20);
    assert!(recovered.unwrap());
    history.check(&Counter)
}

#[test]
fn a_typed_service_is_linearizable_under_random_faults() {
    check_under_faults(Counters::default()).unwrap();
}

/// Otherwise the test above might pass because no shard ever moves.
#[test]
fn the_same_faults_expose_a_service_that_does_not_save() {
    let forgetful = Counters {
        forgets_to_save: true,
        ..Counters::default()
    };
    let wrong = check_under_faults(forgetful).unwrap_err();
    assert!(wrong.contains("not linearizable"), "{wrong}");
}
