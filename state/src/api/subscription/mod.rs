//! [`Subscription`]: a log as a stream.

#[cfg(feature = "http")]
pub(crate) mod events;
pub(crate) mod feed;

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::stream::{BoxStream, Stream, StreamExt, unfold};

use crate::api::client::EntityClient;
use crate::api::collections::{Codec, Log};
use crate::engine::window::Cursor;
use crate::types::error::{Error, ErrorKind};
use crate::types::position::{Entry, Position, Start};
use feed::LogName;

type Rows = BoxStream<'static, Result<(Position, Bytes), Error>>;

/// The durable entries of a log, each once and in order. Made by [`EntityClient::subscribe`].
///
/// It waits through moves, crashes and outages. It continues after two errors: [`Trimmed`](ErrorKind::Trimmed), with the oldest entry
/// that the log still has, and one for an entry that cannot be decoded. After any other it ends, as it does when its own node stops.
#[must_use]
pub struct Subscription<T> {
    rows: Rows,
    codec: Codec<T>,
}

impl<T> fmt::Debug for Subscription<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Subscription")
    }
}

impl<T> Stream for Subscription<T> {
    type Item = Result<Entry<T>, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let codec = self.codec;
        let decode = |(position, row)| {
            Ok(Entry {
                position,
                value: codec.decode(&row)?,
            })
        };
        self.rows
            .poll_next_unpin(context)
            .map(|row| Some(row?.and_then(decode)))
    }
}

impl EntityClient {
    /// Follows a log of an entity. Neither needs to exist yet.
    ///
    /// The subscriptions of this client and its clones share what they fetch. One that is not polled costs only its position. A
    /// [`Client`](funk::Client) can follow only the logs that their kind [publishes](crate::Kind::publish).
    ///
    /// ```
    /// use funk_state::{EntityClient, Error, Log, Start};
    /// use futures_util::TryStreamExt;
    ///
    /// const POSTS: Log<String> = Log::new("posts");
    ///
    /// async fn print(client: EntityClient) -> Result<(), Error> {
    ///     let mut posts = client.subscribe("room", "lobby", &POSTS, Start::Last(50));
    ///     while let Some(post) = posts.try_next().await? {
    ///         println!("{}: {}", post.position, post.value);
    ///     }
    ///     Ok(())
    /// }
    /// ```
    pub fn subscribe<T>(
        &self,
        kind: &str,
        key: impl Into<Bytes>,
        log: &Log<T>,
        start: Start,
    ) -> Subscription<T> {
        let name = LogName {
            kind: kind.to_owned(),
            key: key.into(),
            log: log.name.to_string(),
        };
        Subscription {
            rows: self.follow_rows(name, start),
            codec: log.codec,
        }
    }

    fn follow_rows(&self, name: LogName, start: Start) -> Rows {
        let feed = self.feed(name);
        // The position may be newer than what the feed knows.
        let read = feed.0.refresh();
        let rows = unfold(
            Some((feed, Cursor::Start(start))),
            move |state| async move {
                let (feed, mut cursor) = state?;
                let trimmed = || {
                    Error::new(
                        ErrorKind::Trimmed,
                        "the log no longer has this position; its oldest entry follows",
                    )
                };
                let next = feed.0.next(read, |window| Ok(window.next(&mut cursor, 0)));
                Some(match next.await {
                    Ok(row) => (row.ok_or_else(trimmed), Some((feed, cursor))),
                    Err(error) => (Err(error), None),
                })
            },
        );
        rows.fuse().boxed()
    }
}
