//! Whole nodes on the in-memory network, nearly all under a stepped clock. One program: each more would take half a minute to build.
#![allow(clippy::disallowed_methods, reason = "the tests are outside the nodes")]

mod acquiring;
mod addresses;
mod bad_link;
mod barriers;
mod clients;
mod cluster;
mod common;
mod conditions;
mod durable;
mod eligible;
mod endpoints;
mod exact;
mod hostile;
mod idle;
mod late_services;
mod layers;
mod lease_expiry;
mod leaving;
mod liveness;
mod log;
mod orders;
mod overload;
mod panics;
mod pauses;
mod placement;
mod planned_moves;
mod recovered;
mod serving;
mod slow_state;
mod starting;
mod superseded;
mod threads;
mod typed;
mod typed_transfers;
mod upgrades;
