//! Proxies beside programs that speak HTTP/2 and WebSocket as well, and clients that do.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use bytes::Bytes;
use funk_harness::fleet::Fleet;
use futures_util::{SinkExt, StreamExt, stream};
use http::{Request, Response};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tower::ServiceExt;

use crate::common::{HANG, Node, Scratch};

/// A program that sends back what it is sent, piece by piece and with the trailers. Dropped, it ends.
pub(super) struct Echo {
    addr: SocketAddr,
    memory: Arc<Memory>,
    _runtime: Runtime,
}

#[derive(Default)]
struct Memory {
    /// Method and path of all requests, and the bodies of those to the hooks.
    heard: Mutex<Vec<String>>,
    is_unready: AtomicBool,
}

impl Echo {
    fn start() -> Self {
        let runtime = runtime();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let (addr, memory) = (listener.local_addr().unwrap(), Arc::<Memory>::default());
        let app = Router::new().fallback(answer).with_state(memory.clone());
        runtime.spawn(serve(listener, app));
        Self {
            addr,
            memory,
            _runtime: runtime,
        }
    }

    pub(super) fn heard(&self, beginning: &str) -> Vec<String> {
        let heard = self.memory.heard.lock().unwrap();
        let like = heard.iter().filter(|line| line.starts_with(beginning));
        like.cloned().collect()
    }

    pub(super) fn set_ready(&self, is_ready: bool) {
        self.memory.is_unready.store(!is_ready, Ordering::SeqCst);
    }
}

/// h2 closes a connection whose unread small frames exceed a budget, which grows with the window. The default is too small for a
/// burst that arrives while the program is not scheduled.
async fn serve(listener: TcpListener, app: Router) {
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http2().initial_connection_window_size(16 << 20);
    while let Ok((stream, _)) = listener.accept().await {
        let app = app.clone();
        let service = service_fn(move |request: Request<Incoming>| app.clone().oneshot(request));
        let connection = builder.serve_connection_with_upgrades(TokioIo::new(stream), service);
        tokio::spawn(connection.into_owned());
    }
}

/// The first request for a path that ends in `/breaks` gets no answer. With the query `trailers`, the body lists the request's.
async fn answer(State(memory): State<Arc<Memory>>, mut request: Request<Body>) -> Response<Body> {
    let path = request.uri().path().to_owned();
    let mut line = format!("{} {path}", request.method());
    if path == "/acquire" || path == "/release" {
        let shards = std::mem::take(request.body_mut()).collect().await.unwrap();
        line += &format!(" {}", String::from_utf8_lossy(&shards.to_bytes()));
    }
    let is_first = !memory.heard.lock().unwrap().contains(&line);
    memory.heard.lock().unwrap().push(line);
    if is_first && path.ends_with("/breaks") {
        // Unlike a panic, this prints nothing.
        std::panic::resume_unwind(Box::new(()));
    }
    if request.uri().query() == Some("trailers") {
        let body = request.into_body().collect().await.unwrap();
        let names = body.trailers().unwrap().keys().map(|name| name.as_str());
        return Response::new(Vec::from_iter(names).join(" ").into());
    }
    let mut response = Response::builder();
    if path == "/ready" && memory.is_unready.load(Ordering::SeqCst) {
        response = response.status(503);
    }
    if let Some(authority) = request.uri().authority() {
        response = response.header("x-host", authority.as_str());
    }
    for (asked, answered) in [
        ("host", "x-host"),
        ("x-hop", "x-hop"),
        ("x-keep", "keep-alive"),
        ("content-type", "content-type"),
        ("trailer", "trailer"),
        ("upgrade", "upgrade"),
    ] {
        if let Some(value) = request.headers().get(asked) {
            response = response.header(answered, value);
        }
    }
    if request.headers().contains_key("upgrade") {
        response = response.status(101).header("connection", "upgrade");
    }
    if let Some(key) = request.headers().get("sec-websocket-key") {
        response = response.header("sec-websocket-accept", derive_accept_key(key.as_bytes()));
        tokio::spawn(echo_messages(hyper::upgrade::on(&mut request)));
    }
    response.body(request.into_body()).unwrap()
}

async fn echo_messages(upgrade: hyper::upgrade::OnUpgrade) {
    let io = TokioIo::new(upgrade.await.unwrap());
    let small = WebSocketConfig::default().read_buffer_size(256);
    let mut socket = WebSocketStream::from_raw_socket(io, Role::Server, Some(small)).await;
    while let Some(Ok(message)) = socket.next().await {
        if message.is_text() {
            socket.send(message).await.unwrap();
        }
    }
}

/// Proxies n1, n2, ... and their programs.
pub(super) struct World {
    pub(super) nodes: Vec<Node>,
    /// Where each proxy answers HTTP clients.
    pub(super) http: Vec<String>,
    pub(super) programs: Vec<Echo>,
    clients: Runtime,
    _scratch: Scratch,
}

impl World {
    /// Returns when each program has its share of the shards, so that none moves by itself.
    pub(super) fn start<const N: usize>(name: &str) -> Self {
        let scratch = Scratch::new(name);
        let fleet = Fleet::new(&scratch, N, None).shards(N as u32);
        let programs = Vec::from([(); N].map(|()| Echo::start()));
        let start = |at: usize| {
            scratch.proxy(&format!(
                "{} --upstream http://{} --key path:1 --acquire /acquire?all=1 --release /release --ready /ready",
                fleet.flags(at),
                programs[at].addr
            ))
        };
        let (mut nodes, http): (Vec<_>, _) = (0..N).map(start).unzip();
        for node in &mut nodes {
            node.event("shards_gained");
        }
        Self {
            nodes,
            http,
            programs,
            clients: runtime(),
            _scratch: scratch,
        }
    }

    #[track_caller]
    pub(super) fn wait<T>(&self, future: impl Future<Output = T>) -> T {
        let limited = async { tokio::time::timeout(HANG, future).await };
        self.clients.block_on(limited).expect("it hangs")
    }

    /// Asks the proxy at this address over HTTP/2.
    pub(super) fn ask(&self, http: &str, request: Request<Body>) -> Response<Incoming> {
        self.wait(async {
            let io = TokioIo::new(TcpStream::connect(http).await.unwrap());
            let connected = hyper::client::conn::http2::handshake(TokioExecutor::new(), io).await;
            let (mut sender, connection) = connected.unwrap();
            tokio::spawn(connection);
            sender.send_request(request).await.unwrap()
        })
    }
}

fn runtime() -> Runtime {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(1).enable_all().build().unwrap()
}

pub(super) const GRPC: &str = "application/grpc";

/// A request with a body of this media type.
pub(super) fn post(path: &str, kind: &str, body: impl Into<Body>) -> Request<Body> {
    let request = Request::post(format!("http://shop.example{path}"));
    let request = request
        .header("content-type", kind)
        .header("te", "trailers");
    request.body(body.into()).unwrap()
}

/// A body that lasts until its sender is dropped.
pub(super) fn open_body() -> (mpsc::UnboundedSender<Frame<Bytes>>, Body) {
    let (sender, mut frames) = mpsc::unbounded_channel();
    let frames = stream::poll_fn(move |cx| frames.poll_recv(cx));
    let frames = frames.map(Ok::<_, Infallible>);
    (sender, Body::new(StreamBody::new(frames)))
}
