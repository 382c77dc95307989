//! The sidecar behind `funk proxy`: a node whose service is an HTTP program beside it.
//!
//! This crate is a part of the program `funk`. Its flags are stable, but its Rust API may change in any release.
//!
//! A request passes through the first four modules in this order:
//!
//! | module | job |
//! | --- | --- |
//! | `front` | the HTTP server for clients |
//! | `routing` | finds the key; [`funk_http`] then takes the request to the key's owner |
//! | `state` | durable state, or a lock, for the key |
//! | `upstream` | sends the request to the program |
//! | `overload` | sets up the shedding of load |
//! | `health` | probes the program |
//! | `hooks` | notifies the program of the shards that it gains and loses |
//! | `gateway` | a proxy without a program, which has only `front` and `routing` |
// Proving that the futures of requests are `Send` exceeds the default. An incremental build then crashes the compiler.
#![recursion_limit = "256"]
#![allow(
    clippy::disallowed_methods,
    reason = "the proxy talks to real processes and is never simulated, so it uses the machine's own clock and tasks"
)]
#![deny(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "they panic on a closed pipe"
)]

mod error;
mod files;
mod front;
mod gateway;
mod headers;
mod health;
mod hooks;
mod leaving;
#[doc(hidden)]
pub mod mutants;
mod output_path;
mod overload;
mod reserved;
mod routing;
mod start;
mod state;
mod throttle;
mod transport;
mod upstream;

pub use error::StartError;
pub use front::{LineQueue, StartWriter};
pub use gateway::Gateway;
pub use routing::declared::{DeclaredRoutes, RoutesError};
pub use start::{Options, Proxy, ProxyService, Saves};
pub use state::fuzzing::parse_state_request;
