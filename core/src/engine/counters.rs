//! Counters of rare situations, which show what a test or simulation has reached.

use std::collections::BTreeMap;

/// Named counts, sorted by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counters(BTreeMap<&'static str, u64>);

impl Counters {
    /// Increments a count.
    pub fn add(&mut self, name: &'static str) {
        *self.0.entry(name).or_default() += 1;
    }

    /// Adds all counts of `others`.
    pub fn absorb(&mut self, others: Counters) {
        for (name, count) in others.0 {
            *self.0.entry(name).or_default() += count;
        }
    }

    /// The count of this name; 0 if it was never incremented.
    pub fn count(&self, name: &str) -> u64 {
        self.0.get(name).copied().unwrap_or_default()
    }

    /// All counts, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> + '_ {
        self.0.iter().map(|(&name, &count)| (name, count))
    }
}
