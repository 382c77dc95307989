//! Erases the type of the application behind the layer, so that the layer's code is compiled only once.

use std::panic::AssertUnwindSafe;

use funk::transport::BoxFuture;
use futures_util::FutureExt;
use http::{Request, Response};
use tower::ServiceExt;

use crate::body::{Body, BoxError, boxed};
use crate::outcome::{Failure, is_grpc};

/// Answers requests.
pub(crate) trait Application: Send + Sync + 'static {
    fn answer(&self, request: Request<Body>) -> BoxFuture<'static, Response<Body>>;
}

pub(crate) struct Erased<S>(pub(crate) S);

impl<S, B> Application for Erased<S>
where
    S: tower::Service<Request<Body>, Response = Response<B>> + Clone + Send + Sync + 'static,
    S::Error: Into<BoxError>,
    S::Future: Send,
    B: http_body::Body<Data = bytes::Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    fn answer(&self, request: Request<Body>) -> BoxFuture<'static, Response<Body>> {
        let is_grpc = is_grpc(request.headers());
        let answered = AssertUnwindSafe(self.0.clone().oneshot(request)).catch_unwind();
        Box::pin(answered.map(move |answered| {
            let failure = match answered {
                Ok(Ok(response)) => return response.map(boxed),
                Ok(Err(error)) => format!("the application failed: {}", error.into()),
                Err(_) => "the handler panicked".to_owned(),
            };
            tracing::error!(failure, "a request was not answered by the application");
            Failure::Broken(failure).response(is_grpc)
        }))
    }
}
