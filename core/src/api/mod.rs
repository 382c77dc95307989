//! The handles and traits that programs use. `lib.rs` exports them.

pub mod builder;
pub mod client;
pub mod cluster;
pub(crate) mod endpoints;
mod extension;
pub(crate) mod fenced_dir;
pub mod guard;
pub(crate) mod handle;
mod health;
pub mod service;
pub(crate) mod shutdown;
#[cfg(feature = "signal")]
pub(crate) mod signals;
pub mod typed;
