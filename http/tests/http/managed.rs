//! Streams that the layer manages: they are held while the lease is out (rule S6a), and end cleanly when their shard moves.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::extract::ws::{self, WebSocketUpgrade};
use axum::extract::{Request as AxumRequest, State};
use axum::response::Response as AxumResponse;
use axum::routing::{any, post};
use bytes::Bytes;
use funk_http::{Body, BoxError, ShardLayer};
use futures_util::future::join_all;
use futures_util::{SinkExt, StreamExt, stream};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, Request, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::{WebSocketStream, client_async};
use tower::ServiceExt;

use crate::world::{Node, World, simulate};

pub(crate) const SECOND: Duration = Duration::from_secs(1);
pub(crate) const EVENTS: &str = "text/event-stream";
pub(crate) const GRPC: &str = "application/grpc";

/// What the application has received.
type Received = Arc<Mutex<Vec<String>>>;
type Socket = WebSocketStream<DuplexStream>;

/// Echoes messages. It answers `later` after two seconds.
async fn socket(State(received): State<Received>, upgrade: WebSocketUpgrade) -> AxumResponse {
    upgrade.on_upgrade(async move |mut socket| {
        while let Some(Ok(message)) = socket.recv().await {
            let text = match &message {
                ws::Message::Close(Some(close)) => format!("close {}", close.code),
                message => message.to_text().unwrap().to_owned(),
            };
            received.lock().unwrap().push(text.clone());
            if text == "later" {
                sleep(SECOND * 2).await;
            }
            let _ = socket.send(message).await;
        }
    })
}

/// Echoes the body and its type. Like a program behind a proxy, it reads whether or not its response is read.
async fn echo(State(received): State<Received>, request: AxumRequest) -> AxumResponse {
    let response = AxumResponse::builder().header(CONTENT_TYPE, &request.headers()[CONTENT_TYPE]);
    let (mut upload, (sender, body)) = (request.into_body(), open_body());
    tokio::spawn(async move {
        while let Some(frame) = upload.frame().await {
            let Ok(frame) = frame else {
                return received.lock().unwrap().push("cut".to_owned());
            };
            let text = frame.data_ref().map(|data| String::from_utf8_lossy(data));
            received.lock().unwrap().extend(text.map(String::from));
            let _ = sender.send(frame);
        }
    });
    response.body(axum::body::Body::new(body)).unwrap()
}

/// Responds at once, and then reads the body.
async fn accept(state: State<Received>, request: AxumRequest) -> StatusCode {
    drop(echo(state, request).await);
    StatusCode::ACCEPTED
}

pub(crate) fn open_body() -> (mpsc::UnboundedSender<Frame<Bytes>>, Body) {
    let (sender, mut frames) = mpsc::unbounded_channel();
    let frames = stream::poll_fn(move |cx| frames.poll_recv(cx)).map(Ok::<_, BoxError>);
    (sender, StreamBody::new(frames).boxed_unsync())
}

/// The first node owns the key.
pub(crate) async fn start(describe: fn(ShardLayer) -> ShardLayer) -> (World, String, Received) {
    let received = Received::default();
    let app = Router::new()
        .route("/socket/{key}", any(socket))
        .route("/echo/{key}", any(echo))
        .route("/accept/{key}", post(accept))
        .with_state(received.clone());
    let world = World::start_with(|| app.clone(), describe).await;
    let key = world.key_of(0);
    (world, key, received)
}

pub(crate) async fn connect(node: &Node, key: &str) -> Socket {
    let (client, server) = tokio::io::duplex(4_096);
    let app = node.app.clone();
    let service = service_fn(move |request| app.clone().oneshot(request));
    let connection = http1::Builder::new().serve_connection(TokioIo::new(server), service);
    tokio::spawn(connection.with_upgrades());
    let connected = client_async(format!("ws://shop/socket/{key}"), client).await;
    connected.unwrap().0
}

pub(crate) async fn close_code(socket: &mut Socket) -> Option<u16> {
    match socket.next().await {
        Some(Ok(Message::Close(close))) => close.map(|close| close.code.into()),
        _ => None,
    }
}

/// A request whose body comes back.
pub(crate) struct Echoed {
    upload: mpsc::UnboundedSender<Frame<Bytes>>,
    response: Body,
}

impl Echoed {
    pub(crate) async fn open(node: &Node, key: &str, kind: &str, first: &'static [u8]) -> Self {
        let method = if kind == EVENTS { "GET" } else { "POST" };
        Self::open_as((method, kind), node, key, kind, first).await
    }

    pub(crate) async fn open_as(
        (method, accept): (&str, &str),
        node: &Node,
        key: &str,
        kind: &str,
        first: &'static [u8],
    ) -> Self {
        let (upload, body) = open_body();
        let request = Request::builder()
            .method(method)
            .uri(format!("/echo/{key}"));
        let request = request.header("accept", accept).header(CONTENT_TYPE, kind);
        let response = node.ask(request.body(body).unwrap()).await.into_body();
        let mut echoed = Self { upload, response };
        echoed.send(first);
        assert_eq!(echoed.next().await, first);
        echoed
    }

    pub(crate) fn send(&self, data: &'static [u8]) {
        let _ = self.upload.send(Frame::data(Bytes::from_static(data)));
    }

    pub(crate) async fn next(&mut self) -> Bytes {
        let frame = self.response.frame().await.unwrap().unwrap();
        frame.into_data().unwrap()
    }

    /// The remaining data and the gRPC status, unless the response fails.
    pub(crate) async fn rest(&mut self) -> Option<(Bytes, Option<String>)> {
        let rest = (&mut self.response).collect().await.ok()?;
        let status = rest.trailers().map(|trailers| &trailers["grpc-status"]);
        let status = status.map(|status| status.to_str().unwrap().to_owned());
        Some((rest.to_bytes(), status))
    }
}

/// Pauses the other nodes, so that the owner's lease expires and no other node can take its shards.
pub(crate) async fn without_quorum(world: &World, meanwhile: impl Future<Output = ()>) {
    let others = || {
        world.nodes[1..]
            .iter()
            .map(|node| node.cluster.environment())
    };
    others().for_each(|other| other.pause());
    sleep(SECOND).await;
    meanwhile.await;
    others().for_each(|other| other.resume());
}

/// Drains the owner, and returns how long that took.
pub(crate) async fn drain(world: &World) -> Duration {
    let (began, owner) = (Instant::now(), world.nodes[0].cluster.node_id());
    world.nodes[1].cluster.drain(owner).await.unwrap();
    began.elapsed()
}

#[test]
fn s6a_nothing_passes_while_the_lease_is_out_and_all_resumes_under_the_same_epoch() {
    simulate(async {
        let (world, key, received) = start(ShardLayer::manage_streams).await;
        let mut forwarded = connect(&world.nodes[1], &key).await;
        let mut up = connect(&world.nodes[0], &key).await;
        let mut down = connect(&world.nodes[0], &key).await;
        let mut stream = Echoed::open(&world.nodes[0], &key, EVENTS, b"first").await;
        down.send(Message::text("later")).await.unwrap();
        without_quorum(&world, async {
            up.send(Message::text("held")).await.unwrap();
            stream.send(b"second");
            let early = timeout(SECOND * 2, down.next()).await;
            assert!(early.is_err(), "{early:?} came without a lease");
            assert_eq!(*received.lock().unwrap(), ["first", "later"]);
        })
        .await;
        assert_eq!(up.next().await.unwrap().unwrap(), Message::text("held"));
        assert_eq!(down.next().await.unwrap().unwrap(), Message::text("later"));
        assert_eq!(stream.next().await, "second");
        sleep(SECOND * 4).await;
        forwarded.send(Message::text("on")).await.unwrap();
        assert_eq!(
            forwarded.next().await.unwrap().unwrap(),
            Message::text("on")
        );
        // The new guard learns of a hand-over.
        drain(&world).await;
        assert_eq!(close_code(&mut forwarded).await, Some(1012));
    });
}

#[test]
fn s6a_a_held_stream_is_cut_as_soon_as_its_shard_is_closed() {
    simulate(async {
        let (world, key, received) = start(ShardLayer::manage_streams).await;
        let mut socket = connect(&world.nodes[0], &key).await;
        let owner = world.nodes[0].cluster.environment();
        owner.pause();
        sleep(SECOND * 2).await;
        socket.send(Message::text("too late")).await.unwrap();
        owner.resume();
        let closed = timeout(SECOND * 2, close_code(&mut socket)).await;
        assert_eq!(closed, Ok(Some(1012)));
        assert_eq!(*received.lock().unwrap(), [""; 0]);
    });
}

#[test]
fn s6a_a_node_that_is_cut_off_does_not_hold_streams_for_ever() {
    simulate(async {
        let (world, key, received) = start(ShardLayer::manage_streams).await;
        let mut socket = connect(&world.nodes[0], &key).await;
        let mut download = Echoed::open(&world.nodes[0], &key, "text/plain", b"first").await;
        world.network.isolate(world.nodes[0].cluster.local_addr());
        let closed = timeout(SECOND * 6, close_code(&mut socket)).await;
        assert_eq!(closed, Ok(Some(1012)));
        assert_eq!(download.rest().await, None);
        sleep(SECOND).await;
        assert_eq!(*received.lock().unwrap(), ["first", "cut"]);
    });
}

#[test]
fn s6a_an_upload_that_outlasts_its_response_ends_with_its_guard_or_at_a_hand_over() {
    for (origin, expires) in [(0, true), (0, false), (1, false)] {
        simulate(async {
            let (world, key, received) = start(ShardLayer::manage_streams).await;
            let (upload, body) = open_body();
            let send = |text: &'static str| drop(upload.send(Frame::data(text.into())));
            let request =
                Request::post(format!("/accept/{key}")).header(CONTENT_TYPE, "text/plain");
            let response = world.nodes[origin].ask(request.body(body).unwrap()).await;
            assert_eq!(response.status(), StatusCode::ACCEPTED);
            drop(response);
            sleep(SECOND).await;
            send("in time");
            sleep(SECOND).await;
            if expires {
                without_quorum(&world, async { send("too late") }).await;
            } else {
                let took = drain(&world).await;
                assert!(took < SECOND / 2, "{took:?}");
                send("too late");
            }
            sleep(SECOND).await;
            assert_eq!(*received.lock().unwrap(), ["in time", "cut"]);
        });
    }
}

#[test]
fn s6a_a_stream_that_is_not_managed_ends_with_its_guard() {
    simulate(async {
        let (world, key, _) = start(|layer| layer).await;
        let mut socket = connect(&world.nodes[0], &key).await;
        without_quorum(&world, async {
            let ended = timeout(Duration::ZERO, close_code(&mut socket)).await;
            assert_eq!(ended, Ok(None));
        })
        .await;
    });
}

#[test]
fn idle_websockets_do_not_delay_a_hand_over_and_close_one_after_another() {
    simulate(async {
        let (world, key, received) = start(ShardLayer::manage_streams).await;
        let mut sockets = join_all((0..300).map(|n| connect(&world.nodes[n % 3], &key))).await;
        let closed = join_all(sockets.iter_mut().map(async |socket| {
            assert_eq!(close_code(socket).await, Some(1012));
            Instant::now()
        }));
        let (took, closed) = tokio::join!(drain(&world), closed);
        assert!(took < SECOND / 2, "{took:?}");
        let spread = *closed.iter().max().unwrap() - *closed.iter().min().unwrap();
        assert!(spread > SECOND / 4, "{spread:?}");
        assert_eq!(*received.lock().unwrap(), ["close 1012"; 300]);
    });
}

#[test]
fn a_node_that_leaves_waits_until_its_close_frames_are_sent() {
    simulate(async {
        let (world, key, _) = start(ShardLayer::manage_streams).await;
        let mut sockets = join_all((0..300).map(|_| connect(&world.nodes[1], &key))).await;
        let (_, codes) = tokio::join!(
            world.nodes[0].cluster.shutdown(SECOND * 10),
            join_all(sockets.iter_mut().map(close_code))
        );
        assert_eq!(codes, [Some(1012); 300]);
    });
}

#[test]
fn a_node_that_leaves_closes_the_websockets_that_it_forwards() {
    simulate(async {
        let (world, key, received) = start(ShardLayer::manage_streams).await;
        let mut sockets = join_all((0..100).map(|_| connect(&world.nodes[1], &key))).await;
        let (_, codes) = tokio::join!(
            world.nodes[1].cluster.shutdown(SECOND * 10),
            join_all(sockets.iter_mut().map(close_code))
        );
        assert_eq!(codes, [Some(1012); 100]);
        assert_eq!(*received.lock().unwrap(), ["close 1012"; 100]);
    });
}

#[test]
fn a_frame_that_has_begun_is_completed_before_the_close() {
    simulate(async {
        let (world, key, received) = start(ShardLayer::manage_streams).await;
        let mut slow = connect(&world.nodes[1], &key).await;
        slow.get_mut()
            .write_all(b"\x81\x84\0\0\0\0sl")
            .await
            .unwrap();
        let mut stuck = connect(&world.nodes[1], &key).await;
        stuck.get_mut().write_all(b"\x81\x84").await.unwrap();
        // Larger than all buffers on its way, so it is incomplete until the client reads.
        let (mut large, text) = (connect(&world.nodes[1], &key).await, "x".repeat(1 << 20));
        large.send(Message::text(&text)).await.unwrap();
        sleep(SECOND).await;
        received.lock().unwrap().clear();
        let (took, ()) = tokio::join!(drain(&world), async {
            sleep(SECOND / 4).await;
            let rest = b"ow\x81\x84\0\0\0\0late";
            slow.get_mut().write_all(rest).await.unwrap();
            assert!(large.next().await.unwrap().unwrap() == Message::text(&text));
        });
        assert!(took < SECOND, "{took:?}");
        for socket in [&mut slow, &mut stuck, &mut large] {
            assert_eq!(close_code(socket).await, Some(1012));
        }
        received.lock().unwrap().sort();
        assert_eq!(
            *received.lock().unwrap(),
            ["close 1012", "close 1012", "slow"]
        );
    });
}

#[test]
fn event_streams_and_grpc_streams_end_between_messages() {
    for origin in [0, 1] {
        simulate(async {
            let (world, key, _) = start(ShardLayer::manage_streams).await;
            let open = |kind, first| Echoed::open(&world.nodes[origin], &key, kind, first);
            let mut idle = open(EVENTS, b"data: 1\n\n").await;
            let mut events = open(EVENTS, b"data: 1\n\ndata: 2\n").await;
            let mut stuck = open(EVENTS, b"data: 1").await;
            // These clients do not reconnect, and would take a clean end for the whole response.
            let open_as = |client| {
                Echoed::open_as(client, &world.nodes[origin], &key, EVENTS, b"data: 1\n\n")
            };
            let mut posted = open_as(("POST", EVENTS)).await;
            let mut fetched = open_as(("GET", "*/*")).await;
            let mut watch = open(GRPC, b"\0\0\0\0\x01a").await;
            let mut messages = open(GRPC, b"\0\0\0\0\x01a\0\0\0\0\x02b").await;
            sleep(SECOND).await;
            let (took, ()) = tokio::join!(drain(&world), async {
                sleep(SECOND / 4).await;
                events.send(b"\ndata: 3");
                messages.send(b"c\0\0");
                let unavailable = || Some("14".to_owned());
                assert_eq!(idle.rest().await, Some(("".into(), None)));
                assert_eq!(events.rest().await, Some(("\n".into(), None)));
                assert_eq!(watch.rest().await, Some(("".into(), unavailable())));
                assert_eq!(messages.rest().await, Some(("c".into(), unavailable())));
                assert_eq!(stuck.rest().await, None);
                assert_eq!(posted.rest().await, None);
                assert_eq!(fetched.rest().await, None);
            });
            assert!(took < SECOND, "{took:?}");
        });
    }
}

#[test]
fn downloads_and_unary_calls_keep_their_time_to_finish() {
    simulate(async {
        let (world, key, _) = start(ShardLayer::manage_streams).await;
        let mut download = Echoed::open(&world.nodes[1], &key, "text/plain", b"a\n\n").await;
        let mut unary = Echoed::open(&world.nodes[1], &key, GRPC, b"\0\0\0\0\x02a").await;
        tokio::join!(drain(&world), async {
            sleep(SECOND * 2).await;
            unary.send(b"b");
            assert_eq!(unary.next().await, "b");
            sleep(SECOND / 4).await;
            let status = HeaderMap::from_iter([("grpc-status".parse().unwrap(), 0.into())]);
            unary.upload.send(Frame::trailers(status)).unwrap();
            assert_eq!(unary.rest().await, Some(("".into(), Some("0".to_owned()))));
            download.send(b"b");
            download.upload = open_body().0;
            assert_eq!(download.rest().await, Some(("b".into(), None)));
        });
    });
}
