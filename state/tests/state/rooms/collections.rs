//! Maps, logs, expiry and snapshots.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use funk_state::limits::{MAX_COLLECTIONS, MAX_ITEM_BYTES, MAX_ROW_BYTES};
use funk_state::store::{Fence, Store};
use funk_state::{ErrorKind, Items};
use futures_util::future::join_all;

use super::*;
use crate::counter::sleep;
use crate::world::Mishap;

async fn scores(room: &Entity<Room>, items: Items, limit: usize) -> Vec<u64> {
    SCORES
        .range(room, items, limit)
        .await
        .unwrap()
        .into_iter()
        .map(|(_, score)| score)
        .collect()
}

#[test]
fn e14_a_handler_reads_its_own_writes_as_it_does_after_a_restart() {
    async fn check(room: Entity<Room>) {
        assert_eq!(scores(&room, Items::all(), 9).await, [0, 9, 8, 3, 4]);
        assert_eq!(scores(&room, Items::prefix("b/"), 2).await, [9, 8]);
        assert_eq!(
            scores(&room, Items::prefix("b/").reverse(), 2).await,
            [3, 8]
        );
        assert_eq!(
            scores(&room, Items::all().after("b/2").before("c"), 9).await,
            [8, 3]
        );
        assert!(
            scores(&room, Items::all().from("c").before("a"), 9)
                .await
                .is_empty()
        );
        assert_eq!(
            (SCORES.len(&room).await, SCORES.get(&room, "b/1").await),
            (Ok(5), Ok(None))
        );
        assert_eq!(POSTS.indexes(&room), 2..6);
        assert_eq!(POSTS.last(&room, 2).await.map(values), Ok(vec![4, 5]));
        assert_eq!(POSTS.read(&room, 0, 2).await.map(values), Ok(vec![2, 3]));
        assert_eq!(POSTS.before(&room, 3, 9).await.map(values), Ok(vec![2]));
    }
    on_both_stores(async |mut world| {
        world.post("a", 0..5).await;
        world
            .change("a", async |mut room| {
                for (item, score) in ["", "b/1", "b/2", "b/4", "c"].into_iter().zip(0..) {
                    SCORES.put(&mut room, item, &score);
                }
            })
            .await;
        world
            .change("a", async |mut room| {
                SCORES.delete(&mut room, "b/1");
                SCORES.delete(&mut room, "absent");
                SCORES.put(&mut room, "b/2", &9);
                SCORES.put(&mut room, "b/3", &8);
                POSTS.append(&mut room, &5);
                POSTS.keep_last(&mut room, 4);
                check(room).await;
            })
            .await;
        world.stop_all().await;
        world.start_all().await;
        world.change("a", check).await;
    });
}

#[test]
fn e14_a_handler_reads_rows_that_are_not_durable_yet() {
    on_both_stores(async |world| {
        let increment = async |mut room| {
            let score = SCORES.get(&room, "ann").await.unwrap().unwrap_or(0);
            SCORES.put(&mut room, "ann", &(score + 1));
        };
        join_all((0..20).map(|_| world.change("a", increment))).await;
        world
            .change("a", async |room| {
                assert_eq!(
                    (SCORES.get(&room, "ann").await, SCORES.len(&room).await),
                    (Ok(Some(20)), Ok(1))
                )
            })
            .await;
    });
}

#[test]
fn e14_a_former_owner_reads_no_rows() {
    simulate(async {
        let (world, tap) = tapped().await;
        world.post("a", 0..1).await;
        tap.store
            .claim(&[(shard_of("a"), Fence::new(funk::Epoch(u64::MAX), 0))])
            .await
            .unwrap();
        world
            .client
            .ask("a", Peek)
            .deadline(Duration::from_millis(200))
            .await
            .unwrap_err();
    });
}

#[test]
fn e14_the_cost_of_a_change_does_not_depend_on_the_size_of_the_entity() {
    simulate(async {
        let (mut world, tap) = tapped().await;
        world
            .change("a", async |mut room| room.text = "x".repeat(100_000))
            .await;
        world.post("a", 0..1_500).await;
        world.stop(world.owner("a")).await;
        assert_eq!(world.peek("a").await.1, Vec::from_iter(0..1_500));
        let written = tap.written.load(Relaxed);
        world.post("a", 0..1).await;
        world
            .change("a", async |mut room| POSTS.trim(&mut room, 700))
            .await;
        world
            .change("a", async |mut room| {
                assert_eq!(room.text.len(), 100_000);
                room.delete();
            })
            .await;
        assert!(tap.written.load(Relaxed) - written < 2_000);
        until(async || tap.store.bytes() < 1_000).await;
    });
}

#[test]
fn e14_a_cleared_map_has_none_of_its_old_rows_and_frees_a_full_store() {
    simulate(async {
        let world = World::with(|| rooms().log_limit(50_000)).await;
        world
            .change("a", async |mut room| SCORES.put(&mut room, "old", &1))
            .await;
        world
            .change("a", async |mut room| {
                SCORES.clear(&mut room);
                SCORES.put(&mut room, "new", &2);
                assert_eq!(scores(&room, Items::all(), 9).await, [2]);
                FILES.put(&mut room, "large", &vec![0; 60_000].into());
            })
            .await;
        assert_eq!(
            world.client.ask("a", Post(1)).await.unwrap_err().kind(),
            ErrorKind::Full
        );
        world
            .change("a", async |mut room| FILES.clear(&mut room))
            .await;
        until(async || world.client.ask("a", Post(1)).await.is_ok()).await;
        world
            .change("a", async |room| {
                assert_eq!(scores(&room, Items::all(), 9).await, [2])
            })
            .await;
    });
}

#[test]
fn a_transaction_beyond_a_limit_changes_nothing() {
    fn file(room: &mut Entity<Room>, name: &str, bytes: usize) {
        FILES.put(room, name, &vec![0; bytes].into());
    }
    let excesses: [fn(&mut Entity<Room>); _] = [
        |room| file(room, "a", MAX_ROW_BYTES + 1),
        |room| file(room, &"a".repeat(MAX_ITEM_BYTES + 1), 1),
        |room| {
            ["a", "b"]
                .into_iter()
                .for_each(|name| file(room, name, MAX_ROW_BYTES))
        },
        |room| {
            (0..MAX_COLLECTIONS).for_each(|name| SCORES.named(name.to_string()).put(room, "a", &1))
        },
        |room| {
            room.text = "x".repeat(510_000);
            file(room, "a", MAX_ROW_BYTES);
        },
    ];
    simulate(async {
        let world = World::with(rooms).await;
        for exceed in excesses {
            let request = world.begin("a", move |mut room| async move {
                POSTS.append(&mut room, &1);
                exceed(&mut room);
            });
            assert_eq!(
                request.await.unwrap().unwrap_err().kind(),
                ErrorKind::TooLarge
            );
        }
        world
            .change("a", async |mut room| {
                file(&mut room, &"a".repeat(MAX_ITEM_BYTES), MAX_ROW_BYTES)
            })
            .await;
        assert_eq!(world.peek("a").await, (0, vec![]));
    });
}

#[test]
fn rows_are_migrated_when_they_are_read() {
    const NEW: Map<[u64; 1]> = Map::new("scores").version(2, |_, old| Ok([old].into()));
    simulate(async {
        let world = World::with(rooms).await;
        world
            .change("a", async |mut room| {
                SCORES.put(&mut room, "old", &1);
                NEW.put(&mut room, "new", &[2]);
                assert_eq!(NEW.get(&room, "old").await, Ok(Some([1])));
                assert_eq!(
                    SCORES.get(&room, "new").await.unwrap_err().kind(),
                    ErrorKind::Unreadable
                );
            })
            .await;
    });
}

#[test]
fn a_store_without_rows_keeps_values() {
    simulate(async {
        let mut tap = Tap::default();
        tap.lacks_rows = true;
        let world = World::with(move || rooms().store(tap.clone())).await;
        world.change("a", async |mut room| room.value = 1).await;
        let error = world.client.ask("a", Post(1)).await.unwrap_err();
        assert!(error.to_string().contains("Store::has_rows"), "{error}");
        assert_eq!(world.peek("a").await, (1, vec![]));
        assert_eq!(world.export_lines().await.len(), 1);
    });
}

#[test]
fn e15_an_entity_that_has_expired_is_not_served_or_renewed() {
    on_both_stores(async |world| {
        world.post("a", 0..3).await;
        world
            .change("a", async |mut room| {
                room.value = 7;
                room.expire_after(Duration::from_secs(1));
            })
            .await;
        let slow = world.begin("a", async |mut room| {
            sleep(2_000).await;
            room.cancel_expiry();
            room.value += 1;
        });
        assert_eq!(world.peek("a").await, (7, vec![0, 1, 2]));
        sleep(1_000).await;
        assert_eq!(world.peek("a").await, (0, vec![]));
        slow.await.unwrap().unwrap();
        assert_eq!(world.peek("a").await, (1, vec![]));
    });
}

#[test]
fn e15_an_entity_expires_without_a_request() {
    simulate(async {
        let (mut world, tap) = tapped().await;
        world.post("a", 0..100).await;
        world
            .change("a", async |mut room| {
                room.text = "x".repeat(5_000);
                room.expire_after(Duration::from_secs(1));
            })
            .await;
        world.stop(world.owner("a")).await;
        until(async || tap.store.bytes() < 1_000).await;
    });
}

#[test]
fn e16_a_snapshot_waits_for_no_lock_and_has_only_what_is_durable() {
    static IS_LOCKED: AtomicBool = AtomicBool::new(false);
    simulate(async {
        let (world, tap) = tapped().await;
        world.change("a", async |mut room| room.value = 1).await;
        tap.plan(Mishap::Delayed);
        let _unsaved = world.begin("a", async |mut room| room.value = 2);
        tap.has_struck().await;
        let holder = world.begin("a", async |_room| {
            IS_LOCKED.store(true, Relaxed);
            sleep(45_000).await;
        });
        until(async || IS_LOCKED.load(Relaxed)).await;
        assert_eq!(world.peek("a").await.0, 1);
        assert!(!holder.is_finished());
    });
}
