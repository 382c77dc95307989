//! Nodes in this process, each with a port of its own, and what belongs to them.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use funk::transport::Transport;
use funk::{Builder, Cluster, NodeId, Service, ServiceError, ServiceRequest, Timing};
use funk_quic::{Authority, QuicConfig, QuicTransport};

use crate::Failure;

const PATIENCE: Duration = Duration::from_secs(60);
/// The name of all clusters here.
pub(crate) const CLUSTER: &str = "bench";

/// Answers with what it was sent.
struct Echo;

impl Service for Echo {
    async fn call(&self, request: ServiceRequest) -> Result<Bytes, ServiceError> {
        Ok(request.body)
    }
}

pub(crate) struct World {
    pub(crate) authority: Authority,
    pub(crate) nodes: Vec<Cluster>,
}

impl World {
    /// Two nodes that keep nothing.
    pub(crate) async fn start() -> Result<Self, Failure> {
        Self::of(2, |_, node| node).await
    }

    /// So many nodes, each with what `describe` adds.
    pub(crate) async fn of(
        count: usize,
        describe: impl Fn(usize, Builder) -> Builder,
    ) -> Result<Self, Failure> {
        let authority = Authority::new()?;
        let mut transports = Vec::new();
        for n in 0..count {
            let credentials = authority.node_credentials(&NodeId::new(&format!("n{n}"))?)?;
            let any = SocketAddr::from(([127, 0, 0, 1], 0));
            transports.push(QuicTransport::bind(
                any,
                credentials,
                QuicConfig::default(),
            )?);
        }
        let seeds: Vec<_> = transports
            .iter()
            .map(|transport| transport.local_addr())
            .collect();
        let mut nodes = Vec::new();
        for (n, transport) in transports.into_iter().enumerate() {
            let node = Cluster::builder(CLUSTER, &format!("n{n}")).transport(transport);
            let node = node
                .storage(funk::Storage::memory())
                .seeds(seeds.clone())
                .bootstrap_expect(count as u16);
            nodes.push(
                describe(n, node.timing(Timing::auto()).service(Echo))
                    .start()
                    .await?,
            );
        }
        for node in &nodes {
            if !node.operational(PATIENCE).await {
                let (name, state) = (node.node_id(), node.state());
                return Err(format!("{name} is still {state:?} after {PATIENCE:?}").into());
            }
        }
        Ok(Self { authority, nodes })
    }

    /// A key of which the second node owns the shard.
    pub(crate) fn key(&self) -> String {
        let mut keys = (0..).map(|n: u32| n.to_string());
        let is_owned = |key: &String| {
            let shard = self.nodes[1].shard_of(key.as_bytes());
            shard.is_some_and(|shard| self.nodes[1].guard(shard).is_some())
        };
        keys.find(is_owned).expect("endless")
    }
}

/// The duration of a turn's calls.
pub(crate) struct Times {
    /// The turn's duration, divided by its calls.
    pub(crate) each: Duration,
    /// The 99th percentile of their latencies.
    pub(crate) p99: Duration,
}

/// How long one of `count` calls takes on average, if so many are always on their way. Each of those who call has what `begin` gives
/// it, and every call gives that back.
pub(crate) async fn time_each<C, Calling>(
    count: usize,
    in_flight: usize,
    begin: impl AsyncFn() -> Result<C, Failure>,
    call: impl Fn(C) -> Calling + Clone + Send + 'static,
) -> Result<Times, Failure>
where
    C: Send + 'static,
    Calling: Future<Output = Result<C, Failure>> + Send,
{
    let mut callers = Vec::new();
    for _ in 0..in_flight {
        callers.push(begin().await?);
    }
    let begun = Instant::now();
    let each = count.div_ceil(in_flight);
    let tasks = callers.into_iter().map(|mut caller| {
        let call = call.clone();
        tokio::spawn(async move {
            let mut ends = Vec::with_capacity(each + 1);
            ends.push(Instant::now());
            for _ in 0..each {
                caller = call(caller).await?;
                ends.push(Instant::now());
            }
            Ok::<_, Failure>(ends)
        })
    });
    let mut latencies = Vec::new();
    for task in tasks.collect::<Vec<_>>() {
        latencies.extend(task.await??.windows(2).map(|ends| ends[1] - ends[0]));
    }
    let each = begun.elapsed() / latencies.len() as u32;
    latencies.sort_unstable();
    let p99 = latencies[latencies.len() * 99 / 100];
    Ok(Times { each, p99 })
}
