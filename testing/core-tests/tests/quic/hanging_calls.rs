//! A service hangs on one node: others, and the cluster itself, do not notice.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use funk::limits::{MAX_CALLS_TO_PEER, MAX_CALLS_TO_SERVICE};
use funk::runtime::Environment;
use funk::transport::Transport;
use funk::{Cluster, NodeId, ProposeError, Request, Service, ServiceError, ServiceRequest, Timing};
use funk_quic::{Authority, QuicConfig, QuicTransport};
use tokio::sync::Notify;

/// Ends what would hang; no test measures time.
const HANG: Duration = Duration::from_secs(60);

struct Echo;

impl Service for Echo {
    async fn call(&self, request: ServiceRequest) -> Result<Bytes, ServiceError> {
        Ok(request.body)
    }
}

#[derive(Clone, Default)]
struct Hangs {
    running: Arc<AtomicUsize>,
    changed: Arc<Notify>,
}

struct Running(Hangs);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.running.fetch_sub(1, Ordering::SeqCst);
        self.0.changed.notify_one();
    }
}

impl Hangs {
    async fn until(&self, running: usize) {
        while self.running.load(Ordering::SeqCst) != running {
            self.changed.notified().await;
        }
    }
}

impl Service for Hangs {
    async fn call(&self, _: ServiceRequest) -> Result<Bytes, ServiceError> {
        self.running.fetch_add(1, Ordering::SeqCst);
        let _running = Running(self.clone());
        self.changed.notify_one();
        std::future::pending().await
    }
}

async fn soon<F: Future>(future: F) -> F::Output {
    let done = Environment::current().timeout(HANG, future).await;
    done.expect("hung")
}

/// Again if it is not known what became of it: a stall of the machine may change the leader.
async fn propose(node: &Cluster) {
    let entry = Bytes::from_static(b"entry");
    while let Err(error) = soon(node.propose(entry.clone())).await {
        assert!(matches!(error, ProposeError::Ambiguous(_)), "{error}");
    }
}

async fn start(hangs: &Hangs) -> Vec<Cluster> {
    let authority = Authority::new().unwrap();
    let bind = |name: &&str| {
        let credentials = authority.node_credentials(&NodeId::new(name).unwrap());
        let addr = "127.0.0.1:0".parse().unwrap();
        QuicTransport::bind(addr, credentials.unwrap(), QuicConfig::default()).unwrap()
    };
    let names = ["n1", "n2"];
    let transports: Vec<_> = names.iter().map(bind).collect();
    let seeds: Vec<_> = transports
        .iter()
        .map(|transport| transport.local_addr())
        .collect();
    let mut nodes = Vec::new();
    for (name, transport) in names.into_iter().zip(transports) {
        let builder = Cluster::builder("hanging", name)
            .transport(transport)
            .service(Echo)
            .named_service("hangs", hangs.clone())
            .seeds(seeds.clone())
            // A busy machine is no dead one.
            .timing(Timing::wan())
            .bootstrap_expect(2)
            .storage(funk::Storage::memory());
        nodes.push(builder.start().await.unwrap());
    }
    for node in &nodes {
        assert!(node.operational(HANG).await);
    }
    nodes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_that_hang_leave_room_for_everything_else() {
    let hangs = Hangs::default();
    let nodes = start(&hangs).await;
    let (here, there) = (&nodes[0], &nodes[1]);
    let mut events = here.events();
    // The first map may give all shards to one of the two.
    let key = loop {
        let map = here.shard_map();
        let is_there = |key: &String| {
            let shard = here.shard_of(key.as_bytes());
            shard.is_some_and(|shard| map.owner(shard) == Some(there.instance()))
        };
        if let Some(key) = (0..100).map(|n| format!("key-{n}")).find(is_there) {
            break key;
        }
        soon(events.next()).await.unwrap();
    };

    let mut hanging = Vec::new();
    for _ in 0..2 * MAX_CALLS_TO_PEER {
        let request = Request::key(key.clone(), "")
            .service("hangs")
            .deadline(HANG * 10);
        let node = here.clone();
        hanging.push(Environment::current().spawn(async move { node.call(request).await }));
    }
    soon(hangs.until(MAX_CALLS_TO_SERVICE)).await;

    for round in 0..10 {
        let request = Request::key(key.clone(), "healthy")
            .idempotent()
            .deadline(HANG);
        assert_eq!(
            here.call(request).await.unwrap().body,
            "healthy",
            "round {round}"
        );
        for node in &nodes {
            propose(node).await;
        }
    }
    assert!(hangs.running.load(Ordering::SeqCst) <= MAX_CALLS_TO_SERVICE);

    for call in hanging {
        call.abort();
        assert!(call.await.unwrap_err().is_cancelled());
    }
    // On the owner they go on until their deadline, but none of them keeps its stream.
    for body in ["last", "very last"] {
        let request = Request::key(key.clone(), body).idempotent().deadline(HANG);
        assert_eq!(here.call(request).await.unwrap().body, body);
        propose(here).await;
    }
}
