//! The row with a job's position (rule W23).

use super::{Steps, json};
use crate::format::position::{HANDLER_POSITION, POSITION};
use crate::format::steps::map_of;
use crate::shell::transaction::attempt::Attempt;
use crate::types::error::Error;

use funk::internal::lock;

/// The row with the position of a job, or of the handler of its failure.
pub(crate) fn position_row(has_failed: bool) -> &'static str {
    if has_failed {
        HANDLER_POSITION
    } else {
        POSITION
    }
}

impl Steps<'_> {
    /// Stores the position if it has changed.
    pub(super) fn store_position(&mut self, attempt: &Attempt) -> Result<(), Error> {
        let Some(position) = attempt.update(|state| state.tracker.take_change()) else {
            return Ok(());
        };
        let row = position_row(attempt.failure.is_some());
        if lock(&attempt.stored).has_position {
            let map = map_of(&attempt.name);
            self.view().note_existence(&map, row.as_bytes(), true);
        }
        self.put(&attempt.name, row, json(&position))
    }

    /// Looks for the row until it is found, so that later commits need not (rule W12). Call it before the transaction has written the row.
    pub(super) async fn find_position(&self, attempt: &Attempt) -> Result<(), Error> {
        if !lock(&attempt.stored).has_position {
            let row = position_row(attempt.failure.is_some());
            let is_stored = self.get(&attempt.name, row).await?.is_some();
            lock(&attempt.stored).has_position = is_stored;
        }
        Ok(())
    }
}
