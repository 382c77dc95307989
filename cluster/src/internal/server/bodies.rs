//! One request and its response, which tell the connection's [`Activity`] whose turn it is.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use axum::BoxError;
use axum::body::{Body, Bytes, HttpBody};
use axum::extract::Request;
use axum::http::{Method, StatusCode, Version};
use axum::response::Response;
use funk_http::internal::proxy::is_grpc;
use funk_http::internal::set_waiting;
use hyper::body::{Frame, Incoming, SizeHint};
use tokio::time::Sleep;
use tower::{Service, ServiceExt};

use super::activity::{Activity, Work};

/// Largest piece of an HTTP/2 response. Progress shows only between pieces, so a slow client needs small ones.
const PIECE_BYTES: usize = 16 << 10;

pub(super) fn exchange<S, B>(
    activity: &Arc<Activity>,
    service: S,
    request: Request<Incoming>,
) -> impl Future<Output = Result<Response<Download<B>>, Infallible>> + use<S, B>
where
    S: Service<Request, Response = Response<B>, Error = Infallible>,
{
    let (activity, work) = (activity.clone(), activity.work());
    let is_connect = request.method() == Method::CONNECT;
    let is_http2 = request.version() == Version::HTTP_2;
    let has_body = !request.body().is_end_stream();
    let is_stream = has_body.then(|| Arc::new(AtomicBool::new(is_grpc(request.headers()))));
    let request = request.map(|body| match &is_stream {
        Some(is_stream) => Body::new(Upload {
            body,
            activity: activity.clone(),
            is_stream: is_stream.clone(),
            silence: None,
            _work: activity.work(),
        }),
        None => Body::empty(),
    });
    let response = service.oneshot(request);
    async move {
        let response = response.await?;
        let status = response.status();
        if status == StatusCode::SWITCHING_PROTOCOLS || (is_connect && status.is_success()) {
            activity.upgrade();
        }
        drop(work);
        if let Some(is_stream) = &is_stream {
            is_stream.store(true, Relaxed);
        }
        Ok(response.map(|body| Download {
            body,
            activity,
            is_stream,
            work: None,
            is_http2,
            rest: Bytes::new(),
        }))
    }
}

/// The body of a request. It fails if the client is silent for the timeout, unless it is a part of a stream.
struct Upload {
    body: Incoming,
    activity: Arc<Activity>,
    /// Set while the response is being sent, and in a gRPC call also before that.
    is_stream: Arc<AtomicBool>,
    silence: Option<Pin<Box<Sleep>>>,
    /// A handler may respond first, and read the rest afterwards.
    _work: Work,
}

impl HttpBody for Upload {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = self.get_mut();
        if let Poll::Ready(frame) = Pin::new(&mut this.body).poll_frame(cx) {
            this.silence = None;
            return Poll::Ready(frame.map(|frame| frame.map_err(BoxError::from)));
        }
        loop {
            let timer = || Box::pin(this.activity.timer());
            ready!(this.silence.get_or_insert_with(timer).as_mut().poll(cx));
            this.silence = None;
            if !this.is_stream.load(Relaxed) {
                return Poll::Ready(Some(Err("the client sent no more of its request".into())));
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// The body of a response. Hyper asks for more only when the client has room, so a stalled reader leaves the connection idle.
pub(super) struct Download<B> {
    body: B,
    activity: Arc<Activity>,
    /// That of the [`Upload`].
    is_stream: Option<Arc<AtomicBool>>,
    /// Held while the body has nothing to send.
    work: Option<Work>,
    is_http2: bool,
    /// What is left of a frame that is sent in pieces.
    rest: Bytes,
}

impl<B: HttpBody<Data = Bytes> + Unpin> Download<B> {
    fn poll_piece(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        if self.rest.is_empty() {
            set_waiting(None);
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) if frame.is_data() => {
                    self.rest = frame.into_data().unwrap_or_default();
                }
                other => return Poll::Ready(other),
            }
        }
        set_waiting(Some(self.rest.len()));
        let piece = self.rest.split_to(self.rest.len().min(PIECE_BYTES));
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }
}

impl<B: HttpBody<Data = Bytes> + Unpin> HttpBody for Download<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let this = self.get_mut();
        let frame = match this.is_http2 {
            true => this.poll_piece(cx),
            false => Pin::new(&mut this.body).poll_frame(cx),
        };
        match frame {
            Poll::Ready(_) => this.work = None,
            Poll::Pending => _ = this.work.get_or_insert_with(|| this.activity.work()),
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        match self.rest.is_empty() {
            true => self.body.size_hint(),
            false => SizeHint::default(),
        }
    }
}

impl<B> Drop for Download<B> {
    fn drop(&mut self) {
        if let Some(is_stream) = &self.is_stream {
            is_stream.store(false, Relaxed);
        }
    }
}
