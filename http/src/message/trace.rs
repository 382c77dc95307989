//! Propagates trace context in the headers of <https://www.w3.org/TR/trace-context/>.

use bytes::Bytes;
use funk::Metadata;
use http::{HeaderMap, HeaderName, HeaderValue};

const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");

/// What a request's headers say of its trace.
pub(crate) fn trace_of(headers: &HeaderMap) -> Metadata {
    // Most requests have none, and a name that is given as text is parsed first.
    if !headers.contains_key(TRACEPARENT) {
        return Metadata::default();
    }
    Metadata::of_trace(|name| {
        let values = headers.get_all(name).iter().map(HeaderValue::as_bytes);
        let values: Vec<_> = values.collect();
        // A list may come in several headers.
        (!values.is_empty()).then(|| Bytes::from(values.join(&b',')))
    })
}

/// Puts what the application does for a request below the present span, for applications that go by the headers.
pub(crate) fn continue_trace(headers: &mut HeaderMap) {
    for (name, value) in Metadata::trace_below() {
        let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::try_from(value))
        else {
            continue;
        };
        match value.is_empty() {
            true => headers.remove(name),
            false => headers.insert(name, value),
        };
    }
}
