//! Frees removed files on a thread of its own (rule 10 in `docs/internals/store.md`).
//!
//! The last `close` of a removed file frees its blocks. For a snapshot that can take longer than a lease lasts.

use std::sync::{Arc, OnceLock};

use crate::runtime::{Environment, Worker};
use crate::testing::mutants::{Mutant, mutated};
use crate::wal::files::File;

/// Clones share the thread, which starts with the first file.
#[derive(Clone, Debug, Default)]
pub(super) struct Cleaner(Arc<OnceLock<Option<Worker>>>);

impl Cleaner {
    /// Frees a file that no restart will read. If no thread can be started, it is merely closed.
    pub(super) fn free(&self, mut file: Box<dyn File>) {
        let start = || Environment::current().worker("funk-cleaner").ok();
        if let Some(worker) = self.0.get_or_init(start)
            && !mutated(Mutant::FilesFreedInline)
        {
            drop(worker.run(move || file.free()));
        }
    }
}
