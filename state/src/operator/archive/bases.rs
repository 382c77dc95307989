//! Takes bases, and prunes: rules A3 and A5.

use std::convert::Infallible;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use serde::Serialize;

use super::archiver::{Archiver, RETRY_INTERVAL, Tip};
use super::format::{BASES, Base, Manifest, OBJECT_BYTES, PARTS, SEGMENTS};
use super::merge::position;
use super::objects::sealed;
use super::{ArchiveError, Event, Result, intact};
use crate::internal::feed::{self, Point};
use crate::later;
use crate::mutants::{Mutant, mutated};
use crate::types::feed::{FeedError, Gap};
use crate::types::limits::MAX_COMMIT_BYTES;

const DEFAULT_BASE_INTERVAL: Duration = Duration::from_secs(24 * 3_600);
/// Fewer changes than this are quick to replay, however small the base is.
const MIN_REPLAY_BYTES: u64 = 1 << 30;
/// How often the bases are listed.
const CHECK_INTERVAL: Duration = Duration::from_secs(15);
/// How much a segment adds to the age of a base. That is a tenth more than their interval, so that short outages delay no pruning.
const COUNTED_SEGMENT_MS: u64 = 2_200;

impl Archiver<'_> {
    pub(super) async fn maintain(&self) -> Infallible {
        let keep = self.options.keep.unwrap_or(Duration::MAX);
        let default = DEFAULT_BASE_INTERVAL.min(keep);
        let interval = self.options.base_interval.unwrap_or(default);
        let mut pruned = 0;
        loop {
            let tip = self.await_tip(|tip| tip.is_own).await;
            // First, because a full bucket takes no base.
            if let Err(error) = self.prune(&tip, keep, &mut pruned).await {
                self.warn(format!("old objects cannot be deleted: {error}"));
            }
            let pause = match self.renew_base(interval).await {
                Ok(()) => CHECK_INTERVAL.min(interval / 4).max(RETRY_INTERVAL),
                Err(error) => {
                    self.warn(format!("the base begins again: {error}"));
                    RETRY_INTERVAL
                }
            };
            let new_chain = self.await_tip(|new| new.header.chain != tip.header.chain);
            self.environment.timeout(pause, new_chain).await;
        }
    }

    async fn is_base_due(&self, Tip { header, .. }: &Tip, interval: Duration) -> Result<bool> {
        let newest = self.archive.bases().await?.pop();
        let Some(base) = newest.filter(|base| base.chain == header.chain) else {
            if self.based_chain.swap(0, Relaxed) == header.chain {
                let reason = "its bases were deleted by something else".to_owned();
                (self.report)(Event::Gap { reason });
            }
            return Ok(true);
        };
        let Ok(manifest) = intact::<Manifest>(self.archive.read(&base.name()).await)? else {
            return Ok(true);
        };
        self.based_chain.store(base.chain, Relaxed);
        let changes = header
            .chain_bytes
            .saturating_sub(manifest.before.chain_bytes);
        Ok(header.time_ms >= later(base.time_ms, interval)
            || changes >= manifest.bytes.saturating_mul(2).max(MIN_REPLAY_BYTES))
    }

    /// Takes a base if one is due.
    async fn renew_base(&self, interval: Duration) -> Result<()> {
        let tip = self.await_tip(|tip| tip.is_own).await;
        if !self.is_base_due(&tip, interval).await? {
            return Ok(());
        }
        let mut base = Base {
            first: tip.number + 1,
            last: tip.number + 1,
            chain: tip.header.chain,
            time_ms: tip.header.time_ms,
            id: self.environment.next_seed(),
        };
        let mut manifest = Manifest {
            before: tip.header,
            shards: feed::head(self.client).await?.shards,
            bytes: 0,
            parts: Vec::new(),
        };
        let scanned = async {
            let end = self.scan(&base, &mut manifest).await?;
            self.await_segment(&base, end).await
        };
        match scanned.await {
            Ok(_) if mutated(Mutant::BaseValidEarly) => {}
            Ok(tip) => (base.last, base.time_ms) = (tip.number, tip.header.time_ms),
            Err(error) => {
                let parts = (0..manifest.parts.len()).map(|index| base.part(index));
                self.archive.delete(parts.collect()).await?;
                return Err(error);
            }
        }
        let (time_ms, bytes) = (base.time_ms, manifest.bytes);
        self.write(&base.name(), manifest).await?;
        self.based_chain.store(base.chain, Relaxed);
        (self.report)(Event::Base { time_ms, bytes });
        Ok(())
    }

    /// Writes the parts. Returns a position that follows all that they hold.
    async fn scan(&self, base: &Base, manifest: &mut Manifest) -> Result<Point> {
        let (start, mut after, mut rows, mut bytes) = (manifest.before.end, None, Vec::new(), 0);
        loop {
            let page = match feed::rows(self.client, start, after.clone(), MAX_COMMIT_BYTES).await {
                // A large base must not begin again for each outage.
                Err(FeedError::Cluster(error)) => {
                    self.warn(error);
                    self.environment.sleep(RETRY_INTERVAL).await;
                    continue;
                }
                page => page?,
            };
            after = page.rows.last().map(position);
            bytes += page.rows.iter().map(|(_, row)| row.bytes()).sum::<usize>();
            rows.extend(page.rows);
            if (after.is_none() || bytes >= OBJECT_BYTES)
                && let Some((first, last)) = rows.first().zip(rows.last())
            {
                let name = base.part(manifest.parts.len());
                manifest.parts.push(first.0..=last.0);
                manifest.bytes += std::mem::take(&mut bytes) as u64;
                self.write(&name, std::mem::take(&mut rows)).await?;
            }
            if after.is_none() {
                return Ok(page.end);
            }
        }
    }

    /// Waits until the base's chain has reached a position.
    async fn await_segment(&self, base: &Base, end: Point) -> Result<Tip> {
        self.flush.notify_one();
        let has_ended = |tip: &Tip| tip.header.chain != base.chain;
        let has_reached = |tip: &Tip| tip.number >= base.first && tip.header.end >= end;
        let tip = self.await_tip(|tip| has_ended(tip) || has_reached(tip));
        let tip = Some(tip.await).filter(|tip| !has_ended(tip));
        tip.ok_or(ArchiveError::Feed(FeedError::Gap(Gap::Trimmed)))
    }

    /// The name is random, so an object that exists already is from an attempt whose response was lost.
    async fn write(&self, name: &str, content: impl Serialize + Send + 'static) -> Result<()> {
        let object = sealed(name, content).await?;
        while let Err(error) = self.archive.create(name, object.clone()).await {
            self.warn(error);
            self.environment.sleep(RETRY_INTERVAL).await;
        }
        Ok(())
    }

    /// `pruned` is the number below which this archiver has deleted everything.
    async fn prune(&self, tip: &Tip, keep: Duration, pruned: &mut u64) -> Result<()> {
        let now_ms = (self.environment.wall_nanos() / 1_000_000).min(tip.header.time_ms);
        let is_old = |base: &Base| {
            let segments = tip.number.saturating_sub(base.last);
            let is_confirmed = segments.saturating_mul(COUNTED_SEGMENT_MS) >= later(0, keep)
                || mutated(Mutant::PrunesAfterClockStep);
            later(base.time_ms, keep) <= now_ms && is_confirmed || mutated(Mutant::PrunesNeededBase)
        };
        let kept = self.archive.bases().await?.into_iter().rfind(is_old);
        let Some(Base { first, time_ms, .. }) = kept.filter(|base| base.first > *pruned) else {
            return Ok(());
        };
        let mut objects = 0;
        for folder in [BASES, PARTS, SEGMENTS] {
            let names = self.archive.list(folder, 0..first).await?;
            objects += names.len() as u64;
            self.archive.delete(names).await?;
        }
        *pruned = first;
        if objects > 0 {
            (self.report)(Event::Pruned { time_ms, objects });
        }
        Ok(())
    }
}
