//! Drills: one lasting fault on a cluster that has recovered, with a check of what must hold during it.
//!
//! The faults of a plan end before anything is required to work. A drill does not end, so it comes last in a run.

use std::ops::Range;
use std::time::Duration;

use clap::ValueEnum;
use funk_sim::Random;
use funk_state::store::SimulatedStore;
use serde::{Deserialize, Serialize};

use super::probes::{FAILS_THEN_HANGS, HANGS, HEALTHY, Probe, TIMER_DELAY};
use crate::stack::world::{Failure, World};

/// How long a cluster may take to notice a fault and to work around it.
const REACTION_TIMEOUT: Duration = Duration::from_secs(30);
/// How long it may take to notice a disk or a store that hangs while it is idle (M20).
const DETECTION_TIMEOUT: Duration = Duration::from_secs(20);
/// How late a healthy timer may be while others hang.
const MAX_LATENESS: Duration = Duration::from_secs(4);
/// How many timers a node starts at once (E11).
const TIMERS_AT_ONCE: usize = 256;

/// A fault that lasts, and what must hold during it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, ValueEnum)]
pub enum Drill {
    /// 600 timers hang on one node; a healthy one still fires
    HangingTimers,
    /// More timers hang than the limit allows; retries take half of it, and it is never exceeded
    TimerLimit,
    /// Three or five nodes lose one of three zones; every shard accepts changes
    ZoneLost,
    /// The same with four nodes
    ZoneOfFourLost,
    /// One node's fsync never returns; every shard accepts changes
    DiskHangs,
    /// One node cannot reach the store; every shard accepts changes
    StoreUnreachable,
    /// The store is rolled back; nodes stop serving what it has lost
    StoreRolledBack,
    /// The store is replaced by an empty one; no entity is served as new
    StoreReplaced,
    /// The node that restores a backup dies; no part of it is served, and a repeat completes it
    RestoreInterrupted,
    /// One wall clock steps an hour ahead; no repeated request runs twice
    ClockAhead,
    /// All wall clocks step past the expiry of some receipts; the others are still found, and all are deleted in the end
    ReceiptsExpire,
    /// A voter receives the entities over a slow link while others fail or stop; every shard accepts changes again
    VoterBehind,
    /// All members are lost, and a backup is restored into new ones; a gateway that kept running serves it
    ClusterRestored,
    /// A node is cut off during a restore, and returns after its end; it rejects no request for that restore
    RestoreMissed,
    /// Many timers, messages or jobs become due at once; requests stay quick, and other work begins within a second
    Burst,
    /// A minority stays sick under load; every key is served within a bound, and the healthy nodes get the votes
    SickNodes,
}

impl World {
    pub(super) fn drill(&mut self, drill: Drill) -> Result<(), Failure> {
        self.await_settled(self.there()[0])?;
        let replies = self.probe_shards(Probe::AddOnce)?;
        self.expect("I8", replies == vec![1; self.plan.shards as usize], || {
            format!("new counters respond with {replies:?}")
        })?;
        self.note(&format!("a drill: {drill:?}"));
        match drill {
            Drill::HangingTimers => self.hang_timers(),
            Drill::TimerLimit => self.exceed_timer_limit(),
            Drill::ZoneLost | Drill::ZoneOfFourLost => {
                let zone = self.sim.zone("0");
                self.require(!zone.is_empty(), || "the plan has no zones".to_owned())?;
                for at in self.there() {
                    if zone.contains(&self.names[at]) {
                        self.lose(at);
                    }
                }
                self.reach("drills without a zone");
                self.await_changes()
            }
            Drill::DiskHangs => {
                let at = Random::new(self.plan.seed ^ 0xd15c).pick(&self.there());
                self.sim.hang_disk(&self.names[at]);
                // It learns of no new map, so it gets no requests, as behind a load balancer.
                self.absent.insert(at);
                self.reach("drills with a disk that hangs");
                self.check_settled_commits(DETECTION_TIMEOUT)?;
                self.await_changes()
            }
            Drill::StoreUnreachable => {
                self.store_of(self.owning_follower()?)?.set_reachable(false);
                self.reach("drills with a node that is cut off from the store");
                self.check_settled_commits(DETECTION_TIMEOUT)?;
                self.await_changes()
            }
            Drill::StoreRolledBack => {
                let store = self.store_of(0)?;
                let backup = store.backup();
                self.await_changes()?;
                store.restore(&backup);
                self.run_for(Duration::from_secs(3))?;
                let values = self.probe_shards(Probe::Read)?;
                self.expect("O3", values == replies, || {
                    format!("counters that the store has rolled back to 1 are served as {values:?}")
                })
            }
            Drill::RestoreInterrupted => self.interrupt_restore(),
            Drill::StoreReplaced => {
                self.store_of(0)?.restore(&SimulatedStore::default());
                let values = self.probe_shards(Probe::Add)?;
                self.expect("I9", !values.contains(&1), || {
                    format!("counters start again in an empty store: {values:?}")
                })
            }
            Drill::ReceiptsExpire => self.expire_receipts(),
            Drill::VoterBehind => self.transfer_over_slow_link(),
            Drill::ClusterRestored => self.restore_into_new_cluster(&replies),
            Drill::SickNodes => self.end_with_sick_nodes(),
            Drill::Burst => self.release_burst(),
            Drill::RestoreMissed => self.miss_end_of_restore(),
            Drill::ClockAhead => {
                let at = self.owning_follower()?;
                let offset = self.plan.nodes[at].wall + Duration::from_secs(3_600);
                self.sim
                    .simulation()
                    .set_wall_offset(&self.names[at], offset);
                self.reach("drills with a clock that is ahead");
                self.run_for(REACTION_TIMEOUT)?;
                let values = self.probe_shards(Probe::AddOnce)?;
                self.expect("E6", values == replies, || {
                    format!("repeats of the first increments respond with {values:?}")
                })
            }
        }
    }

    pub(super) fn owning_follower(&self) -> Result<usize, Failure> {
        let found = self
            .there()
            .into_iter()
            .find(|&at| !self.leads(at) && self.owns(at) > 0);
        found.ok_or_else(|| self.not_staged("no follower owns a shard".to_owned()))
    }

    fn store_of(&self, at: usize) -> Result<SimulatedStore, Failure> {
        let store = self
            .entities
            .as_ref()
            .and_then(|workload| workload.connections.get(at));
        store
            .cloned()
            .ok_or_else(|| self.not_staged("the plan has no external store".to_owned()))
    }

    /// Waits until every shard accepts a change.
    fn await_changes(&mut self) -> Result<(), Failure> {
        self.await_changes_for("I11")
    }

    /// The same, as a check of this invariant.
    pub(super) fn await_changes_for(&mut self, invariant: &'static str) -> Result<(), Failure> {
        let (end, shards) = (
            self.sim.elapsed() + REACTION_TIMEOUT,
            self.plan.shards as usize,
        );
        loop {
            let changed = self.probe_shards(Probe::Add)?.len();
            if changed == shards {
                return Ok(());
            }
            self.expect(invariant, self.sim.elapsed() < end, || {
                format!("{changed} of {shards} shards accept changes {REACTION_TIMEOUT:?} after one fault")
            })?;
            self.run_for(Duration::from_millis(200))?;
        }
    }

    fn hang_timers(&mut self) -> Result<(), Failure> {
        self.set_timers(HANGS, 0..300)?;
        self.await_rule("E7", "a timer fires", |world| world.hanging() > 0)?;
        self.expect_hanging(TIMERS_AT_ONCE, Duration::from_millis(800))?;
        // These fill the backlog's lane, in which the healthy timer could otherwise pass (E39).
        self.set_timers(HANGS, 300..600)?;
        self.reach("drills with hanging timers");
        self.expect_healthy_timer()
    }

    fn exceed_timer_limit(&mut self) -> Result<(), Failure> {
        let limit = self.plan.entities.map_or(0, |plan| plan.timer_concurrency);
        self.set_timers(FAILS_THEN_HANGS, 0..2 * limit)?;
        self.expect_hanging(limit / 2, Duration::from_secs(2))?;
        self.expect_healthy_timer()?;
        self.set_timers(HANGS, 0..2 * limit)?;
        self.reach("drills at the limit of timers");
        self.expect_hanging(limit, Duration::from_secs(2))
    }

    /// All are in one shard, and so on one node.
    fn set_timers(&mut self, name: &'static str, keys: Range<usize>) -> Result<(), Failure> {
        let count = keys.len();
        let keys = self.keys_of(0, name).skip(keys.start).take(count).collect();
        let set = self
            .probe_keys(keys, Probe::SetTimer(name.to_owned()))?
            .len();
        self.expect("I8", set == count, || {
            format!("{set} of {count} timers were set")
        })
    }

    fn hanging(&self) -> usize {
        self.shared.lock().entities.probe_timers.hanging
    }

    /// Some timers hang after `duration`, and never more than `limit`.
    fn expect_hanging(&mut self, limit: usize, duration: Duration) -> Result<(), Failure> {
        self.run_until(duration, |world| world.hanging() > limit)?;
        let hanging = self.hanging();
        self.expect("E11", (1..=limit).contains(&hanging), || {
            format!("{hanging} timers run where 1 to {limit} should")
        })
    }

    fn expect_healthy_timer(&mut self) -> Result<(), Failure> {
        self.set_timers(HEALTHY, 0..1)?;
        let has_fired = self.run_until(TIMER_DELAY + MAX_LATENESS, |world| {
            world.shared.lock().entities.probe_timers.has_healthy_fired
        })?;
        self.expect("E11", has_fired, || {
            format!(
                "a timer is {MAX_LATENESS:?} late while {} others hang",
                self.hanging()
            )
        })
    }
}
