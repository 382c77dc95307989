//! Rule C10: a call that waits for a shard until its deadline has not run, and says so.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use funk::{
    AcquireError, CallError, Cluster, OwnedShard, Request, Service, ServiceError, ServiceRequest,
    ShardId,
};
use funk_sim::{Network, SimCluster, SimulationConfig};
use futures_util::future::join_all;

use crate::common::name;

const SHARDS: u32 = 3;
const DEADLINES_MS: [u64; 5] = [130, 410, 1_000, 1_730, 5_000];

#[derive(Clone, Copy)]
enum Acquire {
    Fails,
    Hangs,
}

impl Service for Acquire {
    async fn call(&self, _: ServiceRequest) -> Result<Bytes, ServiceError> {
        panic!("no shard is served")
    }

    async fn acquire(&self, _: Cluster, _: Vec<OwnedShard>) -> Result<(), AcquireError> {
        match self {
            Self::Fails => Err("the database is down".into()),
            Self::Hangs => std::future::pending().await,
        }
    }
}

fn requests() -> impl Iterator<Item = Request> {
    let with_each_deadline = |shard| {
        DEADLINES_MS
            .map(|ms| Request::shard(ShardId(shard), "").deadline(Duration::from_millis(ms)))
    };
    (0..SHARDS).flat_map(with_each_deadline)
}

/// The errors of a node's calls, followed by those of a client's.
fn errors(service: Acquire, network: Network) -> Vec<CallError> {
    let config = SimulationConfig {
        network,
        ..SimulationConfig::new(1)
    };
    let mut sim = SimCluster::new(&config, move |builder, _| {
        builder
            .bootstrap_expect(3)
            .storage(funk::Storage::dir("data"))
            .shards(SHARDS)
            .service(service)
    });
    sim.start_many(3);
    sim.run_for(Duration::from_secs(2)).unwrap();
    let errors = Arc::new(Mutex::new(Vec::new()));
    let (of_node, of_client) = (errors.clone(), errors.clone());
    sim.spawn(&name("n1"), async move |node| {
        let results = join_all(requests().map(|request| node.call(request))).await;
        of_node
            .lock()
            .unwrap()
            .extend(results.into_iter().map(Result::unwrap_err));
    });
    sim.client(&name("client"), move |client, _| {
        let errors = of_client.clone();
        async move {
            let results = join_all(requests().map(|request| client.call(request))).await;
            errors
                .lock()
                .unwrap()
                .extend(results.into_iter().map(Result::unwrap_err));
        }
    });
    let have_ended = |_: &SimCluster| errors.lock().unwrap().len() == 2 * requests().count();
    assert!(sim.run_until(Duration::from_secs(10), have_ended).unwrap());
    std::mem::take(&mut errors.lock().unwrap())
}

#[test]
fn c10_a_call_for_a_shard_whose_hook_fails_is_retryable_and_names_the_hook() {
    for error in errors(Acquire::Fails, Network::Quic) {
        assert!(
            error.is_retryable() && error.to_string().contains("`acquire` of service"),
            "{error}"
        );
    }
}

#[test]
fn c10_a_call_for_a_shard_whose_hook_hangs_is_retryable() {
    for error in errors(Acquire::Hangs, Network::Tcp) {
        assert!(error.is_retryable(), "{error}");
    }
}
