//! What the other crates of this workspace need beyond the public API. Not covered by semantic versioning.
//!
//! The files of this folder add hidden methods to `Builder` and `Cluster`. These others need private fields, and so are defined
//! beside their types:
//!
//! | hook | for |
//! | --- | --- |
//! | `ShardGuard::successor` | streams of `funk-http` that outlast a lease |
//! | `ShardGuard::{resumable, make_final, fixed, resumed, run}`, `Service::is_resumable` | requests and entities that outlast a lease |
//! | `Request::repeated_by_caller` | requests with receipts, in `funk-http` and `funk-state` |
//! | `Environment::{candidate, promote, or_current_candidate}` | the tasks of new connections in `funk-quic` |
//! | `ShardMap::{worker, assignment, apply_assignment, next}`, `Client::go_through_any_node` | tests |
//!
//! Simulators and fuzzers also use `transport::pipes`, `recover::force_new_cluster_on` and the hidden modules at the crate's root.

mod builder;
mod cluster;
mod simulation;
pub mod text;
mod traced;

pub use crate::api::fenced_dir::check_file_name;
pub use crate::api::typed::encoding::{
    Form, Unreadable, Unsendable, decode_checked, encode_checked,
};
pub use crate::api::typed::name::find_by_message_name;
use crate::api::typed::{AskError, EntryError};
pub use crate::node::extension;
pub use crate::node::progress::SHARD_DELAY;
pub use crate::raft::extension_state;
pub use crate::runtime::standby::{is_on_standby, on_local_reactor};
pub use crate::runtime::timer::Timer;
pub use crate::types::backoff::Backoff;
use crate::types::call::CallError;
pub use crate::types::sync::lock;
pub use crate::types::unfinished::{Unfinished, Work};
pub use simulation::Simulated;

/// An error that tells whether its call may have been executed. The `History` of `funk-sim` records such calls, also those of
/// `funk-state`, although neither crate depends on the other.
pub trait CallOutcome: std::fmt::Display {
    /// Whether the call was executed, or may have been.
    fn may_be_executed(&self) -> bool;
}

impl CallOutcome for CallError {
    fn may_be_executed(&self) -> bool {
        Self::may_be_executed(self)
    }
}

impl CallOutcome for AskError {
    fn may_be_executed(&self) -> bool {
        Self::may_be_executed(self)
    }
}

impl CallOutcome for EntryError {
    fn may_be_executed(&self) -> bool {
        self.may_be_applied()
    }
}

/// An error of an unknown type may come from a call that was executed.
impl CallOutcome for Box<dyn std::error::Error + Send + Sync> {
    fn may_be_executed(&self) -> bool {
        let call = self.downcast_ref().map(CallError::may_be_executed);
        let ask = || self.downcast_ref().map(AskError::may_be_executed);
        call.or_else(ask).unwrap_or(true)
    }
}
