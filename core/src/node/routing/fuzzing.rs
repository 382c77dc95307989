//! Fuzzing entry point for the call messages that peers and clients send.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::clients::{self, ClientRequest, ClientResponse, ClientTicket};
use super::messages::{CallRequest, CallResponse, CallTicket, TimedResponse};
use super::relay::{Confirmation, RelayRequest, RelayedRequest};
use crate::node::rpc::observe::KnownMap;
use crate::types::context::{Context, Metadata};
use crate::wire::{decode, encode};

/// Decodes a message whose kind is the first byte, and encodes it again. Returns `None` if it is malformed.
pub fn reencode_call_message(bytes: &[u8]) -> Option<Bytes> {
    let (kind, body) = bytes.split_first()?;
    match kind {
        0 => reencode::<CallRequest>(body),
        1 => reencode::<(CallRequest, CallTicket, Context)>(body),
        2 => reencode::<CallResponse>(body),
        3 => reencode::<TimedResponse>(body),
        4 => reencode::<ClientRequest>(body),
        5 => reencode::<(ClientRequest, ClientTicket, Metadata)>(body),
        6 => reencode::<ClientResponse>(body),
        7 => reencode::<clients::TimedResponse>(body),
        9 => reencode::<RelayRequest>(body),
        10 => reencode::<RelayedRequest>(body),
        11 => reencode::<Confirmation>(body),
        _ => KnownMap::default()
            .updated(body)
            .map(|known| encode(&known.query())),
    }
}

fn reencode<'a, T: Serialize + Deserialize<'a>>(body: &'a [u8]) -> Option<Bytes> {
    decode::<T>(body).map(|message| encode(&message))
}
