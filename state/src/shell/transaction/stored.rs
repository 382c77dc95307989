//! [`Stored`]: what an attempt knows about its job's rows without reading them (rules W11 and W12).

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use xxhash_rust::xxh3::xxh3_64;

use crate::format::steps::{STEP, error_rows, error_rows_of};
use crate::mutants::{Mutant, mutated};

/// How many pages the attempts of one node get beyond the first of each. That is about 128 MiB.
pub(crate) const MAX_FURTHER_PAGES: usize = 512;

pub(crate) struct Stored {
    /// The item at which the next page begins. `None` once all are read.
    pub(super) unread: Option<Bytes>,
    /// A hash of each item that a page has had, or that the attempt has tried to write. The errors of a step have that of their prefix.
    items: BTreeSet<u64>,
    /// Whether any of them is an error.
    pub(crate) has_errors: bool,
    /// Whether a page has had the mark of a step.
    pub(super) has_earlier_marks: bool,
    /// Whether the attempt has found the row `unmarked` (rule W18).
    pub(super) is_unmarked: bool,
    /// Set once it has been read.
    pub(crate) seed: Option<Bytes>,
    /// Whether the row of the attempt's position is known to exist.
    pub(crate) has_position: bool,
    /// Begins the rows with the attempt's records (rule W23).
    pub(crate) records: String,
    /// For the handler of a failure, the number of the job's own such rows.
    pub(crate) other_records: u32,
    /// The names whose outcomes no page has, so that the owner sees the program arrive there (rule W23).
    withheld: BTreeSet<String>,
    /// The steps among these that the attempt may have yet to call.
    pub(super) withheld_steps: Vec<String>,
    further_pages: Arc<Semaphore>,
    permits: Vec<OwnedSemaphorePermit>,
}

impl Stored {
    pub(crate) fn new(has_rows: bool, further_pages: Arc<Semaphore>) -> Self {
        Self {
            unread: has_rows.then(Bytes::new),
            items: BTreeSet::new(),
            has_errors: false,
            has_earlier_marks: false,
            is_unmarked: false,
            seed: None,
            has_position: false,
            records: String::new(),
            other_records: 0,
            withheld: BTreeSet::new(),
            withheld_steps: Vec::new(),
            further_pages,
            permits: Vec::new(),
        }
    }

    pub(crate) fn withhold(&mut self, name: &str, is_wait: bool) {
        self.withheld.insert(name.to_owned());
        if !is_wait {
            self.withheld_steps.push(name.to_owned());
        }
    }

    pub(super) fn withholds(&self, item: &str) -> bool {
        item.split_once('/')
            .is_some_and(|(_, name)| self.withheld.contains(name))
    }

    pub(super) fn add(&mut self, item: impl AsRef<[u8]>) {
        let errors = error_rows_of(item.as_ref());
        self.has_errors |= errors.is_some();
        self.items.insert(xxh3_64(errors.unwrap_or(item.as_ref())));
    }

    /// Whether a row that only attempts create is known not to exist.
    pub(crate) fn lacks(&self, item: &str) -> bool {
        (self.unread.is_none() || mutated(Mutant::UnreadStepsMissing))
            && !self.items.contains(&xxh3_64(item.as_bytes()))
    }

    pub(crate) fn may_have_errors(&self) -> bool {
        self.has_errors || self.unread.is_some()
    }

    /// Whether this is the result of a step that must yield errors first (rule W6). Their rows precede it.
    pub(super) fn follows_errors(&self, item: &str) -> bool {
        let step = item.strip_prefix(STEP).filter(|_| self.has_errors);
        step.is_some_and(|step| self.items.contains(&xxh3_64(error_rows(step).as_bytes())))
            && !mutated(Mutant::ReplaySkipsErrors)
    }

    /// Whether there is another page, and the node has room for it.
    pub(super) fn reserve_page(&mut self) -> bool {
        let permit = || self.further_pages.clone().try_acquire_owned().ok();
        let permit = self.unread.as_ref().and_then(|_| permit());
        permit.map(|permit| self.permits.push(permit)).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn w12_an_attempt_that_gets_no_further_page_rules_out_no_row() {
        let pages = Arc::new(Semaphore::new(1));
        let [mut first, mut second] = [(); 2].map(|()| Stored::new(true, pages.clone()));
        assert!(first.reserve_page() && !second.reserve_page());
        assert!(!second.lacks("step/a"));
        drop(first);
        assert!(second.reserve_page());
        second.add("step/a");
        second.unread = None;
        assert!(!second.lacks("step/a") && second.lacks("step/b"));
    }
}
