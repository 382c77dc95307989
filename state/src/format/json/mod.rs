//! States as JSON: they read back as they were written, and programs with different fields can take turns with one entity.
//!
//! `docs/building/entity-types.md` has the rules J1 to J6. A state that this program has written needs only serde_json and `shape`.

mod lists;
#[cfg(feature = "http")]
pub(crate) mod merge;
mod problem;
mod reader;
mod shape;
#[cfg(test)]
mod tests;
mod tree;
mod unknown;
mod versions;

use std::collections::VecDeque;

use serde::de::DeserializeOwned;
use serde::{Serialize, de, ser};
use xxhash_rust::xxh3::xxh3_64;

use problem::Step;
pub(crate) use problem::{Problem, Reason};
use shape::Mode;
use tree::Node;
use unknown::Finder;
pub(crate) use versions::{Decode, Migrate, Revert, Versions};

use crate::mutants::{Mutant, mutated};

/// Decodes a state (rules J2 and J3).
pub(crate) fn decode<T: Serialize + DeserializeOwned + Default>(json: &[u8]) -> Result<T, Problem> {
    let state = decode_own(json)?;
    check_not_renamed(&state, json, default_of::<T>).map(|_| state)
}

/// Decodes a state without a search for renamed optional fields, which one that this program has written cannot have.
pub(crate) fn decode_own<T: Serialize + DeserializeOwned + Default>(
    json: &[u8],
) -> Result<T, Problem> {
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
                return Err(Problem::renamed(path, added, name));
            }
        }
    }
    Ok(state)
}

/// Decodes a row or a step's result (rule J3). Also returns whether it has no field that `T` does not know.
pub(crate) fn decode_row<T: Serialize + DeserializeOwned>(
    json: &[u8],
) -> Result<(T, bool), Problem> {
    let row = decode_plain(json)?;
    check_not_renamed(&row, json, no_default).map(|is_known| (row, is_known))
}

/// Like [`decode_row`], for a value that is not written back.
pub(crate) fn decode_entry<T: Serialize + DeserializeOwned>(json: &[u8]) -> Result<T, Problem> {
    decode_row(json).map(|(entry, _)| entry)
}

/// Decodes a durable message, unless `T` would ignore a part of its content (rule J5).
pub(crate) fn decode_message<T: Serialize + DeserializeOwned>(json: &[u8]) -> Result<T, Problem> {
    let message = decode_plain(json)?;
    let find = |known: &Node<'_>| Ok(known.find_ignored_if(|field| field.text != "null"));
    match with_unknown_fields(&message, json, no_default, find)?.flatten() {
        Some(path) if !mutated(Mutant::MessageLosesField) => {
            Err(Problem::at(path, Reason::UnknownInMessage))
        }
        _ => Ok(message),
    }
}

/// Decodes a value as serde_json does, with the path of an error.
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
    let old = stored.map(decode_own).transpose()?;
    encode_over(state, old.zip(stored), default_of::<T>)
}

/// The same for a row.
pub(crate) fn encode_row<T>(row: &T, stored: Option<&[u8]>) -> Result<Vec<u8>, Problem>
where
    T: Serialize + DeserializeOwned,
{
    let stored = stored.filter(|_| !mutated(Mutant::RowLosesFields));
    let old = stored.map(decode_plain).transpose()?;
    encode_over(row, old.zip(stored), no_default).map(|(json, _)| json)
}

/// `stored` has the old value, and the JSON that it was read from.
fn encode_over<T: Serialize + DeserializeOwned>(
    state: &T,
    stored: Option<(T, &[u8])>,
    default: fn() -> Vec<u8>,
) -> Result<(Vec<u8>, bool), Problem> {
    let plain = encode_plain(state)?;
    let merge = |known: &Node<'_>| {
        let mut new = Node::parse(&plain)?;
        new.describe(&state.serialize(Mode::Full)?);
        unknown::carry(known, &mut new)?;
        Ok(new.to_json(None))
    };
    let merged = stored.map_or(Ok(None), |(old, json)| {
        with_unknown_fields(&old, json, default, merge)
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
    let state = decode_own::<T>(stored)?;
    let path = with_unknown_fields(&state, stored, default_of::<T>, |known| {
        Ok(known.find_ignored())
    })?;
    path.flatten()
        .map_or(Ok(()), |path| Err(Problem::at(path, Reason::Unknown)))
}

/// Returns whether `T` knows all fields of the JSON that `value` was read from.
fn check_not_renamed<T: Serialize + DeserializeOwned>(
    value: &T,
    json: &[u8],
    default: fn() -> Vec<u8>,
) -> Result<bool, Problem> {
    match with_unknown_fields(value, json, default, |_| Ok(())) {
        Err(problem) if problem.reason == Reason::Renamed => Err(problem),
        // Other problems concern only a write, which meets them again.
        found => Ok(matches!(found, Ok(None))),
    }
}

/// A default that cannot be written has no fields to offer, and decoding has needed none.
fn default_of<T: Serialize + Default>() -> Vec<u8> {
    to_json(&T::default()).unwrap_or_else(|_| no_default())
}

fn no_default() -> Vec<u8> {
    b"null".into()
}

/// Whether two texts have the same fields and elements in any order, as two instances of a hash table have.
fn is_reordering(one: &[u8], other: &[u8]) -> bool {
    let digest = |json: &[u8]| {
        let pieces = json.split(|byte| matches!(byte, b',' | b'{' | b'}' | b'[' | b']'));
        pieces.map(xxh3_64).fold(0, u64::wrapping_add)
    };
    one.len() == other.len() && (one == other || digest(one) == digest(other))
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
    check_equal(state, &reread)
}

fn check_equal<T: Serialize>(state: &T, reread: &T) -> Result<(), Problem> {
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

/// Calls `then` with the value as `T` writes it, plus the unknown fields of the JSON that it was read from. Returns `None` if that has none.
fn with_unknown_fields<T: Serialize + DeserializeOwned, R>(
    old: &T,
    json: &[u8],
    default: fn() -> Vec<u8>,
    then: impl FnOnce(&Node<'_>) -> Result<R, Problem>,
) -> Result<Option<R>, Problem> {
    let known = to_json(old)?;
    if is_reordering(&known, json) || mutated(Mutant::DropsUnknownFields) {
        return Ok(None);
    }
    let default = default();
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
