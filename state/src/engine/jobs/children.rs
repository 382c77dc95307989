//! [`Children`]: the steps of an attempt that run a child (rule W35).

use std::collections::{BTreeMap, BTreeSet};

use crate::format::runs::RunOutcome;

#[derive(Default)]
pub(crate) struct Children {
    /// The steps that have been told to wait for their child.
    awaited: BTreeSet<String>,
    /// The row and the outcome of each child whose step has no result yet.
    ended: BTreeMap<String, (String, RunOutcome)>,
}

impl Children {
    pub(crate) fn note_awaited(&mut self, step: &str) {
        self.awaited.insert(step.to_owned());
    }

    pub(crate) fn awaited(&self) -> &BTreeSet<String> {
        &self.awaited
    }

    pub(crate) fn note_ended(&mut self, step: &str, row: String, outcome: RunOutcome) {
        self.awaited.remove(step);
        self.ended.insert(step.to_owned(), (row, outcome));
    }

    pub(crate) fn outcome(&self, step: &str) -> Option<RunOutcome> {
        Some(self.ended.get(step)?.1.clone())
    }

    /// Returns the row with the outcome.
    pub(crate) fn forget(&mut self, step: &str) -> Option<String> {
        Some(self.ended.remove(step)?.0)
    }
}
