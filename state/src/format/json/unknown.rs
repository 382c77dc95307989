//! Finds the stored fields that a type does not know, and carries them over to the value that a handler has left.
//!
//! Three trees take part: `stored`; `known`, which the type writes after reading `stored`; and `new`.

use std::collections::BTreeMap;

use super::lists;
use super::problem::{Problem, Reason, Step};
use super::shape::{Layout, mix};
use super::tree::{Body, Fields, Node, Usage, step};
use crate::mutants::{Mutant, mutated};

/// How much JSON the probes for one state may decode: 64 times the largest state.
const MAX_PROBED_BYTES: usize = 32 << 20;
/// A value that a type either rejects, or writes back as it is.
const PROBE: &str = r#"[[{"funk probe":[-0.5]}]]"#;

/// Decodes JSON as the state's type, and encodes it again.
type Rewrite = fn(&[u8]) -> serde_json::Result<String>;

pub(super) struct Finder<'t, 'a> {
    stored: &'t Node<'a>,
    rewrite: Rewrite,
    /// By the names of an object's fields and the name in question, so that a long list takes one probe.
    probed: BTreeMap<u64, bool>,
}

impl<'t, 'a> Finder<'t, 'a> {
    /// The type must have read `stored`.
    pub(super) fn new(stored: &'t Node<'a>, rewrite: Rewrite) -> Self {
        Self {
            stored,
            rewrite,
            probed: BTreeMap::new(),
        }
    }

    /// Whether the type ignores a stored field that it does not write. It does not if that is an alias, or omitted when empty.
    pub(super) fn is_unknown(&mut self, object: &Fields<'a>, name: &str) -> Result<bool, Problem> {
        let value = &object[name];
        if value.usage.get() != Usage::Buffered {
            return Ok(value.is_ignored());
        }
        let key = object.keys().fold(mix(0, name), mix);
        if let Some(&is_unknown) = self.probed.get(&key) {
            return Ok(is_unknown);
        }
        if self.probed.len() * self.stored.text.len() > MAX_PROBED_BYTES {
            return Err(Problem::from(Reason::UnknownLost).caused_by("too many different fields"));
        }
        let rewritten = (self.rewrite)(&self.stored.to_json(Some((value, PROBE))));
        let expected = self.stored.text.matches(PROBE).count();
        let is_unknown = rewritten.is_ok_and(|json| json.matches(PROBE).count() <= expected);
        self.probed.insert(key, is_unknown);
        Ok(is_unknown)
    }

    /// Copies the unknown fields of `stored` to their places in `known`, marked as ignored.
    pub(super) fn annotate(
        &mut self,
        stored: &Node<'a>,
        known: &mut Node<'a>,
    ) -> Result<(), Problem> {
        if stored.text == known.text || !stored.text.contains('{') {
            return Ok(());
        }
        let layout = known.layout;
        match (stored.body(), known.body_mut()) {
            (Body::Object(stored), Body::Object(known)) => {
                self.annotate_fields(stored, known, layout)
            }
            (Body::List(elements), Body::List(known)) => {
                let Some(origins) = lists::read_from(elements, known) else {
                    return self.require_known(stored);
                };
                origins
                    .into_iter()
                    .zip(known)
                    .try_for_each(|(index, known)| {
                        self.annotate(&elements[index], known)
                            .map_err(|problem| problem.within(Step::Index(index)))
                    })
            }
            _ => self.require_known(stored),
        }
    }

    fn annotate_fields(
        &mut self,
        stored: &Fields<'a>,
        known: &mut Fields<'a>,
        layout: Layout,
    ) -> Result<(), Problem> {
        self.require_no_rename(stored, known)?;
        for (name, value) in stored {
            let result = if let Some(known) = known.get_mut(name) {
                self.annotate(value, known)
            } else if self.is_unknown(stored, name)? {
                let copy = value.clone();
                copy.usage.set(Usage::Ignored);
                known.insert(name.clone(), copy);
                Ok(())
            } else {
                // An alias with unknown fields inside is now the one new field that has its values.
                self.require_known(value).or_else(|lost| {
                    let mut renamed = known.iter_mut().filter(|(name, known)| {
                        !stored.contains_key(*name) && lists::has_same_values(value, known)
                    });
                    match (layout, renamed.next(), renamed.next()) {
                        (Layout::Struct(_), Some((_, known)), None) => self.annotate(value, known),
                        _ => Err(lost),
                    }
                })
            };
            result.map_err(|problem| problem.within(step(layout, name)))?;
        }
        Ok(())
    }

    /// Fails if the type writes a field that the object lacks, and the object has an unknown one (rule J3).
    fn require_no_rename(
        &mut self,
        stored: &Fields<'a>,
        known: &Fields<'a>,
    ) -> Result<(), Problem> {
        let missing = Vec::from_iter(known.keys().filter(|name| !stored.contains_key(*name)));
        if missing.is_empty() || mutated(Mutant::RenamedFieldIsEmpty) {
            return Ok(());
        }
        let (mut unknown, mut aliases) = (None, 0);
        for name in stored.keys().filter(|name| !known.contains_key(*name)) {
            match self.is_unknown(stored, name)? {
                true => unknown = Some(name),
                false => aliases += 1,
            }
        }
        // Each alias has supplied one of the missing fields.
        match (missing.get(aliases), unknown) {
            (Some(missing), Some(unknown)) => Err(Problem::renamed(Vec::new(), missing, unknown)),
            _ => Ok(()),
        }
    }

    /// Fails if a stored value that has no counterpart in `known` contains an unknown field.
    fn require_known(&mut self, stored: &Node<'a>) -> Result<(), Problem> {
        match stored.body() {
            Body::Leaf => Ok(()),
            Body::List(elements) => elements
                .iter()
                .try_for_each(|element| self.require_known(element)),
            Body::Object(fields) => {
                fields
                    .iter()
                    .try_for_each(|(name, value)| match self.is_unknown(fields, name)? {
                        true => Err(Reason::UnknownLost.into()),
                        false => self.require_known(value),
                    })
            }
        }
    }
}

/// Copies the ignored fields of an annotated `known` to the objects of `new` that take the place of theirs.
pub(super) fn carry<'a>(known: &Node<'a>, new: &mut Node<'a>) -> Result<(), Problem> {
    if known.find_ignored().is_none() {
        return Ok(());
    }
    let layout = new.layout;
    match (known.body(), new.body_mut()) {
        (Body::Object(fields), Body::Object(new)) => {
            for (name, value) in fields {
                match (new.get_mut(name), value.is_ignored()) {
                    (Some(new), false) => {
                        carry(value, new).map_err(|problem| problem.within(step(layout, name)))?
                    }
                    (None, true) if known.layout == layout => {
                        drop(new.insert(name.clone(), value.clone()))
                    }
                    // A flattened enum has another variant. The field may be that of the variant, or of the struct around it.
                    (None, true)
                        if matches!((known.layout, layout), (Layout::Map(_), Layout::Map(_))) =>
                    {
                        return Err(Reason::UnknownLost.into());
                    }
                    // Removed, or gone with its variant.
                    _ => {}
                }
            }
        }
        (Body::List(old), Body::List(new)) => {
            let origins = lists::unchanged(old, new)
                .map_err(|index| Problem::at(vec![Step::Index(index)], Reason::UnknownLost))?;
            for (origin, new) in origins.into_iter().zip(new) {
                if let Some(index) = origin {
                    carry(&old[index], new)
                        .map_err(|problem| problem.within(Step::Index(index)))?;
                }
            }
        }
        _ => {}
    }
    Ok(())
}
