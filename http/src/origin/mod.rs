//! The node that receives a request from a client, and forwards it.

pub(crate) mod buffer;
pub(crate) mod exchange;
pub(crate) mod expiry;
pub(crate) mod forward;
pub(crate) mod lasting;
