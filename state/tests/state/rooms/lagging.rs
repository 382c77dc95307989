//! An owner whose copy of the log is behind its own commits, or those of others.

use tokio::time::Instant;

use super::*;
use crate::counter::{ms, sleep};

/// The time that the lagging node takes to apply an entry.
const LAG_MS: u64 = 200;

/// Returns a key of a follower that lags, and whose commits are deferred.
async fn lagging(entities: fn() -> EntitiesBuilder) -> (World, &'static str) {
    let world = World::with(entities).await;
    let owner = |key| &world.nodes[&world.owner(key)].cluster;
    let follows = |key: &&'static str| owner(key).leader().as_ref() != Some(owner(key).node_id());
    let key = ["a", world.key_apart_from("a")]
        .into_iter()
        .find(follows)
        .unwrap();
    sleep(1_500).await;
    for _ in 0..10 {
        world.change(key, async |mut room| room.value += 1).await;
    }
    owner(key).environment().pace_state(|| ms(LAG_MS));
    (world, key)
}

#[test]
fn d10_a_write_does_not_wait_for_its_owners_table_but_a_scan_does() {
    simulate(async {
        let (world, key) = lagging(rooms).await;
        let begun = Instant::now();
        world.post(key, 0..3).await;
        assert!(begun.elapsed() < ms(LAG_MS));
        assert_eq!(world.peek(key).await, (10, vec![0, 1, 2]));
    });
}

#[test]
fn d10_an_evicted_entity_is_loaded_with_its_last_change() {
    simulate(async {
        let (world, key) = lagging(|| rooms().memory_budget(1)).await;
        for value in 10..30 {
            let add = move |mut room: Entity<Room>| async move {
                assert_eq!(room.value, value);
                room.value += 1;
            };
            world.change(key, add).await;
            sleep(LAG_MS / 2).await;
        }
    });
}

#[test]
fn e17_a_message_to_a_lagging_owner_does_not_wait_for_a_scan() {
    simulate(async {
        let (world, to) = lagging(rooms).await;
        let from = world.key_apart_from(to);
        for number in 0..3 {
            world
                .send(from, to, number, number + 1)
                .await
                .unwrap()
                .unwrap();
            sleep(12 * LAG_MS).await;
            assert_eq!(world.peek(to).await.1, Vec::from_iter(0..=number));
        }
    });
}
