//! Random faults and the loss of a zone, for tests of users' services.

use std::time::Duration;

use funk::ids::NodeId;

use crate::cluster::{Disk, SimCluster};
use crate::random::Random;

/// Mean time between two faults.
const EVERY: Duration = Duration::from_millis(800);
/// Shortest time that a fault lasts.
const SHORTEST: Duration = Duration::from_millis(5);
/// Longest time that a node stands still or is cut off: several leases.
const LONGEST: Duration = Duration::from_millis(1_500);
/// Longest time that a node is down.
const LONGEST_DOWN: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    /// The power goes, and with it what the disk had not synchronised.
    PowerCut,
    Kill,
    /// The process stands still.
    Pause,
    /// Nobody reaches the node.
    Isolate,
    /// The nodes are in two groups that do not reach each other.
    Split,
    /// The leader hands on.
    StepDown,
    /// The node is shut down and started again.
    Leave,
}

const FAULTS: [Fault; 7] = [
    Fault::PowerCut,
    Fault::Kill,
    Fault::Pause,
    Fault::Isolate,
    Fault::Split,
    Fault::StepDown,
    Fault::Leave,
];

impl SimCluster {
    /// From now on lets faults happen at random for this span of simulated time, about one every 0.8 s: nodes lose their power,
    /// are killed, stand still, are cut off, leave and come back, and the leader changes. Disks keep what they have synchronised.
    /// At the end of the span all links are restored and all nodes are started that are down.
    ///
    /// The faults follow from `seed`. Take the seed of the simulation, or try many kinds of bad luck on one.
    ///
    /// ```
    /// use std::collections::BTreeMap;
    /// use std::sync::{Arc, Mutex};
    /// use std::time::Duration;
    ///
    /// use funk::{NodeId, Request, Service, ServiceError, ServiceRequest};
    /// use funk_sim::models::{Counter, CounterOperation::Increment};
    /// use funk_sim::{History, SimCluster, SimulationConfig};
    ///
    /// /// Counts in its own memory, which is lost with its node.
    /// #[derive(Default)]
    /// struct Counts(Mutex<BTreeMap<bytes::Bytes, u64>>);
    ///
    /// impl Service for Counts {
    ///     async fn call(&self, request: ServiceRequest) -> Result<bytes::Bytes, ServiceError> {
    ///         let mut counts = self.0.lock().unwrap();
    ///         let count = counts.entry(request.key).or_default();
    ///         *count += 1;
    ///         Ok(count.to_string().into())
    ///     }
    /// }
    ///
    /// let mut sim = SimCluster::new(&SimulationConfig::new(1), |builder, _node| {
    ///     builder.bootstrap_expect(3).shards(16).service(Counts::default())
    /// });
    /// sim.start_many(3);
    /// let history = History::default();
    /// let calls = history.clone();
    /// sim.client(&NodeId::new("client").unwrap(), move |client, _node| {
    ///     let calls = calls.clone();
    ///     async move {
    ///         for key in ["apples", "pears", "plums", "figs", "dates", "limes"].into_iter().cycle() {
    ///             let call = client.call(Request::key(key, ""));
    ///             let count = |answer: &funk::Answer| std::str::from_utf8(&answer.body).unwrap().parse().unwrap();
    ///             let _ = calls.record(key, call, |answer| Increment(answer.map(count))).await;
    ///         }
    ///     }
    /// });
    /// assert!(sim.run_until_operational(Duration::from_secs(10))?);
    /// sim.random_faults(1, Duration::from_secs(10));
    /// sim.run_for(Duration::from_secs(10))?;
    /// assert!(sim.run_until_operational(Duration::from_secs(30))?);
    /// let wrong = history.check(&Counter).unwrap_err(); // The service must keep its counts elsewhere.
    /// assert!(wrong.contains("not linearizable"), "{wrong}");
    /// # Ok::<(), funk_sim::Failure>(())
    /// ```
    pub fn random_faults(&mut self, seed: u64, span: Duration) {
        let (mut random, begin) = (Random::new(seed ^ 0xfa17), self.elapsed());
        let mut at = begin;
        loop {
            at += Duration::from_nanos(random.exponential(EVERY.as_nanos() as f64));
            if at >= begin + span {
                break;
            }
            let mut random = random.fork(at.as_nanos() as u64);
            self.at(at, move |sim| sim.strike(&mut random));
        }
        self.at(begin + span, |sim| {
            sim.simulation().heal_all();
            for name in sim.all() {
                sim.simulation().resume(&name);
                sim.come_back(&name);
            }
        });
    }

    /// The running nodes whose tag `zone` has this value.
    pub fn zone(&self, zone: &str) -> Vec<NodeId> {
        let mut names = self.all();
        names.retain(|name| {
            self.handle(name).is_some_and(|node| {
                node.members()
                    .iter()
                    .any(|member| member.node == *name && member.tags.get("zone") == Some(zone))
            })
        });
        names
    }

    /// Cuts the power of all nodes in a [zone](Self::zone) at once. Returns their names, for [`restart`](Self::restart).
    pub fn crash_zone(&mut self, zone: &str) -> Vec<NodeId> {
        let names = self.zone(zone);
        names.iter().for_each(|name| self.crash(name));
        names
    }

    fn all(&self) -> Vec<NodeId> {
        self.names().cloned().collect()
    }

    fn strike(&mut self, random: &mut Random) {
        let names = self.all();
        if names.is_empty() {
            return;
        }
        let name = names[random.below(names.len() as u64) as usize].clone();
        let (short, long) = (
            random.span(SHORTEST, LONGEST),
            random.span(SHORTEST, LONGEST_DOWN),
        );
        let now = self.elapsed();
        match random.pick(&FAULTS) {
            Fault::PowerCut => self.crash(&name),
            Fault::Kill => self.kill(&name),
            Fault::Pause => {
                self.simulation().pause(&name);
                return self.at(now + short, move |sim| sim.simulation().resume(&name));
            }
            Fault::Isolate => return self.part(&names, |other| *other == name, short),
            Fault::Split => {
                let side = random.next();
                let place = |other: &NodeId| names.iter().position(|name| name == other);
                let is_there = |other: &NodeId| place(other).is_some_and(|at| side >> at & 1 == 1);
                return self.part(&names, is_there, short);
            }
            Fault::StepDown => {
                let leader = self.leader().and_then(|leader| self.handle(&leader));
                return leader.into_iter().for_each(|leader| leader.step_down());
            }
            Fault::Leave => {
                self.spawn(&name, |cluster| async move { cluster.leave().await });
            }
        }
        self.at(now + long, move |sim| sim.come_back(&name));
    }

    /// Cuts all links between those that are on one side and the others, for a while.
    fn part(&mut self, names: &[NodeId], is_there: impl Fn(&NodeId) -> bool, span: Duration) {
        let (there, here): (Vec<NodeId>, _) = names.iter().cloned().partition(is_there);
        let links = there.iter().flat_map(|a| here.iter().map(move |b| (a, b)));
        let links: Vec<(NodeId, NodeId)> = links.map(|(a, b)| (a.clone(), b.clone())).collect();
        links.iter().for_each(|(a, b)| self.simulation().cut(a, b));
        self.at(self.elapsed() + span, move |sim| {
            links.iter().for_each(|(a, b)| sim.simulation().heal(a, b));
        });
    }

    /// Starts a node that is down, or that has ended by itself.
    fn come_back(&mut self, name: &NodeId) {
        if !self.is_up(name) || self.end(name).is_some() {
            self.restart(name, Disk::Kept);
        }
    }
}
