//! Many connections between two nodes over QUIC, and connections that are not read.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::Router;
use axum::extract::{Request as AxumRequest, State};
use axum::response::IntoResponse;
use axum::routing::{get, post};
use bytes::Bytes;
use funk::Cluster;
use funk::limits::MAX_STREAMS_TO_PEER;
use funk_http::{BoxError, EXECUTED, ShardLayer, Sharded, WHOLE_BYTES, key};
use funk_quic::QuicConfig;
use futures_util::StreamExt;
use futures_util::stream::{iter, repeat_with};
use http::{Request, StatusCode};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, split};
use tokio::sync::Notify;
use tokio::time::timeout;
use tower::{Layer, ServiceExt};

use crate::connections::{PROTOCOL, request_upgrade, upgrade};
use crate::sockets::clusters;
use crate::world::{PATIENCE, body, keys_of, text};

static PART: [u8; 128 << 10] = [b'x'; 128 << 10];

/// The bytes that the application has got rid of.
type Written = Arc<AtomicUsize>;

async fn echo(mut request: AxumRequest) -> impl IntoResponse {
    let upgraded = hyper::upgrade::on(&mut request);
    tokio::spawn(async move {
        let (mut reader, mut writer) = split(TokioIo::new(upgraded.await.unwrap()));
        copy(&mut reader, &mut writer).await
    });
    (StatusCode::SWITCHING_PROTOCOLS, PROTOCOL)
}

async fn flood(State(written): State<Written>, mut request: AxumRequest) -> impl IntoResponse {
    let upgraded = hyper::upgrade::on(&mut request);
    tokio::spawn(async move {
        let mut io = TokioIo::new(upgraded.await.unwrap());
        while let Ok(bytes) = io.write(&PART).await {
            written.fetch_add(bytes, Ordering::SeqCst);
        }
    });
    (StatusCode::SWITCHING_PROTOCOLS, PROTOCOL)
}

async fn download(State(written): State<Written>) -> axum::body::Body {
    axum::body::Body::from_stream(repeat_with(move || {
        written.fetch_add(PART.len(), Ordering::SeqCst);
        Ok::<_, BoxError>(Bytes::from_static(&PART))
    }))
}

/// One frame, of which an owner's budget for stalled readers has room for two.
async fn large_download(State(released): State<Arc<Notify>>) -> axum::body::Body {
    struct Zeros(Vec<u8>, Arc<Notify>);

    impl AsRef<[u8]> for Zeros {
        fn as_ref(&self) -> &[u8] {
            &self.0
        }
    }

    impl Drop for Zeros {
        fn drop(&mut self) {
            self.1.notify_one();
        }
    }

    Bytes::from_owner(Zeros(vec![0; 100 << 20], released)).into()
}

/// An origin, and a key of another node.
struct Pair {
    origin: Sharded,
    key: String,
    written: Written,
    /// Notified when the owner frees a large download.
    released: Arc<Notify>,
    clusters: Vec<Cluster>,
}

impl Pair {
    async fn start() -> Self {
        let clusters = clusters(2).await;
        let written = Written::default();
        let released = Arc::new(Notify::new());
        let large = post(large_download).with_state(released.clone());
        let app = Router::new()
            .route("/large/{key}", large)
            .route("/echo/{key}", get(echo).post(async |body: Bytes| body))
            .route("/flood/{key}", get(flood))
            .route("/download/{key}", post(download))
            .with_state(written.clone());
        // Managed, so that a stall of the machine cuts nothing.
        let layer = |cluster: &Cluster| {
            ShardLayer::new(cluster.clone(), key::path_segment(1)).manage_streams()
        };
        let origin = layer(&clusters[0]).layer(app.clone());
        layer(&clusters[1]).layer(app);
        // The first map may give all shards to one node.
        let (owner, mut events) = (&clusters[1], clusters[1].events());
        let has_shards =
            || (0..owner.shard_map().shards()).any(|n| owner.guard(funk::ShardId(n)).is_some());
        while !has_shards() {
            let _ = timeout(PATIENCE / 600, events.next()).await;
        }
        assert!(clusters[0].operational(PATIENCE).await);
        let key = keys_of(owner).next().unwrap();
        Self {
            origin,
            key,
            written,
            released,
            clusters,
        }
    }

    async fn connect(&self, route: &str) -> TokioIo<Upgraded> {
        TokioIo::new(upgrade(&self.origin, &format!("/{route}/{}", self.key)).await)
    }

    async fn connect_idle(&self, count: usize) -> Vec<TokioIo<Upgraded>> {
        let connecting = iter(0..count).map(|_| self.connect("echo"));
        connecting.buffer_unordered(64).collect().await
    }

    /// Posts a body of this size, and checks that it comes back.
    async fn round_trip(&self, size: usize) {
        let request = Request::post(format!("/echo/{}", self.key)).header("content-length", size);
        let request = request.body(body("x".repeat(size))).unwrap();
        let response = self.origin.clone().oneshot(request).await.unwrap();
        assert_eq!(response.status(), StatusCode::OK);
        assert_eq!(text(response).await.len(), size);
    }

    /// Makes requests until the application has written nothing for many of them. Returns what it has written.
    async fn until_stalled(&self) -> usize {
        let (mut written, mut quiet) = (0, 0);
        while quiet < 50 {
            self.round_trip(10).await;
            let before = std::mem::replace(&mut written, self.written.load(Ordering::SeqCst));
            quiet = if before == written { quiet + 1 } else { 0 };
        }
        written
    }

    async fn stop(self) {
        for cluster in self.clusters {
            cluster.stop().await;
        }
    }
}

async fn says_back(socket: &mut TokioIo<Upgraded>, bytes: &[u8]) {
    let (mut reader, mut writer) = split(socket);
    let mut echoed = vec![0; bytes.len()];
    tokio::try_join!(writer.write_all(bytes), reader.read_exact(&mut echoed)).unwrap();
    assert!(echoed == bytes);
}

async fn soon(test: impl Future<Output = ()>) {
    timeout(PATIENCE * 2, test).await.expect("the test hangs");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a drill on the wall clock: .ci/run drills"]
async fn beyond_the_limit_connections_are_rejected_and_bodies_pass() {
    soon(async {
        let pair = Pair::start().await;
        let mut sockets = pair.connect_idle(MAX_STREAMS_TO_PEER * 80 / 100).await;
        let path = format!("/echo/{}", pair.key);
        let rejected = request_upgrade(&pair.origin, &path).await;
        assert_eq!(rejected.status(), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(rejected.headers()[EXECUTED], "no");
        pair.round_trip(4 * WHOLE_BYTES).await;
        sockets.truncate(10);
        while request_upgrade(&pair.origin, &path).await.status() == StatusCode::SERVICE_UNAVAILABLE
        {
        }
        pair.stop().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_owner_frees_unread_responses_beyond_its_budget() {
    soon(async {
        let pair = Pair::start().await;
        let mut unread = Vec::new();
        for _ in 0..3 {
            let request = Request::post(format!("/large/{}", pair.key)).body(body(""));
            unread.push(pair.origin.clone().oneshot(request.unwrap()).await);
        }
        pair.released.notified().await;
        pair.round_trip(4 * WHOLE_BYTES).await;
        pair.stop().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_that_are_unread_or_idle_stall_nothing_else() {
    // Without flow control of their own, 16 connections fill the window that all streams between two nodes share.
    const EACH: usize = 20;
    soon(async {
        let pair = Pair::start().await;
        let mut unread = Vec::new();
        for _ in 0..EACH {
            let request = Request::post(format!("/download/{}", pair.key)).body(body(""));
            let response = pair.origin.clone().oneshot(request.unwrap()).await;
            unread.push((pair.connect("flood").await, response));
        }
        let written = pair.until_stalled().await;
        assert!(
            written < 2 * EACH * (1 << 20),
            "{written} bytes are buffered"
        );
        // More than a connection between nodes allows at first.
        let mut idle = pair
            .connect_idle(QuicConfig::default().max_streams as usize)
            .await;
        pair.round_trip(4 * WHOLE_BYTES).await;
        // Several windows, so credit must return.
        let long: Vec<u8> = (0..1_000_000u32).map(|n| (n % 251) as u8).collect();
        says_back(&mut idle[0], &long).await;
        pair.stop().await;
    })
    .await;
}
