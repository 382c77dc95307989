//! Extractors for a request's key: from its path, a header, its query or a cookie.
//!
//! Requests with the same key belong to the same shard. One without a key is handled by the node that it arrives at, without
//! a [`Shard`](crate::Shard).

use std::borrow::Cow;

use bytes::Bytes;
use http::header::COOKIE;
use http::request::Parts;
use percent_encoding::percent_decode_str;

/// Finds the key of a request. Closures are keys, too: `|request: &http::request::Parts| Option<Bytes>`.
pub trait Key: Send + Sync + 'static {
    /// The request's key, or `None` if it has none.
    fn of(&self, request: &Parts) -> Option<Bytes>;
}

impl<F> Key for F
where
    F: Fn(&Parts) -> Option<Bytes> + Send + Sync + 'static,
{
    fn of(&self, request: &Parts) -> Option<Bytes> {
        self(request)
    }
}

/// A segment of the path, counted from 0: that of `/carts/ann` are `carts` and `ann`. Percent-encoding is undone, so that a
/// key is the same however its client writes it.
pub fn path_segment(index: usize) -> impl Key {
    move |request: &Parts| {
        let path = request.uri.path().trim_start_matches('/');
        bytes(percent_decode_str(path.split('/').nth(index)?).into())
    }
}

/// The value of a header, such as `x-user`. For gRPC: a field of the metadata.
pub fn header(name: &str) -> impl Key + use<> {
    let name = name.to_ascii_lowercase();
    move |request: &Parts| bytes(request.headers.get(&name)?.as_bytes().into())
}

/// The first parameter of this name in the query: `id` in `/carts?id=7`.
pub fn query(name: &str) -> impl Key + use<> {
    let name = name.to_owned();
    move |request: &Parts| {
        let mut pairs = form_urlencoded::parse(request.uri.query()?.as_bytes());
        let (_, value) = pairs.find(|(found, _)| *found == name)?;
        bytes(value.as_bytes().into())
    }
}

/// The value of a cookie.
pub fn cookie(name: &str) -> impl Key + use<> {
    let name = name.to_owned();
    move |request: &Parts| {
        let headers = request.headers.get_all(COOKIE).iter();
        // As bytes: browsers send cookies that are not ASCII.
        let mut pairs = headers.flat_map(|value| value.as_bytes().split(|&byte| byte == b';'));
        let mut value = pairs.find_map(|pair| {
            let rest = pair.trim_ascii().strip_prefix(name.as_bytes())?;
            Some(rest.trim_ascii().strip_prefix(b"=")?.trim_ascii())
        })?;
        while let [b'"', rest @ ..] | [rest @ .., b'"'] = value {
            value = rest;
        }
        bytes(value.into())
    }
}

fn bytes(value: Cow<'_, [u8]>) -> Option<Bytes> {
    (!value.is_empty()).then(|| Bytes::copy_from_slice(&value))
}

#[cfg(test)]
mod tests {
    use http::Request;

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
    fn an_empty_key_is_none() {
        let empty = request("/carts/?id=", &["session="]);
        assert_eq!(found(path_segment(1), &empty), None);
        assert_eq!(found(query("id"), &empty), None);
        assert_eq!(found(cookie("session"), &empty), None);
    }
}
