//! Rules P9 and S9: what a leader's task begins with, and what a hook knows when it closes a shard.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use funk::transport::memory::MemoryNetwork;
use funk::typed::{Keeper, Typed};
use funk::{AcquireError, Cluster, Leadership, OwnedShard, Storage};
use futures_util::FutureExt;
use futures_util::future::select_all;
use tokio::time::{Instant, sleep};

use crate::common::{World, simulate, three};

const SECOND: Duration = Duration::from_secs(1);

/// The first of these nodes that leads.
async fn first_leadership(world: &World, names: &[String]) -> (String, Leadership) {
    let waits = names
        .iter()
        .map(|name| Box::pin(world.nodes[name].cluster.wait_for_leadership()));
    let (leadership, at, _) = select_all(waits).await;
    (names[at].clone(), leadership.unwrap())
}

#[test]
fn p9_a_new_leader_has_applied_what_was_acknowledged() {
    simulate(async {
        let world = three(1).await;
        let (leader, followers) = (&world.nodes[&world.leader()].cluster, world.followers());
        for name in &followers {
            world.nodes[name].environment.pace_state(|| SECOND / 4);
        }
        for _ in 0..4 {
            leader.propose("a").await.unwrap();
        }
        leader.step_down();
        let (name, _) = first_leadership(&world, &followers).await;
        assert_eq!(world.nodes[&name].counters.value(b"a"), 4);
    });
}

#[test]
fn p9_the_token_of_a_leader_grows_with_each_term_and_each_cluster() {
    simulate(async {
        let mut world = three(2).await;
        let names = Vec::from_iter(world.nodes.keys().cloned());
        let mut tokens = Vec::new();
        for _ in 0..3 {
            let (name, leadership) = first_leadership(&world, &names).await;
            let again = world.nodes[&name].cluster.wait_for_leadership().await;
            assert_eq!(again.unwrap().epoch(), leadership.epoch());
            tokens.push(leadership.epoch());
            world.nodes[&name].cluster.step_down();
            leadership.run(std::future::pending::<()>()).await;
        }
        for name in &names {
            world.kill(name).await;
        }
        for n in 1..=3 {
            world.start(n).await;
        }
        tokens.push(first_leadership(&world, &names).await.1.epoch());
        assert!(tokens.is_sorted_by(|one, next| one < next), "{tokens:?}");
    });
}

#[test]
fn p9_the_proposal_of_a_deposed_leader_does_not_reach_its_successor() {
    simulate(async {
        let world = three(3).await;
        let old = &world.nodes[&world.leader()];
        let leadership = old.cluster.wait_for_leadership().await.unwrap();
        // The task begins its proposal just before the term ends, and the proposal outlives it.
        let mut proposal = None;
        let begun = leadership.run(async {
            let mut own = Box::pin(old.cluster.propose("a"));
            old.environment.pause();
            assert!(own.as_mut().now_or_never().is_none());
            proposal = Some(own);
        });
        begun.await.unwrap();
        let (name, _) = first_leadership(&world, &world.followers()).await;
        old.environment.resume();
        sleep(2 * SECOND).await;
        proposal.unwrap().await.unwrap_err();
        assert_eq!(world.nodes[&name].counters.value(b"a"), 0);
    });
}

#[test]
fn work_that_ends_is_repeated_once_a_second() {
    simulate(async {
        let world = three(4).await;
        let (leader, begun) = (&world.nodes[&world.leader()].cluster, Instant::now());
        for _ in 0..4 {
            let leadership = leader.wait_for_leadership().await.unwrap();
            leadership.run(async {}).await.unwrap();
        }
        assert_eq!(begun.elapsed().as_secs(), 3);
    });
}

/// Notes for each shard that it closes whether that may have moved.
struct Closes(Arc<Mutex<Vec<bool>>>);

impl Keeper for Closes {
    type State = ();

    async fn open(&self, owned: OwnedShard) -> Result<(), AcquireError> {
        assert!(owned.may_have_moved(), "only a closing hook can tell");
        Ok(())
    }

    async fn close(&self, owned: OwnedShard, (): ()) {
        self.0.lock().unwrap().push(owned.may_have_moved());
    }
}

#[test]
fn s9_a_closing_hook_knows_whether_its_shard_may_have_moved() {
    for is_paused in [false, true] {
        simulate(async {
            let mut world = World::new(5);
            let closed = [(); 3].map(|()| Arc::new(Mutex::new(Vec::new())));
            for (n, closed) in (1..).zip(&closed) {
                let service = Typed::new(Closes(closed.clone()));
                let describe = |builder: funk::Builder| builder.named_service("closes", service);
                world.start_with(n, Storage::memory(), describe).await;
            }
            world.settled().await;
            closed[0].lock().unwrap().clear();
            let node = world.node(1);
            if is_paused {
                node.environment.pause();
                sleep(3 * SECOND).await;
                node.environment.resume();
                sleep(SECOND).await;
            } else {
                node.cluster.drain(node.cluster.node_id()).await.unwrap();
            }
            let closed = closed[0].lock().unwrap();
            assert!(
                !closed.is_empty() && closed.iter().all(|moved| *moved == is_paused),
                "{closed:?}"
            );
        });
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_starts_and_leads_on_a_paused_clock() {
    for _ in 0..10 {
        let builder = Cluster::builder("shop", "n1").transport(MemoryNetwork::new().transport());
        let node = builder.shards(4).start().await.unwrap();
        assert!(node.operational(60 * SECOND).await);
        sleep(5 * SECOND).await;
        assert!(node.guard(funk::ShardId(0)).is_some());
        assert!(node.wait_for_leadership().await.is_some());
    }
}
