//! The owner's side of a response with `funk-follow`: it binds the stream to the entity that the program has seen (rule E24).

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use funk::OwnedShard;
use funk::time::Time;
use funk_http::Body;
use http::{HeaderMap, HeaderName, HeaderValue, Response};
use serde::{Deserialize, Serialize};

use super::respond;
use crate::engine::durable::Seen;
use crate::engine::grant::{Binding, Grant};
use crate::format::head::Collection;
use crate::format::record::{PROXY_KIND, RecordKey};
use crate::mutants::{Mutant, mutated};
use crate::shell::Shell;
use crate::types::error::{Error, ErrorKind};
use crate::types::limits::MAX_READER_AGE;
use crate::wire::encode;

/// The log's name, and its entity's kind unless that is the proxy's.
pub(crate) const FOLLOW: HeaderName = HeaderName::from_static("funk-follow");
pub(crate) const KIND: HeaderName = HeaderName::from_static("funk-follow-kind");
/// With how many of the newest entries to begin.
pub(crate) const LAST: HeaderName = HeaderName::from_static("funk-follow-last");
/// The first index that the client may get.
pub(crate) const NOT_BEFORE: HeaderName = HeaderName::from_static("funk-follow-not-before");
/// After how many seconds the stream ends.
pub(crate) const MAX_AGE: HeaderName = HeaderName::from_static("funk-follow-max-age");
/// A [`Stamp`].
const STAMP: HeaderName = HeaderName::from_static("funk-follow-stamp");
/// The owner's [`Time`] at which the program began to handle the request. It does not leave the owner.
const BEGUN_AT: HeaderName = HeaderName::from_static("funk-follow-begun");

/// Part of recorded responses, and sent between nodes. Encoded by position: append only.
#[derive(Serialize, Deserialize)]
pub(crate) enum Stamp {
    /// When the program began to handle the request. It does not leave the owner.
    Begun(Seen),
    /// The entity has not been deleted since then. `log` is as it was after the request's commit.
    Granted {
        kind: String,
        log: Option<Collection>,
        grant: Grant,
    },
    /// It may have been deleted, or another request has created it. So the client has to reconnect.
    Outdated,
    /// Like `Begun`, for a program that has found the key empty, and has left it so.
    BegunEmpty(Seen),
}

impl Stamp {
    fn put(&self, headers: &mut HeaderMap) {
        let text = BASE64_STANDARD.encode(encode(self));
        headers.insert(STAMP, text.try_into().expect("Base64 is valid in a header"));
    }

    /// `None` if the response was recorded without one.
    pub(crate) fn take(headers: &mut HeaderMap) -> Option<Self> {
        let bytes = BASE64_STANDARD.decode(headers.remove(STAMP)?).ok();
        let stamp = bytes.and_then(|bytes| postcard::from_bytes(&bytes).ok());
        Some(stamp.unwrap_or(Self::Outdated))
    }
}

pub(crate) fn text(value: &HeaderValue) -> String {
    String::from_utf8_lossy(value.as_bytes()).into_owned()
}

/// The point in a shard's history at which a program begins to handle a request.
#[derive(Clone, Copy)]
pub struct Begun {
    seen: Seen,
    time: Time,
    /// Whether the program has found the key empty, and has not created the entity itself.
    is_empty: bool,
}

impl Begun {
    pub(crate) fn now(shell: &Shell, owned: OwnedShard) -> Self {
        Self {
            seen: shell.records.seen(owned),
            time: shell.node.environment().now(),
            is_empty: false,
        }
    }

    /// Notes whether the key is empty as the program knows it, with its own changes.
    pub fn with_empty_key(self, is_empty: bool) -> Self {
        let is_empty = is_empty && !mutated(Mutant::EmptyReadCoversEntity);
        Self { is_empty, ..self }
    }

    /// Whether the program takes the key for empty.
    pub fn has_empty_key(self) -> bool {
        self.is_empty
    }

    /// Which entity the program's own read of a log stays with.
    pub(crate) fn binding(self) -> Binding {
        match self.is_empty {
            true => Binding::Granted(Grant::vacant(self.seen)),
            false => Binding::Since(self.seen),
        }
    }

    /// Marks the program's response if it follows a log. Call it before the response is recorded, so that a replay has the mark too.
    pub fn stamp(self, headers: &mut HeaderMap) {
        if headers.contains_key(FOLLOW) {
            let stamp = match self.is_empty {
                true => Stamp::BegunEmpty(self.seen),
                false => Stamp::Begun(self.seen),
            };
            stamp.put(headers);
            headers.insert(BEGUN_AT, self.time.0.into());
        }
    }
}

/// Completes a [stamped](Begun::stamp) response after its commit. Returns any other as it is.
pub(crate) async fn grant(
    shell: &Shell,
    owned: OwnedShard,
    key: &[u8],
    mut response: Response<Body>,
    is_replay: bool,
) -> Response<Body> {
    let (status, headers) = (response.status(), response.headers_mut());
    let Some(log) = headers.get(FOLLOW).map(text) else {
        return response;
    };
    let begun_at = headers.remove(BEGUN_AT);
    let (begun, was_empty) = match Stamp::take(headers).filter(|_| status.is_success()) {
        Some(Stamp::Begun(begun)) => (begun, false),
        Some(Stamp::BegunEmpty(begun)) => (begun, true),
        _ => return response,
    };
    let kind = headers.get(KIND).map_or(PROXY_KIND.to_owned(), text);
    let stamp = match Box::pin(check(shell, owned, kind, key, &log, begun, was_empty)).await {
        // A retry would get the same replay.
        Ok(Stamp::Outdated) if is_replay => {
            let message = "the request has taken effect, but its entity may have been deleted or created since; follow the log with a new request";
            return respond(&Error::new(ErrorKind::ReplyLost, message), false);
        }
        Ok(stamp) => stamp,
        Err(error) if error.is_retryable() => Stamp::Outdated,
        Err(error) => return respond(&error.after_doubt(), false),
    };
    if is_replay && matches!(stamp, Stamp::Granted { .. }) {
        let Some(left) = age_left(headers, begun_at, shell.node.environment().now()) else {
            let message = "the request has taken effect, but its authorisation has expired; follow the log with a new request";
            return respond(&Error::new(ErrorKind::ReplyLost, message), false);
        };
        let seconds = left.as_secs_f64().to_string();
        headers.insert(MAX_AGE, seconds.try_into().expect("it is a number"));
    }
    stamp.put(headers);
    response
}

/// How long the stream of a replayed response may last. No handler has authorised its client again (rule E24a).
fn age_left(headers: &HeaderMap, begun_at: Option<HeaderValue>, now: Time) -> Option<Duration> {
    let max_age = match headers.get(MAX_AGE) {
        Some(seconds) => Duration::try_from_secs_f64(text(seconds).parse().ok()?).ok()?,
        None => MAX_READER_AGE,
    };
    let age = now.since(Time(text(&begun_at?).parse().ok()?));
    max_age.checked_sub(age).filter(|left| !left.is_zero())
}

async fn check(
    shell: &Shell,
    owned: OwnedShard,
    kind: String,
    key: &[u8],
    log: &str,
    begun: Seen,
    was_empty: bool,
) -> Result<Stamp, Error> {
    shell.kinds.by_name(&kind)?;
    let (content, life) = shell
        .records
        .snapshot_and_life(owned, &RecordKey::entity(&kind, key)?)
        .await?;
    if life.is_deleted_since(begun) != Some(false) || (was_empty && content.exists()) {
        return Ok(Stamp::Outdated);
    }
    let log = content.head().logs.get(log).copied();
    let grant = Grant::new(log.map(|log| log.id), Some(&life));
    Ok(Stamp::Granted { kind, log, grant })
}
