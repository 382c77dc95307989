//! What the subscribers of one client share: a task for each log that fetches its entries, and one for each shard that waits for news.
//!
//! Both use ordinary calls, which find the current owner. Each task ends when its last user is dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use funk::ShardId;
use funk::internal::lock;
use tokio::sync::{Notify, Semaphore};
use tokio::task::AbortHandle;

use crate::api::client::EntityClient;
use crate::engine::durable::Seen;
use crate::engine::window::{Next, Window};
use crate::format::record::RecordKey;
use crate::types::error::{Error, ErrorKind};
use crate::types::ids::CollectionId;
use crate::types::position::Position;
use crate::wire::{Follow, Tail};

const BACKOFF: Duration = Duration::from_millis(200);
/// How long a quiet log's entries stay cached.
const CACHE_TIMEOUT: Duration = Duration::from_secs(5);
/// Half of the calls that may be in flight to one peer's entities. Further shards are polled.
const MAX_WAITING_CALLS: usize = funk::limits::MAX_CALLS_TO_SERVICE / 2;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct LogName {
    pub(crate) kind: String,
    pub(crate) key: Bytes,
    pub(crate) log: String,
}

/// A value, and the task that serves it.
pub(super) struct Served<T>(pub(super) Arc<T>, AbortHandle);

impl<T> Drop for Served<T> {
    fn drop(&mut self) {
        self.1.abort();
    }
}

/// Values by key, for as long as they are referenced elsewhere.
struct WeakMap<K, T> {
    values: BTreeMap<K, Weak<T>>,
    /// The size after the last purge.
    live: usize,
}

impl<K, T> Default for WeakMap<K, T> {
    fn default() -> Self {
        Self {
            values: BTreeMap::new(),
            live: 0,
        }
    }
}

impl<K: Ord, T> WeakMap<K, T> {
    fn get(&self, key: &K) -> Option<Arc<T>> {
        self.values.get(key)?.upgrade()
    }

    fn insert(&mut self, key: K, value: Arc<T>) -> Arc<T> {
        self.values.insert(key, Arc::downgrade(&value));
        if self.values.len() > 2 * self.live {
            self.values.retain(|_, value| value.strong_count() > 0);
            self.live = self.values.len();
        }
        value
    }
}

/// The feeds of one shard, by their topics.
type Audience = Mutex<WeakMap<(u16, Option<LogName>), Feed>>;

pub(crate) struct Feeds {
    logs: Mutex<WeakMap<LogName, Served<Feed>>>,
    shards: Mutex<WeakMap<ShardId, Served<Audience>>>,
    waiting_calls: Semaphore,
}

impl Default for Feeds {
    fn default() -> Self {
        Self {
            logs: Mutex::default(),
            shards: Mutex::default(),
            waiting_calls: Semaphore::new(MAX_WAITING_CALLS),
        }
    }
}

#[derive(Default)]
pub(super) struct Feed {
    state: Mutex<State>,
    /// Wakes the task.
    demand: Notify,
    /// Wakes the subscribers.
    supply: Notify,
}

#[derive(Default)]
struct State {
    window: Window,
    /// The numbers of the last read that has begun, and of the last that has succeeded.
    begun: u64,
    completed: u64,
    /// Whether the log may have changed since the last read began.
    is_stale: bool,
    /// The entries that subscribers wait for, as log and index.
    wanted: BTreeSet<(CollectionId, u64)>,
    failure: Option<Error>,
}

impl State {
    /// Begins a read if one is needed, and returns from where. It serves the newest and the oldest demand in turn, so neither starves.
    fn begin_read(&mut self) -> Option<Option<Position>> {
        let wanted = std::iter::from_fn(|| {
            if self.begun.is_multiple_of(2) {
                self.wanted.pop_last()
            } else {
                self.wanted.pop_first()
            }
        });
        let wanted = wanted
            .map(|(log, index)| Position::new(log, index))
            .find(|position| self.window.lacks(*position));
        (std::mem::take(&mut self.is_stale) || wanted.is_some()).then(|| {
            self.begun += 1;
            wanted.or(self.window.end())
        })
    }
}

impl Feed {
    /// Requests a read, and returns its number.
    pub(super) fn refresh(&self) -> u64 {
        let mut state = lock(&self.state);
        state.is_stale = true;
        self.demand.notify_one();
        state.begun + 1
    }

    /// Waits until `advance` finds an entry or a gap in a window that is no older than read number `read`. `None` is a gap.
    pub(super) async fn next(
        &self,
        read: u64,
        mut advance: impl FnMut(&Window) -> Result<Next, Error>,
    ) -> Result<Option<(Position, Bytes)>, Error> {
        loop {
            let supplied = self.supply.notified();
            {
                let mut state = lock(&self.state);
                state.failure.clone().map_or(Ok(()), Err)?;
                let next = (state.completed >= read).then(|| advance(&state.window));
                match next.transpose()? {
                    Some(Next::Entry(position, value)) => return Ok(Some((position, value))),
                    Some(Next::Trimmed) => return Ok(None),
                    Some(Next::Missing(position)) => {
                        state.wanted.insert((position.log, position.index));
                        self.demand.notify_one();
                    }
                    Some(Next::End) | None => {}
                }
            }
            supplied.await;
        }
    }
}

impl EntityClient {
    fn serve<T: Default, F>(&self, task: impl FnOnce(Self, Arc<T>) -> F) -> Arc<Served<T>>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let value = Arc::<T>::default();
        let task = self.environment().spawn(task(self.clone(), value.clone()));
        Arc::new(Served(value, task.abort_handle()))
    }

    pub(super) fn feed(&self, name: LogName) -> Arc<Served<Feed>> {
        let mut logs = lock(&self.feeds().logs);
        let working = logs
            .get(&name)
            .filter(|feed| lock(&feed.0.state).failure.is_none());
        working.unwrap_or_else(|| {
            logs.insert(
                name.clone(),
                self.serve(|client, feed| client.run_feed(name, feed)),
            )
        })
    }

    async fn run_feed(self, name: LogName, feed: Arc<Feed>) {
        let Err(error) = tokio::select! {
            biased;
            () = self.departed() => Err(Error::new(ErrorKind::Unavailable, "this node is stopping; subscribe through another")),
            failed = self.fetch(&name, &feed) => failed,
        };
        lock(&feed.state).failure = Some(error);
        feed.supply.notify_waiters();
    }

    async fn fetch(
        &self,
        name: &LogName,
        feed: &Arc<Feed>,
    ) -> Result<std::convert::Infallible, Error> {
        let (environment, topic) = (
            self.environment(),
            RecordKey::entity(&name.kind, &name.key)?.topic(),
        );
        let mut watcher = None;
        loop {
            let Some(from) = lock(&feed.state).begin_read() else {
                if environment
                    .timeout(CACHE_TIMEOUT, feed.demand.notified())
                    .await
                    .is_none()
                {
                    lock(&feed.state).window.forget_entries();
                    feed.demand.notified().await;
                }
                continue;
            };
            let read = Follow::Read {
                kind: name.kind.clone(),
                log: name.log.clone(),
                from,
            };
            let (tail, rest): (Tail, _) = loop {
                match self.follow(&name.key, &read).await {
                    Err(error) if error.is_retryable() || error.kind() == ErrorKind::Ambiguous => {
                        environment.sleep(environment.jittered(BACKOFF)).await
                    }
                    result => break result?,
                }
            };
            if watcher.is_none() {
                let audience = watcher.insert(self.audience(tail.shard, &name.key));
                lock(&audience.0).insert((topic, Some(name.clone())), feed.clone());
                // The news of a change since the read may have passed already.
                feed.refresh();
            }
            let is_stuck = {
                let mut state = lock(&feed.state);
                state.window.update(from, tail.log, tail.entries);
                state.window.life = postcard::from_bytes(&rest).ok();
                state.completed = state.begun;
                from.is_some_and(|from| state.window.lacks(from))
            };
            feed.supply.notify_waiters();
            if is_stuck {
                environment.sleep(environment.jittered(BACKOFF)).await;
            }
        }
    }

    /// `key` is any key of the shard.
    fn audience(&self, shard: ShardId, key: &Bytes) -> Arc<Served<Audience>> {
        let mut shards = lock(&self.feeds().shards);
        let running = shards.get(&shard);
        running.unwrap_or_else(|| {
            shards.insert(
                shard,
                self.serve(|client, audience| client.watch(key.clone(), audience)),
            )
        })
    }

    async fn watch(self, key: Bytes, audience: Arc<Audience>) {
        let mut seen = Seen::default();
        loop {
            let place = self.feeds().waiting_calls.try_acquire().ok();
            let news = self
                .follow(
                    &key,
                    &Follow::News {
                        seen,
                        waits: place.is_some(),
                    },
                )
                .await;
            let pauses = place.is_none() || news.is_err();
            match news {
                Ok(((now, topics), _)) => {
                    seen = now;
                    announce(&audience, topics);
                }
                // The feeds' own reads report it.
                Err(error) if error.kind() == ErrorKind::Invalid => announce(&audience, None),
                Err(_) => {}
            }
            if pauses {
                self.environment().sleep(BACKOFF).await;
            }
        }
    }
}

fn announce(audience: &Audience, topics: Option<BTreeSet<u16>>) {
    let feeds = &lock(audience).values;
    let refresh = |(_, feed): (_, &Weak<Feed>)| _ = feed.upgrade().map(|feed| feed.refresh());
    let Some(topics) = topics else {
        return feeds.iter().for_each(refresh);
    };
    for topic in topics {
        feeds
            .range((topic, None)..)
            .take_while(|(key, _)| key.0 == topic)
            .for_each(refresh);
    }
}
