//! JSON as a tree that, unlike `serde_json::Value`, keeps the digits of numbers and the order of fields.

use std::cell::Cell;
use std::{fmt, ptr};

use indexmap::IndexMap;
use serde::de::{Deserializer, Error, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::problem::{Problem, Step};
use super::shape::{Layout, Shape};

/// serde_json decodes nothing deeper, so the rest stays text.
const MAX_DEPTH: usize = 128;

pub(super) type Fields<'a> = IndexMap<String, Node<'a>>;

#[derive(Clone)]
pub(super) enum Body<'a> {
    Leaf,
    List(Vec<Node<'a>>),
    Object(Fields<'a>),
}

/// How a type has read a node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Usage {
    Typed,
    /// It took a copy, as `flatten`, `tag` and `untagged` do, and may or may not have used it.
    Buffered,
    Ignored,
}

#[derive(Clone)]
pub(super) struct Node<'a> {
    /// As it was parsed.
    pub(super) text: &'a str,
    pub(super) usage: Cell<Usage>,
    pub(super) layout: Layout,
    body: Body<'a>,
    is_edited: bool,
}

/// The step to a field of an object with this layout.
pub(super) fn step(layout: Layout, name: &str) -> Step {
    match layout {
        Layout::Struct(_) => Step::Field(name.to_owned()),
        Layout::Map(_) | Layout::Other => Step::Key(name.to_owned()),
    }
}

struct FieldsAtDepth(usize);

impl<'a> Visitor<'a> for FieldsAtDepth {
    type Value = Fields<'a>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut map: A) -> Result<Fields<'a>, A::Error> {
        let mut fields = Fields::default();
        while let Some((name, value)) = map.next_entry()? {
            fields.insert(name, Node::new(value, self.0));
        }
        Ok(fields)
    }
}

impl<'a> Node<'a> {
    pub(super) fn parse(json: &'a [u8]) -> Result<Self, Problem> {
        Ok(Self::new(
            serde_json::from_slice(json).map_err(Problem::custom)?,
            0,
        ))
    }

    fn new(raw: &'a RawValue, depth: usize) -> Self {
        let text = raw.get();
        let body = match text.as_bytes().first() {
            Some(b'{') if depth < MAX_DEPTH => raw
                .deserialize_map(FieldsAtDepth(depth + 1))
                .map(Body::Object),
            Some(b'[') if depth < MAX_DEPTH => {
                serde_json::from_str(text).map(|elements: Vec<_>| {
                    Body::List(
                        elements
                            .into_iter()
                            .map(|raw| Self::new(raw, depth + 1))
                            .collect(),
                    )
                })
            }
            _ => Ok(Body::Leaf),
        };
        Self {
            text,
            usage: Cell::new(Usage::Typed),
            layout: Layout::Other,
            // Fails for a name that is not Unicode, which a type can only ignore or keep as text.
            body: body.unwrap_or(Body::Leaf),
            is_edited: false,
        }
    }

    /// Copies the layouts from the full shape of the instance that was written as this JSON.
    pub(super) fn describe(&mut self, shape: &Shape) {
        self.layout = shape.layout;
        let describe = |(node, (_, shape)): (&mut Self, &(Step, Shape))| node.describe(shape);
        match &mut self.body {
            Body::Leaf => {}
            Body::List(elements) => elements.iter_mut().zip(&shape.children).for_each(describe),
            Body::Object(fields) => fields.values_mut().zip(&shape.children).for_each(describe),
        }
    }

    pub(super) fn body(&self) -> &Body<'a> {
        &self.body
    }

    pub(super) fn body_mut(&mut self) -> &mut Body<'a> {
        self.is_edited = true;
        &mut self.body
    }

    /// The fields of the object at `path`, which must lead through objects only.
    pub(super) fn fields_at(&self, path: &[Step]) -> Option<&Fields<'a>> {
        match (&self.body, path) {
            (Body::Object(fields), []) => Some(fields),
            (Body::Object(fields), [Step::Field(name) | Step::Key(name), rest @ ..]) => {
                fields.get(name)?.fields_at(rest)
            }
            _ => None,
        }
    }

    pub(super) fn fields_at_mut(&mut self, path: &[Step]) -> Option<&mut Fields<'a>> {
        match (self.body_mut(), path) {
            (Body::Object(fields), []) => Some(fields),
            (Body::Object(fields), [Step::Field(name) | Step::Key(name), rest @ ..]) => {
                fields.get_mut(name)?.fields_at_mut(rest)
            }
            _ => None,
        }
    }

    pub(super) fn is_ignored(&self) -> bool {
        self.usage.get() == Usage::Ignored
    }

    /// The path to the first field that is ignored, at any depth.
    pub(super) fn find_ignored(&self) -> Option<Vec<Step>> {
        self.find_ignored_if(|_| true)
    }

    /// The same among the fields that `counts` accepts.
    pub(super) fn find_ignored_if(&self, counts: fn(&Self) -> bool) -> Option<Vec<Step>> {
        let (rest, first) = match &self.body {
            _ if self.is_ignored() => return counts(self).then(Vec::new),
            Body::Leaf => None,
            Body::List(elements) => (0..).zip(elements).find_map(|(index, node)| {
                Some((node.find_ignored_if(counts)?, Step::Index(index)))
            }),
            Body::Object(fields) => fields.iter().find_map(|(name, node)| {
                Some((node.find_ignored_if(counts)?, step(self.layout, name)))
            }),
        }?;
        Some([vec![first], rest].concat())
    }

    /// Writes the tree, optionally with another text in place of one of its nodes.
    pub(super) fn to_json(&self, replacement: Option<(&Self, &str)>) -> Vec<u8> {
        let mut json = Vec::with_capacity(self.text.len());
        self.write(replacement, &mut json);
        json
    }

    fn write(&self, replacement: Option<(&Self, &str)>, json: &mut Vec<u8>) {
        match (&self.body, replacement) {
            (_, Some((node, text))) if ptr::eq(node, self) => json.extend(text.as_bytes()),
            // A `RawValue` in a state keeps its white space.
            (_, None) if !self.is_edited => json.extend(self.text.as_bytes()),
            (Body::Leaf, _) => json.extend(self.text.as_bytes()),
            (Body::List(elements), _) => {
                json.push(b'[');
                for (index, element) in elements.iter().enumerate() {
                    json.extend((index > 0).then_some(b','));
                    element.write(replacement, json);
                }
                json.push(b']');
            }
            (Body::Object(fields), _) => {
                json.push(b'{');
                for (index, (name, value)) in fields.iter().enumerate() {
                    json.extend((index > 0).then_some(b','));
                    serde_json::to_writer(&mut *json, name).expect("a vector takes any string");
                    json.push(b':');
                    value.write(replacement, json);
                }
                json.push(b'}');
            }
        }
    }
}
