//! The wire format between nodes, which is the same on every transport.
//!
//! A transport carries opaque datagrams and byte streams. A datagram is a kind byte, a version byte and a body ([`datagram`]). A
//! stream starts with a kind byte and a version byte ([`stream`]), followed by length-prefixed frames ([`frame`]). Most streams
//! carry one request and its response ([`rpc`]). Pooled streams carry many in sequence ([`pool`]).
//!
//! Any input from a peer yields a value or a typed error. Nothing here panics, waits without a deadline, or allocates more than a
//! small multiple of the bytes that actually arrived.
//!
//! This module is public only for fuzzing, and may change in any release.

mod body;
pub mod datagram;
mod detours;
pub mod frame;
mod permits;
pub mod pool;
pub mod rpc;
pub mod stream;

pub(crate) use body::{Encoded, decode, decode_shared, encode, shared};
pub use datagram::{WireError, decode_datagram, encode_datagram};
pub(crate) use frame::{Content, write_frame_after};
pub use frame::{FrameError, read_frame, write_frame};
pub(crate) use permits::Permit;
pub(crate) use pool::{PooledStream, is_last};
pub use pool::{StreamPool, serve_all};
pub use rpc::{
    Lost, NotSent, Rpc, RpcError, ask, is_abandoned, read_request, respond, respond_on, serve,
};
pub(crate) use stream::open_with;
pub use stream::{AcceptError, StreamKind, accept};

/// The newest version of the protocol that this program writes: the second byte of every datagram and stream.
pub const PROTOCOL_VERSION: u8 = crate::types::versions::NEWEST;
