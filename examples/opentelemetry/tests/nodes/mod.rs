//! Nodes on this machine.

use std::time::Duration;

use funk::transport::Transport;
use funk::{Cluster, NodeId};
use funk_example_opentelemetry::HandOn;
use funk_quic::{Authority, QuicConfig, QuicTransport};

/// Only a hang takes so long.
const PATIENCE: Duration = Duration::from_secs(60);

pub(crate) async fn start(count: u16) -> Vec<Cluster> {
    let authority = Authority::new().unwrap();
    let transport = |n| {
        let node = NodeId::new(&format!("n{n}")).unwrap();
        let credentials = authority.node_credentials(&node).unwrap();
        let any = "127.0.0.1:0".parse().unwrap();
        QuicTransport::bind(any, credentials, QuicConfig::default()).unwrap()
    };
    let transports: Vec<_> = (1..=count).map(transport).collect();
    let seeds: Vec<_> = transports.iter().map(|one| one.local_addr()).collect();
    let mut nodes = Vec::new();
    for (transport, n) in transports.into_iter().zip(1..) {
        let started = Cluster::builder("traced", &format!("n{n}"))
            .transport(transport)
            .service(HandOn)
            .seeds(seeds.clone())
            .bootstrap_expect(count)
            .storage(funk::Storage::memory())
            .start();
        nodes.push(started.await.unwrap());
    }
    for node in &nodes {
        assert!(node.operational(PATIENCE).await);
    }
    nodes
}

/// A key whose shard this node owns.
pub(crate) fn key_of(node: &Cluster) -> String {
    let is_owned = |key: &String| {
        let shard = node.shard_of(key.as_bytes()).unwrap();
        node.guard(shard).is_some()
    };
    let mut keys = (0..).map(|n| format!("k{n}"));
    keys.find(is_owned).unwrap()
}
