//! A key in a query parameter.
//!
//! Of a repeated parameter servers take the first value, the last, or all. Some also split the query at `;`.

use std::borrow::Cow;

use bytes::Bytes;
use http::request::Parts;

use super::text::{check_uri_encoding, is_alias};
use super::{Ambiguous, Key, non_empty};

pub(super) struct Parameter(pub(super) String);

impl Parameter {
    fn check(&self, query: &str) -> Result<(), &'static str> {
        // `URLSearchParams` drops a leading `?`.
        let is_key = |pair: &str| is_alias(name(pair.trim_start_matches('?')).as_bytes(), &self.0);
        let has_key = |pair: &&str| pair.split(';').any(is_key) || name(pair) == self.0;
        let mut pairs = query.split('&').filter(has_key);
        let Some(pair) = pairs.next() else {
            return Ok(());
        };
        if pairs.next().is_some() {
            return Err("is repeated; send it once");
        }
        if pair.contains(';') {
            return Err("is next to a `;`, where some servers split the query; write it as %3B");
        }
        if name(pair) != self.0 {
            return Err("is spelled in a way that only some servers accept");
        }
        // The parser of Express prefers this to the first `=`.
        if pair.find("]=").is_some_and(|at| pair[..at].contains('=')) {
            return Err("contains `]=`; percent-encode it");
        }
        check_uri_encoding(pair.split_once('=').map_or("", |(_, value)| value))
    }
}

impl Key for Parameter {
    fn may_be_secret(&self) -> bool {
        false
    }

    fn of(&self, request: &Parts) -> Option<Bytes> {
        let mut pairs = form_urlencoded::parse(request.uri.query()?.as_bytes());
        let (_, value) = pairs.find(|(found, _)| *found == self.0)?;
        non_empty(value.as_bytes().into())
    }

    fn try_of(&self, request: &Parts) -> Result<Option<Bytes>, Ambiguous> {
        let checked = self.check(request.uri.query().unwrap_or_default());
        checked
            .map_err(|fault| Ambiguous::new(format!("the query parameter {} {fault}", self.0)))?;
        Ok(self.of(request))
    }
}

/// The decoded name of `name=value`.
fn name(pair: &str) -> Cow<'_, str> {
    let decoded = form_urlencoded::parse(pair.as_bytes()).next();
    decoded.map(|(name, _)| name).unwrap_or_default()
}
