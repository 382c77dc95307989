//! A deserializer that reads a trace as postcard would read its bytes, and fails where `Deserialize` asks for something else than was written.

use std::mem::discriminant;

use serde::de::{self, DeserializeOwned, DeserializeSeed, Deserializer, IntoDeserializer, Visitor};

use super::problem::{Problem, Reason};
use super::token::{Scalar, Token};
use super::trace::{Trace, hash};

/// Fails unless `T` reads the names and types of the trace.
///
/// The list of variants that `Deserialize` offers includes aliases, so it does not tell their indexes. Therefore the trace is read
/// twice: with variants chosen by name, and then by index as in postcard. Both must choose the same ones.
pub(super) fn check<T: DeserializeOwned>(trace: &Trace) -> Result<(), Problem> {
    let mut replay = Replay {
        trace,
        position: 0,
        chosen_by_name: Vec::new(),
        next_by_index: None,
    };
    replay.read::<T>()?;
    if !replay.chosen_by_name.is_empty() {
        (replay.position, replay.next_by_index) = (0, Some(0));
        replay.read::<T>()?;
    }
    Ok(())
}

struct Replay<'de> {
    trace: &'de Trace,
    /// How many tokens were read.
    position: usize,
    /// For each variant in the trace, a hash of the identifier that `Deserialize` made of its name.
    chosen_by_name: Vec<u64>,
    /// In the second reading: the position in `chosen_by_name`.
    next_by_index: Option<usize>,
}

impl<'de> Replay<'de> {
    fn read<T: DeserializeOwned>(&mut self) -> Result<(), Problem> {
        let read = T::deserialize(&mut *self).and_then(|_| match self.peek() {
            None => Ok(()),
            Some(_) => Err(Reason::Unread),
        });
        read.map_err(|reason| self.trace.problem(self.position, reason))
    }

    fn peek(&self) -> Option<Token> {
        self.trace.tokens.get(self.position).copied()
    }

    /// Reads the next token, if `accept` makes something of it.
    fn take<R>(&mut self, accept: impl FnOnce(Token) -> Option<R>) -> Result<R, Reason> {
        let accepted = self.peek().and_then(accept).ok_or(Reason::Mismatch)?;
        self.position += 1;
        Ok(accepted)
    }

    fn expect(&mut self, expected: Token) -> Result<(), Reason> {
        self.take(|token| (token == expected).then_some(()))
    }

    fn scalar(&mut self, expected: Scalar) -> Result<&'de [u8], Reason> {
        let bytes = &self.trace.bytes;
        self.take(|token| match token {
            Token::Scalar(scalar, start, end) if scalar == expected => Some(&bytes[start..end]),
            _ => None,
        })
    }

    fn end(&mut self) -> Result<(), Reason> {
        // A field that is left over belongs to the problem's path.
        let token = self.take(Some)?;
        (token == Token::End).then_some(()).ok_or(Reason::Unread)
    }

    fn items<R>(
        &mut self,
        len: usize,
        names: &'static [&'static str],
        visit: impl FnOnce(Items<'_, 'de>) -> Result<R, Reason>,
    ) -> Result<R, Reason> {
        let value = visit(Items {
            replay: self,
            remaining: len,
            names,
        })?;
        self.end().map(|()| value)
    }
}

macro_rules! scalars {
    ($($method:ident $scalar:ident,)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Reason> {
            let mut postcard = postcard::Deserializer::from_bytes(self.scalar(Scalar::$scalar)?);
            postcard.$method(visitor).map_err(|_| Reason::Invalid)
        }
    )*};
}

impl<'de> Deserializer<'de> for &mut Replay<'de> {
    type Error = Reason;

    scalars! {
        deserialize_u8 U8, deserialize_u16 U16, deserialize_u32 U32, deserialize_u64 U64, deserialize_u128 U128,
        deserialize_i8 I8, deserialize_i16 I16, deserialize_i32 I32, deserialize_i64 I64, deserialize_i128 I128,
        deserialize_f32 F32, deserialize_f64 F64, deserialize_bool Bool, deserialize_char Char, deserialize_unit Unit,
        deserialize_str Str, deserialize_string Str, deserialize_bytes Bytes, deserialize_byte_buf Bytes,
    }

    serde::forward_to_deserialize_any! { identifier ignored_any }

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Reason> {
        Err(Reason::NeedsNames)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Reason> {
        if self.expect(Token::None).is_ok() {
            return visitor.visit_none();
        }
        self.expect(Token::Some)?;
        visitor.visit_some(self)
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Reason> {
        self.deserialize_unit(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Reason> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Reason> {
        let len = self.take(|token| match token {
            Token::Seq(len) => Some(len),
            _ => None,
        })?;
        self.items(len, &[], |items| visitor.visit_seq(items))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Reason> {
        let len = self.take(|token| match token {
            Token::Map(len) => Some(len),
            _ => None,
        })?;
        self.items(len, &[], |items| visitor.visit_map(items))
    }

    fn deserialize_tuple<V: Visitor<'de>>(
        self,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, Reason> {
        self.expect(Token::Tuple)?;
        self.items(len, &[], |items| visitor.visit_seq(items))
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, Reason> {
        self.deserialize_tuple(len, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Reason> {
        self.expect(Token::Struct)?;
        self.items(names.len(), names, |items| visitor.visit_seq(items))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Reason> {
        let (index, name) = self.take(|token| match token {
            Token::Variant(index, name) => Some((index, name)),
            _ => None,
        })?;
        // With `#[serde(other)]`, an unknown name would be no error.
        if !names.contains(&name) {
            return Err(Reason::UnknownVariant);
        }
        let value = visitor.visit_enum(Variant {
            replay: self,
            index,
            name,
        })?;
        self.end().map(|()| value)
    }
}

/// The elements, entries or fields of a value.
struct Items<'a, 'de> {
    replay: &'a mut Replay<'de>,
    remaining: usize,
    /// The fields that a struct may still read, in order and with their aliases.
    names: &'static [&'static str],
}

impl<'de> de::SeqAccess<'de> for Items<'_, 'de> {
    type Error = Reason;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Reason> {
        let Some(remaining) = self.remaining.checked_sub(1) else {
            return Ok(None);
        };
        self.remaining = remaining;
        if self.replay.expect(Token::End).is_ok() {
            return Err(Reason::Unwritten);
        }
        if let Some(Token::Field(name)) = self.replay.peek() {
            self.replay.position += 1;
            let at = self.names.iter().position(|known| *known == name);
            self.names = &self.names[at.ok_or(Reason::Unread)? + 1..];
        }
        seed.deserialize(&mut *self.replay).map(Some)
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.remaining)
    }
}

impl<'de> de::MapAccess<'de> for Items<'_, 'de> {
    type Error = Reason;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Reason> {
        de::SeqAccess::next_element_seed(self, seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Reason> {
        seed.deserialize(&mut *self.replay)
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.remaining)
    }
}

struct Variant<'a, 'de> {
    replay: &'a mut Replay<'de>,
    index: u32,
    name: &'static str,
}

impl<'a, 'de> de::EnumAccess<'de> for Variant<'a, 'de> {
    type Error = Reason;
    type Variant = &'a mut Replay<'de>;

    fn variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> Result<(S::Value, Self::Variant), Reason> {
        let Self {
            replay,
            index,
            name,
        } = self;
        // The derived identifier is an enum without `PartialEq`.
        let identify = |identifier: &S::Value| hash(discriminant(identifier));
        let Some(next) = &mut replay.next_by_index else {
            let identifier = seed
                .deserialize(name.into_deserializer())
                .map_err(|_: Reason| Reason::UnknownVariant)?;
            replay.chosen_by_name.push(identify(&identifier));
            return Ok((identifier, replay));
        };
        let identifier = seed
            .deserialize(index.into_deserializer())
            .map_err(|_: Reason| Reason::Renumbered)?;
        if replay.chosen_by_name.get(*next) != Some(&identify(&identifier)) {
            return Err(Reason::Renumbered);
        }
        *next += 1;
        Ok((identifier, replay))
    }
}

impl<'de> de::VariantAccess<'de> for &mut Replay<'de> {
    type Error = Reason;

    fn unit_variant(self) -> Result<(), Reason> {
        self.scalar(Scalar::Unit).map(drop)
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Reason> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Reason> {
        self.deserialize_tuple(len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Reason> {
        self.deserialize_struct("", names, visitor)
    }
}
