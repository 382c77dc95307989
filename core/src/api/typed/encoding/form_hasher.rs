//! A serializer that hashes a value's [`Form`](super::Form). Releases compare these hashes, so the formula must never change.
//!
//! Unlike a `Shape`, the hash does not depend on the build. Everything is inlined, so that the compiler hashes the names.

use std::fmt::{self, Display};

use serde::ser::{self, Serialize, Serializer};

/// Types that postcard writes alike share a class, so that an integer may become wider.
#[derive(Clone, Copy)]
enum Class {
    Unit = 1,
    Bool,
    U8,
    I8,
    Unsigned,
    Signed,
    F32,
    F64,
    Text,
    Bytes,
    None,
    Some,
    Variant,
    Seq,
    Map,
    Fields,
}

type Hashed<T = u64> = Result<T, fmt::Error>;

#[inline(always)]
fn mix(hash: u64, word: u64) -> u64 {
    let mixed = (hash.rotate_left(23) ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    mixed ^ (mixed >> 29)
}

/// FNV-1a.
#[inline(always)]
fn hash_name(name: &str) -> u64 {
    name.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

/// The index counts too. Otherwise a list with each of two swapped variants would keep its sum.
#[inline(always)]
fn hash_variant(index: u32, name: &str) -> u64 {
    mix(mix(Class::Variant as u64, index.into()), hash_name(name))
}

pub(super) struct FormHasher;

macro_rules! scalars {
    ($($method:ident $type:ty => $class:ident,)*) => {$(
        #[inline]
        fn $method(self, _: $type) -> Hashed {
            Ok(Class::$class as u64)
        }
    )*};
}

impl Serializer for FormHasher {
    type Ok = u64;
    type Error = fmt::Error;
    type SerializeSeq = Collection;
    type SerializeMap = Collection;
    type SerializeTuple = Fields;
    type SerializeTupleStruct = Fields;
    type SerializeTupleVariant = Fields;
    type SerializeStruct = Fields;
    type SerializeStructVariant = Fields;

    scalars! {
        serialize_u8 u8 => U8, serialize_u16 u16 => Unsigned, serialize_u32 u32 => Unsigned, serialize_u64 u64 => Unsigned,
        serialize_i8 i8 => I8, serialize_i16 i16 => Signed, serialize_i32 i32 => Signed, serialize_i64 i64 => Signed,
        serialize_u128 u128 => Unsigned, serialize_i128 i128 => Signed, serialize_f32 f32 => F32, serialize_f64 f64 => F64,
        serialize_bool bool => Bool, serialize_char char => Text, serialize_str &str => Text, serialize_bytes &[u8] => Bytes,
        serialize_unit_struct &'static str => Unit,
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    #[inline]
    fn collect_str<T: Display + ?Sized>(self, _: &T) -> Hashed {
        Ok(Class::Text as u64)
    }

    #[inline]
    fn serialize_unit(self) -> Hashed {
        Ok(Class::Unit as u64)
    }

    #[inline]
    fn serialize_none(self) -> Hashed {
        Ok(Class::None as u64)
    }

    #[inline]
    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Hashed {
        Ok(mix(Class::Some as u64, value.serialize(self)?))
    }

    #[inline]
    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &'static str, value: &T) -> Hashed {
        value.serialize(self)
    }

    #[inline]
    fn serialize_unit_variant(self, _: &'static str, index: u32, name: &'static str) -> Hashed {
        Ok(hash_variant(index, name))
    }

    #[inline]
    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        index: u32,
        name: &'static str,
        value: &T,
    ) -> Hashed {
        Ok(mix(hash_variant(index, name), value.serialize(self)?))
    }

    #[inline]
    fn serialize_seq(self, _: Option<usize>) -> Hashed<Collection> {
        Ok(Collection::new(Class::Seq))
    }

    #[inline]
    fn serialize_map(self, _: Option<usize>) -> Hashed<Collection> {
        Ok(Collection::new(Class::Map))
    }

    #[inline]
    fn serialize_tuple(self, _: usize) -> Hashed<Fields> {
        Ok(Fields(Class::Fields as u64))
    }

    #[inline]
    fn serialize_tuple_struct(self, _: &'static str, len: usize) -> Hashed<Fields> {
        self.serialize_tuple(len)
    }

    #[inline]
    fn serialize_struct(self, _: &'static str, len: usize) -> Hashed<Fields> {
        self.serialize_tuple(len)
    }

    #[inline]
    fn serialize_tuple_variant(
        self,
        _: &'static str,
        index: u32,
        name: &'static str,
        _: usize,
    ) -> Hashed<Fields> {
        Ok(Fields(hash_variant(index, name)))
    }

    #[inline]
    fn serialize_struct_variant(
        self,
        _: &'static str,
        index: u32,
        name: &'static str,
        _: usize,
    ) -> Hashed<Fields> {
        Ok(Fields(hash_variant(index, name)))
    }
}

/// Adds up its elements, because their order differs between two instances of a hash table.
pub(super) struct Collection {
    class: Class,
    /// Of the entry that is being written. Always 0 in a sequence.
    key: u64,
    sum: u64,
}

impl Collection {
    #[inline]
    fn new(class: Class) -> Self {
        Self {
            class,
            key: 0,
            sum: 0,
        }
    }
}

impl ser::SerializeSeq for Collection {
    type Ok = u64;
    type Error = fmt::Error;

    #[inline]
    fn serialize_element<T: Serialize + ?Sized>(&mut self, value: &T) -> Hashed<()> {
        let element = mix(self.key, value.serialize(FormHasher)?);
        self.sum = self.sum.wrapping_add(element);
        Ok(())
    }

    #[inline]
    fn end(self) -> Hashed {
        Ok(mix(self.class as u64, self.sum))
    }
}

impl ser::SerializeMap for Collection {
    type Ok = u64;
    type Error = fmt::Error;

    #[inline]
    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Hashed<()> {
        self.key = key.serialize(FormHasher)?;
        Ok(())
    }

    #[inline]
    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Hashed<()> {
        ser::SerializeSeq::serialize_element(self, value)
    }

    #[inline]
    fn end(self) -> Hashed {
        ser::SerializeSeq::end(self)
    }
}

/// The hash of a tuple or struct so far.
pub(super) struct Fields(u64);

macro_rules! fields {
    ($($trait:ident $method:ident $($name:ident)?,)*) => {$(
        impl ser::$trait for Fields {
            type Ok = u64;
            type Error = fmt::Error;

            #[inline]
            fn $method<T: Serialize + ?Sized>(&mut self, $($name: &'static str,)? value: &T) -> Hashed<()> {
                $(self.0 = mix(self.0, hash_name($name));)?
                self.0 = mix(self.0, value.serialize(FormHasher)?);
                Ok(())
            }

            #[inline]
            fn end(self) -> Hashed {
                Ok(self.0)
            }
        }
    )*};
}

fields! {
    SerializeTuple serialize_element,
    SerializeTupleStruct serialize_field,
    SerializeTupleVariant serialize_field,
    SerializeStruct serialize_field name,
    SerializeStructVariant serialize_field name,
}
