//! Which request headers may name a caller (rule E13).

use std::collections::BTreeSet;
use std::sync::Arc;

use http::{HeaderMap, HeaderName};

use crate::mutants::{Mutant, mutated};

/// The headers that releases before 0.2.0 compare by default. A receipt has their digest too, so that those releases can replay it.
const WELL_KNOWN: [&str; 3] = ["authorization", "cookie", "x-api-key"];

/// These describe the connection, the client's software or one attempt. They may change in a retry, and prove no identity.
const CHANGING_NAMES: &[&str] = &[
    "accept",
    "amz-sdk-request",
    "b3",
    "baggage",
    "cache-control",
    "cdn-loop",
    "cf-connecting-ip",
    "cf-ray",
    "connection",
    "content-length",
    "date",
    "expect",
    "forwarded",
    "grpc-accept-encoding",
    "host",
    "keep-alive",
    "last-event-id",
    "newrelic",
    "pragma",
    "priority",
    "referer",
    "te",
    "traceparent",
    "tracestate",
    "trailer",
    "transfer-encoding",
    "true-client-ip",
    "user-agent",
    "via",
    "x-amz-cf-id",
    "x-azure-ref",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-port",
    "x-forwarded-proto",
    "x-forwarded-server",
    "x-original-forwarded-for",
    "x-real-ip",
    "x-request-start",
];
const CHANGING_PREFIXES: &[&str] = &["accept-", "funk-", "sec-", "x-b3-", "x-datadog-"];
const CHANGING_SUFFIXES: &[&str] = &["correlation-id", "request-id"];
/// Between hyphens, as in `x-envoy-attempt-count`.
const CHANGING_WORDS: &[&str] = &[
    "attempt", "attempts", "retries", "retry", "timeout", "trace",
];

fn may_change(name: &str) -> bool {
    CHANGING_NAMES.contains(&name)
        || CHANGING_PREFIXES.iter().any(|own| name.starts_with(own))
        || CHANGING_SUFFIXES.iter().any(|own| name.ends_with(own))
        || name.split('-').any(|word| CHANGING_WORDS.contains(&word))
}

/// The headers that a program has named. By default, any header may identify a caller.
#[derive(Clone, Default)]
pub(crate) struct CredentialHeaders(Option<Arc<BTreeSet<String>>>);

impl CredentialHeaders {
    pub(crate) fn new(names: impl IntoIterator<Item = HeaderName>) -> Self {
        let names = names.into_iter().map(|name| name.to_string());
        Self(Some(Arc::new(names.collect())))
    }

    /// The names that are known without a request, in order.
    pub(super) fn named(&self) -> Vec<&str> {
        match &self.0 {
            Some(names) => names.iter().map(String::as_str).collect(),
            None => WELL_KNOWN.into(),
        }
    }

    /// The other names of a request that count, in order.
    pub(super) fn others<'a>(&self, headers: &'a HeaderMap) -> Vec<&'a str> {
        if self.0.is_some() || mutated(Mutant::ReplayIgnoresOtherHeaders) {
            return Vec::new();
        }
        let names = headers.keys().map(HeaderName::as_str);
        let mut names =
            Vec::from_iter(names.filter(|name| !may_change(name) && !WELL_KNOWN.contains(name)));
        names.sort_unstable();
        names
    }
}
