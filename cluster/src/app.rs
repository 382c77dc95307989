//! [`App`]: the description of a service, which runs as a process or in a test.

use std::fmt;

use axum::Router;
use funk::{Builder, Cluster};
use funk_config::Config;
use funk_http::key::Key;
use funk_http::{DEFAULT_QUEUE_TIMEOUT, ShardLayer, Sharded};
use funk_state::{Entities, EntitiesBuilder, EntityState, Kind};

/// An axum service as a node of a cluster. Each request runs on the node that owns its key, and can use that key's
/// [`Entity`](crate::Entity).
///
/// A request whose owner dies runs again on the next one. Its entity changes once, but **its other effects may happen twice**.
#[must_use]
pub struct App {
    pub(crate) config: Config,
    entities: EntitiesBuilder,
    node: Box<dyn FnOnce(Builder) -> Builder + Send>,
    layer: Box<dyn FnOnce(Cluster) -> ShardLayer + Send>,
    routes: Box<dyn FnOnce(Cluster) -> Router + Send>,
}

impl fmt::Debug for App {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("App").field(&self.entities).finish()
    }
}

impl App {
    /// Serves `routes`, and finds each request's [key](crate::key) with `key`. A request without one runs where it arrives.
    pub fn new(key: impl Key, routes: Router) -> Self {
        Self::from_fn(key, |_| routes)
    }

    /// Like [`new`](Self::new), for routes that need the running node, for example for an [`EntityClient`](crate::EntityClient).
    pub fn from_fn(key: impl Key, routes: impl FnOnce(Cluster) -> Router + Send + 'static) -> Self {
        Self {
            config: Config::default(),
            entities: Entities::builder(),
            node: Box::new(|builder| builder),
            layer: Box::new(|cluster| {
                ShardLayer::new(cluster, key).queue_timeout(DEFAULT_QUEUE_TIMEOUT)
            }),
            routes: Box::new(routes),
        }
    }

    /// Adds a kind of entity.
    ///
    /// # Panics
    ///
    /// If its name, its type, or the name of one of its messages is already registered.
    pub fn kind<T: EntityState>(self, kind: Kind<T>) -> Self {
        self.entities(|entities| entities.kind(kind))
    }

    /// Shares a value, such as a client or a mock, with all handlers. They get a clone by its type.
    ///
    /// ```
    /// use funk_cluster::{App, BoxError, Job, Kind, key};
    ///
    /// #[derive(Clone)]
    /// struct Bank;
    /// # impl Bank { async fn charge(&self, id: String) -> Result<(), BoxError> { Ok(()) } }
    ///
    /// async fn pay(job: Job<u64>) -> Result<(), BoxError> {
    ///     let bank: Bank = job.dependency();
    ///     job.step("charge", |id| bank.charge(id)).await
    /// }
    ///
    /// let app = App::new(key::path_segment(1), axum::Router::new()).dependency(Bank).kind(Kind::new("order").job("pay", pay));
    /// ```
    pub fn dependency<D: Clone + Send + Sync + 'static>(self, value: D) -> Self {
        self.entities(|entities| entities.dependency(value))
    }

    /// Changes the settings of the entities, such as their limits. `FUNK_STATE` overrides a store that is set here.
    pub fn entities(mut self, change: impl FnOnce(EntitiesBuilder) -> EntitiesBuilder) -> Self {
        self.entities = change(self.entities);
        self
    }

    /// Changes the HTTP layer, for example its [deadline](ShardLayer::deadline) or its [queue timeout](ShardLayer::queue_timeout).
    pub fn shard_layer(
        mut self,
        change: impl FnOnce(ShardLayer) -> ShardLayer + Send + 'static,
    ) -> Self {
        self.layer = Box::new(|cluster| change((self.layer)(cluster)));
        self
    }

    /// Changes the node before it starts, for example to add a [`Service`](funk::Service).
    pub fn node(mut self, change: impl FnOnce(Builder) -> Builder + Send + 'static) -> Self {
        self.node = Box::new(|builder| change((self.node)(builder)));
        self
    }

    /// Gives [`run`](Self::run) settings that override the environment, such as the program's flags.
    pub fn config(mut self, config: Config) -> Self {
        self.config = config;
        self
    }

    pub(crate) fn store_url(mut self, url: &str) -> Result<Self, funk_state::Error> {
        self.entities = self.entities.store_url(url)?;
        Ok(self)
    }

    /// Returns what to add to the node before it starts, what makes its HTTP service afterwards, and its entities.
    ///
    /// `inspect` sees the routes when that service is made.
    pub(crate) fn into_parts(
        self,
        inspect: impl FnOnce(&Router),
    ) -> (
        impl FnOnce(Builder) -> Builder,
        impl FnOnce(&Cluster) -> Sharded,
        Entities,
    ) {
        let entities = self.entities.build();
        let (installed, served) = (entities.clone(), entities.clone());
        (
            move |builder| (self.node)(installed.install(builder)),
            move |cluster: &Cluster| {
                // Without `with_state`, axum builds a handler's route again for each request.
                let routes: Router = (self.routes)(cluster.clone()).with_state(());
                inspect(&routes);
                served.behind((self.layer)(cluster.clone()), routes)
            },
            entities,
        )
    }
}
