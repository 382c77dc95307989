//! [`Subscription`]: a log as a stream.

#[cfg(feature = "http")]
pub(crate) mod events;
pub(crate) mod feed;
mod recheck;
#[cfg(feature = "http")]
mod syntax;

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use funk::runtime::Environment;
use futures_util::FutureExt;
use futures_util::stream::{BoxStream, Stream, StreamExt, empty, unfold};

use crate::api::client::EntityClient;
use crate::api::collections::{Codec, Log};
use crate::engine::grant::Binding;
use crate::engine::window::Cursor;
use crate::types::error::{Error, ErrorKind};
use crate::types::position::{Entry, Position, Start};
use feed::{Feed, LogName, Served};
use recheck::{Authorisation, Recheck};

type Rows = BoxStream<'static, Result<(Position, Bytes), Error>>;

/// The durable entries of a log, each once and in order. Made by [`EntityClient::subscribe`].
///
/// It waits through moves, crashes and outages. It continues after two errors: [`Trimmed`](ErrorKind::Trimmed), with the oldest entry
/// that the log still has, and one for an entry that cannot be decoded. After any other it ends, as it does when its own node stops.
#[must_use]
pub struct Subscription<T> {
    rows: Rows,
    codec: Codec<T>,
    environment: Environment,
    /// `None` if the program reads for itself, or the subscription has ended.
    authorisation: Option<Authorisation>,
}

impl<T> Subscription<T> {
    /// Asks whether the reader still has access, at least once a minute. Without this, a [tail](EntityClient::tail) ends at that time.
    ///
    /// If `has_access` returns `false`, the subscription ends with [`Cancelled`](ErrorKind::Cancelled). It yields nothing while it waits
    /// for the answer.
    pub fn recheck<F>(mut self, mut has_access: impl FnMut() -> F + Send + 'static) -> Self
    where
        F: Future<Output = bool> + Send + 'static,
    {
        let recheck: Recheck = Box::new(move || has_access().boxed());
        self.authorisation = Some(Authorisation::new(self.environment.clone(), Some(recheck)));
        self
    }
}

impl<T> fmt::Debug for Subscription<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Subscription")
    }
}

impl<T> Stream for Subscription<T> {
    type Item = Result<Entry<T>, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Some(authorisation) = &mut self.authorisation
            && !ready!(authorisation.poll_holds(context))
        {
            (self.rows, self.authorisation) = (empty().boxed(), None);
            let message = "the reader has to be authorised again: a tail ends within a minute, unless its `recheck` returns true";
            return Poll::Ready(Some(Err(Error::new(ErrorKind::Cancelled, message))));
        }
        let codec = self.codec;
        let decode = |(position, row)| {
            Ok(Entry {
                position,
                value: codec.decode(&row)?,
            })
        };
        let row = ready!(self.rows.poll_next_unpin(context));
        if row.is_none() {
            self.authorisation = None;
        }
        Poll::Ready(row.map(|row| row.and_then(decode)))
    }
}

impl EntityClient {
    /// Follows a log of an entity. Neither needs to exist yet. A deletion is a gap, after which the next entity with this key follows: see
    /// [`tail`](Self::tail).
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
        self.follow_log(kind, key.into(), log, start, Binding::Any)
    }

    /// Like [`subscribe`](Self::subscribe), but it stays with the entity that has the key when it is first polled, or else with the next one.
    /// Use it on behalf of a user who was authorised for that entity.
    ///
    /// It ends with [`Cancelled`](ErrorKind::Cancelled) when the entity is deleted or expires, or if that cannot be ruled out, as when
    /// the owner changes before the log exists. A [`Client`](funk::Client) is not told of deletions, so it stays with the first log that it finds.
    ///
    /// The user may lose access. So it ends in the same way within a minute, unless you give it a [`recheck`](Subscription::recheck).
    pub fn tail<T>(
        &self,
        kind: &str,
        key: impl Into<Bytes>,
        log: &Log<T>,
        start: Start,
    ) -> Subscription<T> {
        Subscription {
            authorisation: Some(Authorisation::new(self.environment(), None)),
            ..self.follow_log(kind, key.into(), log, start, Binding::First)
        }
    }

    fn follow_log<T>(
        &self,
        kind: &str,
        key: Bytes,
        log: &Log<T>,
        start: Start,
        binding: Binding,
    ) -> Subscription<T> {
        let name = LogName {
            kind: kind.to_owned(),
            key,
            log: log.name.to_string(),
        };
        Subscription {
            rows: LogReader::new(self, name, start, binding).into_rows(),
            codec: log.codec,
            environment: self.environment(),
            authorisation: None,
        }
    }
}

/// One reader's place in a log.
pub(crate) struct LogReader {
    feed: Arc<Served<Feed>>,
    /// The number of the feed's first read that counts.
    read: u64,
    pub(crate) cursor: Cursor,
    pub(crate) binding: Binding,
}

impl LogReader {
    pub(crate) fn new(
        client: &EntityClient,
        name: LogName,
        start: Start,
        binding: Binding,
    ) -> Self {
        let feed = client.feed(name);
        Self {
            // The position may be newer than what the feed knows.
            read: feed.0.refresh(),
            feed,
            cursor: Cursor::Start(start),
            binding,
        }
    }

    /// Waits until the owner has reported the log, or the feed has failed.
    #[cfg(feature = "http")]
    pub(crate) async fn first_report(&self) {
        let at_once = |_: &_| Ok(crate::engine::window::Next::Trimmed);
        drop(self.feed.0.next(self.read, at_once).await);
    }

    /// Waits for the next entry. `None` is a gap. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Option<(Position, Bytes)>, Error> {
        let next = self.feed.0.next(self.read, |window| {
            let log = window.end().map(|end| end.log);
            if !self.binding.renew(log, window.life.as_ref()) {
                let message = "the log's entity was deleted, or may have been";
                return Err(Error::new(ErrorKind::Cancelled, message));
            }
            Ok(window.next(&mut self.cursor, 0))
        });
        next.await
    }

    fn into_rows(self) -> Rows {
        let rows = unfold(Some(self), |reader| async move {
            let mut reader = reader?;
            let trimmed = || {
                Error::new(
                    ErrorKind::Trimmed,
                    "the log no longer has this position; its oldest entry follows",
                )
            };
            Some(match reader.next().await {
                Ok(row) => (row.ok_or_else(trimmed), Some(reader)),
                Err(error) => (Err(error), None),
            })
        });
        rows.fuse().boxed()
    }
}
