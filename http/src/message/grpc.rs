//! What gRPC and gRPC-Web ask of a gateway: their timeout, and a status at the end of every call.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, RETRY_AFTER};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};
use http_body::Frame;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use crate::message::body::{Body, BoxError, at_once, boxed, empty};
use crate::message::outcome::EXECUTED;

const STATUS: HeaderName = HeaderName::from_static("grpc-status");
const MESSAGE: HeaderName = HeaderName::from_static("grpc-message");
const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
/// The status that tells a client to call again.
const UNAVAILABLE: u16 = 14;
/// The characters that are percent-encoded in a `grpc-message`.
const IN_MESSAGE: &AsciiSet = &CONTROLS.add(b'%');

/// The protocol of a request or response, by its content type.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Flavor {
    /// Any other HTTP.
    Plain,
    /// gRPC over HTTP/2.
    Grpc,
    /// gRPC-Web, which needs neither HTTP/2 nor trailers.
    Web,
}

impl Flavor {
    /// The protocol that these headers announce.
    pub fn of(headers: &HeaderMap) -> Self {
        let kind = headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes);
        match kind.and_then(|kind| kind.strip_prefix(b"application/grpc")) {
            Some([] | [b'+' | b';' | b' ', ..]) => Self::Grpc,
            Some(rest) if rest.starts_with(b"-web") => Self::Web,
            _ => Self::Plain,
        }
    }

    /// Makes sure that a client of this protocol gets a status, even if the response is the layer's own or breaks off.
    pub fn finish(self, response: Response<Body>) -> Response<Body> {
        let headers = response.headers();
        match self {
            Self::Grpc if Self::of(headers) == self && !headers.contains_key(STATUS) => {
                response.map(|body| boxed(EndsWithStatus(Some(body))))
            }
            Self::Web if headers.contains_key(EXECUTED) && !response.status().is_success() => {
                web_error(response)
            }
            _ => response,
        }
    }
}

/// Whether these are the headers of a gRPC call. gRPC-Web does not count.
pub fn is_grpc(headers: &HeaderMap) -> bool {
    Flavor::of(headers) == Flavor::Grpc
}

/// How long a client waits: a number of at most eight digits and a unit.
pub(crate) fn timeout(headers: &HeaderMap) -> Option<Duration> {
    let value = headers.get(TIMEOUT)?.to_str().ok()?;
    let (number, unit) = value.split_at_checked(value.len().checked_sub(1)?)?;
    if number.len() > 8 || !number.bytes().all(|digit| digit.is_ascii_digit()) {
        return None;
    }
    let number = number.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(number * 3_600),
        "M" => Duration::from_secs(number * 60),
        "S" => Duration::from_secs(number),
        "m" => Duration::from_millis(number),
        "u" => Duration::from_micros(number),
        "n" => Duration::from_nanos(number),
        _ => return None,
    })
}

/// Adds a status and its message to headers or trailers.
pub(crate) fn set_status(fields: &mut HeaderMap, status: u16, text: &str) {
    fields.insert(STATUS, status.into());
    if let Ok(message) = HeaderValue::try_from(utf8_percent_encode(text, IN_MESSAGE).to_string()) {
        fields.insert(MESSAGE, message);
    }
}

/// Turns an error response of the layer into a status. gRPC-Web clients read 502 and 504 as `UNAVAILABLE`, and would retry a call
/// that may have been executed.
fn web_error(response: Response<Body>) -> Response<Body> {
    let (mut head, body) = response.into_parts();
    let status = match head.status.as_u16() {
        400 | 422 => 3,
        403 => 7,
        408 | 504 => 4,
        409 => 6,
        413 | 507 => 8,
        500 => 13,
        503 => UNAVAILABLE,
        _ => 2,
    };
    let text = at_once(body).unwrap_or_default().bytes;
    set_status(
        &mut head.headers,
        status,
        String::from_utf8_lossy(&text).trim_end(),
    );
    head.status = StatusCode::OK;
    head.headers.remove(RETRY_AFTER);
    head.headers.remove(http::header::CONTENT_LENGTH);
    let kind = HeaderValue::from_static("application/grpc-web");
    head.headers.insert(CONTENT_TYPE, kind);
    Response::from_parts(head, empty())
}

/// The trailers of a response that ends early.
pub(crate) fn interrupted(reason: &str) -> HeaderMap {
    let mut trailers = HeaderMap::new();
    let text = format!("the response was interrupted: {reason}");
    set_status(&mut trailers, UNAVAILABLE, &text);
    trailers.insert(EXECUTED, HeaderValue::from_static("maybe"));
    trailers
}

/// Ends with `UNAVAILABLE` where the body fails. Clients report a reset stream as `INTERNAL`, and do not reconnect after that.
/// They never retry a call by themselves once its response has begun.
struct EndsWithStatus(Option<Body>);

impl http_body::Body for EndsWithStatus {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let Some(body) = &mut self.0 else {
            return Poll::Ready(None);
        };
        let error = match ready!(Pin::new(body).poll_frame(cx)) {
            Some(Err(error)) => error,
            frame => return Poll::Ready(frame),
        };
        self.0 = None;
        let trailers = interrupted(&error.to_string());
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.0.as_ref().is_none_or(Body::is_end_stream)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(name: HeaderName, value: &str) -> HeaderMap {
        HeaderMap::from_iter([(name, value.parse().unwrap())])
    }

    #[test]
    fn grpc_web_is_not_grpc() {
        for (kind, flavor) in [
            ("application/grpc", Flavor::Grpc),
            ("application/grpc+proto", Flavor::Grpc),
            ("application/grpc;charset=utf-8", Flavor::Grpc),
            ("application/grpc-web", Flavor::Web),
            ("application/grpc-web-text+proto", Flavor::Web),
            ("application/grpcurl", Flavor::Plain),
            ("application/json", Flavor::Plain),
        ] {
            assert_eq!(Flavor::of(&with(CONTENT_TYPE, kind)), flavor, "{kind}");
        }
    }

    #[test]
    fn the_timeout_of_a_grpc_call_is_read() {
        for (value, expected) in [
            ("250m", Some(Duration::from_millis(250))),
            ("1H", Some(Duration::from_secs(3_600))),
            ("99999999S", Some(Duration::from_secs(99_999_999))),
            ("100000000S", None),
            ("5", None),
            ("S", None),
            ("-5S", None),
            ("5s", None),
            ("", None),
        ] {
            assert_eq!(timeout(&with(TIMEOUT, value)), expected, "{value}");
        }
    }
}
