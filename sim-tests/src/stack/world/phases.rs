//! The phases of a run: formation, faults, recovery and the final checks.

use std::time::Duration;

use funk::NodeId;
use funk::internal::lock;
use funk::time::Time;

use super::{Failure, Outcome, World};
use crate::invariants::{Violation, i9_nothing_lost};
use crate::stack::disk_faults::may_lose_store;
use crate::stack::faults::{limit_links_to, start_what_is_down};
use crate::stack::machine_faults::restart_if_hung;

/// How long the cluster may take to recover, beside the longest timeout configured (I8).
const RECOVERY: Duration = Duration::from_secs(10);
/// How long a first map may take without faults.
const FORMATION: Duration = Duration::from_secs(10);
/// How often the end is looked for.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// For how long all must be well at least.
const STEADY: Duration = Duration::from_millis(200);
/// After this time a client that found no node has looked their names up again.
const NAMES_TIMEOUT: Duration = Duration::from_millis(2_500);
/// How long the load continues after the recovery. None of its calls may fail.
const ENCORE: Duration = Duration::from_secs(2);
/// How long the last calls may take to end after that, beside their deadline.
const REST: Duration = Duration::from_secs(2);

impl World {
    /// The whole plan: form, faults, calm, recovery, judgement.
    pub fn run_to_the_end(&mut self) -> Result<Outcome, Failure> {
        self.form()?;
        let calm_at = self.began.unwrap_or_default() + self.plan.calm_at;
        while self.sim.elapsed() < calm_at {
            self.step()?;
        }
        self.conclude()
    }

    /// Calm, recovery, judgement.
    pub fn conclude(&mut self) -> Result<Outcome, Failure> {
        let held_back = self.hold_one_back();
        self.calm();
        if self.plan.manners.slow_state > 0.0 {
            // What the application has begun it ends at its old pace.
            self.run_for(self.plan.manners.longest_state)?;
        }
        if let Some(at) = held_back {
            self.recover_without(at)?;
        }
        let recovered_in = self.recover()?;
        if !self.plan.operations.is_empty() {
            for operation in self.plan.operations.clone() {
                self.operate(operation)?;
            }
            self.recover()?;
        }
        if self.plan.moves {
            self.run_for(NAMES_TIMEOUT)?;
        }
        let left = self.plan.length.saturating_sub(self.sim.elapsed());
        self.recover_entities()?;
        self.judge(left)?;
        self.judge_entities()?;
        if self.plan.ends_sick {
            self.end_with_sick_nodes()?;
        }
        Ok(self.outcome(recovered_in))
    }

    /// Waits for a first map. With a plan whose faults begin at once this is part of them.
    pub fn form(&mut self) -> Result<(), Failure> {
        if !self.plan.forms_in_peace {
            self.began = Some(self.sim.elapsed());
            return Ok(());
        }
        let within = FORMATION * self.plan.distance();
        let formed = self.run_until(within, |world| world.shared.lock().maps() > 0)?;
        self.began = Some(self.sim.elapsed());
        if formed {
            return Ok(());
        }
        let what = format!("no map within {within:?} although nothing was wrong");
        Err(self.failure(Violation::new("I8", what)))
    }

    /// Keeps one node down beyond the faults, if the plan says so and the others are a majority in every configuration.
    fn hold_one_back(&mut self) -> Option<usize> {
        if !self.plan.recovers_with_majority || self.maps() == 0 {
            return None;
        }
        // One that is down anyway, or else the leader.
        let mut candidates = self.there();
        candidates.sort_by_key(|&at| (self.runs(at), !self.leads(at)));
        let at = candidates.into_iter().find(|&at| {
            let record = self.shared.lock();
            let node = &record.nodes[at];
            let is_sound = !node.store_is_lost && !node.disk.is_volatile && !node.disk.lies;
            is_sound
                && node.disk.fault.is_none()
                && self.sim.end(&self.names[at]).is_none()
                && !record.faults_held_off
                && may_lose_store(&record, at)
        })?;
        self.lose(at);
        // Until it returns, so that no other store is given up which the majority needs.
        self.shared.lock().nodes[at].store_is_lost = true;
        Some(at)
    }

    /// Waits until the majority serves all shards (I8), and then starts the node that was held back.
    fn recover_without(&mut self, held_back: usize) -> Result<(), Failure> {
        let (since, bound) = (self.sim.elapsed(), self.recovery_bound());
        while !self.is_served_without(&[held_back]) {
            self.expect("I8", self.sim.elapsed() < since + bound, || {
                let name = &self.names[held_back];
                format!("not within {bound:?}: the majority serves all shards without {name}")
            })?;
            self.run_for(POLL_INTERVAL)?;
            self.start_what_is_down();
        }
        self.reach("recoveries with a majority");
        // The end of the faults has passed this node by.
        let name = self.names[held_back].clone();
        limit_links_to(&mut self.sim, &name, None);
        self.sim.simulation().end_certificate(&name, false);
        if let Some(disk) = self.sim.disk(&name) {
            disk.slow_down(self.plan.nodes[held_back].fsync);
        }
        self.shared.lock().nodes[held_back].store_is_lost = false;
        self.start_again(held_back);
        Ok(())
    }

    /// All faults end: everything is repaired, what is down starts.
    pub fn calm(&mut self) {
        self.shared.set_calm();
        let there: Vec<NodeId> = self
            .there()
            .into_iter()
            .map(|at| self.names[at].clone())
            .collect();
        self.faults
            .end(&mut self.sim, &there, &self.shared, &self.plan);
        for (at, name) in self.names.iter().enumerate() {
            restart_if_hung(&mut self.sim, name, at, &self.shared);
        }
        self.start_what_is_down();
    }

    /// Starts the nodes that should be there and are not: those that are down, and those that have left.
    fn start_what_is_down(&mut self) {
        let there = self.there();
        start_what_is_down(&mut self.sim, &self.names, &there, &self.shared);
    }

    /// Waits until all is well, and stays so until no node serves under a lease from before (I8): one that a former leader gave may
    /// still lapse.
    pub fn recover(&mut self) -> Result<Duration, Failure> {
        let since = self.sim.elapsed();
        let mut bound = self.recovery_bound();
        // An fsync that began on a slow disk stays slow after the faults have ended.
        let sync_end = |(until, delay): (Duration, Duration)| until.min(since) + delay;
        let syncs_end = self
            .shared
            .lock()
            .slow_disks
            .drain(..)
            .map(sync_end)
            .max()
            .unwrap_or_default();
        let (mut well, mut next) = (None, since);
        loop {
            self.step()?;
            let now = self.sim.elapsed();
            if now < next {
                continue;
            }
            next = now + POLL_INTERVAL;
            // One that was leaving when the faults ended has left by now, and comes back.
            self.start_what_is_down();
            // A node may be found slow just after the faults have ended.
            bound = bound.max(self.recovery_bound());
            match self.check_recovered() {
                Ok(()) => {
                    let (first, leases) = well.get_or_insert_with(|| (now, self.lease_ends()));
                    if now >= (*first).max(syncs_end) + STEADY && self.have_passed(leases) {
                        return Ok(*first - since);
                    }
                }
                Err(_) if now < since + bound => well = None,
                Err(violation) => return Err(self.failure(violation)),
            }
        }
    }

    /// How long the cluster may take to recover (I8).
    pub(in crate::stack) fn recovery_bound(&self) -> Duration {
        let back_off = self.longest_back_off().max(self.longest_shard_delay());
        RECOVERY * self.plan.distance() + self.plan.longest_timeout() + back_off
    }

    /// When the leases end under which the nodes serve at present, each by its own clock.
    fn lease_ends(&self) -> Vec<Option<Time>> {
        let record = self.shared.lock();
        let runs = record.nodes.iter().map(|node| node.run.as_ref());
        runs.map(|run| Some(run?.lease.until)).collect()
    }

    fn have_passed(&self, times: &[Option<Time>]) -> bool {
        let clocks = self.clocks();
        let mut both = clocks.iter().zip(times);
        both.all(|(clock, time)| clock.is_none() || clock >= time)
    }

    /// What a shard that did not drain, or a hook that failed, makes the leader wait for.
    fn longest_back_off(&self) -> Duration {
        if self.shared.lock().pins() {
            self.plan.timing.drain_timeout * 16
        } else {
            Duration::ZERO
        }
    }

    /// Continues the load, of which no call may fail. Then stops it, and checks the history (I9, I10).
    pub fn judge(&mut self, longer: Duration) -> Result<(), Failure> {
        let since = self.sim.elapsed();
        self.run_for(ENCORE.max(longer))?;
        self.load_ends = true;
        self.end_load();
        let rest = self.plan.load.deadline + REST;
        self.run_for(rest)?;
        let failed = self.history.unanswered_since(since);
        if let Some(call) = failed.first() {
            let what = format!("a call failed although all was well: {call:?}");
            return Err(self.failure(Violation::new("I8", what)));
        }
        self.check_replicas()?;
        let settled = self.journeys.check_nothing_is_prepared(&self.there());
        settled.map_err(|violation| self.failure(violation))?;
        match self.history.judge() {
            Ok(keys) => {
                let (calls, answered) = self.history.count();
                let mut record = self.shared.lock();
                let tally = &mut record.tally;
                tally.add_many("keys found linearizable", keys as u64);
                tally.add_many("calls", calls as u64);
                tally.add_many("calls answered", answered as u64);
                Ok(())
            }
            Err(violation) => Err(self.failure(violation)),
        }
    }

    /// I9, on every replica that is there.
    fn check_replicas(&mut self) -> Result<(), Failure> {
        let there = self.there();
        let replicas: Vec<_> = {
            let replicas = lock(&self.replicas);
            let contents = |&at: &usize| (self.names[at].to_string(), replicas[at].contents());
            there.iter().map(contents).collect()
        };
        let verdict = i9_nothing_lost::check(&replicas, &self.history.increments());
        verdict.map_err(|violation| self.failure(violation))
    }

    fn end_load(&mut self) {
        self.history.stop();
    }
}
