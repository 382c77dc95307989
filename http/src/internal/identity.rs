//! The hook by which `funk-state` gives each request an identity, so that it can be repeated on a new owner. Not covered by semantic
//! versioning.

use std::time::Duration;

use http::{HeaderName, HeaderValue, Response, StatusCode};

use crate::message::body::Body;
pub use crate::message::body::{Buffered, Buffering, at_once, boxed, either};
use crate::message::outcome::{EXECUTED, Failure};
pub use crate::message::outcome::{error_response, is_grpc};

/// Request header between nodes: the identity. It is removed from the requests of clients.
pub const CALL: HeaderName = HeaderName::from_static("funk-call");

/// Request header between nodes: an earlier attempt may have been executed. Only requests with an unsafe method have it.
pub const REPEATED: HeaderName = HeaderName::from_static("funk-repeated");

/// Takes a request's key and timeout. Returns the value of [`CALL`], and what to keep until the response begins.
pub type Identify = dyn Fn(&[u8], Duration) -> (HeaderValue, Box<dyn Send>) + Send + Sync;

/// Takes the response to a request with a key, on the node that has accepted it. Returns what the client gets.
pub type Follow = dyn Fn(Follower, Response<Body>) -> Response<Body> + Send + Sync;

/// What [`Follow`] needs to know about the request.
pub struct Follower {
    /// Its key.
    pub key: bytes::Bytes,
    /// Its `Last-Event-ID`.
    pub last_event_id: Option<HeaderValue>,
    /// Whether it is a GET that accepts only an event stream.
    pub is_event_source: bool,
    /// The `Origin` of such a request.
    pub origin: Option<HeaderValue>,
}

impl Follower {
    pub(crate) fn new(key: &bytes::Bytes, head: &http::request::Parts) -> Self {
        const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");
        let header = |name: HeaderName| head.headers.get(name);
        let is_event_source = head.method == http::Method::GET
            && header(http::header::ACCEPT).is_some_and(|types| types == "text/event-stream");
        Self {
            key: key.clone(),
            last_event_id: header(LAST_EVENT_ID).cloned(),
            is_event_source,
            origin: is_event_source
                .then(|| header(http::header::ORIGIN).cloned())
                .flatten(),
        }
    }
}

/// The longest timeout of a request with an identity. Its owner must remember it for so long.
pub(crate) const MAX_TIMEOUT: Duration = Duration::from_secs(3_600);

/// Corrects the failure of a repeated request: an owner that did not execute it cannot speak for the earlier attempt. With an
/// identity that holds for the application's own errors too, which otherwise mean that nothing has changed.
pub(crate) fn mark_repeated(
    response: Response<Body>,
    has_identity: bool,
) -> Result<Response<Body>, Failure> {
    if !has_identity && !response.headers().contains_key(EXECUTED) {
        return Ok(response);
    }
    let (mut head, body) = response.into_parts();
    let grpc = head.headers.get("grpc-status").map(HeaderValue::as_bytes);
    // Clients and proxies retry after these without looking at the header.
    if head.headers.contains_key(EXECUTED)
        && (head.status == StatusCode::SERVICE_UNAVAILABLE || grpc == Some(b"14"))
    {
        return Err(Failure::Lost(
            "the owner was lost, and the next one is unavailable".to_owned(),
        ));
    }
    if head.status.as_u16() >= 400 || grpc.is_some_and(|status| status != b"0") {
        head.headers
            .insert(EXECUTED, HeaderValue::from_static("maybe"));
    }
    Ok(Response::from_parts(head, body))
}
