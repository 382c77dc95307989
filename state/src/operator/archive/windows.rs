//! Which times an archive has, and the commits that lead to one of them: rules A2, A4 and A8.

use std::fmt;
use std::ops::{ControlFlow, RangeInclusive};

use funk::ids::ClusterId;
use futures_util::StreamExt;
use jiff::Timestamp;
use serde::Serialize;

use super::format::{Base, Manifest};
use super::objects::{MISSING, check_link, missing_segments};
use super::{Archive, ArchiveError, Damage, Result, intact};
use crate::mutants::{Mutant, mutated};
use crate::operator::backup::Progress;
use crate::store::control::Row;
use crate::wire::lineage::Source;

/// An error names so many windows, which are the nearest to its time.
const MAX_NAMED_WINDOWS: usize = 4;
const WITHOUT_BASE: &str = "without a base, in the newest part";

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
    /// Identifies it for [`Archive::find_in`]. A window that was written later has a higher number.
    pub number: u64,
}

impl fmt::Display for Window {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [from, until] = [self.from_ms, self.until_ms].map(format_time);
        write!(f, "{from} to {until}")
    }
}

pub(super) fn describe_choices(choices: &[Window]) -> String {
    let describe = |window: &Window| format!("--window {} ({window})", window.number);
    let named = Vec::from_iter(choices.iter().map(describe)).join(" or ");
    match choices.len() {
        1 => named + ", which is from before that; the archive lacks the later meaning",
        _ => named + "; the last is the most recent",
    }
}

/// What [`Archive::overview`] has found.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Overview {
    /// The times that the archive has, in the order in which they were written.
    pub windows: Vec<Window>,
    /// A damaged segment after the last window. The latest time cannot be restored then.
    pub damage: Option<Damage>,
}

/// A time that an archive has.
#[derive(Clone, Debug)]
pub struct Moment {
    pub(super) time_ms: u64,
    pub(super) base: Base,
    pub(super) manifest: Manifest,
    /// The last segment of its chain.
    last: u64,
    pub(crate) source: Option<Source>,
}

impl Moment {
    /// The timeline of the feed that it is part of.
    pub(crate) fn timeline(&self) -> u64 {
        self.manifest.before.end.timeline
    }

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

    /// Its id, which tells it from copies with that name. Release 0.1.3 has not recorded it.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.source.map(|source| source.cluster)
    }

    /// The [number](Window::number) of its window.
    pub fn window(&self) -> u64 {
        self.base.chain
    }
}

pub(super) struct Chain {
    pub(super) window: Window,
    bases: Vec<Base>,
    last: u64,
    /// The size of its commits.
    bytes: u64,
    /// The earliest time with which a later chain begins.
    later_start_ms: u64,
}

impl Chain {
    fn has(&self, time_ms: u64) -> bool {
        self.window.from_ms <= time_ms
            && (time_ms <= self.window.until_ms || mutated(Mutant::ArchiveHidesGap))
    }

    /// Whether the clock has gone back since, to this time or before it.
    fn is_repeated(&self, time_ms: u64) -> bool {
        self.later_start_ms < self.window.until_ms
            && self.later_start_ms <= time_ms
            && !mutated(Mutant::RepeatedTimeGuessed)
    }
}

/// The chains that have a base, in the order in which they were written.
#[derive(Default)]
pub(super) struct Chains {
    pub(super) all: Vec<Chain>,
    /// A segment after the last chain's end, so that this end is not the latest time.
    pub(super) damage: Option<Damage>,
    /// The time and the chain of the newest segment. That chain may have no base.
    end: Option<(u64, u64)>,
}

impl Chains {
    /// The chains that have some of these times, each with that part of its window.
    pub(super) fn within(
        &self,
        times_ms: &RangeInclusive<u64>,
    ) -> impl Iterator<Item = (&Chain, Window)> {
        self.all.iter().filter_map(|chain| {
            let window = Window {
                from_ms: chain.window.from_ms.max(*times_ms.start()),
                until_ms: chain.window.until_ms.min(*times_ms.end()),
                ..chain.window
            };
            (window.from_ms <= window.until_ms).then_some((chain, window))
        })
    }

    /// Fails if none of these times was `covered`, or a damaged object has cut them short.
    pub(super) fn check_covered(
        &self,
        covered: Vec<Window>,
        times_ms: &RangeInclusive<u64>,
    ) -> Result<Vec<Window>> {
        let last = self.all.last();
        let is_cut = last.is_some_and(|last| last.window.until_ms < *times_ms.end());
        match &self.damage {
            _ if covered.is_empty() => Err(self.lacks(*times_ms.start())),
            Some(damage) if is_cut => Err(ArchiveError::Damaged(damage.clone())),
            _ => Ok(covered),
        }
    }

    pub(super) fn lacks(&self, time_ms: u64) -> ArchiveError {
        let is_after = |chain: &Chain| chain.window.from_ms <= time_ms;
        let is_after_last = self.all.last().is_none_or(is_after);
        let place = match &self.damage {
            Some(damage) if is_after_last => return ArchiveError::Damaged(damage.clone()),
            _ if !self.all.iter().any(is_after) => "before the start",
            _ if self.end.is_some_and(|(end_ms, _)| time_ms > end_ms) => "after the end",
            _ if is_after_last => WITHOUT_BASE,
            _ => "in a gap",
        };
        self.no_such_time(time_ms, place)
    }

    fn no_such_time(&self, time_ms: u64, place: &str) -> ArchiveError {
        if self.all.is_empty() {
            let text = "the archive has no base; check its URL, and that `funk state archive` has reported one";
            return ArchiveError::NoSuchTime(text.to_owned());
        }
        let mut windows = Vec::from_iter(self.all.iter().map(|chain| chain.window));
        windows.sort_by_key(|window| window.from_ms);
        let before = windows.partition_point(|window| window.from_ms <= time_ms);
        let near = &windows[before.saturating_sub(MAX_NAMED_WINDOWS / 2)..];
        let near = near.iter().take(MAX_NAMED_WINDOWS).map(Window::to_string);
        let (time, near) = (format_time(time_ms), Vec::from_iter(near).join(", and "));
        ArchiveError::NoSuchTime(format!(
            "{time} is {place} of the archive; choose a time from {near}"
        ))
    }

    /// The chain of the newest segment, even if an earlier chain has later times.
    fn latest(&self) -> Result<&Chain> {
        if let Some(damage) = &self.damage {
            return Err(ArchiveError::Damaged(damage.clone()));
        }
        let (end_ms, number) = self.end.unwrap_or_default();
        let newest = self.all.last().filter(|last| last.window.number == number);
        newest.ok_or_else(|| self.no_such_time(end_ms, WITHOUT_BASE))
    }

    fn with_time(&self, time_ms: u64) -> Result<&Chain> {
        let found = Vec::from_iter(self.all.iter().filter(|chain| chain.has(time_ms)));
        if found.iter().any(|chain| chain.is_repeated(time_ms)) {
            let choices = found.iter().map(|chain| chain.window).collect();
            return Err(ArchiveError::AmbiguousTime { time_ms, choices });
        }
        found.last().copied().ok_or_else(|| self.lacks(time_ms))
    }
}

impl Archive {
    /// Reads only the first and the last segment of each chain.
    pub(super) async fn chains(&self) -> Result<Chains> {
        let (mut bases, mut chains) = (self.bases().await?, Chains::default());
        let Some(oldest) = bases.first().map(|base| base.first) else {
            return Ok(chains);
        };
        let (mut last, mut later_start_ms) = (self.last_number(&bases, 0).await?, u64::MAX);
        while bases.iter().any(|base| base.last <= last) {
            let header = match intact(self.header(last).await)? {
                Ok(header) => header,
                Err(damage) => {
                    let previous = self.previous_number(last).await?;
                    if chains.all.is_empty() {
                        chains.damage = Some(match damage.problem {
                            MISSING => missing_segments(oldest.max(previous + 1)..last + 1),
                            _ => damage,
                        });
                    }
                    last = previous;
                    continue;
                }
            };
            let (number, until_ms) = (header.chain, header.time_ms);
            let is_own = |base: &mut Base| base.chain == number && base.last <= last;
            let own = Vec::from_iter(bases.extract_if(.., is_own));
            // A takeover leaves a chain of one empty segment, which must not hide the last archived state.
            if last > number || header.chain_bytes > 0 || !own.is_empty() {
                chains.end.get_or_insert((until_ms, number));
            }
            let from_ms = own.iter().map(|base| base.time_ms).min();
            chains.all.extend(from_ms.map(|from_ms| Chain {
                window: Window {
                    from_ms,
                    until_ms,
                    number,
                },
                bases: own,
                last,
                bytes: header.chain_bytes,
                later_start_ms,
            }));
            last = last.min(number).saturating_sub(1);
            if bases.iter().any(|base| base.last <= last) {
                let start_ms = match intact(self.header(number).await)? {
                    Ok(first) => first.time_ms,
                    Err(_) => from_ms.unwrap_or(until_ms),
                };
                later_start_ms = later_start_ms.min(start_ms);
            }
        }
        chains.all.reverse();
        Ok(chains)
    }

    /// Returns the times that the archive has, in the order in which they were written. Unlike [`verify`](Self::verify), it reads few objects.
    ///
    /// # Errors
    ///
    /// If the bucket is unavailable.
    pub async fn windows(&self) -> Result<Vec<Window>> {
        Ok(self.overview().await?.windows)
    }

    /// Like [`windows`](Self::windows), but also tells whether the archive's end is missing.
    ///
    /// # Errors
    ///
    /// If the bucket is unavailable.
    pub async fn overview(&self) -> Result<Overview> {
        let Chains { all, damage, .. } = self.chains().await?;
        let windows = all.iter().map(|chain| chain.window).collect();
        Ok(Overview { windows, damage })
    }

    /// Returns the window with the most data, or `None` if no window has any.
    ///
    /// # Errors
    ///
    /// If the bucket is unavailable.
    pub async fn fullest_window(&self) -> Result<Option<Window>> {
        let (mut fullest, mut most_bytes) = (None, 0);
        for chain in self.chains().await?.all {
            let oldest = intact::<Manifest>(self.read(&chain.bases[0].name()).await)?;
            let bytes = oldest.map_or(0, |manifest| manifest.bytes);
            let bytes = bytes.saturating_add(chain.bytes);
            if bytes > most_bytes {
                (fullest, most_bytes) = (Some(chain.window), bytes);
            }
        }
        Ok(fullest)
    }

    /// Finds a time, in milliseconds since 1970, or else the last that was written.
    ///
    /// # Errors
    ///
    /// If no window has the time, the time is ambiguous, an object is damaged, or the bucket is unavailable.
    pub async fn find(&self, time_ms: Option<u64>) -> Result<Moment> {
        let chains = self.chains().await?;
        let chain = time_ms.map_or_else(|| chains.latest(), |time_ms| chains.with_time(time_ms))?;
        self.moment(chain, time_ms.unwrap_or(chain.window.until_ms))
            .await
    }

    /// Finds a time in the window with this [number](Window::number), or else that window's end.
    ///
    /// # Errors
    ///
    /// If there is no such window, it lacks the time, an object is damaged, or the bucket is unavailable.
    pub async fn find_in(&self, window: u64, time_ms: Option<u64>) -> Result<Moment> {
        let chains = self.chains().await?;
        let Some(chain) = chains.all.iter().find(|own| own.window.number == window) else {
            return Err(ArchiveError::NoSuchTime(format!(
                "the archive has no window {window}; `funk state archive URL --list` prints those that it has"
            )));
        };
        match time_ms.unwrap_or(chain.window.until_ms) {
            time_ms if chain.has(time_ms) => self.moment(chain, time_ms).await,
            time_ms => Err(ArchiveError::NoSuchTime(format!(
                "{} is not in window {window}; choose a time from {}",
                format_time(time_ms),
                chain.window
            ))),
        }
    }

    /// The time is in the chain's window.
    pub(super) async fn moment(&self, chain: &Chain, time_ms: u64) -> Result<Moment> {
        let base = chain.bases.iter().rfind(|base| base.time_ms <= time_ms);
        // Only a wrong name gives a base a time after the end of its chain.
        let misnamed = || ArchiveError::damaged(&chain.bases[0].name(), "has a wrong time");
        let base = *base.ok_or_else(misnamed)?;
        let manifest: Manifest = self.read(&base.name()).await?;
        Ok(Moment {
            time_ms,
            base,
            source: self.source_of(manifest.before.end.timeline).await?,
            manifest,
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
