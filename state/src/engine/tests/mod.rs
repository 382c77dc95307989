//! The engine without a runtime.

#[cfg(debug_assertions)]
mod inbox;
mod invariants;
mod model;
mod receipts;
mod rows;
mod schedule;

use std::time::Duration;

use funk::time::Time;
use proptest::test_runner::{Config, RngSeed};

use super::Now;

fn at(wall_ms: u64) -> Now {
    let lease = Time::default() + Duration::from_millis(wall_ms);
    Now { lease, wall_ms }
}

fn seeded(cases: u32) -> Config {
    Config {
        cases,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..Config::default()
    }
}
