//! What the program `funk` shares with the benchmarks. Not covered by semantic versioning.
#![allow(
    clippy::disallowed_methods,
    reason = "it measures nodes from outside, with the machine's own threads"
)]

#[doc(hidden)]
pub mod stalls;
