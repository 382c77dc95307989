//! A serializer that writes postcard, and reports the tokens and shapes of the value to an observer.

use std::fmt::Display;

use postcard::ser_flavors::Flavor;
use serde::ser::{self, Serialize, Serializer};

use super::problem::Reason;
use super::shape::Shape;
use super::token::{Observer, Scalar, Token};

/// A collection of empty elements may have any length.
const MAX_RESERVED_BYTES: usize = 1 << 20;

pub(super) struct Encoder<O> {
    pub(super) bytes: Vec<u8>,
    pub(super) observer: O,
}

struct Append<'a>(&'a mut Vec<u8>);

impl Flavor for Append<'_> {
    type Output = ();

    #[inline]
    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.0.push(byte);
        Ok(())
    }

    #[inline(always)]
    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        // Most numbers and lengths are too short to be worth a call of `memcpy`.
        match *bytes {
            [a] => self.0.push(a),
            [a, b] => self.0.extend_from_slice(&[a, b]),
            [a, b, c] => self.0.extend_from_slice(&[a, b, c]),
            _ => self.0.extend_from_slice(bytes),
        }
        Ok(())
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}

type Postcard<'a> = postcard::Serializer<Append<'a>>;
/// The error is boxed so that this fits into two registers.
type Written<T = Shape> = Result<T, Box<Reason>>;

impl<O: Observer> Encoder<O> {
    #[inline]
    pub(super) fn encode<T: Serialize + 'static>(&mut self, value: &T) -> Written<()> {
        let shape = value.serialize(self.at(Shape::of::<T>()))?;
        self.observer.part(shape);
        Ok(())
    }

    #[inline]
    fn at(&mut self, shape: Shape) -> Writer<'_, O> {
        Writer {
            encoder: self,
            shape,
        }
    }

    #[inline]
    fn end_variant(&mut self, shape: Shape) {
        self.observer.token(Token::End);
        self.observer.part(shape);
    }
}

/// Writes one value, and returns the shape of its part after it. Shapes are passed by value so that they stay in registers.
struct Writer<'a, O> {
    encoder: &'a mut Encoder<O>,
    /// Of the current part, as far as it is written.
    shape: Shape,
}

impl<'a, O: Observer> Writer<'a, O> {
    #[inline]
    fn write(
        &mut self,
        write: impl FnOnce(&mut Postcard<'_>) -> postcard::Result<()>,
    ) -> Written<()> {
        let output = Append(&mut self.encoder.bytes);
        write(&mut Postcard { output }).map_err(ser::Error::custom)
    }

    #[inline]
    fn token(&mut self, token: Token) -> Shape {
        self.encoder.observer.token(token);
        self.shape = self.shape.then(token);
        self.shape
    }

    #[inline]
    fn scalar(
        mut self,
        scalar: Scalar,
        write: impl FnOnce(&mut Postcard<'_>) -> postcard::Result<()>,
    ) -> Written {
        let start = self.encoder.bytes.len();
        self.write(write)?;
        Ok(self.token(Token::Scalar(scalar, start, self.encoder.bytes.len())))
    }

    #[inline]
    fn begin(mut self, token: Token, variant_of: Option<Shape>) -> Compound<'a, O> {
        let start = self.token(token);
        Compound {
            writer: self,
            start,
            previous: Shape::default(),
            variant_of,
        }
    }

    #[inline]
    fn begin_collection(
        mut self,
        len: Option<usize>,
        token: fn(usize) -> Token,
    ) -> Written<Compound<'a, O>> {
        let Some(len) = len else {
            return Err(Reason::UnknownLength.into());
        };
        self.write(|postcard| len.serialize(postcard))?;
        // Most elements take at least a byte.
        self.encoder.bytes.reserve(len.min(MAX_RESERVED_BYTES));
        Ok(self.begin(token(len), None))
    }

    /// Returns the shape of the enclosing part, which records only that an enum is here.
    #[inline]
    fn begin_variant(&mut self, index: u32, name: &'static str) -> Written {
        self.write(|postcard| postcard.serialize_u32(index))?;
        let outer = self.shape.then(Token::Variant(0, ""));
        self.token(Token::Variant(index, name));
        Ok(outer)
    }
}

macro_rules! scalars {
    ($($method:ident $type:ty => $scalar:ident,)*) => {$(
        #[inline]
        fn $method(self, value: $type) -> Written {
            self.scalar(Scalar::$scalar, |postcard| postcard.$method(value))
        }
    )*};
}

impl<'a, O: Observer> Serializer for Writer<'a, O> {
    type Ok = Shape;
    type Error = Box<Reason>;
    type SerializeSeq = Compound<'a, O>;
    type SerializeTuple = Compound<'a, O>;
    type SerializeTupleStruct = Compound<'a, O>;
    type SerializeTupleVariant = Compound<'a, O>;
    type SerializeMap = Compound<'a, O>;
    type SerializeStruct = Compound<'a, O>;
    type SerializeStructVariant = Compound<'a, O>;

    scalars! {
        serialize_u8 u8 => U8, serialize_u16 u16 => U16, serialize_u32 u32 => U32, serialize_u64 u64 => U64,
        serialize_i8 i8 => I8, serialize_i16 i16 => I16, serialize_i32 i32 => I32, serialize_i64 i64 => I64,
        serialize_u128 u128 => U128, serialize_i128 i128 => I128, serialize_f32 f32 => F32, serialize_f64 f64 => F64,
        serialize_bool bool => Bool, serialize_char char => Char, serialize_str &str => Str, serialize_bytes &[u8] => Bytes,
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    fn collect_str<T: Display + ?Sized>(self, value: &T) -> Written {
        self.scalar(Scalar::Str, |postcard| postcard.collect_str(value))
    }

    #[inline]
    fn serialize_none(mut self) -> Written {
        self.write(|postcard| postcard.serialize_none())?;
        Ok(self.token(Token::None))
    }

    #[inline]
    fn serialize_some<T: Serialize + ?Sized>(mut self, value: &T) -> Written {
        self.write(|postcard| postcard.serialize_some(&()))?;
        let outer = self.token(Token::Some);
        let inner = value.serialize(self.encoder.at(outer.inside_option()))?;
        self.encoder.observer.part(inner);
        Ok(outer)
    }

    #[inline]
    fn serialize_unit(self) -> Written {
        self.scalar(Scalar::Unit, |_| Ok(()))
    }

    #[inline]
    fn serialize_unit_struct(self, _: &'static str) -> Written {
        self.serialize_unit()
    }

    #[inline]
    fn serialize_unit_variant(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
    ) -> Written {
        self.serialize_newtype_variant(name, index, variant, &())
    }

    #[inline]
    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        value: &T,
    ) -> Written {
        value.serialize(self)
    }

    #[inline]
    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        mut self,
        _: &'static str,
        index: u32,
        variant: &'static str,
        value: &T,
    ) -> Written {
        let outer = self.begin_variant(index, variant)?;
        let inner = value.serialize(self.encoder.at(self.shape))?;
        self.encoder.end_variant(inner);
        Ok(outer)
    }

    #[inline]
    fn serialize_seq(self, len: Option<usize>) -> Written<Compound<'a, O>> {
        self.begin_collection(len, Token::Seq)
    }

    #[inline]
    fn serialize_map(self, len: Option<usize>) -> Written<Compound<'a, O>> {
        self.begin_collection(len, Token::Map)
    }

    #[inline]
    fn serialize_tuple(self, _: usize) -> Written<Compound<'a, O>> {
        Ok(self.begin(Token::Tuple, None))
    }

    #[inline]
    fn serialize_tuple_struct(self, _: &'static str, len: usize) -> Written<Compound<'a, O>> {
        self.serialize_tuple(len)
    }

    #[inline]
    fn serialize_struct(self, _: &'static str, _: usize) -> Written<Compound<'a, O>> {
        Ok(self.begin(Token::Struct, None))
    }

    #[inline]
    fn serialize_tuple_variant(
        mut self,
        _: &'static str,
        index: u32,
        variant: &'static str,
        _: usize,
    ) -> Written<Compound<'a, O>> {
        let outer = self.begin_variant(index, variant)?;
        Ok(self.begin(Token::Tuple, Some(outer)))
    }

    #[inline]
    fn serialize_struct_variant(
        mut self,
        _: &'static str,
        index: u32,
        variant: &'static str,
        _: usize,
    ) -> Written<Compound<'a, O>> {
        let outer = self.begin_variant(index, variant)?;
        Ok(self.begin(Token::Struct, Some(outer)))
    }
}

/// A collection, tuple or struct that is being written.
struct Compound<'a, O> {
    writer: Writer<'a, O>,
    /// The shape with which each element of a collection starts.
    start: Shape,
    /// The shape of the last element. The next one usually has the same, which is not reported again.
    previous: Shape,
    /// If this is the content of a variant: the shape of the enclosing part.
    variant_of: Option<Shape>,
}

impl<O: Observer> Compound<'_, O> {
    #[inline]
    fn add<T: Serialize + ?Sized>(&mut self, value: &T) -> Written<()> {
        self.writer.shape = value.serialize(self.writer.encoder.at(self.writer.shape))?;
        Ok(())
    }

    /// Adds the value that ends an element of a collection.
    #[inline]
    fn add_last_of_part<T: Serialize + ?Sized>(&mut self, value: &T) -> Written<()> {
        self.add(value)?;
        let shape = std::mem::replace(&mut self.writer.shape, self.start);
        if shape != self.previous {
            self.writer.encoder.observer.part(shape);
            self.previous = shape;
        }
        Ok(())
    }

    #[inline]
    fn finish(mut self) -> Written {
        let shape = self.writer.token(Token::End);
        if self.variant_of.is_some() {
            self.writer.encoder.end_variant(shape);
        }
        Ok(self.variant_of.unwrap_or(shape))
    }
}

impl<O: Observer> ser::SerializeMap for Compound<'_, O> {
    type Ok = Shape;
    type Error = Box<Reason>;

    #[inline]
    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Written<()> {
        self.add(key)
    }

    #[inline]
    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Written<()> {
        self.add_last_of_part(value)
    }

    #[inline]
    fn end(self) -> Written {
        self.finish()
    }
}

macro_rules! sequences {
    ($($trait:ident $method:ident $add:ident,)*) => {$(
        impl<O: Observer> ser::$trait for Compound<'_, O> {
            type Ok = Shape;
            type Error = Box<Reason>;

            #[inline]
            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Written<()> {
                self.$add(value)
            }

            #[inline]
            fn end(self) -> Written {
                self.finish()
            }
        }
    )*};
}

sequences! {
    SerializeSeq serialize_element add_last_of_part,
    SerializeTuple serialize_element add,
    SerializeTupleStruct serialize_field add,
    SerializeTupleVariant serialize_field add,
}

macro_rules! structs {
    ($($trait:ident)*) => {$(
        impl<O: Observer> ser::$trait for Compound<'_, O> {
            type Ok = Shape;
            type Error = Box<Reason>;

            #[inline]
            fn serialize_field<T: Serialize + ?Sized>(&mut self, name: &'static str, value: &T) -> Written<()> {
                self.writer.token(Token::Field(name));
                self.add(value)
            }

            fn skip_field(&mut self, name: &'static str) -> Written<()> {
                self.writer.token(Token::Field(name));
                Err(Reason::Omitted.into())
            }

            #[inline]
            fn end(self) -> Written {
                self.finish()
            }
        }
    )*};
}

structs! { SerializeStruct SerializeStructVariant }
