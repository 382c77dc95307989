//! Entry points for fuzzing the encoding of raft messages.

use bytes::Bytes;

use super::rpc::{Reply, Request};

/// Decodes and re-encodes a raft request. `None` if the bytes are invalid.
pub fn reencode_request(bytes: &[u8]) -> Option<Bytes> {
    Some(Request::decode(bytes).ok()?.encode())
}

/// Decodes and re-encodes a raft reply. `None` if the bytes are invalid.
pub fn reencode_reply(bytes: &[u8]) -> Option<Bytes> {
    Some(Reply::decode(bytes).ok()?.encode())
}
