//! Responses and upgraded connections that outlive their handler: how many a node admits, and how they end.

mod alarm;
pub(crate) mod credit;
mod forwarded_response;
mod forwarded_socket;
mod gate;
mod guarded_work;
mod response;
pub(crate) mod scanner;
mod socket;
pub(crate) mod stalled_clients;
pub(crate) mod stalls;
mod takeover;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use funk::internal::extension::Watched;
use funk::runtime::Environment;
use funk::time::Time;
use funk::{Cluster, NodeId, NodeState};
use futures_util::future::{BoxFuture, FutureExt, Shared};
use http::HeaderMap;
use http::header::ACCEPT;

use alarm::Alarm;
pub(crate) use gate::Gate;
pub(crate) use response::{Guarded, is_event_source};
pub(crate) use socket::{GuardedSocket, Protocol};
use stalls::Stalls;
pub(crate) use takeover::Takeover;

/// Bytes of one stream that may be in flight between two nodes, in each direction. This much is buffered for a reader that stalls.
pub(crate) const WINDOW_BYTES: u32 = 256 << 10;
/// The share of the streams to a peer that upgraded connections and event streams may use, in percent.
const LONG_LIVED_PERCENT: usize = 80;
/// The share at which all requests are rejected. The rest is for the responses to requests that are in flight already.
const ADMITTED_PERCENT: usize = 90;
/// How long a hand-over waits for a managed stream to reach the end of a frame, event or message, and to close.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
/// The interval at which clients learn that their streams have ended, so that they do not all reconnect at once.
const CLOSE_INTERVAL: Duration = Duration::from_millis(1);
/// The longest that a client waits to learn of it.
const MAX_CLOSE_DELAY: Duration = Duration::from_secs(2);
/// How long cuts are counted before they are logged.
const LOG_DELAY: Duration = Duration::from_secs(1);

const EVENT_STREAM: &[u8] = b"text/event-stream";

/// What the streams of one layer share.
pub(crate) struct Streams {
    node: Watched,
    pub(crate) environment: Environment,
    /// See [`ShardLayer::manage_streams`](crate::ShardLayer::manage_streams).
    pub(crate) is_managed: bool,
    /// Completes when the node begins to leave, or has stopped.
    leaving: Shared<BoxFuture<'static, ()>>,
    /// Whether [`Sharded::close_sockets`](crate::Sharded::close_sockets) was called.
    pub(crate) closes_sockets: tokio::sync::watch::Sender<bool>,
    /// The responses that other nodes do not read.
    pub(crate) stalls: Arc<Stalls>,
    alarm: Mutex<Alarm>,
    /// When the next client may learn that its stream has ended.
    next_close: Mutex<Time>,
    /// Streams that an expired lease has cut, and that are not logged yet.
    unlogged_cuts: AtomicUsize,
    rejected: AtomicUsize,
}

impl Streams {
    pub(crate) fn new(cluster: &Cluster, is_managed: bool) -> Arc<Self> {
        let (node, mut events) = (cluster.watch(), cluster.events());
        let leaving = async move {
            let stays = || {
                node.upgrade()
                    .is_some_and(|cluster| cluster.state() != NodeState::Stopping)
            };
            while stays() && events.next().await.is_some() {}
        };
        Arc::new(Self {
            leaving: leaving.boxed().shared(),
            node: cluster.watch(),
            environment: cluster.environment().clone(),
            is_managed,
            closes_sockets: Default::default(),
            stalls: Arc::new(Stalls::new()),
            alarm: Mutex::default(),
            next_close: Mutex::default(),
            unlogged_cuts: AtomicUsize::new(0),
            rejected: AtomicUsize::new(0),
        })
    }

    /// Rejects a request if too many streams to its origin are open. This comes before the handler, since any response may turn
    /// out to need a stream.
    pub(crate) fn admit(
        &self,
        cluster: &Cluster,
        origin: &NodeId,
        headers: &HeaderMap,
        is_upgrade: bool,
    ) -> Result<(), String> {
        let (open, limit) = cluster.stream_usage(origin);
        let wants_events = || {
            let accept = headers.get(ACCEPT);
            accept.is_some_and(|accept| accept.as_bytes().eq_ignore_ascii_case(EVENT_STREAM))
        };
        let reaches = |percent| open >= limit * percent / 100;
        let is_full = reaches(ADMITTED_PERCENT)
            || (reaches(LONG_LIVED_PERCENT) && (is_upgrade || wants_events()));
        if !is_full {
            return Ok(());
        }
        let node = cluster.node_id();
        let reason = format!(
            "too many streams and WebSockets ({open}) are open between {origin} and {node}: spread the clients over more nodes"
        );
        let rejected = self.rejected.fetch_add(1, Ordering::Relaxed) + 1;
        if rejected.is_power_of_two() {
            tracing::warn!(%node, rejected, "rejected a request: {reason}");
        }
        Err(reason)
    }

    /// How long the client of a stream that has just been ended waits to learn of it.
    fn close_delay(&self) -> Duration {
        let now = self.environment.now();
        let next = self.next_close.lock();
        let mut next = next.unwrap_or_else(PoisonError::into_inner);
        let delay = next.since(now);
        if delay >= MAX_CLOSE_DELAY {
            let micros = self.environment.next_seed() % MAX_CLOSE_DELAY.as_micros() as u64;
            return Duration::from_micros(micros);
        }
        *next = now + delay + CLOSE_INTERVAL;
        delay
    }

    /// Spawns what closes a stream. It holds no shard, but a node that leaves waits for it.
    fn spawn_closing(&self, closing: impl Future<Output = ()> + Send + 'static) {
        if let Some(cluster) = self.node.upgrade() {
            let closing = async move { cluster.finish_before_stop(closing).await };
            self.environment.spawn(closing);
        }
    }

    /// Records that a stream was cut because its guard expired. One warning covers all streams of an expiry.
    fn record_expiry(self: &Arc<Self>) {
        // The guards of a node that has stopped expire too.
        if self.node.upgrade().is_none()
            || tokio::runtime::Handle::try_current().is_err()
            || self.unlogged_cuts.fetch_add(1, Ordering::Relaxed) > 0
        {
            return;
        }
        let streams = self.clone();
        self.environment.spawn(async move {
            streams.environment.sleep(LOG_DELAY).await;
            let connections = streams.unlogged_cuts.swap(0, Ordering::Relaxed);
            if let Some(cluster) = streams.node.upgrade() {
                tracing::warn!(
                    node = %cluster.node_id(), connections,
                    "streams and WebSockets were cut because this node's lease expired. To ride out longer pauses, give all nodes \
                     a longer --failover (`Timing::with_failover`)"
                );
            }
        });
    }
}
