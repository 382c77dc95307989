//! The simulator of the engines, and the invariants that all simulators check.
//!
//! This crate is optimised in the tests' build. So it must not depend on the crates above the core, or each edit there would recompile it.

pub mod engine_world;
pub mod invariants;
pub mod model_raft;
pub mod sweep;
pub mod tally;

/// What a panic said.
pub fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().cloned();
    text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()))
        .unwrap_or_default()
}
