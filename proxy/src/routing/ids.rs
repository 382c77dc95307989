//! `--wrap-id`: keys that the program chooses, such as session ids.
//!
//! The program picks an id after the request was routed, so the id cannot decide the shard. Instead a request without an id gets a
//! random key. Clients receive the id in [a wrapper](super::wrapper) with that key, and are routed by it when they send the id back.
//! The program sees only the id. All of it happens on the node that receives the request, and nothing is stored.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use funk::Cluster;
use funk_http::Body;
use funk_http::internal::identity::Buffered;
use funk_http::internal::proxy::Failure;
use futures_util::FutureExt;
use http::header::{ACCEPT_ENCODING, CONTENT_LENGTH, COOKIE, SET_COOKIE};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode, Uri};
use http_body_util::{BodyExt, Limited};
use rand::RngExt;

use super::key::KeyIn;
use super::wrapper::{PREFIX, Wrapper, key_of};

/// How many keys are tried for one whose shard this node owns. It may own none.
const MAX_LOCAL_ATTEMPTS: usize = 1 << 12;
/// The response to a Socket.IO handshake has about 100 bytes.
const MAX_HANDSHAKE_BYTES: usize = 64 << 10;

/// Where an id travels.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum IdIn {
    /// The same header in both directions.
    Header(HeaderName),
    Cookie(String),
    /// In the body of the handshake's response, and then in the query as `sid` (version 4 of the Engine.IO protocol).
    SocketIo,
}

pub(super) fn parse(text: &str) -> Result<IdIn, String> {
    let found = match text.split_once(':') {
        Some(("header", name)) => name.parse().ok().map(IdIn::Header),
        Some(("cookie", name)) if !name.is_empty() => Some(IdIn::Cookie(name.to_owned())),
        Some(("query", "sid")) => Some(IdIn::SocketIo),
        _ => None,
    };
    found.ok_or_else(|| "expected cookie:NAME, header:NAME, or query:sid for Socket.IO".to_owned())
}

impl fmt::Display for IdIn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Header(name) => write!(f, "header:{name}"),
            Self::Cookie(name) => write!(f, "cookie:{name}"),
            Self::SocketIo => f.write_str("query:sid"),
        }
    }
}

impl IdIn {
    pub(super) fn is(&self, key: &KeyIn) -> bool {
        matches!(key, KeyIn::Head(text, _) if *text == self.to_string())
    }

    /// Unwraps every id in the request, and returns the first.
    fn unwrap(&self, wrapper: &Wrapper, request: &mut Parts) -> Option<Received> {
        let mut first = None;
        let mut unwrap = |value: &[u8]| {
            let (key, id) = wrapper.unwrap(&self.to_string(), value).unzip();
            let id = id.unwrap_or(value);
            first.get_or_insert_with(|| Received {
                key: key.map(Bytes::copy_from_slice),
                id: id.to_vec(),
            });
            id.to_vec()
        };
        match self {
            Self::Header(name) => rewrite_lines(&mut request.headers, name, &mut unwrap),
            Self::Cookie(name) => rewrite_lines(&mut request.headers, &COOKIE, |line| {
                rewrite_pairs(line, b';', name, usize::MAX, &mut unwrap)
            }),
            Self::SocketIo => {
                let query = rewrite_pairs(
                    request.uri.query()?.as_bytes(),
                    b'&',
                    "sid",
                    usize::MAX,
                    &mut unwrap,
                );
                let mut uri = request.uri.clone().into_parts();
                let target = [request.uri.path().as_bytes(), b"?", &query].concat();
                uri.path_and_query = Some(target.try_into().ok()?);
                request.uri = Uri::from_parts(uri).ok()?;
            }
        }
        first
    }
}

/// An id as a client sent it.
struct Received {
    /// The key in its wrapper. `None`: it has no valid one.
    key: Option<Bytes>,
    id: Vec<u8>,
}

/// The ids of one request, and the key that follows from them.
pub(super) struct Ids<'a> {
    cluster: &'a Cluster,
    wrapper: &'a Wrapper,
    received: Vec<(&'a IdIn, Option<Received>)>,
    key: Option<Bytes>,
    /// The id whose wrapper has the key, or will have it.
    routed_by: Option<&'a IdIn>,
    is_handshake: bool,
}

impl<'a> Ids<'a> {
    /// Unwraps the ids, also on routes with another key: the program never sees a valid wrapper. `key` is what was found at `place`.
    pub(super) fn unwrap(
        places: &'a [IdIn],
        wrapper: &'a Wrapper,
        request: &mut Parts,
        place: &KeyIn,
        key: Option<Bytes>,
        cluster: &'a Cluster,
    ) -> Self {
        let mut ids = Self {
            cluster,
            wrapper,
            received: Vec::new(),
            key,
            routed_by: None,
            is_handshake: false,
        };
        for id in places {
            let received = id.unwrap(wrapper, request);
            if id.is(place) {
                let wrapped = received.as_ref().and_then(|received| received.key.clone());
                // An id without a wrapper stays its own key, as it was before the flag was set. It must not name a key of the proxy's.
                let is_own_key = |id: &Bytes| !id.starts_with(PREFIX.as_bytes());
                if wrapped.is_some() || !ids.key.as_ref().is_some_and(is_own_key) {
                    ids.key = wrapped.or_else(|| ids.new_keys().next());
                    ids.routed_by = Some(id);
                }
            }
            if *id == IdIn::SocketIo && received.is_none() && is_polling(request) {
                request.headers.remove(ACCEPT_ENCODING);
                ids.is_handshake = true;
            }
            ids.received.push((id, received));
        }
        ids
    }

    pub(super) fn key(&self) -> Option<Bytes> {
        self.key.clone()
    }

    /// Wraps the ids in the response.
    pub(super) async fn wrap(
        self,
        mut response: Response<Body>,
        timeout: Duration,
    ) -> Result<Response<Body>, Failure> {
        for (place, received) in &self.received {
            let wrap = |id: &[u8]| match self.key_for(id, place, received.as_ref()) {
                Some(key) => self.wrapper.wrap(&place.to_string(), &key, id),
                None => id.to_vec(),
            };
            match place {
                IdIn::Header(name) => rewrite_lines(response.headers_mut(), name, wrap),
                // The further pairs are attributes.
                IdIn::Cookie(name) => {
                    rewrite_lines(response.headers_mut(), &SET_COOKIE, |line| {
                        rewrite_pairs(line, b';', name, 1, wrap)
                    });
                }
                IdIn::SocketIo if self.is_handshake && response.status() == StatusCode::OK => {
                    let wrapped = self
                        .cluster
                        .environment()
                        .timeout(timeout, wrap_handshake(response, wrap));
                    response = wrapped.await.ok_or(Failure::Late)??;
                }
                IdIn::SocketIo => {}
            }
        }
        Ok(response)
    }

    /// The key that leads back to the copy of the program that has sent `id`. `None`: the id stays as it is.
    fn key_for(&self, id: &[u8], place: &IdIn, received: Option<&Received>) -> Option<Bytes> {
        // An empty value deletes a cookie.
        if id.is_empty() {
            return None;
        }
        // The session keeps its key, and with it its durable state, when the program replaces the id.
        if self.routed_by == Some(place) {
            return self.key();
        }
        if let Some(received) = received.filter(|received| received.id == id) {
            return received.key.clone();
        }
        // Not the request's key itself, which other clients may share.
        let shard_of = |key: &[u8]| self.cluster.shard_of(key);
        match &self.key {
            Some(key) => {
                let shard = shard_of(key)?;
                self.new_keys().find(|key| shard_of(key) == Some(shard))
            }
            None => {
                let is_local = |key: &Bytes| {
                    shard_of(key).is_some_and(|shard| self.cluster.guard(shard).is_some())
                };
                self.new_keys().take(MAX_LOCAL_ATTEMPTS).find(is_local)
            }
        }
    }

    /// Endless unguessable keys.
    fn new_keys(&self) -> impl Iterator<Item = Bytes> + use<> {
        let mut rng = self.cluster.environment().rng();
        std::iter::repeat_with(move || key_of(rng.random()))
    }
}

/// Whether this is a long poll of Engine.IO. A session that starts as a WebSocket has no further requests.
fn is_polling(request: &Parts) -> bool {
    let has = |wanted| {
        request
            .uri
            .query()
            .is_some_and(|query| query.split('&').any(|pair| pair == wanted))
    };
    request.method == Method::GET && has("EIO=4") && has("transport=polling")
}

/// Wraps the id in the packet that opens a session: `0{"sid":"ID",...}`.
async fn wrap_handshake(
    response: Response<Body>,
    wrap: impl Fn(&[u8]) -> Vec<u8>,
) -> Result<Response<Body>, Failure> {
    let (mut head, body) = response.into_parts();
    // Boxed, or the compiler cannot prove that this future is `Send`.
    let body = Limited::new(body, MAX_HANDSHAKE_BYTES).collect().boxed();
    let body = body.await;
    let body = body
        .map_err(|error| Failure::Lost(format!("cannot read the Socket.IO handshake: {error}")))?;
    let mut bytes = body.to_bytes();
    if let Some(id) = sid_in(&bytes) {
        bytes = [
            &bytes[..id.start],
            &wrap(&bytes[id.clone()]),
            &bytes[id.end..],
        ]
        .concat()
        .into();
        head.headers.insert(CONTENT_LENGTH, bytes.len().into());
    }
    Ok(Response::from_parts(
        head,
        Buffered {
            bytes,
            trailers: None,
        }
        .into(),
    ))
}

fn sid_in(packet: &[u8]) -> Option<Range<usize>> {
    let text = str::from_utf8(packet)
        .ok()
        .filter(|text| text.starts_with("0{"))?;
    let (_, rest) = text.split_once("\"sid\"")?;
    let rest = rest
        .trim_start()
        .strip_prefix(':')?
        .trim_start()
        .strip_prefix('"')?;
    let start = text.len() - rest.len();
    Some(start..start + rest.find('"')?)
}

fn rewrite_lines(
    headers: &mut HeaderMap,
    name: &HeaderName,
    mut rewrite: impl FnMut(&[u8]) -> Vec<u8>,
) {
    for (_, line) in headers.iter_mut().filter(|(found, _)| *found == name) {
        // Only a wrapper is added or removed, so the line stays valid.
        if let Ok(rewritten) = HeaderValue::from_bytes(&rewrite(line.as_bytes())) {
            *line = rewritten;
        }
    }
}

/// Rewrites the value of `name=value` or `name="value"` among the first `count` pairs, and keeps every other byte.
fn rewrite_pairs(
    line: &[u8],
    separator: u8,
    name: &str,
    count: usize,
    mut rewrite: impl FnMut(&[u8]) -> Vec<u8>,
) -> Vec<u8> {
    let mut rewritten = Vec::with_capacity(line.len());
    for (at, pair) in line.split(|&byte| byte == separator).enumerate() {
        match value_in(pair, name).filter(|_| at < count) {
            Some(value) => {
                rewritten.extend(&pair[..value.start]);
                rewritten.extend(rewrite(&pair[value.clone()]));
                rewritten.extend(&pair[value.end..]);
            }
            None => rewritten.extend(pair),
        }
        rewritten.push(separator);
    }
    rewritten.pop();
    rewritten
}

fn value_in(pair: &[u8], name: &str) -> Option<Range<usize>> {
    let rest = pair.trim_ascii_start().strip_prefix(name.as_bytes())?;
    let rest = rest
        .trim_ascii_start()
        .strip_prefix(b"=")?
        .trim_ascii_start();
    let (start, value) = (pair.len() - rest.len(), rest.trim_ascii_end());
    let quotes = usize::from(matches!(value, [b'"', .., b'"']));
    Some(start + quotes..start + value.len() - quotes)
}
