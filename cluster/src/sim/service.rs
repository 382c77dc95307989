//! [`HttpClient`] as a tower service, for generated clients.

use std::task::{Context, Poll};

use axum::body::{Body, Bytes, HttpBody};
use axum::http::{Request, Response};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt, stream};
use http_body_util::{BodyExt, StreamBody};

use super::http::{BodyStream, HttpClient, HttpError};
use crate::BoxError;

/// A request with more frames is streamed.
const MAX_BUFFERED_FRAMES: usize = 1_024;

/// A request whose body is complete at once is retried as by [`stream`](HttpClient::stream). Any other is streamed, and sent only once.
impl<B> tower::Service<Request<B>> for HttpClient
where
    B: HttpBody<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    type Response = Response<Body>;
    type Error = HttpError;
    type Future = BoxFuture<'static, Result<Response<Body>, HttpError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), HttpError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        Box::pin(call(self.clone(), request.map(Body::new)))
    }
}

async fn call(client: HttpClient, request: Request<Body>) -> Result<Response<Body>, HttpError> {
    let (head, body) = request.into_parts();
    let response = match buffer(body) {
        Ok(bytes) => client.stream(Request::from_parts(head, bytes)).await?,
        Err(body) => client.stream_once(Request::from_parts(head, body)).await?,
    };
    let next = async |mut body: BodyStream| {
        Ok::<_, HttpError>(body.frame().await?.map(|frame| (frame, body)))
    };
    Ok(response.map(|body| Body::new(StreamBody::new(stream::try_unfold(body, next)))))
}

/// Returns the bytes of a body that has only data, all of it ready. Otherwise it returns an equal body.
fn buffer(mut body: Body) -> Result<Bytes, Body> {
    let (mut frames, mut bytes) = (Vec::new(), Vec::new());
    while frames.len() < MAX_BUFFERED_FRAMES
        && let Some(frame) = body.frame().now_or_never()
    {
        let Some(frame) = frame else {
            return Ok(bytes.into());
        };
        let data = frame
            .as_ref()
            .ok()
            .and_then(|frame| frame.data_ref().cloned());
        frames.push(frame);
        let Some(data) = data else { break };
        bytes.extend_from_slice(&data);
    }
    let rest = http_body_util::BodyStream::new(body);
    Err(Body::new(StreamBody::new(stream::iter(frames).chain(rest))))
}
