//! Grants the free places of limits, and tells the owners of the tickets (rule W20).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use funk::OwnedShard;
use funk::time::Time;
use futures_util::{StreamExt, stream};

use super::Limits;
use crate::engine::jobs::admission::Round;
use crate::engine::{Access, Reset};
use crate::format::tickets::{Declared, LimitRecord, TicketRow};
use crate::mutants::{Mutant, mutated};
use crate::shell::node::LIMIT_CALL_TIMEOUT;
use crate::shell::node::limits::Wanted;
use crate::types::error::{Error, ErrorKind};
use crate::types::step_limit::LimitNumbers;
use crate::wire::limits::LimitCall;

/// How often each limit with a queue has a round, because a call may be lost.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// How often the owners of its running tickets are asked whether they still have them.
const AUDIT_INTERVAL: Duration = Duration::from_secs(60);
const ROUNDS_IN_FLIGHT: usize = 16;
const CALLS_IN_FLIGHT: usize = 256;

/// The outcome of a round, once it is durable.
pub(super) struct Decided {
    declared: LimitNumbers,
    grants: Vec<Bytes>,
    running: Vec<Bytes>,
    refill_ms: Option<u64>,
}

/// What the task remembers of a limit that may have a queue.
struct Active {
    /// When the owner of each grant was last called.
    called: BTreeMap<Bytes, Time>,
    audited: Time,
    refill_ms: Option<u64>,
    has_failed: bool,
}

impl Active {
    fn new(now: Time) -> Self {
        Self {
            called: BTreeMap::new(),
            audited: now,
            refill_ms: None,
            has_failed: false,
        }
    }

    /// Returns the rows whose owners are to be called.
    fn update(&mut self, decided: Decided, now: Time) -> Vec<Bytes> {
        let (earlier, mut calls) = (std::mem::take(&mut self.called), Vec::new());
        for row in decided.grants {
            let recent = earlier.get(&row).copied();
            let recent = recent.filter(|at| now.since(*at) < LIMIT_CALL_TIMEOUT);
            calls.extend(recent.is_none().then(|| row.clone()));
            self.called.insert(row, recent.unwrap_or(now));
        }
        if now.since(self.audited) >= AUDIT_INTERVAL {
            self.audited = now;
            calls.extend(decided.running);
        }
        (self.refill_ms, self.has_failed) = (decided.refill_ms, false);
        calls
    }

    fn due_ms(&self) -> Option<u64> {
        let is_admitting = self.has_failed || !self.called.is_empty();
        is_admitting.then_some(0).or(self.refill_ms)
    }
}

impl Limits {
    /// Grants the free places of one limit, and waits until that is durable.
    pub(super) async fn round(
        &self,
        owned: OwnedShard,
        limit: &str,
        amend: impl FnOnce(&mut Round),
    ) -> Result<Decided, Error> {
        let failed = |_: Reset| self.custody.unavailable();
        let key = LimitRecord::key(limit);
        let held = self.records.hold(owned, &key, Access::Lock).await?;
        let stored = held.read(&self.records);
        let stored = stored.map_err(|abort| self.records.error_of(abort))?;
        let old = LimitRecord::of(&stored.content)?;
        let (mut round, running) = self.count_places(owned, limit, old.clone()).await?;
        amend(&mut round);
        let queues = self.first_queued(owned, limit, &mut round).await?;
        round.grant(&queues);
        if round.is_unused() {
            round.record = LimitRecord::default();
        }
        if round.record != old {
            self.custody.check_not_suspended()?;
            held.step(|shard, hold| shard.store_state(hold, round.record.to_state()))
                .map_err(failed)?;
        }
        let durable = held.sync();
        drop(held);
        if !mutated(Mutant::AdmitsBeforeCommit) {
            durable.await.map_err(failed)?;
        }
        Ok(Decided {
            declared: round.record.declared.numbers,
            refill_ms: round.refill_ms(),
            grants: round.record.grants,
            running,
        })
    }

    /// The node's task. It sleeps unless the node owns shard 0, and a step is queued.
    pub(crate) async fn admit_steps(self: Arc<Self>) {
        let (news, environment) = (&self.node.limits, self.node.environment());
        let mut active = BTreeMap::<String, Active>::new();
        let mut next_scan = None::<Time>;
        loop {
            let refill_ms = active.values().filter_map(|own| own.refill_ms).min();
            let until_refill = refill_ms.map(|ms| ms.saturating_sub(self.node.now_ms()));
            let until_refill = until_refill.map_or(Duration::MAX, Duration::from_millis);
            let mut wanted = match next_scan.map(|at| at.since(environment.now())) {
                None => news.next_wanted().await,
                Some(left) => {
                    let wanted = environment.timeout(left.min(until_refill), news.next_wanted());
                    wanted.await.unwrap_or_default()
                }
            };
            let now = environment.now();
            wanted.all |= next_scan.is_some_and(|at| at <= now);
            let next = next_scan.filter(|_| !wanted.all);
            let has_work = match self.own_shard() {
                Some(owned) => self.run_rounds(owned, wanted, &mut active).await,
                None => false,
            };
            if !has_work {
                active.clear();
            }
            next_scan = has_work.then(|| next.unwrap_or(now + SCAN_INTERVAL));
            news.set_admission_due_ms(active.values().filter_map(Active::due_ms).min());
        }
    }

    /// Returns whether any limit may still have a queue.
    async fn run_rounds(
        &self,
        owned: OwnedShard,
        Wanted { mut changed, all }: Wanted,
        active: &mut BTreeMap<String, Active>,
    ) -> bool {
        let queued = match all {
            true => self.queued_limits(owned).await.ok(),
            false => None,
        };
        let now_ms = self.node.now_ms();
        let is_due = |own: &Active| all || own.refill_ms.is_some_and(|ms| ms <= now_ms);
        let due = active.iter().filter(|(_, own)| is_due(own));
        for limit in due.map(|(limit, _)| limit).chain(queued.iter().flatten()) {
            changed.add(limit.clone(), Declared::default());
        }
        let rounds = Vec::from_iter(changed.0.into_iter().map(|(limit, declared)| async move {
            let decided = self.round(owned, &limit, |round| round.declare(declared));
            (decided.await, limit)
        }));
        let mut rounds = stream::iter(rounds).buffer_unordered(ROUNDS_IN_FLIGHT);
        while let Some((decided, limit)) = rounds.next().await {
            let now = self.node.environment().now();
            let own = active
                .entry(limit.clone())
                .or_insert_with(|| Active::new(now));
            match decided {
                Ok(decided) => self.call_owners(decided.declared, own.update(decided, now)),
                Err(error) => {
                    // An unavailable store is reported elsewhere.
                    if error.kind() == ErrorKind::Unreadable && !own.has_failed {
                        tracing::warn!(node = %self.node.name(), limit, %error, "a limit cannot admit steps");
                    }
                    (own.refill_ms, own.has_failed) = (None, true);
                }
            }
        }
        if let Some(queued) = &queued {
            active.retain(|limit, own| queued.contains(limit) || own.due_ms() == Some(0));
        }
        !active.is_empty() || (all && queued.is_none())
    }

    /// The calls run in the background, so that an owner which is down delays no round.
    fn call_owners(&self, numbers: LimitNumbers, rows: Vec<Bytes>) {
        let Some(cluster) = self.node.cluster().ok().filter(|_| !rows.is_empty()) else {
            return;
        };
        let calls = Vec::from_iter(rows.into_iter().filter_map(|row| {
            let shard = cluster.shard_of(&TicketRow::parse(&row)?.entity_key)?;
            let node = self.node.clone();
            Some(async move {
                drop(
                    node.call_limits(shard, LimitCall::Admit(row, numbers))
                        .await,
                )
            })
        }));
        let calls = stream::iter(calls).buffer_unordered(CALLS_IN_FLIGHT);
        drop(self.node.environment().spawn(calls.collect::<()>()));
    }
}
