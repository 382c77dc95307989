//! A pool of streams that each carry many requests in sequence, for peers that are called often.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::io::AsyncWriteExt;

use super::detours::Detours;
use super::frame::{Content, FrameError, read_frame, write_frame_after};
use super::rpc::{Lost, NotSent, Rpc, RpcError, respond_on};
use super::stream::{self, StreamKind};
use crate::runtime::Environment;
use crate::testing::mutants::{Mutant, mutated};
use crate::transport::{Peer, Stream};
use crate::types::ids::PeerAddr;
use crate::types::limits::MAX_FRAME_BYTES;
use crate::types::sync::lock;
use crate::types::time::Time;

/// How long a stream is reused. Bounded so that streams move to a better connection when there is one, and so that streams to
/// unused peers are closed.
pub const STREAM_LIFETIME: Duration = Duration::from_secs(5);
/// How long the server waits for another request. Longer than [`STREAM_LIFETIME`], so that the caller closes the stream.
pub const NEXT_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of idle streams per peer.
const MAX_IDLE: usize = 64;
/// Both sides close a call's stream after a message of this size. Transports limit how many large call messages are in flight,
/// and count each until its stream is closed.
pub(super) const LARGE_MESSAGE_BYTES: usize = 64 << 10;

/// Calls peers over streams of one kind, and reuses a stream after each complete exchange. Cheap to clone; clones share the
/// streams.
#[derive(Clone)]
pub struct StreamPool {
    rpc: Rpc,
    environment: Environment,
    kind: StreamKind,
    idle: Arc<Mutex<Idle>>,
    detours: Arc<Detours>,
}

/// Streams with no request in flight.
#[derive(Default)]
struct Idle {
    streams: BTreeMap<PeerAddr, Vec<PooledStream>>,
    /// Whether the task that closes expired streams is running.
    is_swept: bool,
}

/// A stream that carries one exchange at a time.
pub(crate) struct PooledStream {
    pub(crate) peer: Peer,
    kind: StreamKind,
    stream: Stream,
    opened: Time,
    /// The relay that the stream passes through. A relayed stream got its header when it was set up.
    via: Option<PeerAddr>,
    /// No request has been sent on it yet.
    is_new: bool,
    /// No further exchange follows.
    is_last: bool,
}

impl fmt::Debug for StreamPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "StreamPool({:?})", self.kind)
    }
}

impl StreamPool {
    /// Creates an empty pool.
    pub fn new(rpc: Rpc, environment: Environment, kind: StreamKind) -> Self {
        Self {
            rpc,
            environment,
            kind,
            idle: Arc::default(),
            detours: Arc::default(),
        }
    }

    /// The peers that are reached through a relay.
    pub(crate) fn detours(&self) -> &Detours {
        &self.detours
    }

    /// Sends a request that is safe to execute twice. Waits at most `deadline` for a response of at most `max_response` bytes.
    ///
    /// Dropping the future abandons the call: the stream is reset, the request may have been executed.
    pub async fn call(
        &self,
        to: &PeerAddr,
        request: &[u8],
        max_response: usize,
        deadline: Duration,
    ) -> Result<Bytes, RpcError> {
        let mut is_sent = false;
        let exchange = async {
            loop {
                let mut pooled = self.checkout(to).await?;
                let is_new = pooled.is_new;
                match pooled
                    .ask(Content::Plain(request), max_response, &mut is_sent)
                    .await
                {
                    // The stream may have broken while it was idle: retry on another.
                    Err(_) if !is_new => {}
                    Err(error) => return Err(error),
                    Ok(response) => {
                        self.checkin(to, pooled);
                        return Ok(response);
                    }
                }
            }
        };
        match self.environment.timeout(deadline, exchange).await {
            Some(result) => result,
            None if is_sent => Err(Lost::Deadline.into()),
            None => Err(NotSent::Deadline.into()),
        }
    }

    /// Takes an idle stream to the peer or opens one. [Return](Self::checkin) it after a complete exchange. Has no timeout beyond
    /// the transport's.
    pub(crate) async fn checkout(&self, to: &PeerAddr) -> Result<PooledStream, NotSent> {
        if let Some(pooled) = self.take_idle(to, None) {
            return Ok(pooled);
        }
        let (peer, stream) = match self.kind {
            StreamKind::Raft => self.rpc.connect(to).await?,
            _ => self.rpc.connect_as_call(to).await?,
        };
        Ok(self.wrap(peer, stream, None))
    }

    /// Takes an idle stream to the peer by this route. Expired streams and those by other routes are dropped on the way.
    pub(crate) fn take_idle(&self, to: &PeerAddr, via: Option<&PeerAddr>) -> Option<PooledStream> {
        let now = self.environment.now();
        loop {
            let pooled = self.idle().streams.get_mut(to)?.pop()?;
            if pooled.is_fresh(now) && pooled.via.as_ref() == via {
                return Some(pooled);
            }
        }
    }

    pub(crate) fn close_idle(&self) {
        let _closed = std::mem::take(&mut self.idle().streams);
    }

    /// Wraps a stream that was just opened, directly or through a relay.
    pub(crate) fn wrap(&self, peer: Peer, stream: Stream, via: Option<PeerAddr>) -> PooledStream {
        PooledStream {
            peer,
            kind: self.kind,
            stream,
            opened: self.environment.now(),
            via,
            is_new: true,
            // Raft's requests are safe to repeat. A call is not, so it gets a new stream if opening one proves that the peer is
            // reachable: a failure to open then shows that the call was not executed.
            is_last: self.kind != StreamKind::Raft && !self.rpc.opens_unheard(),
        }
    }

    /// Returns a stream to the pool, unless it cannot be reused.
    pub(crate) fn checkin(&self, to: &PeerAddr, pooled: PooledStream) {
        let is_over = pooled.is_last && pooled.is_used();
        if is_over || !pooled.is_fresh(self.environment.now()) {
            return;
        }
        let mut idle = self.idle();
        match idle.streams.get_mut(to) {
            Some(streams) if streams.len() < MAX_IDLE => streams.push(pooled),
            Some(_) => {}
            None => {
                idle.streams.insert(to.clone(), vec![pooled]);
            }
        }
        if !std::mem::replace(&mut idle.is_swept, true) {
            drop(idle);
            self.sweep();
        }
    }

    /// Spawns a task that closes expired streams until the pool is empty.
    fn sweep(&self) {
        let (idle, environment) = (Arc::downgrade(&self.idle), self.environment.clone());
        self.environment.spawn(async move {
            loop {
                environment.sleep(STREAM_LIFETIME).await;
                let Some(idle) = idle.upgrade() else { return };
                let mut idle = idle.lock().unwrap_or_else(PoisonError::into_inner);
                let now = environment.now();
                idle.streams.retain(|_, streams| {
                    streams.retain(|pooled| pooled.is_fresh(now));
                    !streams.is_empty()
                });
                if idle.streams.is_empty() {
                    idle.is_swept = false;
                    return;
                }
            }
        });
    }

    fn idle(&self) -> MutexGuard<'_, Idle> {
        lock(&self.idle)
    }
}

impl PooledStream {
    fn is_fresh(&self, now: Time) -> bool {
        now < self.opened + STREAM_LIFETIME
    }

    /// Whether the stream has carried a request. The peer may then have closed or lost it silently, so an error on it means only
    /// that the stream is unusable, not that the peer is down.
    pub(crate) fn is_used(&self) -> bool {
        !self.is_new
    }

    /// Sends one request and reads its response, without a deadline. Sets `is_sent` once the request may be executed. If the
    /// future is dropped, check `is_sent` and drop the stream too.
    pub(crate) async fn ask(
        &mut self,
        request: Content<'_>,
        max_response: usize,
        is_sent: &mut bool,
    ) -> Result<Bytes, RpcError> {
        if request.len() > MAX_FRAME_BYTES {
            return Err(NotSent::TooLarge(request.len()).into());
        }
        let head = stream::header(self.kind, self.peer.version);
        let ahead = if self.is_new && self.via.is_none() {
            &head[..]
        } else {
            &[]
        };
        write_frame_after(&mut *self.stream.send, ahead, request)
            .await
            .map_err(NotSent::Broken)?;
        self.is_new = false;
        *is_sent = !mutated(Mutant::LostTakenForNotSent);
        self.is_last |= is_last(self.kind, request.len());
        if self.is_last {
            // A peer that has already responded may have stopped reading. Its response is still valid.
            let _ = self.stream.send.shutdown().await;
        }
        let response = read_frame(&mut *self.stream.recv, max_response).await;
        let response = response.map_err(Lost::Broken)?;
        self.is_last |= is_last(self.kind, response.len());
        Ok(response)
    }
}

/// Whether a request or response of this length makes its exchange the last one on the stream.
pub(crate) fn is_last(kind: StreamKind, len: usize) -> bool {
    kind != StreamKind::Raft && len >= LARGE_MESSAGE_BYTES
}

/// Serves requests on one stream until the peer closes it or sends none for [`NEXT_REQUEST_TIMEOUT`]. `deadline` limits sending
/// each response. If the handler returns `None`, the stream is closed without a response.
pub async fn serve_all<H, F>(
    environment: &Environment,
    mut stream: Stream,
    max_request: usize,
    deadline: Duration,
    mut handler: H,
) -> Result<(), FrameError>
where
    H: FnMut(Bytes) -> F,
    F: Future<Output = Option<Bytes>>,
{
    loop {
        let request = read_frame(&mut *stream.recv, max_request);
        let request = match environment.timeout(NEXT_REQUEST_TIMEOUT, request).await {
            None | Some(Err(FrameError::Ended)) => return Ok(()),
            Some(request) => request?,
        };
        let Some(response) = handler(request).await else {
            return Ok(());
        };
        respond_on(environment, &mut stream, &response, deadline).await?;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::sync::mpsc;

    use super::*;
    use crate::transport::{
        BoxFuture, Incoming, LocalNode, Peer, PeerKind, Transport, TransportCounters,
        TransportError,
    };
    use crate::types::ids::{BootId, Instance, NodeId};
    use crate::wire::stream::accept;
    use crate::wire::stream::tests::pair;

    const PATIENCE: Duration = Duration::from_secs(10);

    /// Serves every stream, and closes each after a fixed number of responses.
    struct Echo {
        opens_unheard: bool,
        answers: usize,
        opened: Arc<AtomicUsize>,
    }

    impl Transport for Echo {
        fn start(&self, _: LocalNode) -> Result<mpsc::Receiver<Incoming>, TransportError> {
            Err(TransportError::Closed)
        }
        fn local_addr(&self) -> std::net::SocketAddr {
            ([127, 0, 0, 1], 1).into()
        }
        fn send_datagram(&self, _: &PeerAddr, _: Bytes) {}
        fn open_stream<'a>(
            &'a self,
            to: &'a PeerAddr,
        ) -> BoxFuture<'a, Result<(Peer, Stream), TransportError>> {
            self.opened.fetch_add(1, Ordering::SeqCst);
            let (ours, theirs) = pair(1_000);
            let mut left = self.answers;
            let environment = Environment::current();
            environment.clone().spawn(async move {
                let (_, stream) = accept(
                    &environment,
                    theirs,
                    crate::types::versions::VersionRange::SPOKEN,
                    PATIENCE,
                )
                .await
                .unwrap();
                let echo = |request: Bytes| {
                    let goes_on = left > 0;
                    left = left.saturating_sub(1);
                    async move { goes_on.then_some(request) }
                };
                serve_all(
                    &environment,
                    stream,
                    2 * LARGE_MESSAGE_BYTES,
                    PATIENCE,
                    echo,
                )
                .await
            });
            let peer = Peer {
                version: crate::types::versions::NEWEST,
                instance: Instance {
                    node: NodeId::new("echo").unwrap(),
                    boot: BootId(1),
                },
                kind: PeerKind::Node,
                addr: to.addr,
            };
            Box::pin(async { Ok((peer, ours)) })
        }
        fn close(&self) -> BoxFuture<'_, ()> {
            Box::pin(async {})
        }
        fn abort(&self) {}
        fn counters(&self) -> TransportCounters {
            TransportCounters::default()
        }
        fn opens_unheard(&self) -> bool {
            self.opens_unheard
        }
    }

    fn echo(answers: usize) -> (StreamPool, Arc<AtomicUsize>, PeerAddr) {
        echo_of(StreamKind::Raft, false, answers)
    }

    fn echo_of(
        kind: StreamKind,
        opens_unheard: bool,
        answers: usize,
    ) -> (StreamPool, Arc<AtomicUsize>, PeerAddr) {
        let opened = Arc::new(AtomicUsize::new(0));
        let transport = Arc::new(Echo {
            opens_unheard,
            answers,
            opened: opened.clone(),
        });
        let environment = Environment::current();
        let rpc = Rpc::new(transport, environment.clone());
        let to = PeerAddr {
            node: None,
            addr: ([127, 0, 0, 1], 2).into(),
        };
        let pool = StreamPool::new(rpc, environment, kind);
        (pool, opened, to)
    }

    #[tokio::test]
    async fn one_stream_carries_one_exchange_after_the_other() {
        let (pool, opened, to) = echo(usize::MAX);
        for text in ["a", "bb", ""] {
            let answer = pool.call(&to, text.as_bytes(), 100, PATIENCE);
            assert_eq!(answer.await.unwrap(), text);
        }
        assert_eq!(opened.load(Ordering::SeqCst), 1);
    }

    #[tokio::test]
    async fn calls_have_streams_of_their_own_where_these_show_that_the_peer_is_there() {
        for (opens_unheard, streams) in [(true, 1), (false, 3)] {
            let (pool, opened, to) = echo_of(StreamKind::Call, opens_unheard, usize::MAX);
            for text in ["a", "b", "c"] {
                let answer = pool.call(&to, text.as_bytes(), 100, PATIENCE);
                assert_eq!(answer.await.unwrap(), text);
            }
            assert_eq!(opened.load(Ordering::SeqCst), streams);
        }
    }

    #[tokio::test]
    async fn a_large_message_of_a_call_is_the_last_one_on_its_stream() {
        let (pool, opened, to) = echo_of(StreamKind::Call, true, usize::MAX);
        for (bytes, streams) in [
            (LARGE_MESSAGE_BYTES - 1, 1),
            (LARGE_MESSAGE_BYTES, 1),
            (1, 2),
        ] {
            let request = vec![7; bytes];
            let answer = pool.call(&to, &request, LARGE_MESSAGE_BYTES, PATIENCE);
            assert_eq!(answer.await.unwrap(), request);
            assert_eq!(opened.load(Ordering::SeqCst), streams);
        }
    }

    #[tokio::test]
    async fn two_at_once_need_two_streams() {
        let (pool, opened, to) = echo(usize::MAX);
        let calls = tokio::join!(
            pool.call(&to, b"a", 100, PATIENCE),
            pool.call(&to, b"b", 100, PATIENCE)
        );
        assert_eq!(
            (calls.0.unwrap(), calls.1.unwrap()),
            ("a".into(), "b".into())
        );
        assert_eq!(opened.load(Ordering::SeqCst), 2);
    }

    #[tokio::test]
    async fn a_stream_that_ended_while_it_was_idle_is_replaced() {
        let (pool, opened, to) = echo(1);
        for text in ["a", "b", "c"] {
            let answer = pool.call(&to, text.as_bytes(), 100, PATIENCE);
            assert_eq!(answer.await.unwrap(), text);
        }
        assert_eq!(opened.load(Ordering::SeqCst), 3);
        let (pool, _, to) = echo(0);
        let never = pool.call(&to, b"a", 100, PATIENCE).await;
        assert!(matches!(never, Err(RpcError::Lost(Lost::Broken(_)))));
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_grows_old() {
        // A stepped clock for the node's own.
        let environment = Environment::simulated(1, 1.0, Duration::ZERO);
        environment
            .scope(async {
                let (pool, opened, to) = echo(usize::MAX);
                let environment = Environment::current();
                for _ in 0..4 {
                    pool.call(&to, b"a", 100, PATIENCE).await.unwrap();
                    environment.sleep(STREAM_LIFETIME / 2).await;
                }
                assert_eq!(opened.load(Ordering::SeqCst), 2);
            })
            .await;
    }
}
