//! `kind=` of a route. The proxy that receives a request and the owner must find the same kind (rule E21).

use funk_http::Body;
use funk_http::internal::proxy::{Failure, HasKind, is_grpc};
use funk_state::internal::blob::KindName;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Response};

use super::Routes;
use crate::headers::KIND;
use crate::mutants::{Mutant, mutated};

/// Response header: the kind of the entity whose log the client is to follow.
const FOLLOW_KIND: HeaderName = HeaderName::from_static("funk-follow-kind");

/// Sets `funk-kind`, unless the kind is `proxy`.
pub(crate) fn add_header(headers: &mut HeaderMap, kind: &KindName) {
    headers.extend(value(kind).map(|value| (KIND, value)));
}

fn value(kind: &KindName) -> Option<HeaderValue> {
    let name = kind.unless_default()?;
    Some(name.try_into().expect("a kind is valid in a header"))
}

/// Makes a response that follows a log follow that of its own entity.
pub(crate) fn bind_follower(response: &mut Response<Body>, kind: &KindName) {
    let headers = response.headers_mut();
    headers.remove(FOLLOW_KIND);
    if let Some(value) = value(kind).filter(|_| headers.contains_key("funk-follow")) {
        headers.insert(FOLLOW_KIND, value);
    }
}

impl Routes {
    /// On the proxy that receives a request with a key: tells the owner the kind.
    pub(super) fn announce_kind(&self, head: &mut Parts) {
        if let Some(value) = value(&self.kind(head)) {
            head.headers.insert(KIND, value);
            head.extensions.insert(HasKind);
        }
    }

    /// On the owner: the kind, or the rejection of a request that was announced with another.
    pub(crate) fn confirm_kind(&self, head: &Parts) -> Result<KindName, Box<Response<Body>>> {
        let kind = self.kind(head);
        let announced = head.headers.get(KIND).map(HeaderValue::as_bytes);
        if announced == kind.unless_default().map(str::as_bytes) || mutated(Mutant::KindUnconfirmed)
        {
            return Ok(kind);
        }
        let reason = format!(
            "the key's owner has the kind `{}` for this path, but the proxy that received the request has another; \
             give all proxies the same --route and --routes-file",
            kind.as_str()
        );
        let response = Failure::NotExecuted(reason).response(is_grpc(&head.headers));
        Err(Box::new(response))
    }
}
