//! `--client-timeout` for bodies: a response that an HTTP/2 client accepts no more of, and an upload that outlasts its response.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use funk_http::BoxError;
use futures_util::task::AtomicWaker;
use hyper::body::{Frame, Incoming, SizeHint};
use tokio::time::{Instant, Sleep, sleep, sleep_until};

use super::exchange::OpenStream;

tokio::task_local! {
    /// Since when the HTTP/2 stream of this task has had data that waits for the client's window.
    static WAITING_SINCE: Cell<Option<Instant>>;
}

/// Records whether the response of this task has just yielded data. Hyper polls it again once the client has room for that.
pub(super) fn set_waiting(is_waiting: bool) {
    let _ = WAITING_SINCE.try_with(|since| since.set(is_waiting.then(Instant::now)));
}

/// Runs the streams of an HTTP/2 connection. Drops one that has waited this long for the client's window, which resets it.
#[derive(Clone)]
pub(super) struct StreamTasks(pub(super) Duration);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for StreamTasks {
    fn execute(&self, stream: F) {
        let (mut stream, timeout) = (Box::pin(stream), self.0);
        let mut timer: Option<Pin<Box<Sleep>>> = None;
        let limited = poll_fn(move |cx| {
            if stream.as_mut().poll(cx).is_ready() {
                return Poll::Ready(());
            }
            let since = WAITING_SINCE.with(Cell::get);
            let Some(deadline) = since.and_then(|since| since.checked_add(timeout)) else {
                return Poll::Pending;
            };
            let timer = timer.get_or_insert_with(|| Box::pin(sleep_until(deadline)));
            timer.as_mut().reset(deadline);
            timer.as_mut().poll(cx)
        });
        tokio::spawn(WAITING_SINCE.scope(Cell::new(None), limited));
    }
}

#[derive(Default)]
struct Response {
    has_ended: AtomicBool,
    upload: AtomicWaker,
}

/// Starts the timeout of an [`Upload`] when it is dropped.
pub(super) struct Responding(Arc<Response>);

impl Drop for Responding {
    fn drop(&mut self) {
        self.0.has_ended.store(true, Ordering::Release);
        self.0.upload.wake();
    }
}

/// The body of a request. As part of a stream it may be idle for any time, but after the response it fails if the client is silent.
pub(super) struct Upload {
    body: Incoming,
    response: Arc<Response>,
    timeout: Duration,
    silence: Option<Pin<Box<Sleep>>>,
    _stream: Option<Arc<OpenStream>>,
}

impl Upload {
    pub(super) fn new(
        body: Incoming,
        timeout: Duration,
        stream: Option<Arc<OpenStream>>,
    ) -> (Self, Responding) {
        let response = Arc::<Response>::default();
        let upload = Self {
            body,
            response: response.clone(),
            timeout,
            silence: None,
            _stream: stream,
        };
        (upload, Responding(response))
    }
}

impl hyper::body::Body for Upload {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) {
            self.silence = None;
            return Poll::Ready(frame.map(|frame| frame.map_err(BoxError::from)));
        }
        self.response.upload.register(cx.waker());
        if !self.response.has_ended.load(Ordering::Acquire) {
            return Poll::Pending;
        }
        let timeout = self.timeout;
        let silence = self.silence.get_or_insert_with(|| Box::pin(sleep(timeout)));
        ready!(silence.as_mut().poll(cx));
        Poll::Ready(Some(Err("the client sent no more of its request".into())))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
