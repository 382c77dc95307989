//! Logs as server-sent events. The owner's handler only authorises the request, and the node that accepted it serves the stream.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum_core::response::IntoResponse;
use bytes::Bytes;
use funk::runtime::Environment;
use funk::time::Time;
use funk_http::internal::identity::{Follower, boxed, error_response};
use funk_http::{Body, EXECUTED, ShardLayer};
use futures_util::future::Either;
use futures_util::stream::{BoxStream, Stream, StreamExt, iter, unfold};
use http::header::{self, HeaderValue};
use http::{HeaderMap, Response, StatusCode};
use http_body::Frame;

use super::feed::{Feed, LogName, Served};
use super::recheck::default_age;
use super::syntax::{block, event};
use crate::api::client::EntityClient;
use crate::api::collections::{Log, Readable};
use crate::api::entities::Entities;
use crate::engine::grant::{Grant, Renewal};
use crate::engine::window::{Cursor, Window};
use crate::format::head::Collection;
use crate::format::record::PROXY_KIND;
use crate::http::following::{FOLLOW, KIND, LAST, MAX_AGE, NOT_BEFORE, Stamp, text};
use crate::types::error::{Error, ErrorKind};
use crate::types::position::{Position, Start};

/// Keeps proxies from closing a quiet stream, and reveals a client that has vanished.
const KEEP_ALIVE: Duration = Duration::from_secs(15);
const RETRY: &str = "retry: 500";
const TRIMMED: &str = "event: trimmed\ndata: the log no longer has this position";

/// A response that makes the client follow a log as server-sent events. Made by [`Log::follow`].
#[derive(Debug)]
#[must_use]
pub struct Follow {
    kind: String,
    log: String,
    last: Option<u64>,
    not_before: Option<u64>,
    max_age: Option<Duration>,
}

impl<T> Log<T> {
    /// Responds with this log of the entity as server-sent events, from its oldest entry or from the request's `Last-Event-ID`.
    ///
    /// The node that has the client's connection serves them, so the stream stays open when the owner changes. It ends within a
    /// minute, or when the entity is created, is deleted or expires. The client then reconnects, and the handler authorises it again.
    ///
    /// ```
    /// use funk_state::{Follow, Log, Snapshot};
    ///
    /// const POSTS: Log<String> = Log::new("posts");
    ///
    /// async fn events(room: Snapshot<()>) -> Follow {
    ///     POSTS.follow(&room).last(50)
    /// }
    /// ```
    pub fn follow(&self, entity: &impl Readable) -> Follow {
        let kind = entity.reader().key.as_entity().map_or("", |(kind, _)| kind);
        Follow {
            kind: kind.to_owned(),
            log: self.name.to_string(),
            last: None,
            not_before: None,
            max_age: None,
        }
    }
}

impl Follow {
    /// Begins with so many of the newest entries, unless the request has a `Last-Event-ID`.
    pub fn last(self, count: u64) -> Self {
        Self {
            last: Some(count),
            ..self
        }
    }

    /// Withholds the entries before this index, whatever `Last-Event-ID` says. If the log is cleared, the stream ends.
    ///
    /// To hide a room's history from a new member, store the end of [`Log::indexes`] when the member joins.
    pub fn not_before(self, index: u64) -> Self {
        Self {
            not_before: Some(index),
            ..self
        }
    }

    /// Ends the stream after this time, so that the handler authorises the client again. The client misses nothing when it reconnects.
    ///
    /// The default is a random time of less than a minute. A client that has lost its access can read for so long.
    pub fn max_age(self, age: Duration) -> Self {
        Self {
            max_age: Some(age),
            ..self
        }
    }
}

impl IntoResponse for Follow {
    fn into_response(self) -> axum_core::response::Response {
        let last = self.last.map(|count| [(LAST, count.to_string())]);
        let not_before = self
            .not_before
            .map(|index| [(NOT_BEFORE, index.to_string())]);
        let max_age = self
            .max_age
            .map(|age| [(MAX_AGE, age.as_secs_f64().to_string())]);
        let log = [(FOLLOW, self.log), (KIND, self.kind)];
        (last, not_before, max_age, log, ()).into_response()
    }
}

impl Entities {
    /// Makes the layer serve a log in place of a response that has `funk-follow`.
    #[doc(hidden)]
    pub fn serve_logs(&self, layer: ShardLayer) -> ShardLayer {
        layer.follow(|cluster| {
            let client = EntityClient::from(cluster.clone());
            Arc::new(move |follower, response| respond(&client, follower, response))
        })
    }
}

fn respond(
    client: &EntityClient,
    follower: Follower,
    mut response: Response<Body>,
) -> Response<Body> {
    let (status, headers) = (response.status(), response.headers_mut());
    // An `EventSource` reconnects after a stream has ended, but never after an error status.
    if follower.is_event_source
        && matches!(status.as_u16(), 502..=504)
        && headers.contains_key(EXECUTED)
    {
        // No middleware has seen the request, and the response holds nothing to protect.
        if let Some(origin) = follower.origin {
            headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
            headers.insert(
                header::ACCESS_CONTROL_ALLOW_CREDENTIALS,
                HeaderValue::from_static("true"),
            );
        }
        return stream(std::mem::take(headers), iter([block(RETRY, None)]).boxed());
    }
    let Some(log) = headers.remove(FOLLOW).as_ref().map(text) else {
        return response;
    };
    let (kind, stamp) = (headers.remove(KIND), Stamp::take(headers));
    let options = Options::take(headers);
    if !status.is_success() {
        return response;
    }
    let options = match options {
        Ok(options) => options,
        Err(error) => return error.into_response().map(boxed),
    };
    let after = follower.last_event_id.filter(|id| !id.is_empty());
    let after = match after.map(|id| text(&id).parse::<Position>()).transpose() {
        Ok(after) => after,
        Err(error) => {
            let message = format!("Last-Event-ID: {error}");
            return error_response(StatusCode::BAD_REQUEST, None, true, message);
        }
    };
    let headers = std::mem::take(headers);
    let (kind, start, grant) = match stamp {
        Some(Stamp::Granted { kind, log, grant }) => (kind, options.start(log), grant),
        Some(_) => return stream(headers, iter([block(RETRY, None)]).boxed()),
        None => (
            kind.as_ref().map_or(PROXY_KIND.to_owned(), text),
            Cursor::Start(options.last.map_or(Start::First, Start::Last)),
            Grant::new(None, None),
        ),
    };
    let cursor = after.map_or(start, |after| Cursor::Start(Start::After(after)));
    let (key, environment) = (follower.key, client.environment());
    let feed = client.feed(LogName { kind, key, log });
    let subscriber = Subscriber {
        // The grant and the position may be newer than what the feed knows.
        read: feed.0.refresh(),
        feed,
        cursor,
        grant,
        not_before: options.not_before,
        max_age: options.max_age.unwrap_or_else(|| default_age(&environment)),
        begun: environment.now(),
        environment,
    };
    let events = unfold(subscriber, async |mut subscriber| {
        Some((subscriber.next().await?, subscriber))
    });
    // With this id, a client that reconnects before its first entry misses none. Its own is repeated, because the standard lets a
    // browser forget it after a block without one.
    let first = block(RETRY, after.or(cursor.resumes_after()));
    stream(headers, iter([first]).chain(events.flatten()).boxed())
}

/// What the program has asked for.
struct Options {
    last: Option<u64>,
    not_before: Option<u64>,
    max_age: Option<Duration>,
}

impl Options {
    /// Removes their headers, also if one is invalid.
    fn take(headers: &mut HeaderMap) -> Result<Self, Error> {
        let [last, not_before, max_age] =
            [LAST, NOT_BEFORE, MAX_AGE].map(|name| headers.remove(name).as_ref().map(text));
        let last = last.map(|count| {
            let invalid = |_| Error::invalid(format!("`{LAST}` must be a number"));
            count.parse().map_err(invalid)
        });
        let not_before = not_before.map(|index| {
            let invalid = |_| Error::invalid(format!("`{NOT_BEFORE}` must be an index"));
            index.parse().map_err(invalid)
        });
        let max_age = max_age.map(|seconds| {
            let seconds = seconds.parse().ok();
            let age = seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
            let invalid =
                || Error::invalid(format!("`{MAX_AGE}` must be a positive number of seconds"));
            age.filter(|age| !age.is_zero()).ok_or_else(invalid)
        });
        Ok(Self {
            last: last.transpose()?,
            not_before: not_before.transpose()?,
            max_age: max_age.transpose()?,
        })
    }

    /// Where a client without a position begins in the log as it was when the program responded.
    fn start(&self, log: Option<Collection>) -> Cursor {
        let Some(log) = log else {
            return Cursor::Unborn;
        };
        let index = log.next.saturating_sub(self.last.unwrap_or(u64::MAX));
        let position = Position::new(log.id, index.max(log.first));
        // History that is trimmed before it arrives was never promised.
        match position.index < log.next {
            true => Cursor::From(position),
            false => Cursor::At(position),
        }
    }
}

/// One client's stream.
struct Subscriber {
    feed: Arc<Served<Feed>>,
    /// The number of the feed's first read that counts.
    read: u64,
    cursor: Cursor,
    grant: Grant,
    not_before: Option<u64>,
    max_age: Duration,
    begun: Time,
    environment: Environment,
}

impl Subscriber {
    /// The pieces of the next event or comment. `None` ends the stream.
    async fn next(&mut self) -> Option<impl Stream<Item = Bytes> + use<>> {
        let whole = |block: Bytes| Either::Left(iter([block]));
        let age = self.environment.now().since(self.begun);
        let time_left = self
            .max_age
            .checked_sub(age)
            .filter(|left| !left.is_zero())?;
        let advance = |window: &Window| {
            let log = window.end().map(|end| end.log);
            // The program's index means nothing in another log.
            let has_lost_floor = self.not_before.is_some() && self.grant.has_lost_log(log);
            if has_lost_floor || self.grant.renew(log, window.life.as_ref()) != Renewal::Holds {
                return Err(Error::new(
                    ErrorKind::Cancelled,
                    "the client has to be authorised again",
                ));
            }
            Ok(window.next(&mut self.cursor, self.not_before.unwrap_or(0)))
        };
        let next = self.feed.0.next(self.read, advance);
        let event = match self
            .environment
            .timeout(KEEP_ALIVE.min(time_left), next)
            .await
        {
            None if time_left <= KEEP_ALIVE => return None,
            None => Ok(whole(Bytes::from_static(b":\n\n"))),
            Some(Ok(None)) => Ok(whole(block(TRIMMED, self.cursor.resumes_after()))),
            Some(Ok(Some((position, row)))) => {
                let value = Log::bytes("").codec.decode(&row);
                value.map(|value| Either::Right(iter(event(position, value))))
            }
            Some(Err(error)) => Err(error),
        };
        event
            .inspect_err(|error| tracing::debug!(%error, "an event stream has ended"))
            .ok()
    }
}

fn stream(mut headers: HeaderMap, events: BoxStream<'static, Bytes>) -> Response<Body> {
    for name in [
        header::CONTENT_LENGTH,
        header::CONTENT_ENCODING,
        header::ETAG,
        header::RETRY_AFTER,
    ] {
        headers.remove(name);
    }
    headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("text/event-stream"),
    );
    // A gateway that compresses the stream would hold events back.
    headers.insert(
        header::CACHE_CONTROL,
        HeaderValue::from_static("no-store, no-transform"),
    );
    // For nginx.
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    let mut response = Response::new(boxed(Events(events.fuse().boxed())));
    *response.headers_mut() = headers;
    response
}

struct Events(BoxStream<'static, Bytes>);

impl http_body::Body for Events {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        self.0
            .poll_next_unpin(context)
            .map(|event| Some(Ok(Frame::data(event?))))
    }
}
