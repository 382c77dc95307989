//! The kinds and handlers of a program, without their types.

use std::any::{Any, TypeId, type_name};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use funk::OwnedShard;
use funk::internal::{Form, find_by_message_name};
use funk::transport::BoxFuture;

use super::Shell;
use super::execution::{Request, Returned};
use super::transaction::access::Address;
use super::transaction::attempt::Attempt;
use crate::engine::Due;
use crate::format::index::{Derived, IndexId};
use crate::format::json::{Migrate, Revert};
use crate::format::record::{Content, PROXY_KIND, RecordKey, State};
use crate::format::rejected::Notice;
use crate::format::repeat::Rule;
use crate::format::steps::IfUnread;
use crate::types::error::Error;
use crate::types::feed::{Filter, Page, Start, check_reader_name};
use crate::types::kind_name::KindName;

/// A running handler of a timer.
pub(crate) type Handled = BoxFuture<'static, Result<Returned, Error>>;
/// Gets the name of the kind, and the timer.
pub(crate) type Fire = dyn Fn(&str, Due) -> Handled + Send + Sync;
/// Starts an attempt of a job.
pub(crate) type RunJob = dyn Fn(Arc<Shell>, Request, Arc<Attempt>) -> BoxFuture<'static, Result<(), String>>
    + Send
    + Sync;
/// Starts a sender's handler of a rejection. It gets the schema of the rejected message.
pub(crate) type OnRejected =
    dyn Fn(&Schema, Notice) -> BoxFuture<'_, Result<Returned, Error>> + Send + Sync;
/// Starts the handler of unread signals. It gets the name of the job.
pub(crate) type OnUnread = dyn Fn(String) -> Handled + Send + Sync;
type Check = dyn Fn(&RecordKey, &Content) -> Result<(), Error> + Send + Sync;

/// Work that no client waits for.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
pub enum Background {
    /// A timer, or the messages of one inbox.
    Timer,
    /// An attempt of a job.
    Job,
}

/// Waits until such work may start. The result is dropped when it ends.
#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
pub type Pace = dyn Fn(Background) -> BoxFuture<'static, Box<dyn Send>> + Send + Sync;

/// How the state of a kind, or a durable message, is read and written.
pub(crate) struct Schema {
    pub(crate) name: String,
    pub(crate) version: u32,
    pub(crate) migrate: Option<Box<Migrate<'static>>>,
    pub(crate) revert: Option<Box<Revert>>,
}

pub(crate) struct Handler {
    pub(crate) kind: String,
    /// Only a handler that commits can consume a durable message.
    pub(crate) can_be_sent: bool,
    /// Of the message, when it is stored.
    pub(crate) schema: Schema,
    pub(crate) handle: Box<dyn Handle>,
}

/// A typed message that a caller has sent.
#[derive(Clone, Copy)]
pub(crate) struct Asked<'a> {
    pub(crate) bytes: &'a [u8],
    /// A caller of protocol version 8 gives none.
    pub(crate) form: Option<Form>,
    /// Whether the reply gets its form too. A receipt stores it, so no owner of protocol version 8 may follow.
    pub(crate) adds_form: bool,
}

/// A handler of messages without its types. Unlike a closure's, its future can borrow it.
pub(crate) trait Handle: Send + Sync {
    fn call<'a>(&'a self, message: Asked<'a>) -> BoxFuture<'a, Result<Returned, Error>>;

    /// The same for a durable message. In place of a reply there is the reason of a failure.
    fn deliver<'a>(
        &'a self,
        schema: &'a Schema,
        message: State,
    ) -> BoxFuture<'a, Result<Returned, Error>>;
}

/// A handler of the feed's pages.
#[derive(Clone)]
pub(crate) struct ChangeHandler {
    pub(crate) name: String,
    pub(crate) filter: Filter,
    /// Where it begins without a position, and after a gap.
    pub(crate) start: Start,
    pub(crate) handle: Arc<HandlePage>,
}

type HandlePage = dyn Fn(Page) -> BoxFuture<'static, Result<(), String>> + Send + Sync;
type Discover = dyn Fn() -> BoxFuture<'static, Option<Vec<ChangeHandler>>> + Send + Sync;

/// Compares what the program has declared.
impl PartialEq for ChangeHandler {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name && self.filter == other.filter && self.start == other.start
    }
}

impl ChangeHandler {
    /// Fails unless its name is valid, and neither that of another handler nor the archiver's.
    pub(crate) fn check_among(&self, others: &[Self]) -> Result<(), Error> {
        check_reader_name(&self.name)?;
        match self.name == "archive" || others.iter().any(|other| other.name == self.name) {
            true => Err(Error::invalid(format!(
                "the name {:?} belongs to another reader of the feed",
                self.name
            ))),
            false => Ok(()),
        }
    }
}

/// A kind without its type.
pub(crate) struct Registered {
    pub(crate) name: String,
    pub(crate) fire: Box<Fire>,
    /// Whether this program can read a content.
    pub(crate) check: Box<Check>,
}

type Derive = dyn Fn(&RecordKey, &State, bool) -> Result<Derived, Error> + Send + Sync;
type ToCurrent = dyn Fn(&RecordKey, State) -> Result<Bytes, Error> + Send + Sync;
type AskForTerms = dyn Fn(Arc<Shell>, OwnedShard, RecordKey) -> BoxFuture<'static, Result<(), String>>
    + Send
    + Sync;

/// What indexes need of a typed kind.
pub(crate) struct Indexer {
    pub(crate) versions: Vec<(&'static str, u32)>,
    pub(crate) derive: Box<Derive>,
    /// Returns the JSON of a state in the kind's version.
    pub(crate) migrate: Box<ToCurrent>,
}

/// A repeating timer that is set when a node starts.
pub(crate) struct Schedule {
    pub(crate) kind: String,
    pub(crate) key: Bytes,
    pub(crate) timer: String,
    pub(crate) rule: Rule,
}

/// The kinds of a program.
#[derive(Default)]
pub(crate) struct Registry {
    pub(crate) change_handlers: Vec<ChangeHandler>,
    /// Asks the proxy's program for its handlers of changes.
    pub(crate) discover_handlers: Option<Box<Discover>>,
    kinds: BTreeMap<String, Registered>,
    /// How each type of state is read and written.
    pub(crate) schemas: BTreeMap<TypeId, Arc<Schema>>,
    /// The indexes of each type that has any. Only the typed API looks inside.
    pub(crate) derivations: BTreeMap<TypeId, Arc<dyn Any + Send + Sync>>,
    /// By kind.
    pub(crate) indexers: BTreeMap<String, Indexer>,
    /// Has the proxy's program derive an entity's terms, and commit them.
    pub(crate) ask_for_terms: Option<Box<AskForTerms>>,
    pub(crate) handlers: BTreeMap<&'static str, Handler>,
    /// By the sender's kind, and the name of the message.
    pub(crate) rejections: BTreeMap<String, BTreeMap<&'static str, Box<OnRejected>>>,
    /// By kind.
    pub(crate) jobs: BTreeMap<String, Box<RunJob>>,
    /// By kind.
    pub(crate) unread: BTreeMap<String, Box<OnUnread>>,
    /// The typed kinds that have a handler of failures.
    pub(crate) compensating: BTreeSet<String>,
    /// What the signals of each typed kind ask for if they stay unread.
    pub(crate) if_unread: BTreeMap<String, IfUnread>,
    pub(crate) schedules: Vec<Schedule>,
    /// The kinds and logs that clients may follow.
    pub(crate) published: BTreeSet<(String, String)>,
    /// Whether the handlers of [`PROXY_KIND`] serve every valid [`KindName`].
    pub(crate) is_proxy: bool,
    /// The kinds that the proxy's routes name.
    pub(crate) routed_kinds: Option<Box<dyn Fn() -> Vec<String> + Send + Sync>>,
    pub(crate) pace: Option<Box<Pace>>,
    pub(crate) dependencies: BTreeMap<TypeId, Box<dyn Any + Send + Sync>>,
}

impl Registry {
    #[track_caller]
    pub(crate) fn dependency<D: Clone + 'static>(&self) -> D {
        let found = self.dependencies.get(&TypeId::of::<D>());
        match found.and_then(|value| value.downcast_ref::<D>()) {
            Some(value) => value.clone(),
            None => panic!(
                "the program has no {}; add it with `App::dependency`",
                type_name::<D>()
            ),
        }
    }

    pub(crate) async fn pace(&self, kind: Background) -> Option<Box<dyn Send>> {
        Some(self.pace.as_ref()?(kind).await)
    }

    /// The version in which this program has an index.
    pub(crate) fn index_version(&self, id: &IndexId) -> Option<u32> {
        let mut versions = self.indexers.get(&id.kind)?.versions.iter();
        let found = versions.find(|(name, _)| *name == id.name);
        found
            .map(|(_, version)| *version)
            .or(id.is_listing().then_some(1))
    }

    fn indexer(&self, entity: &RecordKey) -> Option<&Indexer> {
        self.indexers.get(entity.as_entity()?.0)
    }

    /// An entity's terms in the indexes that this program has. With `may_skip`, one that fails leaves the entity out.
    pub(crate) fn derive(
        &self,
        entity: &RecordKey,
        content: &Content,
        may_skip: bool,
    ) -> Result<Derived, Error> {
        match (self.indexer(entity), &content.state) {
            (Some(indexer), Some(state)) if !indexer.versions.is_empty() => {
                (indexer.derive)(entity, state, may_skip)
            }
            _ => Ok(Derived::new()),
        }
    }

    /// A stored state as a query returns it.
    pub(crate) fn current_value(&self, entity: &RecordKey, state: State) -> Result<Bytes, Error> {
        match self.indexer(entity) {
            Some(indexer) => (indexer.migrate)(entity, state),
            None => Ok(state.data),
        }
    }

    pub(crate) fn register(&mut self, registered: Registered) {
        let name = registered.name.clone();
        assert!(
            self.kinds.insert(name.clone(), registered).is_none(),
            "two kinds are called {name:?}"
        );
    }

    /// The name under which the handlers of a kind are registered.
    pub(crate) fn registered_as<'a>(&self, kind: &'a str) -> &'a str {
        match self.is_proxy && KindName::is_valid(kind) {
            true => PROXY_KIND,
            false => kind,
        }
    }

    pub(crate) fn names(&self) -> BTreeSet<String> {
        let routed = self.routed_kinds.iter().flat_map(|kinds| kinds());
        self.kinds.keys().cloned().chain(routed).collect()
    }

    pub(crate) fn by_name(&self, name: &str) -> Result<&Registered, Error> {
        let known = || self.kinds.keys().collect::<Vec<_>>();
        self.kinds.get(self.registered_as(name)).ok_or_else(|| {
            Error::invalid(format!(
                "the owner has no kind {name:?}; it has {:?}",
                known()
            ))
        })
    }

    pub(crate) fn handler(&self, message: &str) -> Result<&Handler, Error> {
        let missing = || {
            Error::invalid(format!(
                "the owner has no handler for {message:?}; add one with `Kind::on`"
            ))
        };
        find_by_message_name(&self.handlers, message).ok_or_else(missing)
    }

    pub(crate) fn on_rejected(&self, kind: &str, message: &str) -> Option<&OnRejected> {
        let handlers = self.rejections.get(self.registered_as(kind))?;
        find_by_message_name(handlers, message).map(Box::as_ref)
    }

    pub(crate) fn on_unread(&self, kind: &str) -> Option<&OnUnread> {
        self.unread.get(self.registered_as(kind)).map(Box::as_ref)
    }

    /// Gives an imported entity the terms that this program can derive. For all others it gets marks.
    pub(crate) fn derive_imported(&self, entity: &RecordKey, content: &mut Content) {
        let mut derived = content.clone();
        derived.set_derived(self.derive(entity, content, false).unwrap_or_default());
        if derived.check_limits().is_ok() {
            *content = derived;
        }
    }

    /// Where the durable message `name` goes. `kind` chooses among the proxy's kinds, which share a handler.
    pub(crate) fn address<'a>(
        &'a self,
        kind: Option<&'a str>,
        name: &'a str,
        notifies: bool,
    ) -> Result<Address<'a>, Error> {
        let handler = self.handler(name)?;
        if !handler.can_be_sent {
            return Err(Error::invalid(format!(
                "{name} only reads, so it cannot be sent; use `ask`"
            )));
        }
        let kind = kind.filter(|kind| self.registered_as(kind) == handler.kind);
        Ok(Address {
            kind: kind.unwrap_or(&handler.kind),
            name,
            notifies,
        })
    }
}
