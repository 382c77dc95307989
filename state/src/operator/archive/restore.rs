//! Merges a base and its segments into a backup.

use std::io::{Read, Seek, Write};
use std::ops::ControlFlow;
use std::time::Duration;

use funk::runtime::Environment;
use futures_util::TryStreamExt;

use super::archiver::RETRY_INTERVAL;
use super::merge::{MAX_SORT_BYTES, Sorter, position};
use super::{Archive, Moment, Result, intact};
use crate::api::client::EntityClient;
use crate::format::periods::portable;
use crate::internal::feed;
use crate::operator::backup::file::Writer;
use crate::operator::backup::{Progress, Summary};
use crate::store::Change;
use crate::wire::Origin;

/// Longer than another archiver takes to take over.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether a backup is compressed. Both forms have the same format.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Compression {
    /// For a file that is kept.
    Fast,
    /// For a file that is restored at once.
    None,
}

impl Archive {
    /// Waits up to ten seconds until the archive has all changes that a cluster has acknowledged, and returns whether it has.
    /// `None` if the archive does not continue that cluster's feed, or the feed cannot be read.
    ///
    /// # Errors
    ///
    /// If the bucket is unavailable.
    pub async fn catch_up(&self, client: &EntityClient) -> Result<Option<bool>> {
        let environment = Environment::current();
        let Some(Ok(head)) = environment
            .timeout(CATCH_UP_TIMEOUT, feed::head(client))
            .await
        else {
            return Ok(None);
        };
        let (bases, mut last) = (self.bases().await?, 0);
        // An outage of the bucket has also held up the archiver.
        let deadline = environment.now() + CATCH_UP_TIMEOUT;
        loop {
            last = self.last_number(&bases, last).await?;
            match intact(self.header(last).await)? {
                Ok(header) if header.end.timeline != head.end.timeline => return Ok(None),
                Ok(header) if header.end >= head.end => return Ok(Some(true)),
                _ if environment.now() >= deadline => return Ok(Some(false)),
                _ => environment.sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Writes a [backup](crate::backup) of the cluster as it was at a moment, in bounded memory.
    ///
    /// `temporary` is an empty file, which takes at most the changes since the moment's base. Both files are used on the calling thread.
    ///
    /// # Errors
    ///
    /// If an object is damaged, the bucket is unavailable, or a file cannot be written. The output is then no valid backup.
    pub async fn write_backup(
        &self,
        moment: &Moment,
        output: impl Write,
        compression: Compression,
        temporary: impl Read + Write + Seek,
        mut progress: impl FnMut(Progress),
    ) -> Result<Summary> {
        let total = moment.manifest.parts.len();
        self.check_parts(moment.base, 0..total).await?;
        let mut sorter = Sorter::new(temporary, MAX_SORT_BYTES);
        self.replay(moment, &mut progress, |_, rows| {
            rows.into_iter().try_for_each(|row| sorter.push(row))?;
            Ok(ControlFlow::Continue(()))
        })
        .await?;
        let mut changes = sorter.finish()?;

        let origin = Origin {
            cluster: moment.cluster().to_owned(),
            shards: moment.manifest.shards,
            taken_ms: moment.time_ms,
            suspension: None,
        };
        let mut writer = match compression {
            Compression::Fast => Writer::new(output, &origin, moment.source),
            Compression::None => {
                Writer::with(output, &origin, moment.source, flate2::Compression::none())
            }
        }?;
        let mut write = |row: Change| match portable(row) {
            Some(row) if row.value.is_some() => writer.write(&row),
            _ => Ok(()),
        };
        let (mut parts, mut done) = (self.parts(moment.base, 0..total), 0);
        while let Some(rows) = parts.try_next().await? {
            for mut row in rows {
                let own = position(&row);
                while let Some(change) = changes.next_until(Some(&own))? {
                    match position(&change) == own {
                        true => row = change,
                        false => write(change.1)?,
                    }
                }
                write(row.1)?;
            }
            done += 1;
            progress(Progress {
                phase: "parts of the base read",
                done,
                total: Some(total as u64),
            });
        }
        while let Some((_, change)) = changes.next_until(None)? {
            write(change)?;
        }
        Ok(writer.finish()?)
    }
}
