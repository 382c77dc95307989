//! Rules O1 to O3: a cluster serves only its own store.

use funk_state::backup::IfNotEmpty;
use funk_state::store::SimulatedStore;
use futures_util::future::join_all;

use crate::counter::Step::*;
use crate::counter::sleep;
use crate::world::{TIMEOUT, Tap, World, counters, simulate};

impl World {
    /// `None`: the log.
    pub(crate) fn on(store: Option<&SimulatedStore>) -> Self {
        let mut world = Self::new(|_| None);
        world.use_store(store);
        world
    }

    pub(crate) fn use_store(&mut self, store: Option<&SimulatedStore>) {
        let store = store.cloned();
        self.entities = Box::new(move |_| {
            Some(
                store
                    .clone()
                    .map_or_else(counters, |store| counters().store(store)),
            )
        });
    }

    /// Without waiting for the nodes to settle.
    pub(crate) async fn restart(&mut self) {
        self.stop_all().await;
        for n in 1..=3 {
            self.start(n).await;
        }
    }

    pub(crate) async fn rejects(&self, key: &str, reason: &str) {
        let error = self.try_run(key, &[]).await.unwrap_err();
        assert!(
            error.is_retryable() && error.to_string().contains(reason),
            "{error}"
        );
    }
}

async fn with_one(store: Option<&SimulatedStore>) -> World {
    let mut world = World::on(store);
    world.start_all().await;
    world.run("k", &[Add]).await;
    world
}

#[test]
fn o1_a_start_with_a_wrong_store_serves_nothing_and_can_be_undone() {
    simulate(async {
        let [first, second, empty] = [(); 3].map(|()| SimulatedStore::default());
        for (right, wrong) in [
            (Some(&first), Some(&empty)),
            (Some(&second), None),
            (None, Some(&empty)),
        ] {
            let mut world = with_one(right).await;
            world.use_store(wrong);
            world.restart().await;
            world
                .rejects("k", "the cluster keeps its entities in")
                .await;
            world.use_store(right);
            world.restart().await;
            assert_eq!((world.get("k").await.value, empty.bytes()), (1, 0));
            world.stop_all().await;
        }
    });
}

#[test]
fn o1_the_store_is_changed_only_on_request() {
    simulate(async {
        let (mut world, custom) = (with_one(None).await, Tap::default());
        world.entities = Box::new(move |_| Some(counters().store(custom.clone())));
        world.restart().await;
        world.rejects("k", "use-store").await;
        world.client.use_store().await.unwrap();
        assert_eq!(world.get("k").await.value, 0);
        assert!(
            world
                .client
                .suspend()
                .await
                .unwrap_err()
                .to_string()
                .contains("custom store")
        );
        world.use_store(None);
        world.restart().await;
        world.client.use_store().await.unwrap();
        assert_eq!(world.get("k").await.value, 1);
    });
}

#[test]
fn o1_a_node_with_another_store_or_a_copy_gets_no_shards() {
    simulate(async {
        let store = SimulatedStore::default();
        let mut world = with_one(Some(&store)).await;
        let (copy, empty) = (store.backup(), SimulatedStore::default());
        for (n, store, reason) in [
            (4, None, "is the log"),
            (5, Some(&empty), "another database"),
            (6, Some(&copy), "a copy"),
        ] {
            world.use_store(store);
            world.start(n).await;
            sleep(10_000).await;
            let cluster = &world.nodes[&n].cluster;
            assert_eq!(
                cluster.shard_map().owned_by(cluster.instance()).count(),
                0,
                "{reason}"
            );
            assert!(
                format!("{:?}", cluster.status().settled()).contains(reason),
                "{:?}",
                cluster.status()
            );
        }
    });
}

#[test]
fn o1_a_database_that_is_replaced_between_two_checks_is_not_served() {
    simulate(async {
        let store = SimulatedStore::default();
        let mut world = with_one(Some(&store)).await;
        world.restart().await;
        world.settle().await;
        sleep(1_000).await;
        let dump = store.backup();
        store.restore(&SimulatedStore::default());
        world.rejects("k", "has been emptied").await;
        store.restore(&dump);
        sleep(3_000).await;
        assert_eq!(world.run("k", &[Add]).await.value, 2);
    });
}

#[test]
fn o2_a_database_serves_one_cluster_at_a_time() {
    simulate(async {
        let store = SimulatedStore::default();
        let mut first = with_one(Some(&store)).await;
        let mut second = first.beside();
        second.use_store(Some(&store));
        second.restart().await;
        sleep(15_000).await;
        second.rejects("k", "another cluster is using").await;
        assert!(second.client.use_store().await.is_err());
        assert_eq!(first.run("k", &[Add]).await.value, 2);

        let file = first.back_up().await;
        first.stop_all().await;
        sleep(30_000).await;
        second.rejects("k", "belongs to another cluster").await;
        let refusal = second.restore(&file, IfNotEmpty::Replace).await;
        assert!(refusal.unwrap_err().to_string().contains("use-store"));
        second.client.use_store().await.unwrap();
        assert_eq!(second.run("k", &[Add]).await.value, 3);

        // The first cluster remembers the database, but has lost it. Its epochs are now below the fences.
        join_all(
            second
                .nodes
                .values()
                .map(|node| node.cluster.shutdown(TIMEOUT)),
        )
        .await;
        first.restart().await;
        first.rejects("k", "belongs to another cluster").await;
        first.client.use_store().await.unwrap();
        assert_eq!(first.run("k", &[Add]).await.value, 4);
    });
}

#[test]
fn o2_a_new_cluster_follows_one_of_the_same_owner() {
    simulate(async {
        let store = SimulatedStore::default();
        let start = async |world: &mut World, name: &'static str| {
            let store = store.clone();
            world.entities =
                Box::new(move |_| Some(counters().store(store.clone()).store_owner(name)));
            world.restart().await;
            sleep(25_000).await;
        };
        // The name is added to a cluster that has the database already.
        let mut first = with_one(Some(&store)).await;
        start(&mut first, "production").await;
        let mut second = first.beside();
        start(&mut second, "production").await;
        second.rejects("k", "another cluster is using").await;
        second.stop_all().await;
        first.stop_all().await;
        for name in ["", "staging"] {
            start(&mut second, name).await;
            second.rejects("k", "belongs to another cluster").await;
        }
        start(&mut second, "production").await;
        assert_eq!(second.run("k", &[Add]).await.value, 2);

        // It is withdrawn in the same way.
        start(&mut second, "").await;
        second.stop_all().await;
        start(&mut first, "production").await;
        first.rejects("k", "belongs to another cluster").await;
    });
}

#[test]
fn o2_a_recovered_cluster_keeps_its_database_unless_the_original_runs() {
    simulate(async {
        let store = SimulatedStore::default();
        let mut original = with_one(Some(&store)).await;
        let recover = async |world: &mut World| {
            funk::recover::force_new_cluster_on(world.disks[&1].clone()).unwrap();
            world.describe = Box::new(|_, builder| builder.bootstrap_expect(0));
            world.restart().await;
        };
        sleep(500).await;
        original.stop_all().await;
        let mut rehearsal = original.beside();
        rehearsal.use_store(Some(&store));
        rehearsal.disks.insert(1, original.disks[&1].copy());
        original.start_all().await;
        recover(&mut rehearsal).await;
        sleep(15_000).await;
        original.stop_all().await;
        sleep(30_000).await;
        rehearsal.rejects("k", "belongs to another cluster").await;

        original.disks.retain(|n, _| *n == 1);
        recover(&mut original).await;
        original.settle().await;
        assert_eq!(original.run("k", &[Add]).await.value, 2);
    });
}

#[test]
fn o3_a_rollback_is_noticed_however_short_it_is() {
    simulate(async {
        for millis in [0, 5_000] {
            let store = SimulatedStore::default();
            let mut world = with_one(Some(&store)).await;
            let warns = || {
                world.nodes.values().any(|node| {
                    format!("{:?}", node.cluster.status().warnings).contains("lost acknowledged")
                })
            };
            let replica = store.backup();
            world.run("k", &[Add]).await;
            sleep(millis).await;
            assert!(!warns());
            store.restore(&replica);
            sleep(2_500).await;
            assert_eq!((world.get("k").await.value, warns()), (1, true));
            assert_eq!(world.run("k", &[Add]).await.value, 2);
            world.stop_all().await;
        }
    });
}
