//! Messages about a forwarded request that travel beside its call, each as the head of a stream of its own.
//!
//! They are best effort. A node that does not know them drops the stream.

use std::time::Duration;

use bytes::Bytes;
use funk::{Cluster, NodeId};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt;

/// How long a signal may take. An interim response delays the final one by at most this.
const SIGNAL_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Signal {
    /// To the owner: the client has left.
    Cancel,
    /// To the origin: an encoded interim response.
    Interim(Bytes),
    /// To the origin: this stream is the tunnel of this number, with [flow control](crate::streams::credit).
    CreditTunnel(u64),
}

/// The head of a stream between two layers.
#[derive(PartialEq, Eq, Debug)]
pub(crate) enum StreamHead {
    /// The stream is the tunnel of this number.
    Tunnel(u64),
    Signal(Signal),
}

impl StreamHead {
    /// The exchange and the tunnel, or the exchange, a zero and the signal.
    pub(crate) fn encode(&self, exchange: u64) -> Bytes {
        let head = match self {
            Self::Tunnel(tunnel) => postcard::to_stdvec(&(exchange, tunnel)),
            Self::Signal(signal) => postcard::to_stdvec(&(exchange, 0u64, signal)),
        };
        head.expect("numbers and bytes always encode").into()
    }

    pub(crate) fn decode(head: &[u8]) -> Option<(u64, Self)> {
        Some(match postcard::take_from_bytes(head).ok()? {
            ((exchange, tunnel), []) => (exchange, Self::Tunnel(tunnel)),
            ((exchange, _), rest) => (exchange, Self::Signal(postcard::from_bytes(rest).ok()?)),
        })
    }
}

/// Sends a signal, and waits until the receiver has acted on it and dropped the stream.
pub(crate) async fn send(
    cluster: &Cluster,
    to: &NodeId,
    name: &str,
    exchange: u64,
    signal: Signal,
) {
    let delivered = async {
        let head = StreamHead::Signal(signal).encode(exchange);
        if let Ok(mut stream) = cluster.open_stream(to, name, head).await {
            let _ = stream.recv.read_u8().await;
        }
    };
    cluster
        .environment()
        .timeout(SIGNAL_TIMEOUT, delivered)
        .await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        for (head, bytes) in [
            (StreamHead::Tunnel(5), &b"\x07\x05"[..]),
            (StreamHead::Signal(Signal::Cancel), b"\x07\x00\x00"),
            (
                StreamHead::Signal(Signal::CreditTunnel(5)),
                b"\x07\x00\x02\x05",
            ),
            (
                StreamHead::Signal(Signal::Interim("a".into())),
                b"\x07\x00\x01\x01a",
            ),
        ] {
            assert_eq!(head.encode(7), bytes);
            assert_eq!(StreamHead::decode(bytes), Some((7, head)));
        }
        assert_eq!(StreamHead::decode(b"\x07\x00\x09"), None);
    }
}
