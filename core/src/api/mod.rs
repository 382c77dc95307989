//! The handles and traits that programs use. `lib.rs` exports them.

pub(crate) mod builder;
pub(crate) mod client;
pub(crate) mod cluster;
pub(crate) mod endpoints;
pub(crate) mod fenced_dir;
pub(crate) mod fenced_files;
pub(crate) mod guard;
pub(crate) mod handle;
mod health;
#[doc(hidden)]
pub mod internal;
pub(crate) mod liveness;
pub mod log;
mod reasons;
pub(crate) mod service;
pub(crate) mod shutdown;
#[cfg(feature = "signal")]
pub(crate) mod signals;
pub mod typed;
pub(crate) mod waiting;
