//! Reads the feed backwards for one entity, for the console and for the timelines of jobs.

use bytes::Bytes;

use super::Feed;
use crate::format::feed::Record;
use crate::format::feed::jobs::rows_of_jobs;
use crate::format::keys::Owner;
use crate::format::record::RecordKey;
use crate::store::feed::Stored;
use crate::types::feed::FeedError;
use crate::wire::feed::{Backwards, JobCommits, Recent, row_id};

/// One call reads the records that start within so many bytes.
const STRETCH_BYTES: u64 = 1 << 20;
const MAX_CHANGES: usize = 50;
/// The response ends with the change with which its values reach this size.
const MAX_VALUE_BYTES: usize = 1 << 20;
const MAX_WRITES: usize = 4_096;

impl Feed {
    /// The records of the stretch before an offset, oldest first. Also where that begins, unless the feed begins there.
    async fn stretch(&self, before: u64) -> Result<(Vec<Record>, Option<u64>), FeedError> {
        let timeline = self.timeline().await?;
        let bounds = self.publish().await?;
        let oldest = bounds.start.max(timeline.start.offset);
        let end = before.min(bounds.end.offset);
        let first = end.saturating_sub(STRETCH_BYTES).max(oldest);
        let stored = match first < end {
            true => self.ask(self.store()?.records(first..end)).await?,
            false => Vec::new(),
        };
        self.confirm(timeline).await?;
        let records = stored.into_iter().map(|it: Stored| Record {
            end: it.start.after(&it.bytes).on(timeline.id),
            time_ms: it.time_ms,
            bytes: it.bytes,
        });
        Ok((records.collect(), (first > oldest).then_some(first)))
    }

    pub(super) async fn job_commits(
        &self,
        kind: &str,
        key: &Bytes,
        before: u64,
    ) -> Result<JobCommits, FeedError> {
        let entity = RecordKey::checked(kind, key)?;
        let (records, before) = self.stretch(before).await?;
        let (owner, mut commits) = (Owner::of(&entity), Vec::new());
        for record in &records {
            let rows = record.rows()?.into_iter().map(|(_, row)| row);
            let rows = rows_of_jobs(&entity, owner, rows);
            commits.extend((!rows.is_empty()).then_some((record.time_ms, rows)));
        }
        Ok(JobCommits {
            commits,
            since_ms: records.first().map(|record| record.time_ms),
            before,
        })
    }

    pub(super) async fn recent(
        &self,
        kind: &str,
        key: &Bytes,
        from: Option<Backwards>,
    ) -> Result<Recent, FeedError> {
        let owner = Owner::of(&RecordKey::checked(kind, key)?);
        let before = from.map_or(u64::MAX, |from| from.before);
        let (records, before) = self.stretch(before).await?;
        let mut recent = Recent::default();
        let (mut skipped, mut value_bytes) = (from.map_or(0, |from| from.skipped), 0);
        for record in records.into_iter().rev() {
            let time_ms = record.time_ms;
            recent.since_ms = Some(time_ms);
            let rows = record.rows()?.into_iter().rev().map(|(_, row)| row);
            let written = rows.filter(|row| row.value.is_some() && owner.has_row(&row.key));
            let written = written.take(MAX_WRITES - recent.writes.len());
            (recent.writes).extend(written.map(|row| (row_id(&row.key), time_ms)));
            let changes = record.changes()?.into_iter().rev();
            let own = changes.filter(|change| change.kind == kind && change.key == *key);
            for (number, change) in own.enumerate().skip(std::mem::take(&mut skipped)) {
                if recent.changes.len() >= MAX_CHANGES || value_bytes >= MAX_VALUE_BYTES {
                    recent.next = Some(Backwards {
                        before: record.start().offset + 1,
                        skipped: number,
                    });
                    return Ok(recent);
                }
                value_bytes += change.event.value().map_or(0, |value| value.data.len());
                recent.changes.push(change);
            }
        }
        recent.next = before.map(|before| Backwards { before, skipped: 0 });
        Ok(recent)
    }
}
