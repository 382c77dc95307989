//! The rows with a job's position, and with the records of its reads (rule W23).

use super::{Steps, json, text};
use crate::format::position::{HANDLER_POSITION, POSITION, Segment, record_row};
use crate::format::record::State;
use crate::format::steps::map_of;
use crate::shell::transaction::access::Reader;
use crate::shell::transaction::attempt::Attempt;
use crate::shell::transaction::changes::Changes;
use crate::types::error::{Error, ErrorKind};
use crate::types::items::Items;

use funk::internal::lock;

/// The row with the position of a job, or of the handler of its failure.
pub(crate) fn position_row(has_failed: bool) -> &'static str {
    if has_failed {
        HANDLER_POSITION
    } else {
        POSITION
    }
}

impl Reader<'_> {
    /// The first `count` records with this prefix.
    pub(crate) async fn read_records(
        &self,
        job: &str,
        prefix: &str,
        count: u32,
    ) -> Result<Vec<Segment>, Error> {
        let corrupt = || Error::new(ErrorKind::Unreadable, "the reads of the job are corrupt");
        let (map, mut records) = (map_of(job), Vec::new());
        while records.len() < count as usize {
            let items = Items::prefix(prefix).from(record_row(prefix, records.len() as u32));
            let left = count as usize - records.len();
            let rows = self.items(&map, &items, left).await?;
            if rows.is_empty() {
                return Err(corrupt());
            }
            for (_, row) in rows {
                let record = postcard::from_bytes(&State::of_row(&row)?.data);
                records.push(record.map_err(|_| corrupt())?);
            }
        }
        Ok(records)
    }
}

impl Steps<'_> {
    /// Stores the position if it has changed, together with the reads that have led there.
    pub(super) async fn store_position(&mut self, attempt: &Attempt) -> Result<(), Error> {
        let (job, map) = (&attempt.name, map_of(&attempt.name));
        // An earlier transaction that had these rows may have been rolled back.
        for (number, record) in attempt.read(|state| state.tracker.reads.unstored().clone()) {
            let row = record_row(&lock(&attempt.stored).records, number);
            if self.is_committed(job, &row).await? {
                attempt.update(|state| state.tracker.reads.note_stored(number));
            } else {
                self.view().note_existence(&map, row.as_bytes(), false);
                self.put(job, &row, text(record))?;
            }
        }
        let Some(position) = attempt.update(|state| state.tracker.take_change()) else {
            return Ok(());
        };
        let row = position_row(attempt.failure.is_some());
        if lock(&attempt.stored).has_position {
            self.view().note_existence(&map, row.as_bytes(), true);
        }
        self.put(job, row, json(&position))
    }

    async fn is_committed(&self, job: &str, row: &str) -> Result<bool, Error> {
        let unchanged = Changes::default();
        let committed = Reader {
            locked: Some((self.lock, &unchanged)),
            ..self.view()
        };
        Ok(committed.job_row(job, row).await?.is_some())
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
