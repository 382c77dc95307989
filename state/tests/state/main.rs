//! Entities in whole clusters: simulated ones for the rules, real processes and a real PostgreSQL for the rest.
#![allow(
    clippy::disallowed_methods,
    reason = "the tests watch from outside the nodes"
)]

mod attributes;
mod backups;
mod busy;
mod conditions;
mod counter;
mod custody;
mod disk;
mod disk_space;
mod evolution;
mod failover;
mod http;
mod indexes;
mod lapses;
mod listing;
mod old_clusters;
mod postgres;
mod processes;
mod programs;
mod receipts;
mod released;
mod repeats;
mod rooms;
mod rules;
mod stores;
mod timers;
mod world;

use funk_harness::postgres_server;
