//! The simulated network. One test program: each more would take a while to build.

mod common;
mod conformance;
mod determinism;
mod fault_lists;
mod faults;
mod leader_placement;
mod machines;
mod panics;
mod programs;
mod quic;
mod relays;
mod runner;
mod typed;
mod unserved;
