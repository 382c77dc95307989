//! What a node's process needs, shared with the program `funk`. This is not public API: it may change in any release.

pub mod escape;
pub mod failure;
#[cfg(feature = "metrics")]
mod metrics;
pub mod open_files;
pub mod output;
pub mod server;
pub mod supervisor;
pub mod web;
