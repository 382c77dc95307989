//! The handles and traits that programs use. `lib.rs` exports them.

pub mod builder;
pub mod client;
pub mod cluster;
pub(crate) mod endpoints;
pub(crate) mod fenced_dir;
pub mod guard;
pub(crate) mod handle;
mod health;
#[doc(hidden)]
pub mod internal;
pub(crate) mod liveness;
pub mod log;
mod reasons;
pub mod service;
pub(crate) mod shutdown;
#[cfg(feature = "signal")]
pub(crate) mod signals;
pub mod typed;
pub(crate) mod waiting;
