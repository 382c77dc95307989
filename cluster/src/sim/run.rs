//! One run of a test: the nodes of a program, a list of faults, and the test on a host of its own.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::hash::Hasher;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use funk::internal::lock;
use funk::{Builder, Client, NodeId, Storage};
use funk_sim::runner::{Trial, note, overtime, set_calm};
use funk_sim::{CONNECTION_LIFETIME, RECOVERY_TIMEOUT};
use funk_sim::{Disk, End, Failure, Random, SimCluster, SimulationConfig};
use funk_state::internal::time::TimeControl;
use futures_util::future::LocalBoxFuture;

use super::connection::Balancer;
use super::http::HttpClient;
use super::rollout::{Deployment, Rollout};
use super::routes::Routes;
use super::test_cluster::{Control, TestCluster, date};
use super::{TICK, failing_work};
use crate::{App, BoxError};

/// Few shards make simulated time cheap.
const SHARDS: u32 = 16;
const START_TIMEOUT: Duration = Duration::from_secs(60);
const TEST_TIMEOUT: Duration = Duration::from_secs(600);
/// A run begins in one of the years 2026 to 2029, in seconds since 1970.
const DATES: (u64, u64) = (1_767_225_600, 1_893_455_999);

/// A program and its test, for one run.
pub(super) struct Subject {
    pub(super) program: Program,
    pub(super) test: Test,
}

/// What each start of a node runs. The flag says whether the node has been upgraded.
pub(super) enum Program {
    App(Box<dyn Fn(bool) -> App>),
    Service(Box<dyn Fn(Builder, bool) -> Builder>),
}

type Test = Box<dyn FnOnce(TestCluster) -> LocalBoxFuture<'static, Result<(), BoxError>>>;

/// Parts of the messages that do not fail a run.
#[derive(Clone, Debug, Default)]
pub(super) struct Allowed {
    pub(super) panics: Vec<String>,
    pub(super) failures: Vec<String>,
}

/// Returns the fingerprint of the run.
pub(super) fn run(
    trial: &Trial,
    allowed: &Allowed,
    deployment: Option<Deployment>,
    subject: Subject,
) -> Result<u64, Failure> {
    let mut run = Run::new(trial, subject.program, allowed.clone());
    allowed
        .panics
        .iter()
        .for_each(|text| run.sim.allow_panics(text));
    for text in &allowed.failures {
        run.sim.allow_failures(text);
    }
    run.sim.judge_on_request();
    while let Some(obstacle) = run.obstacle() {
        if run.sim.elapsed() >= START_TIMEOUT {
            return Err(run.failure(format!("the cluster did not start\n{obstacle}")));
        }
        run.sim.step()?;
    }
    run.start_test(subject.test);
    let (begin, span) = (run.sim.elapsed(), trial.fault_duration);
    run.sim
        .inject(&trial.faults, span)
        .map_err(|reason| run.failure(reason))?;
    if let Some(deployment) = deployment {
        run.rollout.borrow_mut().plan(trial, deployment, &run.sim);
    }
    run.has_overtime = !run.is_app && !span.is_zero();
    run.faults_end = begin + span;
    let mut time_left = span + TEST_TIMEOUT;
    loop {
        run.sim.step()?;
        run.tend_nodes()?;
        let control = run.control.clone();
        let mut control = lock(&control);
        if let Some(verdict) = control.verdict.take() {
            verdict.map_err(|reason| run.failure(reason))?;
            drop(control);
            run.sim.judge(!run.is_app)?;
            return Ok(run.sim.fingerprint() ^ lock(&run.balancer).responses.finish());
        }
        run.serve_test(&mut control)?;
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
    is_app: bool,
    allowed: Allowed,
    balancer: Arc<Mutex<Balancer>>,
    control: Arc<Mutex<Control>>,
    rollout: Rc<RefCell<Rollout>>,
    faults_end: Duration,
    /// Whether the run may still wait for the tasks of a service, and aim faults at them.
    has_overtime: bool,
    /// The last time at which the faults had not ended, or the cluster worked.
    last_excused: Duration,
    /// Until when the client of a service may still have a connection to a node that has stopped.
    stale_until: Duration,
    /// How far the wall clocks have been advanced.
    skipped: Duration,
}

fn client_name() -> NodeId {
    NodeId::new("client").expect("a valid name")
}

/// Lets the cluster recover after a test that has passed, and checks the work of an `App`.
async fn wind_up(cluster: &TestCluster, is_app: bool, allowed: &Allowed) -> Result<(), String> {
    note("the test has ended");
    lock(&cluster.control).has_test_ended = true;
    if is_app {
        return failing_work::check(cluster, &allowed.failures).await;
    }
    cluster.await_due(RECOVERY_TIMEOUT).await;
    Ok(())
}

impl Run {
    /// Creates a cluster in which each start of a node gets a new instance of the program.
    fn new(&Trial { seed, nodes, .. }: &Trial, program: Program, allowed: Allowed) -> Self {
        let is_app = matches!(program, Program::App(_));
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
            let builder = builder.bootstrap_expect(nodes.into()).shards(SHARDS);
            let is_new = versions.borrow_mut().start(&node.name);
            let app = match &program {
                Program::App(app) => app,
                // A program that takes its storage from its settings is tested with the weaker one.
                Program::Service(describe) => {
                    return describe(builder.storage(Storage::memory()), is_new);
                }
            };
            let routes = Rc::new(OnceCell::new());
            let seen = routes.clone();
            let (describe, service, entities) =
                app(is_new).into_parts(move |router| _ = seen.set(Routes::new(router)));
            starting.borrow_mut().insert(
                node.name.clone(),
                (service, routes, TimeControl::new(&entities)),
            );
            // The operator of an `App` chooses its data directory.
            describe(builder.storage(Storage::dir("data")))
        });
        let (balancer, control) = (
            Arc::new(Mutex::new(Balancer::new(seed))),
            Arc::<Mutex<Control>>::default(),
        );
        let shared = (balancer.clone(), control.clone());
        sim.on_start(move |cluster, node| {
            let (balancer, control) = &shared;
            let Some((service, routes, time)) = parts.borrow_mut().remove(&node.name) else {
                return;
            };
            let service = service(cluster);
            let routes = routes.get().expect("the service has been made").clone();
            lock(balancer).serve(node.name.clone(), service, routes);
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
            is_app,
            allowed,
            balancer,
            control,
            rollout,
            faults_end: Duration::ZERO,
            has_overtime: false,
            last_excused: Duration::ZERO,
            stale_until: Duration::ZERO,
            skipped: Duration::ZERO,
        }
    }

    fn start_test(&mut self, test: Test) {
        let node = self.sim.names().find_map(|name| self.sim.handle(name));
        let node = node.expect("all nodes are operational");
        lock(&self.control).shards = node.shard_map().shards();
        let parts = Cell::new(Some((
            test,
            self.allowed.clone(),
            self.balancer.clone(),
            self.control.clone(),
        )));
        let is_app = self.is_app;
        self.sim.client(&client_name(), move |client, host| {
            let (test, allowed, balancer, control) = parts.take().expect("the client starts once");
            lock(&control).service_client = (!is_app).then(|| client.clone());
            let cluster = TestCluster {
                http: HttpClient::new(balancer, host.environment.clone()),
                client: client.clone().into(),
                service_client: client,
                environment: host.environment,
                control,
            };
            async move {
                note(format_args!("the test begins at {}", date(cluster.wall())));
                let verdict = match test(cluster.clone()).await {
                    Ok(()) => wind_up(&cluster, is_app, &allowed).await,
                    Err(error) => Err(format!("the test has failed: {error}")),
                };
                lock(&cluster.control).verdict = Some(verdict);
            }
        });
    }

    /// The entities of an `App` have checks of their own.
    fn obstacle(&self) -> Option<String> {
        self.sim.obstacle(!self.is_app)
    }

    /// A fault at the very end takes a step to show.
    fn have_faults_ended(&self) -> bool {
        self.sim.elapsed() > self.faults_end + TICK
    }

    fn tend_nodes(&mut self) -> Result<(), Failure> {
        for node in &Vec::from_iter(self.sim.names().cloned()) {
            let end = self.sim.end(node);
            if end.is_some() || !self.sim.is_up(node) {
                lock(&self.balancer).servers.remove(node);
                self.stale_until = self.sim.elapsed() + CONNECTION_LIFETIME;
            }
            match end {
                // The program itself may have made it leave.
                Some(End::Left) if self.have_faults_ended() => self.sim.restart(node, Disk::Kept),
                Some(End::Failed(reason) | End::Refused(reason)) => {
                    return Err(self.failure(format!("{node} stopped: {reason}")));
                }
                _ => {}
            }
        }
        if self.have_faults_ended() {
            self.rollout.borrow_mut().forget_absent(&self.sim);
        }
        self.rollout.borrow_mut().advance(&mut self.sim);
        Ok(())
    }

    /// Does what the test has asked for in the last step, and tells it the state of the cluster.
    fn serve_test(&mut self, control: &mut Control) -> Result<(), Failure> {
        if control.has_test_ended && self.sim.elapsed() < self.faults_end {
            self.faults_end = self.sim.elapsed();
            self.sim.end_faults();
        }
        if self.has_overtime && self.have_faults_ended() {
            let overtime = overtime(self.faults_end);
            self.has_overtime = overtime.is_waiting && !control.has_test_ended;
            self.sim
                .allow_aimed_faults(self.has_overtime && overtime.is_aiming);
        }
        let was_stable = control.is_stable;
        control.is_stable = self.have_faults_ended()
            && !self.has_overtime
            && !self.sim.has_faults()
            && self.rollout.borrow().is_complete()
            && (self.is_app || self.sim.elapsed() > self.stale_until)
            && self.obstacle().is_none();
        if control.is_stable && !was_stable {
            // A call on a stream to a crashed node would be ambiguous, although the faults have ended.
            control
                .service_client
                .iter()
                .for_each(Client::close_idle_streams);
        }
        self.check_recovery(control)?;
        let has_just_healed = control.is_stable && !std::mem::replace(&mut control.is_healed, true);
        if control.is_healed {
            set_calm(control.aiming == 0 && !self.sim.has_faults());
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
        Ok(())
    }

    /// An `App` has longer to recover, because its nodes may have to copy their entities.
    fn check_recovery(&mut self, control: &Control) -> Result<(), Failure> {
        let now = self.sim.elapsed();
        if self.is_app || self.has_overtime || control.is_stable || !self.have_faults_ended() {
            self.last_excused = now;
        }
        if now - self.last_excused < RECOVERY_TIMEOUT {
            return Ok(());
        }
        Err(self.failure(self.sim.describe_outage()))
    }

    fn failure(&self, reason: String) -> Failure {
        Failure {
            seed: self.seed,
            at: self.sim.elapsed(),
            reason,
        }
    }
}
