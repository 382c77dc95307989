//! A node on a runtime that the application keeps busy, or blocks. On real threads and clocks.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use funk::transport::memory::MemoryNetwork;
use funk::{Cluster, Request, Service, ServiceError, ServiceRequest, ShardId, Timing};

use crate::common::PATIENCE;

struct Echo;

impl Service for Echo {
    async fn call(&self, request: ServiceRequest) -> Result<Bytes, ServiceError> {
        Ok(request.body)
    }
}

async fn start() -> Cluster {
    // Long enough for a machine that stalls.
    let timing = Timing::lan().with_failover(Duration::from_secs(3)).unwrap();
    let node = Cluster::builder("overload", "n1").transport(MemoryNetwork::new().transport());
    let node = node.service(Echo).timing(timing).start().await.unwrap();
    assert!(node.operational(PATIENCE).await);
    node
}

#[tokio::test]
async fn a_loop_of_local_calls_lets_other_tasks_run() {
    let (node, has_run) = (start().await, Arc::new(AtomicBool::new(false)));
    let flag = has_run.clone();
    tokio::spawn(async move { flag.store(true, Ordering::SeqCst) });
    for _ in 0..10_000 {
        node.call(Request::shard(ShardId(0), "")).await.unwrap();
        if has_run.load(Ordering::SeqCst) {
            return;
        }
    }
    panic!("the calls never yielded");
}

#[tokio::test]
async fn a_blocked_runtime_keeps_its_lease_for_a_while_but_not_forever() {
    let node = start().await;
    let (guard, begun) = (node.guard(ShardId(0)).unwrap(), Instant::now());
    // Blocks the runtime's only thread.
    while guard.is_valid() {
        assert!(begun.elapsed() < PATIENCE, "a hung node keeps its shards");
        std::thread::sleep(Duration::from_millis(10));
    }
    // A lower bound, which a slow machine cannot break. The lease alone lasts less than a second.
    assert!(begun.elapsed() > Duration::from_secs(4));
    drop(guard);
    node.call(Request::shard(ShardId(0), "")).await.unwrap();
}
