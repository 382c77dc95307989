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
use futures_util::stream::{BoxStream, Stream, StreamExt, empty, iter, unfold};

use crate::api::client::EntityClient;
use crate::api::collections::{Codec, Log};
use crate::engine::grant::{Binding, Renewal};
use crate::engine::window::Cursor;
use crate::mutants::{Mutant, mutated};
use crate::types::error::{Error, ErrorKind};
use crate::types::position::{Entry, Position, Start};
use feed::{Feed, LogName, Served};
use recheck::{Authorisation, Recheck};

type Rows = BoxStream<'static, Result<Read, Error>>;

/// What a reader meets next.
pub(crate) enum Read {
    Entry(Position, Bytes),
    /// Entries are missing.
    Gap,
    /// The key was empty, and now has an entity (rule E24).
    Created,
}

/// The durable entries of a log, each once and in order. Made by [`EntityClient::subscribe`].
///
/// It waits through moves, crashes and outages. It continues after two errors: [`Trimmed`](ErrorKind::Trimmed), with the oldest entry
/// that the log still has, and one for an entry that cannot be decoded. After any other it ends: with
/// [`Cancelled`](ErrorKind::Cancelled) when its entity is deleted or expires. It also ends when its own node stops.
#[must_use]
pub struct Subscription<T> {
    rows: Rows,
    codec: Codec<T>,
    environment: Environment,
    /// `None` if the program reads for itself, or the subscription has ended.
    authorisation: Option<Authorisation>,
    /// Whether the next entry is the first, and has to wait for a recheck (rule E24).
    needs_first_recheck: bool,
}

impl<T> Subscription<T> {
    /// Asks whether the reader has access: before the first entry, and at least once a minute. Without this, a [tail](EntityClient::tail) ends at that time.
    ///
    /// If `has_access` returns `false`, the subscription ends with [`Cancelled`](ErrorKind::Cancelled). It yields nothing while it waits
    /// for the answer.
    pub fn recheck<F>(mut self, mut has_access: impl FnMut() -> F + Send + 'static) -> Self
    where
        F: Future<Output = bool> + Send + 'static,
    {
        let recheck: Recheck = Box::new(move || has_access().boxed());
        self.authorisation = Some(Authorisation::new(self.environment.clone(), Some(recheck)));
        self.needs_first_recheck = !mutated(Mutant::TailTrustsEarlierCheck);
        self
    }

    fn require_recheck(&mut self) {
        if let Some(authorisation) = &mut self.authorisation {
            authorisation.expire();
        }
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
        loop {
            if let Some(authorisation) = &mut self.authorisation
                && !ready!(authorisation.poll_holds(context))
            {
                (self.rows, self.authorisation) = (empty().boxed(), None);
                let message = "the reader has to be authorised again: a tail ends within a minute, and when its entity is created, unless its `recheck` returns true";
                return Poll::Ready(Some(Err(Error::new(ErrorKind::Cancelled, message))));
            }
            return Poll::Ready(match ready!(self.rows.poll_next_unpin(context)) {
                // The program may have admitted the reader to an earlier entity of this key.
                Some(Ok(first @ Read::Entry(..))) if self.needs_first_recheck => {
                    self.needs_first_recheck = false;
                    let rest = std::mem::replace(&mut self.rows, empty().boxed());
                    self.rows = iter([Ok(first)]).chain(rest).boxed();
                    self.require_recheck();
                    continue;
                }
                Some(Ok(Read::Entry(position, row))) => {
                    let value = self.codec.decode(&row);
                    Some(value.map(|value| Entry { position, value }))
                }
                Some(Ok(Read::Gap)) => {
                    let message = "the log no longer has this position; its oldest entry follows";
                    Some(Err(Error::new(ErrorKind::Trimmed, message)))
                }
                Some(Ok(Read::Created)) => {
                    self.require_recheck();
                    continue;
                }
                Some(Err(error)) => Some(Err(error)),
                None => {
                    self.authorisation = None;
                    None
                }
            });
        }
    }
}

impl EntityClient {
    /// Follows a log of an entity. Neither needs to exist yet. It never passes to the next entity with this key: subscribe again for that.
    /// To read on behalf of a user, see [`tail`](Self::tail).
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
        self.follow_log(kind, key.into(), log, start, Binding::Own(None))
    }

    /// Like [`subscribe`](Self::subscribe), for a user who was authorised for the entity that has the key when it is first polled.
    ///
    /// It ends with [`Cancelled`](ErrorKind::Cancelled) when the entity is deleted or expires, or if that cannot be ruled out, as when
    /// the owner changes before the log exists. A [`Client`](funk::Client) is not told of deletions, so it stays with the first log that it finds.
    ///
    /// The user may lose access. So it ends in the same way within a minute, unless you give it a [`recheck`](Subscription::recheck).
    /// If the key is empty, that also happens as soon as it gets an entity.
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
            needs_first_recheck: false,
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

    /// Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Read, Error> {
        let mut renewal = Renewal::Holds;
        let next = self.feed.0.next(self.read, |window| {
            let log = window.end().map(|end| end.log);
            renewal = self.binding.renew(log, window.life.as_ref());
            if renewal != Renewal::Holds {
                let message = "the log's entity was deleted, or may have been";
                return Err(Error::new(ErrorKind::Cancelled, message));
            }
            Ok(window.next(&mut self.cursor, 0))
        });
        match (next.await, renewal) {
            (_, Renewal::Created) => Ok(Read::Created),
            (row, _) => Ok(row?.map_or(Read::Gap, |(position, row)| Read::Entry(position, row))),
        }
    }

    fn into_rows(self) -> Rows {
        let rows = unfold(Some(self), |reader| async move {
            let mut reader = reader?;
            let read = reader.next().await;
            let reader = read.is_ok().then_some(reader);
            Some((read, reader))
        });
        rows.fuse().boxed()
    }
}
