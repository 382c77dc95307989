//! The drill in which the receipts of a whole run expire, while timers that have made calls keep failing (rules E35, E42 and E43).

use std::time::Duration;

use funk::ShardId;
use funk_state::EntityClient;

use super::probes::{PAYEES, PAYS_AND_FAILS, Probe};
use crate::stack::world::{Failure, World};

const RETENTION: Duration = Duration::from_secs(600);
/// How long the nodes take to follow a step of all clocks (E20).
const ADJUSTMENT: Duration = Duration::from_secs(3);
/// How long they take to find what has become due by such a step.
const SCAN_DELAY: Duration = Duration::from_secs(11);
/// The time between the early and the late requests. They share a period in some shards, and not in others.
const GAP: Duration = Duration::from_secs(16);

impl World {
    pub(super) fn expire_receipts(&mut self) -> Result<(), Failure> {
        // Ahead of all clocks, so that none steps back, and the early requests open new periods.
        let latest = self.plan.nodes.iter().map(|node| node.wall).max();
        let mut offset = latest.unwrap_or_default() + RETENTION / 4;
        self.step_clocks(offset, ADJUSTMENT)?;
        self.probe_keys(self.payers(), Probe::SetTimer(PAYS_AND_FAILS.to_owned()))?;
        self.expect_counts("early", 1)?;
        offset += GAP;
        self.step_clocks(offset, ADJUSTMENT)?;
        let sent = self.sim.elapsed();
        self.expect_counts("late", 1)?;
        offset += RETENTION - GAP - (self.sim.elapsed() - sent);
        self.step_clocks(offset, SCAN_DELAY)?;
        self.expect_counts("late", 1)?;
        self.expect_counts("early", 2)?;
        self.reach("drills in which receipts expire");

        self.shared.lock().entities.probe_timers.paid.clear();
        offset += RETENTION;
        self.step_clocks(offset, ADJUSTMENT + SCAN_DELAY)?;
        self.expect_one_payment()?;
        self.probe_keys(self.payers(), Probe::CancelTimer(PAYS_AND_FAILS.to_owned()))?;
        offset += 2 * RETENTION;
        self.step_clocks(offset, ADJUSTMENT + SCAN_DELAY)?;

        self.step_clocks(offset + 2 * RETENTION, ADJUSTMENT + SCAN_DELAY)?;
        let shards = self.plan.shards;
        let left = self.ask(
            self.there()[0],
            self.recovery_bound(),
            move |cluster| async move {
                let (client, mut bytes) = (EntityClient::from(cluster), 0);
                for shard in (0..shards).map(ShardId) {
                    let keys = client.usage(shard).await.ok()?.keys.into_iter();
                    let probes = keys.filter(|key| key.entity.kind == "probe");
                    bytes += probes.map(|key| key.space.receipt_bytes).sum::<u64>();
                }
                Some(bytes)
            },
        )?;
        self.expect("E35", left.flatten() == Some(0), || {
            format!("expired receipts take {left:?} bytes")
        })
    }

    /// In at most three shards.
    fn payers(&self) -> Vec<String> {
        let first = |shard| self.keys_of(shard, "payer").next();
        (0..self.plan.shards.min(3)).filter_map(first).collect()
    }

    fn expect_one_payment(&mut self) -> Result<(), Failure> {
        let payers = self.payers();
        let retried = self.shared.lock().entities.probe_timers.paid.len();
        self.expect("E42", retried == payers.len(), || {
            format!("only {retried} timers have called again after the retention")
        })?;
        for (rule, payee) in ["E42", "E43"].into_iter().zip(PAYEES) {
            let keys = payers.iter().map(|payer| format!("{payer}{payee}"));
            let paid = self.probe_keys(keys.collect(), Probe::Read)?;
            self.expect(rule, paid == vec![1; payers.len()], || {
                format!("the calls of failing timers have taken effect {paid:?} times")
            })?;
        }
        self.reach("drills in which calls are retried beyond the retention of receipts");
        Ok(())
    }

    fn step_clocks(&mut self, offset: Duration, then: Duration) -> Result<(), Failure> {
        for at in self.there() {
            self.sim
                .simulation()
                .set_wall_offset(&self.names[at], offset);
        }
        self.run_for(then)
    }

    /// Increments one counter of each shard, always with the same idempotency key.
    fn expect_counts(&mut self, name: &'static str, expected: u64) -> Result<(), Failure> {
        let keys = (0..self.plan.shards).filter_map(|shard| self.keys_of(shard, name).next());
        let values = self.probe_keys(keys.collect(), Probe::AddOnce)?;
        self.expect(
            "E35",
            values == vec![expected; self.plan.shards as usize],
            || format!("the {name} requests respond with {values:?} instead of {expected}"),
        )
    }
}
