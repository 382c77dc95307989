//! One HTTP/1 connection to the program, with hyper's client.

use std::error::Error as _;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use funk::transport::BoxFuture;
use funk_http::{Body, BoxError};
use futures_util::FutureExt;
use http::Response;
use http::request::Parts;
use http_body_util::BodyExt;
use hyper::body::{Body as _, Frame, Incoming, SizeHint};
use hyper::client::conn::http1::{Builder, SendRequest};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::AsyncWriteExt;
use tokio::task::JoinHandle;
use tokio::task::coop::unconstrained;

use super::head;
use super::socket::Socket;
use crate::files::FilePermit;
use crate::transport::{MAX_HEAD_BYTES, MAX_HEADER_LINES, Stream, describe};
use crate::upstream::client::{Extras, SendError};

/// A connection. As a body it is that of the current response.
pub(crate) struct Connection {
    sender: SendRequest<Body>,
    /// Reads and writes. `None` when it has completed, or runs as the `uploader`.
    driver: Option<BoxFuture<'static, ()>>,
    /// Continues an upload that has outlasted the head of its response.
    uploader: Option<JoinHandle<()>>,
    /// The body of a request holds a clone until hyper has taken all of it.
    uploads: Arc<()>,
    is_flushed: Arc<AtomicBool>,
    /// `None` after its end.
    body: Option<Incoming>,
    /// Whether the last request has a response that allows another.
    stays_open: bool,
    /// For how long the program says that it keeps an idle connection. Zero if it may be about to close it.
    pub(super) keep_alive: Option<Duration>,
}

impl Connection {
    pub(crate) async fn open(
        stream: Box<dyn Stream>,
        permit: Option<FilePermit>,
    ) -> io::Result<Box<Self>> {
        let socket = Socket::new(stream, permit);
        let is_flushed = socket.is_flushed.clone();
        let (sender, driver) = Builder::new()
            .max_headers(MAX_HEADER_LINES)
            .max_header_size(MAX_HEAD_BYTES as usize)
            // A gateway repairs these (RFC 9112, 5.1 and 5.2).
            .allow_spaces_after_header_name_in_responses(true)
            .allow_obsolete_multiline_headers_in_responses(true)
            .handshake(TokioIo::new(socket))
            .await
            .map_err(io::Error::other)?;
        Ok(Box::new(Self {
            sender,
            // Its errors reach the request or the body of the response.
            driver: Some(Box::pin(driver.with_upgrades().map(drop))),
            uploader: None,
            uploads: Arc::default(),
            is_flushed,
            body: None,
            stays_open: true,
            keep_alive: None,
        }))
    }

    fn drive(&mut self, cx: &mut Context<'_>) {
        self.driver
            .take_if(|driver| driver.poll_unpin(cx).is_ready());
    }

    /// Whether the last exchange is complete and allows another. The program may have closed the connection all the same.
    pub(crate) fn stays_open(&self) -> bool {
        self.stays_open && self.uploader.is_none() && self.body.is_none()
    }

    /// Ready when an idle connection cannot be used any more. Bytes that no request has asked for count as its end.
    pub(crate) fn poll_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.drive(cx);
        match self.stays_open() && self.driver.is_some() {
            true => Poll::Pending,
            false => Poll::Ready(()),
        }
    }

    /// Fails if the connection is known to be closed. It must precede each request.
    pub(crate) fn check(&mut self) -> Result<(), SendError> {
        let closed = unconstrained(poll_fn(|cx| self.poll_closed(cx))).now_or_never();
        match closed.is_none() && self.sender.is_ready() {
            true => Ok(()),
            false => Err(SendError::NotSent("it closed the connection".to_owned())),
        }
    }

    /// Sends a request, and returns the head of its final response. `host` is for a request that names none.
    pub(crate) async fn send(
        &mut self,
        host: &str,
        request: &Parts,
        body: Body,
        extras: Extras<'_>,
    ) -> Result<Response<()>, SendError> {
        self.stays_open = false;
        let mut request = extras.request(request, self.track(body));
        head::prepare(&mut request, host, extras.interim);
        extras.check_shard()?;
        // Only the driver completes it, so it needs no waker, provided that tokio's budget never makes it yield.
        let mut sent = pin!(unconstrained(self.sender.try_send_request(request)));
        let mut is_woken = false;
        let sent = poll_fn(|cx| {
            let no_waker = &mut Context::from_waker(Waker::noop());
            // The response has usually arrived then. A driver that had this task's waker would wake it once more when the body is read.
            if std::mem::replace(&mut is_woken, true) {
                self.drive(no_waker);
                if let Poll::Ready(response) = sent.poll_unpin(no_waker) {
                    return Poll::Ready(response);
                }
            }
            self.drive(cx);
            sent.poll_unpin(no_waker)
        });
        let mut response = sent.await.map_err(|mut error| {
            let (unsent, error) = (error.take_message(), error.into_error());
            let is_upload = error.source().is_some_and(|cause| cause.is::<SendError>());
            match unsent {
                Some(_) => SendError::NotSent(describe(&error)),
                None if is_upload || error.is_body_write_aborted() => SendError::Upload,
                None => SendError::Lost(describe(&error)),
            }
        })?;
        let stays_open = head::stays_open(&response);
        head::repair(&mut response)?;
        self.stays_open = stays_open;
        self.keep_alive = match head::may_close(&response) {
            true => Some(Duration::ZERO),
            false => head::keep_alive(response.headers()),
        };
        // The rest of the upload must proceed whether or not the response is read.
        if Arc::strong_count(&self.uploads) > 1 || !self.is_flushed.load(Ordering::Relaxed) {
            self.uploader = self.driver.take().map(detach);
        }
        Ok(response.map(|body| self.body = Some(body).filter(|body| !body.is_end_stream())))
    }

    /// Counts the body in `uploads`, and marks its errors.
    fn track(&self, body: Body) -> Body {
        if body.is_end_stream() {
            return body;
        }
        let upload = self.uploads.clone();
        let mark = move |_| {
            let _held = &upload;
            BoxError::from(SendError::Upload)
        };
        body.map_err(mark).boxed_unsync()
    }

    /// After a 101: connects the program with the client, until both have closed.
    pub(super) async fn splice(mut self: Box<Self>, client: OnUpgrade, program: OnUpgrade) {
        if let Some(driver) = self.driver.take() {
            driver.await;
        }
        let Ok((client, program)) = tokio::try_join!(client, program) else {
            return;
        };
        let program = program
            .downcast::<TokioIo<Socket>>()
            .expect("`open` chose this type");
        let (mut stream, _permit) = program.io.into_inner().into_parts();
        let (mut client, mut early) = (TokioIo::new(client), program.read_buf);
        // Errors of the upgraded protocol do not concern the proxy.
        if client.write_all_buf(&mut early).await.is_ok() && client.flush().await.is_ok() {
            drop((early, self));
            let _ = tokio::io::copy_bidirectional(&mut client, &mut stream).await;
        }
    }

    fn poll_body(&mut self, cx: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let body = self.body.as_mut();
        body.map_or(Poll::Ready(None), |body| Pin::new(body).poll_frame(cx))
    }
}

/// Runs a driver until its exchange is complete and its sender is dropped.
fn detach(mut driver: BoxFuture<'static, ()>) -> JoinHandle<()> {
    // Hyper watches its sender only in a poll that begins with an empty write buffer, and schedules none after the last write.
    tokio::spawn(poll_fn(move |cx| match driver.poll_unpin(cx) {
        Poll::Pending => driver.poll_unpin(cx),
        done => done,
    }))
}

/// Cancels the upload, unless the program has responded completely and still wants it.
impl Drop for Connection {
    fn drop(&mut self) {
        if let Some(uploader) = &self.uploader
            && !(self.stays_open && self.body.is_none())
        {
            uploader.abort();
        }
    }
}

impl hyper::body::Body for Connection {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let mut polled = self.poll_body(cx);
        if polled.is_pending() {
            self.drive(cx);
            polled = self.poll_body(cx);
        }
        let frame = ready!(polled).transpose()?;
        let is_last = frame.as_ref().is_none_or(Frame::is_trailers);
        self.body.take_if(|body| is_last || body.is_end_stream());
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        self.body
            .as_ref()
            .map_or(SizeHint::with_exact(0), Incoming::size_hint)
    }
}
