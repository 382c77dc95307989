//! A typed replicated state through rollouts, and what the simulator finds out about its copies.

use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use funk_cluster::node::runtime::Environment;
use funk_cluster::node::transport::memory::MemoryNetwork;
use funk_cluster::node::typed::{Replicated, StateMachine};
use funk_cluster::node::{Applied, Builder, ReplicatedState, RestoreError, Storage};
use funk_cluster::node::{Request, Service, ServiceError, ServiceRequest, ShardId};
use funk_cluster::sim::{Check, Disk, End, SimCluster, SimulationConfig, TestCluster};
use funk_cluster::{BoxError, Bytes, Cluster};
use futures_util::FutureExt;
use serde::{Deserialize, Serialize};

use crate::verdicts::{assert_has, calm};

const SECOND: Duration = Duration::from_secs(1);

/// Each release adds its entries `FACTOR` times. With 0 it panics on an entry of 13.
#[derive(Default, Serialize, Deserialize)]
struct Sum<const FACTOR: u64>(u64);

impl<const FACTOR: u64> StateMachine for Sum<FACTOR> {
    type Entry = u64;
    type Reply = u64;

    fn apply(&mut self, entry: u64) -> u64 {
        assert!(FACTOR > 0 || entry != 13, "unlucky");
        self.0 += entry * FACTOR.max(1);
        self.0
    }
}

struct Adds<S>(Replicated<S>);

impl<S: StateMachine<Entry = u64, Reply = u64>> Service for Adds<S> {
    async fn call(&self, request: ServiceRequest) -> Result<Bytes, ServiceError> {
        let sum = self.0.propose_guarded(&request.guard, 1).await?;
        Ok(sum.to_string().into())
    }
}

fn release<const FACTOR: u64>(builder: Builder) -> Builder {
    let sum = Replicated::<Sum<FACTOR>>::default();
    builder
        .storage(Storage::dir("log"))
        .shards(3)
        .state(sum.clone())
        .service(Adds(sum))
}

async fn add<M>(cluster: &TestCluster, _: &M) -> Result<(), BoxError> {
    let call = || cluster.service_client().call(Request::key("sum", ""));
    while !cluster.is_healed() {
        _ = call().await;
        cluster.sleep(SECOND / 10).await;
    }
    for _ in 0..3 {
        call().await?;
    }
    Ok(())
}

#[test]
fn a_rollout_with_a_joining_node_and_a_cut_is_rolled_back() {
    let starts = Arc::new(Mutex::new(Vec::new()));
    let noting = |is_new: bool| {
        let starts = starts.clone();
        move |builder, _: &()| {
            let starts = starts.clone();
            release::<1>(builder).on_start(move |node| {
                starts
                    .lock()
                    .unwrap()
                    .push((node.node_id().to_string(), is_new));
            })
        }
    };
    let faults = "join n4 at 100ms; cut n1,n2 at 200ms for 500ms"
        .parse()
        .unwrap();
    let check = Check::new(0..1)
        .faults(faults)
        .fault_duration(SECOND)
        .without_reruns();
    check
        .roll_back()
        .run_service_rollout(|| (), noting(false), noting(true), add)
        .unwrap();
    let starts = starts.lock().unwrap();
    assert!(starts.iter().any(|(_, is_new)| *is_new), "{starts:?}");
    for node in ["n1", "n2", "n3", "n4"] {
        let (_, is_new) = starts.iter().rfind(|(name, _)| name == node).unwrap();
        assert!(!is_new, "{starts:?}");
    }
}

#[test]
fn a_release_that_applies_an_entry_differently_fails_its_rollout() {
    let (old, new) = (
        |builder, _: &()| release::<1>(builder),
        |builder, _: &()| release::<2>(builder),
    );
    let outcome = calm().run_service_rollout(|| (), old, new, add);
    let reason = outcome.unwrap_err().failure.reason;
    assert_has(&reason, "the copies of the replicated state differ");
    assert_has(&reason, " (1), n");
}

#[test]
fn nodes_that_an_entry_has_stopped_continue_with_a_release_that_applies_it() {
    let (is_fixed, fixed) = (Arc::new(Mutex::new(false)), Replicated::<Sum<1>>::default());
    let (chosen, copy) = (is_fixed.clone(), fixed.clone());
    let mut sim = SimCluster::new(&SimulationConfig::new(1), move |builder, _| {
        let builder = builder
            .bootstrap_expect(1)
            .shards(2)
            .storage(Storage::dir("log"));
        match *chosen.lock().unwrap() {
            true => builder.state(copy.clone()),
            false => builder.state(Replicated::<Sum<0>>::default()),
        }
    });
    sim.allow_panics("unlucky");
    let node = sim.start_many(1).remove(0);
    assert!(sim.run_until_operational(10 * SECOND).unwrap());
    let proposer = fixed.clone();
    sim.spawn(&node, async move |node| {
        for entry in [7, 13] {
            _ = proposer.propose(&node, entry).await;
        }
    });
    assert!(
        sim.run_until(10 * SECOND, |sim| sim.end(&node).is_some())
            .unwrap()
    );
    let Some(End::Failed(reason)) = sim.end(&node) else {
        panic!("{:?}", sim.end(&node))
    };
    assert_has(
        &reason,
        "start the node with a release that can apply this entry",
    );
    *is_fixed.lock().unwrap() = true;
    sim.restart(&node, Disk::Kept);
    assert!(sim.run_until_operational(10 * SECOND).unwrap());
    assert_eq!(fixed.read(|sum| sum.0), 20);
}

/// A megabyte, whose last bytes may be random.
struct Large(Arc<AtomicU64>, bool);

impl ReplicatedState for Large {
    fn apply(&mut self, _: Applied<'_>) -> Bytes {
        let noise = u64::from(self.1) * Environment::current().next_seed();
        self.0.store(noise, Relaxed);
        // The number 0 in MessagePack.
        Bytes::from_static(&[0])
    }

    fn snapshot(&self) -> Bytes {
        [
            &[b' '; 1 << 20][..],
            self.0.load(Relaxed).to_string().as_bytes(),
        ]
        .concat()
        .into()
    }

    fn restore(&mut self, snapshot: Bytes) -> Result<(), RestoreError> {
        self.0.store(
            String::from_utf8_lossy(&snapshot).trim().parse().unwrap(),
            Relaxed,
        );
        Ok(())
    }
}

#[test]
fn large_copies_are_compared() {
    let run = |is_random| {
        let node =
            move |builder, _: &()| release::<1>(builder).state(Large(Arc::default(), is_random));
        calm().run_service(|| (), node, add)
    };
    run(false).unwrap();
    assert_has(
        &run(true).unwrap_err().failure.reason,
        "copies of the replicated state differ",
    );
}

#[tokio::test(start_paused = true)]
async fn bytes_that_a_typed_state_cannot_read_stop_only_their_proposer() {
    let sum = Replicated::<Sum<1>>::default();
    let builder = Cluster::builder("shop", "n1").transport(MemoryNetwork::new().transport());
    let builder = builder.storage(Storage::memory()).state(sum.clone());
    let cluster = builder.start().await.unwrap();
    let guard = cluster.wait_for_shard(ShardId(0)).await.unwrap();
    for proposal in [cluster.propose("").boxed(), guard.propose("").boxed()] {
        let panic = AssertUnwindSafe(proposal).catch_unwind().await.unwrap_err();
        assert_has(panic.downcast_ref::<String>().unwrap(), "`Replicated`");
    }
    assert_eq!(sum.propose(&cluster, 2).await, Ok(2));
}
