//! The headers that the layer adds to responses, and its own error responses.

use std::time::Duration;

use funk::{CallError, Epoch, NodeId, ShardId};
use http::header::{CONTENT_TYPE, RETRY_AFTER};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};

use crate::internal::identity::{CALL, REPEATED};
use crate::message::body::{Body, boxed, empty};
use crate::message::grpc;
pub use crate::message::grpc::is_grpc;

/// Header of responses: the name of the node that owns the shard and answered.
pub const OWNER: HeaderName = HeaderName::from_static("funk-owner");
/// Header of responses: the request's shard.
pub const SHARD: HeaderName = HeaderName::from_static("funk-shard");
/// Header of responses: the fencing token under which the owner answered.
pub const EPOCH: HeaderName = HeaderName::from_static("funk-epoch");
/// Header of responses that are not the application's: whether the request may have been executed, `no` or `maybe`.
pub const EXECUTED: HeaderName = HeaderName::from_static("funk-executed");

/// How long clients should wait before they try again, in seconds.
const RETRY_AFTER_SECONDS: u64 = 1;

/// One pass over the names costs less than hashing each of ours.
fn has_own_header(headers: &HeaderMap) -> bool {
    headers
        .keys()
        .any(|name| name.as_str().starts_with("funk-"))
}

/// Removes the headers that only this layer may set.
pub(crate) fn remove_own_headers(headers: &mut HeaderMap) {
    if has_own_header(headers) {
        for name in [OWNER, SHARD, EPOCH, EXECUTED, CALL, REPEATED] {
            headers.remove(name);
        }
    }
}

/// Adds the headers that name the owner, the shard and the epoch.
pub(crate) fn sign(response: &mut Response<Body>, owner: &NodeId, shard: ShardId, epoch: Epoch) {
    let headers = response.headers_mut();
    if has_own_header(headers) {
        for name in [OWNER, SHARD, EPOCH] {
            headers.remove(name);
        }
    }
    // Names of nodes are DNS labels.
    if let Ok(owner) = HeaderValue::from_str(owner.as_str()) {
        headers.append(OWNER, owner);
    }
    headers.append(SHARD, shard.0.into());
    headers.append(EPOCH, epoch.0.into());
}

/// Why there is no response of the application.
#[derive(Clone, Debug)]
pub enum Failure {
    /// Certainly not executed; a retry may succeed.
    NotExecuted(String),
    /// The request's own body did not arrive.
    SlowRequest(Duration),
    /// It may have been executed: the owner was lost.
    Lost(String),
    /// It may have been executed: the time is up.
    Late,
    /// The application failed.
    Broken(String),
    /// Not executed, and it never will be.
    Forbidden(String),
    /// Not executed: the request is malformed or ambiguous.
    Invalid(String),
}

impl Failure {
    /// `is_late`: the time for the request is up.
    pub(crate) fn of(error: CallError, is_late: bool) -> Self {
        match error {
            CallError::Ambiguous(_) if is_late => Self::Late,
            CallError::Ambiguous(reason) => Self::Lost(reason),
            // An error of the layer on the owner, which explains why the application was not called.
            CallError::Service(reason) => {
                Self::NotExecuted(String::from_utf8_lossy(&reason).into_owned())
            }
            error => Self::NotExecuted(error.to_string()),
        }
    }

    /// The error response: a gRPC status for a gRPC client, otherwise an HTTP status.
    pub fn response(self, is_grpc: bool) -> Response<Body> {
        let (status, grpc, may_be_executed, text) = match self {
            Self::NotExecuted(reason) => (StatusCode::SERVICE_UNAVAILABLE, 14, false, reason),
            Self::SlowRequest(within) => (
                StatusCode::REQUEST_TIMEOUT,
                4,
                false,
                format!("the body of the request stalled for {within:?}"),
            ),
            Self::Lost(reason) => (StatusCode::BAD_GATEWAY, 2, true, reason),
            Self::Late => {
                let text = "the deadline passed before the response began";
                (StatusCode::GATEWAY_TIMEOUT, 4, true, text.to_owned())
            }
            Self::Broken(reason) => (StatusCode::INTERNAL_SERVER_ERROR, 13, true, reason),
            Self::Forbidden(reason) => (StatusCode::FORBIDDEN, 7, false, reason),
            Self::Invalid(reason) => (StatusCode::BAD_REQUEST, 3, false, reason),
        };
        error_response(status, is_grpc.then_some(grpc), may_be_executed, text)
    }
}

/// A response that is not the application's: a gRPC status if one is given, otherwise `status` with the text.
pub fn error_response(
    status: StatusCode,
    grpc: Option<u16>,
    may_be_executed: bool,
    text: String,
) -> Response<Body> {
    let mut response = if let Some(grpc) = grpc {
        let mut response = Response::new(empty());
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        grpc::set_status(headers, grpc, &text);
        response
    } else {
        let mut response = Response::new(boxed(http_body_util::Full::from(text + "\n")));
        *response.status_mut() = status;
        let headers = response.headers_mut();
        let text = HeaderValue::from_static("text/plain; charset=utf-8");
        headers.insert(CONTENT_TYPE, text);
        if status == StatusCode::SERVICE_UNAVAILABLE {
            headers.insert(RETRY_AFTER, RETRY_AFTER_SECONDS.into());
        }
        response
    };
    let executed = HeaderValue::from_static(if may_be_executed { "maybe" } else { "no" });
    response.headers_mut().insert(EXECUTED, executed);
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_failure_says_whether_the_request_may_have_been_executed() {
        let deadline = CallError::Deadline {
            waited_for: "an owner".to_owned(),
        };
        let ambiguous = || CallError::Ambiguous("gone".to_owned());
        for (failure, status, grpc, executed) in [
            (Failure::of(deadline, true), 503, "14", "no"),
            (Failure::of(CallError::Stopped, false), 503, "14", "no"),
            (Failure::of(ambiguous(), false), 502, "2", "maybe"),
            (Failure::of(ambiguous(), true), 504, "4", "maybe"),
            (Failure::SlowRequest(Duration::ZERO), 408, "4", "no"),
            (Failure::Broken("50 %".to_owned()), 500, "13", "maybe"),
            (Failure::Forbidden("hook".to_owned()), 403, "7", "no"),
            (Failure::Invalid("two keys".to_owned()), 400, "3", "no"),
        ] {
            let name = format!("{failure:?}");
            let response = failure.clone().response(false);
            assert_eq!(response.status(), status, "{name}");
            assert_eq!(response.headers()[EXECUTED], executed, "{name}");
            assert_eq!(response.headers().contains_key(RETRY_AFTER), status == 503);
            let response = failure.response(true);
            assert_eq!(response.status(), 200, "{name}");
            assert_eq!(response.headers()["grpc-status"], grpc, "{name}");
            assert_eq!(response.headers()[EXECUTED], executed, "{name}");
        }
        let response = Failure::Broken("50 % ü".to_owned()).response(true);
        assert_eq!(response.headers()["grpc-message"], "50 %25 %C3%BC");
    }
}
