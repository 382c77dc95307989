//! One run of a test: the nodes of an [`App`], a list of faults, and the test on a host of its own.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::hash::Hasher;
use std::rc::Rc;
use std::time::Duration;

use funk::NodeId;
use funk::runtime::Environment;
use funk_sim::runner::{Trial, note};
use funk_sim::{Disk, End, Failure, SimCluster, SimulationConfig};
use funk_state::EntityClient;

use super::connection::Balancer;
use super::http::HttpClient;
use crate::App;

/// Few shards and long steps make simulated time cheap.
const SHARDS: u32 = 16;
const TICK: Duration = Duration::from_millis(5);
const START_TIMEOUT: Duration = Duration::from_secs(60);
const TEST_TIMEOUT: Duration = Duration::from_secs(600);

/// The simulated cluster, as the test of [`check`](super::check) sees it.
#[derive(Debug)]
pub struct TestCluster {
    http: HttpClient,
    client: EntityClient,
    is_healed: Rc<Cell<bool>>,
}

impl TestCluster {
    /// A client for the routes.
    pub fn http(&self) -> &HttpClient {
        &self.http
    }

    /// A client for typed messages and subscriptions.
    pub fn client(&self) -> &EntityClient {
        &self.client
    }

    /// Waits for this span of simulated time.
    pub async fn sleep(&self, duration: Duration) {
        Environment::current().sleep(duration).await;
    }

    /// Waits until the faults have ended and all nodes are operational. Timers, messages and jobs may still be pending.
    pub async fn heal(&self) {
        while !self.is_healed() {
            self.sleep(TICK).await;
        }
    }

    /// Whether [`heal`](Self::heal) would return at once. Use it to keep up a load while faults happen.
    pub fn is_healed(&self) -> bool {
        self.is_healed.get()
    }
}

/// Returns the fingerprint of the run.
pub(super) fn run(
    trial: &Trial,
    allowed_panics: &[String],
    app: impl Fn() -> App + 'static,
    test: impl AsyncFn(&TestCluster) + 'static,
) -> Result<u64, Failure> {
    let seed = trial.seed;
    let config = SimulationConfig {
        tick: TICK,
        latency: Duration::from_millis(1)..=TICK * 2,
        ..SimulationConfig::new(seed)
    };
    let balancer = Rc::new(RefCell::new(Balancer::new(seed)));
    let mut sim = simulate(&config, trial.nodes, app, balancer.clone());
    allowed_panics
        .iter()
        .for_each(|text| sim.allow_panics(text));
    let failure = |sim: &SimCluster, reason: String| Failure {
        seed,
        at: sim.elapsed(),
        reason,
    };
    let nodes = sim.start_many(trial.nodes.into());
    if !sim.run_until_operational(START_TIMEOUT)? {
        return Err(failure(&sim, "the cluster did not start".to_owned()));
    }

    let (is_healed, is_done) = (Rc::new(Cell::new(false)), Rc::new(Cell::new(false)));
    let shared = Rc::new((test, balancer.clone(), is_healed.clone(), is_done.clone()));
    sim.client(
        &NodeId::new("client").expect("a valid name"),
        move |client, _| {
            let shared = shared.clone();
            async move {
                let (test, balancer, is_healed, is_done) = &*shared;
                let cluster = TestCluster {
                    http: HttpClient::new(balancer.clone()),
                    client: client.into(),
                    is_healed: is_healed.clone(),
                };
                note("the test begins");
                test(&cluster).await;
                is_done.set(true);
            }
        },
    );
    let (begin, calm) = (sim.elapsed(), sim.elapsed() + trial.fault_duration);
    sim.inject(&trial.faults, trial.fault_duration)
        .map_err(|reason| failure(&sim, reason))?;
    while !is_done.get() {
        sim.step()?;
        // A fault at the very end takes a step to show.
        let is_calm = sim.elapsed() > calm + TICK;
        for node in &nodes {
            let end = sim.end(node);
            if end.is_some() || !sim.is_up(node) {
                balancer.borrow_mut().servers.remove(node);
            }
            match end {
                // It was still leaving when the faults ended.
                Some(End::Left) if is_calm => sim.restart(node, Disk::Kept),
                Some(End::Failed(reason) | End::Refused(reason)) => {
                    return Err(failure(&sim, format!("{node} stopped: {reason}")));
                }
                _ => {}
            }
        }
        is_healed.set(is_healed.get() || is_calm && sim.is_operational());
        if sim.elapsed() > begin + trial.fault_duration + TEST_TIMEOUT {
            return Err(failure(
                &sim,
                format!("the test has not ended {TEST_TIMEOUT:?} after the faults"),
            ));
        }
    }
    let responses = balancer.borrow().responses.finish();
    Ok(sim.fingerprint() ^ responses)
}

/// Creates a cluster in which each start of a node gets a new `App`.
fn simulate(
    config: &SimulationConfig,
    nodes: u8,
    app: impl Fn() -> App + 'static,
    balancer: Rc<RefCell<Balancer>>,
) -> SimCluster {
    let services = Rc::new(RefCell::new(BTreeMap::new()));
    let starting = services.clone();
    let mut sim = SimCluster::new(config, move |builder, node| {
        let (describe, service) = app().into_parts();
        starting.borrow_mut().insert(node.name.clone(), service);
        describe(builder.bootstrap_expect(nodes.into()).shards(SHARDS))
    });
    sim.on_start(move |cluster, node| {
        let service = services.borrow_mut().remove(&node.name);
        let service = service.expect("the node was described before its start")(cluster);
        balancer.borrow_mut().serve(node.name.clone(), service);
    });
    sim
}
