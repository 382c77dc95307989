//! What `Serialize` says about a value, as a sequence of tokens.

use super::shape::Shape;

/// A type without parts.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Scalar {
    Unit,
    Bool,
    U8,
    U16,
    U32,
    U64,
    U128,
    I8,
    I16,
    I32,
    I64,
    I128,
    F32,
    F64,
    Char,
    Str,
    Bytes,
}

/// One call of `Serialize`. A newtype struct has no token, since postcard treats it as its content.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Token {
    /// With the start and the end of its bytes.
    Scalar(Scalar, usize, usize),
    None,
    /// A value follows.
    Some,
    /// With its index and name. A value and `End` follow.
    Variant(u32, &'static str),
    /// This many elements and `End` follow.
    Seq(usize),
    /// This many keys, each with its value, and `End` follow.
    Map(usize),
    /// Values and `End` follow.
    Tuple,
    /// Fields and `End` follow.
    Struct,
    /// A value follows.
    Field(&'static str),
    End,
}

/// Watches an [`Encoder`](super::encoder::Encoder).
pub(super) trait Observer {
    fn token(&mut self, token: Token);

    /// A part of the value has ended, which had this shape.
    fn part(&mut self, shape: Shape);
}
