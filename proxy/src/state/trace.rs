//! Reads a trace context from headers, and writes it into them.

use funk_state::internal::blob::TraceContext;
use http::{HeaderMap, HeaderName, HeaderValue};

const PARENT: HeaderName = HeaderName::from_static("traceparent");
const STATE: HeaderName = HeaderName::from_static("tracestate");

/// `None` without `traceparent`.
pub(super) fn trace_of(headers: &HeaderMap) -> Option<TraceContext> {
    let parent = headers.get(PARENT)?.as_bytes();
    let state = headers.get_all(STATE).iter().map(HeaderValue::as_bytes);
    Some(TraceContext::new(parent, state))
}

pub(super) fn add_trace(context: &TraceContext, headers: &mut HeaderMap) {
    for (name, value) in context.headers() {
        let value = HeaderValue::from_maybe_shared(value);
        headers.insert(
            name,
            value.expect("a context has only visible ASCII and blanks"),
        );
    }
}
