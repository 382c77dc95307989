//! The replicated log: its entries, the state that they build, and how the engine reacts when they are applied.

mod apply;
pub mod entry;
mod invariants;
pub mod state;
