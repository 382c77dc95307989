//! Real processes for the tests of all crates. Unix only.
//!
//! A [`process::Process`] is killed when it is dropped, and its output is recorded in a [`test_dir::TestDir`], which is kept if the
//! test fails. The other modules build on these two:
//!
//! | module | starts |
//! | --- | --- |
//! | [`program`] | single commands, nodes and proxies of `funk` |
//! | [`fleet`] | the nodes of a cluster: their names, seeds and data directories, and the waits until they are settled |
//! | [`load`] | `funk call` against a fleet |
//! | [`examples`] | the nodes of an example, on its fixed ports |
//! | [`postgres_server`] | PostgreSQL and PgBouncer |
//! | `browser` | Chromium |
//!
//! [`ports`] keeps tests off each other's ports, also across test programs. [`http`] sends plain requests.
#![cfg(unix)]
#![allow(clippy::disallowed_methods, reason = "the tests are outside the nodes")]
#![allow(
    missing_docs,
    clippy::len_without_is_empty,
    reason = "only tests use this crate"
)]

pub mod authority;
#[cfg(feature = "browser")]
pub mod browser;
pub mod examples;
pub mod fleet;
pub mod http;
pub mod load;
pub mod ports;
pub mod postgres_server;
pub mod process;
pub mod program;
pub mod records;
pub mod settings;
pub mod skip;
pub mod test_dir;
pub mod transcript;

pub use rustix::process::Signal;
