//! What operators meet: outages, limits, memory, exports, and the log beside a program's own state.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use funk::{Applied, ReplicatedState, RestoreError, ShardId};
use funk_state::store::StoreFaults;
use funk_state::{ErrorKind, Exported};
use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt, stream};

use crate::counter::Step::*;
use crate::counter::{Run, ms, sleep};
use crate::world::{TIMEOUT, Tap, World, counters, simulate, until};

#[test]
fn while_the_store_is_down_requests_fail_retryably_and_shards_stay() {
    simulate(async {
        let (mut world, tap) = World::tapped().await;
        world.run("k", &[Add]).await;
        tap.store.set_faults(StoreFaults::down());
        // Not even a takeover needs the store.
        world.stop(world.owner("k")).await;
        sleep(3_000).await;
        let cluster = world.nodes.values().next().unwrap().cluster.clone();
        let map = cluster.shard_map().index();
        for key in (0..20).map(|n| n.to_string()) {
            let error = world
                .spawn(&key, &[Add], ms(2_500))
                .await
                .unwrap()
                .unwrap_err();
            assert!(
                error.is_retryable() && !error.to_string().contains("simulated store is down"),
                "{error}"
            );
            sleep(1_000).await;
        }
        assert_eq!(cluster.shard_map().index(), map);
        let cause = cluster.status().entities.unwrap().store_error.unwrap();
        assert!(
            cause.contains("simulated store is down"),
            "only operators see the cause"
        );
        tap.store.set_faults(StoreFaults::default());
        sleep(500).await;
        assert_eq!(
            (
                world.run("k", &[Add]).await.value,
                world.get("0").await.value
            ),
            (2, 0)
        );
    });
}

#[test]
fn a_full_log_rejects_growth_but_not_reads_or_deletions() {
    simulate(async {
        let world = World::with(|| counters().log_limit(200_000)).await;
        for key in ["a", "b"] {
            world.run(key, &[Add, Pad(100_000)]).await;
        }
        sleep(100).await;
        assert_eq!(
            world.try_run("c", &[Add]).await.unwrap_err().kind(),
            ErrorKind::Full
        );
        assert_eq!(world.get("a").await.value, 1);
        world.run("a", &[Delete]).await;
        sleep(100).await;
        assert_eq!(world.run("c", &[Add]).await.value, 1);
    });
}

#[test]
fn entities_are_evicted_by_budget_and_by_idle_time() {
    simulate(async {
        const BUDGET: u64 = 200_000;
        let tap = Tap::default();
        let store = tap.clone();
        let entities = move || {
            counters()
                .store(store.clone())
                .memory_budget(BUDGET as usize)
                .idle_timeout(ms(20_000))
        };
        let world = World::with(entities).await;
        for n in 0..300 {
            world.run(&n.to_string(), &[Add, Pad(10_000)]).await;
            sleep(5).await;
            world.get("hot").await;
        }
        assert_eq!(tap.store.loads(), 301, "the entity in use stays");
        let loaded = || {
            world
                .nodes
                .values()
                .map(|node| node.cluster.status().entities.unwrap().loaded_bytes)
        };
        sleep(1_500).await;
        assert!(loaded().all(|bytes| (BUDGET / 2..=BUDGET).contains(&bytes)));
        sleep(27_000).await;
        assert_eq!(loaded().sum::<u64>(), 0);
        assert_eq!(world.get("0").await.value, 1);
    });
}

/// A program's own state: all its entries, joined.
#[derive(Clone, Default)]
struct Journal(Arc<Mutex<Vec<u8>>>);

impl ReplicatedState for Journal {
    fn apply(&mut self, entry: Applied<'_>) -> Bytes {
        self.0.lock().unwrap().extend(entry.bytes);
        self.snapshot()
    }

    fn snapshot(&self) -> Bytes {
        self.0.lock().unwrap().clone().into()
    }

    fn restore(&mut self, snapshot: Bytes) -> Result<(), RestoreError> {
        *self.0.lock().unwrap() = snapshot.into();
        Ok(())
    }
}

#[test]
fn entities_roll_out_beside_a_programs_own_state() {
    simulate(async {
        let mut world = World::new(|_| None);
        world.describe = Box::new(|_, builder| builder.state(Journal::default()).snapshot_every(5));
        world.start_all().await;
        let append = async |world: &World, n: u16| {
            world.nodes[&n]
                .cluster
                .propose("x")
                .await
                .unwrap()
                .response
                .len()
        };
        for _ in 0..12 {
            append(&world, 1).await;
        }
        world.entities = Box::new(|_| Some(counters()));
        for n in 1..=3 {
            if n == 3 {
                let key = (0..)
                    .map(|n| n.to_string())
                    .find(|key| world.owner(key) == 1)
                    .unwrap();
                let error = world.try_run(&key, &[Add]).await.unwrap_err();
                assert!(
                    error.is_retryable() && error.to_string().contains("n3 does not run"),
                    "{error}"
                );
            }
            world.stop(n).await;
            world.start(n).await;
            world.settle().await;
        }
        sleep(500).await;
        for _ in 0..12 {
            world.run("k", &[Add]).await;
        }
        // Restarted nodes restore their own snapshots, and a new one gets the leader's.
        world.stop_all().await;
        world.start_all().await;
        world.start(4).await;
        world.settle().await;
        assert_eq!(world.get("k").await.value, 12);
        assert_eq!(append(&world, 4).await, 13);
        let log_bytes = |n| world.nodes[&n].cluster.status().entities.unwrap().log_bytes;
        sleep(1_500).await;
        assert!(log_bytes(4) > 0 && log_bytes(4) == log_bytes(1));

        world.entities = Box::new(|_| None);
        world.start(5).await;
        let without = &world.nodes[&5].cluster;
        until(async || without.failure().is_some()).await;
        assert!(
            without
                .failure()
                .unwrap()
                .contains("keeps entities in its log"),
            "{:?}",
            without.failure()
        );
    });
}

async fn export(world: &World) -> Vec<String> {
    let all = stream::iter(0..World::SHARDS).flat_map(|shard| world.client.export(ShardId(shard)));
    all.map_ok(|entity| serde_json::to_string(&entity).unwrap())
        .try_collect()
        .await
        .unwrap()
}

#[test]
fn an_export_moves_everything_from_the_log_to_another_store() {
    simulate(async {
        let old = World::with(counters).await;
        let adds = (0..500).map(|n| old.spawn(&n.to_string(), &[Add, Ratio(0.1 + 0.2)], TIMEOUT));
        assert!(
            join_all(adds)
                .await
                .into_iter()
                .all(|added| added.unwrap().is_ok())
        );
        old.run("timer", &[Set("t".into(), 3_600_000)]).await;
        old.run("gone", &[Add]).await;
        old.run("gone", &[Delete]).await;
        old.client
            .ask(&b"\xff\0"[..], Run(vec![Add]))
            .idempotency_key("i")
            .await
            .unwrap()
            .unwrap();
        let lines = export(&old).await;
        assert_eq!(lines.len(), 502);
        let golden = r#"{"kind":"counter","key_hex":"ff00","version":1,"state":{"value":1,"fired":[],"padding":"","ratio":0.0}}"#;
        assert!(lines.iter().any(|line| line == golden));

        let (new, _) = World::tapped().await;
        let import = async |line: &str| {
            new.client
                .import(&serde_json::from_str::<Exported>(line).unwrap())
                .await
        };
        assert!(
            join_all(lines.iter().map(|line| import(line)))
                .await
                .iter()
                .all(Result::is_ok)
        );
        assert_eq!(export(&new).await, lines);
        assert_eq!(new.run("7", &[Add]).await.ratio, 0.1 + 0.2);
        for wrong in [
            r#"{"kind":"cart","key":"7","version":1,"state":{}}"#,
            r#"{"kind":"counter","key":"7","version":1,"state":{"value":"text"}}"#,
            r#"{"kind":"counter","key":"7","version":2,"state":{}}"#,
            r#"{"kind":"counter","key":"7","state":{}}"#,
            r#"{"kind":"counter","key":"7","error":"corrupt"}"#,
            r#"{"kind":"counter","key_hex":"3"}"#,
        ] {
            assert!(import(wrong).await.is_err(), "{wrong}");
        }
        assert_eq!(new.get("7").await.value, 2);
    });
}

#[test]
fn entities_of_a_removed_kind_can_be_read_and_deleted() {
    simulate(async {
        let mut world = World::with(counters).await;
        world.run("k", &[Add]).await;
        world.stop_all().await;
        world.entities = Box::new(|_| Some(funk_state::Entities::builder()));
        world.start_all().await;
        let mut entity = world.client.get("counter", "k").await.unwrap().unwrap();
        assert!(world.client.import(&entity).await.is_err());
        (entity.version, entity.state) = (None, None);
        world.client.import(&entity).await.unwrap();
        assert!(export(&world).await.is_empty());
        assert!(world.client.get("counter", "k").await.is_err());
    });
}
