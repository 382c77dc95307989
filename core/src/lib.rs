//! Turns any service into a cluster.
//!
//! A program embeds this crate, gives it a [transport] and a way to find peers, and gets: who is in the
//! cluster, who leads, which node owns which shard, a proof that no two nodes own the same shard at once (with a
//! fencing token for stores that others write too), and requests delivered to the owner, through crashes, partitions
//! and rolling restarts.
//!
//! Begin with [`Cluster::builder`]; write a [`Service`]; send it [`Request`]s with [`Cluster::call`].

mod api;
#[doc(hidden)]
pub mod engine;
mod node;
mod raft;
pub mod runtime;
pub mod storage;
mod telemetry;
mod testing;
pub mod transport;
mod types;
#[doc(hidden)]
pub mod wal;
#[doc(hidden)]
pub mod wire;

pub use api::{builder, client, cluster, guard, service, typed};
pub use node::rpc::{cordon, orders, weights};
pub use storage::{inspect, recover};
pub use telemetry::{health, status};
pub use types::{call, ids, key, limits, state, time, timing, versions};
// For the other crates of this workspace. Not covered by semantic versioning.
#[doc(hidden)]
pub use {
    engine::log::entry as log_message,
    node::extension,
    testing::{fuzzing, mutants, observer},
    types::{settings, timeout_scale},
    wal as store,
};

pub use api::builder::{Builder, ConfigError, StartError};
pub use api::client::Client;
pub use api::cluster::{Cluster, Events, MemberInfo, Notice, Route};
pub use api::endpoints::{EndpointChange, Endpoints, OwnerEndpoint};
pub use api::fenced_dir::{FencedDir, FencedError};
pub use api::guard::ShardGuard;
pub use api::service::{AcquireError, OwnedShard, Service, ServiceError, ServiceRequest};
#[cfg(feature = "signal")]
pub use api::signals::Signals;
pub use node::rpc::cordon::CordonError;
pub use node::rpc::weights::WeightsError;
pub use node::{Ending, TrafficCounts};
pub use storage::{Durability, Storage, StorageError};
pub use telemetry::event_log::PastEvent;
pub use telemetry::health::Health;
pub use telemetry::map_history::{MapChange, PhaseTimes, ShardMove};
pub use telemetry::plan::{Plan, PlanError, Planned};
pub use telemetry::spans::{Propagator, set_propagator};
pub use telemetry::status::NodeStatus;
pub use types::call::{Answer, CallError, ProposeError, Proposed, Request};
pub use types::context::{Caller, Metadata};
pub use types::cordons::Cordon;
pub use types::events::{Event, MemberState, NodeState, Role};
pub use types::ids::{Epoch, Instance, MemberKind, NodeId, ShardId};
pub use types::orders::{Order, OrderError, Orders};
pub use types::settings::Balance;
pub use types::shard_map::{MapMember, ShardMap, StaleEpoch};
pub use types::stall::Standstill;
pub use types::state::{Applied, ReplicatedState, RestoreError, SnapshotWriter};
pub use types::tags::{TagError, Tags};
pub use types::timing::Timing;
