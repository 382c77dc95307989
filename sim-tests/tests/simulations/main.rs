//! Schedules, scenarios and seeds that must hold, and the program `sim`. One test program: each more would take a while to build.

mod engine_schedules;
mod program;
mod scenarios;
mod sick_nodes;
#[cfg(feature = "speed")]
mod speed;
mod stack_swarm;
mod stack_traces;
