//! The duties of a gateway towards HTTP/1 heads that hyper's client leaves to its caller (RFC 9112).

use std::time::Duration;

use funk_http::Body;
use funk_http::internal::proxy::Interim;
use http::header::{
    AsHeaderName, CONNECTION, CONTENT_LENGTH, HOST, TE, TRANSFER_ENCODING, UPGRADE,
};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Version};
use hyper::body::{Body as _, Incoming};

use super::SendError;

/// Turns a request of any version into one of HTTP/1.1 with exactly one framing. `host` is for a request that names none.
pub(super) fn prepare(request: &mut Request<Body>, host: &str, interim: Option<&Interim>) {
    *request.version_mut() = Version::HTTP_11;
    let announced = content_length(request.headers());
    let length = match request.is_end_stream() {
        true => Some(0),
        false => announced.or(request.size_hint().exact()),
    };
    let expects_body = matches!(
        *request.method(),
        Method::POST | Method::PUT | Method::PATCH
    );
    let headers = request.headers_mut();
    headers
        .entry(HOST)
        .or_insert_with(|| host.parse().expect("an authority is ASCII"));
    match length {
        Some(0) if announced.is_none() && !expects_body => headers.remove(CONTENT_LENGTH),
        Some(length) => headers.insert(CONTENT_LENGTH, length.into()),
        // Hyper would send no body of unknown length with a GET.
        None => headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked")),
    };
    // With an upgrade `TE` is left out, because some servers compare all of `Connection` with "upgrade".
    if headers.contains_key(UPGRADE) {
        headers.remove(TE);
        headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    } else if headers.contains_key(TE) {
        headers.insert(CONNECTION, HeaderValue::from_static("TE"));
    }
    if let Some(Interim(interim)) = interim.cloned() {
        hyper::ext::on_informational(request, move |response| {
            if response.status() != StatusCode::CONTINUE {
                let mut copy = Response::new(());
                *copy.status_mut() = response.status();
                *copy.headers_mut() = response.headers().clone();
                interim(copy);
            }
        });
    }
}

/// Whether another request may follow this response on its connection.
pub(super) fn stays_open(response: &Response<Incoming>) -> bool {
    let headers = response.headers();
    let has =
        |option| elements(headers, CONNECTION).any(|found| found.eq_ignore_ascii_case(option));
    let is_chunked = headers.contains_key(TRANSFER_ENCODING);
    let has_clear_end = match response.size_hint().exact() {
        // Some programs send the body that they announce even with 204 or 304, or for HEAD. It would pass for the next response.
        Some(0) => !is_chunked && elements(headers, CONTENT_LENGTH).all(|length| length == "0"),
        Some(_) => true,
        None => is_chunked,
    };
    has_clear_end && !has("close") && (response.version() != Version::HTTP_10 || has("keep-alive"))
}

/// Whether the server may close the connection after this response without saying so.
///
/// Uvicorn sends 500 for an unhandled exception, logs it, and closes only then. Many servers do the same after a request that they
/// have not read to its end.
pub(super) fn may_close(response: &Response<Incoming>) -> bool {
    let status = response.status();
    status.is_server_error() || matches!(status.as_u16(), 408 | 413 | 414 | 431)
}

/// Leaves at most one `Content-Length`, which clients of every version accept. Fails if the body cannot be passed on.
pub(super) fn repair(response: &mut Response<Incoming>) -> Result<(), SendError> {
    let may_have_length = response.status() != StatusCode::NO_CONTENT;
    let headers = response.headers_mut();
    let mut codings = headers.get_all(TRANSFER_ENCODING).iter().enumerate();
    if codings.any(|(at, coding)| at > 0 || !coding.as_bytes().eq_ignore_ascii_case(b"chunked")) {
        let reason = "its response has a transfer coding besides chunked";
        return Err(SendError::Lost(reason.to_owned()));
    }
    match content_length(headers).filter(|_| may_have_length) {
        Some(length) => headers.insert(CONTENT_LENGTH, length.into()),
        None => headers.remove(CONTENT_LENGTH),
    };
    Ok(())
}

/// The timeout in `Keep-Alive: timeout=5, max=100`.
pub(super) fn keep_alive(headers: &HeaderMap) -> Option<Duration> {
    elements(headers, "keep-alive").find_map(|parameter| {
        let (name, seconds) = parameter.split_once('=')?;
        let seconds = seconds.trim().trim_matches('"').parse().ok()?;
        let is_timeout = name.trim().eq_ignore_ascii_case("timeout");
        is_timeout.then(|| Duration::from_secs(seconds))
    })
}

/// The number may be repeated (RFC 9110, 8.6). Hyper has rejected a response whose body has conflicting lengths.
fn content_length(headers: &HeaderMap) -> Option<u64> {
    elements(headers, CONTENT_LENGTH).next()?.parse().ok()
}

/// The elements of a comma-separated header.
fn elements(headers: &HeaderMap, name: impl AsHeaderName) -> impl Iterator<Item = &str> {
    let lines = headers.get_all(name).into_iter();
    lines.flat_map(|line| line.to_str().unwrap_or_default().split(',').map(str::trim))
}
