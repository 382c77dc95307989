//! The duties of a gateway towards the head of a request (RFC 9110, 9112 and 9113).
//!
//! Afterwards a request looks the same whichever HTTP version brought it: its target is a path, it has one `Host` and at most one
//! `Cookie`, and no header of the client's connection except an offer to upgrade.

use std::net::IpAddr;

use funk_http::Body;
use funk_http::internal::proxy::{
    FORWARDED_FOR, FORWARDED_HOST, FORWARDED_PROTO, error_response, remove_hops,
};
use http::header::{
    CONNECTION, COOKIE, EXPECT, FORWARDED, HOST, MAX_FORWARDS, TRANSFER_ENCODING, UPGRADE, VIA,
};
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri, Version,
};

use crate::headers::{is_forwarding, needs_explanation, remove_if};

/// Why the proxy responds to a request itself.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Rejection(StatusCode, &'static str);

impl Rejection {
    pub(super) const TOO_MANY_CONNECTIONS: Self = Self(
        StatusCode::SERVICE_UNAVAILABLE,
        "this proxy has too many connections; retry later, or at another one",
    );
    pub(super) const NOT_ENCRYPTED: Self = Self::bad("this port expects TLS; use https://");

    const fn bad(reason: &'static str) -> Self {
        Self(StatusCode::BAD_REQUEST, reason)
    }

    pub(super) fn response(self, is_grpc: bool) -> Response<Body> {
        let grpc = match self.0 {
            StatusCode::SERVICE_UNAVAILABLE => 14,
            StatusCode::BAD_REQUEST => 3,
            _ => 12,
        };
        error_response(self.0, is_grpc.then_some(grpc), false, self.1.to_owned())
    }
}

/// What the program is told about a client's connection.
pub(super) struct Forwarded {
    client: HeaderValue,
    scheme: HeaderValue,
    /// Whether the client is one of `--trusted-proxies`.
    is_trusted: bool,
}

impl Forwarded {
    pub(super) fn new(client: IpAddr, is_encrypted: bool, is_trusted: bool) -> Self {
        Self {
            client: HeaderValue::try_from(client.to_string()).expect("an address is ASCII"),
            scheme: HeaderValue::from_static(if is_encrypted { "https" } else { "http" }),
            is_trusted,
        }
    }

    fn add_to(&self, headers: &mut HeaderMap, version: Version) {
        if !self.is_trusted {
            remove_if(headers, |name| {
                let is_claim = is_forwarding(name.as_ref());
                if is_claim && needs_explanation(name) {
                    let client = self.client.to_str().unwrap_or_default();
                    tracing::warn!(
                        "discarding the request header {name} from {client}, because any client could set it; if that is your \
                         load balancer, name it with --trusted-proxies"
                    );
                }
                is_claim
            });
        }
        // For these four. It fails only if the map is full, which the limit on lines prevents.
        let _ = headers.try_reserve(4);
        append_to_list(headers, FORWARDED_FOR, self.client.clone());
        // A load balancer in front knows better what the client used.
        if !headers.contains_key(FORWARDED_PROTO) {
            headers.append(FORWARDED_PROTO, self.scheme.clone());
        }
        if !headers.contains_key(FORWARDED_HOST)
            && let Some(host) = headers.get(HOST).cloned()
        {
            headers.append(FORWARDED_HOST, host);
        }
        let via = match version {
            Version::HTTP_2 => "2 funk",
            Version::HTTP_10 => "1.0 funk",
            _ => "1.1 funk",
        };
        append_to_list(headers, VIA, HeaderValue::from_static(via));
    }
}

pub(super) fn normalise<B>(
    request: &mut Request<B>,
    forwarded: &Forwarded,
) -> Result<(), Rejection> {
    if request.method() == Method::CONNECT {
        let reason = "CONNECT is not supported; open WebSockets over HTTP/1.1";
        return Err(Rejection(StatusCode::NOT_IMPLEMENTED, reason));
    }
    if has_transfer_coding(request.headers()) {
        let reason = "the only supported transfer coding is chunked; use Content-Encoding";
        return Err(Rejection(StatusCode::NOT_IMPLEMENTED, reason));
    }
    settle_host(request)?;
    settle_target(request)?;
    count_forward(request)?;
    let version = request.version();
    let headers = request.headers_mut();
    remove_client_hops(headers, version);
    // Hyper sends 100 when the body is first read.
    let is_continue = |value: &HeaderValue| value.as_bytes().eq_ignore_ascii_case(b"100-continue");
    if headers.get(EXPECT).is_some_and(is_continue) {
        headers.remove(EXPECT);
    }
    join_lines(headers, COOKIE, b"; ");
    forwarded.add_to(headers, version);
    Ok(())
}

/// Whether the body has a transfer coding besides `chunked`. Hyper would not decode it, and the next hop would not know of it.
fn has_transfer_coding(headers: &HeaderMap) -> bool {
    let mut codings = headers.get_all(TRANSFER_ENCODING).iter();
    let is_other = |coding: &HeaderValue| !coding.as_bytes().eq_ignore_ascii_case(b"chunked");
    codings.next().is_some_and(is_other) || codings.next().is_some()
}

/// Leaves one valid `Host`. The authority of the target takes precedence (RFC 9112, 3.2.2, and RFC 9113, 8.3.1).
fn settle_host<B>(request: &mut Request<B>) -> Result<(), Rejection> {
    const INVALID: Rejection =
        Rejection::bad("the host is invalid; expected a name or address, and optionally a port");
    let mut hosts = request.headers().get_all(HOST).iter();
    let host = hosts.next().map(HeaderValue::as_bytes);
    if hosts.next().is_some() {
        return Err(Rejection::bad(
            "the request has several Host headers; send one",
        ));
    }
    let version = request.version();
    let authority = request.uri().authority();
    let authority = authority.map(|authority| authority.as_str().as_bytes());
    let is_allowed =
        |byte: &u8| byte.is_ascii_alphanumeric() || b".-:_[]%~!$&'()*+,;=".contains(byte);
    if !host.into_iter().chain(authority).flatten().all(is_allowed) {
        return Err(INVALID);
    }
    match (version, host, authority) {
        (Version::HTTP_11, None, _) | (Version::HTTP_2, None, None) => Err(Rejection::bad(
            "the request names no host; send a Host header",
        )),
        (Version::HTTP_2, Some(host), Some(authority)) if !host.eq_ignore_ascii_case(authority) => {
            Err(Rejection::bad(
                "Host and :authority differ; send only :authority",
            ))
        }
        (_, _, Some(authority)) => {
            let host = HeaderValue::from_bytes(authority).map_err(|_| INVALID)?;
            request.headers_mut().insert(HOST, host);
            Ok(())
        }
        (_, _, None) => Ok(()),
    }
}

/// Reduces the target to its path and query, or to the `*` of `OPTIONS`.
fn settle_target<B>(request: &mut Request<B>) -> Result<(), Rejection> {
    const INVALID: Rejection =
        Rejection::bad("the request target must be a path that begins with /");
    let uri = request.uri();
    let target = uri.path_and_query().ok_or(INVALID)?;
    let is_asterisk = target == "*" && request.method() == Method::OPTIONS;
    if !is_asterisk && !target.path().starts_with('/') {
        return Err(INVALID);
    }
    if target.as_str().starts_with('?') {
        *request.uri_mut() = Uri::try_from(format!("/{}", target.as_str())).map_err(|_| INVALID)?;
    } else if uri.authority().is_some() {
        *request.uri_mut() = target.clone().into();
    }
    Ok(())
}

/// Applies `Max-Forwards` (RFC 9110, 7.6.2).
fn count_forward<B>(request: &mut Request<B>) -> Result<(), Rejection> {
    let status = match *request.method() {
        Method::OPTIONS => StatusCode::OK,
        Method::TRACE => StatusCode::NOT_IMPLEMENTED,
        _ => return Ok(()),
    };
    let left = request.headers().get(MAX_FORWARDS);
    match left.and_then(|left| left.to_str().ok()?.parse::<u64>().ok()) {
        Some(0) => {
            return Err(Rejection(
                status,
                "not forwarded, because Max-Forwards is 0",
            ));
        }
        Some(left) => drop(
            request
                .headers_mut()
                .insert(MAX_FORWARDS, (left - 1).into()),
        ),
        None => {}
    }
    Ok(())
}

/// Removes the hop-by-hop headers. `Connection` cannot remove the host, nor what earlier proxies have recorded.
fn remove_client_hops(headers: &mut HeaderMap, version: Version) {
    let is_harmless = |value: &HeaderValue| {
        let value = value.as_bytes();
        value.eq_ignore_ascii_case(b"keep-alive") || value.eq_ignore_ascii_case(b"close")
    };
    if headers.get_all(CONNECTION).iter().all(is_harmless) && !headers.contains_key(UPGRADE) {
        return remove_hops(headers);
    }
    let protected = [
        HOST,
        FORWARDED,
        FORWARDED_FOR,
        FORWARDED_HOST,
        FORWARDED_PROTO,
        VIA,
    ];
    let upgrade = (version == Version::HTTP_11).then_some(UPGRADE);
    let mut kept = HeaderMap::new();
    for name in protected.into_iter().chain(upgrade) {
        for value in headers.get_all(&name) {
            kept.append(&name, value.clone());
        }
    }
    remove_hops(headers);
    if kept.contains_key(UPGRADE) {
        kept.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    }
    headers.extend(kept);
}

/// Adds an element to a list, and puts it on one line: many programs read only one.
fn append_to_list(headers: &mut HeaderMap, name: HeaderName, element: HeaderValue) {
    if headers.append(&name, element) {
        join_lines(headers, name, b", ");
    }
}

fn join_lines(headers: &mut HeaderMap, name: HeaderName, separator: &[u8]) {
    let lines = headers.get_all(&name);
    if lines.iter().nth(1).is_none() {
        return;
    }
    let lines = lines.iter().map(HeaderValue::as_bytes);
    let lines: Vec<_> = lines.filter(|line| !line.is_empty()).collect();
    let joined = HeaderValue::from_bytes(&lines.join(separator));
    headers.insert(name, joined.expect("the parts are valid"));
}

#[cfg(test)]
mod tests {
    use super::*;

    const H10: Version = Version::HTTP_10;
    const H11: Version = Version::HTTP_11;
    const H2: Version = Version::HTTP_2;

    /// Normalises "METHOD target|name: value|...", and returns it in that form with sorted headers, or the status.
    fn normalised(version: Version, text: &str, is_trusted: bool) -> Result<String, u16> {
        let mut lines = text.split('|');
        let (method, target) = lines.next().unwrap().split_once(' ').unwrap();
        let mut request = Request::builder()
            .method(method)
            .uri(target)
            .version(version);
        for (name, value) in lines.map(|line| line.split_once(": ").unwrap()) {
            request = request.header(name, value);
        }
        let mut request = request.body(()).unwrap();
        let forwarded = Forwarded::new([127, 0, 0, 1].into(), false, is_trusted);
        normalise(&mut request, &forwarded).map_err(|rejection| rejection.0.as_u16())?;
        let headers = request.headers().iter();
        let mut lines: Vec<_> = headers
            .map(|(name, value)| format!("{name}: {}", value.to_str().unwrap()))
            .collect();
        lines.sort();
        Ok(format!("{method} {}|{}|", request.uri(), lines.join("|")))
    }

    #[test]
    fn ambiguous_and_unsupported_requests_are_rejected() {
        for (version, request, status) in [
            (H11, "GET /", 400),
            (H11, "GET http://a/", 400),
            (H2, "GET /", 400),
            (H11, "GET /|host: a|host: a", 400),
            (H10, "GET /|host: a|host: b", 400),
            (H11, "GET /|host: a/b", 400),
            (H11, "GET /|host: a b", 400),
            (H2, "GET http://user@a/", 400),
            (H2, "GET http://a/|host: b", 400),
            (H11, "GET *|host: a", 400),
            (H11, "GET a:80|host: a", 400),
            (H11, "CONNECT a:80|host: a", 501),
            (H11, "POST /|host: a|transfer-encoding: gzip, chunked", 501),
            (
                H11,
                "POST /|host: a|transfer-encoding: chunked|transfer-encoding: chunked",
                501,
            ),
            (H11, "OPTIONS *|host: a|max-forwards: 0", 200),
            (H11, "TRACE /|host: a|max-forwards: 0", 501),
        ] {
            assert_eq!(
                normalised(version, request, false),
                Err(status),
                "{request}"
            );
        }
    }

    #[test]
    fn requests_look_the_same_in_every_version() {
        for (version, request, has, lacks) in [
            (
                H11,
                "GET http://a:1/b?c|host: z",
                "GET /b?c|host: a:1|",
                "z",
            ),
            (H11, "GET http://a?c|host: a", "GET /?c|", "//"),
            (H11, "GET http://a|host: a", "GET /|", "//"),
            (
                H2,
                "GET http://[::1]:1//b",
                "GET //b|host: [::1]:1|via: 2 funk|",
                "http:",
            ),
            (
                H2,
                "GET http://a/|host: A",
                "|x-forwarded-host: a|x-forwarded-proto: http|",
                "A",
            ),
            (
                H10,
                "GET /|upgrade: websocket|connection: upgrade",
                "via: 1.0 funk",
                "upgrade",
            ),
            (
                H11,
                "OPTIONS *|host: a|max-forwards: 2",
                "OPTIONS *|host: a|max-forwards: 1|",
                "2|",
            ),
            (
                H11,
                "GET /|host: a|max-forwards: 0",
                "max-forwards: 0",
                "upgrade",
            ),
            (
                H2,
                "GET http://a/|cookie: b=1|cookie: c=2",
                "|cookie: b=1; c=2|",
                "cookie: c",
            ),
            (
                H11,
                "PUT /|host: a|expect: 100-Continue|via: 1.1 b",
                "via: 1.1 b, 1.1 funk",
                "expect",
            ),
            (
                H11,
                "GET /|host: a|connection: host, x-hop|x-hop: 1",
                "|host: a|",
                "x-hop",
            ),
            (
                H11,
                "GET /|host: a|upgrade: websocket|connection: Upgrade, funk-epoch|keep-alive: 1",
                "|connection: upgrade|host: a|upgrade: websocket|",
                "funk-epoch",
            ),
        ] {
            let found = normalised(version, request, false).unwrap();
            assert!(
                found.contains(has) && !found.contains(lacks),
                "{request}: {found}"
            );
        }
    }

    #[test]
    fn what_earlier_proxies_recorded_is_kept_only_from_a_trusted_peer() {
        let request = "GET /|host: a|x-forwarded-for: 192.0.2.1|x-forwarded-for: 192.0.2.2|x-forwarded-proto: https|\
                       x-forwarded-host: b|forwarded: for=c|x_forwarded_for: d|connection: X-Forwarded-For, x-forwarded-proto";
        assert_eq!(
            normalised(H11, request, true).unwrap(),
            "GET /|forwarded: for=c|host: a|via: 1.1 funk|x-forwarded-for: 192.0.2.1, 192.0.2.2, 127.0.0.1|\
             x-forwarded-host: b|x-forwarded-proto: https|x_forwarded_for: d|"
        );
        assert_eq!(
            normalised(H11, request, false).unwrap(),
            "GET /|host: a|via: 1.1 funk|x-forwarded-for: 127.0.0.1|x-forwarded-host: a|x-forwarded-proto: http|"
        );
    }
}
