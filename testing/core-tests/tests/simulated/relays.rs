//! Rule C8: calls and streams between two followers whose link is cut.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use funk::internal::extension::Extension;
use funk::runtime::Environment;
use funk::transport::{BoxFuture, Stream};
use funk::{CallError, NodeId, Request, Service, ServiceError, ServiceRequest};
use funk_sim::{Network, SimCluster, SimulationConfig};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::common::name;

const PATIENCE: Duration = Duration::from_secs(30);
const DEADLINE: Duration = Duration::from_secs(3);
const RELAYED: &str = "calls sent through a relay";

/// Records each execution with who asked for it, and echoes the body. `slow` takes two seconds.
#[derive(Clone, Default)]
struct Recorder(Arc<Mutex<Vec<String>>>);

impl Service for Recorder {
    async fn call(&self, request: ServiceRequest) -> Result<Bytes, ServiceError> {
        let (caller, tenant) = (request.caller(), request.metadata().get("tenant"));
        let seen = format!(
            "{} {} {} {tenant:?}",
            request.from, caller.kind, caller.name
        );
        self.0.lock().unwrap().push(seen);
        if request.body == "slow" {
            Environment::current().sleep(Duration::from_secs(2)).await;
        }
        Ok(request.body)
    }
}

/// Sends the head of a stream back, and then all its bytes.
struct Echo;

impl Extension for Echo {
    fn call(self: Arc<Self>, _: ServiceRequest) -> BoxFuture<'static, Result<Bytes, ServiceError>> {
        Box::pin(async { Err("only streams".into()) })
    }

    fn stream(self: Arc<Self>, head: Bytes, mut stream: Stream) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut all = AsyncReadExt::chain(&head[..], stream.recv);
            if tokio::io::copy(&mut all, &mut stream.send).await.is_ok() {
                let _ = stream.send.shutdown().await;
            }
        })
    }
}

#[derive(Clone, Copy, Debug)]
enum Cut {
    Both,
    ToOwner,
    ToOrigin,
}

/// A cluster in which one follower has just called another.
struct Scene {
    sim: SimCluster,
    recorder: Recorder,
    origin: NodeId,
    owner: NodeId,
    key: String,
}

impl Scene {
    fn new(network: Network, nodes: usize) -> Self {
        let config = SimulationConfig {
            network,
            ..SimulationConfig::new(1)
        };
        let recorder = Recorder::default();
        let service = recorder.clone();
        let mut sim = SimCluster::new(&config, move |builder, _| {
            let builder = builder
                .bootstrap_expect(nodes as u16)
                .storage(funk::Storage::dir("data"))
                .shards(20);
            builder.service(service.clone())
        });
        let mut names = sim.start_many(nodes);
        assert!(sim.run_until_operational(PATIENCE).unwrap());
        sim.run_for(Duration::from_secs(1)).unwrap();
        names.retain(|node| Some(node) != sim.leader().as_ref());
        let (origin, owner) = (names[0].clone(), names[1].clone());
        let cluster = sim.handle(&owner).unwrap();
        let is_owned = |key: &String| {
            let shard = cluster.shard_of(key.as_bytes()).unwrap();
            cluster.shard_map().owner(shard) == Some(cluster.instance())
        };
        let key = (0..1_000).map(|n| format!("k{n}")).find(is_owned).unwrap();
        let mut scene = Self {
            sim,
            recorder,
            origin,
            owner,
            key,
        };
        scene.call("", DEADLINE).unwrap();
        scene.executions();
        scene
    }

    fn cut(&mut self, cut: Cut) {
        let (network, origin, owner) = (self.sim.simulation(), &self.origin, &self.owner);
        match cut {
            Cut::Both => network.cut(origin, owner),
            Cut::ToOwner => network.cut_one_way(origin, owner),
            Cut::ToOrigin => network.cut_one_way(owner, origin),
        }
    }

    /// Makes a call that is not idempotent, and checks that the owner has answered it.
    fn call(&mut self, body: impl Into<Bytes>, deadline: Duration) -> Result<(), CallError> {
        let body = body.into();
        let request = Request::key(self.key.clone(), body.clone());
        let request = request.metadata("tenant", "ann").deadline(deadline);
        let call = |cluster: funk::Cluster| async move { cluster.call(request).await };
        let answer = self
            .sim
            .ask(&self.origin, PATIENCE, call)
            .unwrap()
            .unwrap()?;
        assert!(answer.body == body && answer.owner == self.owner);
        Ok(())
    }

    fn executions(&self) -> Vec<String> {
        std::mem::take(&mut self.recorder.0.lock().unwrap())
    }

    fn warnings(&self, node: &NodeId) -> Vec<String> {
        self.sim.handle(node).unwrap().status().warnings
    }

    fn count(&self, node: &NodeId, counter: &str) -> u64 {
        let counters = self.sim.handle(node).unwrap().status().counters;
        counters.get(counter).copied().unwrap_or(0)
    }

    /// Runs until the origin warns, and returns the warning.
    fn wait_for_warning(&mut self) -> String {
        let cluster = self.sim.handle(&self.origin).unwrap();
        let warns = |_: &SimCluster| !cluster.status().warnings.is_empty();
        assert!(self.sim.run_until(PATIENCE, warns).unwrap());
        self.warnings(&self.origin).remove(0)
    }
}

fn for_each_cut(test: impl Fn(Scene, Cut)) {
    for network in [Network::Tcp, Network::Quic] {
        for cut in [Cut::Both, Cut::ToOwner, Cut::ToOrigin] {
            println!("{network:?}, {cut:?}");
            test(Scene::new(network, 3), cut);
        }
    }
}

#[test]
fn c8_calls_are_relayed_while_a_link_is_cut_and_direct_after_it_heals() {
    for_each_cut(|mut scene, cut| {
        let (origin, owner) = (scene.origin.clone(), scene.owner.clone());
        scene.cut(cut);
        for bytes in [1, 0, 200_000, 10] {
            scene.call(vec![7; bytes], DEADLINE).unwrap();
        }
        let seen = format!("{origin} node {origin} Some(b\"ann\")");
        assert_eq!(scene.executions(), vec![seen; 4]);
        let (warning, relay) = (scene.wait_for_warning(), scene.sim.leader().unwrap());
        assert!(warning.starts_with(&format!("cannot reach {owner} at")));
        assert!(warning.contains(&format!("relayed through {relay}")));

        scene.sim.simulation().heal_all();
        let clusters = [&origin, &owner].map(|node| scene.sim.handle(node).unwrap());
        let is_quiet = |_: &SimCluster| clusters.iter().all(|c| c.status().warnings.is_empty());
        assert!(scene.sim.run_until(PATIENCE, is_quiet).unwrap());
        scene.call("", DEADLINE).unwrap();
        assert_eq!(scene.count(&origin, RELAYED), 4);
    });
}

#[test]
fn c8_a_call_in_flight_when_the_link_is_cut_runs_once_and_is_answered() {
    for_each_cut(|mut scene, cut| {
        let (origin, owner) = (scene.origin.clone(), scene.owner.clone());
        let during = scene.sim.elapsed() + Duration::from_millis(500);
        scene.sim.at(during, move |sim| match cut {
            Cut::Both => sim.simulation().cut(&origin, &owner),
            Cut::ToOwner => sim.simulation().cut_one_way(&origin, &owner),
            Cut::ToOrigin => sim.simulation().cut_one_way(&owner, &origin),
        });
        scene.call("slow", DEADLINE).unwrap();
        assert_eq!(scene.executions().len(), 1);
    });
}

#[test]
fn c8_a_stream_that_opens_on_a_link_that_was_just_cut_is_relayed() {
    for_each_cut(|mut scene, cut| {
        let (origin, owner) = (scene.origin.clone(), scene.owner.clone());
        let target = scene.sim.handle(&origin).unwrap();
        assert!(target.extend("echo", Arc::new(Echo)));
        scene.cut(cut);
        let echoed = scene.sim.ask(&owner, DEADLINE, |cluster| async move {
            let opened = cluster.open_stream(&origin, "echo", "head ".into()).await;
            let Stream { mut send, mut recv } = opened.unwrap();
            let mut echoed = vec![0; 11];
            send.write_all(b"early ").await.unwrap();
            recv.read_exact(&mut echoed).await.unwrap();
            send.write_all(b"late").await.unwrap();
            send.shutdown().await.unwrap();
            recv.read_to_end(&mut echoed).await.unwrap();
            echoed
        });
        assert_eq!(echoed.unwrap().expect("an echo"), b"head early late");
    });
}

#[test]
fn c8_calls_with_short_deadlines_find_the_relay_too() {
    let mut scene = Scene::new(Network::Quic, 3);
    scene.cut(Cut::Both);
    let mut results = (0..20).map(|_| scene.call("", Duration::from_millis(80)));
    assert!(results.any(|result| result.is_ok()));
}

#[test]
fn c8_a_relayed_call_has_ended_when_its_caller_gives_up() {
    let mut scene = Scene::new(Network::Quic, 3);
    scene.cut(Cut::Both);
    scene.call("", DEADLINE).unwrap();
    scene.executions();
    // The copy waits in the relay, which wakes up after the deadline.
    let relay = scene.sim.leader().unwrap();
    scene.sim.simulation().pause(&relay);
    let result = scene.call("", Duration::from_millis(100));
    assert!(matches!(result, Err(CallError::Ambiguous(_))), "{result:?}");
    scene.sim.simulation().resume(&relay);
    scene.sim.run_for(Duration::from_secs(1)).unwrap();
    assert_eq!(scene.executions(), [""; 0]);
}

#[test]
fn c8_no_call_is_sent_through_a_relay_to_a_dead_owner() {
    let mut scene = Scene::new(Network::Quic, 3);
    scene.cut(Cut::Both);
    // Large, so that its stream is not used again.
    scene.call(vec![0; 100_000], DEADLINE).unwrap();
    scene.sim.crash(&scene.owner);
    let result = scene.call("", Duration::from_millis(300));
    assert!(
        matches!(result, Err(CallError::Deadline { .. })),
        "{result:?}"
    );
}

#[test]
fn c8_another_relay_takes_over_from_one_that_is_cut_off() {
    let mut scene = Scene::new(Network::Tcp, 5);
    scene.cut(Cut::Both);
    scene.call("", DEADLINE).unwrap();
    let warning = scene.wait_for_warning();
    let relay = name(&warning.split_once("through ").unwrap().1[..2]);
    assert_ne!(
        scene.sim.leader().unwrap(),
        relay,
        "the owner needs its lease"
    );
    scene.sim.simulation().cut(&relay, &scene.owner);
    scene.call("", DEADLINE).unwrap();
    assert_eq!(scene.executions().len(), 2);
}

#[test]
fn c8_an_owner_that_is_only_slow_is_called_directly() {
    let mut scene = Scene::new(Network::Quic, 3);
    scene.call("slow", DEADLINE).unwrap();
    assert_eq!(scene.count(&scene.origin, RELAYED), 0);
    assert_eq!(scene.warnings(&scene.origin), [""; 0]);
}
