//! Recognises the elements of one list in another. They have no identity but their content.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::shape::mix;
use super::tree::{Body, Node};

/// What two elements must have in common. Only `Everything` includes ignored fields.
#[derive(Clone, Copy)]
enum View<'a> {
    Everything,
    Known,
    /// Without the order of inner lists, which may be hash sets.
    Unordered,
    /// Also without the names of fields, which may be aliases.
    Values,
    /// Unordered, and without these fields.
    Without(&'a BTreeSet<&'a str>),
}

fn digest(node: &Node<'_>, view: View<'_>) -> u64 {
    match node.body() {
        Body::Leaf => mix(0, node.text),
        Body::List(elements) => elements.iter().fold(1, |sum, element| {
            let element = digest(element, view).to_le_bytes();
            match view {
                View::Everything | View::Known => mix(sum, element),
                _ => sum.wrapping_add(mix(0, element)),
            }
        }),
        Body::Object(fields) => fields.iter().fold(2, |sum, (name, value)| {
            let name = match view {
                View::Everything => name.as_str(),
                _ if value.is_ignored() => return sum,
                View::Without(names) if names.contains(name.as_str()) => return sum,
                View::Values => "",
                _ => name,
            };
            sum.wrapping_add(mix(digest(value, view), name))
        }),
    }
}

/// For each element of `to`, the index of an equal one in `from`, by the first view that finds one. Each is used once, in order.
fn origins(from: &[Node<'_>], to: &[Node<'_>], views: &[View<'_>]) -> Vec<Option<usize>> {
    let (mut origins, mut unused) = (vec![None; to.len()], BTreeSet::from_iter(0..from.len()));
    for &view in views {
        let mut equals = BTreeMap::<_, VecDeque<_>>::new();
        for &index in &unused {
            equals
                .entry(digest(&from[index], view))
                .or_default()
                .push_back(index);
        }
        for (origin, element) in origins
            .iter_mut()
            .zip(to)
            .filter(|(origin, _)| origin.is_none())
        {
            if let Some(index) = equals
                .get_mut(&digest(element, view))
                .and_then(VecDeque::pop_front)
            {
                unused.remove(&index);
                *origin = Some(index);
            }
        }
    }
    origins
}

fn count_names<'a>(node: &'a Node<'_>, by: isize, counts: &mut BTreeMap<&'a str, isize>) {
    match node.body() {
        Body::Leaf => {}
        Body::List(elements) => elements
            .iter()
            .for_each(|element| count_names(element, by, counts)),
        Body::Object(fields) => {
            for (name, value) in fields.iter().filter(|(_, value)| !value.is_ignored()) {
                *counts.entry(name).or_default() += by;
                count_names(value, by, counts);
            }
        }
    }
}

/// For each element that a type has written, the stored one that it was read from. A set changes their order.
pub(super) fn read_from(stored: &[Node<'_>], known: &[Node<'_>]) -> Option<Vec<usize>> {
    if stored.len() != known.len() {
        return None;
    }
    let find_all = |view: View<'_>| {
        origins(stored, known, &[view])
            .into_iter()
            .collect::<Option<Vec<_>>>()
    };
    let by_common_fields = || {
        let mut counts = BTreeMap::new();
        stored
            .iter()
            .for_each(|node| count_names(node, 1, &mut counts));
        known
            .iter()
            .for_each(|node| count_names(node, -1, &mut counts));
        counts.retain(|_, count| *count != 0);
        find_all(View::Without(&counts.into_keys().collect()))
    };
    let found = [View::Known, View::Unordered, View::Values]
        .into_iter()
        .find_map(find_all);
    // Otherwise reading has converted values, such as 1 to 1.0.
    found
        .or_else(by_common_fields)
        .or_else(|| Some((0..known.len()).collect()))
}

/// For each element that a handler has left, the old one that it equals. Fails with the index of an old element whose ignored fields
/// may still be needed: it was perhaps changed rather than removed, or cannot be told from one that has stayed.
pub(super) fn unchanged(old: &[Node<'_>], new: &[Node<'_>]) -> Result<Vec<Option<usize>>, usize> {
    let origins = origins(old, new, &[View::Known, View::Unordered]);
    let has_additions = origins.contains(&None);
    let kept: BTreeSet<_> = origins.iter().flatten().copied().collect();
    if kept.len() == old.len() {
        return Ok(origins);
    }
    let mut twins = BTreeMap::<_, BTreeSet<_>>::new();
    for element in kept.iter().map(|&index| &old[index]) {
        twins
            .entry(digest(element, View::Known))
            .or_default()
            .insert(digest(element, View::Everything));
    }
    for (index, gone) in old
        .iter()
        .enumerate()
        .filter(|(index, _)| !kept.contains(index))
    {
        let twins = twins.get(&digest(gone, View::Known));
        if (has_additions && gone.find_ignored().is_some())
            || twins.is_some_and(|twins| *twins != [digest(gone, View::Everything)].into())
        {
            return Err(index);
        }
    }
    Ok(origins)
}

/// Whether `known` holds the values of `stored`, under whatever names.
pub(super) fn has_same_values(stored: &Node<'_>, known: &Node<'_>) -> bool {
    digest(stored, View::Values) == digest(known, View::Values)
}
