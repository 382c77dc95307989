//! What the other crates of this workspace need beyond the public API. Not covered by semantic versioning.
//!
//! [`identity`] is for `funk-state`, [`proxy`] for `funk-proxy`, [`status`] for `funk`, [`Stall`] for the listeners, and [`Scanner`] for the fuzzer.
//! The methods that take their types need private fields, and so are in `layer.rs`: the hidden `impl ShardLayer`, and `Sharded::serve`.

pub mod identity;
pub mod proxy;
pub mod status;

#[cfg(feature = "health")]
pub use crate::console::{Stage, node::NodeSummary};
pub use crate::streams::scanner::Scanner;
pub use crate::streams::stalled_clients::{Stall, StreamTasks, set_waiting};

/// The service from which the console gets the busiest entities of the cluster, as JSON. `funk-state` provides it.
pub const TOP_SERVICE: &str = "funk.top";

/// The console alone, for `funk demo`. It accepts only IP addresses and `localhost` as the host.
#[cfg(feature = "health")]
pub fn console(stage: std::sync::Arc<dyn Stage>) -> axum::Router {
    crate::health::for_own_hosts(crate::console::pages(stage), &[])
}
