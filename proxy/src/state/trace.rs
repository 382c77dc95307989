//! Keeps the trace context of a request with the timers, messages and jobs that it causes.
//!
//! Entities of the kind `proxy` have none.

use bytes::Bytes;
use funk_state::internal::blob::{Blob, BlobRef, KindName};
use funk_state::limits::MAX_ROW_BYTES;
use funk_state::{Error, Map};
use http::{HeaderMap, HeaderName, HeaderValue};

const PARENT: HeaderName = HeaderName::from_static("traceparent");
const STATE: HeaderName = HeaderName::from_static("tracestate");
/// What the W3C's recommendation asks to propagate of `tracestate`.
const MAX_HEADER_BYTES: usize = 512;
/// The map with the contexts of timers and jobs. Part of the stored format.
const MAP: &str = "funk.traces";
/// Begins a line with the context before a message. Part of the stored format.
const MARK: &[u8] = b"funk:trace ";

/// `traceparent`, a space and `tracestate`. Empty if there is no context.
#[derive(Clone, Default)]
pub(super) struct Trace(pub(super) Bytes);

/// The row of a timer.
pub(super) fn timer(name: &str) -> String {
    format!("timers/{name}")
}

/// The row of a job.
pub(super) fn job(name: &str) -> String {
    format!("jobs/{name}")
}

/// The entries of all lines of `tracestate`. If they are too long, the last ones are dropped, as the W3C's recommendation asks.
fn state_of(headers: &HeaderMap) -> Vec<u8> {
    let lines = headers.get_all(STATE).iter().map(HeaderValue::as_bytes);
    let mut state = Vec::from_iter(lines.filter(|line| !line.is_empty())).join(&b',');
    if let Some(head) = state.get(..=MAX_HEADER_BYTES) {
        let end = head.iter().rposition(|byte| *byte == b',');
        state.truncate(end.unwrap_or(0));
    }
    state
}

impl Trace {
    pub(super) fn of(headers: &HeaderMap) -> Self {
        let parent = headers.get(PARENT).map(HeaderValue::as_bytes);
        match parent.filter(|parent| parent.len() <= MAX_HEADER_BYTES && !parent.contains(&b' ')) {
            Some(parent) => Self([parent, &state_of(headers)].join(&b' ').into()),
            None => Self::default(),
        }
    }

    pub(super) fn add_to(&self, headers: &mut HeaderMap) {
        let values = self.0.splitn(2, |byte| *byte == b' ');
        for (name, value) in [PARENT, STATE].into_iter().zip(values) {
            if let Ok(value) = HeaderValue::from_bytes(value)
                && !value.is_empty()
            {
                headers.insert(name, value);
            }
        }
    }

    /// Sets the context of a timer or a job. An empty one removes it.
    pub(super) fn store(&self, blob: &mut Blob, row: &str) -> Result<(), Error> {
        match (blob.kind().unless_default(), self.0.is_empty()) {
            (Some(_), false) => Map::bytes(MAP).put(blob, row, &self.0),
            (Some(_), true) if blob.has_map(MAP) => Map::bytes(MAP).delete(blob, row),
            _ => return Ok(()),
        }
        blob.check()
    }

    /// The context of a timer or a job. They also run if it cannot be read.
    pub(super) async fn load(entity: &BlobRef, row: &str) -> Self {
        let stored = async {
            entity.kind().unless_default()?;
            let snapshot = entity.snapshot().await.ok()?;
            Map::bytes(MAP).get(&snapshot, row).await.ok()?
        };
        Self(stored.await.unwrap_or_default())
    }

    /// The message as it is stored for a receiver of this kind.
    pub(super) fn wrap(&self, kind: &KindName, message: Bytes) -> Bytes {
        let fits = MARK.len() + self.0.len() + 1 + message.len() <= MAX_ROW_BYTES;
        let is_needed = (fits && !self.0.is_empty()) || message.starts_with(MARK);
        match is_needed && kind.unless_default().is_some() {
            true => [MARK, &self.0, b"\n", &message].concat().into(),
            false => message,
        }
    }

    pub(super) fn unwrap(kind: &KindName, stored: Bytes) -> (Self, Bytes) {
        let is_wrapped = kind.unless_default().is_some() && stored.starts_with(MARK);
        let end = is_wrapped.then(|| stored.iter().position(|byte| *byte == b'\n'));
        match end.flatten() {
            Some(end) => (Self(stored.slice(MARK.len()..end)), stored.slice(end + 1..)),
            None => (Self::default(), stored),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_lines_of_tracestate_are_kept_up_to_the_last_entry_that_fits() {
        let longest = format!("c={}", "3".repeat(MAX_HEADER_BYTES - 6));
        for (lines, expected) in [
            (vec!["a=1", "", "b=2"], "a=1,b=2".to_owned()),
            (vec!["a=1", &longest], format!("a=1,{longest}")),
            (vec!["a=1", &longest, "d=4"], format!("a=1,{longest}")),
            (vec!["a=1,b=2", &longest], "a=1,b=2".to_owned()),
        ] {
            let mut headers = HeaderMap::from_iter([(PARENT, HeaderValue::from_static("00"))]);
            headers.extend(lines.iter().map(|line| (STATE, line.parse().unwrap())));
            assert_eq!(Trace::of(&headers).0, format!("00 {expected}"));
        }
    }

    #[test]
    fn any_message_arrives_as_it_was_sent() {
        let largest = "x".repeat(MAX_ROW_BYTES);
        for kind in ["proxy", "cart"].map(|name| name.parse().unwrap()) {
            for trace in [Trace::default(), Trace("00-1-2-01 a=b".into())] {
                for message in ["", "\n", "funk:trace ", "funk:trace a\nb", &largest] {
                    let stored = trace.wrap(&kind, message.to_owned().into());
                    assert!(stored.len() <= MAX_ROW_BYTES);
                    assert_eq!(Trace::unwrap(&kind, stored).1, message);
                }
            }
        }
    }
}
