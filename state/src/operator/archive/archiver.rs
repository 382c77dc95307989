//! Copies the feed into segments: rules A1, A2, A4 and A6.

use std::convert::Infallible;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use funk::runtime::Environment;
use serde::Serialize;
use tokio::sync::{Notify, watch};

use super::format::{Header, OBJECT_BYTES, SEGMENTS, Segment, numbered};
use super::objects::sealed;
use super::{Archive, ArchiveError, Result, intact};
use crate::api::client::EntityClient;
use crate::internal::feed;
use crate::mutants::{Mutant, mutated};
use crate::types::error::ErrorKind;
use crate::types::feed::check_reader_name;
use crate::types::feed::{FeedError, Gap};
use crate::types::limits::MAX_COMMIT_BYTES;

const SEGMENT_INTERVAL: Duration = Duration::from_secs(2);
/// An archiver that stands by takes over when no segment has appeared for so long.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(3);
/// After an error, and between two looks at another archiver's work.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Rule A6.
const QUIET_MS: u64 = 10_000;
/// How long the last segment may delay a stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// A cluster's clock that is further behind the archive has been set back.
const MAX_CLOCK_LAG_MS: u64 = 60_000;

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
}

/// The newest segment.
#[derive(Clone)]
pub(super) struct Tip {
    pub(super) number: u64,
    pub(super) header: Header,
    /// Whether this archiver has written it.
    pub(super) is_own: bool,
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
    /// If the archive belongs to another cluster or a newer release, or the bucket ignores conditions. Also if the bucket is unavailable
    /// or the feed is off at the start. All else is retried.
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
        let archiver = Archiver {
            archive: self,
            client,
            options,
            environment: Environment::current(),
            report: &report,
            tip: watch::Sender::new(None),
            flush: Notify::new(),
            based_chain: AtomicU64::new(0),
        };
        tokio::select! {
            biased;
            () = stop => {}
            error = archiver.follow() => return Err(error),
            never = archiver.save_positions() => match never {},
            never = archiver.maintain() => match never {},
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
                Ok(()) => self.stand_by().await,
                error => error,
            };
            let Err(error) = result else { continue };
            let is_fatal = match &error {
                ArchiveError::Invalid(_) => true,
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
        let mut is_done = self.current().is_none_or(|tip| !tip.is_own);
        while !is_done && let Some(tip) = self.current() {
            let (segment, is_current) = self.read_segment(&tip.header).await?;
            is_done = self.append(tip.number + 1, segment).await? && is_current;
        }
        Ok(())
    }

    /// Returns when another archiver was faster.
    async fn write_segments(&self) -> Result<()> {
        let (mut number, mut segment) = self.first_segment().await?;
        let (first, mut due) = (number, None);
        loop {
            let header = segment.header.clone();
            if !self.append(number, segment).await? {
                return Ok(());
            }
            if number == first {
                (self.report)(Event::Writing);
            }
            if let Some(begun) = due {
                let rest = SEGMENT_INTERVAL.saturating_sub(self.environment.now().since(begun));
                self.environment.timeout(rest, self.flush.notified()).await;
            }
            let begun = self.environment.now();
            (number, segment, due) = match self.read_segment(&header).await {
                Ok((next, is_current)) => (number + 1, next, is_current.then_some(begun)),
                Err(FeedError::Gap(_)) => {
                    let (number, next) = self.first_segment().await?;
                    (number, next, Some(begun))
                }
                Err(error) => return Err(error.into()),
            };
        }
    }

    /// The segment that follows the newest in the bucket, with its number. It begins a new chain if it must.
    async fn first_segment(&self) -> Result<(u64, Segment)> {
        loop {
            let (known, bases) = (self.current(), self.archive.bases().await?);
            let last = known.as_ref().map_or(0, |tip| tip.number);
            let last = self.archive.last_number(&bases, last).await?;
            let head = feed::head(self.client).await?;
            let previous = intact(self.archive.header(last).await)?;
            let reason = match &previous {
                Err(damage) => damage.to_string(),
                Ok(header) if header.cluster != head.cluster => {
                    return Err(ArchiveError::Invalid(format!(
                        "the archive belongs to the cluster {:?}; give each cluster its own URL",
                        header.cluster
                    )));
                }
                Ok(header) => match self.read_segment(header).await {
                    Ok((segment, _)) => return Ok((last + 1, segment)),
                    Err(FeedError::Gap(Gap::Trimmed)) => {
                        "the feed has dropped changes that were not archived; raise --feed".into()
                    }
                    Err(FeedError::Gap(_)) => "the feed has begun anew, as after a restore".into(),
                    Err(error) => return Err(error.into()),
                },
            };
            let is_own = known.is_some_and(|tip| tip.is_own && tip.number == last);
            if let Ok(header) = &previous
                && header.end.timeline != head.end.timeline
                && header.time_ms.saturating_add(QUIET_MS) > head.time_ms
                && !is_own
                && !mutated(Mutant::CopyTakesArchive)
            {
                self.warn("waiting for the archiver of another cluster to stop; if this cluster is a copy, give it its own URL");
                self.environment.sleep(SEGMENT_INTERVAL).await;
                continue;
            }
            if last > 0 {
                (self.report)(Event::Gap { reason });
            }
            let header = Header {
                cluster: head.cluster,
                chain: last + 1,
                start: head.end,
                end: head.end,
                time_ms: previous.map_or(0, |old| old.time_ms).max(head.time_ms),
                chain_bytes: 0,
            };
            let commits = Vec::new();
            return Ok((last + 1, Segment { header, commits }));
        }
    }

    /// Also returns whether the segment reaches the end of the feed.
    async fn read_segment(&self, previous: &Header) -> Result<(Segment, bool), FeedError> {
        let (mut header, mut commits) = (previous.clone(), Vec::new());
        let begun = self.environment.now();
        header.start = previous.end;
        let advance = |header: &mut Header, time_ms: u64| {
            if time_ms > header.time_ms || mutated(Mutant::ArchiveTimesFall) {
                header.time_ms = time_ms;
            }
        };
        loop {
            let page = feed::records(self.client, header.end, MAX_COMMIT_BYTES, Duration::ZERO);
            let page = page.await?;
            header.end = page.next;
            for mut commit in page.records {
                advance(&mut header, commit.time_ms);
                commit.time_ms = header.time_ms;
                header.chain_bytes += commit.bytes.len() as u64;
                commits.push(commit);
            }
            if let Some(now_ms) = page.complete_ms {
                advance(&mut header, now_ms);
                if header.time_ms - now_ms > MAX_CLOCK_LAG_MS {
                    self.warn("the cluster's clocks were set back, so all changes get the archive's latest time; correct them, or use a new URL");
                }
            }
            if page.complete_ms.is_some()
                || header.chain_bytes - previous.chain_bytes >= OBJECT_BYTES as u64
                || self.environment.now().since(begun) >= SEGMENT_INTERVAL
            {
                return Ok((Segment { header, commits }, page.complete_ms.is_some()));
            }
        }
    }

    /// Returns whether the number was still free.
    async fn append(&self, number: u64, segment: Segment) -> Result<bool> {
        let (name, header) = (numbered(SEGMENTS, number), segment.header.clone());
        let object = sealed(&name, segment).await?;
        let is_own = self.archive.create(&name, object.clone()).await?
            || mutated(Mutant::ArchiveConflictIgnored);
        if self.current().is_none() && self.archive.create(&name, object).await? {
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
        }));
        Ok(is_own)
    }

    /// Returns when no other archiver writes any more.
    async fn stand_by(&self) -> Result<()> {
        (self.report)(Event::StandingBy);
        let mut advanced = self.environment.now();
        while self.environment.now().since(advanced) < TAKEOVER_TIMEOUT {
            let number = self.current().map_or(0, |tip| tip.number) + 1;
            let Ok(header) = intact(self.archive.header(number).await)? else {
                self.environment.sleep(RETRY_INTERVAL).await;
                continue;
            };
            advanced = self.environment.now();
            self.tip.send_replace(Some(Tip {
                number,
                header,
                is_own: false,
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
