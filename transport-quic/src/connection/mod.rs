//! One connection to a peer: its handshake, its streams, and how it sends.

pub(crate) mod batching;
pub(crate) mod congestion;
pub(crate) mod hello;
mod jitter;
pub(crate) mod link;
mod queueing;
pub(crate) mod refusal;
pub(crate) mod sending;
