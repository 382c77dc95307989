//! What `funk proxy` needs of the layer, so that its program is treated as the layer treats an owner.
//!
//! Hidden: it may change in any release.

use http::Request;

use crate::body::{Body, at_once, either};
use crate::forward::is_idempotent;

pub use crate::head::remove_hops;
pub use crate::outcome::{Failure, is_grpc};

/// The request, and the same once more if it may be executed twice and its body is small and here already.
pub fn with_duplicate(request: Request<Body>) -> (Request<Body>, Option<Request<Body>>) {
    if !is_idempotent(&request) {
        return (request, None);
    }
    let (parts, body) = request.into_parts();
    let body = at_once(body);
    let whole = body.as_ref().ok();
    let copy = whole.map(|whole| Request::from_parts(parts.clone(), whole.clone().into()));
    (Request::from_parts(parts, either(body)), copy)
}
