//! What the HTTP layer costs a request: beside the bare handler where the shard is, and beside a plain reverse proxy where it is not.
//! And what metrics cost it, beside the same layer without them.

use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request as AxumRequest, State};
use axum::routing::post;
use axum::serve::{Listener, ListenerExt};
use bytes::Bytes;
use funk_http::{ShardLayer, key};
use http::{Request, Uri};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::{self, Client};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::{TcpListener, TcpStream};
use tower::Layer;

use crate::Failure;
use crate::compare::Bench;
use crate::world::{World, time_each};

/// Bytes there and back, and requests on their way at the same time.
const LOADS: [(usize, usize); 4] = [(100, 1), (100, 32), (10_000, 1), (10_000, 32)];
const TURNS: usize = 15;
const REQUESTS: usize = 1_000;

/// The handler that all lead to.
fn app() -> Router {
    Router::new()
        .route("/echo/{key}", post(async |body: Bytes| body))
        .with_state(())
}

/// Listens as the README's program does.
async fn listen() -> Result<impl Listener<Addr = SocketAddr>, Failure> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    Ok(listener.tap_io(|socket| drop(socket.set_nodelay(true))))
}

async fn serve(app: Router) -> Result<SocketAddr, Failure> {
    let listener = listen().await?;
    let addr = listener.local_addr()?;
    tokio::spawn(async move { axum::serve(listener, app).await });
    Ok(addr)
}

/// A reverse proxy that knows one server, and keeps connections to it.
async fn proxy(to: String) -> Result<SocketAddr, Failure> {
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    let client = legacy::Client::builder(TokioExecutor::new()).build(connector);
    let pass_on = async move |State(client): State<Client<HttpConnector, Body>>,
                              mut request: AxumRequest| {
        let path = request.uri().path();
        let uri: Uri = format!("{to}{path}").parse().expect("it came as one");
        *request.uri_mut() = uri;
        client.request(request).await.expect("it answers")
    };
    serve(Router::new().fallback(pass_on).with_state(client)).await
}

/// The same application on both nodes, and a path whose key the second one owns.
async fn cluster() -> Result<([SocketAddr; 2], String, World), Failure> {
    let world = World::start().await?;
    let mut addrs = Vec::new();
    for node in &world.nodes {
        let layer = ShardLayer::new(node.clone(), key::path_segment(1));
        let listener = listen().await?;
        addrs.push(listener.local_addr()?);
        let app = layer.layer(app()).into_make_service();
        tokio::spawn(async move { axum::serve(listener, app).await });
    }
    let path = format!("/echo/{}", world.key());
    Ok(([addrs[0], addrs[1]], path, world))
}

/// Time for each request, each of those who ask over a connection of his own.
async fn ask(
    to: SocketAddr,
    path: &str,
    body: &Bytes,
    in_flight: usize,
) -> Result<Duration, Failure> {
    let begin = async || {
        let stream = TcpStream::connect(to).await?;
        stream.set_nodelay(true)?;
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        Ok((sender, path.to_owned(), body.clone()))
    };
    Ok(time_each(REQUESTS, in_flight, begin, request).await?.each)
}

/// A connection, the path, and the body.
type Asker = (http1::SendRequest<Full<Bytes>>, String, Bytes);

async fn request((mut sender, path, body): Asker) -> Result<Asker, Failure> {
    let request = Request::post(&path).header("host", "bench");
    let request = request.body(Full::new(body.clone()))?;
    let answer = sender.send_request(request).await?.into_body();
    assert_eq!(answer.collect().await?.to_bytes().len(), body.len());
    Ok((sender, path, body))
}

pub(crate) async fn run(bench: &mut Bench) -> Result<(), Failure> {
    bench.group("An HTTP request");
    let words =
        "a request here, forwarded, with metrics, the bare handler, a plain proxy, without metrics";
    let lines =
        LOADS.map(|(bytes, in_flight)| format!("{words}, {bytes} B, {in_flight} in flight"));
    if !lines.iter().any(|line| bench.wants(line)) {
        return Ok(());
    }
    let bare = serve(app()).await?;
    let plain = proxy(format!("http://{bare}")).await?;
    let ([elsewhere, here], path, _world) = cluster().await?;
    // What nodes record goes to the recorder that there is when they start.
    metrics_exporter_prometheus::PrometheusBuilder::new().install_recorder()?;
    let ([measured_elsewhere, measured_here], measured_path, _measured) = cluster().await?;
    let (path, measured_path) = (&path, &measured_path);
    let pairs = [
        (
            "a request here",
            (here, path),
            "the bare handler",
            (bare, path),
        ),
        (
            "a request forwarded",
            (elsewhere, path),
            "a plain proxy",
            (plain, path),
        ),
        (
            "a request here with metrics",
            (measured_here, measured_path),
            "without metrics",
            (here, path),
        ),
        (
            "a request forwarded with metrics",
            (measured_elsewhere, measured_path),
            "without metrics",
            (elsewhere, path),
        ),
    ];
    for (bytes, in_flight) in LOADS {
        let body = Bytes::from(vec![7; bytes]);
        for (name, ours, rival, theirs) in pairs {
            let what = format!("{name}, {bytes} B, {in_flight} in flight");
            let ours = async || ask(ours.0, ours.1, &body, in_flight).await;
            let theirs = async || ask(theirs.0, theirs.1, &body, in_flight).await;
            bench.compare(what, TURNS, ours, rival, theirs).await?;
        }
    }
    Ok(())
}
