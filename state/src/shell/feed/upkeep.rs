//! Switches the feed on and off, trims it, and reports its conditions (rules H4, H6 and H14).
//!
//! The owner of shard 0 does this. Each step is safe if a former owner takes it at the same time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use funk::health::Effect;
use funk::time::Time;
use funk::{Cluster, Request, ShardId};
use futures_util::{StreamExt, TryStreamExt, stream};

use super::positions::StoredReader;
use super::{Feed, HOME, unavailable};
use crate::format::feed::control::Setting;
use crate::mutants::{Mutant, mutated};
use crate::shell::custody::feed::wanted_retention;
use crate::types::error::Error;
use crate::types::feed::{Gap, ReaderStatus};
use crate::types::limits::MAX_MEMORY_FEED_BYTES;
use crate::wire::{Call, Mark, Operation, SERVICE, decode_response};

const INTERVAL: Duration = Duration::from_secs(1);
/// The interval while the first commits of this node may be waiting for a timeline.
const START_INTERVAL: Duration = Duration::from_millis(100);
/// The feed shrinks or ends only when the nodes have wanted that for so long. The tags of a node that restarts are unknown for a moment.
const OFF_DELAY: Duration = Duration::from_secs(30);
/// Shorter failures are normal during an election.
const FAILURE_DELAY: Duration = Duration::from_secs(10);
/// A reader lags if a commit that it has not read is older.
const MAX_LAG_MS: u64 = 60_000;
const SHARDS_IN_FLIGHT: usize = 64;

/// What the task remembers while its node owns the shard.
#[derive(Default)]
struct Upkeep {
    unwanted_since: Option<Time>,
    failing_since: Option<Time>,
    /// Since when this node has seen stored readers without a feed.
    off_since: Option<Time>,
    readers: Vec<ReaderStatus>,
    /// The reason of the condition `feed-lag`.
    lag: Option<String>,
}

fn describe_lag(
    readers: &[ReaderStatus],
    stored: &BTreeMap<String, StoredReader>,
    retention_bytes: u64,
) -> Option<String> {
    let has_repeated_gaps = |name: &str| {
        let coverage = stored.get(name).and_then(|reader| reader.coverage.as_ref());
        coverage.is_some_and(|coverage| coverage.has_repeated_gaps())
    };
    let describe = |reader: &ReaderStatus| match reader.gap {
        _ if has_repeated_gaps(&reader.name) => Some(format!(
            "{:?} has missed changes repeatedly, so make it faster or raise --feed",
            reader.name
        )),
        Some(_) => Some(format!("{:?} has missed changes", reader.name)),
        None if reader.lag_bytes > retention_bytes / 2 => Some(format!(
            "{:?} is behind by more than half of --feed",
            reader.name
        )),
        None => (reader.lag_ms > MAX_LAG_MS)
            .then(|| format!("{:?} is behind by more than a minute", reader.name)),
    };
    let lagging = Vec::from_iter(readers.iter().filter_map(describe)).join(", ");
    (!lagging.is_empty()).then(|| format!("readers of the feed lag; `funk state feed` lists them, and can forget one that is gone: {lagging}"))
}

/// Rule O4.
async fn await_owners(cluster: &Cluster, mark: Mark) -> Result<(), Error> {
    let body = Call::Operate(Operation::Await(mark)).encode();
    let calls =
        stream::iter(0..mark.shards).map(|shard| {
            let request = Request::shard(ShardId(shard), body.clone())
                .service(SERVICE)
                .idempotent();
            async move {
                decode_response(cluster.call(request).await.map_err(unavailable)?.body).map(drop)
            }
        });
    calls.buffer_unordered(SHARDS_IN_FLIGHT).try_collect().await
}

impl Feed {
    /// The node's task.
    pub(crate) async fn maintain_feed(self: Arc<Self>) {
        let environment = self.node.environment();
        let mut upkeep = Upkeep::default();
        while let Ok(cluster) = self.node.cluster() {
            let reported = upkeep.readers.clone();
            let mut failure = None;
            if cluster.shard_map().shards() == 0 || cluster.guard(HOME).is_none() {
                upkeep = Upkeep::default();
            } else if let Err(error) = self.round(&cluster, &mut upkeep).await {
                let now = environment.now();
                let has_lasted =
                    now.since(*upkeep.failing_since.get_or_insert(now)) >= FAILURE_DELAY;
                failure = has_lasted.then(|| format!("the feed does not work: {error}"));
            } else {
                upkeep.failing_since = None;
            }
            let is_starting = self.node.settings.feed_bytes.is_some()
                && self.custody.timeline().is_none()
                && failure.is_none();
            self.set_gauges(&reported, &upkeep.readers);
            self.expire_clock_step(&cluster);
            self.warn(&cluster, failure, upkeep.lag.clone());
            drop(cluster);
            environment
                .sleep(if is_starting {
                    START_INTERVAL
                } else {
                    INTERVAL
                })
                .await;
        }
        // The node has stopped, which ends this task.
        std::future::pending().await
    }

    async fn round(&self, cluster: &Cluster, upkeep: &mut Upkeep) -> Result<(), Error> {
        let setting = self.custody.feed_setting();
        let is_served = self.served_generation().is_some();
        let Some(retention_bytes) = self
            .retention(cluster, setting, upkeep)
            .filter(|_| is_served)
        else {
            return self.survey_without_feed(is_served, upkeep).await;
        };
        upkeep.off_since = None;
        let store = self.store()?;
        // Commits fail without the tables, which a partial dump may lack.
        if setting.is_none() || upkeep.failing_since.is_some() {
            self.ask(store.create()).await?;
        }
        // Before the bounds, which must not be older than its start.
        let timeline = self.custody.timeline();
        let mut bounds = self.ask(store.peek()).await?;
        if bounds.has_more {
            bounds = self.publish().await?;
        }
        let timeline = timeline
            .filter(|timeline| retention_bytes > 0 && timeline.start.offset <= bounds.end.offset);
        let until = bounds
            .end
            .offset
            .saturating_sub(retention_bytes)
            .max(timeline.map_or(0, |timeline| timeline.start.offset));
        if until > bounds.start {
            self.trim(until).await?;
        }
        let Some(timeline) = timeline else {
            return self.switch(cluster, setting, retention_bytes).await;
        };
        if timeline.retention_bytes != retention_bytes {
            self.replace_setting(
                setting,
                setting.map(|old| Setting {
                    retention_bytes,
                    ..old
                }),
            )
            .await?;
        }
        let stored = self.stored_readers().await?;
        upkeep.readers = self.readers(stored.clone(), timeline, bounds).await?;
        upkeep.lag = describe_lag(&upkeep.readers, &stored, retention_bytes);
        Ok(())
    }

    /// Rule H14: while the feed is off, each stored reader misses all changes. Nothing changes during a restore.
    async fn survey_without_feed(&self, is_served: bool, upkeep: &mut Upkeep) -> Result<(), Error> {
        let mut names = Vec::new();
        if is_served && self.custody.has_readers() && !mutated(Mutant::FeedEndsSilently) {
            names.extend(self.stored_readers().await?.into_keys());
        }
        let now = self.node.environment().now();
        upkeep.off_since = (!names.is_empty()).then(|| upkeep.off_since.unwrap_or(now));
        upkeep.lag = upkeep.off_since.map(|_| {
            format!("the feed is off, so its readers get nothing; start the nodes with --feed, or run `funk state feed --forget NAME` for each of {names:?}")
        });
        let lag_ms = now.since(upkeep.off_since.unwrap_or(now)).as_millis() as u64;
        let late = |name| ReaderStatus {
            name,
            lag_bytes: 0,
            lag_ms,
            is_scanning: false,
            gap: Some(Gap::NewTimeline),
        };
        upkeep.readers = names.into_iter().map(late).collect();
        Ok(())
    }

    /// The retention that the feed should have: 0 to switch it off, and `None` if it is off.
    fn retention(
        &self,
        cluster: &Cluster,
        setting: Option<Setting>,
        upkeep: &mut Upkeep,
    ) -> Option<u64> {
        let mut wanted = wanted_retention(cluster);
        if self.gateway.reads_locally() && !cluster.is_durable() {
            wanted = wanted.map(|bytes| bytes.min(MAX_MEMORY_FEED_BYTES));
        }
        let current = setting.map(|setting| setting.retention_bytes);
        if wanted >= current {
            upkeep.unwanted_since = None;
            return wanted;
        }
        let now = self.node.environment().now();
        match now.since(*upkeep.unwanted_since.get_or_insert(now)) >= OFF_DELAY {
            true => wanted.or(Some(0)),
            false => current,
        }
    }

    async fn trim(&self, until: u64) -> Result<(), Error> {
        while self.ask(self.store()?.trim(until)).await? {}
        Ok(())
    }

    async fn replace_setting(
        &self,
        old: Option<Setting>,
        new: Option<Setting>,
    ) -> Result<Mark, Error> {
        let replaced =
            self.custody.amend(
                |record| match std::mem::replace(&mut record.feed, new) == old {
                    true => Ok(()),
                    false => Err(unavailable("another node has changed the feed meanwhile")),
                },
            );
        let mark = replaced.await?;
        self.ask(self.custody.check(false)).await.map(|()| mark)
    }

    /// Rule H4: begins a timeline. Without a retention, it deletes the feed instead.
    async fn switch(
        &self,
        cluster: &Cluster,
        old: Option<Setting>,
        retention_bytes: u64,
    ) -> Result<(), Error> {
        let announced = Setting {
            retention_bytes,
            timeline: self.node.new_id(),
            cluster: cluster.cluster_id().map_or(0, |id| id.0),
            // A restore changes the generation before it writes, so that of an unfinished one would stay valid.
            generation: self
                .served_generation()
                .ok_or_else(|| unavailable("the store is not served"))?,
            start: None,
        };
        let mark = self.replace_setting(old, Some(announced)).await?;
        if !mutated(Mutant::TimelineBeginsEarly) {
            await_owners(cluster, mark).await?;
        }
        let end = self.publish().await?.end;
        if retention_bytes == 0 {
            self.trim(end.offset).await?;
            self.replace_setting(Some(announced), None).await?;
            tracing::warn!(node = %self.node.name(), "the feed was switched off and deleted, because no node has --feed");
        } else {
            self.remember_end().await?;
            self.replace_setting(
                Some(announced),
                Some(Setting {
                    start: Some(end),
                    ..announced
                }),
            )
            .await?;
            tracing::info!(node = %self.node.name(), retention_bytes, "the feed has begun a new timeline");
        }
        Ok(())
    }

    /// The store's generation, unless a restore runs.
    fn served_generation(&self) -> Option<u64> {
        let standing = self.custody.standing.borrow();
        Some(
            standing
                .record()
                .filter(|record| !record.mode.is_restoring())?
                .generation,
        )
    }

    fn warn(&self, cluster: &Cluster, failure: Option<String>, lag: Option<String>) {
        let of_handler = self.failures.warning();
        for (name, reason) in [("feed", failure.or(of_handler)), ("feed-lag", lag)] {
            if cluster.set_condition(name, Effect::Warning, reason.clone())
                && let Some(reason) = reason
            {
                tracing::warn!(node = %self.node.name(), "{reason}");
            }
        }
    }

    /// A gauge cannot be removed, so a reader that this node no longer reports gets 0.
    fn set_gauges(&self, _earlier: &[ReaderStatus], _readers: &[ReaderStatus]) {
        #[cfg(feature = "metrics")]
        {
            const NAME: &str = "funk_feed_lag_seconds";
            let earlier = _earlier.iter().map(|reader| (&reader.name, 0));
            let lags = earlier.chain(_readers.iter().map(|reader| (&reader.name, reader.lag_ms)));
            for (reader, lag_ms) in BTreeMap::from_iter(lags) {
                metrics::describe_gauge!(
                    NAME,
                    "Age of the oldest commit that a handler or archiver has not read."
                );
                metrics::gauge!(NAME, "node" => self.node.name().to_string(), "reader" => reader.clone()).set(lag_ms as f64 / 1e3);
            }
        }
    }
}
