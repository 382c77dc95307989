//! The transport's settings. The defaults suit a LAN and work over the Internet.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use funk::mutants::{Mutant, mutated};
use quinn::{IdleTimeout, MtuDiscoveryConfig, TransportConfig, VarInt};

use crate::connection::congestion::Congestion;

/// Bytes of one stream that the peer may send before they are read: half of the largest request.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// Bytes of all streams of a connection that may wait to be read.
const CONNECTION_WINDOW_BYTES: u32 = 64 << 20;
/// Bytes of all streams of a connection that may wait to be acknowledged.
pub(crate) const SEND_WINDOW_BYTES: u64 = 16 << 20;
/// Messages that travel as unidirectional streams at the same time: datagrams that do not fit a packet are rare.
pub(crate) const MAX_MESSAGE_STREAMS: u32 = 64;
/// Streams that a peer may open on a new connection. Quinn keeps an entry for each stream that is allowed, and most connections of a
/// large cluster carry nothing but gossip.
const FIRST_STREAMS: u32 = 256;
/// A peer that has opened this many is allowed [`QuicConfig::max_streams`].
pub(crate) const STREAMS_OF_A_BUSY_PEER: u64 = 16;
/// Largest UDP payload that is tried: paths within a machine, and networks with jumbo frames, carry more than Ethernet's 1,472
/// bytes. Quinn hands the system ten packets at once, which takes no more than 64 KiB.
pub(crate) const LARGEST_PACKET_BYTES: u16 = 6_500;
/// Datagrams not yet read: older ones are worth less than newer ones, so few are kept.
const DATAGRAM_RECEIVE_BYTES: usize = 256 << 10;
/// Datagrams not yet sent.
pub(crate) const DATAGRAM_SEND_BYTES: usize = 64 << 10;

/// Times and sizes of a [`QuicTransport`](crate::QuicTransport).
#[derive(Clone, PartialEq, Debug)]
pub struct QuicConfig {
    /// The address at which peers reach this node, if that is not the bound one (a mapped port). Port 0 means the bound port.
    /// `None` by default: then a node that listens on all addresses of its machine (`0.0.0.0`, `[::]`) uses the one from which
    /// its packets leave, and follows it when it changes.
    pub advertised: Option<SocketAddr>,
    /// Addresses of some peers, for a node that detects its own address: it uses the source address of the route to them. Empty
    /// by default, which means the route to a distant host. No packets are sent for this.
    pub towards: Vec<SocketAddr>,
    /// How long a connection without traffic is kept before it is dropped silently; at least 50 ms, 10 s by default. Open
    /// streams keep it alive, and so does a datagram of gossip, for about seven times this long (for at most 64 connections
    /// at a time).
    pub idle_timeout: Duration,
    /// Time limit for a handshake, including the exchange of names and versions; 2 s by default.
    pub connect_timeout: Duration,
    /// Backoff after the first failed attempt to connect, 50 ms by default. Each further failure doubles it.
    pub backoff_min: Duration,
    /// Longest backoff between attempts to connect to the same address; 1 s by default.
    pub backoff_max: Duration,
    /// Round-trip time to assume before one has been measured, 100 ms by default. A lost first packet is sent again after
    /// three times this.
    pub initial_rtt: Duration,
    /// Size of UDP payload, in bytes, that every path is assumed to carry; at least 1,200, the default. Larger sizes are
    /// discovered.
    pub initial_mtu: u16,
    /// Number of streams that a peer may have open to this node on one connection; 4,096 by default. With fewer, calls that
    /// hang can block the messages that keep the cluster together: see
    /// [`MAX_CALLS_TO_PEER`](funk::limits::MAX_CALLS_TO_PEER). A node that has most of them open is allowed more, so that
    /// [`MAX_STREAMS_TO_PEER`](funk::limits::MAX_STREAMS_TO_PEER) byte streams fit in addition. A client is not.
    pub max_streams: u32,
}

impl Default for QuicConfig {
    fn default() -> Self {
        Self {
            advertised: None,
            towards: Vec::new(),
            idle_timeout: Duration::from_secs(10),
            connect_timeout: Duration::from_secs(2),
            backoff_min: Duration::from_millis(50),
            backoff_max: Duration::from_secs(1),
            initial_rtt: Duration::from_millis(100),
            initial_mtu: 1_200,
            max_streams: 4_096,
        }
    }
}

/// Shorter and a connection would die between two packets of one exchange.
const MIN_IDLE_TIMEOUT: Duration = Duration::from_millis(50);

impl QuicConfig {
    /// The idle timeout within its bounds.
    pub(crate) fn idle(&self) -> Duration {
        self.idle_timeout.max(MIN_IDLE_TIMEOUT)
    }

    /// The settings of a connection to a loopback address, or to any other.
    pub(crate) fn transport(&self, is_loopback: bool) -> Arc<TransportConfig> {
        let mut mtu_discovery = MtuDiscoveryConfig::default();
        mtu_discovery.upper_bound(LARGEST_PACKET_BYTES);
        if is_loopback {
            // With so coarse a step the only probe is of the largest size. A search takes nine, whose padding quinn parses byte by
            // byte: when many nodes start on one machine, that load can keep them from forming a cluster.
            mtu_discovery.minimum_change(LARGEST_PACKET_BYTES / 2);
        }
        let mut transport = TransportConfig::default();
        transport
            .max_concurrent_bidi_streams(self.max_streams.min(FIRST_STREAMS).into())
            .max_concurrent_uni_streams(MAX_MESSAGE_STREAMS.into())
            .max_idle_timeout(Some(
                IdleTimeout::try_from(self.idle()).unwrap_or(VarInt::MAX.into()),
            ))
            .stream_receive_window(STREAM_WINDOW_BYTES.into())
            .receive_window(CONNECTION_WINDOW_BYTES.into())
            .send_window(SEND_WINDOW_BYTES)
            // Rule R9: otherwise quinn finishes a large message before it looks at priorities again. `sending` orders the messages.
            .send_fairness(!mutated(Mutant::LargeMessageBlocksSmall))
            .congestion_controller_factory(Arc::<Congestion>::default())
            .initial_rtt(self.initial_rtt)
            .initial_mtu(self.initial_mtu.max(1_200))
            .mtu_discovery_config(Some(mtu_discovery))
            .datagram_receive_buffer_size(Some(DATAGRAM_RECEIVE_BYTES))
            .datagram_send_buffer_size(DATAGRAM_SEND_BYTES);
        Arc::new(transport)
    }
}
