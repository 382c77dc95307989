//! The transport and its settings, as programs use them.

pub(crate) mod client_port;
pub(crate) mod config;
pub(crate) mod transport;
