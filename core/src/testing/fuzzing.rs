//! Gives fuzz targets access to the private decoders of peers' messages.
//!
//! Not covered by semantic versioning.

use bytes::Bytes;

pub use crate::node::routing::fuzzing::reencode_call_message;
pub use crate::raft::fuzzing::{reencode_reply, reencode_request};

/// Decodes and re-encodes a gossip packet of `cluster`; `None` if it is invalid.
pub fn reencode_gossip(cluster: &crate::types::ids::ClusterName, bytes: &[u8]) -> Option<Bytes> {
    crate::engine::membership::reencode(cluster, bytes)
}
