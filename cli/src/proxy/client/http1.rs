//! HTTP/1 connections to the program.
//!
//! A connection has no task: the request that uses it polls it. That saves two wake-ups for each request, a small body is there
//! together with its head, and a cancelled request closes its connection at once.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use funk_http::proxy::{Interim, remove_hops};
use funk_http::{Body, BoxError};
use futures_util::FutureExt;
use futures_util::task::AtomicWaker;
use http::header::{CONNECTION, CONTENT_LENGTH, HOST, TE, TRANSFER_ENCODING, UPGRADE};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Version};
use http_body_util::BodyExt;
use hyper::body::{Body as _, Frame, Incoming, SizeHint};
use hyper::client::conn::http1::{Builder, SendRequest};
use hyper_util::rt::TokioIo;
use tokio::task::coop::unconstrained;

use super::{Client, Protocol, SendError};
use crate::proxy::files::FilePermit;
use crate::proxy::front::has_transfer_coding;
use crate::proxy::state::StateLifetime;
use crate::proxy::transport::{MAX_HEAD_BYTES, MAX_HEADER_LINES, Stream, describe};

/// Reads and writes a connection until it closes or is upgraded.
pub(super) type Driver = Pin<Box<dyn Future<Output = ()> + Send>>;

pub(super) async fn handshake(
    stream: Box<dyn Stream>,
) -> hyper::Result<(SendRequest<Body>, Driver)> {
    let mut builder = Builder::new();
    builder
        .max_headers(MAX_HEADER_LINES)
        .max_header_size(MAX_HEAD_BYTES as usize);
    // A gateway repairs these (RFC 9112, 5.1 and 5.2).
    builder.allow_spaces_after_header_name_in_responses(true);
    builder.allow_obsolete_multiline_headers_in_responses(true);
    let (sender, connection) = builder.handshake(TokioIo::new(stream)).await?;
    // Errors reach the request or the body of its response.
    Ok((sender, Box::pin(connection.with_upgrades().map(drop))))
}

/// Wakes the request that uses a connection. The connection would keep a request's own waker, and wake it again for the next one.
#[derive(Default)]
struct User(AtomicWaker);

impl Wake for User {
    fn wake(self: Arc<Self>) {
        self.0.wake();
    }
}

struct Connection {
    sender: SendRequest<Body>,
    /// `None` when the connection has ended.
    driver: Option<Driver>,
    user: Arc<User>,
    /// Each request body holds a clone until it has been sent.
    uploads: Arc<()>,
    permit: FilePermit,
}

impl Connection {
    fn drive(&mut self, cx: &mut Context<'_>) {
        self.user.0.register(cx.waker());
        let waker = Waker::from(self.user.clone());
        let (driver, cx) = (self.driver.as_mut(), &mut Context::from_waker(&waker));
        if driver.is_some_and(|driver| driver.as_mut().poll(cx).is_ready()) {
            self.driver = None;
        }
    }

    /// Runs the connection in a task until `work` and the connection have ended. It is not reused.
    fn detach(self, work: impl Future<Output = ()> + Send + 'static) {
        let Self { driver, permit, .. } = self;
        tokio::spawn(async move {
            if let Some(driver) = driver {
                driver.await;
            }
            work.await;
            drop(permit);
        });
    }
}

/// The idle connections, with the time until which each may be reused. The last one is taken first, so that spare ones expire.
pub(super) struct Pool {
    idle: Mutex<Vec<(Connection, Instant)>>,
    /// `--upstream-keep-alive`.
    keep_alive: Duration,
}

impl Pool {
    pub(super) fn new(keep_alive: Duration) -> Self {
        Self {
            idle: Mutex::default(),
            keep_alive,
        }
    }

    fn idle(&self) -> MutexGuard<'_, Vec<(Connection, Instant)>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take(&self) -> Option<Connection> {
        let now = Instant::now();
        loop {
            let (connection, until) = self.idle().pop()?;
            if now < until {
                return Some(connection);
            }
        }
    }

    /// Closes the connections that have expired, or that the program has closed.
    pub(super) fn sweep(&self) {
        let (now, mut cx) = (Instant::now(), Context::from_waker(Waker::noop()));
        let is_useless = |(connection, until): &mut (Connection, Instant)| {
            connection.drive(&mut cx);
            *until <= now || connection.driver.is_none()
        };
        // They are closed after the lock is released.
        let _useless: Vec<_> = self.idle().extract_if(.., is_useless).collect();
    }

    pub(super) async fn send(
        self: &Arc<Self>,
        client: &Client,
        mut request: Request<Body>,
    ) -> Result<Response<Body>, SendError> {
        let is_upgrade = request.headers().contains_key(UPGRADE);
        let upgrade = is_upgrade.then(|| hyper::upgrade::on(&mut request));
        let state = request.extensions_mut().remove::<StateLifetime>();
        prepare(&mut request, client);
        let (connection, mut response) = self.exchange(client, request).await?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            let unasked = || SendError::Lost("it switched protocols without an offer".to_owned());
            let (outer, inner) = (
                upgrade.ok_or_else(unasked)?,
                hyper::upgrade::on(&mut response),
            );
            connection.detach(funk_http::splice(outer, inner).map(|()| drop(state)));
            return Ok(response.map(|_| Body::default()));
        }
        let headers = response.headers_mut();
        if has_transfer_coding(headers) {
            return Err(SendError::Lost(
                "its response has a transfer coding besides chunked".to_owned(),
            ));
        }
        // The chunks determine the length (RFC 9112, 6.3).
        if headers.contains_key(TRANSFER_ENCODING) {
            headers.remove(CONTENT_LENGTH);
        }
        let announced = announced_keep_alive(headers);
        let keep_alive =
            announced.map_or(self.keep_alive, |timeout| self.keep_alive.min(timeout / 2));
        remove_hops(headers);
        // An upload that outlasts the head of its response must proceed whether or not that response is read.
        let connection = if Arc::strong_count(&connection.uploads) > 1 {
            connection.detach(async {});
            None
        } else {
            Some(connection)
        };
        Ok(response.map(|body| {
            let mut download = Download {
                body,
                connection,
                pool: self.clone(),
                keep_alive,
            };
            if download.body.is_end_stream() {
                download.release();
            }
            download.boxed_unsync()
        }))
    }

    async fn exchange(
        &self,
        client: &Client,
        mut request: Request<Body>,
    ) -> Result<(Connection, Response<Incoming>), SendError> {
        loop {
            let (mut connection, is_new) = match self.take() {
                Some(connection) => (connection, false),
                None => (Box::pin(connect(client)).await?, true),
            };
            if !request.is_end_stream() {
                let upload = connection.uploads.clone();
                request = request.map(|body| {
                    let hold = move |error| {
                        let _held = &upload;
                        error
                    };
                    body.map_err(hold).boxed_unsync()
                });
            }
            let sent = {
                // Only the connection completes it, so it needs no waker, provided that tokio's budget never makes it yield.
                let mut sent = pin!(unconstrained(connection.sender.try_send_request(request)));
                poll_fn(|cx| {
                    connection.drive(cx);
                    sent.as_mut().poll(&mut Context::from_waker(Waker::noop()))
                })
                .await
            };
            let mut error = match sent {
                Ok(response) => return Ok((connection, response)),
                Err(error) => error,
            };
            // Hyper returns the request if it saw the connection close before it wrote anything.
            let (unsent, error) = (error.take_message(), error.into_error());
            request = match unsent {
                Some(request) if !is_new => request,
                Some(_) => return Err(SendError::NotSent(describe(&error))),
                None if is_upload_error(&error) => return Err(SendError::Upload),
                None => return Err(SendError::Lost(describe(&error))),
            };
        }
    }
}

/// Hyper blames its user for an error of the request's body, which it gives as the source.
fn is_upload_error(error: &hyper::Error) -> bool {
    let source = std::error::Error::source(error);
    error.is_user() && source.is_some_and(|source| !source.is::<std::io::Error>())
}

async fn connect(client: &Client) -> Result<Connection, SendError> {
    let (stream, permit) = client.dial(Protocol::Http1).await?;
    let connected = handshake(stream).await;
    let (sender, driver) = connected.map_err(|error| SendError::NotSent(describe(&error)))?;
    Ok(Connection {
        sender,
        driver: Some(driver),
        user: Arc::default(),
        uploads: Arc::default(),
        permit,
    })
}

/// Adds what HTTP/1.1 needs, whichever version the client used.
pub(super) fn prepare(request: &mut Request<Body>, client: &Client) {
    *request.version_mut() = Version::HTTP_11;
    let (is_empty, length) = (request.is_end_stream(), request.size_hint().exact());
    let expects_body = matches!(
        *request.method(),
        Method::POST | Method::PUT | Method::PATCH
    );
    let headers = request.headers_mut();
    headers.entry(HOST).or_insert_with(|| {
        let authority = client.dialer.address.authority.as_str();
        HeaderValue::from_str(authority).expect("an authority is ASCII")
    });
    if !headers.contains_key(CONTENT_LENGTH) {
        if is_empty && expects_body {
            headers.insert(CONTENT_LENGTH, HeaderValue::from_static("0"));
        } else if !is_empty && length.is_none() {
            // Hyper would send no body of unknown length with a GET.
            headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        }
    }
    // With an upgrade `TE` is left out, because some servers compare all of `Connection` with "upgrade".
    if headers.contains_key(UPGRADE) {
        headers.remove(TE);
        headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    } else if headers.contains_key(TE) {
        headers.insert(CONNECTION, HeaderValue::from_static("TE"));
    }
    if let Some(Interim(interim)) = request.extensions_mut().remove() {
        hyper::ext::on_informational(request, move |response| {
            if response.status() != StatusCode::CONTINUE {
                let mut copy = Response::new(());
                *copy.status_mut() = response.status();
                *copy.headers_mut() = response.headers().clone();
                interim(copy);
            }
        });
    }
}

/// The timeout in `Keep-Alive: timeout=5, max=100`.
fn announced_keep_alive(headers: &HeaderMap) -> Option<Duration> {
    let mut parameters = headers.get("keep-alive")?.to_str().ok()?.split(',');
    parameters.find_map(|parameter| {
        let (name, seconds) = parameter.split_once('=')?;
        let seconds = seconds.trim().trim_matches('"').parse().ok()?;
        let is_timeout = name.trim().eq_ignore_ascii_case("timeout");
        is_timeout.then(|| Duration::from_secs(seconds))
    })
}

/// The body of a response. At its end the connection returns to the pool.
struct Download {
    body: Incoming,
    connection: Option<Connection>,
    pool: Arc<Pool>,
    keep_alive: Duration,
}

impl Download {
    fn release(&mut self) {
        let Some(mut connection) = self.connection.take() else {
            return;
        };
        if !connection.sender.is_ready() {
            connection.drive(&mut Context::from_waker(Waker::noop()));
        }
        if connection.sender.is_ready() && !self.keep_alive.is_zero() {
            let until = Instant::now() + self.keep_alive;
            connection.user.0.take();
            self.pool.idle().push((connection, until));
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
        let mut polled = Pin::new(&mut self.body).poll_frame(cx);
        if polled.is_pending()
            && let Some(connection) = &mut self.connection
        {
            connection.drive(cx);
            polled = Pin::new(&mut self.body).poll_frame(cx);
        }
        let frame = ready!(polled);
        match &frame {
            Some(Ok(frame)) if frame.is_data() && !self.body.is_end_stream() => {}
            Some(Err(_)) => self.connection = None,
            _ => self.release(),
        }
        Poll::Ready(frame.map(|frame| frame.map_err(BoxError::from)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
