//! `--client-timeout` for an upload that outlasts its response.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use funk_http::BoxError;
use futures_util::task::AtomicWaker;
use hyper::body::{Frame, Incoming, SizeHint};
use tokio::time::{Sleep, sleep};

use super::exchange::OpenStream;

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
