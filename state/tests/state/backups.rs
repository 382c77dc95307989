//! Rules O4 to O7: suspensions, backups, restores, and the pause of timers.

use std::cell::Cell;
use std::io::Cursor;

use funk::ShardId;
use funk_state::backup::{Afterwards, BackupError, IfNotEmpty, Summary};
use funk_state::store::{SimulatedStore, StoreFaults};
use futures_util::future::{join, join_all};

use crate::counter::Step::*;
use crate::counter::{Run, ms, sleep};
use crate::world::{World, counters, simulate, until};

const KEYS: usize = 12;

fn slow_store() -> SimulatedStore {
    let mut faults = StoreFaults::default();
    faults.latency = ms(10);
    SimulatedStore::new(faults)
}

async fn filled(store: Option<&SimulatedStore>) -> World {
    let mut world = World::on(store);
    world.start_all().await;
    for key in 0..KEYS {
        world.run(&key.to_string(), &[Add, Pad(5_000)]).await;
    }
    world
}

impl World {
    pub(crate) async fn back_up(&self) -> Vec<u8> {
        let mut file = Vec::new();
        self.client.backup(&mut file, |_| {}).await.unwrap();
        file
    }

    pub(crate) async fn restore(
        &self,
        file: &[u8],
        existing: IfNotEmpty,
    ) -> Result<Summary, BackupError> {
        self.client
            .restore(Cursor::new(file), existing, Afterwards::Serve, |_| {})
            .await
    }

    async fn values(&self) -> Vec<u64> {
        join_all((0..KEYS).map(async |key| self.get(&key.to_string()).await.value)).await
    }
}

#[test]
fn o4_a_move_from_the_log_loses_nothing_although_clients_keep_sending() {
    simulate(async {
        let mut world = filled(None).await;
        let (client, is_done) = (world.client.clone(), Cell::new(false));
        let send = async |key: usize| {
            let mut value = 1;
            while !is_done.get() {
                let add = || {
                    client
                        .ask(key.to_string(), Run(vec![Add, Pad(0)]))
                        .idempotency_key(value.to_string())
                };
                until(async || add().await.is_ok()).await;
                value += 1;
                sleep(50).await;
            }
            value
        };
        let operate = async {
            sleep(200).await;
            world.client.suspend().await.unwrap();
            let file = world.back_up().await;
            sleep(2_000).await;
            let error = world.try_run("0", &[Add]).await.unwrap_err();
            assert!(
                error.is_retryable() && error.to_string().contains("suspended"),
                "{error}"
            );
            assert!(world.get("0").await.value > 1);
            world.use_store(Some(&slow_store()));
            world.restart().await;
            world.rejects("0", "funk state restore").await;
            world.restore(&file, IfNotEmpty::Fail).await.unwrap();
            sleep(1_500).await;
            is_done.set(true);
        };
        let (acknowledged, ()) = join(join_all((0..KEYS).map(send)), operate).await;
        assert_eq!(world.values().await, acknowledged);
        // The log has been freed.
        world.use_store(None);
        world.restart().await;
        world.client.use_store().await.unwrap();
        assert_eq!(world.values().await, [0; KEYS]);
    });
}

#[test]
fn o4_a_suspension_stops_timers_and_outlasts_a_restart() {
    simulate(async {
        for store in [None, Some(&slow_store())] {
            let mut world = filled(store).await;
            world.run("k", &[Set("t".into(), 2_000)]).await;
            world.client.suspend().await.unwrap();
            world.restart().await;
            sleep(10_000).await;
            assert!(world.stored("k").await.fired.is_empty());
            world.rejects("k", "suspended").await;
            world.client.resume().await.unwrap();
            until(async || world.stored("k").await.fired == ["t"]).await;
            world.stop_all().await;
        }
    });
}

#[test]
fn o5_a_backup_is_one_point_in_time_and_restores_into_other_shards() {
    simulate(async {
        let old = filled(Some(&slow_store())).await;
        let once = async |world: &World| {
            let add = world
                .client
                .ask("once", Run(vec![Add, Set("t".into(), 20_000)]));
            add.idempotency_key("i").await.unwrap().unwrap().value
        };
        once(&old).await;
        // Several increments then fall between the first page and the last.
        for key in 0..KEYS {
            old.run(&key.to_string(), &[Pad(300_000)]).await;
        }
        // The last shard is incremented second, and read last.
        let key_in = |shard| {
            (0..)
                .map(|n| format!("z{n}"))
                .find(|key| funk::key::shard_of(key.as_bytes(), World::SHARDS) == ShardId(shard))
        };
        let keys = [0, World::SHARDS - 1].map(|shard| key_in(shard).unwrap());
        let increment = async {
            for key in keys.iter().cycle().take(60) {
                old.run(key, &[Add]).await;
            }
        };
        let (file, ()) = join(old.back_up(), increment).await;

        let mut new = old.beside();
        new.entities = Box::new(|_| Some(counters().await_restore(true)));
        new.describe = Box::new(|_, builder| builder.shards(17));
        new.restart().await;
        new.rejects("0", "waits for `funk state restore`").await;
        new.restore(&file, IfNotEmpty::Fail).await.unwrap();
        let (first, second) = (new.get(&keys[0]).await.value, new.get(&keys[1]).await.value);
        assert!(
            (second..=second + 1).contains(&first) && first < 30,
            "{first}, {second}"
        );
        assert_eq!((new.values().await, once(&new).await), (vec![1; KEYS], 1));
        until(async || new.stored("once").await.fired == ["t"]).await;
    });
}

#[test]
fn o6_a_restore_takes_effect_whole_or_not_at_all() {
    simulate(async {
        for store in [None, Some(&slow_store())] {
            let mut world = filled(store).await;
            let file = world.back_up().await;
            world.run("0", &[Add]).await;
            world.run("later", &[Add]).await;
            for (file, existing, reason) in [
                (&file[..file.len() - 1], IfNotEmpty::Replace, "truncated"),
                (&file[..], IfNotEmpty::Fail, "--replace"),
            ] {
                assert!(
                    world
                        .restore(file, existing)
                        .await
                        .unwrap_err()
                        .to_string()
                        .contains(reason)
                );
                assert_eq!(world.get("0").await.value, 2);
            }
            let midway = tokio::sync::Notify::new();
            let progress = |progress: funk_state::backup::Progress| {
                progress.total.into_iter().for_each(|_| midway.notify_one())
            };
            tokio::select! {
                biased;
                () = midway.notified() => {}
                result = world.client.restore(Cursor::new(&file), IfNotEmpty::Replace, Afterwards::Serve, progress) => panic!("{result:?}"),
            }
            world.rejects("0", "being restored").await;
            world.restart().await;
            world.rejects("0", "being restored").await;
            assert!(
                world.client.resume().await.is_err()
                    && world.client.backup(Vec::new(), |_| {}).await.is_err()
            );
            assert_eq!(
                world
                    .restore(&file, IfNotEmpty::Fail)
                    .await
                    .unwrap()
                    .entities,
                KEYS as u64
            );
            assert_eq!(
                (world.values().await, world.get("later").await.value),
                (vec![1; KEYS], 0)
            );
            world.stop_all().await;
        }
    });
}

#[test]
fn o6_a_backup_that_exceeds_the_log_changes_nothing() {
    simulate(async {
        let file = filled(None).await.back_up().await;
        let small = World::with(|| counters().log_limit(20_000)).await;
        small.run("k", &[Add]).await;
        assert!(
            small
                .restore(&file, IfNotEmpty::Replace)
                .await
                .unwrap_err()
                .to_string()
                .contains("limit is 20000")
        );
        assert_eq!(small.get("k").await.value, 1);
    });
}

#[test]
fn o7_timers_pause_for_as_long_as_an_import_lives() {
    simulate(async {
        let world = World::with(counters).await;
        let import = async |key| {
            world.run(key, &[Set("t".into(), 100)]).await;
            sleep(30_000).await;
            assert!(world.stored(key).await.fired.is_empty());
        };
        world
            .client
            .with_timers_paused(import("ends"))
            .await
            .unwrap();
        assert_eq!(world.get("ends").await.fired, ["t"]);
        tokio::time::timeout(ms(3_000), world.client.with_timers_paused(import("dies")))
            .await
            .unwrap_err();
        world.rejects("dies", "paused").await;
        until(async || world.stored("dies").await.fired == ["t"]).await;
    });
}

#[test]
fn failing_timers_are_listed_with_their_last_error() {
    simulate(async {
        let world = World::with(counters).await;
        world
            .run(
                "k",
                &[Set("until 1".into(), 0), Set("healthy".into(), 3_600_000)],
            )
            .await;
        let failing = async || {
            world
                .client
                .failing_timers(funk::key::shard_of(b"k", World::SHARDS))
                .await
                .unwrap()
        };
        sleep(2_000).await;
        let [timer] = &failing().await[..] else {
            panic!("one timer fails")
        };
        assert_eq!(
            (
                timer.entity.key.as_deref(),
                &*timer.timer,
                timer.last_error.as_deref()
            ),
            (Some("k"), "until 1", Some("not yet"))
        );
        world.run("k", &[Add]).await;
        until(async || failing().await.is_empty()).await;
    });
}
