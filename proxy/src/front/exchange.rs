//! One request of a client and its response.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use funk::internal::lock;
use funk::transport::BoxFuture;
use funk_http::internal::proxy::{is_grpc, remove_hops};
use funk_http::internal::set_waiting;
use funk_http::{Body, BoxError};
use http::header::{CONNECTION, CONTENT_LENGTH};
use http::{HeaderValue, Method, Request, Response, StatusCode, Version};
use http_body_util::BodyExt;
use hyper::body::{Body as _, Frame, Incoming, SizeHint};

use super::access_log::Entry;
use super::head::{self, Forwarded, Rejection};
use super::interim::Interims;
use super::stall::{Responding, Upload};
use super::{Handler, Settings};
use crate::headers::{hide_in_head, hide_in_trailers};

/// Largest piece of an HTTP/2 response. Progress shows only between pieces, so a slow client needs small ones.
const PIECE_BYTES: usize = 16 << 10;

/// What the requests of one connection share.
pub(super) struct Peer {
    address: SocketAddr,
    forwarded: Forwarded,
    settings: Arc<Settings>,
    /// The response to all its requests, if they are not served.
    rejection: Option<Rejection>,
    pub(super) interims: Arc<Interims>,
    streams: Mutex<Streams>,
    /// Whether the latest request was of HTTP/1.0.
    pub(super) is_http10: AtomicBool,
}

/// The activity of an HTTP/2 connection.
struct Streams {
    open: usize,
    last_closed: Instant,
}

impl Peer {
    pub(super) fn new(
        address: SocketAddr,
        settings: Arc<Settings>,
        rejection: Option<Rejection>,
    ) -> Self {
        let address = SocketAddr::new(address.ip().to_canonical(), address.port());
        let mut trusted = settings.trusted_proxies.iter();
        let is_trusted = trusted.any(|network| network.contains(address.ip()));
        Self {
            address,
            forwarded: Forwarded::new(address.ip(), settings.tls.is_some(), is_trusted),
            settings,
            rejection,
            is_http10: AtomicBool::new(false),
            interims: Arc::default(),
            streams: Mutex::new(Streams {
                open: 0,
                last_closed: Instant::now(),
            }),
        }
    }

    fn streams(&self) -> MutexGuard<'_, Streams> {
        lock(&self.streams)
    }

    /// Completes when an HTTP/2 connection has had no stream for this long.
    pub(super) async fn idle_for(&self, timeout: Duration) {
        loop {
            let left = match &*self.streams() {
                Streams { open: 1.., .. } => timeout,
                streams => timeout.saturating_sub(streams.last_closed.elapsed()),
            };
            if left.is_zero() {
                return;
            }
            tokio::time::sleep(left).await;
        }
    }
}

/// Counts an HTTP/2 stream until it is dropped.
pub(super) struct OpenStream(Arc<Peer>);

impl OpenStream {
    fn new(peer: &Arc<Peer>) -> Self {
        peer.streams().open += 1;
        Self(peer.clone())
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        let mut streams = self.0.streams();
        streams.open -= 1;
        streams.last_closed = Instant::now();
    }
}

/// The service of one connection.
pub(super) struct Exchanges<H> {
    pub(super) peer: Arc<Peer>,
    pub(super) handler: H,
}

impl<H: Handler> hyper::service::Service<Request<Incoming>> for Exchanges<H> {
    type Response = Response<Outgoing>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Outgoing>, Infallible>>;

    fn call(&self, request: Request<Incoming>) -> Self::Future {
        Box::pin(exchange(self.peer.clone(), self.handler.clone(), request))
    }
}

async fn exchange(
    peer: Arc<Peer>,
    handler: impl Handler,
    request: Request<Incoming>,
) -> Result<Response<Outgoing>, Infallible> {
    let (version, is_head) = (request.version(), request.method() == Method::HEAD);
    let stream = (version == Version::HTTP_2).then(|| Arc::new(OpenStream::new(&peer)));
    peer.is_http10
        .store(version == Version::HTTP_10, Ordering::Relaxed);
    let mut responding = None;
    let mut request = request.map(|body| {
        if body.is_end_stream() {
            return Body::default();
        }
        let (upload, response) = Upload::new(body, peer.settings.client_timeout, stream.clone());
        responding = Some(response);
        upload.boxed_unsync()
    });
    let log = peer.settings.access_log.as_ref();
    let mut entry = log.map(|log| log.begin(peer.address, &request));
    let checked = match peer.rejection {
        Some(rejection) => Err(rejection),
        None => head::normalise(&mut request, &peer.forwarded),
    };
    let mut response = match checked {
        Ok(()) => {
            let interim = match version {
                Version::HTTP_11 => Some(peer.interims.begin().await),
                _ => None,
            };
            let (mut head, body) = request.into_parts();
            let mut response = handler.handle(&mut head, body, interim).await;
            if version == Version::HTTP_11 {
                peer.interims.finish().await;
            }
            hide_in_head(response.headers_mut());
            if response.status() != StatusCode::SWITCHING_PROTOCOLS {
                remove_hops(response.headers_mut());
            }
            response
        }
        Err(rejection) => {
            let mut response = rejection.response(is_grpc(request.headers()));
            // What follows such a request on the connection may not be HTTP.
            if version != Version::HTTP_2 {
                let close = HeaderValue::from_static("close");
                response.headers_mut().insert(CONNECTION, close);
            }
            response
        }
    };
    // The program's version says nothing about this connection. Hyper downgrades for HTTP/1.0 clients.
    *response.version_mut() = Version::HTTP_11;
    // Hyper's HTTP/2 server would send the body of an error response.
    if is_head {
        let body = std::mem::take(response.body_mut());
        if let Some(length @ 1..) = body.size_hint().exact() {
            let header = response.headers_mut().entry(CONTENT_LENGTH);
            header.or_insert(length.into());
        }
    }
    if let Some(entry) = &mut entry {
        entry.responds(&response);
    }
    Ok(response.map(|body| Outgoing {
        body,
        entry,
        rest: Bytes::new(),
        error: None,
        stream,
        _responding: responding,
    }))
}

/// The body of a response. The exchange ends when it is dropped.
pub(super) struct Outgoing {
    body: Body,
    entry: Option<Box<Entry>>,
    /// What is left of a frame that is sent in pieces.
    rest: Bytes,
    /// The failure of the body, until it is returned to hyper.
    error: Option<BoxError>,
    stream: Option<Arc<OpenStream>>,
    _responding: Option<Responding>,
}

impl Outgoing {
    fn poll_piece(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if self.rest.is_empty() {
            set_waiting(None);
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) if frame.is_data() => {
                    self.rest = frame.into_data().unwrap_or_default()
                }
                other => return Poll::Ready(other),
            }
        }
        set_waiting(Some(self.rest.len()));
        let piece = self.rest.split_to(self.rest.len().min(PIECE_BYTES));
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }
}

impl hyper::body::Body for Outgoing {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if let Some(error) = self.error.take() {
            return Poll::Ready(Some(Err(error)));
        }
        let mut frame = ready!(match self.stream {
            Some(_) => self.poll_piece(cx),
            None => Pin::new(&mut self.body).poll_frame(cx),
        });
        if let Some(Ok(frame)) = &mut frame
            && let Some(trailers) = frame.trailers_mut()
        {
            hide_in_trailers(trailers);
        }
        let is_last = self.entry.is_some() && self.is_end_stream();
        if let Some(entry) = &mut self.entry {
            entry.sends(frame.as_ref(), is_last);
        }
        // At an error hyper discards its buffer, which may still hold the head. It flushes when the body is pending.
        if let Some(Err(error)) = frame {
            self.error = Some(error);
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.error.is_none() && self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        match self.rest.is_empty() {
            true => self.body.size_hint(),
            false => SizeHint::default(),
        }
    }
}
