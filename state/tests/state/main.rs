//! Entities in whole clusters: simulated ones for the rules, real processes and a real PostgreSQL for the rest.
#![allow(
    clippy::disallowed_methods,
    reason = "the tests watch from outside the nodes"
)]

mod counter;
mod evolution;
mod http;
mod postgres;
mod postgres_server;
mod processes;
mod receipts;
mod released;
mod rules;
#[path = "../../../cli/tests/processes/skip.rs"]
mod skip;
mod stores;
mod timers;
mod world;
