//! The encoding of requests and responses between nodes: a head, followed by the body if that is small.
//!
//! Both are sent as bodies of a call ([`funk::Cluster::call`]), and so have its guarantees.

use std::borrow::Cow;

use bytes::Bytes;
use funk::Metadata;
use http::header::{CONNECTION, HOST, TE};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Version};
use serde::{Deserialize, Serialize};

use crate::internal::proxy::HasKind;
use crate::message::body::{Body, Buffered};

/// First byte of either. Another layout gets another number.
const LAYOUT: u8 = 1;
/// The same layout, for a request that [`HasKind`].
const LAYOUT_WITH_KIND: u8 = 2;
/// Headers that the layer adds to a response: owner, shard and token.
const SIGNED: usize = 3;

/// The addresses of the client and of the proxies that a request has passed.
pub const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
/// The scheme that the client used.
pub const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
/// The host that the client named.
pub const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");

/// Hop-by-hop headers, besides those that `Connection` names.
fn is_hop(name: &HeaderName) -> bool {
    // Text is compared by its length first, which is several times as fast as comparing names.
    matches!(
        name.as_str(),
        "connection" | "keep-alive" | "proxy-connection" | "te" | "transfer-encoding" | "upgrade"
    )
}

/// Where the body of a request is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum RequestContent {
    /// Behind the head.
    Buffered,
    /// Comes through a tunnel.
    Streamed,
    /// The request itself comes through a tunnel: it wants another protocol.
    Upgrade,
    /// There is no request: the call resumes one that was [suspended](ResponseContent::Suspended).
    Resume,
}

/// Where the body of a response is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum ResponseContent {
    /// Behind the head.
    Buffered,
    /// To be fetched through the tunnel of this number.
    Streamed(u64),
    /// It could not be offered.
    Lost,
    /// The response itself comes through the tunnel of the request.
    Upgrade,
    /// There is no response yet, and the origin is to resume the request. Only if it [accepts](Accepts) that.
    Suspended,
    /// There is no response: the request was cancelled, or cannot be resumed. It is no longer running.
    Gone,
    /// Behind the head, and the application asks for [the next owner](crate::internal::proxy::TryNextOwner). Only if the origin
    /// [accepts](Accepts) that.
    Declined,
}

/// What an origin accepts besides a response. It is metadata of the call, which nodes that do not know it ignore.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Accepts {
    pub(crate) suspension: bool,
    pub(crate) interim: bool,
    pub(crate) declining: bool,
    /// A tunnel with [flow control](crate::streams::credit).
    pub(crate) credit: bool,
}

impl Accepts {
    const NAME: &str = "funk-http-accepts";

    pub(crate) fn of(metadata: &Metadata) -> Self {
        let bits = metadata
            .get(Self::NAME)
            .and_then(|value| value.first().copied());
        let has = |bit: u8| bits.is_some_and(|bits| bits & bit != 0);
        Self {
            suspension: has(1),
            interim: has(2),
            declining: has(4),
            credit: has(8),
        }
    }

    pub(crate) fn add_to(self, call: funk::Request) -> funk::Request {
        static BITS: [u8; 16] = [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15];
        match usize::from(self.suspension)
            | usize::from(self.interim) << 1
            | usize::from(self.declining) << 2
            | usize::from(self.credit) << 3
        {
            0 => call,
            bits => call.metadata(Self::NAME, &BITS[bits..=bits]),
        }
    }
}

type Fields<'a> = Vec<(&'a str, &'a [u8])>;

#[derive(Serialize, Deserialize)]
struct RequestHead<'a> {
    method: &'a str,
    uri: &'a str,
    version: u8,
    #[serde(borrow)]
    headers: Fields<'a>,
    #[serde(borrow)]
    trailers: Option<Fields<'a>>,
    content: RequestContent,
    exchange: u64,
}

#[derive(Serialize, Deserialize)]
struct ResponseHead<'a> {
    status: u16,
    #[serde(borrow)]
    headers: Fields<'a>,
    #[serde(borrow)]
    trailers: Option<Fields<'a>>,
    content: ResponseContent,
}

fn fields(headers: &HeaderMap) -> Fields<'_> {
    headers
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_bytes()))
        .collect()
}

/// The values share the `message` from which the fields were read, as hyper's share its buffer.
fn headers(fields: &Fields<'_>, message: &Bytes) -> Option<HeaderMap> {
    let mut headers = HeaderMap::try_with_capacity(fields.len() + SIGNED).ok()?;
    for (name, value) in fields {
        // The proxy adds these to every request, and other names that are not standard are allocated.
        let name = match *name {
            "x-forwarded-for" => FORWARDED_FOR,
            "x-forwarded-proto" => FORWARDED_PROTO,
            "x-forwarded-host" => FORWARDED_HOST,
            name => HeaderName::from_bytes(name.as_bytes()).ok()?,
        };
        let value = HeaderValue::from_maybe_shared(message.slice_ref(value)).ok()?;
        headers.try_append(name, value).ok()?;
    }
    Some(headers)
}

fn written(layout: u8, head: &impl Serialize, body: &[u8]) -> Bytes {
    let mut bytes = Vec::with_capacity(512 + body.len());
    bytes.push(layout);
    let mut bytes = postcard::to_extend(head, bytes).expect("text and numbers always encode");
    bytes.extend_from_slice(body);
    bytes.into()
}

/// The head, and where the body begins.
fn read<'a, T: Deserialize<'a>>(bytes: &'a Bytes) -> Option<(T, Bytes)> {
    let (&layout, rest) = bytes.split_first()?;
    if !matches!(layout, LAYOUT | LAYOUT_WITH_KIND) {
        return None;
    }
    let (head, body) = postcard::take_from_bytes(rest).ok()?;
    Some((head, bytes.slice_ref(body)))
}

/// The headers that go on to the next hop. Usually that is all of them.
fn end_to_end(headers: &HeaderMap) -> Cow<'_, HeaderMap> {
    let mut headers = Cow::Borrowed(headers);
    if headers.keys().any(is_hop) {
        remove_hops(headers.to_mut());
    }
    headers
}

/// Removes the hop-by-hop headers.
pub fn remove_hops(headers: &mut HeaderMap) {
    // A pass over the names costs less than hashing each of ours.
    if !headers.keys().any(is_hop) {
        return;
    }
    let named: Vec<HeaderName> = headers
        .get_all(CONNECTION)
        .iter()
        // The usual value names a header that goes anyway.
        .filter(|value| *value != "keep-alive")
        .filter_map(|value| value.to_str().ok())
        .flat_map(|names| names.split(','))
        .filter_map(|name| name.trim().parse().ok())
        .collect();
    for name in named.iter().filter(|name| **name != TE) {
        headers.remove(name);
    }
    while let Some(name) = headers.keys().find(|name| is_hop(name) && **name != TE) {
        headers.remove(name.clone());
    }
    // gRPC asks for trailers in this way, and they do come through.
    if headers.get(TE).is_some_and(|value| value != "trailers") {
        headers.remove(TE);
    }
}

/// Encodes a request for the owner of its shard.
pub(crate) fn write_request(
    parts: &http::request::Parts,
    body: &Buffered,
    content: RequestContent,
    exchange: u64,
) -> Bytes {
    let mut headers = end_to_end(&parts.headers);
    // In HTTP/2 the host is part of the URI.
    if let Some(authority) = parts.uri.authority()
        && !headers.contains_key(HOST)
        && let Ok(host) = HeaderValue::from_str(authority.as_str())
    {
        headers.to_mut().insert(HOST, host);
    }
    let uri = parts.uri.path_and_query();
    let head = RequestHead {
        method: parts.method.as_str(),
        uri: uri.map_or("/", |uri| uri.as_str()),
        version: match parts.version {
            Version::HTTP_2 => 2,
            _ => 1,
        },
        headers: fields(&headers),
        trailers: body.trailers.as_ref().map(fields),
        content,
        exchange,
    };
    let has_kind = parts.extensions.get::<HasKind>();
    written(
        has_kind.map_or(LAYOUT, |_| LAYOUT_WITH_KIND),
        &head,
        &body.bytes,
    )
}

/// Encodes the request to resume an exchange.
pub(crate) fn write_resume(exchange: u64) -> Bytes {
    let (parts, ()) = Request::new(()).into_parts();
    write_request(
        &parts,
        &Buffered::default(),
        RequestContent::Resume,
        exchange,
    )
}

/// A request that another node sent.
pub(crate) struct Received {
    pub(crate) request: Request<Buffered>,
    pub(crate) content: RequestContent,
    pub(crate) exchange: u64,
}

pub(crate) fn read_request(message: &Bytes) -> Option<Received> {
    let (head, bytes): (RequestHead<'_>, Bytes) = read(message)?;
    let trailers = match &head.trailers {
        Some(trailers) => Some(headers(trailers, message)?),
        None => None,
    };
    let mut request = Request::new(Buffered { bytes, trailers });
    *request.method_mut() = Method::from_bytes(head.method.as_bytes()).ok()?;
    *request.uri_mut() = head.uri.parse().ok()?;
    *request.headers_mut() = headers(&head.headers, message)?;
    if head.version == 2 {
        *request.version_mut() = Version::HTTP_2;
    }
    if message.first() == Some(&LAYOUT_WITH_KIND) {
        request.extensions_mut().insert(HasKind);
    }
    Some(Received {
        request,
        content: head.content,
        exchange: head.exchange,
    })
}

/// Encodes a response for the origin.
pub(crate) fn write_response(
    parts: &http::response::Parts,
    body: &Buffered,
    content: ResponseContent,
) -> Bytes {
    let headers = end_to_end(&parts.headers);
    let head = ResponseHead {
        status: parts.status.as_u16(),
        headers: fields(&headers),
        trailers: body.trailers.as_ref().map(fields),
        content,
    };
    written(LAYOUT, &head, &body.bytes)
}

/// Encodes what an owner says in place of a response.
pub(crate) fn write_notice(content: ResponseContent) -> Bytes {
    let (parts, ()) = Response::new(()).into_parts();
    write_response(&parts, &Buffered::default(), content)
}

pub(crate) fn read_response(message: &Bytes) -> Option<(Response<Body>, ResponseContent)> {
    let (head, bytes): (ResponseHead<'_>, Bytes) = read(message)?;
    let trailers = match &head.trailers {
        Some(trailers) => Some(headers(trailers, message)?),
        None => None,
    };
    let mut response = Response::new(Buffered { bytes, trailers }.into());
    *response.status_mut() = StatusCode::from_u16(head.status).ok()?;
    *response.headers_mut() = headers(&head.headers, message)?;
    Some((response, head.content))
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;

    fn written_request() -> Bytes {
        let request = Request::post("http://shop.example/carts/ann?x=1")
            .version(Version::HTTP_2)
            .header("accept", "a")
            .header("accept", "b")
            .header("binary", &b"\xff"[..])
            .header("connection", "close, x-hop")
            .header("x-hop", "1")
            .header("te", "trailers")
            .body(())
            .unwrap();
        let whole = Buffered {
            bytes: "body".into(),
            trailers: None,
        };
        write_request(&request.into_parts().0, &whole, RequestContent::Buffered, 7)
    }

    #[test]
    fn a_request_arrives_as_it_was_sent() {
        let bytes = written_request();
        let received = read_request(&bytes).unwrap();
        let (request, whole) = received.request.into_parts();
        assert_eq!(request.method, "POST");
        assert_eq!(request.uri, "/carts/ann?x=1");
        assert_eq!(request.version, Version::HTTP_2);
        let accept: Vec<_> = request.headers.get_all("accept").iter().collect();
        assert_eq!(accept, ["a", "b"]);
        assert_eq!(request.headers["binary"], &b"\xff"[..]);
        assert_eq!(request.headers["host"], "shop.example");
        assert_eq!(request.headers["te"], "trailers");
        assert!(!request.headers.contains_key("x-hop"));
        assert!(!request.headers.contains_key("connection"));
        assert_eq!(whole.bytes, "body");
        assert_eq!(received.exchange, 7);
    }

    #[tokio::test]
    async fn a_response_arrives_with_its_trailers() {
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", 0.into());
        let whole = Buffered {
            bytes: "answer".into(),
            trailers: Some(trailers.clone()),
        };
        let response = Response::builder().status(201).header("x", "y").body(());
        let parts = response.unwrap().into_parts().0;
        let bytes = write_response(&parts, &whole, ResponseContent::Streamed(3));
        let (response, content) = read_response(&bytes).unwrap();
        assert_eq!(response.status(), 201);
        assert_eq!(response.headers()["x"], "y");
        assert_eq!(content, ResponseContent::Streamed(3));
        let body = response.into_body().collect().await.unwrap();
        assert_eq!(body.trailers(), Some(&trailers));
        assert_eq!(body.to_bytes(), "answer");
    }

    #[test]
    fn what_is_cut_off_or_of_another_layout_is_refused() {
        let bytes = written_request();
        let head = bytes.len() - "body".len();
        for length in 0..head {
            assert!(read_request(&bytes.slice(..length)).is_none(), "{length}");
        }
        let mut other = bytes.to_vec();
        other[0] = LAYOUT_WITH_KIND + 1;
        assert!(read_request(&other.into()).is_none());
        // An invalid method.
        let mut other = bytes.to_vec();
        other[2] = b' ';
        assert!(read_request(&other.into()).is_none());
    }
}
