//! [`Entities`]: the kinds and the store of one node.

use std::any::TypeId;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use funk::Builder;
use funk::health::Effect;

use crate::api::kind::{EntityState, Kind};
use crate::shell::Shell;
use crate::shell::custody::{CONDITION, feed};
use crate::shell::node::Settings;
use crate::shell::registry::Registry;
use crate::shell::service::{EntityService, Server};
use crate::store::Store;
use crate::store::log::LogStore;
use crate::types::error::Error;
use crate::types::limits::MAX_RUNNING_JOBS;
use crate::wire::SERVICE;

/// The entities of one node. All nodes of a cluster must have the same kinds and the same store.
///
/// Cheap to clone. It belongs to the node that it is [installed](Self::install) in: build another for each start.
#[derive(Clone)]
pub struct Entities {
    pub(crate) shell: Arc<Shell>,
    server: Arc<Server>,
    #[cfg(feature = "http")]
    pub(crate) http: crate::http::Shared,
}

impl fmt::Debug for Entities {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Entities")
    }
}

impl Entities {
    /// Starts to describe a program's entities. By default they are kept in the cluster's log.
    pub fn builder() -> EntitiesBuilder {
        EntitiesBuilder {
            kinds: Registry::default(),
            store: None,
            #[cfg(feature = "http")]
            http: Default::default(),
            log_limit: None,
            settings: Settings {
                awaits_restore: false,
                store_owner: None,
                feed_bytes: None,
                idle_timeout: Duration::from_secs(300),
                memory_budget: None,
                keep_idempotency_keys: Duration::from_secs(600),
                timer_concurrency: 2_048,
                job_concurrency: MAX_RUNNING_JOBS,
                inbox_limit: 10_000,
            },
        }
    }

    /// Adds the entities to a node. Its own services and `ReplicatedState` are not affected.
    pub fn install(&self, builder: Builder) -> Builder {
        let mut builder = builder.named_service(SERVICE, EntityService(self.server.clone()));
        if let Some(bytes) = self.shell.node.settings.feed_bytes {
            builder = builder.tag(feed::TAG, &bytes.to_string());
        }
        let server = self.server.clone();
        self.shell
            .gateway
            .install(builder)
            .condition(
                CONDITION,
                Effect::NotReady,
                "the store of the entities has not been checked yet",
            )
            .on_start(move |cluster| {
                server.attach(cluster);
                #[cfg(feature = "http")]
                crate::http::console::serve_top(cluster);
            })
    }
}

/// Describes a program's entities. Created by [`Entities::builder`].
#[must_use]
pub struct EntitiesBuilder {
    pub(crate) kinds: Registry,
    #[cfg(feature = "http")]
    pub(crate) http: crate::http::Shared,
    store: Option<Arc<dyn Store>>,
    log_limit: Option<u64>,
    settings: Settings,
}

impl fmt::Debug for EntitiesBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "EntitiesBuilder({:?})", self.settings)
    }
}

impl EntitiesBuilder {
    /// Adds a kind of entity.
    ///
    /// # Panics
    ///
    /// If its name, its type, or the name of one of its messages is already registered.
    pub fn kind<T: EntityState>(mut self, kind: Kind<T>) -> Self {
        self.kinds.add(kind);
        self
    }

    /// Shares a value, such as a client or a mock, with all handlers. It replaces an earlier one of the same type.
    ///
    /// A handler gets a clone by its type, from [`Entity::dependency`](crate::Entity::dependency) or [`Job::dependency`](crate::Job::dependency).
    pub fn dependency<D: Clone + Send + Sync + 'static>(mut self, value: D) -> Self {
        self.kinds
            .dependencies
            .insert(TypeId::of::<D>(), Box::new(value));
        self
    }

    /// Keeps the entities in this store instead of the cluster's log.
    pub fn store(mut self, store: impl Store) -> Self {
        self.store = Some(Arc::new(store));
        self
    }

    /// Selects the store by a setting: `log`, or with the feature `postgres` a URL such as `postgres://user:password@host/database`.
    ///
    /// # Errors
    ///
    /// If the text is neither. The error never contains it, because it may hold a password.
    pub fn store_url(self, url: &str) -> Result<Self, Error> {
        match url.split_once("://") {
            None if url == "log" => Ok(Self {
                store: None,
                ..self
            }),
            #[cfg(feature = "postgres")]
            Some(("postgres" | "postgresql", _)) => {
                Ok(self.store(crate::store::PostgresStore::new(url)?))
            }
            #[cfg(not(feature = "postgres"))]
            Some(("postgres" | "postgresql", _)) => Err(Error::invalid(
                "enable the feature `postgres` of funk-state",
            )),
            _ => Err(Error::invalid(
                "the store must be `log` or a URL that starts with postgres://",
            )),
        }
    }

    /// Sets the size from which the log store rejects growth: 64 GiB by default. Recorded replies have a budget of their own.
    ///
    /// A node without a data directory keeps the store in memory, and needs up to four times its size. There the default is 256 MiB,
    /// and the limit is at most [`MAX_LOG_LIMIT_BYTES`](crate::limits::MAX_LOG_LIMIT_BYTES).
    pub fn log_limit(mut self, bytes: usize) -> Self {
        self.log_limit = Some(bytes as u64);
        self
    }

    /// Switches the [feed of changes](crate::feed) on, and sets how many bytes of commits it keeps. The default is 0: off.
    ///
    /// The cluster uses the largest value of its nodes. In the log store, each node needs that space in addition to the [limit](Self::log_limit).
    pub fn feed(mut self, bytes: usize) -> Self {
        self.settings.feed_bytes = (bytes > 0).then_some(bytes as u64);
        self
    }

    /// Sets whether a new cluster with an empty store serves no entities until a [restore](crate::EntityClient::restore): no by default.
    pub fn await_restore(mut self, awaits: bool) -> Self {
        self.settings.awaits_restore = awaits;
        self
    }

    /// Names this installation in its database, for nodes without data directories. They form a new cluster whenever all have stopped.
    ///
    /// A new cluster with the same name takes the database over once the former one has gone. Any other waits for
    /// [`use_store`](crate::EntityClient::use_store). So give staging another name than production. An empty name, the default, matches none.
    pub fn store_owner(mut self, name: &str) -> Self {
        self.settings.store_owner = (!name.is_empty()).then(|| name.to_owned());
        self
    }

    /// Sets how much memory this node's loaded entities may take: 256 MiB by default. With the log store, from which a load is
    /// cheap, unused ones are by default evicted from 64 MiB on.
    pub fn memory_budget(mut self, bytes: usize) -> Self {
        self.settings.memory_budget = Some(bytes);
        self
    }

    /// Sets how long an unused entity stays loaded: five minutes by default.
    pub fn idle_timeout(mut self, timeout: Duration) -> Self {
        self.settings.idle_timeout = timeout;
        self
    }

    /// Sets how long an idempotency key is remembered: ten minutes by default. A retry after that runs again.
    pub fn keep_idempotency_keys(mut self, duration: Duration) -> Self {
        self.settings.keep_idempotency_keys = duration;
        self
    }

    /// Sets how many timers this node runs at once: 2,048 by default. A due timer that a request waits for runs regardless.
    ///
    /// If timers share a pool of workers or connections with requests, use half of its size.
    ///
    /// # Panics
    ///
    /// If it is 0.
    pub fn timer_concurrency(mut self, timers: usize) -> Self {
        assert!(timers > 0, "at least one timer must be able to run");
        self.settings.timer_concurrency = timers;
        self
    }

    /// Sets how many jobs this node runs at once: [`MAX_RUNNING_JOBS`] by default and at most. Further ones wait.
    ///
    /// # Panics
    ///
    /// If it is 0.
    pub fn job_concurrency(mut self, jobs: usize) -> Self {
        assert!(jobs > 0, "at least one job must be able to run");
        self.settings.job_concurrency = jobs.min(MAX_RUNNING_JOBS);
        self
    }

    /// Sets from about how many waiting messages [sends](crate::Entity::send) to an entity fail with `Overloaded`: 10,000 by default.
    ///
    /// # Panics
    ///
    /// If it is 0.
    pub fn inbox_limit(mut self, messages: u32) -> Self {
        assert!(messages > 0, "an inbox must hold at least one message");
        self.settings.inbox_limit = messages.into();
        self
    }

    /// Completes the description. Nothing connects or runs until the node starts.
    pub fn build(self) -> Entities {
        let replica = LogStore::new(self.log_limit);
        let server = Arc::new(Server::new(self.store, replica, self.kinds, self.settings));
        Entities {
            shell: server.shell.clone(),
            server,
            #[cfg(feature = "http")]
            http: self.http,
        }
    }
}
