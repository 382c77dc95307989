//! The transport between endpoints in one process. One test program: each more would take a while to build.

mod client_port;
mod common;
mod conformance;
mod credentials;
mod datagrams;
mod handshakes;
mod hanging_calls;
mod power_cut;
mod refusals;
