//! Reads and deletes the stored errors of steps (rule W6).

use super::{Steps, parse};
use crate::format::record::State;
use crate::format::steps::{StoredError, error_row, error_rows, map_of};
use crate::shell::transaction::attempt::Attempt;
use crate::types::error::Error;
use crate::types::items::Items;

use funk::internal::lock;

/// So many rows of a job can be changed in one commit.
pub(super) const ROWS_PER_COMMIT: usize = 512;

fn errors_from(step: &str, number: u32) -> Items {
    Items::prefix(error_rows(step)).from(error_row(step, number))
}

impl Steps<'_> {
    /// The stored error that the next use of a step yields.
    pub(super) async fn stored_error(
        &self,
        attempt: &Attempt,
        step: &str,
    ) -> Result<Option<StoredError>, Error> {
        if lock(&attempt.stored).lacks(&error_rows(step)) {
            return Ok(None);
        }
        let number = attempt.read(|state| state.errors.count(step));
        self.error_from(&attempt.name, step, number).await
    }

    pub(super) async fn error_from(
        &self,
        job: &str,
        step: &str,
        number: u32,
    ) -> Result<Option<StoredError>, Error> {
        let items = errors_from(step, number);
        let rows = self.view().items(&map_of(job), &items, 1).await?;
        rows.first()
            .map(|(_, row)| parse(State::of_row(row)?))
            .transpose()
    }

    /// Deletes the errors of a step from this number on.
    pub(super) async fn remove_errors(
        &mut self,
        job: &str,
        step: &str,
        number: u32,
    ) -> Result<(), Error> {
        let (map, items) = (map_of(job), errors_from(step, number));
        for (item, _) in self.view().items(&map, &items, ROWS_PER_COMMIT).await? {
            self.writer.put(&map, &item, None);
        }
        Ok(())
    }
}
