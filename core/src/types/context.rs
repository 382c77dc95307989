//! The context of a call: its authenticated caller and its metadata.

use std::fmt;

use bytes::Bytes;
use serde::de::value::SeqAccessDeserializer;
use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use super::ids::NodeId;
use super::limits::MAX_METADATA_BYTES;
use super::peer::PeerKind;

/// Names in a call's metadata that tell a tracer which trace it belongs to: see <https://www.w3.org/TR/trace-context/>.
pub(crate) const TRACE_CONTEXT: [&str; 2] = ["traceparent", "tracestate"];

/// Who made a call, by the name in its certificate. See [`ServiceRequest::caller`](crate::ServiceRequest::caller).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Caller {
    /// The name. Clients and nodes have separate namespaces.
    pub name: NodeId,
    /// Whether it is a node or a client.
    pub kind: PeerKind,
}

impl Caller {
    pub(crate) fn node(name: &NodeId) -> Self {
        Self {
            name: name.clone(),
            kind: PeerKind::Node,
        }
    }
}

/// Names and values that a caller attaches to a request, such as a tenant or the trace that the call belongs to. See
/// [`Request::metadata`](crate::Request::metadata).
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Metadata(Vec<(String, Bytes)>);

impl Metadata {
    pub(crate) const NONE: &'static Self = &Self(Vec::new());

    /// The value of this name, if the caller has set it.
    pub fn get(&self, name: &str) -> Option<&Bytes> {
        let mut all = self.0.iter();
        all.find_map(|(known, value)| (known == name).then_some(value))
    }

    /// All names with their values, in the order in which the caller has set them.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Bytes)> {
        self.0.iter().map(|(name, value)| (&**name, value))
    }

    pub(crate) fn set(&mut self, name: &str, value: Bytes) {
        self.0.retain(|(known, _)| known != name);
        self.0.push((name.to_owned(), value));
    }

    /// Length of all names and values.
    pub(crate) fn len(&self) -> usize {
        let lengths = self.0.iter().map(|(name, value)| name.len() + value.len());
        lengths.sum()
    }

    /// The entries that identify the call's trace.
    pub(crate) fn trace(&self) -> Vec<(String, Bytes)> {
        let named = TRACE_CONTEXT.iter().filter_map(|name| {
            let value = self.get(name)?;
            Some(((*name).to_owned(), value.clone()))
        });
        named.collect()
    }

    /// Adds the call to a trace, unless it names one itself or the entries do not fit: tracing must never fail a call.
    pub(crate) fn join(&mut self, trace: Vec<(String, Bytes)>) {
        let lengths = trace.iter().map(|(name, value)| name.len() + value.len());
        let fits = self.len() + lengths.sum::<usize>() <= MAX_METADATA_BYTES;
        if self.get(TRACE_CONTEXT[0]).is_none() && fits {
            for (name, value) in trace {
                self.set(&name, value);
            }
        }
    }
}

/// Rejects a list that claims more entries than the input has bytes before allocating for it: an empty pair takes 2 bytes on
/// the wire and 56 in memory.
impl<'de> Deserialize<'de> for Metadata {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Pairs;

        impl<'de> Visitor<'de> for Pairs {
            type Value = Metadata;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("names and values, after their number")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, pairs: A) -> Result<Metadata, A::Error> {
                if pairs.size_hint().is_none() {
                    return Err(A::Error::custom("more names than bytes"));
                }
                Vec::deserialize(SeqAccessDeserializer::new(pairs)).map(Metadata)
            }
        }

        deserializer.deserialize_seq(Pairs)
    }
}

/// Caller and metadata as nodes send them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Context {
    pub(crate) caller: Caller,
    pub(crate) metadata: Metadata,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_has_one_value_and_a_trace_is_taken_over_whole_or_not_at_all() {
        let mut earlier = Metadata::default();
        for (name, value) in [("traceparent", "a"), ("tracestate", "b"), ("tenant", "c")] {
            earlier.set(name, "x".into());
            earlier.set(name, value.into());
        }
        assert_eq!(earlier.iter().count(), 3);
        let mut later = Metadata::default();
        later.join(earlier.trace());
        let taken: Vec<_> = later.iter().map(|(name, _)| name).collect();
        assert_eq!(taken, TRACE_CONTEXT);
        let mut own = Metadata::default();
        own.set("traceparent", "mine".into());
        own.join(earlier.trace());
        assert_eq!(own.iter().count(), 1);
        assert_eq!(own.len(), "traceparent".len() + "mine".len());
        let mut full = Metadata::default();
        full.set("tenant", vec![0; MAX_METADATA_BYTES - 10].into());
        full.join(earlier.trace());
        assert_eq!(full.iter().count(), 1);
    }
}
