//! The side of a job for whose end other jobs wait, although they have not started it (rule W36).

use std::time::Duration;

use bytes::Bytes;

use super::runs::decode;
use super::{Steps, text};
use crate::format::record::State;
use crate::format::runs::{Message, Parent, watcher_row, watcher_rows};
use crate::format::steps::WATCHERS_MAP;
use crate::mutants::{Mutant, mutated};
use crate::shell::transaction::access::Reader;
use crate::types::error::Error;
use crate::types::items::Items;
use crate::wire::encode;

/// The messages for so many watchers fit one commit beside the end of a job.
const WATCHERS_PER_COMMIT: usize = 64;

/// Its row, its address and its token.
type Watcher = (Bytes, Parent, u64);

impl Reader<'_> {
    /// The first watchers whose rows have this prefix.
    pub(super) async fn watchers(&self, prefix: &str) -> Result<Vec<Watcher>, Error> {
        let items = Items::prefix(prefix);
        let rows = self.items(WATCHERS_MAP, &items, WATCHERS_PER_COMMIT);
        let decoded = |(item, row): (Bytes, Bytes)| {
            let (parent, token) = decode(&State::of_row(&row)?)?;
            Ok((item, parent, token))
        };
        rows.await?.into_iter().map(decoded).collect()
    }
}

impl Steps<'_> {
    /// The step then asks for the outcome, which may be too large for a message.
    pub(super) fn wake_watcher(&mut self, parent: Parent, token: u64) -> Result<(), Error> {
        self.send_end(parent, token, Ok(Bytes::new()))
    }

    pub(super) fn add_watcher(
        &mut self,
        job: &str,
        token: u64,
        parent: Parent,
    ) -> Result<(), Error> {
        if self.id_of(job).is_none() {
            return self.wake_watcher(parent, token);
        }
        let (row, value) = (watcher_row(job, token), text(encode(&(parent, token))));
        self.writer
            .put(WATCHERS_MAP, row.as_bytes(), Some(Ok(value)));
        self.writer.changes.check()
    }

    pub(super) async fn is_watching(&self, job: &str, token: u64) -> Result<bool, Error> {
        let found = self.view().watchers(&watcher_row(job, token)).await?;
        Ok(self.id_of(job).is_some() && !found.is_empty())
    }

    /// Wakes and forgets the first watchers whose rows have this prefix. Returns whether more may follow.
    pub(super) async fn release_watchers(&mut self, prefix: &str) -> Result<bool, Error> {
        let watchers = self.view().watchers(prefix).await?;
        let is_full = watchers.len() == WATCHERS_PER_COMMIT;
        for (row, parent, token) in watchers {
            self.writer.put(WATCHERS_MAP, &row, None);
            self.wake_watcher(parent, token)?;
        }
        Ok(is_full)
    }

    /// Call it once a job has an outcome. One transaction may end many jobs, so a message wakes the watchers.
    pub(super) fn note_end_for_watchers(&mut self, job: &str) -> Result<(), Error> {
        let has_watchers = self.writer.content.head().maps.contains_key(WATCHERS_MAP);
        if !has_watchers || mutated(Mutant::EndWakesNoWatcher) {
            return Ok(());
        }
        let job = job.to_owned();
        self.send_to_self(&Message::WakeWatchers { job }, Duration::ZERO)
    }

    /// If the job has been started again, its watchers wait for that one.
    pub(super) async fn wake_watchers(&mut self, job: &str) -> Result<(), Error> {
        if self.id_of(job).is_none() && self.release_watchers(&watcher_rows(job)).await? {
            self.note_end_for_watchers(job)?;
        }
        Ok(())
    }
}
