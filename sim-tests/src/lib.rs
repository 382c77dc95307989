//! The simulator of whole nodes, and the scenarios and seeds of both simulators.

#[cfg(feature = "speed")]
pub mod idle_raft;
pub mod mutation;
pub mod pinned;
pub mod rules;
pub mod scenarios;
pub mod stack;

use funk_sim_engine::panic_text;
pub use funk_sim_engine::{engine_world, invariants, sweep, tally};

/// Simulations spend a tenth of their time in the system's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
