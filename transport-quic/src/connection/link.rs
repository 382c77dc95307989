//! An established connection to a peer, and its streams.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use funk::runtime::Environment;
use funk::transport::{Peer, Stream};
use quinn::{ConnectionError, RecvStream, SendDatagramError, SendStream};
use tokio::io::{AsyncRead, ReadBuf};

use crate::connection::batching::Writes;
use crate::connection::congestion;
use crate::connection::sending::{Budget, SendHalf};
use crate::endpoint::connections::{Connection, Origin};
use crate::runtime::Tasks;

/// A connection to a peer.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) peer: Peer,
    pub(crate) origin: Origin,
    pub(crate) quic: quinn::Connection,
    /// Halves of streams that are in use here.
    halves: AtomicUsize,
    /// Each stream that the peer has opened holds a reference, until both its halves are dropped.
    accepted: Arc<()>,
    /// Datagrams that are being sent as streams.
    messages: AtomicUsize,
    /// Rounds of upkeep for which the connection stays open because a datagram was sent on it.
    warm_for: AtomicUsize,
    /// For large messages of calls.
    budget: Budget,
    /// Counts the writes of large messages.
    large_writes: AtomicUsize,
    writes: Writes,
}

/// Datagrams of one connection that may be in flight as streams: the peer accepts this many at a time.
const MAX_MESSAGES: usize = crate::api::config::MAX_MESSAGE_STREAMS as usize;

/// Maintenance rounds, three to an idle timeout, for which a datagram keeps its connection open. Among fifty nodes gossip returns
/// to a peer only about once in an idle timeout, and every update would cost the cluster a hundred handshakes.
const WARM_ROUNDS: usize = 18;

/// A probe's timeout: this many polls, at this interval.
const PROBE_POLLS: u32 = 50;
const PROBE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// What a stream carries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Traffic {
    /// What keeps the cluster together.
    Cluster,
    /// Calls, of which there may be any number, as large as they like.
    Calls,
}

/// What became of a datagram.
pub(crate) enum Sent {
    Yes,
    /// There is no room for it: dropped.
    Full,
    /// It does not fit into a packet on this path.
    TooLarge,
    /// The connection is gone.
    Lost,
}

impl Link {
    pub(crate) fn new(peer: Peer, origin: Origin, quic: quinn::Connection, tasks: Tasks) -> Self {
        Self {
            writes: tasks.writes.clone(),
            budget: Budget::new(tasks),
            peer,
            origin,
            quic,
            halves: AtomicUsize::new(0),
            large_writes: AtomicUsize::new(0),
            accepted: Arc::default(),
            messages: AtomicUsize::new(0),
            warm_for: AtomicUsize::new(0),
        }
    }

    /// Opens a stream; waits while the peer allows no further ones.
    pub(crate) async fn open_stream(
        self: &Arc<Self>,
        traffic: Traffic,
    ) -> Result<Stream, ConnectionError> {
        let (send, recv) = self.quic.open_bi().await?;
        Ok(self.stream(send, recv, traffic, None))
    }

    /// A stream that the peer has opened. What leaves on it are answers: the large ones are those of calls.
    pub(crate) fn accepted(self: &Arc<Self>, send: SendStream, recv: RecvStream) -> Stream {
        let slot = Arc::new(Slot {
            _counted: self.accepted.clone(),
        });
        self.stream(send, recv, Traffic::Calls, Some(slot))
    }

    /// The number of streams that the peer has opened and that are in use here.
    pub(crate) fn accepted_streams(&self) -> usize {
        Arc::strong_count(&self.accepted) - 1
    }

    fn stream(
        self: &Arc<Self>,
        send: SendStream,
        recv: RecvStream,
        traffic: Traffic,
        slot: Option<Arc<Slot>>,
    ) -> Stream {
        let budget = (traffic == Traffic::Calls).then(|| self.budget.clone());
        Stream {
            send: Box::new(SendHalf::new(send, budget, Use::of(self, slot.clone()))),
            recv: Box::new(RecvHalf {
                stream: recv,
                _use: Use::of(self, slot),
            }),
        }
    }

    /// Sends a datagram in a packet of its own, unless it is lost.
    pub(crate) fn send_datagram(&self, payload: &Bytes) -> Sent {
        if payload.is_empty() {
            // An empty one is a probe; see `probe`.
            return Sent::TooLarge;
        }
        self.warm_for.store(WARM_ROUNDS, Ordering::Relaxed);
        // Quinn would make room by dropping older ones without telling.
        if self.quic.datagram_send_buffer_space() < payload.len() {
            return match self.quic.max_datagram_size() {
                None => Sent::TooLarge,
                Some(_) => Sent::Full,
            };
        }
        match self.quic.send_datagram(payload.clone()) {
            Ok(()) => Sent::Yes,
            Err(SendDatagramError::ConnectionLost(_)) => Sent::Lost,
            Err(
                SendDatagramError::TooLarge
                | SendDatagramError::UnsupportedByPeer
                | SendDatagramError::Disabled,
            ) => Sent::TooLarge,
        }
    }

    /// Whether there is room for one more datagram among those that travel as streams. If so, it is taken:
    /// [`send_as_stream`](Link::send_as_stream) must follow.
    pub(crate) fn may_send_as_stream(&self) -> bool {
        let more = |sending| (sending < MAX_MESSAGES).then_some(sending + 1);
        self.messages
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, more)
            .is_ok()
    }

    /// Sends a datagram as a stream of its own.
    pub(crate) async fn send_as_stream(&self, payload: Bytes) -> io::Result<()> {
        let sent = self.try_send_as_stream(payload).await;
        self.messages.fetch_sub(1, Ordering::Relaxed);
        sent
    }

    async fn try_send_as_stream(&self, payload: Bytes) -> io::Result<()> {
        let mut stream = self.quic.open_uni().await?;
        stream.write_chunk(payload).await?;
        stream.finish().map_err(io::Error::from)
    }

    /// Makes the peer answer: keeps the connection alive if it is, and shows it dead if the peer has forgotten it.
    pub(crate) fn probe(&self) {
        // Whether it can be sent is of no interest: then there is other traffic, or the connection is gone.
        let _ = self.quic.send_datagram(Bytes::new());
    }

    /// Counts a round of upkeep. Whether a probe is due to keep the connection open for the next datagram: in every other round.
    pub(crate) fn cools_down(&self) -> bool {
        let less = |rounds: usize| rounds.checked_sub(1);
        let before = self
            .warm_for
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, less);
        before.is_ok_and(|rounds| rounds % 2 == 1)
    }

    /// Whether streams are in use here.
    pub(crate) fn in_use(&self) -> bool {
        self.halves.load(Ordering::Relaxed) > 0
    }

    pub(crate) fn close(&self, code: u32, reason: &str) {
        congestion::close(&self.quic, code, reason.as_bytes());
    }
}

/// Whether one of the peers answers a probe.
pub(crate) async fn any_answers(links: &[Arc<Link>], environment: &Environment) -> bool {
    if links.is_empty() {
        return false;
    }
    let received = |link: &Arc<Link>| link.quic.stats().udp_rx.datagrams;
    let before: Vec<u64> = links.iter().map(received).collect();
    links.iter().for_each(|link| link.probe());
    for _ in 0..PROBE_POLLS {
        environment.sleep(PROBE_POLL_INTERVAL).await;
        let mut looked = links.iter().zip(&before);
        if looked.any(|(link, before)| received(link) > *before) {
            return true;
        }
    }
    false
}

impl Connection for Link {
    fn peer(&self) -> &Peer {
        &self.peer
    }

    fn origin(&self) -> Origin {
        self.origin
    }

    fn is_open(&self) -> bool {
        self.quic.close_reason().is_none()
    }
}

/// Bytes from the peer. Dropping quinn's half before its end asks the peer to stop.
struct RecvHalf {
    stream: RecvStream,
    _use: Use,
}

impl AsyncRead for RecvHalf {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        AsyncRead::poll_read(Pin::new(&mut self.stream), cx, buf)
    }
}

/// Counts a stream that the peer has opened. Its two halves share it.
struct Slot {
    _counted: Arc<()>,
}

/// Counts a half for as long as it exists.
pub(crate) struct Use {
    link: Arc<Link>,
    _slot: Option<Arc<Slot>>,
}

impl Use {
    fn of(link: &Arc<Link>, slot: Option<Arc<Slot>>) -> Self {
        link.halves.fetch_add(1, Ordering::Relaxed);
        Self {
            link: link.clone(),
            _slot: slot,
        }
    }

    /// A priority below that of small messages, and below that of each earlier large one.
    pub(crate) fn next_large_priority(&self) -> i32 {
        let earlier = self.link.large_writes.fetch_add(1, Ordering::Relaxed);
        -1 - (earlier % i32::MAX as usize) as i32
    }

    /// Something was written.
    pub(crate) fn wrote(&self) {
        self.link.writes.add();
    }
}

impl Drop for Use {
    fn drop(&mut self) {
        self.link.halves.fetch_sub(1, Ordering::Relaxed);
    }
}
