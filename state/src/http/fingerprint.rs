//! What tells the repeat of an HTTP request from another request with the same `Idempotency-Key` (rule E6).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use funk::runtime::Environment;
use funk_http::internal::identity::Buffered;
use funk_http::{Body, WHOLE_BYTES};
use http::HeaderValue;
use http::header::CONTENT_LENGTH;
use http::request::Parts;
use xxhash_rust::xxh3::xxh3_64;

use crate::api::entities::Entities;
use crate::format::record::Fingerprint;
use crate::http::body_hash::BodyHash;
use crate::http::read_ahead::Upload;
use crate::http::replay::{Caller, IDEMPOTENCY_KEY};
use crate::mutants::{Mutant, mutated};
use crate::wire::Identity;
use crate::wire::causes::{Cause, Provenance};

/// How long a request waits for the end of a body without a length. It may be a two-way stream, which begins this much later.
const BODY_END_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) fn key(parts: &Parts) -> Option<&HeaderValue> {
    let key = parts.headers.get(IDEMPOTENCY_KEY);
    key.filter(|key| !key.is_empty() && !parts.method.is_safe())
}

/// The `Content-Length` of a body that is too long to be buffered.
fn long_length(parts: &Parts) -> Option<usize> {
    let length = parts.headers.get(CONTENT_LENGTH)?.to_str().ok()?;
    length.parse().ok().filter(|&bytes| bytes > WHOLE_BYTES)
}

fn hash_of_length(bytes: usize) -> u64 {
    xxh3_64(bytes.to_string().as_bytes())
}

/// A fingerprint has only the length of a long body, which is known before it is read. Its recorded response has its hash.
fn hash(body: &[u8]) -> u64 {
    match body.len() > WHOLE_BYTES {
        true => hash_of_length(body.len()),
        false => xxh3_64(body),
    }
}

/// Begins to hash a body that is still arriving, if the request has an `Idempotency-Key`. Call it before anything reads the body.
pub fn hash_body(parts: &Parts, body: &mut Result<Buffered, Body>) -> Option<BodyHash> {
    let body = key(parts).and(body.as_mut().err())?;
    Some(BodyHash::watch(body, long_length(parts)))
}

fn method_and_target(parts: &Parts) -> String {
    let target = parts.uri.path_and_query();
    format!(
        "{} {}",
        parts.method,
        target.map_or("", |target| target.as_str())
    )
}

impl Entities {
    /// The cause of the calls of a request without a key, if it has an `Idempotency-Key` (rule E28).
    #[doc(hidden)]
    pub fn cause_of_route(&self, parts: &Parts) -> Option<Arc<Cause>> {
        let key = key(parts).filter(|_| !mutated(Mutant::RouteCallsAgain))?;
        let request = (key.as_bytes(), method_and_target(parts));
        let caller = Caller::new(&self.http.credentials, &parts.headers).fingerprint();
        Some(Cause::of_route(
            &request,
            &caller,
            self.shell.gateway.is_upgraded(),
        ))
    }
}

/// Reads the body ahead if the request has an `Idempotency-Key`, and its fingerprint needs the body. Cancel safe.
pub async fn await_fingerprint(parts: &Parts, upload: &Upload) {
    if key(parts).is_none() || long_length(parts).is_some() {
        return;
    }
    // Boxed, because few requests get here.
    let read = Box::pin(upload.read_ahead());
    if upload.has_length() {
        read.await;
    } else {
        Environment::current().timeout(BODY_END_TIMEOUT, read).await;
    }
}

/// The identity that the client has given the request, if any. Nothing of `upload` may have been passed on yet.
pub(crate) fn idempotency_key(
    parts: &Parts,
    body: &Result<Buffered, Body>,
    upload: Option<&Upload>,
) -> Option<Identity> {
    let key = Bytes::copy_from_slice(key(parts)?.as_bytes());
    let head = xxh3_64(method_and_target(parts).as_bytes());
    let body = match body {
        Ok(buffered) => Some(hash(&buffered.bytes)),
        Err(_) => long_length(parts)
            .map(hash_of_length)
            .or_else(|| upload?.if_complete(hash)),
    };
    let provenance = parts.extensions.get::<Provenance>().cloned();
    Some(Identity::with_key(
        key,
        Fingerprint { head, body },
        provenance,
    ))
}
