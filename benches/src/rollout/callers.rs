//! The load during a rollout: calls at a fixed rate, however long they take, and WebSockets that reconnect.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request};
use http_body_util::{BodyExt, Empty};
use hyper_util::client::legacy::{self, connect::HttpConnector};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::AsyncReadExt;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep};

use super::Program;
use super::keeper::Visit;
use crate::Failure;

const ROOMS: usize = 1_000;
/// Between the first connections of two WebSockets, and before one reconnects.
const STAGGER: Duration = Duration::from_millis(1);
const RECONNECT_DELAY: Duration = Duration::from_millis(10);
const WEBSOCKETS: usize = 200;
/// The close code "service restart".
const RESTART: u16 = 1012;

/// What the callers have seen.
#[derive(Default)]
pub(super) struct Seen {
    /// When each call was due, and its latency from then on.
    pub(super) latencies: Vec<(Instant, Duration)>,
    /// Failed or ambiguous.
    pub(super) failed: usize,
    /// Acknowledged visits that the counters lack at the end.
    pub(super) lost: u64,
    /// WebSockets that ended with 1012, and that ended in any other way.
    pub(super) closed: [usize; 2],
}

#[derive(Clone)]
pub(super) struct Callers {
    program: Program,
    client: funk::Client,
    http: legacy::Client<HttpConnector, Empty<Bytes>>,
    ready: watch::Receiver<Arc<[SocketAddr]>>,
}

impl Callers {
    pub(super) fn new(
        program: Program,
        client: funk::Client,
        ready: watch::Receiver<Arc<[SocketAddr]>>,
    ) -> Self {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        let http = legacy::Client::builder(TokioExecutor::new()).build(connector);
        Self {
            program,
            client,
            http,
            ready,
        }
    }

    fn request(&self, room: usize) -> http::request::Builder {
        let ready = self.ready.borrow();
        Request::get(format!("http://{}/rooms/{room}", ready[room % ready.len()]))
    }

    async fn visit(&self, room: usize, more: u64) -> Result<u64, Failure> {
        let (key, visit) = (room.to_string(), Visit(room, more));
        let body = match self.program {
            Program::Keeper => return Ok(self.client.ask(key, visit).await?),
            Program::Service => {
                self.client
                    .call(funk::Request::key(key, serde_json::to_vec(&visit)?))
                    .await?
                    .body
            }
            Program::Python => {
                let method = if more == 0 { Method::GET } else { Method::POST };
                let request = self.request(room).method(method).body(Empty::new())?;
                self.http
                    .request(request)
                    .await?
                    .collect()
                    .await?
                    .to_bytes()
            }
        };
        let body = String::from_utf8_lossy(&body);
        Ok(body.parse().map_err(|_| body.into_owned())?)
    }

    /// Opens a WebSocket, and returns the code with which it is closed.
    async fn watch(&self, room: usize) -> Result<u16, Failure> {
        let request = self
            .request(room)
            .header("connection", "upgrade")
            .header("upgrade", "websocket");
        let request = request
            .header("sec-websocket-version", "13")
            .header("sec-websocket-key", "AAAAAAAAAAAAAAAAAAAAAA==");
        let response = self.http.request(request.body(Empty::new())?).await?;
        let mut socket = TokioIo::new(hyper::upgrade::on(response).await?);
        loop {
            const CLOSE: u8 = 0x88;
            // The program and the proxy send only short frames.
            let (kind, mut payload) = (
                socket.read_u8().await?,
                vec![0; socket.read_u8().await?.into()],
            );
            socket.read_exact(&mut payload).await?;
            if kind == CLOSE {
                return Ok(u16::from_be_bytes(*payload.first_chunk().ok_or("no code")?));
            }
        }
    }

    /// The counters of all rooms.
    pub(super) async fn read_all(&self) -> Result<Vec<u64>, Failure> {
        let mut counts = Vec::new();
        for room in 0..ROOMS {
            counts.push(self.visit(room, 0).await?);
        }
        Ok(counts)
    }

    /// Calls until `stop` completes, and then compares the counters with what was acknowledged.
    pub(super) async fn run(self, rate: u32, stop: impl Future) -> Result<Seen, Failure> {
        let closed = Arc::new([AtomicUsize::new(0), AtomicUsize::new(0)]);
        let mut sockets = JoinSet::new();
        for room in (0..WEBSOCKETS).filter(|_| self.program == Program::Python) {
            let (callers, closed) = (self.clone(), closed.clone());
            sockets.spawn(async move {
                sleep(STAGGER * room as u32).await;
                loop {
                    let is_clean = matches!(callers.watch(room).await, Ok(RESTART));
                    closed[usize::from(!is_clean)].fetch_add(1, Ordering::Relaxed);
                    sleep(RECONNECT_DELAY).await;
                }
            });
        }
        let mut calls = JoinSet::new();
        let call = async {
            let mut ticks = interval(Duration::from_secs(1) / rate);
            for room in (0..ROOMS).cycle() {
                let (due, callers) = (ticks.tick().await, self.clone());
                calls.spawn(
                    async move { (room, callers.visit(room, 1).await, (due, due.elapsed())) },
                );
            }
        };
        tokio::select! {
            () = call => {}
            _ = stop => {}
        }
        let (mut seen, mut acknowledged) = (Seen::default(), vec![0_u64; ROOMS]);
        for (room, result, latency) in calls.join_all().await {
            seen.latencies.push(latency);
            match result {
                Ok(_) => acknowledged[room] += 1,
                Err(error) if seen.failed == 0 => {
                    eprintln!("the first call that failed: {error}");
                    seen.failed = 1;
                }
                Err(_) => seen.failed += 1,
            }
        }
        let counts = self.read_all().await?.into_iter().zip(acknowledged);
        seen.lost = counts
            .map(|(count, acknowledged)| acknowledged.saturating_sub(count))
            .sum();
        seen.closed = closed.each_ref().map(|count| count.load(Ordering::Relaxed));
        Ok(seen)
    }
}
