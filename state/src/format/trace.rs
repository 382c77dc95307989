//! [`TraceContext`]: the trace of a request, as it is stored with the work that the request causes (rule E44).

use bytes::Bytes;

use super::record::{BYTES_VERSION, PROXY_KIND, State};
use crate::mutants::{Mutant, mutated};

/// The map with the contexts of an entity's timers and jobs.
pub(crate) const TRACES: &str = "funk.traces";
/// Begins a line with the context before a message.
const MARK: &[u8] = b"funk:trace ";
/// What the W3C's recommendation asks to propagate of `tracestate`.
const MAX_STATE_BYTES: usize = 512;
/// The lengths of the version, the trace, the span and the flags in `traceparent`.
const FIELD_DIGITS: [usize; 4] = [2, 32, 16, 2];
/// Work that runs this long after a trace was first stored begins a new one.
const MAX_AGE_MS: u64 = 3_600_000;

pub(crate) fn timer_row(name: &str) -> String {
    format!("timers/{name}")
}

pub(crate) fn job_row(name: &str) -> String {
    format!("jobs/{name}")
}

/// The values of `traceparent` and `tracestate`. The default names no trace.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
pub struct TraceContext {
    /// Both values, with a space between them.
    text: Bytes,
    /// When its trace was first stored. Releases before 0.2.0 have not stored that.
    since_ms: Option<u64>,
}

fn split_once(text: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    let at = text.iter().position(|byte| *byte == separator)?;
    Some((&text[..at], &text[at + 1..]))
}

#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
impl TraceContext {
    /// An invalid `traceparent` names no trace. The last entries of a long `tracestate` are dropped, as the W3C's recommendation asks.
    pub fn new<'a>(parent: &[u8], state_lines: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let fields = Vec::from_iter(parent.split(|byte| *byte == b'-').take(FIELD_DIGITS.len()));
        let is_hexadecimal = |field: &&[u8]| field.iter().all(u8::is_ascii_hexdigit);
        if !fields.iter().map(|it| it.len()).eq(FIELD_DIGITS) || !fields.iter().all(is_hexadecimal)
        {
            return Self::default();
        }
        // A control character could end the line before a message.
        let is_text = |byte: &u8| *byte == b'\t' || (b' '..=b'~').contains(byte);
        let lines = state_lines.into_iter();
        let lines = lines.filter(|line| !line.is_empty() && line.iter().all(is_text));
        let mut state = Vec::from_iter(lines).join(&b',');
        if let Some(head) = state.get(..=MAX_STATE_BYTES) {
            let end = head.iter().rposition(|byte| *byte == b',');
            state.truncate(end.unwrap_or(0));
        }
        Self {
            text: [fields.join(&b'-'), state].join(&b' ').into(),
            since_ms: None,
        }
    }

    /// Reads `traceparent`, which a space and `tracestate` may follow.
    pub fn parse(text: &[u8]) -> Self {
        let (parent, state) = split_once(text, b' ').unwrap_or((text, b""));
        Self::new(parent, [state])
    }

    /// The names and values of its headers.
    pub fn headers(&self) -> impl Iterator<Item = (&'static str, Bytes)> {
        let values = self.text.splitn(2, |byte| *byte == b' ');
        let headers = ["traceparent", "tracestate"].into_iter().zip(values);
        let headers = headers.filter(|(_, value)| !value.is_empty());
        headers.map(|(name, value)| (name, self.text.slice_ref(value)))
    }

    fn field(&self, number: usize) -> Option<&[u8]> {
        self.text.split(|byte| b"- ".contains(byte)).nth(number)
    }

    fn is_sampled(&self) -> bool {
        let last = self.field(3).and_then(<[u8]>::last);
        last.and_then(|digit| char::from(*digit).to_digit(16))
            .is_some_and(|flags| flags % 2 == 1)
    }

    /// Whether work that runs now is to begin a new trace, with a link to this one.
    pub(crate) fn is_old(&self, now_ms: u64) -> bool {
        self.since_ms
            .is_some_and(|since_ms| now_ms.saturating_sub(since_ms) >= MAX_AGE_MS)
    }

    /// Adds the age of its trace. Work that sets itself again in the trace that is `running` must not renew that age.
    pub(crate) fn dated(&self, running: &Self, now_ms: u64) -> Self {
        let is_same = running.field(1) == self.field(1) && !mutated(Mutant::TraceNeverEnds);
        let inherited = running.since_ms.filter(|_| is_same);
        Self {
            text: self.text.clone(),
            since_ms: inherited.or(Some(now_ms)),
        }
    }

    /// Empty unless its trace is sampled.
    pub(crate) fn encode(&self) -> Bytes {
        if !self.is_sampled() {
            return Bytes::new();
        }
        let since = self.since_ms.map(|ms| format!("@{ms} "));
        [since.unwrap_or_default().as_bytes(), &self.text]
            .concat()
            .into()
    }

    pub(crate) fn decode(stored: &[u8]) -> Self {
        let dated = stored.strip_prefix(b"@");
        match dated.and_then(|rest| split_once(rest, b' ')) {
            Some((since, text)) => Self {
                since_ms: str::from_utf8(since).ok().and_then(|it| it.parse().ok()),
                ..Self::parse(text)
            },
            None => Self::parse(stored),
        }
    }
}

impl State {
    /// The message as it is stored for a receiver of this kind. It goes without its `context` if it would exceed `max_bytes`.
    pub(crate) fn with_trace(mut self, kind: &str, context: &[u8], max_bytes: usize) -> Self {
        let fits = MARK.len() + context.len() + 1 + self.data.len() <= max_bytes;
        if kind != PROXY_KIND && ((fits && !context.is_empty()) || self.data.starts_with(MARK)) {
            self.data = [MARK, context, b"\n", &self.data].concat().into();
        }
        self
    }

    /// The inverse of [`with_trace`](Self::with_trace).
    pub(crate) fn split_trace(&self, kind: &str) -> (TraceContext, Self) {
        let rest = self.data.strip_prefix(MARK).filter(|_| kind != PROXY_KIND);
        let Some((context, data)) = rest.and_then(|rest| split_once(rest, b'\n')) else {
            return (TraceContext::default(), self.clone());
        };
        let (version, data) = (self.version, self.data.slice_ref(data));
        (TraceContext::decode(context), Self { version, data })
    }

    /// A message that an export can hold. One with a version must be JSON there, so it loses its context.
    pub(crate) fn exportable(self) -> Self {
        match self.version {
            BYTES_VERSION => self,
            _ => self.split_trace("").1,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    fn parse(text: &str) -> TraceContext {
        TraceContext::parse(text.as_bytes())
    }

    #[test]
    fn all_lines_of_tracestate_are_kept_up_to_the_last_entry_that_fits() {
        let longest = format!("c={}", "3".repeat(MAX_STATE_BYTES - 6));
        for (lines, expected) in [
            (vec!["a=1", "", "b=2", "c=\n"], "a=1,b=2".to_owned()),
            (vec!["a=1", &longest], format!("a=1,{longest}")),
            (vec!["a=1", &longest, "d=4"], format!("a=1,{longest}")),
            (vec!["a=1,b=2", &longest], "a=1,b=2".to_owned()),
        ] {
            let context =
                TraceContext::new(PARENT.as_bytes(), lines.iter().map(|it| it.as_bytes()));
            assert_eq!(context.encode(), format!("{PARENT} {expected}"));
        }
    }

    #[test]
    fn e44_only_a_valid_and_sampled_context_is_stored() {
        let unsampled = PARENT.replace("-01", "-02");
        assert_eq!(parse(&unsampled).headers().count(), 1);
        for text in [
            "",
            "00",
            &unsampled,
            &PARENT[1..],
            &PARENT.replace('a', "x"),
        ] {
            assert_eq!(parse(text).encode(), "", "{text}");
        }
    }

    #[test]
    fn e44_work_in_the_same_trace_keeps_its_age() {
        let first = parse(&format!("{PARENT} a=b")).dated(&TraceContext::default(), 5);
        let golden = format!("@5 {PARENT} a=b");
        assert_eq!(first.encode(), golden);
        assert_eq!(TraceContext::decode(golden.as_bytes()), first);
        let is_old = |text: &str| parse(text).dated(&first, MAX_AGE_MS).is_old(MAX_AGE_MS + 5);
        assert!(is_old(&PARENT.replace("b7ad", "0000")));
        assert!(!is_old(&PARENT.replace("0af7", "0000")));
        assert!(!first.is_old(MAX_AGE_MS + 4));

        let released = TraceContext::decode(format!("{PARENT} ").as_bytes());
        assert_eq!(released, parse(PARENT));
    }

    #[test]
    fn any_message_arrives_as_it_was_sent() {
        let largest = "x".repeat(100);
        for kind in [PROXY_KIND, "cart"] {
            for context in ["", PARENT] {
                for message in ["", "\n", "funk:trace ", "funk:trace a\nb", &largest] {
                    let (version, data) = (BYTES_VERSION, message.to_owned().into());
                    let stored = State { version, data }.with_trace(kind, context.as_bytes(), 100);
                    assert!(stored.data.len() <= 100);
                    assert_eq!(stored.split_trace(kind).1.data, message);
                }
            }
        }
    }
}
