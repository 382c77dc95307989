//! `--key`: where the key of a request is.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use funk_http::key::{self, Ambiguous, Key};
use http::HeaderName;
use http::request::Parts;

#[derive(Clone)]
pub(super) enum KeyIn {
    /// The text is the argument, with the name of a header in lower case.
    Head(String, Arc<dyn Key>),
    /// The names of nested fields of the body, from the outside in.
    Json(Vec<String>),
    None,
}

pub(super) fn parse(text: &str) -> Result<KeyIn, String> {
    let allowed = "expected path:N, header:NAME, query:NAME, cookie:NAME, json:FIELD or none, for example path:1 for /carts/ann";
    let head = |key: Arc<dyn Key>| KeyIn::Head(text.to_owned(), key);
    let found = match text.split_once(':') {
        None if text == "none" => Some(KeyIn::None),
        Some(("path", index)) => index
            .parse()
            .ok()
            .map(|index| head(Arc::new(key::path_segment(index)))),
        Some(("header", name)) if name.parse::<HeaderName>().is_ok() => Some(KeyIn::Head(
            text.to_ascii_lowercase(),
            Arc::new(key::header(name)),
        )),
        Some(("query", name)) if !name.is_empty() => Some(head(Arc::new(key::query(name)))),
        Some(("cookie", name)) if !name.is_empty() => Some(head(Arc::new(key::cookie(name)))),
        Some(("json", field)) if !field.split('.').any(str::is_empty) => {
            Some(KeyIn::Json(field.split('.').map(str::to_owned).collect()))
        }
        _ => None,
    };
    found.ok_or_else(|| allowed.to_owned())
}

impl KeyIn {
    /// Access logs show URLs, but neither headers nor bodies.
    pub(super) fn may_be_secret(&self) -> bool {
        match self {
            Self::Head(text, _) => !text.starts_with("path:") && !text.starts_with("query:"),
            Self::Json(_) => true,
            Self::None => false,
        }
    }

    /// The key, unless it is in the body.
    pub(super) fn in_head(&self, request: &Parts) -> Result<Option<Bytes>, Ambiguous> {
        match self {
            Self::Head(_, key) => key.try_of(request),
            Self::Json(_) | Self::None => Ok(None),
        }
    }
}

impl PartialEq for KeyIn {
    fn eq(&self, other: &Self) -> bool {
        format!("{self:?}") == format!("{other:?}")
    }
}

/// As it is written in an argument.
impl fmt::Debug for KeyIn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Head(text, _) => f.write_str(text),
            Self::Json(field) => write!(f, "json:{}", field.join(".")),
            Self::None => f.write_str("none"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_place_of_a_key_is_parsed() {
        let request = http::Request::get("/carts/ann?id=bob").header("x-user", "cid");
        let (request, ()) = request
            .header("cookie", "s=dan")
            .body(())
            .unwrap()
            .into_parts();
        for (text, key) in [
            ("path:1", Some("ann")),
            ("query:id", Some("bob")),
            ("header:X-User", Some("cid")),
            ("cookie:s", Some("dan")),
            ("json:user.id", None),
            ("none", None),
        ] {
            let found = parse(text).unwrap().in_head(&request).unwrap();
            assert_eq!(found, key.map(Bytes::from), "{text}");
        }
        for wrong in [
            "",
            "path",
            "path:x",
            "path:-1",
            "header:",
            "header:a b",
            "body:x",
            "json:",
            "json:a..b",
        ] {
            assert!(parse(wrong).unwrap_err().contains("path:1"), "{wrong}");
        }
    }
}
