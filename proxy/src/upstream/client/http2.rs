//! HTTP/2 connections to the program, which the requests of all clients share.
//!
//! A connection's window has room for the windows of all its streams, so a stream that is not read stalls no other. The
//! program's windows are not ours to choose, so new requests avoid a connection on which an upload is blocked. Only
//! some connections may stay blocked, so that others remain for new requests.
//!
//! This uses h2 without hyper, which offers neither interim responses nor control over the budget for small frames.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use funk::internal::lock;
use funk_http::internal::proxy::Interim;
use funk_http::{Body, BoxError};
use futures_util::FutureExt;
use h2::client::{Builder, ResponseFuture, SendRequest};
use h2::{Ping, Reason, RecvStream, SendStream};
use http::header::HOST;
use http::uri::{Authority, PathAndQuery};
use http::{Request, Response, StatusCode, Uri, Version};
use http_body_util::BodyExt;
use hyper::body::{Body as _, Frame};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::{AbortHandle, JoinHandle};

use super::{Client, Extras, Protocol, SendError, in_time};
use crate::files::FilePermit;
use crate::headers::RequestFilter;
use crate::transport::{MAX_HEAD_BYTES, SEND_BUFFER_BYTES, Stream};

/// Most streams on one connection, unless the program allows fewer.
const MAX_STREAMS: u32 = 256;
/// Most connections. Further requests are rejected.
const MAX_CONNECTIONS: usize = 1_024;
/// Most connections that stalled uploads may occupy; at most a quarter of the files. Uploads that stall on others are cancelled.
const MAX_STALLED_CONNECTIONS: usize = 768;
/// An upload has stalled when it has waited this long for the program's window.
const STALL_TIME: Duration = Duration::from_secs(1);
/// Bytes of one response that may wait for its client.
const STREAM_WINDOW_BYTES: u32 = 128 << 10;
/// The beginning of an upload is queued without waiting for the window, which a new stream does not have yet.
const EAGER_BYTES: usize = 16 << 10;
/// How long a connection without streams stays open.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns when the program has sent its settings. The task ends with the connection.
pub(super) async fn handshake(
    stream: Box<dyn Stream>,
    permit: Option<FilePermit>,
) -> io::Result<(SendRequest<Bytes>, JoinHandle<()>)> {
    let failed = |error| io::Error::other(format!("the HTTP/2 handshake failed: {error}"));
    let mut builder = Builder::new();
    builder
        .enable_push(false)
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(MAX_STREAMS * STREAM_WINDOW_BYTES)
        .max_send_buffer_size(SEND_BUFFER_BYTES)
        .max_header_list_size(MAX_HEAD_BYTES)
        // These defences against hostile peers close the whole connection. Clients could trigger them, by not reading many small
        // messages or by cancelling many calls. The windows still bound the memory.
        .data_frame_budget(usize::MAX)
        .max_local_error_reset_streams(None);
    let (sender, mut connection) = builder.handshake(stream).await.map_err(failed)?;
    // The settings are the program's first frame, so they precede the pong.
    let mut pings = connection.ping_pong().expect("it is taken once");
    tokio::select! {
        pong = pings.ping(Ping::opaque()) => {
            pong.map_err(failed)?;
        }
        closed = &mut connection => {
            closed.map_err(failed)?;
            return Err(io::Error::other("the HTTP/2 handshake failed: the connection was closed"));
        }
    }
    let task = tokio::spawn(async move {
        // Errors reach the streams.
        let _ = connection.await;
        drop(permit);
    });
    Ok((sender, task))
}

/// What the streams of a connection share.
#[derive(Default)]
pub(super) struct Streams {
    /// Each upload holds a clone while it waits for the program's window.
    blocked: Arc<()>,
    /// The pool's permits for stalled connections. `None` for the connection of a hook.
    stall_permits: Option<Arc<Semaphore>>,
    /// The permit that the stalled uploads of this connection share.
    stall_permit: Mutex<Weak<OwnedSemaphorePermit>>,
}

impl Streams {
    /// Marks the connection as blocked until this is dropped. Completes if the upload stalls, and too many connections have.
    async fn block(&self) {
        let _blocked = self.blocked.clone();
        tokio::time::sleep(STALL_TIME).await;
        let permit = self
            .stall_permits
            .as_ref()
            .map(|permits| self.share_permit(permits));
        if !matches!(permit, Some(None)) {
            std::future::pending::<()>().await;
        }
    }

    fn share_permit(&self, permits: &Arc<Semaphore>) -> Option<Arc<OwnedSemaphorePermit>> {
        let mut shared = lock(&self.stall_permit);
        let acquire = || permits.clone().try_acquire_owned().ok().map(Arc::new);
        let permit = shared.upgrade().or_else(acquire)?;
        *shared = Arc::downgrade(&permit);
        Some(permit)
    }
}

struct Connection {
    sender: SendRequest<Bytes>,
    /// Each stream holds a clone.
    streams: Arc<Streams>,
    used_at: Instant,
}

impl Connection {
    fn open_streams(&self) -> usize {
        Arc::strong_count(&self.streams) - 1
    }

    /// False once the connection has failed, or the program has announced that it closes it.
    fn is_usable(&self) -> bool {
        !matches!(self.sender.clone().ready().now_or_never(), Some(Err(_)))
    }

    fn reserve(&mut self) -> Option<Slot> {
        let limit = self.sender.current_max_send_streams();
        let has_room = self.open_streams() < limit.min(MAX_STREAMS as usize);
        (has_room && Arc::strong_count(&self.streams.blocked) == 1).then(|| {
            self.used_at = Instant::now();
            (self.sender.clone(), self.streams.clone())
        })
    }
}

/// The right to open one stream.
type Slot = (SendRequest<Bytes>, Arc<Streams>);

pub(super) struct Pool {
    connections: Mutex<Vec<Connection>>,
    /// Held while a connection is opened, so that a burst of requests shares it.
    connecting: tokio::sync::Mutex<()>,
    stall_permits: Arc<Semaphore>,
}

impl Pool {
    /// `files` is the budget for all connections.
    pub(super) fn new(files: usize) -> Self {
        Self {
            connections: Mutex::default(),
            connecting: tokio::sync::Mutex::default(),
            stall_permits: Arc::new(Semaphore::new(MAX_STALLED_CONNECTIONS.min(files / 4))),
        }
    }

    fn connections(&self) -> MutexGuard<'_, Vec<Connection>> {
        let connections = self.connections.lock();
        connections.unwrap_or_else(PoisonError::into_inner)
    }

    /// Closes the connections that are idle or unusable. Their open streams continue.
    pub(super) fn sweep(&self) {
        self.connections().retain(|connection| {
            let is_needed =
                connection.open_streams() > 0 || connection.used_at.elapsed() < IDLE_TIMEOUT;
            is_needed && connection.is_usable()
        });
    }

    fn reserve(&self) -> Option<Slot> {
        self.connections().iter_mut().find_map(|connection| {
            let slot = connection.reserve()?;
            connection.is_usable().then_some(slot)
        })
    }

    async fn connect(&self, client: &Client) -> Result<Slot, SendError> {
        let _connecting = self.connecting.lock().await;
        if let Some(slot) = self.reserve() {
            return Ok(slot);
        }
        self.sweep();
        if self.connections().len() >= MAX_CONNECTIONS {
            return Err(SendError::Overloaded);
        }
        let (stream, permit) = client.dial(Protocol::Http2).await?;
        let connected = handshake(stream, Some(permit)).await;
        let mut connection = Connection {
            sender: connected.map_err(SendError::Connect)?.0,
            streams: Arc::new(Streams {
                stall_permits: Some(self.stall_permits.clone()),
                ..Streams::default()
            }),
            used_at: Instant::now(),
        };
        let slot = connection.reserve();
        let slot =
            slot.ok_or_else(|| SendError::NotSent("it accepts no HTTP/2 streams".to_owned()))?;
        self.connections().push(connection);
        Ok(slot)
    }

    pub(super) async fn send(
        &self,
        client: &Client,
        request: Request<Body>,
        extras: Extras<'_>,
    ) -> Result<Response<Body>, SendError> {
        let slot = match self.reserve() {
            Some(slot) => slot,
            // The timeout includes the wait for other requests that connect.
            None => in_time(self.connect(client).map(Ok))
                .await
                .map_err(SendError::Connect)??,
        };
        extras.check_shard()?;
        send(client, slot, request).await
    }
}

pub(super) async fn send(
    client: &Client,
    (mut sender, slot): Slot,
    request: Request<Body>,
) -> Result<Response<Body>, SendError> {
    let (mut head, body) = request.into_parts();
    let address = &client.dialer.address;
    let host = head.headers.remove(HOST);
    let authority = host.and_then(|host| Authority::try_from(host.as_bytes()).ok());
    let target = head.uri.path_and_query().cloned();
    let uri = Uri::builder()
        .scheme(address.scheme.clone())
        .authority(authority.unwrap_or_else(|| address.authority.clone()))
        .path_and_query(target.unwrap_or_else(|| PathAndQuery::from_static("/")));
    head.uri = uri.build().expect("all parts are there");
    head.version = Version::HTTP_2;
    let interim = head.extensions.remove::<Interim>();
    // They may hold the shard, and h2 has no use for them.
    head.extensions.clear();
    let is_empty = body.is_end_stream();
    let sent = sender.send_request(Request::from_parts(head, ()), is_empty);
    let (mut response, stream) = sent.map_err(|error| SendError::NotSent(error.to_string()))?;
    let mut upload = Upload(None);
    if !is_empty {
        let mut sending = Box::pin(send_body(body, client.filter.clone(), stream, slot.clone()));
        if (&mut sending).now_or_never().is_none() {
            upload.0 = Some(tokio::spawn(sending).abort_handle());
        }
    }
    let response = poll_fn(|cx| poll_response(&mut response, interim.as_ref(), cx)).await;
    Ok(response.map_err(classify)?.map(|stream| {
        let download = Download {
            stream,
            upload,
            _slot: slot,
        };
        download.boxed_unsync()
    }))
}

fn poll_response(
    response: &mut ResponseFuture,
    interim: Option<&Interim>,
    cx: &mut Context<'_>,
) -> Poll<Result<Response<RecvStream>, h2::Error>> {
    while let Some(Interim(interim)) = interim
        && let Some(informational) = ready!(response.poll_informational(cx)).transpose()?
    {
        if informational.status() != StatusCode::CONTINUE {
            interim(informational);
        }
    }
    response.poll_unpin(cx)
}

fn classify(error: h2::Error) -> SendError {
    // A stream fails with the program's GOAWAY only if that excludes it (RFC 9113, 8.7).
    if error.is_remote() && (error.is_go_away() || error.reason() == Some(Reason::REFUSED_STREAM)) {
        SendError::NotSent(error.to_string())
    } else if !error.is_remote() && error.reason() == Some(Reason::CANCEL) {
        SendError::Upload
    } else if !error.is_remote()
        && error.is_reset()
        && error.reason() == Some(Reason::ENHANCE_YOUR_CALM)
    {
        SendError::Lost(
            "it has stopped reading too many uploads, so this one was cancelled".to_owned(),
        )
    } else {
        SendError::Lost(error.to_string())
    }
}

/// Errors of the stream reach the response too, so they only end this.
async fn send_body(
    mut body: Body,
    filter: Arc<RequestFilter>,
    mut stream: SendStream<Bytes>,
    slot: Arc<Streams>,
) -> Option<()> {
    let mut sent_bytes = 0_usize;
    loop {
        let next = poll_fn(|cx| match stream.poll_reset(cx) {
            Poll::Ready(_) => Poll::Ready(None),
            Poll::Pending => Pin::new(&mut body).poll_frame(cx).map(Some),
        });
        let data = match next.await?.map(|frame| frame.map(Frame::into_data)) {
            Some(Ok(Ok(data))) => data,
            Some(Ok(Err(frame))) => {
                let mut trailers = frame.into_trailers().ok()?;
                filter.apply_to_trailers(&mut trailers);
                return stream.send_trailers(trailers).ok();
            }
            None => return stream.send_data(Bytes::new(), true).ok(),
            Some(Err(_)) => {
                stream.send_reset(Reason::CANCEL);
                return None;
            }
        };
        if body.is_end_stream() {
            return stream.send_data(data, true).ok();
        }
        if data.is_empty() {
            continue;
        }
        if sent_bytes >= EAGER_BYTES {
            // Capacity is reserved only with data in hand, so that idle streams hold none of the connection's window.
            stream.reserve_capacity(1);
            while stream.capacity() == 0 {
                tokio::select! {
                    biased;
                    capacity = poll_fn(|cx| stream.poll_capacity(cx)) => capacity?.ok()?,
                    () = slot.block() => {
                        stream.send_reset(Reason::ENHANCE_YOUR_CALM);
                        return None;
                    }
                };
            }
        }
        sent_bytes = sent_bytes.saturating_add(data.len());
        stream.send_data(data, false).ok()?;
    }
}

/// Stops the task that sends a request's body when it is dropped. Without its two halves the stream is reset.
struct Upload(Option<AbortHandle>);

impl Drop for Upload {
    fn drop(&mut self) {
        self.0.iter().for_each(AbortHandle::abort);
    }
}

/// The body of a response.
struct Download {
    stream: RecvStream,
    upload: Upload,
    _slot: Arc<Streams>,
}

impl Drop for Download {
    fn drop(&mut self) {
        // After a complete response the program decides whether it reads the rest of the request.
        if self.stream.is_end_stream() {
            self.upload.0 = None;
        }
    }
}

impl hyper::body::Body for Download {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if let Some(data) = ready!(self.stream.poll_data(cx)).transpose()? {
            self.stream.flow_control().release_capacity(data.len())?;
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }
        let trailers = ready!(self.stream.poll_trailers(cx))?;
        Poll::Ready(trailers.map(|trailers| Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.stream.is_end_stream()
    }
}
