//! A node's options as plain values. A new option needs a field here, a default, and a method of the builder.

use std::net::SocketAddr;
use std::time::Duration;

use super::ids::MemberKind;
use super::timing::Timing;
use super::versions::VersionRange;

/// Default number of shards of a new cluster.
pub const DEFAULT_SHARDS: u32 = 1_024;
/// Default number of voters that the leader maintains.
pub const DEFAULT_VOTERS: usize = 5;
/// Default number of log entries after which a snapshot is taken.
pub const SNAPSHOT_EVERY: u64 = 10_000;
/// Default time for which a planned move waits for its preparation. It fits into a shutdown timeout of 8 s.
pub const DEFAULT_PREPARE_TIMEOUT: Duration = Duration::from_secs(4);
/// Default time for which rebalancing waits for the next step of a rollout.
pub const DEFAULT_ROLLOUT_TIMEOUT: Duration = Duration::from_secs(60);

/// What the leader balances: see [`Builder::balance`](crate::Builder::balance).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Balance {
    /// Each node has its share of the shards, by the weights that were set, if any.
    #[default]
    Weights,
    /// Each node has its share of the load, as the nodes measure it. Weights that are set by hand
    /// take precedence.
    Measured,
}

/// The options of one node, each with a default.
#[derive(Clone, PartialEq, Debug)]
pub struct Settings {
    /// Whether the node is a voter, a non-voter or a non-member.
    pub kind: MemberKind,
    /// Seed addresses.
    pub seeds: Vec<SocketAddr>,
    /// Seed hostnames, each with a port.
    pub seed_names: Vec<String>,
    /// How many candidates form a new cluster together; 0: never form one, only join.
    pub bootstrap_expect: u16,
    /// Number of shards of a new cluster, 1 to [`MAX_SHARDS`](crate::limits::MAX_SHARDS); an existing one keeps its own.
    pub shards: u32,
    /// How many voters the leader keeps (rule M3).
    pub voters: usize,
    /// What share of the load this node takes, compared to others: 1 to [`MAX_CAPACITY`](crate::limits::MAX_CAPACITY).
    pub capacity: u32,
    /// How many shards are rebalanced at a time, at least 1; `None`: unlimited (rule M8).
    pub max_moves: Option<u32>,
    /// How long a planned move waits for its preparation (rule T1).
    pub prepare_timeout: Duration,
    /// How long rebalancing waits for the next step of a rollout (rule T5).
    pub rollout_timeout: Duration,
    /// What the leader balances by.
    pub balance: Balance,
    /// Whether any node with a certificate may join, without admission by an operator.
    pub admits_all: bool,
    /// Whether the node gets no shards before its services have been ready once (rule M10a).
    pub starts_unready: bool,
    /// Whether the node starts with a condition that excludes shards (rule M19).
    #[doc(hidden)]
    pub starts_impaired: bool,
    /// Whether a node without a log stops when a cluster finds it, instead of joining that (rule B5).
    #[doc(hidden)]
    pub joins_no_cluster: bool,
    /// The protocol's timeouts and intervals.
    pub timing: Timing,
    /// After how many entries of the log a snapshot is taken, at least 1.
    pub snapshot_every: u64,
    /// The versions of the protocol that it speaks.
    pub versions: VersionRange,
}

impl Settings {
    /// Whether any seed address or hostname is configured.
    pub(crate) fn has_seeds(&self) -> bool {
        !self.seeds.is_empty() || !self.seed_names.is_empty()
    }
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            kind: MemberKind::Voter,
            seeds: Vec::new(),
            seed_names: Vec::new(),
            bootstrap_expect: 1,
            shards: DEFAULT_SHARDS,
            voters: DEFAULT_VOTERS,
            capacity: 1,
            max_moves: None,
            prepare_timeout: DEFAULT_PREPARE_TIMEOUT,
            rollout_timeout: DEFAULT_ROLLOUT_TIMEOUT,
            balance: Balance::default(),
            admits_all: true,
            starts_unready: false,
            starts_impaired: false,
            joins_no_cluster: false,
            timing: Timing::default(),
            snapshot_every: SNAPSHOT_EVERY,
            versions: VersionRange::SPOKEN,
        }
    }
}
