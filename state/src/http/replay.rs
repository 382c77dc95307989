//! HTTP responses in receipts, and which requests may get them (rule E13). The engine treats these bytes as opaque.

use std::collections::BTreeSet;

use bytes::Bytes;
use funk_http::Body;
use funk_http::internal::identity::Buffered;
use http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, COOKIE, VARY};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::body_hash::{BodyHash, Hashed};
use super::caller::CredentialHeaders;
use crate::format::record::Subject;
use crate::mutants::{Mutant, mutated};
use crate::types::error::{Error, ErrorKind};
use crate::wire::Identity;

pub(crate) const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// Status, headers, body and trailers. Part of the stored format.
type Recorded<'a> = (u16, Fields<'a>, &'a [u8], Option<Fields<'a>>);
type Fields<'a> = Vec<(&'a str, &'a [u8])>;

/// Digests of request headers. Part of the stored format: it follows [`Recorded`], except in older receipts.
#[derive(Serialize, Deserialize)]
struct Binding {
    credentials: [u8; 32],
    /// Of the headers that selected the response. `None` for `Vary: *`.
    variant: Option<[u8; 32]>,
}

/// Follows [`Binding`] in the same way, since 0.2.0.
#[derive(Serialize, Deserialize)]
struct FurtherBinding {
    other_headers: [u8; 16],
    body: Hashed,
}

/// The sender of a request with an `Idempotency-Key`. Not `Debug`, because it holds credentials.
pub(crate) struct Caller {
    credentials: CredentialHeaders,
    headers: HeaderMap,
    /// Whether the request's fingerprint covers its body, or its length.
    is_body_known: bool,
    /// `None` for a body that has arrived with its head.
    body: Option<BodyHash>,
}

impl Caller {
    pub(crate) fn new(credentials: &CredentialHeaders, headers: &HeaderMap) -> Self {
        Self {
            credentials: credentials.clone(),
            headers: headers.clone(),
            is_body_known: true,
            body: None,
        }
    }

    /// The caller of the request with this identity and this body.
    pub(crate) fn of(mut self, identity: &Identity, body: Option<BodyHash>) -> Self {
        if let Some(Subject::Request(fingerprint)) = identity.subject() {
            self.is_body_known = fingerprint.body.is_some();
        }
        self.body = body.filter(|_| !mutated(Mutant::ReplayIgnoresLongBody));
        self
    }

    /// Makes the calls of the request with this identity belong to this caller (rule E28).
    pub(crate) fn bind(&self, identity: Identity) -> Identity {
        let digest = self.fingerprint();
        let short = *digest.first_chunk().expect("a digest has 32 bytes");
        identity.with_caller(u64::from_be_bytes(short))
    }

    /// Equal for the requests of one caller with one idempotency key.
    pub(super) fn fingerprint(&self) -> [u8; 32] {
        let others = self.credentials.others(&self.headers);
        self.digest([self.credentials.named(), others].concat())
    }

    fn binding(&self, response: &HeaderMap) -> Binding {
        let selecting = selecting_headers(response);
        let variant = || self.digest(selecting.iter().map(String::as_str));
        Binding {
            credentials: self.digest(self.credentials.named()),
            variant: (!selecting.contains("*")).then(variant),
        }
    }

    fn further_binding(&self) -> FurtherBinding {
        let digest = self.digest(self.credentials.others(&self.headers));
        FurtherBinding {
            other_headers: *digest.first_chunk().expect("a digest has 32 bytes"),
            body: self.body.as_ref().map_or(Hashed::Short, BodyHash::hashed),
        }
    }

    /// The idempotency key is the salt, so that equal credentials cannot be recognised in the store.
    fn digest<'a>(&self, names: impl IntoIterator<Item = &'a str>) -> [u8; 32] {
        let mut hash = Sha256::new();
        for name in names.into_iter().chain(["idempotency-key"]) {
            hash.update(name);
            // Several lines equal their joined form: HTTP/2 splits cookies. No name or value contains a line break.
            let separator = if name == COOKIE { "; " } else { ", " };
            for value in self.headers.get_all(name) {
                hash.update(separator);
                hash.update(value);
            }
            hash.update("\n");
        }
        hash.finalize().into()
    }

    async fn check(&self, binding: &[u8], response: &HeaderMap) -> Result<(), Error> {
        let (recorded, further): (Binding, _) = postcard::take_from_bytes(binding)
            .map_err(|_| withheld("an earlier release recorded it without its caller"))?;
        if !self.is_body_known {
            return Err(withheld(
                "this request's body did not end in time to be compared",
            ));
        }
        let own = self.binding(response);
        if own.credentials != recorded.credentials {
            return Err(withheld("that request had other credentials"));
        }
        if own.variant.is_none() || own.variant != recorded.variant {
            return Err(withheld("it does not fit this request's headers (`Vary`)"));
        }
        // An owner of 0.1.4 has recorded no more.
        match postcard::from_bytes(further) {
            Ok(further) => self.check_further(further).await,
            Err(_) => Ok(()),
        }
    }

    async fn check_further(&self, recorded: FurtherBinding) -> Result<(), Error> {
        if self.further_binding().other_headers != recorded.other_headers {
            return Err(withheld(
                "that request had other credentials; nearly all headers count as such \
                 (if one changes in each retry, list those that name callers in `credential_headers` or --credential-headers)",
            ));
        }
        if recorded.body == Hashed::Unknown {
            return Err(withheld("that request's body was not read to its end"));
        }
        let mut own = Hashed::Short;
        if let Some(body) = &self.body {
            Box::pin(body.drain()).await;
            own = body.hashed();
        }
        match own {
            _ if own == recorded.body => Ok(()),
            Hashed::Unknown => Err(withheld("this request's body broke off")),
            _ => Err(Error::key_reused()),
        }
    }
}

/// The request headers on which a response depends.
fn selecting_headers(response: &HeaderMap) -> BTreeSet<String> {
    let lines = response.get_all(VARY).into_iter();
    let mut names: BTreeSet<_> = lines
        .flat_map(|line| line.as_bytes().split(|&byte| byte == b','))
        .map(|name| String::from_utf8_lossy(name.trim_ascii()).to_ascii_lowercase())
        .collect();
    // Every client can read a body that is not encoded, and some programs compress without `Vary`.
    match response.contains_key(CONTENT_ENCODING) {
        true => names.insert(ACCEPT_ENCODING.to_string()),
        false => names.remove(ACCEPT_ENCODING.as_str()),
    };
    names
}

/// Never an error that means "not executed": a client that has refreshed its token would retry with a new key.
fn withheld(reason: &str) -> Error {
    let message = format!(
        "a request with this identity or idempotency key has already run, and its response is not replayed because {reason}; \
         read the state instead"
    );
    Error::new(ErrorKind::ReplyLost, message)
}

/// A response as a receipt stores it. `None` if it is streamed, or upgrades its connection.
///
/// There is no `caller` if the request has only the identity that nodes give it, which no other request can have.
pub(crate) fn record(
    response: &Response<Result<Buffered, Body>>,
    caller: Option<&Caller>,
) -> Option<Bytes> {
    fn fields(map: &HeaderMap) -> Fields<'_> {
        map.iter()
            .map(|(name, value)| (name.as_str(), value.as_bytes()))
            .collect()
    }
    let body = response.body().as_ref().ok();
    let body = body.filter(|_| !response.status().is_informational())?;
    let recorded: Recorded<'_> = (
        response.status().as_u16(),
        fields(response.headers()),
        &body.bytes,
        body.trailers.as_ref().map(fields),
    );
    let bytes = match caller {
        Some(caller) => {
            let binding = caller.binding(response.headers());
            postcard::to_stdvec(&(recorded, binding, caller.further_binding()))
        }
        None => postcard::to_stdvec(&recorded),
    };
    Some(bytes.ok()?.into_boxed_slice().into())
}

/// The response that was [recorded](record), if `caller` may have it.
pub(crate) async fn replay(
    recorded: &Bytes,
    caller: Option<&Caller>,
) -> Result<Response<Body>, Error> {
    let (response, binding) = decode(recorded).ok_or_else(|| withheld("it cannot be read"))?;
    if let Some(caller) = caller.filter(|_| !mutated(Mutant::ReplaysToAnyCaller)) {
        let headers = response.headers().clone();
        caller.check(binding, &headers).await?;
    }
    Ok(response)
}

/// The response, and the bytes that follow it.
fn decode(recorded: &Bytes) -> Option<(Response<Body>, &[u8])> {
    let ((status, headers, body, trailers), rest): (Recorded<'_>, _) =
        postcard::take_from_bytes(recorded).ok()?;
    let map = |fields: Fields<'_>| -> Option<HeaderMap> {
        let field = |(name, value): (&str, &[u8])| {
            Some((name.parse().ok()?, HeaderValue::from_bytes(value).ok()?))
        };
        fields.into_iter().map(field).collect()
    };
    let trailers = match trailers {
        Some(fields) => Some(map(fields)?),
        None => None,
    };
    let bytes = recorded.slice_ref(body);
    let mut response = Response::new(Buffered { bytes, trailers }.into());
    *response.status_mut() = StatusCode::from_u16(status).ok()?;
    *response.headers_mut() = map(headers)?;
    Some((response, rest))
}

#[cfg(test)]
mod tests {
    use funk_http::internal::identity::at_once;

    use super::*;

    fn replay(recorded: &Bytes, caller: Option<&Caller>) -> Result<Response<Body>, Error> {
        futures_util::FutureExt::now_or_never(super::replay(recorded, caller)).unwrap()
    }

    const UNBOUND: &[u8] = b"\xc9\x01\x01\x01h\x011\x02ok\x01\x01\x01t\x012";

    fn headers(lines: &str) -> HeaderMap {
        let fields = lines.lines().map(|line| line.split_once(':').unwrap());
        fields
            .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
            .collect()
    }

    fn caller(lines: &str) -> Caller {
        Caller::new(&CredentialHeaders::default(), &headers(lines))
    }

    fn response(lines: &str) -> Response<Result<Buffered, Body>> {
        let (bytes, trailers) = ("ok".into(), Some(headers("t:2")));
        let mut response = Response::new(Ok(Buffered { bytes, trailers }));
        *response.status_mut() = StatusCode::CREATED;
        *response.headers_mut() = headers(lines);
        response
    }

    #[test]
    fn golden_bytes() {
        assert_eq!(record(&response("h:1"), None).unwrap(), UNBOUND);
        let replayed = replay(&UNBOUND.into(), None).unwrap().map(at_once);
        let bound = record(&replayed, Some(&caller("cookie:a=1\nidempotency-key:k"))).unwrap();
        let credentials =
            Sha256::digest("authorization\ncookie; a=1\nx-api-key\nidempotency-key, k\n");
        let variant = Sha256::digest("idempotency-key, k\n");
        let others = Sha256::digest("idempotency-key, k\nidempotency-key, k\n");
        let released = [UNBOUND, &credentials[..], &[1], &variant[..]].concat();
        assert_eq!(bound, [&released[..], &others[..16], &[0]].concat());
        let repeat = caller("cookie:a=1\nidempotency-key:k\nother:b");
        assert!(replay(&released.into(), Some(&repeat)).is_ok());
        // As f53d3f0 reads it.
        assert_eq!(
            postcard::from_bytes::<Recorded<'_>>(&bound).unwrap().2,
            b"ok"
        );
    }

    #[test]
    fn a_response_without_a_digest_goes_to_no_client() {
        for lines in ["", "authorization:ann"] {
            let error = replay(&UNBOUND.into(), Some(&caller(lines))).unwrap_err();
            assert!(error.may_be_executed(), "{error}");
        }
    }

    #[test]
    fn a_replay_needs_equal_credentials_and_selecting_headers() {
        for (responded, first, repeat, is_replayed) in [
            ("", "accept:a", "accept:b", true),
            ("", "cookie:a=1; b=2", "cookie:a=1\ncookie:b=2", true),
            ("", "cookie:a=1\ncookie:b=2", "cookie:a=1", false),
            ("", "authorization:a", "x-api-key:a", false),
            ("", "", "authorization:", false),
            ("vary:Origin, Accept", "accept:a", "accept:a\nvia:b", true),
            ("", "x-forwarded-user:ann", "x-forwarded-user:bob", false),
            ("", "remote-user:ann", "", false),
            ("", "a:1\nb:2", "b:2\na:1", true),
            ("", "x-forwarded-for:a\nhost:a", "x-request-id:b", true),
            ("", "traceparent:a", "x-envoy-attempt-count:2", true),
            ("vary:Origin, Accept", "accept:a", "accept:b", false),
            ("vary:accept\nvary:origin", "", "origin:b", false),
            ("vary:,not a name", "", "", true),
            ("vary:*", "", "", false),
            ("vary:accept-encoding", "accept-encoding:br", "", true),
            ("content-encoding:br", "accept-encoding:br", "", false),
        ] {
            let recorded = record(&response(responded), Some(&caller(first))).unwrap();
            let replayed = replay(&recorded, Some(&caller(repeat)));
            assert_eq!(
                replayed.is_ok(),
                is_replayed,
                "{responded}; {first}; {repeat}"
            );
        }
    }
}
