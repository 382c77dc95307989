//! Encodes typed messages and their replies. Postcard writes some values that it cannot read, so they are checked first.

use bytes::Bytes;
use funk::typed::Message;
use serde::Serialize;

use crate::format::json;
use crate::types::error::Error;
use crate::wire::try_encode;

pub(crate) const UNSUPPORTED: &str =
    "postcard does not support `flatten`, `tag`, `untagged`, omitted fields or `serde_json::Value`";

fn encode(value: &impl Serialize) -> Result<Bytes, String> {
    json::check_none_omitted(value).map_err(|problem| problem.to_string())?;
    try_encode(value).map_err(|_| UNSUPPORTED.to_owned())
}

pub(crate) fn encode_message<M: Message>(message: &M) -> Result<Bytes, Error> {
    encode(message)
        .map_err(|reason| Error::invalid(format!("{} cannot be encoded: {reason}", M::name())))
}

/// Fails if the caller could not decode the reply, which it would find out only after the commit.
pub(crate) fn encode_reply<M: Message>(reply: &M::Reply) -> Result<Bytes, Error> {
    let checked =
        encode(reply).and_then(
            |bytes| match postcard::take_from_bytes::<M::Reply>(&bytes) {
                Ok((_, [])) => Ok(bytes),
                _ => Err(format!("it does not read back; {UNSUPPORTED}")),
            },
        );
    checked.map_err(|reason| {
        Error::invalid(format!(
            "the reply to {} cannot be encoded: {reason}",
            M::name()
        ))
    })
}
