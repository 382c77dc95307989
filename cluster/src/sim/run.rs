//! One run of a test: the nodes of an [`App`], a list of faults, and the test on a host of its own.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::hash::Hasher;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use funk::NodeId;
use funk_sim::runner::{Trial, note};
use funk_sim::{Disk, End, Failure, Random, SimCluster, SimulationConfig};
use funk_state::internal::time::TimeControl;
use futures_util::future::LocalBoxFuture;

use super::connection::Balancer;
use super::http::HttpClient;
use super::rollout::Rollout;
use super::test_cluster::{Control, TestCluster, date};
use super::{TICK, failing_work, lock};
use crate::App;

/// Few shards make simulated time cheap.
const SHARDS: u32 = 16;
const START_TIMEOUT: Duration = Duration::from_secs(60);
const TEST_TIMEOUT: Duration = Duration::from_secs(600);
/// A run begins in one of the years 2026 to 2029, in seconds since 1970.
const DATES: (u64, u64) = (1_767_225_600, 1_893_455_999);

/// A program and its test, for one run.
pub(super) struct Subject {
    /// Its argument says whether the node has been upgraded.
    pub(super) app: Box<dyn Fn(bool) -> App>,
    pub(super) has_rollout: bool,
    pub(super) test: Test,
}

type Test = Box<dyn FnOnce(TestCluster) -> LocalBoxFuture<'static, ()>>;

/// Parts of the messages that do not fail a run.
#[derive(Clone, Debug, Default)]
pub(super) struct Allowed {
    pub(super) panics: Vec<String>,
    pub(super) failures: Vec<String>,
}

/// Returns the fingerprint of the run.
pub(super) fn run(trial: &Trial, allowed: &Allowed, subject: Subject) -> Result<u64, Failure> {
    let mut run = Run::new(trial, subject.app);
    allowed
        .panics
        .iter()
        .for_each(|text| run.sim.allow_panics(text));
    if !run.sim.run_until_operational(START_TIMEOUT)? {
        return Err(run.failure("the cluster did not start".to_owned()));
    }
    run.start_test(subject.test, allowed.failures.clone());
    let (begin, span) = (run.sim.elapsed(), trial.fault_duration);
    run.sim
        .inject(&trial.faults, span)
        .map_err(|reason| run.failure(reason))?;
    if subject.has_rollout {
        run.rollout
            .borrow_mut()
            .plan(trial.seed, &run.nodes, begin, span);
    }
    run.faults_end = begin + span;
    let mut time_left = span + TEST_TIMEOUT;
    loop {
        run.sim.step()?;
        run.tend_nodes()?;
        let control = run.control.clone();
        let mut control = lock(&control);
        if let Some(verdict) = control.verdict.take() {
            verdict.map_err(|reason| run.failure(reason))?;
            return Ok(run.sim.fingerprint() ^ lock(&run.balancer).responses.finish());
        }
        run.serve_test(&mut control);
        // Skips, settling and the final checks have limits of their own.
        if !control.is_stable || control.aiming == 0 && !control.has_test_ended {
            time_left = time_left.checked_sub(TICK).ok_or_else(|| {
                run.failure(format!("the test has not ended {TEST_TIMEOUT:?} after the faults; to pass a long time, use `skip` in place of `sleep`"))
            })?;
        }
    }
}

struct Run {
    sim: SimCluster,
    seed: u64,
    nodes: Vec<NodeId>,
    balancer: Arc<Mutex<Balancer>>,
    control: Arc<Mutex<Control>>,
    rollout: Rc<RefCell<Rollout>>,
    faults_end: Duration,
    /// How far the wall clocks have been advanced.
    skipped: Duration,
}

fn client_name() -> NodeId {
    NodeId::new("client").expect("a valid name")
}

impl Run {
    /// Creates a cluster in which each start of a node gets a new `App`.
    fn new(&Trial { seed, nodes, .. }: &Trial, app: Box<dyn Fn(bool) -> App>) -> Self {
        let config = SimulationConfig {
            tick: TICK,
            latency: Duration::from_millis(1)..=TICK * 2,
            ..SimulationConfig::new(seed)
        };
        let (parts, rollout) = (
            Rc::new(RefCell::new(BTreeMap::new())),
            Rc::<RefCell<Rollout>>::default(),
        );
        let (starting, versions) = (parts.clone(), rollout.clone());
        let mut sim = SimCluster::new(&config, move |builder, node| {
            let is_new = versions.borrow_mut().start(&node.name);
            let (describe, service, entities) = app(is_new).into_parts();
            starting
                .borrow_mut()
                .insert(node.name.clone(), (service, TimeControl::new(&entities)));
            describe(builder.bootstrap_expect(nodes.into()).shards(SHARDS))
        });
        let (balancer, control) = (
            Arc::new(Mutex::new(Balancer::new(seed))),
            Arc::<Mutex<Control>>::default(),
        );
        let shared = (balancer.clone(), control.clone());
        sim.on_start(move |cluster, node| {
            let (balancer, control) = &shared;
            let (service, time) = parts
                .borrow_mut()
                .remove(&node.name)
                .expect("the node was described before its start");
            lock(balancer).serve(node.name.clone(), service(cluster));
            time.set_skipped(lock(control).skipped);
            lock(control).nodes.insert(node.name.clone(), time);
        });
        let nodes = sim.start_many(nodes.into());
        let date = Duration::from_secs(Random::new(seed ^ 0xda7e).between(DATES.0, DATES.1));
        for host in nodes.iter().chain([&client_name()]) {
            sim.simulation().set_wall_offset(host, date);
        }
        Self {
            sim,
            seed,
            nodes,
            balancer,
            control,
            rollout,
            faults_end: Duration::ZERO,
            skipped: Duration::ZERO,
        }
    }

    fn start_test(&mut self, test: Test, allowed_failures: Vec<String>) {
        let node = self
            .sim
            .handle(&self.nodes[0])
            .expect("all nodes are operational");
        lock(&self.control).shards = node.shard_map().shards();
        let parts = Cell::new(Some((
            test,
            allowed_failures,
            self.balancer.clone(),
            self.control.clone(),
        )));
        self.sim.client(&client_name(), move |client, host| {
            let (test, allowed_failures, balancer, control) =
                parts.take().expect("the client starts once");
            let cluster = TestCluster {
                http: HttpClient::new(balancer, host.environment.clone()),
                client: client.into(),
                environment: host.environment,
                control,
            };
            async move {
                note(format_args!("the test begins at {}", date(cluster.wall())));
                test(cluster.clone()).await;
                note("the test has ended");
                lock(&cluster.control).has_test_ended = true;
                let verdict = failing_work::check(&cluster, &allowed_failures).await;
                lock(&cluster.control).verdict = Some(verdict);
            }
        });
    }

    /// A fault at the very end takes a step to show.
    fn have_faults_ended(&self) -> bool {
        self.sim.elapsed() > self.faults_end + TICK
    }

    fn tend_nodes(&mut self) -> Result<(), Failure> {
        for node in &self.nodes {
            let end = self.sim.end(node);
            if end.is_some() || !self.sim.is_up(node) {
                lock(&self.balancer).servers.remove(node);
            }
            match end {
                // It was still leaving when the faults ended.
                Some(End::Left) if self.have_faults_ended() => self.sim.restart(node, Disk::Kept),
                Some(End::Failed(reason) | End::Refused(reason)) => {
                    return Err(self.failure(format!("{node} stopped: {reason}")));
                }
                _ => {}
            }
        }
        self.rollout.borrow_mut().advance(&mut self.sim);
        Ok(())
    }

    /// Does what the test has asked for in the last step, and tells it the state of the cluster.
    fn serve_test(&mut self, control: &mut Control) {
        if control.has_test_ended && self.sim.elapsed() < self.faults_end {
            self.faults_end = self.sim.elapsed();
            self.sim.end_faults();
        }
        control.is_stable = self.have_faults_ended()
            && !self.sim.has_faults()
            && self.rollout.borrow().is_complete()
            && self.sim.is_operational();
        let has_just_healed = control.is_stable && !std::mem::replace(&mut control.is_healed, true);
        if control.is_healed {
            self.sim.allow_aimed_faults(control.aiming > 0);
            lock(&self.balancer).may_have_full_disk = false;
        }
        let jump = control.skipped - std::mem::replace(&mut self.skipped, control.skipped);
        if !jump.is_zero() {
            self.sim.simulation().advance_wall_clocks(|_| jump);
        }
        // The end of the faults has stepped the clocks too.
        if has_just_healed || !jump.is_zero() {
            control
                .nodes
                .values()
                .for_each(|node| node.set_skipped(self.skipped));
        }
    }

    fn failure(&self, reason: String) -> Failure {
        Failure {
            seed: self.seed,
            at: self.sim.elapsed(),
            reason,
        }
    }
}
