//! Lets a type read a tree, to learn which fields it misses, which it ignores, and where it fails.
//!
//! `serde_path_to_error` and `serde_ignored` do not suffice: they name a missing field only in the text of a message, and cannot tell
//! what serde has buffered. Leaves and map keys are left to serde_json, which also decodes every value that a handler gets.

use std::fmt;

use serde::de::value::StrDeserializer;
use serde::de::{
    DeserializeSeed, Deserializer, EnumAccess, Error, MapAccess, SeqAccess, VariantAccess, Visitor,
};
use serde_json::de::SliceRead;
use serde_json::{Map, Value};

use super::problem::{Problem, Reason, Step};
use super::tree::{Body, Node, Usage};

type Names = &'static [&'static str];

impl<'a> Node<'a> {
    fn as_text(&self) -> serde_json::Deserializer<SliceRead<'a>> {
        serde_json::Deserializer::from_slice(self.text.as_bytes())
    }

    fn visit<V: Visitor<'a>>(&'a self, names: Names, visitor: V) -> Result<V::Value, Problem> {
        match self.body() {
            Body::Leaf => self
                .as_text()
                .deserialize_any(visitor)
                .map_err(Problem::custom),
            Body::List(elements) => {
                let mut elements = Elements(elements.iter().enumerate());
                let value = visitor.visit_seq(&mut elements)?;
                elements
                    .0
                    .next()
                    .map_or(Ok(value), |_| Err(Problem::custom("too many elements")))
            }
            Body::Object(fields) => visitor.visit_map(Entries {
                rest: fields.iter(),
                current: None,
                names,
            }),
        }
    }
}

macro_rules! leaves {
    ($($method:ident)*) => {$(
        fn $method<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Problem> {
            let mut text = self.as_text();
            let value = text.$method(visitor).map_err(Problem::custom)?;
            // Reading a 128-bit integer stops before a fraction.
            text.end().map(|()| value).map_err(Problem::custom)
        }
    )*};
}

macro_rules! containers {
    ($($method:ident($($argument:ty),*))*) => {$(
        fn $method<V: Visitor<'a>>(self, $(_: $argument,)* visitor: V) -> Result<V::Value, Problem> {
            self.visit(&[], visitor)
        }
    )*};
}

impl<'a> Deserializer<'a> for &'a Node<'a> {
    type Error = Problem;

    leaves! {
        deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128 deserialize_f32
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128 deserialize_f64
        deserialize_bool deserialize_char deserialize_str deserialize_string deserialize_bytes deserialize_byte_buf
        deserialize_unit deserialize_identifier
    }

    containers! {
        deserialize_seq() deserialize_map() deserialize_tuple(usize)
        deserialize_unit_struct(&'static str) deserialize_tuple_struct(&'static str, usize)
    }

    fn deserialize_any<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Problem> {
        self.usage.set(Usage::Buffered);
        self.visit(&[], visitor)
    }

    fn deserialize_ignored_any<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Problem> {
        self.usage.set(Usage::Ignored);
        visitor.visit_unit()
    }

    fn deserialize_option<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Problem> {
        match self.text {
            "null" => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'a>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Problem> {
        // That is how `RawValue` asks for the text.
        match name.starts_with("$serde_json") {
            true => self
                .as_text()
                .deserialize_newtype_struct(name, visitor)
                .map_err(Problem::custom),
            false => visitor.visit_newtype_struct(self),
        }
    }

    fn deserialize_struct<V: Visitor<'a>>(
        self,
        _: &'static str,
        names: Names,
        visitor: V,
    ) -> Result<V::Value, Problem> {
        self.visit(names, visitor)
    }

    fn deserialize_enum<V: Visitor<'a>>(
        self,
        name: &'static str,
        names: Names,
        visitor: V,
    ) -> Result<V::Value, Problem> {
        let only = self.fields_at(&[]).filter(|fields| fields.len() == 1);
        match only.and_then(|fields| fields.first()) {
            Some((variant, value)) => visitor
                .visit_enum(Variant(variant, value))
                .map_err(|problem| problem.within(step(variant, names))),
            None => self
                .as_text()
                .deserialize_enum(name, names, visitor)
                .map_err(Problem::custom),
        }
    }
}

fn step(name: &str, names: Names) -> Step {
    match names.contains(&name) {
        true => Step::Field(name.to_owned()),
        false => Step::Key(name.to_owned()),
    }
}

struct Elements<'a>(std::iter::Enumerate<std::slice::Iter<'a, Node<'a>>>);

impl<'a> SeqAccess<'a> for Elements<'a> {
    type Error = Problem;

    fn next_element_seed<S: DeserializeSeed<'a>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Problem> {
        let read = |(index, node): (usize, &'a Node<'a>)| {
            seed.deserialize(node)
                .map_err(|problem| problem.within(Step::Index(index)))
        };
        self.0.next().map(read).transpose()
    }
}

struct Entries<'a> {
    rest: indexmap::map::Iter<'a, String, Node<'a>>,
    current: Option<(&'a String, &'a Node<'a>)>,
    /// Empty for a map.
    names: Names,
}

impl<'a> MapAccess<'a> for Entries<'a> {
    type Error = Problem;

    fn next_key_seed<S: DeserializeSeed<'a>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Problem> {
        self.current = self.rest.next();
        let Some((name, _)) = self.current else {
            return Ok(None);
        };
        let key = match self.names {
            // serde_json converts a key to a number only as part of a map.
            [] => Map::from_iter([(name.clone(), Value::Null)])
                .deserialize_map(FirstKey(seed))
                .map_err(Problem::custom),
            _ => seed.deserialize(StrDeserializer::new(name)).map(Some),
        };
        key.map_err(|problem| problem.within(step(name, self.names)))
    }

    fn next_value_seed<S: DeserializeSeed<'a>>(&mut self, seed: S) -> Result<S::Value, Problem> {
        let (name, value) = self.current.ok_or(Reason::Mismatch)?;
        seed.deserialize(value)
            .map_err(|problem| problem.within(step(name, self.names)))
    }
}

struct FirstKey<S>(S);

impl<'a, S: DeserializeSeed<'a>> Visitor<'a> for FirstKey<S> {
    type Value = Option<S::Value>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        map.next_key_seed(self.0)
    }
}

struct Variant<'a>(&'a str, &'a Node<'a>);

impl<'a> EnumAccess<'a> for Variant<'a> {
    type Error = Problem;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'a>>(self, seed: S) -> Result<(S::Value, Self), Problem> {
        Ok((
            seed.deserialize(StrDeserializer::<Problem>::new(self.0))?,
            self,
        ))
    }
}

impl<'a> VariantAccess<'a> for Variant<'a> {
    type Error = Problem;

    fn unit_variant(self) -> Result<(), Problem> {
        self.newtype_variant()
    }

    fn newtype_variant_seed<S: DeserializeSeed<'a>>(self, seed: S) -> Result<S::Value, Problem> {
        seed.deserialize(self.1)
    }

    fn tuple_variant<V: Visitor<'a>>(self, _: usize, visitor: V) -> Result<V::Value, Problem> {
        self.1.visit(&[], visitor)
    }

    fn struct_variant<V: Visitor<'a>>(self, names: Names, visitor: V) -> Result<V::Value, Problem> {
        self.1.visit(names, visitor)
    }
}
