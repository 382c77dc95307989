//! The settings of a node. The fields' comments are also the texts of `--help`.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// The settings of a node. All are optional: [`load`](Self::load) fills in what is not given here.
///
/// The names in a file are those of the flags, such as `data-dir`; the variables are `FUNK_DATA_DIR` and so on.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
#[cfg_attr(feature = "clap", derive(clap::Args))]
pub struct Config {
    /// Name of this node: unique in the cluster, and the same after every restart (default: the name stored in the data
    /// directory, or a random one)
    #[cfg_attr(feature = "clap", arg(long, value_name = "NAME"))]
    pub name: Option<String>,
    /// UDP address to listen on; port 0 picks a free port. With 0.0.0.0 or `[::]` the node advertises the source address of its
    /// packets, and follows changes of it (default: its earlier port, or the first free one from 7401 on; on all interfaces with --tls, otherwise on
    /// loopback)
    #[cfg_attr(feature = "clap", arg(long, value_name = "ADDR"))]
    pub listen: Option<String>,
    /// Address at which other nodes reach this one, if it is not an address of this machine (a mapped port); port 0 means the port of
    /// --listen
    #[cfg_attr(feature = "clap", arg(long, value_name = "ADDR"))]
    pub advertise: Option<String>,
    /// Addresses of nodes of the cluster, separated by commas; a few are enough
    #[cfg_attr(
        feature = "clap",
        arg(long, value_name = "ADDR,...", value_delimiter = ',')
    )]
    pub join: Vec<String>,
    /// Look for nodes of the cluster on this machine and, with --tls, on the local network, by mDNS (default: only for a
    /// node without state, and only if neither --listen nor --join is given)
    #[cfg_attr(feature = "clap", arg(long, num_args = 0..=1, default_missing_value = "true", value_name = "BOOL"))]
    pub discover: Option<bool>,
    /// Number of nodes that form a new cluster together, the same on all of them; 0 means only join an existing one
    /// (default: 0 with --join, otherwise 1)
    #[cfg_attr(feature = "clap", arg(long, value_name = "N"))]
    pub bootstrap_expect: Option<u16>,
    /// Name of the cluster; nodes of other clusters are rejected (default: funk)
    #[cfg_attr(feature = "clap", arg(long, value_name = "NAME"))]
    pub cluster: Option<String>,
    /// Number of shards of a new cluster; an existing cluster keeps its own number (default: 1024)
    #[cfg_attr(feature = "clap", arg(long, value_name = "N"))]
    pub shards: Option<u32>,
    /// Directory for the log and snapshots of this node alone; created if it does not exist. A node with state needs this or
    /// --in-memory
    #[cfg_attr(
        feature = "clap",
        arg(long, value_name = "DIR", conflicts_with = "non_member")
    )]
    pub data_dir: Option<PathBuf>,
    /// Keep the log in memory: all state in it is lost when all nodes stop (the default for a node without state)
    #[cfg_attr(feature = "clap", arg(long, conflicts_with = "data_dir"))]
    pub in_memory: bool,
    /// Directory with ca.pem, NAME.pem and NAME.key (default: certificates that work on this machine only)
    #[cfg_attr(feature = "clap", arg(long, value_name = "DIR"))]
    pub tls: Option<PathBuf>,
    /// Lease and election timeouts: auto (the default) adapts continuously to round-trip and disk times; fast, lan and wan are
    /// fixed. Can be changed in a rolling restart
    #[cfg_attr(feature = "clap", arg(long, value_name = "TIMING"))]
    pub timing: Option<String>,
    /// Time until a dead node's shards are served again, in seconds from 0.2 to 60. A node that pauses for up to a quarter of it
    /// keeps its shards. Overrides the timeouts of --timing; use the same value on all nodes (default: about 0.35)
    #[cfg_attr(feature = "clap", arg(long, value_name = "SECONDS"))]
    pub failover: Option<f64>,
    /// Own shards, but never vote and never lead
    #[cfg_attr(feature = "clap", arg(long, conflicts_with = "non_member"))]
    pub non_voting: bool,
    /// Follow the cluster and forward calls, without owning shards or keeping a log
    #[cfg_attr(feature = "clap", arg(long))]
    pub non_member: bool,
    /// This node's share of the load relative to the others: with 2 it gets twice the shards of a node with 1
    #[cfg_attr(
        feature = "clap",
        arg(long, value_name = "N", conflicts_with = "non_member")
    )]
    pub capacity: Option<u32>,
    /// Number of shards that may be rebalanced at a time (default: all); use the same value on all nodes
    #[cfg_attr(feature = "clap", arg(long, value_name = "N"))]
    pub max_moves: Option<u32>,
    /// Version of the application: any text. While the nodes' versions differ, the shards of a node that leaves go to nodes of
    /// another version and rebalancing waits, so that a rollout moves most shards once
    #[cfg_attr(feature = "clap", arg(long, value_name = "TEXT"))]
    pub app_version: Option<String>,
    /// Time for which rebalancing waits for the next node of a rollout, in seconds (default: 60); use the same value on all nodes
    #[cfg_attr(feature = "clap", arg(long, value_name = "SECONDS"))]
    pub rollout_timeout: Option<f64>,
    /// Time for which a planned move waits until the next owner has prepared its shards, in seconds (default: 4, and at most half
    /// of --shutdown-timeout). Must be less than three quarters of --shutdown-timeout; use the same value on all nodes
    #[cfg_attr(feature = "clap", arg(long, value_name = "SECONDS"))]
    pub prepare_timeout: Option<f64>,
    /// What the leader balances: weights (the default: the number of shards, unless they were given weights) or measured (the
    /// load on the shards); use the same value on all nodes
    #[cfg_attr(feature = "clap", arg(long, value_name = "BY"))]
    pub balance: Option<String>,
    /// Nodes other than the founding ones may join only after `funk ctl admit NAME`; set it on all nodes
    #[cfg_attr(feature = "clap", arg(long))]
    pub admit_by_hand: bool,
    /// A tag of this node, which the programs of the cluster can see; can be repeated. Voters are spread over the values of `zone`:
    /// the node's rack, building or availability zone. `leader-zone` names the zone that should lead
    #[cfg_attr(feature = "clap", arg(long = "tag", value_name = "NAME=VALUE"))]
    pub tag: Vec<String>,
    /// Time allowed for leaving the cluster after SIGTERM or SIGINT, in seconds (default: 10)
    #[cfg_attr(feature = "clap", arg(long, value_name = "SECONDS"))]
    pub shutdown_timeout: Option<f64>,
    /// TOML file of settings, named like these flags; flags and environment variables take precedence. If it has a table `funk`,
    /// only that is read
    #[cfg_attr(feature = "clap", arg(long, value_name = "FILE"))]
    pub config: Option<PathBuf>,
}
