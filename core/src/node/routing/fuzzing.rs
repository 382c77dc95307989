//! For fuzz targets: the messages about calls, as peers and clients send them.

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::clients::{self, ClientRequest, ClientResponse, ClientTicket};
use super::messages::{CallRequest, CallResponse, CallTicket, TimedResponse};
use super::relay::{Confirmation, RelayRequest, RelayedRequest};
use crate::node::rpc::observe::KnownMap;
use crate::types::context::{Context, Metadata};
use crate::wire::{decode, encode};

/// Reads a message whose kind is the first byte, and writes it again; `None` if it is none.
pub fn reencode_call_message(bytes: &[u8]) -> Option<Bytes> {
    let (kind, body) = bytes.split_first()?;
    match kind {
        0 => again::<CallRequest>(body),
        1 => again::<(CallRequest, CallTicket, Context)>(body),
        2 => again::<CallResponse>(body),
        3 => again::<TimedResponse>(body),
        4 => again::<ClientRequest>(body),
        5 => again::<(ClientRequest, ClientTicket, Metadata)>(body),
        6 => again::<ClientResponse>(body),
        7 => again::<clients::TimedResponse>(body),
        9 => again::<RelayRequest>(body),
        10 => again::<RelayedRequest>(body),
        11 => again::<Confirmation>(body),
        _ => KnownMap::default()
            .updated(body)
            .map(|known| encode(&known.question())),
    }
}

fn again<T: Serialize + DeserializeOwned>(body: &[u8]) -> Option<Bytes> {
    decode::<T>(body).map(|message| encode(&message))
}
