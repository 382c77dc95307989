//! Configures and starts a node. All configuration errors are reported at once.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::cluster::Cluster;
use super::service::Service;
use crate::node::config::{Checked, Parts};
use crate::node::driver;
use crate::node::moves::Mover;
use crate::storage::Storage;
use crate::transport::Transport;
use crate::types::call::DEFAULT_SERVICE;
use crate::types::ids::{BootId, ClusterName, MemberKind, NodeId};
use crate::types::limits::{MAX_CAPACITY, MAX_SHARDS, MAX_WORKERS};
use crate::types::settings::{Balance, Settings};
use crate::types::state::ReplicatedState;
use crate::types::tags::{PREPARES_TAG, Tags, VERSION_TAG};
use crate::types::timing::Timing;

pub use crate::node::config::{ConfigError, StartError};

/// Maximum number of seed addresses.
pub const MAX_SEEDS: usize = 64;

/// Configures a node and starts it. Created by [`Cluster::builder`].
///
/// Every node needs a [`transport`](Self::transport). With nothing else it forms a cluster alone. A member with seeds, a replicated
/// state or entities also needs a [`storage`](Self::storage). The setters never fail; [`start`](Self::start) reports all invalid settings together.
///
/// # Example
///
/// One of three nodes that form a cluster together. All three run the same code, each with its own name and transport.
///
/// ```
/// use std::sync::Arc;
///
/// use funk::transport::Transport;
/// use funk::{Cluster, Service, StartError, Storage, Timing};
///
/// async fn start(name: &str, transport: Arc<dyn Transport>, carts: impl Service) -> Result<Cluster, StartError> {
///     Cluster::builder("shop", name)
///         .transport(transport)
///         .seed_names(["n1.example.com:7400", "n2.example.com:7400", "n3.example.com:7400"])
///         .bootstrap_expect(3)
///         .storage(Storage::dir("/var/lib/shop"))
///         .timing(Timing::auto())
///         .service(carts)
///         .start()
///         .await
/// }
/// ```
pub struct Builder {
    cluster: String,
    node: String,
    transport: Option<Arc<dyn Transport>>,
    tags: Vec<(String, String)>,
    /// `None` if the program has not chosen one. The default depends on the seeds.
    bootstrap_expect: Option<u16>,
    pub(super) settings: Settings,
    pub(super) parts: Parts,
}

impl fmt::Debug for Builder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Builder({} as {})", self.cluster, self.node)
    }
}

impl Cluster {
    /// Begins the configuration of a node called `node` in the cluster `cluster`.
    ///
    /// All nodes of a cluster have the same cluster name, each has a node name of its own, and it keeps that name when
    /// it restarts. Both are DNS labels (see [`NodeId::new`]). [`Builder::start`] checks them together with everything
    /// else.
    pub fn builder(cluster: &str, node: &str) -> Builder {
        Builder {
            cluster: cluster.to_owned(),
            node: node.to_owned(),
            transport: None,
            tags: Vec::new(),
            bootstrap_expect: None,
            settings: Settings::default(),
            parts: Parts::default(),
        }
    }
}

impl Builder {
    /// Sets the transport that connects the node to its peers, for example `funk_quic::QuicTransport`. Required.
    pub fn transport(mut self, transport: Arc<dyn Transport>) -> Self {
        self.transport = Some(transport);
        self
    }

    /// Sets the addresses through which the node finds the cluster: a few of its nodes, at most [`MAX_SEEDS`].
    ///
    /// The node's own address may be among them, so all nodes can be given the same list. They can be started in any
    /// order.
    #[doc(alias = "join")]
    pub fn seeds(mut self, seeds: impl IntoIterator<Item = SocketAddr>) -> Self {
        self.settings.seeds = seeds.into_iter().collect();
        self
    }

    /// Sets hostnames through which the node finds the cluster, each with a port: `funk.example.com:7400`. They are used in
    /// addition to [`seeds`](Self::seeds).
    ///
    /// The node uses all addresses of a name, and resolves it again while a peer is missing. So a name may stand for one machine
    /// whose address changes, or for all nodes, as that of a headless service does.
    pub fn seed_names(mut self, names: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.settings.seed_names = names.into_iter().map(Into::into).collect();
        self
    }

    /// Sets how many nodes form a new cluster together if there is none yet. Use the same number on all of them.
    ///
    /// - 0 (the default with seeds): the node never forms a cluster, it only joins one.
    /// - 1 (the default without seeds): this node forms a cluster alone. It first looks for an existing cluster that knows it, for
    ///   three seconds by default. If it listens on a port that the system chose, no cluster can know its address: it looks for one
    ///   second if it has seeds, and not at all without any.
    ///
    /// Choose more than half of the nodes that are first started together, so that they cannot form two clusters.
    pub fn bootstrap_expect(mut self, nodes: u16) -> Self {
        self.bootstrap_expect = Some(nodes);
        self
    }

    /// Sets the number of shards of a new cluster: 1 to [`MAX_SHARDS`], [`DEFAULT_SHARDS`](crate::defaults::DEFAULT_SHARDS) by default.
    ///
    /// The number is fixed for the life of a cluster. A node that joins an existing cluster uses that cluster's number.
    pub fn shards(mut self, shards: u32) -> Self {
        self.settings.shards = shards;
        self
    }

    /// Sets how many voters the leader maintains: an odd number, [`DEFAULT_VOTERS`](crate::defaults::DEFAULT_VOTERS) by default. The other nodes
    /// replicate the log and own shards without a vote.
    pub fn voters(mut self, voters: usize) -> Self {
        self.settings.voters = voters;
        self
    }

    /// Sets this node's share of the load relative to the other nodes: 1 (the default) to [`MAX_CAPACITY`].
    ///
    /// A node of capacity 2 is given twice the load of one of capacity 1: twice the shards, if they all weigh the same
    /// (see [`Cluster::set_weights`]). If the node restarts with another capacity, shards move accordingly.
    pub fn capacity(mut self, capacity: u32) -> Self {
        self.settings.capacity = capacity;
        self
    }

    /// Limits how many shards are rebalanced at a time, at least 1. Unlimited by default.
    ///
    /// Shards are rebalanced when a node joins, or when capacities or weights change. The next ones follow once these
    /// are served by their new owners, or after [`acquire_timeout`](Timing::acquire_timeout). Shards whose owner is
    /// gone or leaving are never delayed.
    ///
    /// Without a limit rebalancing is fastest: a shard's pause does not depend on how many move with it. Set a limit if the
    /// [`acquire`](Service::acquire) hook puts load on a shared resource: a database, a disk, a network. The leader's setting
    /// applies, so give all nodes the same.
    pub fn max_moves(mut self, shards: u32) -> Self {
        self.settings.max_moves = Some(shards);
        self
    }

    /// States the application's version: any text of at most [`MAX_TAG_VALUE_BYTES`](crate::limits::MAX_TAG_VALUE_BYTES). Peers see it
    /// as the tag `funk.version`.
    ///
    /// While the nodes' versions differ, the shards of a node that leaves go to nodes of another version, and rebalancing waits. So
    /// a rolling upgrade moves most shards only once.
    #[doc(alias = "rollout")]
    pub fn app_version(self, version: &str) -> Self {
        self.tag(VERSION_TAG, version)
    }

    /// Sets how long rebalancing waits for the next node of a [rollout](Self::app_version): [`DEFAULT_ROLLOUT_TIMEOUT`](crate::defaults::DEFAULT_ROLLOUT_TIMEOUT) by default.
    /// After that a canary gets its share. The leader's setting applies, so give all nodes the same.
    pub fn rollout_timeout(mut self, timeout: Duration) -> Self {
        self.settings.rollout_timeout = timeout;
        self
    }

    /// Sets how long a planned move waits for [`Service::prepare`]: [`DEFAULT_PREPARE_TIMEOUT`](crate::defaults::DEFAULT_PREPARE_TIMEOUT) by default. The leader's setting
    /// applies, so give all nodes the same.
    ///
    /// Keep it well below the timeout of [`Cluster::shutdown`]: after three quarters of that, a leaving node releases its shards
    /// without a successor.
    pub fn prepare_timeout(mut self, timeout: Duration) -> Self {
        self.settings.prepare_timeout = timeout;
        self
    }

    /// Sets what the leader balances: the number of shards and their [weights](Cluster::set_weights), or the load that the nodes
    /// measure. The leader's setting applies, so give all nodes the same.
    ///
    /// With [`Balance::Measured`] shards move only if that relieves the busiest node of a fifth of its load, or doubles the load
    /// of some node. So small fluctuations move nothing.
    pub fn balance(mut self, by: Balance) -> Self {
        self.settings.balance = by;
        self
    }

    /// Lets a node join only after an operator has admitted it with [`Order::Admit`](crate::Order::Admit). By default any
    /// node with a certificate joins at once. The founding nodes need no admission. The leader's setting applies, so give all
    /// nodes the same.
    #[doc(alias = "manual_admission")]
    pub fn admit_by_hand(mut self) -> Self {
        self.settings.admits_all = false;
        self
    }

    /// Sets the protocol's timing: a preset, [`Timing::lan`] by default, or values of your own, which
    /// [`start`](Self::start) checks against each other.
    ///
    /// A rolling restart can change the timing, because nodes may differ in it: the leader's setting applies, and a new
    /// leader waits out longer leases that an earlier one granted. Only
    /// [`clock_error`](Timing::clock_error) must hold for the clocks of *all* machines, on whichever node it is set.
    pub fn timing(mut self, timing: Timing) -> Self {
        self.settings.timing = timing;
        self
    }

    /// Makes this node a non-voter: it replicates the log and owns shards, but never votes or leads.
    #[doc(alias("non_voting", "learner"))]
    pub fn non_voter(mut self) -> Self {
        self.settings.kind = MemberKind::NonVoter;
        self
    }

    /// Makes this node a non-member: it sees the cluster and calls its services, but has no log and owns no shards.
    pub fn non_member(mut self) -> Self {
        self.settings.kind = MemberKind::NonMember;
        self
    }

    /// Sets a tag that the node starts with. [`Cluster::set_tag`] changes it later.
    ///
    /// The tag `zone` names the node's failure domain, such as a
    /// rack or a building. Voters are spread over zones, and `leader-zone` names the one that should lead.
    pub fn tag(mut self, name: &str, value: &str) -> Self {
        self.tags.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Registers the service that handles requests, under the name [`DEFAULT_SERVICE`].
    pub fn service(self, service: impl Service) -> Self {
        self.named_service(DEFAULT_SERVICE, service)
    }

    /// Registers one of several services under a name of its own. It replaces a service that had this name before.
    pub fn named_service(mut self, name: &str, service: impl Service) -> Self {
        let service = Arc::new(service);
        self.parts.movers.remove(name);
        let transfers = service.transfers();
        if transfers || service.prepares() {
            let hooks = service.clone();
            let mover = Mover { hooks, transfers };
            self.parts.movers.insert(name.to_owned(), mover);
        }
        self.parts.services.insert(name.to_owned(), service);
        self
    }

    /// Sets the application's replicated state machine: a full copy of the state on every node that has a log.
    pub fn state(mut self, state: impl ReplicatedState) -> Self {
        self.parts.state = Some(Box::new(state));
        self
    }

    /// Sets where the node keeps its log. Required for a member with seeds, a replicated state or entities. Any other node keeps
    /// its log in memory by default, and a non-member has none.
    ///
    /// [`Storage::dir`] keeps what the node has acknowledged. [`Storage::memory`] suits tests: such a cluster loses everything when all
    /// its nodes stop, and has no leader any more once a majority of its voters restarts within a short time.
    pub fn storage(mut self, storage: Storage) -> Self {
        self.parts.storage = Some(storage);
        self
    }

    /// Sets after how many log entries a snapshot is taken and the log before it dropped: at least 1, 10,000 by
    /// default. A snapshot of more than 4 MiB also waits until the log has grown by as much.
    pub fn snapshot_every(mut self, entries: u64) -> Self {
        self.settings.snapshot_every = entries;
        self
    }

    /// Calls `hook` once the node runs, with a handle that does not keep it running. Start the program's own tasks here, with
    /// [`Environment::spawn`](crate::runtime::Environment::spawn), so that a simulation starts them too.
    pub fn on_start(mut self, hook: impl FnOnce(&Cluster) + Send + Sync + 'static) -> Self {
        self.parts.on_start.push(Box::new(hook));
        self
    }

    /// Sets the incarnation number of the node. Only simulations need this.
    ///
    /// It must be larger than that of any earlier incarnation under the same name. The default is the wall-clock time, which
    /// usually is.
    #[doc(alias = "incarnation")]
    pub fn boot_id(mut self, boot: BootId) -> Self {
        self.parts.boot = Some(boot);
        self
    }

    /// Starts the node on the caller's tokio runtime.
    ///
    /// Returns as soon as the node runs. It joins the cluster in the background: [`Cluster::operational`] waits for
    /// that.
    ///
    /// In a `#[tokio::test(start_paused = true)]`, the node follows the paused clock and starts no thread.
    ///
    /// # Errors
    ///
    /// [`StartError::Config`] lists all invalid settings. The other variants report a transport that does not start, an unusable
    /// data directory or state, or a missing tokio runtime.
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe: if the future is dropped, the transport may have been started and the data directory locked.
    pub async fn start(self) -> Result<Cluster, StartError> {
        match crate::runtime::Environment::for_paused_clock() {
            Some(environment) => environment.scope(self.start_here()).await,
            None => self.start_here().await,
        }
    }

    async fn start_here(mut self) -> Result<Cluster, StartError> {
        let hooks = std::mem::take(&mut self.parts.on_start);
        let cluster = driver::start(self.check().map_err(StartError::Config)?).await?;
        for hook in hooks {
            hook(&Cluster::for_service(cluster.node()));
        }
        Ok(cluster)
    }

    fn check(mut self) -> Result<Checked, Vec<ConfigError>> {
        let has_seeds = self.settings.has_seeds();
        self.settings.bootstrap_expect = self.bootstrap_expect.unwrap_or(u16::from(!has_seeds));
        let mut errors = Vec::new();
        let mut wrong = |key: &'static str, value: String, allowed: String| {
            errors.push(ConfigError {
                key,
                value,
                allowed,
            });
        };
        let cluster = ClusterName::new(&self.cluster)
            .map_err(|e| wrong("cluster", format!("{:?}", self.cluster), e.to_string()))
            .ok();
        let node = NodeId::new(&self.node)
            .map_err(|e| wrong("node", format!("{:?}", self.node), e.to_string()))
            .ok();
        if self.transport.is_none() {
            wrong(
                "transport",
                "missing".to_owned(),
                "pass one, for example `funk_quic::QuicTransport`".to_owned(),
            );
        }
        if self.lacks_storage() && (has_seeds || self.has_state()) {
            let allowed = "add `.storage(Storage::dir(path))` to keep the node's log and state, or `.storage(Storage::memory())` \
                           to lose them when it stops";
            wrong("storage", "missing".to_owned(), allowed.to_owned());
        }
        let names = &self.settings.seed_names;
        for name in names {
            let port = name
                .rsplit_once(':')
                .map(|(host, port)| (host, port.parse::<u16>()));
            if !matches!(port, Some((host, Ok(port))) if !host.is_empty() && port > 0) {
                let allowed = "must be the name of a host and a port, such as n1.example.com:7400";
                wrong("seed_names", format!("{name:?}"), allowed.to_owned());
            }
        }
        let seeds = self.settings.seeds.len() + names.len();
        if seeds > MAX_SEEDS {
            wrong(
                "seeds",
                seeds.to_string(),
                format!(
                    "at most {MAX_SEEDS} addresses are allowed; a few are enough, since the node learns the others from them"
                ),
            );
        }
        if self.settings.shards == 0 || self.settings.shards > MAX_SHARDS {
            wrong(
                "shards",
                self.settings.shards.to_string(),
                format!("must be 1 to {MAX_SHARDS}"),
            );
        }
        if self.settings.voters.is_multiple_of(2) || self.settings.voters > MAX_WORKERS {
            wrong(
                "voters",
                self.settings.voters.to_string(),
                format!(
                    "must be odd, at most {MAX_WORKERS}; an even number tolerates no more failures than the odd one below it"
                ),
            );
        }
        if self.settings.capacity == 0 || self.settings.capacity > MAX_CAPACITY {
            wrong(
                "capacity",
                self.settings.capacity.to_string(),
                format!("must be 1 to {MAX_CAPACITY}, relative to the other nodes"),
            );
        }
        if self.settings.max_moves == Some(0) {
            wrong(
                "max_moves",
                "0".to_owned(),
                "must be at least 1, or shards would never be rebalanced".to_owned(),
            );
        }
        if usize::from(self.settings.bootstrap_expect) > 1 && seeds == 0 {
            wrong(
                "bootstrap_expect",
                self.settings.bootstrap_expect.to_string(),
                "the other nodes are found through seeds: set `seeds` or `seed_names`, or expect 1"
                    .to_owned(),
            );
        }
        if self.settings.snapshot_every == 0 {
            wrong(
                "snapshot_every",
                "0".to_owned(),
                "must be at least 1 entry".to_owned(),
            );
        }
        for error in self.settings.timing.check().err().unwrap_or_default() {
            wrong(
                error.key,
                error.value.to_string(),
                format!(
                    "must be {}: {}",
                    error.allowed.as_limit(error.value),
                    error.why
                ),
            );
        }
        let mut tags = Tags::new();
        let given = self.tags.iter().map(|(name, value)| (&**name, &**value));
        let prepares = (!self.parts.movers.is_empty()).then_some((PREPARES_TAG, ""));
        for (name, value) in prepares.into_iter().chain(given) {
            if let Err(error) = tags.insert(name, value) {
                wrong("tag", format!("{name:?}"), error.to_string());
            }
        }
        match (cluster, node, self.transport) {
            (Some(cluster), Some(node), Some(transport)) if errors.is_empty() => Ok(Checked {
                cluster,
                node,
                transport,
                tags,
                settings: Settings {
                    timing: self.settings.timing.with_floors(),
                    ..self.settings
                },
                parts: self.parts,
            }),
            _ => Err(errors),
        }
    }
}
