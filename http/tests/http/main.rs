//! An axum application on several nodes, behind a [`funk_http::ShardLayer`].
#![allow(clippy::disallowed_methods, reason = "the tests are outside the nodes")]

mod bodies;
mod connections;
mod deadlines;
mod example;
mod failures;
#[cfg(feature = "health")]
mod health;
mod held;
mod hostile;
mod managed;
mod moving;
mod proxy_hooks;
mod relays;
mod requests;
mod scanners;
mod sockets;
mod starting;
mod steady;
mod stream_limits;
mod takeovers;
mod world;
