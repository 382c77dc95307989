//! States as JSON: they read back as they were written, and programs with different fields can take turns with one entity.
//!
//! `docs/building/entity-types.md` has the rules J1 to J4. A state that this program has written needs only serde_json and `shape`.

mod lists;
mod problem;
mod reader;
mod shape;
#[cfg(test)]
mod tests;
mod tree;
mod unknown;

use std::collections::VecDeque;

use serde::de::DeserializeOwned;
use serde::{Serialize, de, ser};
use serde_json::Value;

use problem::Step;
pub(crate) use problem::{Problem, Reason};
use shape::Mode;
use tree::Node;
use unknown::Finder;

use crate::mutants::{Mutant, mutated};

/// Decodes a state (rules J2 and J3).
pub(crate) fn decode<T: Serialize + DeserializeOwned + Default>(json: &[u8]) -> Result<T, Problem> {
    if let Ok(state) = serde_json::from_slice(json) {
        return Ok(state);
    }
    let (mut stored, default) = (Node::parse(json)?, to_json(&T::default())?);
    let added = add_missing(&mut stored, &Node::parse(&default)?, read::<T>)?;
    let state = from_tree(&stored)?;
    let known = to_json(&state)?;
    let (known, mut finder) = (Node::parse(&known)?, Finder::new(&stored, rewrite::<T>));
    for (path, added) in added {
        let (Some(object), Some(known)) = (stored.fields_at(&path), known.fields_at(&path)) else {
            continue;
        };
        for name in object.keys().filter(|name| !known.contains_key(*name)) {
            // The default would hide the loss of a value.
            if finder.is_unknown(object, name)? {
                return Err(Problem::at(path, Reason::Renamed(added))
                    .caused_by(format_args!("{name:?} is unknown")));
            }
        }
    }
    Ok(state)
}

/// Decodes a state of an older version.
pub(crate) fn migrate<T: Serialize + DeserializeOwned + Default, E: std::fmt::Display>(
    json: &[u8],
    convert: impl FnOnce(Value) -> Result<Value, E>,
) -> Result<T, Problem> {
    decode(&self::convert(json, convert)?)
}

/// Passes JSON through a migration.
pub(crate) fn convert<E: std::fmt::Display>(
    json: &[u8],
    convert: impl FnOnce(Value) -> Result<Value, E>,
) -> Result<Vec<u8>, Problem> {
    let old = serde_json::from_slice(json).map_err(<Problem as de::Error>::custom)?;
    let new = convert(old).map_err(|error| Problem::from(Reason::Migration).caused_by(error))?;
    to_json(&new)
}

/// Decodes a row or a message. It has no default to take missing fields from.
pub(crate) fn decode_plain<T: DeserializeOwned>(json: &[u8]) -> Result<T, Problem> {
    serde_json::from_slice(json).map_err(|error| {
        let located = Node::parse(json).and_then(|tree| read::<T>(&tree)).err();
        located.unwrap_or_else(|| de::Error::custom(error))
    })
}

/// Encodes a value that reads back as it is (rule J1).
pub(crate) fn encode_plain<T: Serialize + DeserializeOwned>(value: &T) -> Result<Vec<u8>, Problem> {
    let json = to_json(value)?;
    check_reads_back(value, &json).map(|()| json)
}

/// Encodes a state (rule J1), with the fields of `stored` that `T` does not know (rule J4). Also returns whether it has none such.
pub(crate) fn encode<T>(state: &T, stored: Option<&[u8]>) -> Result<(Vec<u8>, bool), Problem>
where
    T: Serialize + DeserializeOwned + Default,
{
    let plain = encode_plain(state)?;
    let merge = |known: &Node<'_>| {
        let mut new = Node::parse(&plain)?;
        new.describe(&state.serialize(Mode::Full)?);
        unknown::carry(known, &mut new)?;
        Ok(new.to_json(None))
    };
    let merged = stored.map_or(Ok(None), |stored| {
        with_unknown_fields::<T, _>(stored, merge)
    })?;
    let Some(merged) = merged.filter(|merged| *merged != plain) else {
        return Ok((plain, true));
    };
    check_reads_back(state, &merged)
        .map_err(|problem| Problem::at(problem.path, Reason::UnknownLost))?;
    Ok((merged, false))
}

/// Fails if `stored` has a field that `T` does not know.
pub(crate) fn check_all_known<T: Serialize + DeserializeOwned + Default>(
    stored: &[u8],
) -> Result<(), Problem> {
    let path = with_unknown_fields::<T, _>(stored, |known| Ok(known.find_ignored()))?;
    path.flatten()
        .map_or(Ok(()), |path| Err(Problem::at(path, Reason::Unknown)))
}

fn to_json(state: &impl Serialize) -> Result<Vec<u8>, Problem> {
    // The shape fails for the same reasons, and has the path.
    serde_json::to_vec(state).map_err(|error| {
        state
            .serialize(Mode::Full)
            .err()
            .unwrap_or_else(|| ser::Error::custom(error))
    })
}

fn from_tree<T: DeserializeOwned>(tree: &Node<'_>) -> Result<T, Problem> {
    serde_json::from_slice(&tree.to_json(None)).map_err(de::Error::custom)
}

fn read<T: DeserializeOwned>(tree: &Node<'_>) -> Result<(), Problem> {
    T::deserialize(tree).map(drop)
}

fn rewrite<T: Serialize + DeserializeOwned>(json: &[u8]) -> serde_json::Result<String> {
    serde_json::to_string(&serde_json::from_slice::<T>(json)?)
}

fn check_reads_back<T: Serialize + DeserializeOwned>(
    state: &T,
    json: &[u8],
) -> Result<(), Problem> {
    let reread = serde_json::from_slice::<T>(json).map_err(|error| {
        let problem = Node::parse(json).and_then(|tree| read::<T>(&tree)).err();
        let path = problem.map_or_else(Vec::new, |mut problem| {
            if let Reason::Missing(name) = problem.reason {
                problem.path.push(Step::Field(name.to_owned()));
            }
            problem.path
        });
        Problem::at(path, Reason::Altered).caused_by(error)
    })?;
    if state.serialize(Mode::Digest)?.digest == reread.serialize(Mode::Digest)?.digest
        || mutated(Mutant::StoresAlteredState)
    {
        return Ok(());
    }
    let path = state
        .serialize(Mode::Full)?
        .difference(&reread.serialize(Mode::Full)?);
    Err(Problem::at(path, Reason::Altered))
}

/// Calls `then` with the stored state as `T` writes it, plus its unknown fields. Returns `None` if it has none.
fn with_unknown_fields<T, R>(
    json: &[u8],
    then: impl FnOnce(&Node<'_>) -> Result<R, Problem>,
) -> Result<Option<R>, Problem>
where
    T: Serialize + DeserializeOwned + Default,
{
    let old = decode::<T>(json)?;
    let known = to_json(&old)?;
    if known == json || mutated(Mutant::DropsUnknownFields) {
        return Ok(None);
    }
    // A default that cannot be written has no fields to offer, and `decode` has needed none.
    let default = to_json(&T::default()).unwrap_or_else(|_| b"null".into());
    let (mut stored, mut known) = (Node::parse(json)?, Node::parse(&known)?);
    add_missing(&mut stored, &Node::parse(&default)?, read::<T>)?;
    known.describe(&old.serialize(Mode::Full)?);
    Finder::new(&stored, rewrite::<T>).annotate(&stored, &mut known)?;
    known.find_ignored().map(|_| then(&known)).transpose()
}

/// Copies from `default` the fields without which `read` fails. Returns the path of each one's object, and its name.
fn add_missing<'a>(
    stored: &mut Node<'a>,
    default: &Node<'a>,
    read: fn(&Node<'_>) -> Result<(), Problem>,
) -> Result<Vec<(Vec<Step>, &'static str)>, Problem> {
    let mut added = Vec::new();
    while let Err(problem) = read(stored) {
        let Reason::Missing(name) = problem.reason else {
            return Err(problem);
        };
        let path = add_field(stored, default, problem.path.clone(), name).ok_or(problem)?;
        added.push((path, name));
    }
    // A name that was missed again may have gone to the wrong object first, and restored an entry that was removed from a map.
    for index in (0..added.len()).rev() {
        let (path, name) = &added[index];
        if added[index + 1..].iter().any(|(_, later)| later == name) {
            let mut without = stored.clone();
            if let Some(fields) = without.fields_at_mut(path) {
                fields.shift_remove(*name);
            }
            if read(&without).is_ok() {
                *stored = without;
                added.remove(index);
            }
        }
    }
    Ok(added)
}

/// Adds a field to the object at `path`, or else to the nearest one inside: an error's path ends where serde begins to buffer.
fn add_field<'a>(
    stored: &mut Node<'a>,
    default: &Node<'a>,
    path: Vec<Step>,
    name: &str,
) -> Option<Vec<Step>> {
    let mut paths = VecDeque::from([path]);
    while let Some(path) = paths.pop_front() {
        let (Some(fields), Some(defaults)) = (stored.fields_at(&path), default.fields_at(&path))
        else {
            continue;
        };
        if let (false, Some(value)) = (fields.contains_key(name), defaults.get(name)) {
            stored
                .fields_at_mut(&path)?
                .insert(name.to_owned(), value.clone());
            return Some(path);
        }
        paths.extend(
            defaults
                .keys()
                .map(|inner| [path.clone(), vec![Step::Field(inner.clone())]].concat()),
        );
    }
    None
}
