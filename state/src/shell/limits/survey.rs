//! Measures the queues of limits, for operators and gauges.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use funk::OwnedShard;
use funk::internal::lock;
use funk::time::Time;

use super::Limits;
use crate::format::index::SHARD;
use crate::format::record::Record;
use crate::format::tickets::{Declared, LimitRecord, Tickets};
use crate::shell::records::reads::Layers;
use crate::store::Scan;
use crate::types::error::{Error, ErrorKind};
use crate::types::step_limit::LimitNumbers;
use crate::wire::limits::{Changed, LimitReport};

/// Where the count of a queue stops.
const MAX_COUNT: u64 = 1_000_000;
/// From this length on, a measurement is used again for a multiple of the time that it has taken.
const LONG_QUEUE: u64 = 5_000;
const REST_FACTOR: u32 = 200;
const MAX_REST: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Default)]
pub(super) struct Measured {
    waiting: u64,
    oldest_ms: Option<u64>,
    newest: Declared,
    expires: Time,
}

impl Limits {
    /// Sets the gauges. A node that does not own shard 0 has no queues.
    pub(crate) async fn survey_limits(&self) {
        let reports = match self.own_shard() {
            Some(owned) => self.reports(owned).await,
            None => Ok(Vec::new()),
        };
        // The last figures stay while the store is unavailable.
        if let Ok(reports) = reports {
            self.node.metrics().set_limits(&reports);
        }
    }

    /// Also asks for a round of each limit that needs one, in case its calls were lost.
    pub(super) async fn reports(&self, owned: OwnedShard) -> Result<Vec<LimitReport>, Error> {
        let (mut records, mut reports) = (self.limit_records(owned).await?, Vec::new());
        let queued = self.queued_limits(owned).await?;
        lock(&self.measured).retain(|limit, _| queued.contains(limit));
        for limit in &queued {
            records.entry(limit.clone()).or_default();
        }
        for (name, record) in records {
            let has_grants = !record.grants.is_empty();
            let (mut round, _) = self.count_places(owned, &name, record).await?;
            let queue = match queued.contains(&name) {
                true => self.measure(owned, &name, &round.record).await?,
                false => Measured::default(),
            };
            round.declare(queue.newest);
            if has_grants || queue.waiting > 0 || round.is_unused() {
                let changed = Changed([(name.clone(), queue.newest)].into());
                self.node.limits.want_rounds(changed);
            }
            let now_ms = self.node.now_ms();
            reports.push(LimitReport {
                name,
                numbers: round.record.numbers(),
                is_overridden: round.record.overridden != LimitNumbers::default(),
                running: round.taken() as u64,
                waiting: queue.waiting,
                oldest_wait_ms: queue.oldest_ms.map(|ms| now_ms.saturating_sub(ms)),
            });
        }
        Ok(reports)
    }

    async fn limit_records(
        &self,
        owned: OwnedShard,
    ) -> Result<BTreeMap<String, LimitRecord>, Error> {
        let scan = Scan::new(SHARD, LimitRecord::all(), usize::MAX);
        let rows = self
            .records
            .read_rows(owned, scan, Layers::default(), usize::MAX);
        let mut records = BTreeMap::new();
        for (key, value) in rows.await? {
            let record = Record::decode(&value);
            let record = record.map_err(|reason| Error::new(ErrorKind::Unreadable, reason))?;
            let name = LimitRecord::name_of(&key).unwrap_or_default();
            records.insert(name.to_owned(), LimitRecord::of(&record.content)?);
        }
        Ok(records)
    }

    async fn measure(
        &self,
        owned: OwnedShard,
        limit: &str,
        record: &LimitRecord,
    ) -> Result<Measured, Error> {
        let environment = self.node.environment();
        let (begun, last) = (environment.now(), lock(&self.measured).get(limit).copied());
        if let Some(last) = last.filter(|last| last.expires > begun) {
            return Ok(last);
        }
        let granted = BTreeSet::from_iter(&record.grants);
        let (mut queue, mut range) = (Measured::default(), Tickets::Queued.of_limit(limit));
        while !range.is_empty() && queue.waiting < MAX_COUNT {
            for (row, ticket, declared) in self.read_tickets(owned, &mut range, usize::MAX).await? {
                if declared.at_ms > queue.newest.at_ms {
                    queue.newest = declared;
                }
                if !granted.contains(&row) {
                    queue.waiting += 1;
                    queue.oldest_ms = queue.oldest_ms.into_iter().chain([ticket.since_ms]).min();
                }
            }
        }
        if queue.waiting >= LONG_QUEUE {
            let now = environment.now();
            queue.expires = now + (now.since(begun) * REST_FACTOR).min(MAX_REST);
            lock(&self.measured).insert(limit.to_owned(), queue);
        }
        Ok(queue)
    }
}
