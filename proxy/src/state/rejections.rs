//! A program's rejection of a message, and the notice that its sender gets (rule E29).

use bytes::Bytes;
use funk_state::internal::blob::RejectedBy;
use http::{HeaderName, Response};
use serde_json::json;

use super::reply::{encode, with_body};

/// Response header. A 4xx alone may come from a program that does not have the handler yet.
const REJECTED: HeaderName = HeaderName::from_static("funk-rejected");

pub(super) fn is_rejection<B>(response: &Response<B>) -> bool {
    let header = response.headers().get(REJECTED);
    response.status().is_client_error() && header.is_some_and(|value| value == "true")
}

/// It has the form of the SDKs' messages, so one that does not know it fails, and gets it again.
pub(super) fn notice(by: &RejectedBy, message: &[u8]) -> Bytes {
    let data = json!({"kind": by.kind.as_str(), "key": encode(&by.key), "status": by.status, "reason": by.reason});
    let notice = json!({"type": "funk.rejected", "version": 1, "data": with_body(data, message)});
    notice.to_string().into()
}
