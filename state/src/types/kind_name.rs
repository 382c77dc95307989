//! [`KindName`]: the name of one of the kinds of `funk proxy --state`.
#![cfg_attr(
    not(feature = "http"),
    allow(dead_code, unreachable_pub, reason = "for the proxy")
)]

use std::str::FromStr;
use std::sync::Arc;

use crate::format::record::PROXY_KIND;
use crate::types::limits::MAX_KIND_BYTES;

/// A valid name for a kind of the proxy. The default is `proxy`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KindName(Option<Arc<str>>);

impl KindName {
    /// Such a name needs no escaping in a route, a header or a URL.
    pub(crate) fn is_valid(name: &str) -> bool {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        (1..=MAX_KIND_BYTES).contains(&name.len()) && name.bytes().all(is_plain)
    }

    /// The name.
    pub fn as_str(&self) -> &str {
        self.unless_default().unwrap_or(PROXY_KIND)
    }

    /// The name, unless it is `proxy`.
    pub fn unless_default(&self) -> Option<&str> {
        self.0.as_deref()
    }
}

impl FromStr for KindName {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        match Self::is_valid(name) {
            true => Ok(Self((name != PROXY_KIND).then(|| name.into()))),
            false => Err(format!(
                "{name:?} cannot be a kind: use 1 to {MAX_KIND_BYTES} letters, digits, - and _"
            )),
        }
    }
}
