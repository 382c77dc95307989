//! What exactness costs a call over one hop: the same program beside itself in protocol version 1, which has none.
//!
//! `cargo bench -p funk-quic --bench exact_calls`
//!
//! Two clusters of two nodes on loopback are asked in turn, so that the machine's moods meet both. Quote the ratio.
#![allow(clippy::disallowed_methods, reason = "it is outside the nodes")]

use std::error::Error;
use std::time::{Duration, Instant};

use bytes::Bytes;
use funk::transport::Transport;
use funk::versions::VersionRange;
use funk::{Cluster, NodeId, Request, Service, ServiceError, ServiceRequest};
use funk_quic::{Authority, QuicConfig, QuicTransport};

const TURNS: usize = 41;
const CALLS: usize = 1_000;
const BODY: &[u8] = &[7; 100];

struct Echo;

impl Service for Echo {
    async fn call(&self, request: ServiceRequest) -> Result<Bytes, ServiceError> {
        Ok(request.body)
    }
}

/// Two nodes, and a key that the second one owns.
struct Pair {
    nodes: Vec<Cluster>,
    key: String,
}

impl Pair {
    async fn start(name: &str, newest: u8) -> Result<Self, Box<dyn Error>> {
        let authority = Authority::new()?;
        let mut transports = Vec::new();
        for node in ["n1", "n2"] {
            let credentials = authority.node_credentials(&NodeId::new(node)?)?;
            let address = "127.0.0.1:0".parse()?;
            transports.push(QuicTransport::bind(
                address,
                credentials,
                QuicConfig::default(),
            )?);
        }
        let seeds: Vec<_> = transports
            .iter()
            .map(|transport| transport.local_addr())
            .collect();
        let mut nodes = Vec::new();
        for (node, transport) in ["n1", "n2"].into_iter().zip(transports) {
            let oldest = funk::versions::OLDEST;
            let builder = Cluster::builder(name, node)
                .transport(transport)
                .service(Echo)
                .versions(VersionRange { oldest, newest })
                .seeds(seeds.clone())
                .bootstrap_expect(2)
                .storage(funk::Storage::memory());
            nodes.push(builder.start().await?);
        }
        let owner = nodes[1].instance().clone();
        let key = loop {
            tokio::time::sleep(Duration::from_millis(20)).await;
            let map = nodes[0].shard_map();
            let is_owned = |key: &String| {
                let shard = nodes[0].shard_of(key.as_bytes());
                shard.is_some_and(|shard| map.owner(shard) == Some(&owner))
            };
            if let Some(key) = (0..1_000).map(|n| n.to_string()).find(is_owned) {
                break key;
            }
        };
        Ok(Self { nodes, key })
    }

    /// Microseconds for each call.
    async fn turn(&self, in_flight: usize) -> f64 {
        let begun = Instant::now();
        let callers = (0..in_flight).map(|_| {
            let (node, key) = (self.nodes[0].clone(), self.key.clone());
            tokio::spawn(async move {
                for _ in 0..CALLS / in_flight {
                    let answer = node.call(Request::key(key.clone(), BODY)).await;
                    assert_eq!(answer.expect("it answers").body, BODY);
                }
            })
        });
        for caller in callers.collect::<Vec<_>>() {
            caller.await.expect("no call fails");
        }
        begun.elapsed().as_secs_f64() * 1e6 / CALLS as f64
    }
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let exact = Pair::start("exact", funk::versions::NEWEST).await?;
    let former = Pair::start("former", 1).await?;
    for in_flight in [1, 32] {
        exact.turn(in_flight).await;
        former.turn(in_flight).await;
        let (mut times, mut ratios) = ((Vec::new(), Vec::new()), Vec::new());
        for turn in 0..TURNS {
            let (new, old) = if turn % 2 == 0 {
                let new = exact.turn(in_flight).await;
                (new, former.turn(in_flight).await)
            } else {
                let old = former.turn(in_flight).await;
                (exact.turn(in_flight).await, old)
            };
            times.0.push(new);
            times.1.push(old);
            ratios.push(new / old);
        }
        println!(
            "{in_flight:>2} in flight, 100 B: {:.1} us exact, {:.1} us in version 1; median ratio {:.3}",
            median(times.0),
            median(times.1),
            median(ratios)
        );
    }
    Ok(())
}
