//! Turns any service into a cluster.
//!
//! You write a [`Service`] that handles requests for keys, and run the same program on several machines. This crate
//! assigns each key to exactly one node, delivers requests to that node from anywhere in the cluster, and moves keys when
//! nodes join, leave or crash. It needs no external coordinator: the nodes find each other by gossip and agree through raft.
//!
//! # The model
//!
//! ```text
//!  key "ann" --hash--> shard 17 --shard map--> owner n2 --valid lease--> guard, with fencing token 42
//! ```
//!
//! - A **key** is any byte string that names what a request is about: a user, a cart, a device.
//! - A **shard** is a group of keys, chosen by [a fixed hash](key::shard_of). Shards are the unit that moves between nodes.
//!   Their number is fixed when the cluster is formed, 1,024 by default.
//! - The **owner** of a shard is the one node that serves it. The leader spreads the shards over the nodes and replicates
//!   the result, the [`ShardMap`]. In a *hand-over*, the old owner finishes its requests and runs
//!   [`release`](Service::release), then the new owner runs [`acquire`](Service::acquire). Calls wait meanwhile.
//! - A **lease** is a node's time-limited permission to serve its shards, which the leader keeps renewing. A node that is cut
//!   off stops serving when its lease expires, and the leader waits that long before it reassigns the shards. So two nodes
//!   never serve a shard at once, provided that clock rates stay within [`Timing::clock_error`].
//! - A **guard** ([`ShardGuard`]) proves that this node owns a shard and holds a lease. Every request carries one, and a
//!   hand-over waits until the shard's guards are dropped. A guard is not a mutex: requests for one key
//!   [run concurrently](Service#concurrency) on the owner.
//! - The **fencing token**, or [`Epoch`], of a shard increases with every change of owner. A suspended process can finish a
//!   write after its lease has expired, so storage that owners share must reject tokens below the highest that it has seen.
//!   [`FencedDir`] and [`ShardGuard::propose`] fence writes for you.
//! - **Voters** are the nodes, [five by default](Builder::voters), that elect the leader and commit the shard map. Further
//!   nodes own shards without voting. The cluster serves requests while a majority of the voters can reach each other.
//!
//! State in memory can [follow its shard](Service#planned-moves) when a node joins or leaves, but not after a crash. To keep it, store it
//! and load it in `acquire`, or replicate it to all nodes with a [`ReplicatedState`]. For durable state per key, with locking and exactly-once calls, use the crate `funk-state`.
//!
//! # Example
//!
//! Three nodes in one process. When the owner of a key shuts down, another node takes over with a higher fencing token.
//! The example also needs the crates `bytes` and `tokio`.
//!
//! ```
//! use std::time::Duration;
//!
//! use bytes::Bytes;
//! use funk::transport::{Transport, memory::MemoryNetwork};
//! use funk::{Cluster, Request, Service, ServiceError, ServiceRequest, Storage};
//!
//! struct Greeter;
//!
//! impl Service for Greeter {
//!     // Runs on the node that owns the key's shard.
//!     async fn call(&self, request: ServiceRequest) -> Result<Bytes, ServiceError> {
//!         let key = String::from_utf8_lossy(&request.key);
//!         Ok(format!("hello {key}, from {}", request.cluster.node_id()).into())
//!     }
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let network = MemoryNetwork::new();
//!     let transports = [network.transport(), network.transport(), network.transport()];
//!     let seeds: Vec<_> = transports.iter().map(|transport| transport.local_addr()).collect();
//!
//!     let mut nodes = Vec::new();
//!     for (name, transport) in ["n1", "n2", "n3"].into_iter().zip(transports) {
//!         let builder = Cluster::builder("greetings", name)
//!             .transport(transport)
//!             .seeds(seeds.clone())
//!             .bootstrap_expect(3)
//!             .storage(Storage::memory()) // In production: `Storage::dir(path)`.
//!             .service(Greeter);
//!         nodes.push(builder.start().await?);
//!     }
//!     for node in &nodes {
//!         assert!(node.operational(Duration::from_secs(30)).await);
//!     }
//!
//!     // Any node delivers a request to the owner.
//!     let greet = || Request::key("ann", "").idempotent();
//!     let first = nodes[0].call(greet()).await?;
//!     assert_eq!(first.body, format!("hello ann, from {}", first.owner));
//!
//!     // The owner hands its shards over and leaves.
//!     let owner = nodes.iter().position(|node| *node.node_id() == first.owner).unwrap();
//!     nodes.remove(owner).shutdown(Duration::from_secs(8)).await;
//!
//!     let second = nodes[0].call(greet()).await?;
//!     assert_ne!(second.owner, first.owner);
//!     assert!(second.epoch > first.epoch);
//!
//!     for node in nodes {
//!         node.shutdown(Duration::from_secs(8)).await;
//!     }
//!     Ok(())
//! }
//! ```
//!
//! In production each process runs one node. Replace the in-memory [transport] with `QuicTransport` from the crate
//! `funk-quic`, and set [`Builder::storage`] so that the cluster survives a restart of all nodes.
//!
//! # When a call fails
//!
//! A request runs at most once unless you mark it [idempotent](Request::idempotent), and never after its call has returned.
//! If the owner dies while it handles a request, the caller cannot know the outcome and gets [`CallError::Ambiguous`]; an
//! idempotent request is retried on the next owner instead. [`CallError::is_retryable`] tells which errors are safe to retry.
//!
//! # Where to go next
//!
//! | To | See |
//! | --- | --- |
//! | configure and start a node | [`Builder`], [`Timing`], [`Storage`] |
//! | send requests, watch the cluster, shut down | [`Cluster`] |
//! | handle requests and hand-overs | [`Service`], or [`typed`] for typed messages and per-shard state |
//! | work on a shard outside a request | [`Cluster::guard`], [`ShardGuard`] |
//! | call the cluster from another program | [`Client`] |
//! | keep data | [`typed::Replicated`] or [`ReplicatedState`], [`FencedDir`] |
//! | read the log, or probe other endpoints | [`log`], [`LivenessChecker`] |
//! | route HTTP or gRPC requests to the owner | the crate `funk-http` |
//! | test with partitions and packet loss | [`transport::memory`] |
//!
//! # Feature flags
//!
//! Both are off by default.
//!
//! - `signal`: `Signals`, `Cluster::shutdown_signal` and `Cluster::run_server`, to shut down on SIGTERM and Ctrl-C.
//! - `metrics`: reports each node's metrics to the recorder that the program has installed for the `metrics` crate.

#![cfg_attr(docsrs, feature(doc_cfg))]

mod api;
#[doc(hidden)]
pub mod engine;
mod node;
mod raft;
pub mod runtime;
mod storage;
mod telemetry;
mod testing;
pub mod transport;
mod types;
#[doc(hidden)]
pub mod wal;
#[doc(hidden)]
pub mod wire;

pub use api::{log, typed};
pub use storage::{inspect, recover};
pub use types::{key, time, versions};
// For the other crates of this workspace. Not covered by semantic versioning.
#[doc(hidden)]
pub use {
    api::internal,
    engine::log::entry as log_message,
    testing::{fuzzing, mutants, observer},
    types::{settings, timeout_scale},
};

pub use api::builder::{Builder, ConfigError, StartError};
pub use api::client::Client;
pub use api::cluster::{Cluster, Events, MemberInfo, Notice, Route};
pub use api::endpoints::{EndpointChange, Endpoints, OwnerEndpoint};
pub use api::fenced_dir::{FencedDir, FencedError};
pub use api::fenced_files::FencedFiles;
pub use api::guard::ShardGuard;
pub use api::liveness::{LivenessChange, LivenessChecker};
pub use api::service::{AcquireError, OwnedShard, Reason, Service, ServiceError, ServiceRequest};
#[cfg(feature = "signal")]
pub use api::signals::Signals;
pub use api::waiting::Leadership;
pub use node::Ending;
pub use node::rpc::cordon::CordonError;
pub use node::rpc::weights::WeightsError;
pub use storage::{Durability, Storage, StorageError};
pub use telemetry::event_log::PastEvent;
pub use telemetry::health::Health;
pub use telemetry::map_history::{MapChange, PhaseTimes, ShardMove};
pub use telemetry::plan::{Plan, PlanError, Planned};
pub use telemetry::spans::{Propagator, set_propagator};
pub use telemetry::status::NodeStatus;
pub use telemetry::traffic::TrafficCounts;
pub use types::call::{Answer, CallError, ProposeError, Proposed, Request};
pub use types::context::{Caller, Metadata};
pub use types::cordons::Cordon;
pub use types::events::{Event, MemberState, NodeState, Role};
pub use types::ids::{Epoch, Instance, MemberKind, NodeId, ShardId};
pub use types::orders::{Order, OrderError, Orders};
pub use types::settings::Balance;
pub use types::shard_map::{MapMember, ShardMap, StaleEpoch};
pub use types::stall::Standstill;
pub use types::state::{Applied, NoState, ReplicatedState, RestoreError, SnapshotWriter};
pub use types::tags::{TagError, Tags};
pub use types::timing::Timing;

// Each item has one path. So these modules have only what is not at the root.

/// The values of settings and requests that name none.
pub mod defaults {
    pub use crate::types::call::{DEFAULT_DEADLINE, DEFAULT_SERVICE};
    pub use crate::types::settings::{
        DEFAULT_PREPARE_TIMEOUT, DEFAULT_ROLLOUT_TIMEOUT, DEFAULT_SHARDS, DEFAULT_VOTERS,
    };
}

/// The parts of a node's [`Health`].
pub mod health {
    pub use crate::telemetry::health::{Condition, Effect, Verdict};
}

/// Ids of clusters, stores and log entries, each a type of its own so that they cannot be confused.
pub mod ids {
    pub use crate::types::ids::{
        BootId, ClusterId, ClusterName, LogIndex, NameError, PeerAddr, RaftId, StoreId, Term,
        WorkerId,
    };
}

/// Limits on names, messages, queues, state and waits, with their reasons.
pub mod limits {
    pub use crate::api::builder::MAX_SEEDS;
    pub use crate::api::client::MAX_ADDRESSES;
    pub use crate::node::rpc::cordon::{CORDON_DEADLINE, DRAIN_DEADLINE};
    pub use crate::node::rpc::orders::ORDER_DEADLINE;
    pub use crate::node::rpc::weights::WEIGHTS_DEADLINE;
    pub use crate::types::call::PROPOSE_DEADLINE;
    pub use crate::types::limits::*;
}

/// What a [`Service`] is given when shards move to or from its node: see [planned moves](Service#planned-moves).
pub mod moves {
    pub use crate::types::moves::{
        ExportRequest, Exported, GainedShard, IncomingShard, Transferred,
    };
}

/// The parts of a [`NodeStatus`].
pub mod status {
    pub use crate::telemetry::status::{EntityCounts, Failover, MemberStatus};
}

/// The bounds of a [`Timing`], and the errors of one that breaks them.
pub mod timing {
    pub use crate::types::timing::{
        Bound, LeaseSpans, MAX_CLOCK_ERROR, MAX_FAILOVER, MIN_FAILOVER, TimingError,
    };
}
