//! Invariant I20: a minority that stays sick costs no more than a dead one. The fault never ends by itself, so it comes last in a run.

mod faults;
mod load;

use std::time::Duration;

use funk::NodeStatus;
use funk::health::Effect;
use funk::internal::SHARD_DELAY;
use funk_sim::Random;

use super::world::{Failure, World};
use faults::Outbreak;
pub use faults::Sickness;
use load::Load;

/// The rate of a slow link. Rule R8 takes one of less than 128 KiB/s for broken.
const LINK_BYTES_PER_SECOND: u64 = 200_000;
/// How long a key may wait on a local network, with the default lease.
const SERVED_WITHIN: Duration = Duration::from_secs(5);
const DEFAULT_LEASE: Duration = Duration::from_millis(340);
/// A longer lease delays a move so many times: it lengthens the stall that counts, and must expire on the leader's clock and on its successor's.
const LEASES_PER_MOVE: u32 = 3;
/// How much longer it may take if the leader's link is slow. The leader must step down before any node can be judged (rule M27).
const STEP_DOWN_TIME: Duration = Duration::from_secs(5);
/// How long it may take to notice a slow disk that nothing writes to. An idle log is synced every 10 s (rule M20).
const IDLE_DISK_TIME: Duration = Duration::from_secs(15);
/// For how long the load is watched beyond that bound.
const WATCHED_FOR: Duration = Duration::from_secs(5);
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Which nodes are sick.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Sick {
    /// The leader.
    Leader,
    /// A follower that owns shards, if there is one.
    Follower,
    /// As many followers as the quorum can spare.
    Followers,
}

impl World {
    /// Lets the seed choose a sickness, and the nodes that have it.
    pub(super) fn end_with_sick_nodes(&mut self) -> Result<(), Failure> {
        let random = &mut Random::new(self.plan.seed ^ 0x51c4);
        let mut possible = Sickness::ALL.to_vec();
        possible.retain(|sickness| sickness.fits(&self.plan));
        let sick = random.pick(&[Sick::Leader, Sick::Follower, Sick::Followers]);
        self.stay_sick(random.pick(&possible), sick).map(drop)
    }

    /// Makes nodes of a healthy cluster sick under load, and checks I20. Returns the longest time that a key has waited.
    pub fn stay_sick(&mut self, sickness: Sickness, who: Sick) -> Result<Duration, Failure> {
        // Two nodes can spare none, and so are never settled.
        if self.capable().len() < 3 {
            return Ok(Duration::ZERO);
        }
        self.await_settled(self.there()[0])?;
        let voters = self.voting();
        let mut followers = voters.get(1..).unwrap_or_default().to_vec();
        followers.sort_by_key(|&at| self.owns(at) == 0);
        let sick = match who {
            _ if voters.len() < 3 => return Ok(Duration::ZERO),
            Sick::Leader => vec![voters[0]],
            Sick::Follower => vec![followers[0]],
            Sick::Followers => followers[..(voters.len() - 1) / 2].to_vec(),
        };
        let caller = followers[followers.len() - 1];
        let mut loads = vec![Load::start(self, caller, "sick")];
        if sickness.forwards() {
            loads.push(Load::start(self, sick[0], "forwarded"));
        }
        if sickness.needs_bulk() {
            loads[0].add_bulk(self, caller);
        }
        self.run_for(Duration::from_secs(1))?;
        self.note(&format!("for good: {sickness:?} of {who:?}"));
        self.reach("minorities that stayed sick");

        let mut outbreak = Outbreak::begin(self, sickness, sick);
        let longest = self.watch_load(&mut outbreak, who, &loads)?;
        self.check_conditions(&outbreak)?;
        let tolerance = self.await_tolerance(&mut outbreak, caller)?;
        loads.iter().for_each(Load::end);
        if tolerance > 0 && self.plan.seed.is_multiple_of(2) {
            self.lose_healthy_node(&mut outbreak, caller)?;
        } else if sickness.is_curable() {
            self.cure(outbreak)?;
        }
        let wrong = loads.iter().find_map(Load::wrong_reply);
        self.expect("I10", wrong.is_none(), || wrong.unwrap_or_default())?;
        Ok(longest)
    }

    /// Makes all nodes sick alike for this long, under load. None may give up its shards (rule M26).
    pub fn suffer_alike(&mut self, sickness: Sickness, span: Duration) -> Result<(), Failure> {
        let all = self.there();
        self.await_settled(all[0])?;
        let load = Load::start(self, all[0], "alike");
        if sickness.needs_bulk() {
            load.add_bulk(self, all[0]);
        }
        let mut outbreak = Outbreak::begin(self, sickness, all);
        outbreak.run_for(self, span)?;
        outbreak.cure(self);
        self.run_for(WATCHED_FOR)?;
        load.end();
        let found = self.times_found_slow().max();
        self.expect("M26", found == Some(0), || {
            format!("a node has given up its shards, although all had {sickness:?}")
        })
    }

    /// A voter restarts behind a link that is slower than the writes. It never owns shards, but must lose its vote (rule M27).
    pub fn stay_behind_without_shards(&mut self) -> Result<(), Failure> {
        self.await_settled(self.there()[0])?;
        let at = self.stop_voter(Some(0))?;
        let at = at.ok_or_else(|| self.not_staged("there are too few voters".to_owned()))?;
        let caller = self.there()[0];
        Load::start(self, caller, "behind").add_bulk(self, caller);
        let mut outbreak = Outbreak::begin(self, Sickness::SlowDownlink, vec![at]);
        outbreak.run_for(self, Duration::from_secs(2))?;
        self.start_again(at);
        outbreak.run_for(self, Duration::from_secs(3))?;
        self.expect("M27", self.voting().contains(&at), || {
            "a brief lag has cost a voter its vote".to_owned()
        })?;
        self.await_tolerance(&mut outbreak, caller)?;
        self.lose_healthy_node(&mut outbreak, caller)
    }

    /// A voter restarts on a slow disk. It must name that cause, and get no shards (rule M26).
    pub fn restart_on_slow_disk(&mut self, span: Duration) -> Result<(), Failure> {
        self.await_settled(self.there()[0])?;
        let at = self.stop_voter(Some(0))?;
        let at = at.ok_or_else(|| self.not_staged("there are too few voters".to_owned()))?;
        Outbreak::begin(self, Sickness::SlowDisk, vec![at]);
        self.start_again(at);
        let has_shards = self.run_until(span, |world| world.owns(at) > 0)?;
        self.expect("M26", !has_shards, || {
            "a restart has given a node with a slow disk its shards back".to_owned()
        })?;
        let status = self.status(at)?;
        let found = slow_condition(&status).map(|(name, _)| name);
        self.expect("M26", found == Some("slow-disk"), || {
            format!("a node with a slow disk has the condition {found:?}")
        })
    }

    /// A follower is starved for this long, under load. Returns the longest lease of the others in the second half of that time (rule L7a).
    pub fn lease_beside_starved_node(&mut self, span: Duration) -> Result<Duration, Failure> {
        self.await_settled(self.there()[0])?;
        let [_, sick, caller, ..] = self.voting()[..] else {
            return Err(self.not_staged("there are too few voters".to_owned()));
        };
        let load = Load::start(self, caller, "starved");
        let mut outbreak = Outbreak::begin(self, Sickness::Starved, vec![sick]);
        outbreak.run_for(self, span / 2)?;
        let (end, mut longest) = (self.sim.elapsed() + span / 2, Duration::ZERO);
        while self.sim.elapsed() < end {
            outbreak.run_for(self, CHECK_INTERVAL)?;
            longest = longest.max(self.lease(&outbreak));
        }
        load.end();
        Ok(longest)
    }

    pub(super) fn has_entities_in_log(&self) -> bool {
        Sickness::ReadsHang.fits(&self.plan)
    }

    /// Its times are wrong, because it is not read on the node's own clock. A starved node could not be asked.
    fn status(&self, at: usize) -> Result<NodeStatus, Failure> {
        Ok(self.node(at)?.status())
    }

    /// For each node that runs, how often it has given up its shards.
    fn times_found_slow(&self) -> impl Iterator<Item = u64> {
        let statuses = (0..self.names.len()).filter_map(|at| self.status(at).ok());
        statuses.map(|status| status.counters.get("times found slow").map_or(0, |it| *it))
    }

    /// How long the nodes that are slow now may stay without shards once they are well (rule M26).
    pub(super) fn longest_shard_delay(&self) -> Duration {
        let statuses = (0..self.names.len()).filter_map(|at| self.status(at).ok());
        let delays = statuses
            .zip(self.times_found_slow())
            .map(|(status, times)| match slow_condition(&status) {
                Some(_) => SHARD_DELAY.doubled(times.saturating_sub(1) as u32),
                None => Duration::ZERO,
            });
        delays.max().unwrap_or_default()
    }

    /// The longest lease that a healthy node has or grants.
    fn lease(&self, outbreak: &Outbreak) -> Duration {
        let healthy = self.there().into_iter();
        let healthy = healthy.filter(|at| !outbreak.sick.contains(at));
        let failovers = healthy.filter_map(|at| self.status(at).ok()?.failover);
        Duration::from_millis(failovers.map(|it| it.lease_ms).max().unwrap_or(0))
    }

    /// Every key must be served within the bound, also through a sick node that can forward.
    fn watch_load(
        &mut self,
        outbreak: &mut Outbreak,
        who: Sick,
        loads: &[Load],
    ) -> Result<Duration, Failure> {
        let steps_down = who == Sick::Leader && outbreak.sickness.needs_bulk();
        let base = (SERVED_WITHIN + STEP_DOWN_TIME * u32::from(steps_down)) * self.plan.distance();
        let (began, mut lease) = (self.sim.elapsed(), DEFAULT_LEASE);
        loop {
            outbreak.run_for(self, CHECK_INTERVAL)?;
            lease = lease.max(self.lease(outbreak));
            let (now, bound) = (
                self.sim.elapsed(),
                base + (lease - DEFAULT_LEASE) * LEASES_PER_MOVE,
            );
            let waits = loads.iter().map(|load| load.longest_wait(now));
            let (longest, key) = waits.max().unwrap_or_default();
            self.expect("I20", longest <= bound, || {
                let sickness = outbreak.sickness;
                format!("{key:?} has waited for more than {bound:?}, with {sickness:?} of {who:?}")
            })?;
            if now >= began + bound + WATCHED_FOR {
                return Ok(longest);
            }
        }
    }

    /// A node that has given up its shards says why, and no healthy node has.
    fn check_conditions(&mut self, outbreak: &Outbreak) -> Result<(), Failure> {
        for at in self.there() {
            let status = self.status(at)?;
            let condition = slow_condition(&status);
            let is_sick = outbreak.sick.contains(&at);
            // Each link to a leader has its own rate, so only one follower's writes may exceed that. Its link is then slow too.
            let has_slow_link = outbreak.sickness == Sickness::SlowDownlink
                && outbreak.sick.iter().any(|&sick| self.leads(sick));
            let expected = outbreak
                .sickness
                .condition()
                .filter(|_| is_sick || has_slow_link);
            let is_right = match condition {
                Some((name, effect)) => {
                    self.reach("slow nodes that gave up their shards");
                    Some(name) == expected
                        && (effect == Effect::NoShards || status.unhealthy.is_some())
                }
                None if is_sick && expected.is_none() => status.leader.is_none(),
                None => true,
            };
            self.expect("I20", is_right, || {
                let (name, sickness, leader) = (&status.node, outbreak.sickness, &status.leader);
                format!(
                    "with {sickness:?} of {:?}, {name} has {condition:?} and the leader {leader:?}",
                    outbreak.sick
                )
            })?;
        }
        Ok(())
    }

    /// Waits until the voters tolerate as many failures as the healthy nodes allow, and returns that number.
    fn await_tolerance(&mut self, outbreak: &mut Outbreak, asked: usize) -> Result<u32, Failure> {
        let healthy = self.capable().len() - outbreak.sick.len();
        let possible = (healthy.min(self.plan.voters) as u32 - 1) / 2;
        let cannot_vote = matches!(outbreak.sickness, Sickness::SlowDisk | Sickness::WritesHang);
        let end = self.sim.elapsed()
            + IDLE_DISK_TIME * u32::from(cannot_vote)
            + self.plan.timing.replace_after
            + SERVED_WITHIN * self.plan.distance();
        loop {
            let leader = self.only_leader().unwrap_or(asked);
            let reported = self.status(leader)?.fault_tolerance.unwrap_or(0);
            // The report may count a voter whose disk is too slow for an election.
            let voters = self.voting();
            let mut working = voters.clone();
            working.retain(|at| !outbreak.sick.contains(at));
            let is_real = !cannot_vote || working.len() > voters.len() / 2 + possible as usize;
            if reported >= possible && is_real && self.know_the_same_voters(&working) {
                return Ok(possible);
            }
            self.expect("I20", self.sim.elapsed() < end, || {
                let sickness = outbreak.sickness;
                format!("{healthy} healthy nodes tolerate {reported} failures beside {sickness:?}")
            })?;
            outbreak.run_for(self, CHECK_INTERVAL)?;
        }
    }

    /// A leader counts new voters from the moment that it writes them. The others learn of them a round trip later.
    fn know_the_same_voters(&self, nodes: &[usize]) -> bool {
        let record = self.shared.lock();
        let known = Vec::from_iter(nodes.iter().map(|&at| &record.nodes[at].voters));
        known.windows(2).all(|pair| pair[0] == pair[1])
    }

    /// The tolerance is real: every key is served after a healthy voter is lost too.
    fn lose_healthy_node(&mut self, outbreak: &mut Outbreak, caller: usize) -> Result<(), Failure> {
        let mut voters = self.voting();
        voters.retain(|at| *at != caller && !outbreak.sick.contains(at));
        let Some(&victim) = voters.first() else {
            return Ok(());
        };
        self.lose(victim);
        self.reach("sick clusters that lost a healthy node");
        let load = Load::start(self, caller, "after a loss");
        self.watch_load(outbreak, Sick::Follower, &[load]).map(drop)
    }

    /// A slow node gets no shards until it has been well for a while. Then all is well again.
    fn cure(&mut self, outbreak: Outbreak) -> Result<(), Failure> {
        let mut slow = outbreak.sick.clone();
        slow.retain(|&at| {
            let status = self.status(at).ok();
            let effect = status
                .as_ref()
                .and_then(slow_condition)
                .map(|(_, effect)| effect);
            effect > Some(Effect::NoShards) && self.owns(at) == 0
        });
        outbreak.cure(self);
        // It may have passed its probes for a few seconds already.
        let has_shards = |world: &Self| slow.iter().any(|&at| world.owns(at) > 0);
        let is_early = self.run_until(SHARD_DELAY.first / 2, has_shards)?;
        self.expect("M26", !is_early, || {
            "a slow node has got shards before it was well for a while".to_owned()
        })?;
        self.reach("sick nodes that recovered");
        self.await_well(self.recovery_bound())
    }
}

fn slow_condition(status: &NodeStatus) -> Option<(&str, Effect)> {
    let mut conditions = status.conditions.iter();
    let found = conditions.find(|found| found.name.starts_with("slow-"))?;
    Some((&found.name, found.effect))
}
