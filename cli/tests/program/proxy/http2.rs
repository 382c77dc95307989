//! A program that speaks only HTTP/2, and clients that share the proxy's connections to it.

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use funk_harness::Signal;
use futures_util::future::{join_all, select_all};
use futures_util::{StreamExt, stream};
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::client::conn::http2::SendRequest;
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use super::ask;
use super::single::{Single, read_through, run};
use super::world::{GRPC, post};
use crate::common::{Scratch, until};

/// A gRPC message of twelve bytes.
const MESSAGE: Bytes = Bytes::from_static(b"\0\0\0\0\x07\x0a\x05hello");
/// The program's window for a stream, and for a whole connection.
const WINDOW_BYTES: usize = 256 << 10;

#[derive(Default)]
struct Memory {
    /// The URIs and bodies of requests.
    heard: Mutex<Vec<String>>,
    is_unhealthy: AtomicBool,
    /// Messages of endless responses. Each such response holds a clone.
    sent: Arc<AtomicUsize>,
}

async fn start(scratch: &Scratch, way: &[&str], flags: &str) -> (Single, Arc<Memory>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let flags = format!(
        "--upstream http://{} {flags}",
        listener.local_addr().unwrap()
    );
    let memory = Arc::<Memory>::default();
    let shared = memory.clone();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let _ = stream.set_nodelay(true);
            let memory = shared.clone();
            let service = service_fn(move |request| respond(memory.clone(), request));
            let connection = Builder::new(TokioExecutor::new())
                .max_concurrent_streams(100)
                .initial_stream_window_size(WINDOW_BYTES as u32)
                .initial_connection_window_size(WINDOW_BYTES as u32)
                .max_send_buf_size(4_096)
                .serve_connection(TokioIo::new(stream), service);
            tokio::spawn(connection);
        }
    });
    (Single::start(scratch, way, &flags), memory)
}

async fn respond(
    memory: Arc<Memory>,
    request: Request<Incoming>,
) -> Result<Response<Body>, Infallible> {
    let uri = request.uri().to_string();
    let body = match uri.rsplit('/').next().unwrap() {
        "watch" => {
            Body::from_stream(stream::iter([Ok::<_, Infallible>(MESSAGE)]).chain(stream::pending()))
        }
        "endless" => endless(MESSAGE, memory.sent.clone()),
        "unread" => std::future::pending().await,
        method => {
            let body = request.into_body().collect().await;
            let body = body.map(|body| body.to_bytes()).unwrap_or_default();
            let line = format!("{uri} {}", String::from_utf8_lossy(&body));
            memory.heard.lock().unwrap().push(line);
            let message = match (method, memory.is_unhealthy.load(SeqCst)) {
                ("Check", false) => Bytes::from_static(b"\0\0\0\0\x02\x08\x01"),
                ("Check", true) => Bytes::from_static(b"\0\0\0\0\x02\x08\x02"),
                _ => MESSAGE,
            };
            let mut trailers = HeaderMap::new();
            trailers.insert("grpc-status", 0.into());
            let frames = [Frame::data(message), Frame::trailers(trailers)];
            Body::new(StreamBody::new(stream::iter(
                frames.map(Ok::<_, Infallible>),
            )))
        }
    };
    Ok(Response::builder()
        .header("content-type", GRPC)
        .body(body)
        .unwrap())
}

fn endless(piece: Bytes, count: Arc<AtomicUsize>) -> Body {
    Body::from_stream(stream::repeat_with(move || {
        count.fetch_add(1, SeqCst);
        Ok::<_, Infallible>(piece.clone())
    }))
}

async fn call(client: &mut SendRequest<Body>, path: &str) -> Incoming {
    let response = client
        .send_request(post(path, GRPC, MESSAGE))
        .await
        .unwrap();
    assert_eq!(response.headers().get("grpc-message"), None);
    let mut body = response.into_body();
    let first = body.frame().await.unwrap().unwrap();
    assert!(first.into_data().unwrap().starts_with(&MESSAGE[..1]));
    body
}

#[test]
fn no_grpc_stream_stalls_another() {
    let scratch = Scratch::new("proxy-http2-streams");
    run(async {
        let (proxy, memory) = start(&scratch, &[], "").await;
        unread_responses_stall_only_themselves(&proxy, &memory).await;
        unread_uploads_stall_only_themselves(&proxy).await;
        // More than the program allows on a connection.
        let client = proxy.http2().await;
        let watches = (0..300).map(async |_| call(&mut client.clone(), "/k/a/watch").await);
        join_all(watches).await;
    });
}

async fn unread_responses_stall_only_themselves(proxy: &Single, memory: &Memory) {
    const STREAMS: usize = 8;
    let mut unread = Vec::new();
    for _ in 0..STREAMS {
        unread.push(call(&mut proxy.http2().await, "/k/a/endless").await);
    }
    // Nearly the proxy's window for each stream.
    let full = STREAMS * (120 << 10) / MESSAGE.len();
    until(|| memory.sent.load(SeqCst), |sent| *sent > full);
    drop(call(&mut proxy.http2().await, "/k/b/unary").await);
    let open = || Arc::strong_count(&memory.sent) - 1;
    assert_eq!(open(), STREAMS, "the connection to the program broke");
    drop(unread);
    until(open, |open| *open == 0);
}

/// Starts an upload that fills the window of a connection to the program, and its own window at the proxy.
fn unread_upload(client: &mut SendRequest<Body>) -> JoinHandle<hyper::Result<Response<Incoming>>> {
    const PIECE_BYTES: usize = 16 << 10;
    let pieces = Arc::<AtomicUsize>::default();
    let body = endless(vec![0; PIECE_BYTES].into(), pieces.clone());
    let upload = tokio::spawn(client.send_request(post("/k/a/unread", GRPC, body)));
    until(
        || pieces.load(SeqCst) * PIECE_BYTES,
        |bytes| *bytes > WINDOW_BYTES + (96 << 10) || upload.is_finished(),
    );
    upload
}

/// A call may still join a connection just before it stalls. So two may be abandoned, and the third must complete.
async fn call_beside_uploads(client: &mut SendRequest<Body>) {
    for _ in 0..2 {
        let attempt = tokio::time::timeout(Duration::from_millis(500), call(client, "/k/b/unary"));
        if attempt.await.is_ok() {
            return;
        }
    }
    drop(call(client, "/k/b/unary").await);
}

async fn unread_uploads_stall_only_themselves(proxy: &Single) {
    let mut client = proxy.http2().await;
    let mut uploads = Vec::new();
    for _ in 0..8 {
        uploads.push(unread_upload(&mut client));
        call_beside_uploads(&mut client).await;
    }
    assert!(!uploads.iter().any(JoinHandle::is_finished));
    uploads.iter().for_each(JoinHandle::abort);
}

#[test]
fn stalled_uploads_cannot_occupy_all_connections_to_the_program() {
    let scratch = Scratch::new("proxy-http2-stalled");
    run(async {
        // 48 files for connections, of which 12 may stall.
        let limited = ["sh", "-c", "ulimit -n 72 && exec \"$@\"", "sh"];
        let (proxy, _) = start(&scratch, &limited, "").await;
        let mut client = proxy.http2().await;
        let uploads: Vec<_> = (0..36).map(|_| unread_upload(&mut client)).collect();
        let (cancelled, _, _stalled) = select_all(uploads).await;
        let cancelled = cancelled.unwrap().unwrap();
        let message = cancelled.headers()["grpc-message"].to_str().unwrap();
        assert!(message.contains("uploads"), "{message}");
        call_beside_uploads(&mut client).await;
    });
}

#[test]
fn hooks_and_plain_requests_reach_a_program_that_speaks_only_http2() {
    let scratch = Scratch::new("proxy-http2-only");
    run(async {
        let hooks =
            "--ready grpc:shop.Carts --acquire grpc:/shop.Shards/Acquire --release /release";
        let flags = format!(
            "--upstream-http2 --node-http 127.0.0.1:0 --node-http-host shop.example {hooks}"
        );
        let (proxy, memory) = start(&scratch, &[], &flags).await;
        let hears = |parts: &[&str]| {
            let has_all = |line: &String| parts.iter().all(|part| line.contains(part));
            until(
                || memory.heard.lock().unwrap().clone(),
                |heard| heard.iter().any(has_all),
            );
        };
        hears(&["/grpc.health.v1.Health/Check \0\0\0\0\x0c\n\nshop.Carts"]);
        hears(&["/shop.Shards/Acquire \0", "{\"shards\":[{"]);

        let head = "PUT /k/a?b HTTP/1.1\r\nHost: shop\r\nTE: trailers\r\nConnection: te\r\nTransfer-Encoding: chunked";
        let mut client = proxy.send(&format!("{head}\r\n\r\n3\r\nabc\r\n0\r\n\r\n"));
        assert!(read_through(&mut client, "hello").starts_with("HTTP/1.1 200"));
        hears(&["http://shop/k/a?b abc"]);
        let hook = proxy.exchange("POST /shop.Shards/Acquire HTTP/1.1\r\nHost: a");
        assert!(hook.starts_with("HTTP/1.1 403"), "{hook}");

        let settled = || ask(proxy.probes.as_ref().unwrap(), "GET /settledz");
        until(settled, |(head, _)| head.contains(" 200 "));
        memory.is_unhealthy.store(true, SeqCst);
        until(settled, |(head, _)| head.contains(" 503 "));
        proxy.node.signal(Signal::TERM);
        hears(&["/release {\"shards\":[{"]);
    });
}
