//! The model of items: every state that a handler has written, and which of them are known to be durable.
//!
//! Versions are numbered as their handlers run. The committed versions of an item are in that order too, because an owner that runs
//! a handler after its successor has is fenced. So a query may see the last version that was revealed before it began, or any later one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::invariants::{Verdict, Violation};

#[derive(Clone, Default, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct Item {
    pub(super) version: Option<usize>,
    /// Each has a colour, and the version that has chosen it. So a term reveals that version.
    pub(super) terms: BTreeSet<(u8, usize)>,
    /// In true time, if it expires within the run.
    pub(super) expires: Option<Duration>,
}

#[derive(Debug)]
pub(super) struct Version {
    pub(super) key: u8,
    pub(super) saw: Option<usize>,
    /// `None` for a deletion.
    pub(super) item: Option<Item>,
    /// Whether its handler has succeeded.
    pub(super) commits: bool,
}

impl Version {
    /// Whether the item may be gone after it, without a further change.
    fn may_vanish(&self) -> bool {
        self.item.as_ref().is_none_or(|item| item.expires.is_some())
    }
}

/// For each key, the latest version that is known to be durable.
pub(super) type Floors = BTreeMap<u8, usize>;

#[derive(Debug, Default)]
pub(super) struct Versions {
    all: Vec<Version>,
    durable: BTreeMap<u8, BTreeSet<usize>>,
}

impl Versions {
    /// The number that the next version gets.
    pub(super) fn next(&self) -> usize {
        self.all.len()
    }

    pub(super) fn add(&mut self, version: Version) {
        self.all.push(version);
    }

    pub(super) fn floors(&self) -> Floors {
        let last = |(key, durable): (&u8, &BTreeSet<usize>)| Some((*key, *durable.last()?));
        self.durable.iter().filter_map(last).collect()
    }

    /// The states that a request may see if `floors` were known when it began. `None`: the item does not exist.
    pub(super) fn candidates(&self, key: u8, floors: &Floors) -> Vec<Option<&Item>> {
        let floor = floors.get(&key);
        let mut candidates = Vec::from_iter(floor.is_none().then_some(None));
        for version in &self.all[floor.copied().unwrap_or(0)..] {
            if version.key == key && version.commits {
                candidates.extend(version.item.as_ref().map(Some));
                candidates.extend(version.may_vanish().then_some(None));
            }
        }
        candidates
    }

    /// A reply or a query has shown this version. It must be durable, so all later ones must descend from it.
    pub(super) fn reveal(&mut self, id: usize) -> Verdict {
        let key = self.all[id].key;
        let (durable, mut next) = (self.durable.entry(key).or_default(), Some(id));
        while let Some(id) = next.filter(|id| durable.insert(*id)) {
            next = self.all[id].saw;
        }
        for (&earlier, &later) in durable.iter().zip(durable.iter().skip(1)) {
            let ends = |version: &Version| version.key == key && version.may_vanish();
            let follows = match self.all[later].saw {
                Some(saw) => saw == earlier,
                None => self.all[earlier..later].iter().any(ends),
            };
            if !follows {
                let text = format!(
                    "version {earlier} of item {key} was revealed, but version {later} does not follow it"
                );
                return Err(Violation::new("X2", text));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(versions: &mut Versions, saw: Option<usize>) -> usize {
        let id = versions.next();
        versions.add(Version {
            key: 0,
            saw,
            item: Some(Item::default()),
            commits: true,
        });
        id
    }

    #[test]
    fn a_version_that_a_query_has_shown_must_not_be_discarded() {
        let versions = &mut Versions::default();
        let first = write(versions, None);
        let (shown, kept) = (write(versions, Some(first)), write(versions, Some(first)));
        assert!(versions.candidates(0, &versions.floors()).contains(&None));
        assert_eq!(versions.reveal(shown), Ok(()));
        assert_eq!(versions.candidates(0, &versions.floors()).len(), 2);
        assert_eq!(versions.reveal(kept).unwrap_err().invariant, "X2");
    }
}
