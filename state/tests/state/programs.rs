//! The transactions of `funk proxy`, whose program cannot simply run again (rules E5a, E6a and E15a).

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};

use axum::http::{Request, Response, StatusCode};
use funk::runtime::Environment;
use funk_http::Body;
use funk_http::internal::identity::at_once;
use funk_state::internal::blob::{self, Admission, Admitted, BlobRef, IdempotencyKey};
use funk_state::internal::rerun::{Discarded, with_reruns};
use funk_state::store::StoreFaults;
use funk_state::{Entities, Error, ErrorKind};
use tokio::task::JoinHandle;

use crate::counter::{ms, sleep};
use crate::world::{Mishap, World, counters, simulate};

/// A counter on its present owner.
#[derive(Clone)]
struct Program {
    entities: Entities,
    entity: BlobRef,
    /// How often a request has reached it.
    runs: Arc<AtomicU8>,
}

impl Program {
    fn new(world: &World, key: &str) -> Self {
        let node = &world.nodes[&world.owner(key)];
        let shard = node.cluster.shard_of(key.as_bytes()).unwrap();
        let guard = node.cluster.guard(shard).unwrap();
        Self {
            entities: node.entities.clone(),
            entity: BlobRef::guarded(&node.entities, &guard, key.to_owned().into()),
            runs: Arc::default(),
        }
    }

    /// Increments the counter, which takes `work_ms` under the lock.
    fn add(&self, idempotency_key: &'static str, work_ms: u64) -> JoinHandle<StatusCode> {
        let request = Request::post("/").header("idempotency-key", idempotency_key);
        let (request, program) = (request.body(Body::default()).unwrap(), self.clone());
        Environment::current().spawn(async move {
            let run = |request| program.run(request, work_ms);
            with_reruns(&program.entities, request, run).await.status()
        })
    }

    async fn run(&self, request: Request<Body>, work_ms: u64) -> Response<Body> {
        let (head, body) = request.into_parts();
        let key = IdempotencyKey::of(&self.entities, &head, &at_once(body), None, None);
        let mut admission = match self.entity.clone().admit(key.as_ref(), false).await {
            Ok(Admitted::New(admission)) => admission,
            Ok(Admitted::Replayed(response)) => return response,
            Err(error) => return blob::respond(&error, false),
        };
        self.runs.fetch_add(1, Relaxed);
        let recorded = key.and_then(|key| key.record(&Response::new(at_once(Body::default()))));
        let transaction = async {
            let mut blob = admission.lock(false).await?.unwrap();
            sleep(work_ms).await;
            blob.put(vec![blob.value().map_or(0, |value| value[0]) + 1])?;
            blob.set_expiry(None);
            admission.finish(Some(blob), true, recorded).await
        };
        let Err(error) = transaction.await else {
            return Response::default();
        };
        let mut response = blob::respond(&error, false);
        if let Some(discarded) = Discarded::of(&error) {
            response.extensions_mut().insert(discarded);
        }
        response
    }

    async fn value(&self) -> Result<u8, Error> {
        let snapshot = self.entity.snapshot().await?;
        Ok(snapshot.value().map_or(0, |value| value[0]))
    }

    /// Sets the counter to 7, for one second.
    async fn set_expiring(&self) {
        let mut admission = Admission::from(self.entity.clone());
        let mut blob = admission.lock(false).await.unwrap().unwrap();
        blob.put(vec![7]).unwrap();
        blob.set_expiry(Some(blob::now(&self.entities) + ms(1_000)));
        admission.commit(blob).await.unwrap();
    }
}

#[test]
fn e5a_a_batch_in_doubt_is_applied_once_and_nothing_is_discarded() {
    for mishap in [Mishap::Unacknowledged, Mishap::Delayed] {
        simulate(async {
            let (world, tap) = World::tapped().await;
            let program = Program::new(&world, "k");
            let neighbour = Program::new(&world, &crate::rules::same_shard_as("k"));
            let slow = neighbour.add("", 8_000);
            tap.plan(mishap);
            assert_eq!(program.add("", 0).await.unwrap(), 200);
            assert_eq!(slow.await.unwrap(), 200);
            assert!(mishap != Mishap::Delayed || !tap.deliver().await);
            assert_eq!(program.value().await, Ok(1));
        });
    }
}

#[test]
fn e5a_a_doubt_is_settled_after_an_outage_in_which_other_requests_fail_quickly() {
    for mishap in [Mishap::Unacknowledged, Mishap::Delayed] {
        simulate(async {
            let (world, tap) = World::tapped().await;
            // Idle nodes would not notice the outage, and would get the shard.
            for n in [2, 3] {
                let node = &world.nodes[&n].cluster;
                node.drain(node.node_id()).await.unwrap();
            }
            sleep(1_000).await;
            let program = Program::new(&world, "k");
            tap.plan(mishap);
            let request = program.add("", 0);
            tap.has_struck().await;
            tap.store.set_faults(StoreFaults::down());
            sleep(8_000).await;
            let read = tokio::time::timeout(ms(10), program.value()).await;
            assert_eq!(read.unwrap().unwrap_err().kind(), ErrorKind::Unavailable);
            sleep(8_000).await;
            tap.store.set_faults(StoreFaults::default());
            assert_eq!(request.await.unwrap(), 200);
            assert_eq!(program.value().await, Ok(1));
        });
    }
}

#[test]
fn e5a_a_commit_to_the_log_outlasts_its_leader() {
    simulate(async {
        let world = World::with(counters).await;
        let is_leader = |n: &u16| world.nodes[n].cluster.status().role == funk::Role::Leader;
        let leader = (1..=3).find(is_leader).unwrap();
        let mut keys = (0..).map(|n| n.to_string());
        let key = keys.find(|key| world.owner(key) != leader).unwrap();
        let program = Program::new(&world, &key);
        assert_eq!(program.add("", 0).await.unwrap(), 200);
        world.nodes[&leader].cluster.environment().pause();
        assert_eq!(program.add("", 0).await.unwrap(), 200);
        world.nodes[&leader].cluster.environment().resume();
        sleep(3_000).await;
        assert_eq!(Program::new(&world, &key).value().await, Ok(2));
    });
}

#[test]
fn e5a_a_rejected_copy_proves_nothing_once_the_fence_has_moved_on() {
    simulate(async {
        let (world, tap) = World::tapped().await;
        let program = Program::new(&world, "k");
        tap.plan(Mishap::Overtaken { is_applied: false });
        assert_eq!(program.add("", 0).await.unwrap(), 502);
        assert_eq!(program.value().await, Ok(0));
    });
}

#[test]
fn e6a_a_request_with_a_key_runs_again_only_if_its_change_was_lost() {
    for (is_applied, runs) in [(false, 2), (true, 1)] {
        simulate(async {
            let (world, tap) = World::tapped().await;
            let program = Program::new(&world, "k");
            tap.plan(Mishap::Overtaken { is_applied });
            assert_eq!(program.add("once", 0).await.unwrap(), 200);
            assert_eq!(program.value().await, Ok(1));
            assert_eq!(program.runs.load(Relaxed), runs);
        });
    }
}

#[test]
fn e15a_an_expiry_waits_for_the_program_that_has_the_lock() {
    simulate(async {
        let world = World::with(counters).await;
        let program = Program::new(&world, "k");
        program.set_expiring().await;
        assert_eq!(program.add("", 3_000).await.unwrap(), 200);
        assert_eq!(program.value().await, Ok(8));
    });
}

#[test]
fn e15a_an_entity_that_a_snapshot_has_seen_expire_does_not_come_back() {
    for (key, status, value) in [("", 409, 0), ("once", 200, 1)] {
        simulate(async {
            let world = World::with(counters).await;
            let program = Program::new(&world, "k");
            program.set_expiring().await;
            let request = program.add(key, 3_000);
            sleep(2_000).await;
            assert_eq!(program.value().await, Ok(0));
            assert_eq!(request.await.unwrap(), status);
            assert_eq!(program.value().await, Ok(value));
        });
    }
}
