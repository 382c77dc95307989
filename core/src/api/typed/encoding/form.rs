//! Detects that a receiver has read another value than was sent, because its release has another type (rule J7).

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::form_hasher::FormHasher;
use crate::testing::mutants::{Mutant, mutated};
use crate::wire::decode;

/// Ends each trailer. Without it, a receiver whose type has further fields could read the hash as their content.
///
/// Bytes without a trailer may end like this by chance, though no text does. They are then refused, and never misread.
const MARK: [u8; 4] = [0xf5, 0x9c, 0xc1, 0xfe];

/// A hash of the names, positions and types that a value uses, without its content. Receipts store it.
///
/// It is equal in two releases if both read the value's bytes alike. Variants that the value does not use may differ.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Form([u8; 4]);

/// Why received bytes are not handed to the program.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Unreadable {
    /// The type cannot be decoded from them.
    #[error(
        "its bytes do not fit the type; give a message whose fields change a new name, and check its `try_from` and `deserialize_with`"
    )]
    Undecodable,
    /// They were decoded as a value of another form.
    #[error(
        "it would be read with other variants, fields or types than were sent; add variants only at the end, keep a renamed one's name with `#[serde(rename)]`, and give the message a new name after any other change"
    )]
    OtherForm,
}

impl Form {
    /// The size of a [trailer](Self::trailer).
    pub const TRAILER_BYTES: usize = 8;

    /// The form of a value that [`encode_checked`](super::encode_checked) accepts.
    #[inline]
    pub fn of(value: &impl Serialize) -> Self {
        let hash = value.serialize(FormHasher).unwrap_or_default();
        Self(((hash ^ (hash >> 32)) as u32).to_le_bytes())
    }

    /// What a sender appends to the value's bytes.
    #[inline]
    pub fn trailer(self) -> [u8; Self::TRAILER_BYTES] {
        let mut trailer = [0; Self::TRAILER_BYTES];
        trailer[..4].copy_from_slice(&self.0);
        trailer[4..].copy_from_slice(&MARK);
        trailer
    }

    /// Splits off the trailer. Bytes from protocol version 8 have none.
    #[inline]
    pub fn split(bytes: &[u8]) -> (&[u8], Option<Self>) {
        match bytes.strip_suffix(&MARK).and_then(<[u8]>::split_last_chunk) {
            Some((value, hash)) => (value, Some(Self(*hash))),
            None => (bytes, None),
        }
    }
}

/// Decodes a message or a reply, and compares it with the form that its sender has given.
///
/// # Errors
///
/// If the bytes are not exactly one `T`, or that has another form.
pub fn decode_checked<T>(bytes: &[u8], sent: Option<Form>) -> Result<T, Unreadable>
where
    T: Serialize + DeserializeOwned,
{
    let value = decode(bytes).ok_or(Unreadable::Undecodable)?;
    match sent.is_none_or(|sent| sent == Form::of(&value)) || mutated(Mutant::IgnoresForm) {
        true => Ok(value),
        false => Err(Unreadable::OtherForm),
    }
}
