//! Rule A6: which cluster may continue an archive.

use super::*;

impl World {
    /// Another cluster with the same name. Without a store it keeps its entities in its log.
    async fn another(&self, number: u64, store: Option<SimulatedStore>) -> Self {
        let mut other = (1..number).fold(self.beside(), |other, _| other.beside());
        other.keep_entities_in(store);
        other.start_all().await;
        other
    }

    fn keep_entities_in(&mut self, store: Option<SimulatedStore>) {
        self.entities = Box::new(move |_| {
            let entities = rooms().feed(16 << 20).store_owner("rooms");
            Some(match store.clone() {
                Some(store) => entities.store(store),
                None => entities,
            })
        });
    }
}

async fn assert_refused(archiver: JoinHandle<Result<(), ArchiveError>>) {
    let ended = Environment::current().timeout(TIMEOUT, archiver).await;
    let error = ended.expect("the archiver continues").unwrap().unwrap_err();
    assert!(matches!(error, ArchiveError::NotOwner(_)), "{error}");
    assert!(error.to_string().contains("--take-over"), "{error}");
}

impl Memory {
    async fn assert_refuses(&self, world: &World) {
        let objects = self.lock().objects.clone();
        assert_refused(self.spawn(world, Options::default())).await;
        assert!(self.lock().objects == objects);
    }
}

#[test]
fn a6_a_copy_gets_the_archive_only_by_taking_it_over() {
    simulate(async {
        let (world, bucket) = (World::with_feed().await, Memory::default());
        let archive = bucket.archive();
        let archiver = bucket.start(&world).await;
        let time_ms = world.increment("a").await;
        bucket.catch_up().await;
        let copy = world.another(1, None).await;
        let file = bucket.backup(time_ms).await;
        copy.restore(&file, IfNotEmpty::Fail).await.unwrap();
        copy.increment("a").await;
        assert!(archive.is_being_written().await.unwrap());
        archiver.abort();
        sleep(11_000).await;
        assert!(!archive.is_being_written().await.unwrap());
        bucket.assert_refuses(&copy).await;

        // A corrupt end does not make the archive free.
        let (last, intact) = bucket.lock().objects.pop_last().unwrap();
        bucket.lock().objects.insert(last.clone(), Bytes::new());
        bucket.assert_refuses(&copy).await;
        bucket.lock().objects.insert(last, intact);

        let former = [bucket.start(&world).await, bucket.start(&world).await];
        archive.take_over(&copy.client).await.unwrap();
        for archiver in former {
            assert_refused(archiver).await;
        }
        let latest = archive.find(None).await.unwrap();
        assert_eq!(latest.cluster_id(), world.nodes[&1].cluster.cluster_id());
        bucket.start(&copy).await;
        assert_eq!(bucket.value("a", time_ms).await.unwrap(), 1);
        for (time_ms, owner) in [(Some(time_ms), &world), (None, &copy)] {
            let id = archive.find(time_ms).await.unwrap().cluster_id();
            assert_eq!(id, owner.nodes[&1].cluster.cluster_id());
        }
        assert!(!archive.belongs_to(&world.client).await.unwrap());
    });
}

#[test]
fn a6_a_new_cluster_continues_the_archive_only_with_the_current_store() {
    simulate(async {
        Environment::current().set_wall(1_000_000 * 1_000_000_000);
        let (store, bucket) = (SimulatedStore::default(), Memory::default());
        let mut world = World::new(|_| None);
        world.keep_entities_in(Some(store.clone()));
        world.start_all().await;
        let archiver = bucket.start(&world).await;
        world.increment("a").await;
        bucket.catch_up().await;
        let dump = store.backup();
        world.increment("a").await;
        sleep(5_000).await;
        archiver.abort();
        world.stop_all().await;

        // A stale snapshot looks like the same database, and a current dump does not.
        let snapshot = SimulatedStore::default();
        snapshot.restore(&dump);
        for (number, other) in [(1, snapshot), (3, store.backup())] {
            let mut copy = world.another(number, Some(other)).await;
            copy.increment("a").await;
            bucket.assert_refuses(&copy).await;
            copy.stop_all().await;
        }

        // Nodes without data directories come back like this.
        let successor = world.another(2, Some(store)).await;
        successor.increment("a").await;
        bucket.start(&successor).await;
    });
}

#[test]
fn a6_a_cluster_that_changes_its_store_keeps_the_archive_unless_it_is_empty() {
    simulate(async {
        let (mut world, bucket) = (World::with_feed().await, Memory::default());
        world.increment("a").await;
        bucket.start(&world).await.abort();
        let file = world.back_up().await;
        world.stop_all().await;
        world.keep_entities_in(Some(SimulatedStore::default()));
        for n in 1..=3 {
            world.start(n).await;
        }
        world.client.use_store().await.unwrap();
        bucket.assert_refuses(&world).await;
        world.restore(&file, IfNotEmpty::Replace).await.unwrap();
        bucket.start(&world).await;
    });
}
