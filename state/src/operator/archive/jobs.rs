//! The jobs of one entity in an archive.

use std::ops::{ControlFlow, RangeInclusive};

use super::{Archive, ArchiveError, Result, Window};
use crate::format::feed::jobs::rows_of_jobs;
use crate::format::keys::Owner;
use crate::format::record::RecordKey;
use crate::operator::backup::Progress;
use crate::operator::past_jobs::{Commit, PastJob, Replay};

impl Archive {
    /// Visits the jobs that an entity had within these times, in the order of their ends. It reads all changes of the cluster in that period.
    ///
    /// Returns the parts of the period that the archive has.
    ///
    /// # Errors
    ///
    /// If the archive has none of the times, an object is damaged, or the bucket is unavailable.
    pub async fn past_jobs(
        &self,
        kind: &str,
        key: &[u8],
        times_ms: RangeInclusive<u64>,
        mut progress: impl FnMut(Progress),
        mut visit: impl FnMut(PastJob),
    ) -> Result<Vec<Window>> {
        let (entity, chains) = (RecordKey::checked(kind, key)?, self.chains().await?);
        let (owner, mut covered) = (Owner::of(&entity), Vec::new());
        for (chain, window) in chains.within(&times_ms) {
            let mut moment = self.moment(chain, window.from_ms).await?;
            moment.time_ms = window.until_ms;
            let mut replay = Replay::default();
            self.replay(&moment, &mut progress, |time_ms, rows| {
                let rows = rows_of_jobs(&entity, owner, rows.into_iter().map(|(_, row)| row));
                if !rows.is_empty() {
                    let ended = replay.apply(Commit::new(&entity, time_ms, rows));
                    let wanted = ended.into_iter().filter(|_| time_ms >= window.from_ms);
                    wanted.for_each(&mut visit);
                }
                Ok::<_, ArchiveError>(ControlFlow::Continue(()))
            })
            .await?;
            replay.finish().for_each(&mut visit);
            covered.push(window);
        }
        chains.check_covered(covered, &times_ms)
    }
}
