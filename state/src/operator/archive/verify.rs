//! Reads a whole archive, to find what is missing or corrupt.

use std::collections::BTreeSet;
use std::ops::Range;

use futures_util::StreamExt;
use serde::Serialize;

use super::format::{Base, END, Header, Manifest, PARTS, Segment, first_number, numbers};
use super::objects::{MISSING, check_link, missing_segments};
use super::{Archive, ArchiveError, Damage, Result, Window, intact};
use crate::operator::backup::Progress;

/// Bounds the names of segments in memory.
const MAX_LISTED: u64 = 100_000;

/// What [`Archive::verify`] has found.
#[derive(Clone, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Report {
    /// How many objects were checked.
    pub objects: u64,
    /// Those that are missing or corrupt.
    pub damaged: Vec<Damage>,
    /// The times that can be restored without them, in the order in which they were written.
    pub windows: Vec<Window>,
    /// The time of the newest intact segment. If the last window ends at another time, the newest changes have no base.
    pub end_ms: u64,
    /// The first part of each base that has no manifest. It is being written, was interrupted, or has lost it.
    pub incomplete: Vec<String>,
}

impl Report {
    fn count<T>(&mut self, result: Result<T>) -> Result<Option<T>> {
        self.objects += 1;
        let result = intact(result)?;
        Ok(result.map_err(|damage| self.damaged.push(damage)).ok())
    }

    fn count_missing(&mut self, segments: Range<u64>) {
        if !segments.is_empty() {
            self.objects += segments.end - segments.start;
            self.damaged.push(missing_segments(segments));
        }
    }
}

/// Intact segments that continue each other.
struct Stretch {
    first: u64,
    last: u64,
    header: Header,
}

fn extend(stretches: &mut Vec<Stretch>, number: u64, segment: Segment) -> Result<()> {
    for commit in &segment.commits {
        commit.rows()?;
    }
    let (header, last) = (segment.header, number);
    match stretches.last_mut() {
        Some(open) if open.last + 1 == number && header.chain != number => {
            check_link(number, &header, open.header.end)?;
            (open.last, open.header) = (last, header);
        }
        _ => stretches.push(Stretch {
            first: number,
            last,
            header,
        }),
    }
    Ok(())
}

/// The times for which a restore chooses an intact base, and finds all segments.
fn windows(bases: &[(Base, bool)], stretches: &[Stretch]) -> Vec<Window> {
    let (mut windows, mut number, mut superseded_ms) = (Vec::<Window>::new(), 0, u64::MAX);
    for (base, is_intact) in bases.iter().rev() {
        if base.chain != number {
            (number, superseded_ms) = (base.chain, u64::MAX);
        }
        let covers = |stretch: &&Stretch| stretch.first <= base.first && base.last <= stretch.last;
        let from_ms = base.time_ms;
        if *is_intact
            && from_ms < superseded_ms
            && let Some(stretch) = stretches.iter().find(covers)
        {
            let until_ms = stretch.header.time_ms.min(superseded_ms - 1);
            match windows.last_mut() {
                Some(next) if next.number == number && next.from_ms == until_ms + 1 => {
                    next.from_ms = from_ms;
                }
                _ => windows.push(Window {
                    from_ms,
                    until_ms,
                    number,
                }),
            }
        }
        superseded_ms = superseded_ms.min(from_ms);
    }
    windows.reverse();
    windows
}

impl Archive {
    /// Reads those of these segments that a listing has.
    async fn verify_segments(
        &self,
        all: Range<u64>,
        report: &mut Report,
        mut show: impl FnMut(u64),
    ) -> Result<Vec<Stretch>> {
        let (mut stretches, mut unlisted, mut expected) = (Vec::new(), all.start, all.start);
        while unlisted < all.end
            && let Some(start) = self.first_segment_in(unlisted..all.end).await?
        {
            unlisted = all.end.min(start + MAX_LISTED);
            let listed = self.list_segments(start..unlisted).await?;
            let mut segments = self.segments(listed.into_iter());
            while let Some((number, segment)) = segments.next().await {
                show(number.saturating_sub(all.start));
                report.count_missing(expected..number);
                report.count(segment.and_then(|own| extend(&mut stretches, number, own)))?;
                expected = number + 1;
            }
        }
        report.count_missing(expected..all.end);
        Ok(stretches)
    }

    /// Returns whether the base is intact. `listed` has the names of all parts.
    async fn verify_base(
        &self,
        base: Base,
        listed: &BTreeSet<String>,
        report: &mut Report,
        mut show: impl FnMut(),
    ) -> Result<bool> {
        let known = report.damaged.len();
        let manifest = report.count::<Manifest>(self.read(&base.name()).await)?;
        let indexes = 0..manifest.map_or(0, |own| own.parts.len());
        let (found, missing): (Vec<_>, Vec<_>) =
            indexes.partition(|index| listed.contains(&base.part(*index)));
        for index in missing {
            report.count::<()>(Err(ArchiveError::damaged(&base.part(index), MISSING)))?;
        }
        let mut parts = self.parts(base, found.into_iter());
        while let Some(part) = parts.next().await {
            show();
            report.count(part)?;
        }
        Ok(report.damaged.len() == known)
    }

    /// Checks every object that a restore could need. An archiver may run meanwhile.
    ///
    /// # Errors
    ///
    /// If the bucket is unavailable, or an object has the format of a newer release.
    pub async fn verify(&self, mut progress: impl FnMut(Progress)) -> Result<Report> {
        let mut show = |phase, done, total| {
            let total = Some(total);
            progress(Progress { phase, done, total });
        };
        let (bases, mut report) = (self.bases().await?, Report::default());
        let parts = BTreeSet::from_iter(self.list(PARTS, 0..END).await?);
        let is_orphan = |name: &&String| matches!(numbers(name), Some([_, id, 0]) if bases.iter().all(|base| base.id != id));
        report.incomplete = parts.iter().filter(is_orphan).cloned().collect();
        let Some(first) = bases.first().map(|base| base.first) else {
            return Ok(report);
        };
        let end = self.last_number(&bases, 0).await? + 1;
        let show_segments = |done| show("segments verified", done, end - first);
        let stretches = self.verify_segments(first..end, &mut report, show_segments);
        let (stretches, mut checked) = (stretches.await?, Vec::new());
        for (done, base) in (0..).zip(&bases) {
            let show_bases = || show("bases verified", done, bases.len() as u64);
            let is_intact = self.verify_base(*base, &parts, &mut report, show_bases);
            checked.push((*base, is_intact.await?));
        }
        // What was pruned meanwhile is not missing.
        let kept = self.bases().await?.first().map_or(0, |base| base.first);
        checked.retain(|(base, _)| base.first >= kept);
        report.damaged.retain(|damage| {
            first_number(&damage.object).is_some_and(|number| number + damage.following >= kept)
        });
        report.end_ms = stretches.last().map_or(0, |last| last.header.time_ms);
        report.windows = windows(&checked, &stretches);
        Ok(report)
    }
}
