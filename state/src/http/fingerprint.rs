//! What tells the repeat of an HTTP request from another request with the same `Idempotency-Key` (rule E6).

use std::time::Duration;

use bytes::Bytes;
use funk::runtime::Environment;
use funk_http::internal::identity::Buffered;
use funk_http::{Body, WHOLE_BYTES};
use http::HeaderValue;
use http::header::CONTENT_LENGTH;
use http::request::Parts;
use xxhash_rust::xxh3::xxh3_64;

use crate::format::record::Fingerprint;
use crate::http::read_ahead::Upload;
use crate::http::replay::IDEMPOTENCY_KEY;
use crate::wire::Identity;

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

/// A long body is known by its length, so that it has the same hash with and without a `Content-Length`.
fn hash(body: &[u8]) -> u64 {
    match body.len() > WHOLE_BYTES {
        true => hash_of_length(body.len()),
        false => xxh3_64(body),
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
    let target = parts
        .uri
        .path_and_query()
        .map_or("", |target| target.as_str());
    let head = xxh3_64(format!("{} {target}", parts.method).as_bytes());
    let body = match body {
        Ok(buffered) => Some(hash(&buffered.bytes)),
        Err(_) => long_length(parts)
            .map(hash_of_length)
            .or_else(|| upload?.if_complete(hash)),
    };
    Some(Identity::IdempotencyKey(key, Fingerprint { head, body }))
}
