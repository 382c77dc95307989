//! The tasks of the catalog's owner. One drives the passes that build and drop indexes (rule X3), and one has marks resolved (X4).

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use funk::internal::{Backoff, lock};
use funk::{OwnedShard, ShardId};
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};

use super::Indexes;
use crate::format::index::{Catalog, Declared, IndexId, Pass, SHARD};
use crate::format::key_type::KeyType;
use crate::format::keys::{prefixed, successor};
use crate::mutants::{Mutant, mutated};
use crate::shell::custody::MIN_BACKOFF;
use crate::shell::declarations::MAX_BACKOFF;
use crate::shell::node::counters::Count;
use crate::shell::records::locking::Held;
use crate::store::Scan;
use crate::types::error::Error;
use crate::wire::index::{IndexCall, Visited};

/// How often a cluster with indexes looks for marks.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// The most shards that one step of a pass visits.
const MAX_SHARDS_PER_STEP: u32 = 128;
const FIRST_SHARDS_PER_STEP: u32 = 8;
const MARKS_PER_SCAN: usize = 256;
const MARKS_IN_FLIGHT: usize = 32;

/// The outcome of one step of each pass.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Stepped {
    NoPass,
    AllFailed,
    SomeSucceeded,
}

impl Indexes {
    pub(super) fn catalog_shard(&self) -> Option<OwnedShard> {
        let epoch = self.shards.get(SHARD).ok()?.step(|shard| shard.epoch())?;
        Some(OwnedShard {
            shard: SHARD,
            epoch,
        })
    }

    fn report_failure(&self, id: &IndexId, error: &Error, is_logged: bool) {
        let node = &self.node;
        node.counters().count(Count::IndexFailure);
        lock(&self.errors).insert(id.clone(), (error.to_string(), node.now().lease));
        if is_logged {
            tracing::warn!(node = %node.name(), %error, "{id} cannot be completed yet");
        }
    }

    pub(super) async fn drive_passes(&self) {
        let node = &self.node;
        loop {
            self.has_passes.notified().await;
            let (mut widths, mut backoff) = (BTreeMap::new(), MIN_BACKOFF);
            while let Some(owned) = self.catalog_shard() {
                match self
                    .step_passes(owned, &mut widths, backoff == MAX_BACKOFF)
                    .await
                {
                    Ok(Stepped::NoPass) => break,
                    Ok(Stepped::SomeSucceeded) => backoff = MIN_BACKOFF,
                    Ok(Stepped::AllFailed) | Err(_) => {
                        let woken = self.has_passes.notified();
                        node.environment().timeout(backoff, woken).await;
                        backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF).after(backoff);
                    }
                }
            }
        }
    }

    /// Takes one step of each pass.
    async fn step_passes(
        &self,
        owned: OwnedShard,
        widths: &mut BTreeMap<IndexId, u32>,
        logs_failures: bool,
    ) -> Result<Stepped, Error> {
        let claimed = self.records.await_claim(owned).await?;
        let catalog = self
            .amend_catalog(owned, |catalog, _| Ok(catalog.clone()))
            .await?;
        let passes = Vec::from_iter(catalog.iter().filter(|(_, own)| own.pass.is_some()));
        let mut outcome = Stepped::NoPass;
        for (id, declared) in passes {
            let width = widths.entry(id.clone()).or_insert(FIRST_SHARDS_PER_STEP);
            let stepped = self.step_pass(owned, &claimed, &id, declared, width).await;
            if let Err(error) = &stepped {
                self.report_failure(&id, error, logs_failures);
            }
            outcome = outcome.max(stepped.map_or(Stepped::AllFailed, |()| Stepped::SomeSucceeded));
        }
        Ok(outcome)
    }

    /// Visits a page of each of the next `width` shards, and records the progress up to the first that is not finished. What follows
    /// that is visited again, so the width adapts to the size of the shards.
    async fn step_pass(
        &self,
        owned: OwnedShard,
        claimed: &Held,
        id: &IndexId,
        declared: &Declared,
        width: &mut u32,
    ) -> Result<(), Error> {
        let shards = self.node.cluster()?.shard_map().shards();
        let stored = declared.pass.clone().filter(|pass| pass.shards == shards);
        let mut pass = stored.unwrap_or_else(|| Pass {
            shards,
            ..Pass::default()
        });
        if !pass.from.is_empty() && mutated(Mutant::BuildSkipsEntities) {
            (pass.shard, pass.from) = (pass.shard + 1, Bytes::new());
        }
        let (first, mut from) = (pass.shard, pass.from.clone());
        let visits = (first..shards.min(first.saturating_add(*width))).map(|shard| {
            let call = IndexCall::Visit {
                id: id.clone(),
                revision: declared.since,
                from: std::mem::take(&mut from),
            };
            self.declarations
                .call_index::<Visited>(ShardId(shard), call)
        });
        let (visits, mut outcome) = (Vec::from_iter(visits), Ok(()));
        for visited in join_all(visits).await {
            match visited {
                Ok(Visited { records, next }) => {
                    pass.entities += records;
                    pass.shard += u32::from(next.is_none());
                    pass.from = next.unwrap_or_default();
                }
                Err(error) => outcome = Err(error),
            }
            if outcome.is_err() || !pass.from.is_empty() {
                break;
            }
        }
        *width = ((pass.shard - first) * 2).clamp(1, MAX_SHARDS_PER_STEP);
        let advance = |catalog: &mut Catalog, held: &Held| {
            // After a restore, the visits say nothing about the entities.
            held.step(|shard, _| shard.check_generation(&claimed.hold))
                .map_err(|_| self.custody.unavailable())?;
            Ok(catalog.advance(id, declared, pass))
        };
        let node = &self.node;
        let is_finished = self.amend_catalog(owned, advance).await?;
        self.has_marks.notify_one();
        if is_finished {
            lock(&self.errors).remove(id);
            let done = if declared.is_dropped {
                "dropped"
            } else {
                "built"
            };
            tracing::info!(node = %node.name(), version = declared.version, "{id} has been {done}");
        }
        outcome
    }

    pub(super) async fn resolve_marks(&self) {
        let node = &self.node;
        let all = prefixed(Bytes::from_static(&[KeyType::Mark as u8]));
        loop {
            self.has_marks.notified().await;
            let (mut rest, mut backoff) = (all.clone(), SCAN_INTERVAL);
            while let Some(owned) = self.catalog_shard() {
                let is_unused = |catalog: &mut Catalog, _: &Held| Ok(catalog.kinds.is_empty());
                if self.amend_catalog(owned, is_unused).await == Ok(true) {
                    break;
                }
                let scan = Scan::new(SHARD, rest.clone(), MARKS_PER_SCAN);
                let marks = self
                    .records
                    .scan_unfenced(&scan)
                    .await
                    .unwrap_or_default()
                    .rows;
                let last = marks.last().filter(|_| scan.is_cut_short(&marks));
                let (last, is_idle) = (last.map(|(last, _)| last.clone()), marks.is_empty());
                let has_succeeded = self.resolve(marks, backoff == MAX_BACKOFF).await;
                // An index whose marks fail must not keep those behind it waiting.
                rest.start = match last {
                    Some(last) => match IndexId::of(&last).filter(|_| !has_succeeded) {
                        Some((failing, _)) => failing.marks().end,
                        None => successor(&last),
                    },
                    None => all.start.clone(),
                };
                backoff = match has_succeeded || is_idle {
                    true => SCAN_INTERVAL,
                    false => (backoff + SCAN_INTERVAL).min(MAX_BACKOFF),
                };
                if !has_succeeded {
                    let woken = self.has_marks.notified();
                    node.environment().timeout(backoff, woken).await;
                }
            }
        }
    }

    /// Returns whether any of the marks is gone.
    async fn resolve(&self, marks: Vec<(Bytes, Bytes)>, mut logs_failure: bool) -> bool {
        let mut calls = Vec::new();
        for (id, key) in marks.iter().filter_map(|(mark, _)| IndexId::of(mark)) {
            let key = Bytes::copy_from_slice(key);
            calls.push(async move {
                let shard = self
                    .node
                    .cluster()
                    .ok()
                    .and_then(|cluster| cluster.shard_of(&key));
                let call = IndexCall::Derive(id.clone(), key);
                (
                    id,
                    self.declarations
                        .call_index::<()>(shard.unwrap_or(SHARD), call)
                        .await,
                )
            });
        }
        let mut results = stream::iter(calls).buffer_unordered(MARKS_IN_FLIGHT);
        let mut has_succeeded = false;
        while let Some((id, result)) = results.next().await {
            match result {
                Ok(()) => has_succeeded = true,
                Err(error) => self.report_failure(&id, &error, std::mem::take(&mut logs_failure)),
            }
        }
        has_succeeded
    }
}
