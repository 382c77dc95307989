//! [`Query`]: a page of the keys of a kind, or of an index.

use std::fmt;
use std::future::IntoFuture;
use std::ops::Range;
use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use bytes::Bytes;
use funk::Request;
use funk::internal::Backoff;
use funk::transport::BoxFuture;
use serde::de::DeserializeOwned;

use crate::api::client::EntityClient;
use crate::api::index::Index;
use crate::api::kind::EntityState;
use crate::format::index::{IndexId, LISTING, SHARD, check_version};
use crate::format::json;
use crate::format::keys::successor;
use crate::types::error::{Error, ErrorKind};
use crate::types::index_status::{IndexStatus, SkippedEntity};
use crate::types::limits::{MAX_COUNT, MAX_KEY_BYTES, MAX_PAGE_KEYS};
use crate::types::term::{Term, ToTerm};
use crate::wire::Call;
use crate::wire::index::{Answer, Find, IndexCall};

const DEFAULT_LIMIT: usize = 100;
const DEFAULT_WAIT: Duration = Duration::from_secs(3);
const TIMEOUT: Duration = Duration::from_secs(10);
/// How long a query passes over entities that have expired, before it returns an empty page.
const MAX_SKIP_TIME: Duration = Duration::from_secs(1);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(250));

/// The result of a [`Query`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Page<T = ()> {
    /// Ordered by term, and then by key. An entity appears once for each of its terms that matches.
    pub entries: Vec<Found<T>>,
    /// The [cursor](Query::cursor) of the next page, unless this is the last. A page can be shorter than its limit without being the last.
    pub next: Option<String>,
}

impl<T> Page<T> {
    /// The keys of the entries.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.entries.iter().map(|found| &found.key)
    }
}

/// An entry of a [`Page`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Found<T = ()> {
    /// The entity's key.
    pub key: Bytes,
    /// The term by which it was found. In a listing that is the key.
    pub term: Term,
    /// What [`Query::states`] or [`Query::values`] has asked for.
    pub value: T,
}

/// Reads one page when it is awaited. Made by [`EntityClient::find`] and [`EntityClient::keys`]. Each condition narrows it further.
///
/// It sees every change that was acknowledged before it began, and nothing that is not committed. It takes no lock. Cancel safe.
///
/// It fails with [`ErrorKind::Unavailable`] if its index is still incomplete after a short [wait](Self::wait).
#[must_use = "nothing is read until this is awaited"]
pub struct Query<T = ()> {
    client: EntityClient,
    find: Result<Find, Error>,
    cursor: Option<String>,
    wait: Duration,
    read: fn(Option<Bytes>) -> Result<T, Error>,
}

impl<T> fmt::Debug for Query<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Query({:?})", self.find.as_ref().map(|find| &find.id))
    }
}

/// A [`Client`](funk::Client) needs an operator's certificate for these. A node needs none.
impl EntityClient {
    /// Finds entities by their terms in an index.
    pub fn find(&self, index: Index) -> Query {
        self.find_by_name(index.kind, index.name, Some(index.version))
    }

    /// The same for tools, which have no [`Index`]. Without a version it takes the index as it is.
    pub fn find_by_name(&self, kind: &str, name: &str, version: Option<u32>) -> Query {
        let query = self.query(IndexId::new(kind, name), version);
        query.change(|_| match name {
            LISTING => Err(Error::invalid("the name of an index cannot be empty")),
            _ => version.map_or(Ok(()), check_version),
        })
    }

    /// Lists the keys of a kind in byte order. Conditions apply to the key: give them as text, or as [`Term::bytes`].
    ///
    /// The first listing of a kind builds an index of its keys, which is kept from then on.
    pub fn keys(&self, kind: &str) -> Query {
        self.query(IndexId::new(kind, LISTING), Some(1))
    }

    fn query(&self, id: IndexId, version: Option<u32>) -> Query {
        let find = id.check().map(|()| Find {
            range: id.starting_with(b""),
            id,
            version,
            is_reverse: false,
            limit: DEFAULT_LIMIT,
            has_values: false,
        });
        Query {
            client: self.clone(),
            find,
            cursor: None,
            wait: DEFAULT_WAIT,
            read: |_| Ok(()),
        }
    }

    /// Reports all indexes and listings, ordered by kind and name.
    ///
    /// # Errors
    ///
    /// If the store is unavailable, or it or some node has no indexes.
    pub async fn indexes(&self) -> Result<Vec<IndexStatus>, Error> {
        self.call_index(SHARD, IndexCall::Status).await
    }

    /// A page of the entities that an index leaves out, in the order of their keys. Continue `after` the last one until a page is empty.
    ///
    /// # Errors
    ///
    /// As for [`indexes`](Self::indexes).
    pub async fn skipped_entities(
        &self,
        kind: &str,
        index: &str,
        after: Option<&[u8]>,
    ) -> Result<Vec<SkippedEntity>, Error> {
        let from = after.map(successor).unwrap_or_default();
        self.call_index(SHARD, IndexCall::Skipped(IndexId::new(kind, index), from))
            .await
    }

    /// Starts to delete an index with all its terms, or without a name the listing of a kind. Returns whether there is one.
    ///
    /// A program that still has the index declares it again.
    ///
    /// # Errors
    ///
    /// As for [`indexes`](Self::indexes).
    pub async fn drop_index(&self, kind: &str, name: Option<&str>) -> Result<bool, Error> {
        let id = IndexId::new(kind, name.unwrap_or(LISTING));
        self.call_index(SHARD, IndexCall::Drop(id)).await
    }

    async fn call_index<T: DeserializeOwned>(
        &self,
        shard: funk::ShardId,
        call: IndexCall,
    ) -> Result<T, Error> {
        let body = Call::Index(call).encode();
        let response = self
            .send(|| Request::shard(shard, body.clone()), TIMEOUT)
            .await;
        let response = response.map_err(|error| match error.kind() {
            // All these calls can be repeated.
            ErrorKind::Ambiguous => Error::new(
                ErrorKind::Unavailable,
                "no owner completed the request in time; see `funk status`, and retry",
            ),
            _ => error,
        })?;
        postcard::from_bytes(&response)
            .map_err(|_| Error::invalid("the owner's response cannot be read"))
    }
}

fn narrow(range: &mut Range<Bytes>, start: Option<Bytes>, end: Option<Bytes>) {
    range.start = start.into_iter().fold(range.start.clone(), Ord::max);
    range.end = end.into_iter().fold(range.end.clone(), Ord::min);
}

impl<T> Query<T> {
    fn change(mut self, change: impl FnOnce(&mut Find) -> Result<(), Error>) -> Self {
        self.find = self
            .find
            .and_then(|mut find| change(&mut find).map(|()| find));
        self
    }

    fn bound(
        self,
        term: Result<Term, Error>,
        bounds: fn(&IndexId, &[u8]) -> [Option<Bytes>; 2],
    ) -> Self {
        self.change(|find| {
            let term = term?.0;
            Error::check_size(
                "the length of a condition in bytes",
                term.len(),
                MAX_KEY_BYTES,
            )?;
            let [start, end] = bounds(&find.id, &term);
            narrow(&mut find.range, start, end);
            Ok(())
        })
    }

    /// Only this term.
    pub fn equal(self, term: impl ToTerm) -> Self {
        self.bound(term.to_term(), |id, term| {
            let Range { start, end } = id.equal(term);
            [Some(start), Some(end)]
        })
    }

    /// Only texts that start with this text, or tuples that start with the items of this tuple, such as `("ann",)`.
    pub fn prefix(self, prefix: impl ToTerm) -> Self {
        self.bound(prefix.to_term(), |id, prefix| {
            let Range { start, end } = id.starting_with(prefix);
            [Some(start), Some(end)]
        })
    }

    /// Only this term and greater ones.
    pub fn from(self, term: impl ToTerm) -> Self {
        self.bound(term.to_term(), |id, term| {
            [Some(id.equal(term).start), None]
        })
    }

    /// Only greater terms. A tuple stands for all that start with its items.
    pub fn after(self, term: impl ToTerm) -> Self {
        self.bound(term.to_upper_bound(), |id, term| {
            [Some(id.equal(term).end), None]
        })
    }

    /// Only this term and lesser ones. A tuple stands for all that start with its items.
    pub fn through(self, term: impl ToTerm) -> Self {
        self.bound(term.to_upper_bound(), |id, term| {
            [None, Some(id.equal(term).end)]
        })
    }

    /// Only lesser terms.
    pub fn before(self, term: impl ToTerm) -> Self {
        self.bound(term.to_term(), |id, term| {
            [None, Some(id.equal(term).start)]
        })
    }

    /// Begins with the greatest term.
    pub fn reverse(self) -> Self {
        self.change(|find| {
            find.is_reverse = true;
            Ok(())
        })
    }

    /// Sets the size of the page: 100 by default. One above [`MAX_PAGE_KEYS`](crate::limits::MAX_PAGE_KEYS) is lowered, and 0 is an error.
    pub fn limit(self, limit: usize) -> Self {
        self.change(|find| {
            find.limit = limit;
            let empty = || Error::invalid("the limit of a query is at least 1");
            (limit > 0).then_some(()).ok_or_else(empty)
        })
    }

    /// Continues after the page whose [`next`](Page::next) this is. With `None` it reads the first page.
    ///
    /// A cursor is safe in a URL, does not expire, and cannot widen the query. It contains a term and a key, unencrypted.
    pub fn cursor(self, cursor: Option<String>) -> Self {
        Self { cursor, ..self }
    }

    /// Sets how long to wait for an index that is incomplete: 3 s by default.
    pub fn wait(self, wait: Duration) -> Self {
        Self { wait, ..self }
    }

    fn with_values<V>(self, read: fn(Option<Bytes>) -> Result<V, Error>) -> Query<V> {
        let has_values = true;
        Query {
            client: self.client,
            find: self.find.map(|find| Find { has_values, ..find }),
            cursor: self.cursor,
            wait: self.wait,
            read,
        }
    }

    /// Also reads the durable state of each entity. One without a state has the default.
    ///
    /// A state that cannot be read fails the page. [`try_states`](Self::try_states) returns the others.
    pub fn states<S: EntityState>(self) -> Query<S> {
        self.with_values(read_state)
    }

    /// Like [`states`](Self::states), with a result for each entry. During a rollout, some states may be of a newer version.
    pub fn try_states<S: EntityState>(self) -> Query<Result<S, Error>> {
        self.with_values(|value| Ok(read_state(value)))
    }

    /// The same as bytes: JSON, or what a program behind the proxy has stored.
    pub fn values(self) -> Query<Option<Bytes>> {
        self.with_values(Ok)
    }

    /// Counts the entries of all pages, and stops at `up_to`. It costs as much as reading their keys.
    ///
    /// # Errors
    ///
    /// Those of a page, and if `up_to` exceeds [`MAX_COUNT`].
    pub async fn count(self, up_to: usize) -> Result<usize, Error> {
        if up_to > MAX_COUNT {
            return Err(Error::bad_request(&format!(
                "a query can count up to {MAX_COUNT}"
            )));
        }
        let find = self.find?;
        let mut cursor = self.cursor;
        let mut count = 0;
        while count < up_to {
            let limit = MAX_PAGE_KEYS.min(up_to - count);
            let query = Query {
                client: self.client.clone(),
                find: Ok(Find {
                    limit,
                    has_values: false,
                    ..find.clone()
                }),
                cursor,
                wait: self.wait,
                read: |_| Ok(()),
            };
            let page = query.await?;
            count += page.entries.len();
            cursor = page.next;
            if cursor.is_none() {
                break;
            }
        }
        Ok(count)
    }

    async fn run(self) -> Result<Page<T>, Error> {
        let mut find = self.find?;
        let prefix = find.id.starting_with(b"").start;
        let mut last = match &self.cursor {
            Some(cursor) => {
                let invalid =
                    |_| Error::bad_request("the cursor is invalid; pass on the `next` of a page");
                let rest = BASE64_URL_SAFE_NO_PAD.decode(cursor).map_err(invalid)?;
                Some(Bytes::from([&prefix[..], &rest].concat()))
            }
            None => None,
        };
        let environment = self.client.environment();
        let (begun, mut backoff) = (environment.now(), BACKOFF.first);
        let rows = loop {
            match find.is_reverse {
                true => narrow(&mut find.range, None, last.take()),
                false => narrow(
                    &mut find.range,
                    last.take().map(|last| successor(&last)),
                    None,
                ),
            }
            let (shard, call) = (self.client.nearest_shard(), IndexCall::Find(find.clone()));
            match self.client.call_index(shard, call).await? {
                Answer::Page { rows, last: end } => {
                    last = end;
                    // Otherwise all its entities have expired.
                    let is_late = environment.now().since(begun) >= MAX_SKIP_TIME;
                    if !rows.is_empty() || last.is_none() || is_late {
                        break rows;
                    }
                }
                Answer::Incomplete(reason) => {
                    if environment.now().since(begun) + backoff > self.wait {
                        return Err(Error::new(ErrorKind::Unavailable, reason));
                    }
                    environment.sleep(backoff).await;
                    backoff = BACKOFF.after(backoff);
                }
            }
        };
        let mut entries = Vec::new();
        for (row, value) in rows {
            let corrupt = || {
                Error::new(
                    ErrorKind::Unreadable,
                    format!("a row of {} is corrupt", find.id),
                )
            };
            let (term, key) = find.id.parse(&row).ok_or_else(corrupt)?;
            let (term, value) = (Term(term), (self.read)(value)?);
            entries.push(Found { key, term, value });
        }
        let next = last.map(|last| {
            BASE64_URL_SAFE_NO_PAD.encode(last.get(prefix.len()..).unwrap_or_default())
        });
        Ok(Page { entries, next })
    }
}

fn read_state<S: EntityState>(value: Option<Bytes>) -> Result<S, Error> {
    let state = value.map_or_else(|| Ok(S::default()), |value| json::decode(&value));
    state.map_err(|problem| {
        let name = std::any::type_name::<S>();
        let message = format!("a state cannot be read as {name}: {problem}");
        Error::new(ErrorKind::Unreadable, message)
    })
}

impl<T: Send + 'static> IntoFuture for Query<T> {
    type Output = Result<Page<T>, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}
