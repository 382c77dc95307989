//! A node's metrics, recorded through the `metrics` facade. Without the feature of that name they are no-ops.

#[cfg(not(feature = "metrics"))]
mod disabled;
#[cfg(feature = "metrics")]
mod enabled;

#[cfg(not(feature = "metrics"))]
pub(crate) use disabled::Metrics;
#[cfg(feature = "metrics")]
pub(crate) use enabled::Metrics;

use std::sync::Arc;

use super::status::NodeStatus;
use crate::engine::Engine;
use crate::types::ids::Instance;
use crate::types::shard_map::ShardMap;

/// The state from which the gauges are set.
#[cfg_attr(
    not(feature = "metrics"),
    allow(dead_code, reason = "only the metrics read it")
)]
pub(crate) struct Sample<'a> {
    pub(crate) engine: &'a Engine,
    pub(crate) instance: &'a Instance,
    pub(crate) status: NodeStatus,
    pub(crate) map: Arc<ShardMap>,
    pub(crate) connections: usize,
    /// Shards that are being acquired, held or released.
    pub(crate) held: usize,
}
