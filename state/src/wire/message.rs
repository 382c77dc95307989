//! Encodes typed messages and their replies, if they arrive as they are.

use bytes::Bytes;
use funk::internal::{Form, decode_checked, encode_checked};
use funk::typed::Message;
use serde::Serialize;

use crate::mutants::{Mutant, mutated};
use crate::types::error::{Error, ErrorKind};

/// Most messages and replies fit into this many bytes, and are encoded without growing their buffer.
const INITIAL_CAPACITY: usize = 128;

pub(crate) fn encode_message<M: Message>(message: &M) -> Result<Bytes, Error> {
    encode_checked(message, Vec::with_capacity(INITIAL_CAPACITY))
        .map(Bytes::from)
        .map_err(|reason| Error::invalid(format!("{} cannot be encoded: {reason}", M::name())))
}

/// Fails if the caller would read another reply or none, which it would find out only after the commit.
pub(crate) fn encode_reply<M: Message>(reply: &M::Reply, adds_form: bool) -> Result<Bytes, Error> {
    let invalid = |reason| {
        let name = M::name();
        Error::invalid(format!("the reply to {name} cannot be encoded: {reason}"))
    };
    let mut bytes = encode_checked(reply, Vec::with_capacity(INITIAL_CAPACITY))
        .map_err(|reason| invalid(reason.to_string()))?;
    // The check leaves a value that its own type rejects to the receiver.
    let form = Form::of(reply);
    if decode_checked::<M::Reply>(&bytes, Some(form)).is_err() {
        return Err(invalid(format!(
            "the `Deserialize` of `{}` rejects it, or changes its form; check `try_from` and `deserialize_with`",
            std::any::type_name::<M::Reply>()
        )));
    }
    if adds_form && !mutated(Mutant::ReplyWithoutForm) {
        bytes.extend(form.trailer());
    }
    // A receipt keeps the reply, and the memory budget does not count spare capacity.
    Ok(bytes.into_boxed_slice().into())
}

/// The message has taken effect, so a reply that this release would misread counts as lost (rule J7).
pub(crate) fn decode_reply<M: Message>(bytes: &[u8]) -> Result<M::Reply, Error> {
    let (bytes, form) = Form::split(bytes);
    decode_checked(bytes, form).map_err(|reason| {
        let message = format!(
            "the owner writes the reply to {} differently: {reason}",
            M::name()
        );
        Error::new(ErrorKind::ReplyLost, message)
    })
}

/// Whether a reply that is a `Result` is an `Err`, even if its content cannot be encoded.
pub(crate) fn is_err(reply: &impl Serialize) -> bool {
    // Postcard starts an enum with the index of its variant. The rest does not fit.
    let mut index = [0];
    let _ = postcard::to_slice(reply, &mut index);
    index == [1]
}
