//! `json:FIELD`: a key in the body of a request.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use funk::runtime::Environment;
use funk_http::Body;
use funk_http::internal::identity::Buffered;
use funk_http::internal::proxy::Failure;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use http::{HeaderMap, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Body as _;
use serde::Deserializer;
use serde::de::{DeserializeSeed, Error, IgnoredAny, MapAccess, Visitor};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::Rejection;

/// The largest body that is searched for a key: the default limit of nginx for any body.
const MAX_BODY_BYTES: usize = 1 << 20;
/// Most bytes of all bodies in memory, until they have been forwarded. Only bytes that have arrived count, so silent clients take none.
const MAX_BUFFERED_BYTES: usize = 256 << 20;
/// The longest key. It must fit a header.
const MAX_KEY_BYTES: usize = 1 << 10;
/// JavaScript rounds larger integers, so that different numbers become the same key.
const MAX_INTEGER: u64 = (1 << 53) - 1;

/// Receives bodies and finds their keys.
pub(super) struct JsonReader {
    capacity: Arc<Semaphore>,
}

/// A body that counts against [`MAX_BUFFERED_BYTES`] as long as any part of it exists.
struct Counted {
    bytes: BytesMut,
    _permit: Option<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl JsonReader {
    pub(super) fn new() -> Self {
        Self {
            capacity: Arc::new(Semaphore::new(MAX_BUFFERED_BYTES)),
        }
    }

    /// Returns the key, and the body unchanged.
    pub(super) async fn key(
        &self,
        field: &[String],
        headers: &HeaderMap,
        body: Body,
        environment: &Environment,
        timeout: Duration,
    ) -> Result<(Option<Bytes>, Body), Rejection> {
        if body.is_end_stream() {
            return Ok((None, body));
        }
        let received = environment.timeout(timeout, self.receive(body)).await;
        let body = received.ok_or(Failure::SlowRequest(timeout))??;
        if body.bytes.is_empty() {
            return Ok((None, body.into()));
        }
        if !is_plain_json(headers) {
            let reason = "the key is in the body: send it with Content-Type: application/json, in UTF-8 and uncompressed";
            return Err(Rejection::invalid(
                StatusCode::UNSUPPORTED_MEDIA_TYPE,
                reason.to_owned(),
            ));
        }
        let key = find(field, &body.bytes).map_err(|reason| {
            Failure::Invalid(format!(
                "cannot read the key `{}` from the body: {reason}",
                field.join(".")
            ))
        })?;
        Ok((key, body.into()))
    }

    async fn receive(&self, mut body: Body) -> Result<Buffered, Rejection> {
        let (mut bytes, mut trailers) = (BytesMut::new(), None);
        let mut held: Option<OwnedSemaphorePermit> = None;
        check_size(body.size_hint().lower())?;
        while let Some(frame) = body.frame().await {
            let frame = frame
                .map_err(|error| Failure::Invalid(format!("the body was cut off: {error}")))?;
            let data = match frame.into_data() {
                Ok(data) => data,
                Err(frame) => {
                    trailers = frame.into_trailers().ok();
                    continue;
                }
            };
            check_size((bytes.len() + data.len()) as u64)?;
            let permit = self
                .capacity
                .clone()
                .try_acquire_many_owned(data.len() as u32);
            let permit = permit.map_err(|_| {
                Failure::NotExecuted("too many bodies are waiting to be forwarded".to_owned())
            })?;
            match &mut held {
                Some(held) => held.merge(permit),
                None => held = Some(permit),
            }
            bytes.extend_from_slice(&data);
        }
        Ok(Buffered {
            bytes: Bytes::from_owner(Counted {
                bytes,
                _permit: held,
            }),
            trailers,
        })
    }
}

fn check_size(bytes: u64) -> Result<(), Rejection> {
    if bytes <= MAX_BODY_BYTES as u64 {
        return Ok(());
    }
    let reason = format!("a body that contains the key may have at most {MAX_BODY_BYTES} bytes");
    Err(Rejection::invalid(StatusCode::PAYLOAD_TOO_LARGE, reason))
}

/// Whether the program will parse the same text as the proxy. The same bytes can also be a form, or text in another charset.
fn is_plain_json(headers: &HeaderMap) -> bool {
    let lines = |name| {
        let lines = headers.get_all(name).iter();
        lines.map(|line| String::from_utf8_lossy(line.as_bytes()).to_ascii_lowercase())
    };
    let types: Vec<String> = lines(CONTENT_TYPE).collect();
    let [content_type] = &types[..] else {
        return false;
    };
    let mut parts = content_type.split(';').map(str::trim);
    let subtype = parts
        .next()
        .and_then(|kind| kind.strip_prefix("application/"));
    let is_utf8 = |parameter: &str| {
        matches!(
            &*parameter.replace('"', ""),
            "charset=utf-8" | "charset=utf8"
        )
    };
    subtype.is_some_and(|subtype| subtype == "json" || subtype.ends_with("+json"))
        && !content_type.contains(',')
        && parts.all(|parameter| !parameter.starts_with("charset") || is_utf8(parameter))
        && lines(CONTENT_ENCODING).all(|encoding| encoding == "identity")
}

fn find(field: &[String], body: &[u8]) -> Result<Option<Bytes>, String> {
    let text = str::from_utf8(body).map_err(|_| "it is not UTF-8")?;
    let mut parser = serde_json::Deserializer::from_str(text);
    let key = Field(field).deserialize(&mut parser);
    let key = key.and_then(|key| parser.end().map(|()| key));
    Ok(key.map_err(|error| error.to_string())?.map(Bytes::from))
}

/// Maps letters that a case-insensitive comparison takes for equal, such as `S`, `s` and `ſ`, to the same one.
pub(super) fn fold_case(text: &str) -> impl Iterator<Item = char> {
    text.chars()
        .flat_map(char::to_uppercase)
        .flat_map(char::to_lowercase)
}

/// Go and .NET match fields in any case, protobuf accepts `userId` for `user_id`, and C stops at NUL. `_id` is not `id`.
fn fold_name(name: &str) -> impl Iterator<Item = char> {
    let letters = fold_case(name)
        .take_while(|&letter| letter != '\0')
        .enumerate();
    letters.filter_map(|(at, letter)| (at == 0 || !matches!(letter, '_' | '-')).then_some(letter))
}

/// Descends through objects by these names. The value at the end is the key.
struct Field<'a>(&'a [String]);

impl<'de> DeserializeSeed<'de> for Field<'_> {
    type Value = Option<String>;

    fn deserialize<D: Deserializer<'de>>(self, value: D) -> Result<Self::Value, D::Error> {
        value.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Field<'_> {
    type Value = Option<String>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            [] => f.write_str("a string or an integer"),
            _ => f.write_str("an object"),
        }
    }

    fn visit_unit<E: Error>(self) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_str<E: Error>(self, key: &str) -> Result<Self::Value, E> {
        if !self.0.is_empty() {
            return Err(E::custom("expected an object"));
        }
        if key.len() > MAX_KEY_BYTES || key.contains('\0') {
            return Err(E::custom(format!(
                "it has more than {MAX_KEY_BYTES} bytes, or contains NUL"
            )));
        }
        Ok((!key.is_empty()).then(|| key.to_owned()))
    }

    fn visit_u64<E: Error>(self, key: u64) -> Result<Self::Value, E> {
        self.visit_i64(key.try_into().unwrap_or(i64::MAX))
    }

    fn visit_i64<E: Error>(self, key: i64) -> Result<Self::Value, E> {
        if key.unsigned_abs() > MAX_INTEGER {
            return Err(E::custom(
                "some parsers round so large a number; send it as a string",
            ));
        }
        self.visit_str(&key.to_string())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Self::Value, A::Error> {
        let [wanted, inner @ ..] = self.0 else {
            return Err(A::Error::custom("expected a string or an integer"));
        };
        let mut found = None;
        while let Some(name) = object.next_key::<String>()? {
            if !fold_name(&name).eq(fold_name(wanted)) {
                object.next_value::<IgnoredAny>()?;
            } else if name != *wanted {
                return Err(A::Error::custom(format!(
                    "only some parsers read {name:?} as {wanted:?}"
                )));
            } else if found
                .replace(object.next_value_seed(Field(inner))?)
                .is_some()
            {
                return Err(A::Error::custom(format!(
                    "the field {wanted:?} is repeated"
                )));
            }
        }
        Ok(found.flatten())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(field: &str, body: &str) -> Result<Option<Bytes>, String> {
        let field: Vec<String> = field.split('.').map(str::to_owned).collect();
        find(&field, body.as_bytes())
    }

    #[test]
    fn a_key_is_a_string_or_an_integer() {
        for (field, body, expected) in [
            (
                "id",
                r#" {"a":[{"id":1}],"_id":2,"\u0069d":"\u0061nn"} "#,
                Some("ann"),
            ),
            ("id", r#"{"id":7}"#, Some("7")),
            ("id", r#"{"id":"7"}"#, Some("7")),
            (
                "id",
                r#"{"id":-9007199254740991}"#,
                Some("-9007199254740991"),
            ),
            ("user.id", r#"{"id":1,"user":{"id":2}}"#, Some("2")),
            ("user.id", r#"{"user":null}"#, None),
            ("id", r#"{"id":""}"#, None),
            ("id", "{}", None),
        ] {
            assert_eq!(key(field, body), Ok(expected.map(Bytes::from)), "{body}");
        }
    }

    #[test]
    fn a_body_that_parsers_read_differently_is_rejected() {
        let long = format!(r#"{{"id":"{}"}}"#, "x".repeat(MAX_KEY_BYTES + 1));
        for (field, body, reason) in [
            ("id", r#"{"id":"ann","id":"bob"}"#, "repeated"),
            ("id", r#"{"id":null,"\u0069d":"bob"}"#, "repeated"),
            ("user.id", r#"{"user":{},"user":{"id":1}}"#, "repeated"),
            ("id", r#"{"id":"ann","ID":"bob"}"#, "only some"),
            ("id", r#"{"id\u0000":"bob"}"#, "only some"),
            ("user", r#"{"uſer":"bob"}"#, "only some"),
            ("user_id", r#"{"userId":"bob"}"#, "only some"),
            ("id", r#"{"id":7.0}"#, "integer"),
            ("id", r#"{"id":-0}"#, "integer"),
            ("id", r#"{"id":9007199254740992}"#, "as a string"),
            ("id", r#"{"id":["ann"]}"#, "integer"),
            ("id", r#"{"id":{}}"#, "integer"),
            ("id", r#"{"id":"\ud800"}"#, "escape"),
            ("id", &long, "1024 bytes"),
            ("id", r#"[{"id":"ann"}]"#, "object"),
            ("id", r#""ann""#, "object"),
            ("id", r#"{"id":"ann"}{"id":"bob"}"#, "trailing"),
            ("id", r#"{/**/"id":"ann"}"#, "line 1"),
        ] {
            let error = key(field, body).unwrap_err();
            assert!(error.contains(reason), "{body}: {error}");
        }
        assert!(key("id", &format!(r#"{{"a":{}"#, "[".repeat(MAX_BODY_BYTES))).is_err());
    }

    #[test]
    fn only_uncompressed_json_in_utf8_is_read() {
        for (lines, expected) in [
            ("content-type:application/json", true),
            ("content-type:Application/JSON; charset=\"UTF-8\"", true),
            (
                "content-type:application/merge-patch+json;v=2\ncontent-encoding:identity",
                true,
            ),
            ("accept:application/json", false),
            ("content-type:application/x-www-form-urlencoded", false),
            ("content-type:application/json; charset=utf-7", false),
            ("content-type:application/json;a, text/plain", false),
            (
                "content-type:application/json\ncontent-type:text/plain",
                false,
            ),
            (
                "content-type:application/json\ncontent-encoding:gzip",
                false,
            ),
        ] {
            let pairs = lines.lines().map(|line| line.split_once(':').unwrap());
            let headers =
                pairs.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
            assert_eq!(is_plain_json(&headers.collect()), expected, "{lines}");
        }
    }

    #[tokio::test]
    async fn bodies_share_a_limit_until_they_are_dropped() {
        let reader = JsonReader {
            capacity: Arc::new(Semaphore::new(4)),
        };
        let receive = |text: &'static str| {
            reader.receive(
                Buffered {
                    bytes: text.into(),
                    trailers: None,
                }
                .into(),
            )
        };
        let waiting = receive("1234").await.ok();
        assert!(waiting.is_some() && receive("1").await.is_err());
        drop(waiting);
        assert!(receive("1234").await.is_ok());
        let rejection = receive("12345").await.unwrap_err();
        assert!(matches!(rejection.failure, Failure::NotExecuted(_)));
    }
}
