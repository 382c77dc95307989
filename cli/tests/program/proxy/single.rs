//! One proxy with flags of the test's choice, and clients that speak to it byte by byte or over HTTP/2.

use std::io::Read;
use std::net::TcpStream;

use axum::body::Body;
use funk_harness::http::{rest, send_raw};
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::common::{HANG, Node, Scratch};

pub(super) struct Single {
    pub(super) node: Node,
    pub(super) http: String,
    /// The address of `--node-http`, if the flags have it.
    pub(super) probes: Option<String>,
}

impl Single {
    /// Returns when it has its shard. `way` is a command that ends as `funk`, if any.
    pub(super) fn start(scratch: &Scratch, way: &[&str], flags: &str) -> Self {
        let all = format!("--listen 127.0.0.1:0 --shards 1 --key path:1 {flags}");
        let (mut node, http) = scratch.proxy_by(way, &all);
        let probes = flags
            .contains("--node-http")
            .then(|| node.address("serves_health"));
        node.event("shards_gained");
        Self { node, http, probes }
    }

    /// Opens a connection and sends these bytes.
    pub(super) fn send(&self, text: &str) -> TcpStream {
        send_raw(&self.http, text)
    }

    /// Sends a head without its last line, and returns all that the proxy responds.
    pub(super) fn exchange(&self, head: &str) -> String {
        rest(self.send(&format!("{head}\r\nConnection: close\r\n\r\n")))
    }

    pub(super) async fn http2(&self) -> SendRequest<Body> {
        let stream = tokio::net::TcpStream::connect(&self.http).await.unwrap();
        stream.set_nodelay(true).unwrap();
        http2_over(stream).await
    }
}

/// Its buffers are small, so that a stream that is not read stalls soon.
pub(super) async fn http2_over(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> SendRequest<Body> {
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .initial_stream_window_size(4_096)
        .max_send_buf_size(16 << 10);
    let (sender, connection) = builder.handshake(TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    sender
}

/// Reads up to and including `end`, and no further.
#[track_caller]
pub(super) fn read_through(stream: &mut TcpStream, end: &str) -> String {
    let (mut bytes, mut byte) = (Vec::new(), [0]);
    while !bytes.ends_with(end.as_bytes()) {
        let read = stream.read_exact(&mut byte);
        assert!(
            read.is_ok(),
            "{read:?} after {}",
            String::from_utf8_lossy(&bytes)
        );
        bytes.push(byte[0]);
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Runs a future on a runtime of its own.
pub(super) fn run<T>(future: impl Future<Output = T>) -> T {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder.worker_threads(1).enable_all().build().unwrap();
    let limited = async { tokio::time::timeout(HANG, future).await };
    runtime.block_on(limited).expect("it hangs")
}
