//! Random faults and the loss of a zone, for tests of users' services.

use std::time::Duration;

use funk::ids::NodeId;

use crate::cluster::{Disk, SimCluster};
use crate::fault_list::{Fault, Faults, Kind, arrivals};
use crate::runner::note;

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
        for (at, mut random) in arrivals(seed, self.elapsed(), span) {
            self.at(at, move |sim| {
                let names = sim.all();
                if !names.is_empty() {
                    sim.strike(Fault::draw(&mut random, &names, at));
                }
            });
        }
        self.recover_after(span);
    }

    /// Schedules these faults, timed from now. After `span` all links are restored and all nodes run again.
    ///
    /// # Errors
    ///
    /// If a fault names an unknown node, or begins after `span`. Nothing is scheduled then.
    pub fn inject(&mut self, faults: &Faults, span: Duration) -> Result<(), String> {
        let names = self.all();
        for fault in &faults.list {
            if let Some(node) = fault.nodes.iter().find(|node| !names.contains(node)) {
                return Err(format!("`{fault}`: there is no node {node}"));
            }
            if fault.at > span {
                return Err(format!("`{fault}`: the faults end at {span:?}"));
            }
        }
        for fault in faults.list.iter().cloned() {
            self.at(self.elapsed() + fault.at, |sim| sim.strike(fault));
        }
        self.recover_after(span);
        Ok(())
    }

    fn recover_after(&mut self, span: Duration) {
        self.at(self.elapsed() + span, |sim| {
            note("FAULTS END");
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

    fn strike(&mut self, fault: Fault) {
        let end = self.elapsed() + fault.duration;
        note(format_args!("FAULT {fault}"));
        if !fault.duration.is_zero() {
            let fault = fault.clone();
            self.at(end, move |_| note(format_args!("END OF {fault}")));
        }
        let begin: fn(&mut Self, &NodeId) = match fault.kind {
            Kind::PowerCut => Self::crash,
            Kind::Kill => Self::kill,
            Kind::Pause => |sim, name| sim.simulation().pause(name),
            Kind::Leave => |sim, name| {
                sim.spawn(name, |cluster| async move { cluster.leave().await });
            },
            Kind::Isolate | Kind::Split => {
                return self.part(
                    &self.all(),
                    |name| fault.nodes.contains(name),
                    fault.duration,
                );
            }
            Kind::StepDown => {
                let leader = self.leader().and_then(|leader| self.handle(&leader));
                return leader.into_iter().for_each(|leader| leader.step_down());
            }
        };
        for name in fault.nodes {
            begin(self, &name);
            self.at(end, move |sim| match fault.kind {
                Kind::Pause => sim.simulation().resume(&name),
                _ => sim.come_back(&name),
            });
        }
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
