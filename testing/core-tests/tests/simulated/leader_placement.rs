//! Rule M23: the leader is near the writes, or in the preferred zone.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use funk::{Cluster, NodeId, Order, Request, Service, ServiceError, ServiceRequest};
use funk_sim::{SimCluster, SimulationConfig};

const SECOND: Duration = Duration::from_secs(1);

/// Writes each request to the log, and so fails if its lease expires or its proposal is ambiguous.
struct Writer;

impl Service for Writer {
    async fn call(&self, request: ServiceRequest) -> Result<Bytes, ServiceError> {
        let proposed = request.guard.propose(request.key.clone()).await;
        Ok(proposed.map_err(|error| error.to_string())?.response)
    }
}

struct Scene {
    sim: SimCluster,
    /// The first is the original leader. Each is in the zone of its own name.
    nodes: Vec<NodeId>,
    results: Arc<Mutex<Vec<Result<(), String>>>>,
}

impl Scene {
    fn new(seed: u64) -> Self {
        let mut sim = SimCluster::new(&SimulationConfig::new(seed), |builder, node| {
            let builder = builder
                .bootstrap_expect(3)
                .storage(funk::Storage::dir("data"))
                .shards(12)
                .timing(funk::Timing::auto());
            builder.tag("zone", node.name.as_str()).service(Writer)
        });
        let mut nodes = sim.start_many(3);
        assert!(sim.run_until_operational(30 * SECOND).unwrap());
        nodes.sort_by_key(|node| Some(node) != sim.leader().as_ref());
        Self {
            sim,
            nodes,
            results: Arc::default(),
        }
    }

    /// Sets the latency of these links. That may cause an election, so the first node is made the leader again.
    fn delay(&mut self, links: &[(usize, usize)], millis: u64) {
        for &(a, b) in links {
            let latency = Duration::from_millis(millis);
            self.sim
                .simulation()
                .set_link_latency(&self.nodes[a], &self.nodes[b], latency);
        }
        self.sim.run_for(4 * SECOND).unwrap();
        let to = Some(self.nodes[0].clone());
        let order = |cluster: Cluster| async move { cluster.order(Order::StepDown { to }).await };
        self.sim
            .ask(&self.nodes[0], 10 * SECOND, order)
            .unwrap()
            .unwrap()
            .unwrap();
    }

    fn prefer(&self, zone: &str) {
        for node in &self.nodes {
            let zone = zone.to_owned();
            self.sim.spawn(node, |cluster| async move {
                cluster.set_tag("leader-zone", Some(&zone)).await.unwrap()
            });
        }
    }

    fn start_writing(&self) {
        for node in &self.nodes {
            let results = self.results.clone();
            self.sim.spawn(node, |cluster| async move {
                loop {
                    let key = results.lock().unwrap().len().to_string();
                    let result = cluster.call(Request::key(key, "")).await;
                    results
                        .lock()
                        .unwrap()
                        .push(result.map(drop).map_err(|error| format!("{error:?}")));
                    cluster.environment().sleep(Duration::from_millis(50)).await;
                }
            });
        }
    }

    /// Returns the leader afterwards, and the number of elections.
    fn run(&mut self, seconds: u32) -> (usize, u64) {
        let cluster = self.sim.handle(&self.nodes[0]).unwrap();
        let before = cluster.term();
        self.sim.run_for(seconds * SECOND).unwrap();
        let leader = self
            .nodes
            .iter()
            .position(|node| Some(node) == cluster.leader().as_ref());
        (leader.unwrap(), cluster.term().0 - before.0)
    }

    fn assert_no_write_failed(&self) {
        let results = self.results.lock().unwrap();
        assert!(results.len() > 100, "{}", results.len());
        assert_eq!(results.iter().find(|result| result.is_err()), None);
    }
}

#[test]
fn m23_leadership_leaves_a_distant_node_without_failing_a_write() {
    for (seed, millis) in [(2, 35), (3, 70)] {
        let mut scene = Scene::new(seed);
        scene.delay(&[(0, 1), (0, 2)], millis);
        assert_eq!(scene.run(5), (0, 0), "{millis} ms");
        scene.start_writing();
        let outcome = scene.run(30);
        assert!(matches!(outcome, (1 | 2, 1)), "{millis} ms: {outcome:?}");
        scene.assert_no_write_failed();
    }
}

#[test]
fn m23_a_brief_delay_and_equal_distances_move_no_leader() {
    let mut scene = Scene::new(4);
    scene.delay(&[(0, 1), (0, 2)], 35);
    assert_eq!(scene.run(6), (0, 0));
    scene.delay(&[(1, 2)], 35);
    assert_eq!(scene.run(25), (0, 0));
}

#[test]
fn m23_the_preferred_zone_leads_however_distant_it_is() {
    let mut scene = Scene::new(5);
    scene.delay(&[(2, 0), (2, 1)], 35);
    scene.prefer("nowhere");
    assert_eq!(scene.run(5), (0, 0));
    let cluster = scene.sim.handle(&scene.nodes[0]).unwrap();
    let warns = || {
        cluster
            .status()
            .warnings
            .concat()
            .contains("the leader should be in zone")
    };
    assert!(warns());
    scene.prefer(scene.nodes[2].as_str());
    scene.start_writing();
    assert_eq!(scene.run(50), (2, 1));
    assert!(!warns());
    scene.assert_no_write_failed();
}

#[test]
fn m23_the_preferred_zone_leads_once_it_reaches_all_voters() {
    let mut scene = Scene::new(6);
    scene.prefer(scene.nodes[2].as_str());
    scene.sim.simulation().cut(&scene.nodes[1], &scene.nodes[2]);
    assert_eq!(scene.run(35), (0, 0));
    scene.sim.simulation().heal_all();
    assert_eq!(scene.run(30), (2, 1));
}
