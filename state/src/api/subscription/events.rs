//! Logs as server-sent events. The owner's handler only authorises the request, and the node that accepted it serves the stream.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum_core::response::IntoResponse;
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use funk_http::internal::identity::{Follower, boxed};
use funk_http::{Body, EXECUTED, ShardLayer};
use futures_util::stream::{BoxStream, StreamExt, iter, unfold};
use http::header::{self, HeaderName, HeaderValue};
use http::{HeaderMap, Response, StatusCode};
use http_body::Frame;

use super::Subscription;
use crate::api::client::EntityClient;
use crate::api::collections::{Log, Readable};
use crate::api::entities::Entities;
use crate::format::record::PROXY_KIND;
use crate::types::error::{Error, ErrorKind};
use crate::types::position::{Entry, Position, Start};

/// Response headers: the log's name, its entity's kind unless that is the proxy's, and with how many of its newest entries to begin.
const FOLLOW: HeaderName = HeaderName::from_static("funk-follow");
const FOLLOW_KIND: HeaderName = HeaderName::from_static("funk-follow-kind");
const FOLLOW_LAST: HeaderName = HeaderName::from_static("funk-follow-last");
/// Keeps proxies from closing a quiet stream, and reveals a client that has vanished.
const KEEP_ALIVE: Duration = Duration::from_secs(15);
const RECONNECT: Bytes = Bytes::from_static(b"retry: 500\n\n");
/// The empty id makes a browser forget its position.
const TRIMMED: &str = "event: trimmed\nid:\ndata: the log no longer has this position\n\n";

/// A response that makes the client follow a log as server-sent events. Made by [`Log::follow`].
#[derive(Debug)]
#[must_use]
pub struct Follow {
    kind: String,
    log: String,
    last: Option<u64>,
}

impl<T> Log<T> {
    /// Responds with this log of the entity as server-sent events, from its oldest entry or from the request's `Last-Event-ID`.
    ///
    /// The node that has the client's connection serves them, so the stream stays open when the owner changes.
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
}

impl IntoResponse for Follow {
    fn into_response(self) -> axum_core::response::Response {
        let last = self.last.map(|count| [(FOLLOW_LAST, count.to_string())]);
        (last, [(FOLLOW, self.log), (FOLLOW_KIND, self.kind)], ()).into_response()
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
        return stream(std::mem::take(headers), iter([RECONNECT]).boxed());
    }
    let mut take = |name| {
        headers
            .remove(name)
            .map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned())
    };
    let Some(log) = take(FOLLOW) else {
        return response;
    };
    let (kind, last) = (take(FOLLOW_KIND), take(FOLLOW_LAST));
    if !status.is_success() {
        return response;
    }
    let start = match (
        follower.last_event_id.filter(|id| !id.is_empty()),
        last.map(|last| last.parse()),
    ) {
        (Some(id), _) => match id.to_str().unwrap_or_default().parse::<Position>() {
            Ok(position) => Start::After(position),
            Err(error) => {
                return funk_http::internal::identity::error_response(
                    StatusCode::BAD_REQUEST,
                    None,
                    true,
                    format!("Last-Event-ID: {error}"),
                );
            }
        },
        (None, Some(Ok(count))) => Start::Last(count),
        (None, Some(Err(_))) => {
            return Error::invalid("`funk-follow-last` must be a number")
                .into_response()
                .map(boxed);
        }
        (None, None) => Start::First,
    };
    let entries = client.subscribe(
        kind.as_deref().unwrap_or(PROXY_KIND),
        follower.key,
        &Log::bytes("").named(log),
        start,
    );
    let events = unfold(
        (entries, client.environment()),
        |(mut entries, environment): (Subscription<_>, _)| async move {
            let text = match environment.timeout(KEEP_ALIVE, entries.next()).await {
                None => ":\n\n".to_owned(),
                Some(entry) => match entry? {
                    Ok(entry) => event(&entry),
                    Err(error) if error.kind() == ErrorKind::Trimmed => TRIMMED.to_owned(),
                    Err(error) => {
                        tracing::debug!(%error, "an event stream has ended");
                        return None;
                    }
                },
            };
            Some((Bytes::from(text), (entries, environment)))
        },
    );
    stream(
        std::mem::take(headers),
        iter([RECONNECT]).chain(events).boxed(),
    )
}

/// Each line gets a field of its own, so that an entry cannot forge others. The format has only line feeds, and only UTF-8.
fn event(Entry { position, value }: &Entry<Bytes>) -> String {
    match str::from_utf8(value) {
        Ok(text) => format!(
            "id: {position}\ndata: {}\n\n",
            text.replace("\r\n", "\n").replace(['\r', '\n'], "\ndata: ")
        ),
        Err(_) => format!(
            "id: {position}\nevent: base64\ndata: {}\n\n",
            BASE64_STANDARD.encode(value)
        ),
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
