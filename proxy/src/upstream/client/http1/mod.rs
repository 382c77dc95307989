//! HTTP/1 connections to the program.
//!
//! A connection has no task: the request that uses it polls it. That saves two wake-ups for each request, a small body is there
//! together with its head, and a cancelled request closes its connection at once.

mod connection;
mod head;
mod socket;
#[cfg(test)]
mod tests;

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use funk::internal::lock;
use funk_http::internal::identity::Buffering;
use funk_http::internal::proxy::remove_hops;
use funk_http::{Body, BoxError};
use futures_util::FutureExt;
use http::header::UPGRADE;
use http::request::Parts;
use http::{Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::{Body as _, Frame, SizeHint};
use hyper::upgrade::OnUpgrade;

use super::{Client, Extras, Protocol, SendError};
use crate::upstream::extensions::StateLifetime;
pub(super) use connection::Connection;

/// The idle connections, with the time until which each may be reused. The last one is taken first, so that spare ones expire.
pub(super) struct Pool {
    idle: Mutex<Vec<(Box<Connection>, Instant)>>,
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

    fn idle(&self) -> MutexGuard<'_, Vec<(Box<Connection>, Instant)>> {
        lock(&self.idle)
    }

    fn take(&self) -> Option<Box<Connection>> {
        let now = Instant::now();
        loop {
            let (mut connection, until) = self.idle().pop()?;
            if now < until && connection.check().is_ok() {
                return Some(connection);
            }
        }
    }

    fn keep(&self, connection: Box<Connection>) {
        let announced = connection
            .keep_alive
            .map_or(Duration::MAX, |timeout| timeout / 2);
        let keep_alive = self.keep_alive.min(announced);
        if connection.stays_open() && !keep_alive.is_zero() {
            self.idle().push((connection, Instant::now() + keep_alive));
        }
    }

    /// Closes the connections that have expired, or that the program has closed.
    pub(super) fn sweep(&self) {
        let now = Instant::now();
        let is_useless = |(connection, until): &mut (Box<Connection>, Instant)| {
            *until <= now || connection.check().is_err()
        };
        // They are closed after the lock is released.
        let _useless: Vec<_> = self.idle().extract_if(.., is_useless).collect();
    }

    pub(super) async fn send(
        self: &Arc<Self>,
        client: &Client,
        head: &mut Parts,
        body: Body,
        extras: Extras<'_>,
    ) -> Result<Response<Body>, SendError> {
        let mut connection = match self.take() {
            Some(connection) => connection,
            None => Box::pin(connect(client)).await?,
        };
        let mut response = connection
            .send(client.authority(), head, body, extras)
            .await?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            if !head.headers.contains_key(UPGRADE) {
                let reason = "it switched protocols without an offer";
                return Err(SendError::Lost(reason.to_owned()));
            }
            let state = head.extensions.remove::<StateLifetime>();
            if let Some(upgrade) = head.extensions.remove::<OnUpgrade>() {
                let program = hyper::upgrade::on(&mut response);
                tokio::spawn(async move {
                    connection.splice(upgrade, program).await;
                    drop(state);
                });
            }
            return Ok(response.map(|()| Body::default()));
        }
        remove_hops(response.headers_mut());
        if connection.is_end_stream() {
            self.keep(connection);
            return Ok(response.map(|()| Body::default()));
        }
        let download = Download {
            connection: Some(connection),
            pool: self.clone(),
        };
        // While the client has no head yet, it can still get an error response.
        let mut body = Buffering::new(download.boxed_unsync());
        body.fill().now_or_never();
        if body.has_failed() {
            let reason = "the body of its response is malformed or incomplete";
            return Err(SendError::Lost(reason.to_owned()));
        }
        Ok(response.map(|()| body.boxed_unsync()))
    }
}

async fn connect(client: &Client) -> Result<Box<Connection>, SendError> {
    let (stream, permit) = client.dial(Protocol::Http1).await?;
    let opened = Connection::open(stream, Some(permit)).await;
    let mut connection = opened.map_err(SendError::Connect)?;
    connection.check()?;
    Ok(connection)
}

/// The body of a response. At its end the connection returns to the pool.
struct Download {
    /// `None` after the end or an error.
    connection: Option<Box<Connection>>,
    pool: Arc<Pool>,
}

impl hyper::body::Body for Download {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let Some(connection) = &mut self.connection else {
            return Poll::Ready(None);
        };
        let frame = ready!(Pin::new(connection).poll_frame(cx));
        if matches!(frame, Some(Err(_))) {
            self.connection = None;
        } else if let Some(connection) = self.connection.take_if(|open| open.is_end_stream()) {
            self.pool.keep(connection);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.connection.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        let connection = self.connection.as_ref();
        connection.map_or(SizeHint::with_exact(0), |connection| connection.size_hint())
    }
}
