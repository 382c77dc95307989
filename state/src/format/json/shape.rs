//! What a value tells serde about itself. That is more than its JSON: `Some(NaN)` and `None` have different shapes. States need not
//! implement `PartialEq`, so they are compared by this.

use std::any::type_name;
use std::collections::{BTreeMap, BTreeSet};

use serde::ser::{self, Serialize, Serializer};
use xxhash_rust::xxh3::xxh3_64;

use super::problem::{Problem, Reason, Step};

/// The serializer that computes a [`Shape`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    /// Only the digest. Allocates nothing.
    Digest,
    /// With all children.
    Full,
}

/// What a JSON object stands for. The numbers differ between the variants of an untagged or internally tagged enum.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Layout {
    #[default]
    Other,
    Struct(u64),
    /// Also a struct with a flattened field.
    Map(u64),
}

#[derive(Default)]
pub(super) struct Shape {
    /// Does not depend on the order within maps and sequences: that of a hash table differs with each instance.
    pub(super) digest: u64,
    pub(super) layout: Layout,
    /// Nested and ordered as in the JSON of the same instance.
    pub(super) children: Vec<(Step, Shape)>,
}

/// Extends a digest. The seed of xxh3 would not do: it can cancel out against a short input.
pub(super) fn mix(digest: u64, bytes: impl AsRef<[u8]>) -> u64 {
    let both = u128::from(digest) << 64 | u128::from(xxh3_64(bytes.as_ref()));
    xxh3_64(&both.to_le_bytes())
}

impl Shape {
    fn leaf(kind: &str, bytes: impl AsRef<[u8]>) -> Result<Self, Problem> {
        Ok(Self {
            digest: mix(xxh3_64(kind.as_bytes()), bytes),
            ..Self::default()
        })
    }

    /// Inside something that leaves no trace in JSON.
    fn inside(mut self, name: &str) -> Self {
        self.digest = mix(self.digest, name);
        self
    }

    /// The path to the first difference between two full shapes.
    pub(super) fn difference(&self, other: &Self) -> Vec<Step> {
        for (one, other) in [(self, other), (other, self)] {
            let others: BTreeMap<_, _> = other
                .children
                .iter()
                .map(|(step, child)| (step, child))
                .collect();
            let digests: BTreeSet<_> = others.values().map(|child| child.digest).collect();
            for (step, child) in &one.children {
                match others.get(step) {
                    Some(other) if other.digest == child.digest => {}
                    _ if matches!(step, Step::Index(_)) && digests.contains(&child.digest) => {}
                    Some(other) => return [vec![step.clone()], child.difference(other)].concat(),
                    None => return vec![step.clone()],
                }
            }
        }
        Vec::new()
    }
}

/// A shape whose children are being added.
pub(super) struct Compound {
    mode: Mode,
    shape: Shape,
    len: usize,
    variant: Option<&'static str>,
    /// The digest of the current map key, and in a full shape its text.
    key: (u64, String),
}

impl Mode {
    fn begin(
        self,
        name: &str,
        layout: Layout,
        variant: Option<&'static str>,
    ) -> Result<Compound, Problem> {
        let shape = Shape {
            digest: xxh3_64(name.as_bytes()),
            layout,
            children: Vec::new(),
        };
        Ok(Compound {
            mode: self,
            shape,
            len: 0,
            variant,
            key: Default::default(),
        })
    }
}

impl Compound {
    /// Returns the child's digest. `label` is its field, key or position.
    fn add(
        &mut self,
        label: u64,
        step: &dyn Fn() -> Step,
        child: Result<Shape, Problem>,
    ) -> Result<u64, Problem> {
        let child = child.map_err(|problem| match self.variant {
            Some(variant) => problem
                .within(step())
                .within(Step::Field(variant.to_owned())),
            None => problem.within(step()),
        })?;
        let digest = mix(label, child.digest.to_le_bytes());
        self.shape.digest = self.shape.digest.wrapping_add(digest);
        self.len += 1;
        if self.mode == Mode::Full {
            self.shape.children.push((step(), child));
        }
        Ok(digest)
    }

    fn add_field(&mut self, name: &str, child: Result<Shape, Problem>) -> Result<u64, Problem> {
        self.add(
            xxh3_64(name.as_bytes()),
            &|| Step::Field(name.to_owned()),
            child,
        )
    }

    fn extend_layout(&mut self, bytes: &[u8]) {
        if let (Mode::Full, Layout::Struct(digest) | Layout::Map(digest)) =
            (self.mode, &mut self.shape.layout)
        {
            *digest = mix(*digest, bytes);
        }
    }

    fn finish(self) -> Result<Shape, Problem> {
        let Some(variant) = self.variant else {
            return Ok(self.shape);
        };
        let mut outer = self.mode.begin("variant", Layout::Struct(0), None)?;
        outer.add_field(variant, Ok(self.shape))?;
        Ok(outer.shape)
    }
}

/// Serde passes the tag of an enum as `str`, a type that no field can have.
fn is_tag<T: ?Sized>() -> bool {
    type_name::<T>() == type_name::<str>()
}

macro_rules! numbers {
    ($($method:ident $type:ty)*) => {$(
        fn $method(self, number: $type) -> Result<Shape, Problem> {
            Shape::leaf(stringify!($type), number.to_le_bytes())
        }
    )*};
}

impl Serializer for Mode {
    type Ok = Shape;
    type Error = Problem;
    type SerializeSeq = Compound;
    type SerializeTuple = Compound;
    type SerializeTupleStruct = Compound;
    type SerializeTupleVariant = Compound;
    type SerializeMap = Compound;
    type SerializeStruct = Compound;
    type SerializeStructVariant = Compound;

    numbers! {
        serialize_i8 i8 serialize_i16 i16 serialize_i32 i32 serialize_i64 i64 serialize_i128 i128 serialize_f32 f32
        serialize_u8 u8 serialize_u16 u16 serialize_u32 u32 serialize_u64 u64 serialize_u128 u128 serialize_f64 f64
    }

    fn serialize_bool(self, value: bool) -> Result<Shape, Problem> {
        Shape::leaf("bool", [u8::from(value)])
    }

    fn serialize_char(self, value: char) -> Result<Shape, Problem> {
        Shape::leaf("char", u32::from(value).to_le_bytes())
    }

    fn serialize_str(self, value: &str) -> Result<Shape, Problem> {
        Shape::leaf("str", value)
    }

    fn serialize_bytes(self, value: &[u8]) -> Result<Shape, Problem> {
        Shape::leaf("bytes", value)
    }

    fn serialize_none(self) -> Result<Shape, Problem> {
        Shape::leaf("none", "")
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<Shape, Problem> {
        self.serialize_newtype_struct("some", value)
    }

    fn serialize_unit(self) -> Result<Shape, Problem> {
        Shape::leaf("unit", "")
    }

    fn serialize_unit_struct(self, name: &'static str) -> Result<Shape, Problem> {
        Shape::leaf("unit", name)
    }

    fn serialize_unit_variant(
        self,
        name: &'static str,
        index: u32,
        _: &'static str,
    ) -> Result<Shape, Problem> {
        Shape::leaf(name, index.to_le_bytes())
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        value: &T,
    ) -> Result<Shape, Problem> {
        Ok(value.serialize(self)?.inside(name))
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<Shape, Problem> {
        let mut outer = self.begin(name, Layout::Struct(0), None)?;
        outer.add_field(variant, value.serialize(self))?;
        outer.finish()
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Compound, Problem> {
        self.begin("seq", Layout::Other, None)
    }

    fn serialize_tuple(self, _: usize) -> Result<Compound, Problem> {
        self.begin("tuple", Layout::Other, None)
    }

    fn serialize_tuple_struct(self, name: &'static str, _: usize) -> Result<Compound, Problem> {
        self.begin(name, Layout::Other, None)
    }

    fn serialize_tuple_variant(
        self,
        name: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Compound, Problem> {
        self.begin(name, Layout::Other, Some(variant))
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Compound, Problem> {
        self.begin("map", Layout::Map(0), None)
    }

    fn serialize_struct(self, name: &'static str, _: usize) -> Result<Compound, Problem> {
        self.begin(name, Layout::Struct(xxh3_64(name.as_bytes())), None)
    }

    fn serialize_struct_variant(
        self,
        name: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Compound, Problem> {
        self.begin(name, Layout::Struct(0), Some(variant))
    }
}

macro_rules! sequences {
    ($($trait:ident $method:ident is_ordered: $is_ordered:literal)*) => {$(
        impl ser::$trait for Compound {
            type Ok = Shape;
            type Error = Problem;

            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Problem> {
                let index = self.len;
                let label = if $is_ordered { index as u64 } else { 0 };
                self.add(label, &|| Step::Index(index), value.serialize(self.mode)).map(drop)
            }

            fn end(self) -> Result<Shape, Problem> {
                self.finish()
            }
        }
    )*};
}

sequences! {
    SerializeSeq serialize_element is_ordered: false
    SerializeTuple serialize_element is_ordered: true
    SerializeTupleStruct serialize_field is_ordered: true
    SerializeTupleVariant serialize_field is_ordered: true
}

macro_rules! structs {
    ($($trait:ident)*) => {$(
        impl ser::$trait for Compound {
            type Ok = Shape;
            type Error = Problem;

            fn serialize_field<T: Serialize + ?Sized>(&mut self, name: &'static str, value: &T) -> Result<(), Problem> {
                let digest = self.add_field(name, value.serialize(self.mode))?;
                self.extend_layout(name.as_bytes());
                if is_tag::<T>() {
                    self.extend_layout(&digest.to_le_bytes());
                }
                Ok(())
            }

            fn skip_field(&mut self, name: &'static str) -> Result<(), Problem> {
                self.extend_layout(name.as_bytes());
                Ok(())
            }

            fn end(self) -> Result<Shape, Problem> {
                self.finish()
            }
        }
    )*};
}

structs! { SerializeStruct SerializeStructVariant }

impl ser::SerializeMap for Compound {
    type Ok = Shape;
    type Error = Problem;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Problem> {
        self.key.0 = key.serialize(self.mode)?.digest;
        if self.mode == Mode::Full {
            let Ok(serde_json::Value::Object(map)) =
                serde_json::value::Serializer.collect_map([(key, ())])
            else {
                return Err(Reason::Key.into());
            };
            self.key.1 = map.keys().cloned().collect();
        }
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Problem> {
        let (label, key) = std::mem::take(&mut self.key);
        let digest = self.add(
            label,
            &|| Step::Key(key.clone()),
            value.serialize(self.mode),
        )?;
        if is_tag::<T>() {
            self.extend_layout(&digest.to_le_bytes());
        }
        Ok(())
    }

    fn end(self) -> Result<Shape, Problem> {
        self.finish()
    }
}
