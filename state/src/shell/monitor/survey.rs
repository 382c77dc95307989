//! Measures the [background work](Background) that waits or fails in a node's shards, for its conditions and gauges.
//!
//! Rule E40: it reads the store, because the schedule sees neither what is in backoff nor what lies beyond its last scan.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use funk::ShardId;
use funk::internal::lock;

use super::{Backlogs, Monitor};
use crate::engine::backlog::{Ages, Background, Failure, MIN_FAILURES};
use crate::engine::rows::ONLY;
use crate::engine::{MAX_BACKOFF, Shard};
use crate::format::head::Collection;
use crate::format::key_type::KeyType;
use crate::format::keys::successor;
use crate::format::record::{Record, RecordKey};
use crate::mutants::{Mutant, mutated};
use crate::shell::gateway::SCANS_PER_REQUEST;
use crate::shell::scheduler::running::RECOVERED_AFTER;
use crate::store::{DueScan, Pending, Scan};

const INTERVAL: Duration = Duration::from_secs(5);
/// After a slow survey the next one waits so many times as long, which bounds the load on the store.
const REST_FACTOR: u32 = 20;
const MAX_INTERVAL: Duration = Duration::from_secs(60);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Where the count stops for each of these: due timers, messages outside their inboxes, and jobs whose wait has ended.
const MAX_DUE: usize = 10_000;
/// Work that has been due for less is about to be done.
const MIN_AGE_MS: u64 = 1_000;
const RECORDS_PER_SCAN: usize = 1_024;
/// So many of the next timers of newly gained shards are checked for earlier failures.
const MAX_INHERITED: usize = 1_024;
const RECORDS_PER_LOAD: usize = 32;
/// Longer than the timeout of a handler, and than a failover.
const LATE_AFTER: Duration = Duration::from_secs(60);
/// Less is normal after a restart.
const TIMERS_LATE_AFTER: Duration = Duration::from_secs(10);

impl Monitor {
    /// The latest repeated failure of this work, and how late it is, if either is worth a warning.
    pub(super) fn surveyed(&self, work: Background) -> (Option<String>, Option<String>) {
        let backlog = lock(&self.latest)[work as usize].clone();
        let failure = backlog.failure.as_ref().map(Failure::describe);
        let late_after = match work {
            Background::Timers => TIMERS_LATE_AFTER,
            Background::Messages | Background::Jobs => LATE_AFTER,
        };
        let late = (backlog.lateness >= late_after).then(|| {
            let (waiting, seconds) = (backlog.waiting, backlog.lateness.as_secs());
            format!("{waiting} wait, some for {seconds} s")
        });
        (failure, late)
    }

    pub(crate) async fn survey_backlogs(self: Arc<Self>) {
        let node = &self.node;
        let mut ages = Ages::default();
        let mut checked = BTreeSet::new();
        let mut interval = INTERVAL;
        loop {
            node.environment().sleep(interval).await;
            let begun = node.environment().now();
            // The last figures stay while the store is unavailable, which has a condition of its own.
            if self.custody.outage().is_none()
                && let Some((backlogs, seen)) = self.survey(&ages).await
            {
                node.metrics().backlogs(&backlogs);
                *lock(&self.latest) = backlogs;
                ages = seen;
                self.survey_inherited(&mut checked).await;
            }
            let duration = node.environment().now().since(begun);
            interval = (duration * REST_FACTOR).clamp(INTERVAL, MAX_INTERVAL);
        }
    }

    /// Unlike `Gateway::request`, it leaves the store's health alone: a slow survey must not move shards.
    pub(super) async fn query<T>(&self, request: Pending<'_, T>) -> Option<T> {
        let environment = self.node.environment();
        environment.timeout(REQUEST_TIMEOUT, request).await?.ok()
    }

    async fn survey(&self, previous: &Ages) -> Option<(Backlogs, Ages)> {
        let claimed = self.shards.matching(Shard::is_claimed);
        let shards: Vec<_> = claimed.iter().map(|shard| shard.id).collect();
        let (mut backlogs, mut ages) = (Backlogs::default(), Ages::default());
        if !shards.is_empty() {
            self.survey_due(&shards, &mut backlogs).await?;
        }
        let queues = Bytes::from_static(&[KeyType::Inbox as u8])
            ..Bytes::from_static(&[KeyType::Job as u8 + 1]);
        let shards = shards.into_iter().filter(|_| self.gateway.store.has_rows());
        let mut scans: Vec<_> = shards
            .map(|shard| Scan::new(shard, queues.clone(), RECORDS_PER_SCAN))
            .collect();
        while !scans.is_empty() {
            let sent = scans.split_off(scans.len().saturating_sub(SCANS_PER_REQUEST));
            let results = self.query(self.gateway.store.scan(&sent)).await?;
            for (mut scan, scanned) in sent.into_iter().zip(results) {
                if let Some((last, _)) = scanned.rows.last()
                    && scan.is_cut_short(&scanned.rows)
                {
                    scan.range.start = successor(last);
                    scans.push(scan);
                }
                for (key, value) in scanned.rows {
                    let key = RecordKey(key);
                    let (work, queue, failure) = self.read_queue(&key, &value);
                    let age = match queue.len() {
                        0 => Duration::ZERO,
                        _ => ages.observe(previous, key, queue, self.node.now().lease),
                    };
                    backlogs[work as usize].add(queue.len(), age, failure);
                }
            }
            // The log store responds without waiting.
            tokio::task::yield_now().await;
        }
        Some((backlogs, ages))
    }

    /// Finds the timers that have failed under an earlier owner. Their next attempt, which would reveal them, may be minutes away.
    async fn survey_inherited(&self, checked: &mut BTreeSet<ShardId>) -> Option<()> {
        let claimed = self.shards.matching(Shard::is_claimed);
        let claimed = BTreeSet::from_iter(claimed.iter().map(|shard| shard.id));
        let (gained, store) = (Vec::from_iter(&claimed - checked), &self.gateway.store);
        let (metrics, now) = (self.node.metrics(), self.node.now());
        let mut due = Vec::new();
        if !gained.is_empty() {
            let until_ms = crate::later(now.wall_ms, MAX_BACKOFF);
            due = self
                .query(store.due(&gained, until_ms, MAX_INHERITED))
                .await?;
        }
        due.retain(|(due_ms, _, key)| {
            *due_ms > now.wall_ms && RecordKey(key.clone()).unit().as_entity().is_some()
        });
        for chunk in due.chunks(RECORDS_PER_LOAD) {
            let keys = Vec::from_iter(chunk.iter().map(|(_, shard, key)| (*shard, key.clone())));
            let values = self.query(store.load(&keys)).await?;
            for ((_, key), value) in keys.into_iter().zip(values) {
                let entity = RecordKey(key).unit();
                let record = Record::decode(&value.unwrap_or_default()).unwrap_or_default();
                for timer in record.content.timers.values() {
                    metrics.note_failing_timer(&entity, timer.failures, now.lease);
                }
            }
            tokio::task::yield_now().await;
        }
        *checked = claimed;
        Some(())
    }

    async fn survey_due(&self, shards: &[ShardId], backlogs: &mut Backlogs) -> Option<()> {
        let now_ms = self.node.now_ms();
        let until_ms = now_ms.saturating_sub(MIN_AGE_MS);
        let store = &self.gateway.store;
        let mut due = self.query(store.due(shards, until_ms, MAX_DUE)).await?;
        // A burst of one kind of work must not hide the others.
        if due.len() >= MAX_DUE && !mutated(Mutant::BurstHidesLateWork) {
            due.clear();
            for work in Background::ALL {
                let scan = DueScan {
                    shards: shards.to_vec(),
                    times_ms: 0..=until_ms,
                    first_bytes: work.due_types(),
                    is_reverse: false,
                    limit: MAX_DUE,
                };
                due.extend(self.query(store.due_among(&scan)).await?);
            }
        }
        for (due_ms, _, key) in due {
            let key = RecordKey(key).unit();
            let work = match key.key_type() {
                Some(KeyType::Arrival) => Background::Messages,
                Some(KeyType::Waiting) => Background::Jobs,
                _ if key.as_entity().is_some() => Background::Timers,
                _ => continue,
            };
            let age = Duration::from_millis(now_ms.saturating_sub(due_ms));
            backlogs[work as usize].add(1, age, None);
        }
        Some(())
    }

    /// What waits in the record of an inbox or a job. A job is a queue of one, which is empty while it runs, and in its first backoffs.
    fn read_queue(
        &self,
        key: &RecordKey,
        value: &[u8],
    ) -> (Background, Collection, Option<Failure>) {
        let (content, failures) = match Record::decode(value) {
            Ok(Record { content, .. }) => {
                let failures = content.timers.get(ONLY).map_or(0, |timer| timer.failures);
                (content, failures)
            }
            Err(_) => (Default::default(), MIN_FAILURES),
        };
        let failure = Failure {
            record: key.clone(),
            failures,
        };
        if key.key_type() == Some(KeyType::Inbox) {
            return (Background::Messages, content.messages(), Some(failure));
        }
        let since = self.scheduler.running.running_since(key);
        let running_for = since.map(|since| self.node.now().lease.since(since));
        // An early backoff is as the program wants it. A job that keeps failing has a condition of its own.
        let due_ms = content.timers.get(ONLY).map_or(0, |timer| timer.due_ms);
        let is_early = (1..MIN_FAILURES).contains(&failures) && due_ms > self.node.now_ms();
        let queue = Collection {
            next: u64::from(running_for.is_none() && !is_early),
            ..Collection::default()
        };
        let is_failing = running_for.is_none_or(|duration| duration < RECOVERED_AFTER);
        (Background::Jobs, queue, is_failing.then_some(failure))
    }
}
