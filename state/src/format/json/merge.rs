//! Merges two changes of one JSON object (rule W25).

use std::collections::BTreeSet;

use super::tree::{Body, Fields, Node};
use crate::mutants::{Mutant, mutated};

/// Why two changes cannot be merged.
#[derive(PartialEq, Eq, Debug)]
pub enum Conflict {
    /// One of the three texts is no JSON object.
    NoObject,
    /// Both have changed the field with this path.
    Field(Vec<String>),
}

/// Applies the change from `base` to `ours` to `theirs`, whose fields keep their order. Numbers keep their digits.
pub fn merge(base: &[u8], ours: &[u8], theirs: &[u8]) -> Result<String, Conflict> {
    let [Ok(base), Ok(ours), Ok(theirs)] = [base, ours, theirs].map(Node::parse) else {
        return Err(Conflict::NoObject);
    };
    match (base.body(), ours.body(), theirs.body()) {
        (Body::Object(base), Body::Object(ours), Body::Object(theirs)) => {
            merge_objects(base, ours, theirs).map_err(Conflict::Field)
        }
        _ => Err(Conflict::NoObject),
    }
}

/// The error is the path of the conflict.
fn merge_objects(
    base: &Fields<'_>,
    ours: &Fields<'_>,
    theirs: &Fields<'_>,
) -> Result<String, Vec<String>> {
    let only_ours = ours.keys().filter(|name| !theirs.contains_key(*name));
    // A field that both have removed is a conflict too: each may have taken it for itself.
    let is_removed = |name: &&String| !ours.contains_key(*name) && !theirs.contains_key(*name);
    let removed = base.keys().filter(is_removed);
    let mut fields = Vec::new();
    for name in theirs.keys().chain(only_ours).chain(removed) {
        let merged = merge_field(base.get(name), ours.get(name), theirs.get(name));
        if let Some(text) = merged.map_err(|rest| [vec![name.clone()], rest].concat())? {
            fields.push(format!("{}:{text}", serde_json::Value::from(name.as_str())));
        }
    }
    Ok(format!("{{{}}}", fields.join(",")))
}

/// `None` is an absent field.
fn merge_field(
    base: Option<&Node<'_>>,
    ours: Option<&Node<'_>>,
    theirs: Option<&Node<'_>>,
) -> Result<Option<String>, Vec<String>> {
    let text = |node: Option<&Node<'_>>| node.map(|node| node.text.to_owned());
    if is_same(base, ours) {
        return Ok(text(theirs));
    }
    if is_same(base, theirs) || mutated(Mutant::MergeHidesConflict) {
        return Ok(text(ours));
    }
    match (
        base.map(Node::body),
        ours.map(Node::body),
        theirs.map(Node::body),
    ) {
        (Some(Body::Object(base)), Some(Body::Object(ours)), Some(Body::Object(theirs))) => {
            merge_objects(base, ours, theirs).map(Some)
        }
        (Some(Body::List(base)), Some(Body::List(ours)), Some(Body::List(theirs))) => {
            join(base, ours, theirs).map(Some).ok_or_else(Vec::new)
        }
        _ => Err(Vec::new()),
    }
}

/// `None` unless both have only appended.
fn join(base: &[Node<'_>], ours: &[Node<'_>], theirs: &[Node<'_>]) -> Option<String> {
    if !begins_with(ours, base) || !begins_with(theirs, base) {
        return None;
    }
    let added = &ours[base.len()..];
    // The array may be a set, or our copy may have got that element from theirs.
    let others = BTreeSet::from_iter(theirs[base.len()..].iter().map(|node| node.text));
    if added.iter().any(|node| others.contains(node.text)) {
        return None;
    }
    let all = Vec::from_iter(
        theirs
            .iter()
            .map(|node| node.text)
            .chain(added.iter().map(|node| node.text)),
    );
    Some(format!("[{}]", all.join(",")))
}

fn begins_with(list: &[Node<'_>], start: &[Node<'_>]) -> bool {
    let mut pairs = start.iter().zip(list);
    start.len() <= list.len() && pairs.all(|(one, other)| is_same(Some(one), Some(other)))
}

/// Ignores white space and the order of fields, in which programs differ.
fn is_same(one: Option<&Node<'_>>, other: Option<&Node<'_>>) -> bool {
    let (Some(one), Some(other)) = (one, other) else {
        return one.is_none() && other.is_none();
    };
    match (one.body(), other.body()) {
        (Body::List(one), Body::List(other)) => one.len() == other.len() && begins_with(one, other),
        (Body::Object(one), Body::Object(other)) => {
            let mut fields = one.iter();
            one.len() == other.len() && fields.all(|(name, it)| is_same(Some(it), other.get(name)))
        }
        _ => one.text == other.text,
    }
}
