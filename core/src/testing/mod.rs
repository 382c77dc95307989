//! Hooks for simulators and fuzzers. Not covered by semantic versioning.

pub mod fuzzing;
#[cfg_attr(not(funk_mutants), allow(unused))]
pub mod mutants;
pub mod observer;
