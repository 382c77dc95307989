//! Why a value cannot be sent, with the attributes that cause it and the remedy.

use std::fmt::Display;

/// A message or a reply that would not arrive as it is. Its text shows nothing of the value, unless its own `Serialize` fails with that.
#[derive(Debug, thiserror::Error)]
#[error("`${}` of `{type_name}` {}", problem.path, problem.reason)]
pub struct Unsendable {
    type_name: &'static str,
    problem: Problem,
}

impl Unsendable {
    pub(super) fn new(type_name: &'static str, problem: Problem) -> Self {
        Self { type_name, problem }
    }
}

#[derive(Debug)]
pub(super) struct Problem {
    /// Such as `.items[].price`.
    pub(super) path: String,
    pub(super) reason: Reason,
}

#[derive(PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum Reason {
    #[error(
        "cannot be serialized ({0}); a variant with `skip` or `skip_serializing` cannot be sent, so remove that attribute or correct the `Serialize`"
    )]
    Unserializable(String),
    #[error("is omitted, which postcard cannot express; remove `skip_serializing_if`")]
    Omitted,
    #[error(
        "has no known length, which postcard needs; remove `flatten`, or collect an iterator before it is serialized"
    )]
    UnknownLength,
    #[error(
        "needs a format with names and types, which postcard is not; remove `tag`, `content`, `untagged` or `flatten`, and send a `serde_json::Value` as a string"
    )]
    NeedsNames,
    #[error(
        "would be read as another variant, because an earlier one has `skip` or `skip_deserializing`; move that one to the end of the enum"
    )]
    Renumbered,
    #[error(
        "is a variant that `Deserialize` does not know; remove its `skip_deserializing`, or its `rename` for one direction"
    )]
    UnknownVariant,
    #[error(
        "is written but not read; replace `skip_deserializing` with `skip`, or remove the struct's `tag`"
    )]
    Unread,
    #[error(
        "has a field that is read but not written; replace `skip_serializing` with `skip`, or remove `skip_serializing_if`, or `tag` and `content`"
    )]
    Unwritten,
    #[error(
        "is read as another type than was written; make `serialize_with` match `deserialize_with` and `into` match `from`, or replace `skip_serializing` or `skip_deserializing` on a field with `skip`; in a tuple, remove `skip_serializing_if`"
    )]
    Mismatch,
    #[error("is rejected by its `Deserialize`; check `try_from` and `deserialize_with`")]
    Invalid,
}

impl serde::ser::Error for Box<Reason> {
    fn custom<T: Display>(cause: T) -> Self {
        Self::new(Reason::Unserializable(cause.to_string()))
    }
}

impl serde::de::Error for Reason {
    fn custom<T: Display>(_: T) -> Self {
        Self::Invalid
    }
}
