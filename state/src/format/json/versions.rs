//! Converts JSON between the versions of a type.

use std::borrow::Cow;

use serde::de::{self, DeserializeOwned};
use serde::{Serialize, Serializer, ser};
use serde_json::value::RawValue;
use serde_json::{Number, Value, json};

use super::tree::{Body, Node};
use super::{Problem, Reason, check_equal, to_json};
use crate::format::record::{BYTES_VERSION, State};
use crate::mutants::{Mutant, mutated};

/// The only field of an object that stands for JSON which a `Value` cannot hold. Its value is that JSON as a string.
const RAW_FIELD: &str = "$json";

type Converted = Result<Value, Box<dyn std::error::Error + Send + Sync>>;
/// Gets an older version and its JSON, and returns the current JSON.
pub(crate) type Migrate<'a> = dyn Fn(u32, Value) -> Converted + Send + Sync + 'a;
/// Gets the current JSON, and returns that of the version before.
pub(crate) type Revert = dyn Fn(Value) -> Converted + Send + Sync;
/// Decodes JSON of the current version.
pub(crate) type Decode<T> = fn(&[u8]) -> Result<T, Problem>;

/// The versions in which a program reads and writes a type.
#[derive(Clone, Copy)]
pub(crate) struct Versions<'a> {
    pub(crate) current: u32,
    pub(crate) migrate: Option<&'a Migrate<'a>>,
    pub(crate) revert: Option<&'a Revert>,
}

impl Versions<'_> {
    /// For a type that has no other version.
    pub(crate) const fn only(current: u32) -> Self {
        Self {
            current,
            migrate: None,
            revert: None,
        }
    }

    /// Returns stored JSON in the current version.
    pub(crate) fn upgrade(self, version: u32, json: &[u8]) -> Result<Cow<'_, [u8]>, Problem> {
        match self.migrate {
            _ if version == BYTES_VERSION => Err(Reason::Bytes.into()),
            _ if version == self.current => Ok(json.into()),
            Some(migrate) if version < self.current => {
                convert(json, |old| migrate(version, old), Reason::Migration).map(Cow::from)
            }
            _ => Err(Reason::Newer(self.current).into()),
        }
    }

    /// Chooses the version in which a value is stored, and converts its `json` to that (rule J6). `stored` is what it replaces.
    pub(crate) fn store<T: Serialize + DeserializeOwned>(
        self,
        value: &T,
        json: Vec<u8>,
        stored: Option<&State>,
        decode: Decode<T>,
    ) -> Result<State, Problem> {
        let is_current = stored.is_some_and(|stored| stored.version == self.current);
        let revert = self.revert.filter(|_| !mutated(Mutant::NeverReverts));
        let (version, json) = match revert.filter(|_| !is_current) {
            None => (self.current, json),
            Some(revert) => {
                let (version, json) = (self.current - 1, convert(&json, revert, Reason::Revert)?);
                let reread = self.upgrade(version, &json).and_then(|json| decode(&json));
                reread
                    .and_then(|reread| check_equal(value, &reread))
                    .map_err(|problem| problem.because(Reason::LostByRevert))?;
                (version, json)
            }
        };
        // Without the spare capacity, which the memory budget would not see.
        let data = json.into_boxed_slice().into();
        Ok(State { version, data })
    }
}

/// Passes JSON through a function of the program. If that fails, so does this, for the `reason`.
fn convert(
    json: &[u8],
    function: impl FnOnce(Value) -> Converted,
    reason: Reason,
) -> Result<Vec<u8>, Problem> {
    let converted = function(to_value(&Node::parse(json)?)?);
    let converted = converted.map_err(|error| Problem::from(reason).caused_by(error))?;
    to_json(&Unwrapped(&converted))
}

fn to_value(node: &Node<'_>) -> Result<Value, Problem> {
    match node.body() {
        Body::Leaf if would_be_rounded(node.text) => Ok(json!({RAW_FIELD: node.text})),
        Body::Leaf => node.text.parse().map_err(de::Error::custom),
        Body::List(elements) => elements.iter().map(to_value).collect(),
        // Stored data that looks like a wrapper is wrapped too, so that it comes back as it was.
        Body::Object(fields) if fields.len() == 1 && fields.contains_key(RAW_FIELD) => {
            Ok(json!({RAW_FIELD: node.text}))
        }
        Body::Object(fields) => fields
            .iter()
            .map(|(name, node)| Ok((name.clone(), to_value(node)?)))
            .collect(),
    }
}

/// Whether the text is a number that a `Value` would write with other digits, or an integer that it would write as a float.
fn would_be_rounded(text: &str) -> bool {
    let digits = |text: &str| {
        let mantissa = text.split(['e', 'E']).next().unwrap_or_default();
        mantissa
            .replace(['-', '.'], "")
            .trim_matches('0')
            .to_owned()
    };
    if !text.starts_with(|first: char| first == '-' || first.is_ascii_digit()) {
        return false;
    }
    match text.parse::<Number>() {
        Ok(number) if !number.is_f64() => false,
        Ok(number) if text.contains(['.', 'e', 'E']) => digits(&number.to_string()) != digits(text),
        _ => true,
    }
}

/// Writes a value with the JSON of each [`RAW_FIELD`] in the place of its object.
struct Unwrapped<'a>(&'a Value);

impl Serialize for Unwrapped<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Value::Array(elements) => serializer.collect_seq(elements.iter().map(Unwrapped)),
            Value::Object(fields) => match fields.get(RAW_FIELD) {
                Some(Value::String(json)) if fields.len() == 1 => {
                    let raw: &RawValue = serde_json::from_str(json).map_err(ser::Error::custom)?;
                    raw.serialize(serializer)
                }
                _ => serializer.collect_map(fields.iter().map(|(name, it)| (name, Unwrapped(it)))),
            },
            leaf => leaf.serialize(serializer),
        }
    }
}
