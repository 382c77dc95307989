//! Rule E26, and what operators do about a full store.

use std::time::Duration;

use funk::ShardId;
use funk_state::ErrorKind;
use funk_state::internal::Space;
use futures_util::TryStreamExt;

use super::*;
use crate::counter::sleep;

const LIMIT: usize = 200_000;
const MONTH: Duration = Duration::from_secs(30 * 86_400);
const BLOBS: Log<Bytes> = Log::bytes("blobs");

/// Posts its length.
#[derive(Serialize, Deserialize)]
struct Parcel(String);

impl Message for Parcel {
    type Reply = Result<(), String>;
}

async fn small_world() -> World {
    World::with(|| {
        let kind = kind().on(|room, Parcel(text)| post(room, Post(text.len() as u64)));
        Entities::builder().kind(kind).log_limit(LIMIT)
    })
    .await
}

fn zeros(bytes: usize) -> Bytes {
    vec![0; bytes].into()
}

impl World {
    async fn accepts(&self, key: &'static str, change: fn(&mut Entity<Room>)) -> bool {
        // Every node has applied the last commit by then.
        sleep(100).await;
        let changed = self.begin(key, move |mut room| async move { change(&mut room) });
        let result = changed.await.unwrap().map_err(|error| error.kind());
        assert!(
            matches!(result, Ok(()) | Err(ErrorKind::Full)),
            "{result:?}"
        );
        result.is_ok()
    }

    async fn is_full(&self) -> bool {
        !self.accepts("probe", |room| room.text.push('x')).await
    }

    async fn space_of(&self, key: &str) -> Space {
        let mut keys = self.client.usage(shard_of(key)).await.unwrap().keys;
        keys.retain(|found| found.entity.key.as_deref() == Some(key));
        keys.pop().map(|found| found.space).unwrap_or_default()
    }
}

#[test]
fn e26_a_full_store_drains_its_inbox() {
    simulate(async {
        let world = small_world().await;
        world
            .change("b", async |mut room| room.is_closed = true)
            .await;
        // So far beyond the limit that most are handled while the store is full.
        world
            .change("a", async |mut room| {
                (0..40).for_each(|_| room.send("b", Parcel("x".repeat(20_000))));
            })
            .await;
        world.blocked("b", 40).await;
        assert!(world.is_full().await);
        // In JSON, `false` is longer than `true`.
        let reopen = |room: &mut Entity<Room>| room.delete();
        assert!(world.accepts("b", reopen).await);
        assert_eq!(world.await_posts("b", 40).await, [20_000; 40]);
        assert!(!world.is_full().await);
    });
}

#[test]
fn e26_a_full_store_accepts_exactly_what_frees_as_much_as_it_adds() {
    type Change = fn(&mut Entity<Room>);
    let changes: [(&str, bool, Change); _] = [
        ("append", false, |room| _ = BLOBS.append(room, &zeros(100))),
        ("append and trim", true, |room| {
            BLOBS.append(room, &zeros(100));
            BLOBS.keep_last(room, 200);
        }),
        ("append more than is trimmed", false, |room| {
            BLOBS.append(room, &zeros(101));
            BLOBS.keep_last(room, 200);
        }),
        ("append and trim by a sweep", true, |room| {
            BLOBS.append(room, &zeros(10_000));
            BLOBS.keep_last(room, 100);
        }),
        ("replace", true, |room| FILES.put(room, "a", &zeros(1_000))),
        ("enlarge", false, |room| FILES.put(room, "a", &zeros(1_001))),
        ("rename", true, |room| {
            FILES.delete(room, "a");
            FILES.put(room, "c", &zeros(1_000));
        }),
        ("delete what is not there", false, |room| {
            FILES.delete(room, "a");
            FILES.put(room, "d", &zeros(1));
        }),
        ("send", false, |room| room.send("b", Post(1))),
        ("send in place of a row", true, |room| {
            FILES.delete(room, "c");
            room.send_after(MONTH, "b", Post(1));
        }),
        ("clear and put", true, |room| {
            FILES.clear(room);
            FILES.put(room, "b", &zeros(900));
        }),
        ("replace all rows by a state", true, |room| {
            room.delete();
            room.text = "x".repeat(20_000);
        }),
    ];
    simulate(async {
        let world = small_world().await;
        let furnish = |room: &mut Entity<Room>| {
            (0..200).for_each(|_| _ = BLOBS.append(room, &zeros(100)));
            FILES.put(room, "a", &zeros(1_000));
            FILES.put(room, "b", &zeros(1_000));
        };
        assert!(world.accepts("a", furnish).await);
        let fill = |room: &mut Entity<Room>| room.text = "x".repeat(LIMIT);
        assert!(world.accepts("ballast", fill).await);
        for (name, is_accepted, change) in changes {
            assert_eq!(world.accepts("a", change).await, is_accepted, "{name}");
        }
        assert!(world.is_full().await);
    });
}

#[test]
fn waiting_messages_are_found_and_discarded_in_a_full_store() {
    simulate(async {
        let world = small_world().await;
        let client = &world.client;
        world
            .change("b", async |mut room| room.is_closed = true)
            .await;
        world
            .change("a", async |mut room| {
                (0..300).for_each(|number| room.send("b", Post(number)));
                (0..1_200).for_each(|number| room.send_after(MONTH, "b", Post(number)));
                room.send_after(MONTH, "bb", Post(0));
            })
            .await;
        world.blocked("b", 300).await;
        assert!(world.is_full().await);
        let mut found = client.waiting_messages(shard_of("b")).await.unwrap();
        found.retain(|found| found.entity.key.as_deref() == Some("b"));
        assert_eq!((found[0].waiting, found[0].delayed), (1_500, 1_200));
        let lines = client.export_messages("room", "b".into());
        let rows = lines.map_ok(|line| line.part.unwrap().rows).try_concat();
        assert_eq!(rows.await.unwrap().len(), 1_500);
        assert!(world.space_of("b").await.message_bytes > LIMIT as u64);

        assert_eq!(client.discard_messages("room", "b").await, Ok(1_500));
        assert_eq!(client.discard_messages("room", "b").await, Ok(0));
        assert!(!world.is_full().await);
        let usage = async || client.usage(shard_of("b")).await.unwrap();
        until(async || usage().await.deleted_bytes == 0).await;
        assert_eq!(world.space_of("b").await.message_bytes, 0);
        let other = client.waiting_messages_of("room", "bb").await.unwrap();
        assert_eq!(other.unwrap().waiting, 1);
        world
            .change("b", async |mut room| room.is_closed = false)
            .await;
        world.send("a", "b", 7, 8).await.unwrap().unwrap();
        assert_eq!(world.await_posts("b", 1).await, [7]);
    });
}

#[test]
fn operators_find_and_discard_messages_that_a_lagging_owner_has_not_applied_yet() {
    simulate(async {
        let world = World::with(rooms).await;
        let sender = world.owner("a");
        let can_lag = |key: &&str| {
            let cluster = &world.nodes[&world.owner(key)].cluster;
            world.owner(key) != sender && cluster.leader().as_ref() != Some(cluster.node_id())
        };
        let mut keys = "b c d e f g h i j k l m".split(' ');
        let receiver = keys.find(can_lag).unwrap();
        let send = || {
            world.change("a", move |mut room| async move {
                room.send_after(MONTH, receiver, Post(0));
            })
        };
        let lagging = &world.nodes[&world.owner(receiver)].cluster;
        lagging
            .environment()
            .pace_state(|| Duration::from_millis(50));
        send().await;
        let found = world.client.waiting_messages_of("room", receiver).await;
        assert_eq!(found.unwrap().map(|found| found.waiting), Some(1));
        send().await;
        assert_eq!(world.client.discard_messages("room", receiver).await, Ok(2));
    });
}

#[test]
fn a_message_that_is_discarded_while_it_is_handled_takes_no_effect() {
    on_both_stores(async |world| {
        let slow = script(async |mut room| {
            sleep(1_000).await;
            POSTS.append(&mut room, &1);
        });
        world
            .change("a", move |mut room| async move {
                (0..3).for_each(|_| room.send("b", slow));
            })
            .await;
        sleep(500).await;
        assert_eq!(world.client.discard_messages("room", "b").await, Ok(3));
        world.send("a", "b", 7, 8).await.unwrap().unwrap();
        assert_eq!(world.await_posts("b", 1).await, [7]);
    });
}

#[test]
fn the_usage_of_all_keys_adds_up_to_the_size_of_the_store() {
    simulate(async {
        let world = World::with(rooms).await;
        let furnish = script(async |mut room| {
            room.text = "x".repeat(2_000);
            FILES.put(&mut room, "a", &zeros(30_000));
            room.send_after(MONTH, "b", Post(0));
            room.start_job("600000");
        });
        let ask = world.client.ask("a", furnish).idempotency_key("once");
        ask.await.unwrap();
        sleep(2_000).await;
        let (a, b) = (world.space_of("a").await, world.space_of("b").await);
        assert!((2_000..3_000).contains(&a.state_bytes), "{a:?}");
        assert!((30_000..31_000).contains(&a.row_bytes), "{a:?}");
        assert!(a.receipt_bytes > 0 && a.message_bytes == 0, "{a:?}");
        assert!(b.message_bytes > 0 && b.total() == b.message_bytes, "{b:?}");
        let mut total = 0;
        for shard in 0..World::SHARDS {
            let keys = world.client.usage(ShardId(shard)).await.unwrap().keys;
            total += keys.iter().map(|key| key.space.total()).sum::<u64>();
        }
        let counts = world.nodes[&1].cluster.status().entities.unwrap();
        // The directory of the receipt's period belongs to no key (rule E34).
        const DIRECTORY_BYTES: u64 = 133;
        assert_eq!(total + DIRECTORY_BYTES, counts.log_bytes);
    });
}
