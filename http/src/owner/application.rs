//! The application behind the layer, with its type erased so that the layer's code is compiled only once.

use std::panic::AssertUnwindSafe;

use funk::transport::BoxFuture;
use futures_util::FutureExt;
use http::request::Parts;
use http::{Request, Response};
use tower::ServiceExt;

use crate::internal::proxy::Interim;
use crate::message::body::{Body, BoxError, boxed};
use crate::message::outcome::{Failure, is_grpc};
use crate::owner::shard::Shard;

/// Answers requests.
pub trait Application: Send + Sync + 'static {
    /// Returns once the response begins.
    fn answer<'a>(&'a self, request: Lent<'a>) -> BoxFuture<'a, Response<Body>>;

    /// Whether work that is already inside an application waits for this request. Such a request does not queue (rule Q1).
    fn is_nested(&self, _head: &Parts) -> bool {
        false
    }

    /// Identifies the lock that a request may take, if it would occupy a worker while it waits for that (rule Q8).
    fn lock_of(&self, _request: &Lent<'_>) -> Option<bytes::Bytes> {
        None
    }

    /// A request was shed. Returns the name of its key for the log.
    fn rejected(&self, _request: &Lent<'_>) -> Option<String> {
        None
    }
}

/// A request whose head is only borrowed, so that the layer needs no copy to retry it. A retry sees changes to the head.
#[non_exhaustive]
pub struct Lent<'a> {
    /// It has neither `shard` nor `interim` among its extensions.
    pub head: &'a mut Parts,
    /// Not borrowed: the layer keeps a copy if it can retry the request.
    pub body: Body,
    /// `None` if the request has no key.
    pub shard: Option<&'a Shard>,
    /// `None` if the client accepts no interim responses.
    pub interim: Option<&'a Interim>,
    /// Whether the layer may still need the head.
    pub(crate) is_kept: bool,
}

impl<'a> Lent<'a> {
    pub(crate) fn new(head: &'a mut Parts, body: Body, interim: Option<&'a Interim>) -> Self {
        Self {
            head,
            body,
            shard: None,
            interim,
            is_kept: false,
        }
    }

    /// A request of its own, with the shard and the receiver of interim responses among its extensions.
    pub fn into_request(self) -> Request<Body> {
        let mut head = match self.is_kept {
            true => self.head.clone(),
            false => take(self.head),
        };
        if let Some(shard) = self.shard {
            head.extensions.insert(shard.clone());
        }
        if let Some(interim) = self.interim {
            head.extensions.insert(interim.clone());
        }
        Request::from_parts(head, self.body)
    }
}

/// Leaves an empty head behind.
pub(crate) fn take(head: &mut Parts) -> Parts {
    std::mem::replace(head, Request::new(()).into_parts().0)
}

/// A tower service as an application.
pub(crate) struct Erased<S>(pub(crate) S);

impl<S, B> Application for Erased<S>
where
    S: tower::Service<Request<Body>, Response = Response<B>> + Clone + Send + Sync + 'static,
    S::Error: Into<BoxError>,
    S::Future: Send,
    B: http_body::Body<Data = bytes::Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    fn answer<'a>(&'a self, request: Lent<'a>) -> BoxFuture<'a, Response<Body>> {
        let is_grpc = is_grpc(&request.head.headers);
        let finish = move |answered: Result<Result<Response<B>, S::Error>, _>| {
            let failure = match answered {
                Ok(Ok(response)) => return response.map(boxed),
                Ok(Err(error)) => format!("the application failed: {}", error.into()),
                Err(_) => "the handler panicked".to_owned(),
            };
            tracing::error!(failure, "a request was not answered by the application");
            Failure::Broken(failure).response(is_grpc)
        };
        Box::pin({
            let answered = self.0.clone().oneshot(request.into_request());
            AssertUnwindSafe(answered).catch_unwind().map(finish)
        })
    }
}
