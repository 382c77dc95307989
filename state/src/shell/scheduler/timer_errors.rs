//! The last errors of timers, for `funk state`. They are not stored, because a timer's record has no place for them.

use std::collections::VecDeque;
use std::sync::Mutex;

use funk::internal::lock;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::format::record::RecordKey;
use crate::wire::{FailingTimers, Page};

const MAX_ERRORS: usize = 4_096;
const MAX_ERROR_BYTES: usize = 256;

/// The newest first, each with a hash of its entity and timer.
#[derive(Default)]
pub(crate) struct TimerErrors(Mutex<VecDeque<(u64, String)>>);

fn hash(key: &RecordKey, timer: &str) -> u64 {
    xxh3_64_with_seed(&key.0, xxh3_64(timer.as_bytes()))
}

impl TimerErrors {
    pub(super) fn record(&self, key: &RecordKey, timer: &str, error: &str) {
        let mut errors = lock(&self.0);
        errors.truncate(MAX_ERRORS - 1);
        errors.push_front((
            hash(key, timer),
            error[..error.floor_char_boundary(MAX_ERROR_BYTES)].to_owned(),
        ));
    }

    fn last(&self, key: &RecordKey, timer: &str) -> Option<String> {
        let (errors, wanted) = (lock(&self.0), hash(key, timer));
        let found = errors.iter().find(|(hash, _)| *hash == wanted);
        found.map(|(_, error)| error.clone())
    }

    pub(crate) fn failing(&self, page: Page) -> FailingTimers {
        let mut failing = Vec::new();
        for (key, content) in page.entities {
            let timers = content.into_iter().flat_map(|content| content.timers);
            for (name, timer) in timers.filter(|(_, timer)| timer.failures > 0) {
                let error = self.last(&key, &name);
                failing.push((key.clone(), name, timer, error));
            }
            // Keeps the response below its limit.
            if failing.len() >= MAX_ERRORS / 2 {
                return (failing, Some(key.0));
            }
        }
        (failing, page.next)
    }
}
