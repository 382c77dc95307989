//! Which times an archive has, and the commits that lead to one of them: rules A2 and A4.

use std::fmt;
use std::ops::ControlFlow;

use futures_util::StreamExt;
use jiff::Timestamp;
use serde::Serialize;

use super::format::{Base, Manifest};
use super::objects::check_link;
use super::{Archive, ArchiveError, Damage, Result, intact};
use crate::mutants::{Mutant, mutated};
use crate::operator::backup::Progress;
use crate::store::control::Row;

/// An error names so many windows, which are the nearest to its time.
const MAX_NAMED_WINDOWS: usize = 4;

/// Writes milliseconds since 1970 as RFC 3339 does, in UTC.
pub fn format_time(time_ms: u64) -> String {
    match i64::try_from(time_ms).map(Timestamp::from_millisecond) {
        Ok(Ok(time)) => format!("{time:.3}"),
        _ => time_ms.to_string(),
    }
}

/// Times that can be restored, in milliseconds since 1970. Both ends are included.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[non_exhaustive]
pub struct Window {
    /// The first.
    pub from_ms: u64,
    /// The last.
    pub until_ms: u64,
}

impl fmt::Display for Window {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [from, until] = [self.from_ms, self.until_ms].map(format_time);
        write!(f, "{from} to {until}")
    }
}

/// A time that an archive has.
#[derive(Clone, Debug)]
pub struct Moment {
    pub(super) time_ms: u64,
    pub(super) base: Base,
    pub(super) manifest: Manifest,
    /// The last segment of its chain.
    last: u64,
}

impl Moment {
    /// In milliseconds since 1970.
    pub fn time_ms(&self) -> u64 {
        self.time_ms
    }

    /// The time of the base from which it is computed.
    pub fn base_ms(&self) -> u64 {
        self.base.time_ms
    }

    /// The name of the archived cluster.
    pub fn cluster(&self) -> &str {
        &self.manifest.before.cluster
    }
}

pub(super) struct Chain {
    pub(super) window: Window,
    bases: Vec<Base>,
    last: u64,
}

/// The chains that have a base, oldest first.
pub(super) struct Chains {
    pub(super) all: Vec<Chain>,
    /// A segment after the last chain's end, so that this end is not the latest time.
    pub(super) damage: Option<Damage>,
    /// The time of the newest segment, whose chain may have no base.
    end_ms: u64,
}

impl Chains {
    pub(super) fn lacks(&self, time_ms: u64) -> ArchiveError {
        let before = self.all.partition_point(|c| c.window.from_ms <= time_ms);
        let near = &self.all[before.saturating_sub(MAX_NAMED_WINDOWS / 2)..];
        let near = near.iter().take(MAX_NAMED_WINDOWS);
        let near = Vec::from_iter(near.map(|chain| chain.window.to_string())).join(", and ");
        let place = match (before, &self.damage) {
            (_, Some(damage)) if before == self.all.len() => {
                return ArchiveError::Damaged(damage.clone());
            }
            _ if self.all.is_empty() => {
                let text = "the archive has no base; check its URL, and that `funk state archive` has reported one";
                return ArchiveError::NoSuchTime(text.to_owned());
            }
            (0, _) => "before the start",
            _ if time_ms > self.end_ms => "after the end",
            _ if before == self.all.len() => "without a base, in the newest part",
            _ => "in a gap",
        };
        let time = format_time(time_ms);
        ArchiveError::NoSuchTime(format!(
            "{time} is {place} of the archive; choose a time from {near}"
        ))
    }
}

impl Archive {
    /// Reads only the last segment of each chain.
    pub(super) async fn chains(&self) -> Result<Chains> {
        let mut bases = self.bases().await?;
        let (mut all, mut damage, mut end_ms) = (Vec::new(), None, 0);
        let mut last = self.last_number(&bases, 0).await?;
        while bases.iter().any(|base| base.last <= last) {
            match intact(self.header(last).await)? {
                Ok(header) => {
                    end_ms = header.time_ms.max(end_ms);
                    let is_own = |base: &mut Base| base.chain == header.chain && base.last <= last;
                    let bases = Vec::from_iter(bases.extract_if(.., is_own));
                    if let Some(from_ms) = bases.iter().map(|base| base.time_ms).min() {
                        let until_ms = header.time_ms;
                        all.push(Chain {
                            window: Window { from_ms, until_ms },
                            bases,
                            last,
                        });
                    }
                    last = last.min(header.chain);
                }
                Err(found) if all.is_empty() => damage = Some(found),
                Err(_) => {}
            }
            last = last.saturating_sub(1);
        }
        all.reverse();
        Ok(Chains {
            all,
            damage,
            end_ms,
        })
    }

    /// Returns the times that the archive has, oldest first. Unlike [`verify`](Self::verify), it reads few objects.
    ///
    /// # Errors
    ///
    /// If the bucket is unavailable.
    pub async fn windows(&self) -> Result<Vec<Window>> {
        let chains = self.chains().await?;
        Ok(chains.all.iter().map(|chain| chain.window).collect())
    }

    /// Finds a time, in milliseconds since 1970, or else the latest.
    ///
    /// # Errors
    ///
    /// If no window has the time, an object is damaged, or the bucket is unavailable.
    pub async fn find(&self, time_ms: Option<u64>) -> Result<Moment> {
        let chains = self.chains().await?;
        let latest = chains.damage.is_none().then_some(chains.end_ms);
        let time_ms = time_ms.or(latest).unwrap_or(u64::MAX);
        let chain = chains.all.iter().rfind(|Chain { window, .. }| {
            window.from_ms <= time_ms
                && (time_ms <= window.until_ms || mutated(Mutant::ArchiveHidesGap))
        });
        let chain = chain.ok_or_else(|| chains.lacks(time_ms))?;
        self.moment(chain, time_ms).await
    }

    /// The time is in the chain's window.
    pub(super) async fn moment(&self, chain: &Chain, time_ms: u64) -> Result<Moment> {
        let base = chain.bases.iter().rfind(|base| base.time_ms <= time_ms);
        let base = *base.expect("a window begins with a base");
        Ok(Moment {
            time_ms,
            base,
            manifest: self.read(&base.name()).await?,
            last: chain.last,
        })
    }

    /// Visits the time and the rows of each commit, from the start of the moment's base to the moment.
    pub(super) async fn replay(
        &self,
        moment: &Moment,
        progress: &mut impl FnMut(Progress),
        mut visit: impl FnMut(u64, Vec<Row>) -> Result<ControlFlow<()>>,
    ) -> Result<()> {
        let before = &moment.manifest.before;
        let seconds = |time_ms: u64| time_ms.saturating_sub(before.time_ms) / 1_000;
        let (mut end, mut reached_ms) = (before.end, before.time_ms);
        let mut segments = self.segments(moment.base.first..=moment.last);
        while reached_ms <= moment.time_ms
            && let Some((number, segment)) = segments.next().await
        {
            progress(Progress {
                phase: "seconds of changes read",
                done: seconds(reached_ms),
                total: Some(seconds(moment.time_ms)),
            });
            let linked = segment.and_then(|s| check_link(number, &s.header, end).map(|()| s));
            let segment = match intact(linked)? {
                Ok(segment) => segment,
                // It has no commit from before the moment.
                Err(_) if reached_ms == moment.time_ms && number > moment.base.last => break,
                Err(damage) => return Err(ArchiveError::Damaged(damage)),
            };
            (end, reached_ms) = (segment.header.end, segment.header.time_ms);
            if mutated(Mutant::BaseSkipsReplay) && number <= moment.base.last {
                continue;
            }
            for commit in segment.commits {
                if commit.time_ms > moment.time_ms
                    || visit(commit.time_ms, commit.rows()?)?.is_break()
                {
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}
