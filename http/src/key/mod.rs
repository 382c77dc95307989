//! Extractors for a request's key: from its path, a header, its query or a cookie.
//!
//! Requests with the same key belong to the same shard. One without a key is handled by the node that it arrives at, without
//! a [`Shard`](crate::Shard). An empty value is no key.
//!
//! Servers and frameworks differ in how they parse a request. If the application found another key than the layer, two nodes could
//! serve that key at once. So these extractors report a request that can be read in two ways as [`Ambiguous`], and the layer
//! rejects it with 400 (`INVALID_ARGUMENT` in gRPC). The section "Keys" of `docs/building/proxy.md` in the repository has the rules.

mod cookie;
mod header;
mod path;
mod query;
mod text;

use std::borrow::Cow;
use std::fmt;

use bytes::Bytes;
use http::request::Parts;

/// Finds the key of a request. Closures are keys, too: `|request: &http::request::Parts| Option<Bytes>`.
pub trait Key: Send + Sync + 'static {
    /// The request's key, or `None` if it has none. Of an ambiguous request this is one of the possible readings.
    fn of(&self, request: &Parts) -> Option<Bytes>;

    /// Like [`of`](Self::of), but checks that the request can be read in one way only. The layer calls this method. By default
    /// it checks nothing.
    ///
    /// # Errors
    ///
    /// If the application might find another key in the request.
    fn try_of(&self, request: &Parts) -> Result<Option<Bytes>, Ambiguous> {
        Ok(self.of(request))
    }

    /// Whether a key may be a credential, so that the log's warning about overload shows only its hash. That is the
    /// default, but not for [`path_segment`] and [`query()`], which access logs show anyway.
    fn may_be_secret(&self) -> bool {
        true
    }
}

impl<F> Key for F
where
    F: Fn(&Parts) -> Option<Bytes> + Send + Sync + 'static,
{
    fn of(&self, request: &Parts) -> Option<Bytes> {
        self(request)
    }
}

/// The key of a request can be read in more than one way. Its text is the reason that the client receives.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Ambiguous(String);

impl Ambiguous {
    /// `reason` should tell the client what to change.
    pub fn new(reason: impl Into<String>) -> Self {
        Self(reason.into())
    }
}

impl fmt::Display for Ambiguous {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the request is ambiguous: {}", self.0)
    }
}

impl std::error::Error for Ambiguous {}

/// A percent-decoded segment of the path, counted from 0: those of `/carts/ann` are `carts` and `ann`.
///
/// Ambiguous are an empty segment, a dot segment, a backslash or `%2F` up to the key, a `..` after it that could remove it, and a key
/// that contains `;` or is not percent-encoded UTF-8.
pub fn path_segment(index: usize) -> impl Key {
    path::Segment(index)
}

/// The value of a header, such as `x-user`. For gRPC: a field of the metadata; binary ones count without their base64 padding.
///
/// Ambiguous are a repeated header, a value with a comma, and another spelling of the name, such as `x_user`.
pub fn header(name: &str) -> impl Key + use<> {
    header::Header(name.to_ascii_lowercase())
}

/// The decoded value of a query parameter: `id` in `/carts?id=7`.
///
/// Ambiguous are a repeated parameter, one next to a `;`, another spelling of the name, such as `ID` or `id[]`, and a value that is
/// not percent-encoded UTF-8.
pub fn query(name: &str) -> impl Key + use<> {
    query::Parameter(name.to_owned())
}

/// The value of a cookie, without quotes, and with octal escapes and percent-encoding decoded. A space counts as `+`.
///
/// Ambiguous are two different values, another spelling of the name, and a value with a stray quote or backslash, with an unquoted
/// space or comma, or that is not UTF-8.
pub fn cookie(name: &str) -> impl Key + use<> {
    cookie::Cookie(name.to_owned())
}

fn non_empty(value: Cow<'_, [u8]>) -> Option<Bytes> {
    (!value.is_empty()).then(|| Bytes::copy_from_slice(&value))
}

#[cfg(test)]
mod tests {
    use http::Request;
    use http::header::COOKIE;

    use super::*;

    fn request(uri: &str, cookies: &[&str]) -> Parts {
        let mut request = Request::get(uri).header("X-User", "ann");
        for cookie in cookies {
            request = request.header(COOKIE, cookie.as_bytes());
        }
        request.body(()).unwrap().into_parts().0
    }

    fn found(key: impl Key, request: &Parts) -> Option<String> {
        let key = key.of(request)?;
        Some(String::from_utf8(key.to_vec()).unwrap())
    }

    #[test]
    fn keys_are_found_where_they_are() {
        let cart = request("/carts/ann%20b/items?id=7&id=8&name=a+b%26", &[]);
        let some = |key: &str| Some(key.to_owned());
        assert_eq!(found(path_segment(0), &cart), some("carts"));
        assert_eq!(found(path_segment(1), &cart), some("ann b"));
        assert_eq!(found(path_segment(3), &cart), None);
        assert_eq!(found(header("X-User"), &cart), some("ann"));
        assert_eq!(found(header("x-other"), &cart), None);
        assert_eq!(found(query("id"), &cart), some("7"));
        assert_eq!(found(query("name"), &cart), some("a b&"));
        assert_eq!(found(query("i"), &cart), None);
        assert_eq!(found(cookie("session"), &cart), None);
        let cookies = ["theme=dark; session=\"s=1\"", "session=2"];
        assert_eq!(
            found(cookie("session"), &request("/", &cookies)),
            some("s=1")
        );
        let closure = |request: &Parts| Some(request.method.as_str().to_owned().into());
        assert_eq!(found(closure, &cart), some("GET"));
    }

    #[test]
    fn cookies_need_not_be_ascii() {
        let request = request("/", &["name=Jürgen; sessions=1; session = é"]);
        assert_eq!(found(cookie("session"), &request).unwrap(), "é");
    }

    #[test]
    fn a_header_that_would_not_reach_the_application_is_ambiguous() {
        let mut request = request("/", &["session=1"]);
        request
            .headers
            .insert("connection", "Cookie, X-User".parse().unwrap());
        assert!(header("x-user").try_of(&request).is_err());
        assert!(cookie("session").try_of(&request).is_err());
        assert_eq!(header("x-other").try_of(&request), Ok(None));
    }

    #[test]
    fn an_empty_key_is_none() {
        let empty = request("/carts/?id=", &["session="]);
        assert_eq!(found(path_segment(1), &empty), None);
        assert_eq!(found(query("id"), &empty), None);
        assert_eq!(found(cookie("session"), &empty), None);
    }
}
