//! A node's counters of rare events.

use std::collections::BTreeMap;
use std::sync::Mutex;

use crate::types::sync::lock;

/// Counts of errors and other rare events, by name, for the status and the metrics.
#[derive(Default)]
pub(crate) struct SharedCounters(Mutex<BTreeMap<&'static str, u64>>);

impl SharedCounters {
    /// Increments a counter and returns its new value.
    pub(crate) fn add(&self, name: &'static str) -> u64 {
        let mut counts = lock(&self.0);
        let count = counts.entry(name).or_default();
        *count += 1;
        *count
    }

    pub(crate) fn set_all(&self, values: impl Iterator<Item = (&'static str, u64)>) {
        let mut counts = lock(&self.0);
        counts.extend(values);
    }

    pub(crate) fn all(&self) -> BTreeMap<&'static str, u64> {
        let counts = lock(&self.0);
        counts.clone()
    }
}
