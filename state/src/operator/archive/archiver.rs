//! Copies the feed into segments: rules A1, A2, A4, A6 and A8.

use std::convert::Infallible;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use funk::runtime::Environment;
use funk::time::Time;
use serde::Serialize;
use tokio::sync::{Notify, mpsc, watch};

use super::clock::{Reading, Step, start_ms};
use super::format::{Header, OBJECT_BYTES, SEGMENTS, Segment, numbered};
use super::objects::sealed;
use super::owner::ADVICE;
use super::{Archive, ArchiveError, Result, intact};
use crate::api::client::EntityClient;
use crate::internal::feed::{self, Records};
use crate::later;
use crate::mutants::{Mutant, mutated};
use crate::types::error::ErrorKind;
use crate::types::feed::check_reader_name;
use crate::types::feed::{FeedError, Gap};
use crate::types::limits::MAX_COMMIT_BYTES;

const SEGMENT_INTERVAL: Duration = Duration::from_secs(2);
/// An archiver that stands by takes over when no segment has appeared for so long.
pub(super) const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(3);
/// After an error, and between two looks at another archiver's work.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// A new timeline follows another archiver's segment only when that is so old (rule A6).
const QUIET_MS: u64 = 10_000;
/// How long the last segment may delay a stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// The settings of an archiver.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// How long each time can be restored. By default nothing is pruned.
    pub keep: Option<Duration>,
    /// The longest time between two bases. The default is a day, or `keep` if that is shorter.
    pub base_interval: Option<Duration>,
    /// The name under which the cluster stores the position, and reports a lag. Each archive needs its own; the default is `archive`.
    pub reader: String,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            keep: None,
            base_interval: None,
            reader: "archive".to_owned(),
        }
    }
}

/// What an archiver reports. Times are in milliseconds since 1970.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
#[non_exhaustive]
pub enum Event {
    /// It has begun or resumed writing segments.
    Writing,
    /// Another archiver writes them.
    StandingBy,
    /// The times from the end of the last window until the next base cannot be restored.
    Gap {
        /// Why the chain of segments has ended.
        reason: String,
    },
    /// A base is complete.
    Base {
        /// The first time that it serves.
        time_ms: u64,
        /// The size of its rows, uncompressed.
        bytes: u64,
    },
    /// Old objects were deleted.
    Pruned {
        /// The first time that remains.
        time_ms: u64,
        /// How many.
        objects: u64,
    },
    /// Something has failed. The archiver continues, and reports each attempt.
    Warning {
        /// What it was.
        reason: String,
    },
    /// It has started, and keeps each time for so long.
    Retention {
        /// `None` if it deletes nothing.
        keep_ms: Option<u64>,
    },
}

/// The newest segment.
#[derive(Clone)]
pub(super) struct Tip {
    pub(super) number: u64,
    pub(super) header: Header,
    /// Whether this archiver has written it.
    pub(super) is_own: bool,
    /// The last reading of the cluster's clock, if this archiver has written it.
    reading: Option<Reading>,
}

/// A segment that is not written yet.
struct Draft {
    segment: Segment,
    reading: Reading,
    /// Whether it reaches the end of the feed.
    is_current: bool,
}

impl Draft {
    /// Adds a page that was requested at `asked_at` and has arrived by `now`, up to the first step of the clock.
    fn extend(&mut self, page: Records, asked_at: Time, now: Time) -> Result<(), Step> {
        let (Segment { header, commits }, reading) = (&mut self.segment, self.reading);
        let advance = |header: &mut Header, time_ms: u64| {
            if time_ms > header.time_ms || mutated(Mutant::ArchiveTimesFall) {
                header.time_ms = time_ms;
            }
        };
        for mut commit in page.records {
            reading.check_commit(now, header.time_ms, commit.time_ms)?;
            advance(header, commit.time_ms);
            (commit.time_ms, header.end) = (header.time_ms, commit.end);
            header.chain_bytes += commit.bytes.len() as u64;
            commits.push(commit);
        }
        if let Some(time_ms) = page.complete_ms {
            reading.check_next(now, header.time_ms, time_ms)?;
            advance(header, time_ms);
            (self.reading, self.is_current) = (Reading { time_ms, asked_at }, true);
        }
        Ok(())
    }
}

/// Why a chain ends.
enum Break {
    Feed(Gap),
    Clock(Step),
}

impl Break {
    fn reason(&self) -> String {
        match self {
            Self::Feed(Gap::Trimmed) => {
                "the feed has dropped changes that were not archived; raise --feed".to_owned()
            }
            Self::Feed(_) => "the feed has begun anew, as after a restore".to_owned(),
            Self::Clock(step) => step.to_string(),
        }
    }
}

/// What the three loops of an archiver share.
pub(super) struct Archiver<'a> {
    pub(super) archive: &'a Archive,
    pub(super) client: &'a EntityClient,
    pub(super) options: &'a Options,
    pub(super) environment: Environment,
    pub(super) report: &'a (dyn Fn(Event) + Sync),
    pub(super) tip: watch::Sender<Option<Tip>>,
    /// Asks for the next segment at once.
    pub(super) flush: Notify,
    /// The newest chain that is known to have a base.
    pub(super) based_chain: AtomicU64,
}

impl Archive {
    /// Archives the cluster's feed, takes bases and prunes, until `stop` completes. This is `funk state archive`.
    ///
    /// # Errors
    ///
    /// If the archive [belongs to another cluster](Self::take_over) or a newer release, or the bucket ignores conditions. Also if the
    /// bucket is unavailable or the feed is off at the start. All else is retried.
    ///
    /// # Cancel safety
    ///
    /// It may be dropped at any moment. The next archiver continues from the last segment.
    pub async fn run(
        &self,
        client: &EntityClient,
        options: &Options,
        report: impl Fn(Event) + Sync,
        stop: impl Future<Output = ()>,
    ) -> Result<()> {
        check_reader_name(&options.reader)?;
        let keep_ms = options.keep.map(|keep| later(0, keep));
        report(Event::Retention { keep_ms });
        let (sender, mut waits) = mpsc::channel(1);
        let archive = self.clone().on_wait(move |text| _ = sender.try_send(text));
        let archiver = Archiver {
            archive: &archive,
            client,
            options,
            environment: Environment::current(),
            report: &report,
            tip: watch::Sender::new(None),
            flush: Notify::new(),
            based_chain: AtomicU64::new(0),
        };
        let report_waits = async {
            while let Some(reason) = waits.recv().await {
                archiver.warn(reason);
            }
            std::future::pending::<Infallible>().await
        };
        tokio::select! {
            biased;
            () = stop => {}
            error = archiver.follow() => return Err(error),
            never = archiver.save_positions() => match never {},
            never = archiver.maintain() => match never {},
            never = report_waits => match never {},
        }
        let finished = archiver
            .environment
            .timeout(STOP_TIMEOUT, archiver.finish());
        match finished.await {
            Some(Ok(())) => {}
            Some(Err(error)) => archiver.warn(error),
            None => archiver.warn("the last changes were not archived in time"),
        }
        Ok(())
    }
}

impl Archiver<'_> {
    pub(super) fn current(&self) -> Option<Tip> {
        self.tip.borrow().clone()
    }

    pub(super) async fn await_tip(&self, condition: impl Fn(&Tip) -> bool) -> Tip {
        let mut tips = self.tip.subscribe();
        let found = tips.wait_for(|tip| tip.as_ref().is_some_and(&condition));
        let found = found.await.ok().and_then(|tip| tip.clone());
        found.expect("the archiver holds the sender")
    }

    pub(super) fn warn(&self, reason: impl ToString) {
        let reason = reason.to_string();
        (self.report)(Event::Warning { reason });
    }

    async fn follow(&self) -> ArchiveError {
        loop {
            let result = match self.write_segments().await {
                Ok(timeline) => self.stand_by(timeline).await,
                Err(error) => Err(error),
            };
            let Err(error) = result else { continue };
            let is_fatal = match &error {
                ArchiveError::Invalid(_) | ArchiveError::NotOwner(_) => true,
                ArchiveError::Feed(FeedError::Cluster(error))
                    if error.kind() != ErrorKind::Invalid =>
                {
                    false
                }
                _ => self.current().is_none(),
            };
            if is_fatal {
                return error;
            }
            self.warn(error);
            self.environment.sleep(RETRY_INTERVAL).await;
        }
    }

    /// Archives all up to now. A write that the stop has cancelled may still take a number.
    async fn finish(&self) -> Result<()> {
        let Some(mut reading) = self.current().and_then(|tip| tip.reading) else {
            return Ok(());
        };
        let mut is_done = false;
        while !is_done && let Some(tip) = self.current() {
            let draft = match self.read_segment(&tip.header, reading).await? {
                Ok(draft) => draft,
                Err(end) => {
                    self.warn(format!(
                        "the last changes were not archived: {}",
                        end.reason()
                    ));
                    break;
                }
            };
            (reading, is_done) = (draft.reading, draft.is_current);
            is_done &= self.append(tip.number + 1, draft).await?;
        }
        Ok(())
    }

    /// Returns the cluster's timeline when another archiver was faster.
    async fn write_segments(&self) -> Result<u64> {
        let (mut number, mut draft) = self.first_segment().await?;
        let (first, mut due) = (number, None);
        loop {
            let (header, reading) = (draft.segment.header.clone(), draft.reading);
            if !self.append(number, draft).await? {
                return Ok(header.end.timeline);
            }
            if number == first {
                (self.report)(Event::Writing);
            }
            if let Some(begun) = due {
                let rest = SEGMENT_INTERVAL.saturating_sub(self.environment.now().since(begun));
                self.environment.timeout(rest, self.flush.notified()).await;
            }
            let begun = self.environment.now();
            (number, draft) = match self.read_segment(&header, reading).await? {
                Ok(next) => (number + 1, next),
                Err(_) => self.first_segment().await?,
            };
            due = draft.is_current.then_some(begun);
        }
    }

    /// The segment that follows the newest in the bucket, with its number. It begins a new chain if it must.
    async fn first_segment(&self) -> Result<(u64, Draft)> {
        let mut waited_for = None;
        loop {
            let (known, bases) = (self.current(), self.archive.bases().await?);
            let last = known.as_ref().map_or(0, |tip| tip.number);
            let last = self.archive.last_number(&bases, last).await?;
            let asked_at = self.environment.now();
            let head = feed::head(self.client).await?;
            let (timeline, time_ms) = (head.end.timeline, head.time_ms);
            let reading = Reading { time_ms, asked_at };
            let previous = intact(self.archive.header(last).await)?;
            let newest = match &previous {
                Ok(header) => Some(header.clone()),
                Err(_) => self.archive.newest_header(&bases, last).await?,
            };
            let own = known.filter(|tip| tip.number == last);
            let own_reading = own.and_then(|tip| tip.reading);
            if let Some(newest) = &newest {
                self.archive.check_owner(newest, &head, self.client).await?;
                if newest.end.timeline != timeline
                    && newest.time_ms.abs_diff(time_ms) < QUIET_MS
                    && own_reading.is_none()
                {
                    // One more segment may have been in flight when the timeline ended.
                    if last > *waited_for.get_or_insert(last) + 1 {
                        return Err(ArchiveError::NotOwner(format!(
                            "the archiver of another cluster is writing the archive. {ADVICE}"
                        )));
                    }
                    self.environment.sleep(SEGMENT_INTERVAL).await;
                    continue;
                }
            }
            if let Err(error) = self.archive.write_label(self.client).await {
                self.warn(format!("the cluster's id cannot be recorded: {error}"));
            }
            let (reason, step) = match &previous {
                Err(damage) => (damage.to_string(), None),
                Ok(header) => {
                    let read = self.read_segment(header, own_reading.unwrap_or(reading));
                    match read.await? {
                        Ok(draft) => return Ok((last + 1, draft)),
                        Err(Break::Clock(step)) => (step.to_string(), Some(step)),
                        Err(end) => (end.reason(), None),
                    }
                }
            };
            if last > 0 {
                (self.report)(Event::Gap { reason });
            }
            let archived_ms = newest.map_or(0, |header| header.time_ms);
            if let Some(step) = step.or(Step::back(archived_ms, time_ms)) {
                feed::report_clock_step(self.client, step.from_ms, step.to_ms).await?;
            }
            let draft = Draft {
                segment: Segment::first(last + 1, &head, start_ms(archived_ms, time_ms, step)),
                reading,
                is_current: true,
            };
            return Ok((last + 1, draft));
        }
    }

    /// Reads the commits that follow a segment. A step of the clock ends the result, and is reported by the next call.
    async fn read_segment(
        &self,
        previous: &Header,
        reading: Reading,
    ) -> Result<Result<Draft, Break>, FeedError> {
        let (mut header, commits) = (previous.clone(), Vec::new());
        header.start = previous.end;
        let mut draft = Draft {
            segment: Segment { header, commits },
            reading,
            is_current: false,
        };
        let begun = self.environment.now();
        loop {
            let (asked_at, after) = (self.environment.now(), draft.segment.header.end);
            let page = feed::records(self.client, after, MAX_COMMIT_BYTES, Duration::ZERO);
            let page = match page.await {
                Err(FeedError::Gap(gap)) => return Ok(Err(Break::Feed(gap))),
                page => page?,
            };
            let now = self.environment.now();
            match draft.extend(page, asked_at, now) {
                Err(step) if draft.segment.commits.is_empty() => {
                    return Ok(Err(Break::Clock(step)));
                }
                Err(_) => return Ok(Ok(draft)),
                Ok(()) => {}
            }
            let bytes = draft.segment.header.chain_bytes - previous.chain_bytes;
            if draft.is_current
                || bytes >= OBJECT_BYTES as u64
                || now.since(begun) >= SEGMENT_INTERVAL
            {
                return Ok(Ok(draft));
            }
        }
    }

    /// Returns whether the number was still free.
    async fn append(&self, number: u64, draft: Draft) -> Result<bool> {
        let (name, header) = (numbered(SEGMENTS, number), draft.segment.header.clone());
        let object = sealed(&name, draft.segment).await?;
        let is_own = self.archive.create(&name, object.clone()).await?
            || mutated(Mutant::ArchiveConflictIgnored);
        if self.current().is_none() && self.archive.overwrites(&name, object).await? {
            let text = "the storage ignores `If-None-Match`, so archivers could overwrite each other; use one that has conditional writes";
            return Err(ArchiveError::Invalid(text.to_owned()));
        }
        let header = match is_own {
            true => header,
            false => self.archive.header(number).await?,
        };
        self.tip.send_replace(Some(Tip {
            number,
            header,
            is_own,
            reading: is_own.then_some(draft.reading),
        }));
        Ok(is_own)
    }

    /// Returns when no other archiver writes this timeline any more.
    async fn stand_by(&self, timeline: u64) -> Result<()> {
        (self.report)(Event::StandingBy);
        let mut advanced = self.environment.now();
        while self.environment.now().since(advanced) < TAKEOVER_TIMEOUT
            && let Some(tip) = self.current()
            && tip.header.end.timeline == timeline
        {
            let number = tip.number + 1;
            let Ok(header) = intact(self.archive.header(number).await)? else {
                self.environment.sleep(RETRY_INTERVAL).await;
                continue;
            };
            advanced = self.environment.now();
            self.tip.send_replace(Some(Tip {
                number,
                header,
                is_own: false,
                reading: None,
            }));
        }
        Ok(())
    }

    /// Segments without a base restore nothing. So the position stays until there is one, and the cluster reports a lag if that takes long.
    async fn save_positions(&self) -> Infallible {
        let (mut seen, mut saved) = (0, None);
        loop {
            let tip = self.await_tip(|tip| tip.is_own && tip.number > seen).await;
            let Header { chain, end, .. } = tip.header;
            seen = tip.number;
            if saved.is_none() || (saved != Some(end) && self.based_chain.load(Relaxed) == chain) {
                match feed::save(self.client, &self.options.reader, end).await {
                    Ok(()) => saved = Some(end),
                    Err(error) => self.warn(format!("the position cannot be saved: {error}")),
                }
            }
        }
    }
}
