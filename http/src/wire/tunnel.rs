//! Streams from the owner of a shard back to the node that a request came from, for bodies that do not travel with their
//! request or response, and for connections that change to another protocol.
//!
//! The owner opens the stream, and speaks HTTP on it as the server: HTTP/2 for bodies, HTTP/1 for a change of protocol. So
//! bodies have back-pressure and trailers without framing of our own. The origin posts the request's body, and gets that of
//! the response once it has the response's head. Nothing of a body is made for an origin that has given up.

use std::error::Error as _;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use funk::runtime::Environment;
use funk::transport::{BoxFuture, Stream};
use funk::{Cluster, NodeId};
use http::{Method, Request, Response};
use http_body_util::BodyExt;
use hyper::body::{Body as _, Incoming};
use hyper::service::service_fn;
use hyper::{client, server};
use hyper_util::rt::TokioIo;
use tokio::io::join;
use tokio::sync::oneshot;

use crate::message::body::{Body, BoxError, boxed, empty};
use crate::owner::shard::Shard;
use crate::streams::stalls::{Progress, Stalls};
use crate::streams::{GuardedSocket, Protocol, Streams, WINDOW_BYTES, credit};
use crate::wire::head::Accepts;
use crate::wire::signal::{Signal, StreamHead};

/// Largest piece of a body.
const FRAME_BYTES: u32 = 64 << 10;
/// The window of a stream is what limits a body. This one only sets h2's budget for small frames, which is half of it: h2 charges
/// up to 256 bytes for each unread frame, and beyond the budget it closes the connection.
const CONNECTION_WINDOW_BYTES: u32 = WINDOW_BYTES * 512;
/// Most header lines of an upgrade or its response: more than the server in front accepts.
const MAX_HEADER_LINES: usize = 2_000;

/// Runs what hyper spawns within the node's environment.
#[derive(Clone)]
struct Tasks(Environment);

impl<F> hyper::rt::Executor<F> for Tasks
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    fn execute(&self, future: F) {
        self.0.spawn(future);
    }
}

fn run<E: std::fmt::Display>(
    environment: &Environment,
    connection: impl Future<Output = Result<(), E>> + Send + 'static,
) {
    environment.spawn(async move {
        if let Err(error) = connection.await {
            tracing::debug!(%error, "a tunnel between nodes broke");
        }
    });
}

/// The origin resets an upload whose client has failed. Any other error is the tunnel's.
fn is_reset_by_origin(error: &hyper::Error) -> bool {
    let cause = error.source().and_then(|it| it.downcast_ref::<h2::Error>());
    cause.is_some_and(|cause| cause.is_reset() && cause.is_remote())
}

/// Where a request came from.
#[derive(Clone)]
pub(crate) struct Origin {
    pub(crate) cluster: Cluster,
    pub(crate) node: NodeId,
    /// The name of the layer's service.
    pub(crate) name: Arc<str>,
    pub(crate) exchange: u64,
    pub(crate) stalls: Arc<Stalls>,
}

/// What can be taken once.
type Once<T> = Mutex<Option<T>>;

fn take<T>(once: &Once<T>) -> Option<T> {
    once.lock().unwrap_or_else(PoisonError::into_inner).take()
}

/// The owner's end of a tunnel for bodies.
pub(crate) struct Bodies {
    pub(crate) tunnel: u64,
    /// The body of the request.
    pub(crate) upload: oneshot::Receiver<Body>,
    /// Set once that body has failed through the tunnel's fault, and not the client's.
    pub(crate) is_upload_lost: Arc<AtomicBool>,
    /// The origin has the head of the response, and asks for its body.
    pub(crate) wanted: oneshot::Receiver<()>,
    pub(crate) download: oneshot::Sender<Body>,
}

/// The owner's end of a tunnel for a change of protocol.
pub(crate) struct Upgrade {
    pub(crate) request: oneshot::Receiver<Request<Body>>,
    pub(crate) response: oneshot::Sender<Response<Body>>,
}

impl Origin {
    pub(crate) fn environment(&self) -> &Environment {
        self.cluster.environment()
    }

    /// Opens a tunnel, and returns it with its number.
    async fn connect(&self, head: fn(u64) -> StreamHead) -> Result<(u64, Stream), String> {
        let tunnel = self.environment().next_seed();
        let head = head(tunnel).encode(self.exchange);
        let opened = self.cluster.open_stream(&self.node, &self.name, head);
        Ok((tunnel, opened.await?))
    }

    pub(crate) async fn bodies(&self) -> Result<Bodies, String> {
        let (tunnel, stream) = self.connect(StreamHead::Tunnel).await?;
        let io = join(stream.recv, stream.send);
        let (give_upload, upload) = oneshot::channel();
        let (ask, wanted) = oneshot::channel();
        let (download, take_download) = oneshot::channel();
        let (progress, unsent) = Progress::new();
        let ends = Arc::new((
            Once::new(Some(give_upload)),
            Once::new(Some((ask, take_download, progress))),
        ));
        let is_upload_lost = Arc::new(AtomicBool::new(false));
        let is_lost = is_upload_lost.clone();
        let service = service_fn(move |request: Request<Incoming>| {
            let (ends, is_lost) = (ends.clone(), is_lost.clone());
            async move {
                if request.method() == Method::POST {
                    if let Some(give) = take(&ends.0) {
                        let _ = give.send(boxed(request.into_body().map_err(move |error| {
                            is_lost.fetch_or(!is_reset_by_origin(&error), Relaxed);
                            error
                        })));
                    }
                    return Ok(Response::new(empty()));
                }
                let (ask, download, progress) =
                    take(&ends.1).ok_or("the body was fetched already")?;
                let _ = ask.send(());
                let body: Result<Body, _> = download.await;
                let body = body.map_err(|_| "the owner has abandoned the response")?;
                Ok::<_, BoxError>(Response::new(progress.of(body)))
            }
        });
        let connection = server::conn::http2::Builder::new(Tasks(self.environment().clone()))
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_frame_size(FRAME_BYTES)
            .auto_date_header(false)
            .serve_connection(TokioIo::new(io), service);
        let connection: BoxFuture<'static, hyper::Result<()>> = Box::pin(connection);
        let (stalls, environment) = (self.stalls.clone(), self.environment().clone());
        run(self.environment(), async move {
            tokio::select! {
                biased;
                served = connection => served,
                () = stalls.watch(&environment, unsent) => Ok(()),
            }
        });
        Ok(Bodies {
            tunnel,
            upload,
            is_upload_lost,
            wanted,
            download,
        })
    }

    /// The connection holds the shard, also once it speaks the other protocol, and breaks off when the shard must go.
    pub(crate) async fn upgrade(
        &self,
        shard: Shard,
        accepts: Accepts,
        streams: &Arc<Streams>,
    ) -> Result<Upgrade, String> {
        // A stream from a node to itself shares no window with others.
        let stream = if accepts.credit && self.node != *self.cluster.node_id() {
            let head = |tunnel| StreamHead::Signal(Signal::CreditTunnel(tunnel));
            credit::wrap(self.connect(head).await?.1, self.environment())
        } else {
            self.connect(StreamHead::Tunnel).await?.1
        };
        let protocol = Arc::new(OnceLock::new());
        let io = GuardedSocket::new(stream, protocol.clone(), shard, streams);
        let (give, request) = oneshot::channel();
        let (response, answer) = oneshot::channel();
        let ends = Arc::new(Once::new(Some((give, answer))));
        let service = service_fn(move |request: Request<Incoming>| {
            let (ends, protocol) = (ends.clone(), protocol.clone());
            async move {
                let (give, answer) = take(&ends).ok_or("one request for each connection")?;
                let has_body = !request.is_end_stream();
                let _ = give.send(request.map(boxed));
                let response: Result<Response<Body>, _> = answer.await;
                let response = response.map_err(|_| "the owner has abandoned the request")?;
                if let Some(switched) = Protocol::of(&response, has_body) {
                    protocol.get_or_init(|| switched);
                }
                Ok::<_, BoxError>(response)
            }
        });
        let connection = server::conn::http1::Builder::new()
            .keep_alive(false)
            .max_headers(MAX_HEADER_LINES)
            .auto_date_header(false)
            .serve_connection(TokioIo::new(io), service)
            .with_upgrades();
        run(self.environment(), connection);
        Ok(Upgrade { request, response })
    }
}

/// The origin's end of a tunnel for bodies.
pub(crate) type BodySender = client::conn::http2::SendRequest<Body>;

pub(crate) async fn accept_bodies(
    environment: &Environment,
    stream: Stream,
) -> hyper::Result<BodySender> {
    let io = TokioIo::new(join(stream.recv, stream.send));
    let (sender, connection) = client::conn::http2::Builder::new(Tasks(environment.clone()))
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES)
        .handshake(io)
        .await?;
    run(environment, connection);
    Ok(sender)
}

/// Sends the request through a tunnel, in which it can change the protocol.
pub(crate) async fn accept_upgrade(
    environment: Environment,
    stream: Stream,
    request: Request<Body>,
) -> hyper::Result<Response<Incoming>> {
    let io = TokioIo::new(join(stream.recv, stream.send));
    let (mut sender, connection) = client::conn::http1::Builder::new()
        .max_headers(MAX_HEADER_LINES)
        .handshake(io)
        .await?;
    run(&environment, connection.with_upgrades());
    sender.send_request(request).await
}
