//! What `funk-proxy`, the console, the simulator and the fuzzer need beyond the public API. Not covered by semantic versioning.
//!
//! `Entities::serve_logs` and `Store::control` are hidden too, and defined beside the private code that they use.

#[cfg(feature = "http")]
pub mod blob;
pub mod feed;
pub mod fuzzing;
pub mod lineage;
#[cfg(feature = "http")]
pub mod rerun;
pub mod time;

pub use crate::operator::jobs::repair_listed_job;
pub use crate::operator::views;
pub use crate::store::disk::format_1::rewrite_in_format_1;
pub use crate::wire::JobRepair;
