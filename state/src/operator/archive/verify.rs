//! Reads a whole archive, to find what is missing or corrupt.

use futures_util::StreamExt;
use serde::Serialize;

use super::format::{Base, END, Header, Manifest, PARTS, numbers};
use super::objects::check_link;
use super::{Archive, Damage, Result, Window, intact};
use crate::operator::backup::Progress;

/// What [`Archive::verify`] has found.
#[derive(Clone, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Report {
    /// How many objects were checked.
    pub objects: u64,
    /// Those that are missing or corrupt.
    pub damaged: Vec<Damage>,
    /// The times that can be restored without them, oldest first.
    pub windows: Vec<Window>,
    /// The time of the newest intact segment. If the last window ends earlier, the newest changes have no base.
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
}

/// Intact segments that continue each other.
struct Stretch {
    first: u64,
    last: u64,
    header: Header,
}

/// The times for which a restore chooses an intact base, and finds all segments.
fn windows(bases: &[(Base, bool)], stretches: &[Stretch]) -> Vec<Window> {
    let (mut windows, mut superseded_ms) = (Vec::<Window>::new(), u64::MAX);
    for (base, is_intact) in bases.iter().rev() {
        let covers = |stretch: &&Stretch| stretch.first <= base.first && base.last <= stretch.last;
        let from_ms = base.time_ms;
        if *is_intact
            && from_ms < superseded_ms
            && let Some(stretch) = stretches.iter().find(covers)
        {
            let until_ms = stretch.header.time_ms.min(superseded_ms - 1);
            match windows.last_mut() {
                Some(next) if next.from_ms == until_ms + 1 => next.from_ms = from_ms,
                _ => windows.push(Window { from_ms, until_ms }),
            }
        }
        superseded_ms = superseded_ms.min(from_ms);
    }
    windows.reverse();
    windows
}

impl Archive {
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
        report.incomplete = self.list(PARTS, 0..END).await?;
        report.incomplete.retain(|name| {
            matches!(numbers(name), Some([_, id, 0]) if bases.iter().all(|base| base.id != id))
        });
        let Some(first) = bases.first().map(|base| base.first) else {
            return Ok(report);
        };
        let last = self.last_number(&bases, 0).await?;
        let (mut segments, mut stretches) = (self.segments(first..=last), Vec::<Stretch>::new());
        while let Some((number, segment)) = segments.next().await {
            show("segments verified", number - first, last + 1 - first);
            let checked = segment.and_then(|segment| {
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
            });
            report.count(checked)?;
        }
        let mut checked = Vec::new();
        for base in &bases {
            let known = report.damaged.len();
            let manifest = report.count::<Manifest>(self.read(&base.name()).await)?;
            let mut parts = self.parts(*base, 0..manifest.map_or(0, |own| own.parts.len()));
            while let Some(part) = parts.next().await {
                show("bases verified", checked.len() as u64, bases.len() as u64);
                report.count(part)?;
            }
            checked.push((*base, report.damaged.len() == known));
        }
        // What was pruned meanwhile is not missing.
        let kept = self.bases().await?.first().map_or(0, |base| base.first);
        checked.retain(|(base, _)| base.first >= kept);
        report.damaged.retain(|damage| {
            let number = damage.object.split(['/', '-']).nth(1);
            number.and_then(|number| number.parse().ok()) >= Some(kept)
        });
        report.end_ms = stretches.last().map_or(0, |last| last.header.time_ms);
        report.windows = windows(&checked, &stretches);
        Ok(report)
    }
}
