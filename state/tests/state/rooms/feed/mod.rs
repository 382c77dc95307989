//! The feed of changes: rules H1 to H10, H13 and H14. `postgres/feed.rs` has what only a real database can show.

mod handlers;

use std::collections::BTreeMap;
use std::io::Cursor;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use funk_state::backup::{Afterwards, IfNotEmpty};
use funk_state::feed::{Change, Changes, Event, FeedError, Gap, Handler, Page, Start, Value};
use funk_state::internal::feed::{point_of, save, with_discovery};
use futures_util::future::join_all;

use super::*;
use crate::conditions::{await_reason, reason, step_clock};
use crate::counter::{ms, sleep};

const AMPLE: usize = 16 << 20;

fn with_feed(describe: impl Fn() -> EntitiesBuilder + Clone + 'static, test: impl AsyncFn(World)) {
    simulate(async { test(World::with(describe.clone()).await).await });
    let mut faults = StoreFaults::default();
    faults.latency = ms(5);
    let store = SimulatedStore::new(faults);
    simulate(async { test(World::with(move || describe().store(store.clone())).await).await });
}

fn fed() -> EntitiesBuilder {
    rooms().feed(AMPLE)
}

async fn drain(reader: &mut Changes) -> Vec<Change> {
    let mut changes = Vec::new();
    loop {
        let page = reader.next_page().await.unwrap();
        changes.extend(page.changes);
        if page.is_current {
            return changes;
        }
    }
}

fn line(change: &Change) -> String {
    let number = |value: &Value| value.parse::<u64>().unwrap();
    let what = match &change.event {
        Event::Value(Some(value)) => format!("= {}", kind().read(value).unwrap().value),
        Event::Row { map, item, value } => format!(
            "{map}.{} = {:?}",
            item.escape_ascii(),
            value.as_ref().map(number)
        ),
        Event::Entry { log, index, value } => format!("{log}.{index} = {}", number(value)),
        Event::LogTrimmed { log, first } => format!("{log} from {first}"),
        Event::MapCleared { map: name } | Event::LogCleared { log: name } => {
            format!("{name} cleared")
        }
        other => other.name().to_owned(),
    };
    format!("{} {what}", change.key.escape_ascii())
}

async fn lines(reader: &mut Changes) -> Vec<String> {
    drain(reader).await.iter().map(line).collect()
}

async fn gap(reader: &mut Changes) -> Gap {
    match reader.next_page().await {
        Err(FeedError::Gap(gap)) => gap,
        other => panic!("{other:?}"),
    }
}

impl World {
    async fn reader(&self) -> Changes {
        let mut reader = self.client.changes(Start::Now);
        drain(&mut reader).await;
        reader
    }

    async fn set_value(&self, key: &'static str, value: u64) {
        self.change(key, move |mut room| async move { room.value = value })
            .await;
    }

    /// Writes about 10 kB so many times.
    async fn churn(&self, times: usize) {
        for _ in 0..times {
            self.change("big", async |mut room| {
                room.text = "x".repeat(10_000);
                room.value += 1;
            })
            .await;
        }
    }

    /// Waits until a handler has stored the feed's end as its position.
    async fn await_handler(&self) {
        until(async || {
            let readers = self.client.feed_status().await.unwrap().readers;
            readers
                .iter()
                .any(|reader| !reader.is_scanning && reader.gap.is_none() && reader.lag_bytes == 0)
        })
        .await;
    }

    fn key_in_shard_0(&self) -> String {
        let mut keys = (0..1_000).map(|number| number.to_string());
        keys.find(|key| shard_of(key).0 == 0).unwrap()
    }

    /// The node that serves the feed.
    fn home(&self) -> u16 {
        self.owner(&self.key_in_shard_0())
    }
}

#[test]
fn h7_each_sort_of_change_appears_once_and_each_position_continues() {
    with_feed(fed, async |world| {
        world
            .change("a", async |mut room| {
                // So large that the record is split.
                room.text = "x".repeat(2_000);
                room.value = 1;
                ["x", "y"]
                    .iter()
                    .for_each(|item| SCORES.put(&mut room, item, &5));
            })
            .await;
        world.post("a", 7..9).await;
        world
            .change("a", async |mut room| SCORES.delete(&mut room, "x"))
            .await;
        world
            .change("a", async |mut room| POSTS.keep_last(&mut room, 1))
            .await;
        world
            .change("a", async |mut room| SCORES.clear(&mut room))
            .await;
        world
            .change("a", async |mut room| {
                POSTS.clear(&mut room);
                POSTS.append(&mut room, &9);
            })
            .await;
        world
            .change("b", async |mut room| room.is_closed = true)
            .await;
        world.client.ask("b", Post(1)).await.unwrap().unwrap_err();
        world
            .client
            .ask("b", script(async |_| {}))
            .idempotency_key("receipt")
            .await
            .unwrap();
        world.change("a", async |mut room| room.delete()).await;
        world
            .change("b", async |mut room| room.expire_after(ms(100)))
            .await;
        sleep(3_000).await;
        let expected = [
            "a = 1",
            "a scores.x = Some(5)",
            "a scores.y = Some(5)",
            "a posts.0 = 7",
            "a posts.1 = 8",
            "a scores.x = None",
            "a posts from 1",
            "a scores cleared",
            "a posts cleared",
            "a posts.0 = 9",
            "b = 0",
            "a deleted",
            "b expired",
        ];
        let all = || world.client.changes(Start::Oldest);
        assert_eq!(lines(&mut all().kind("room")).await, expected);
        assert_eq!(lines(&mut all().key("b")).await, ["b = 0", "b expired"]);
        assert!(drain(&mut all().kind("other")).await.is_empty());
        let changes = drain(&mut all()).await;
        assert!(changes.is_sorted_by_key(|change| change.time_ms));
        for (at, change) in changes.iter().enumerate() {
            let after = Start::After(change.position.to_string().parse().unwrap());
            assert_eq!(
                drain(&mut world.client.changes(after)).await,
                changes[at + 1..]
            );
        }
    });
}

#[test]
fn h7_entries_appear_although_their_own_batch_trims_clears_or_deletes_them() {
    with_feed(fed, async |world| {
        let post = |number: u64| {
            world.begin("a", move |mut room| async move {
                match number % 10 {
                    4 => POSTS.clear(&mut room),
                    8 => room.delete(),
                    _ => {}
                }
                POSTS.append(&mut room, &number);
                POSTS.keep_last(&mut room, 1);
            })
        };
        join_all((0..40).map(post)).await;
        let changes = drain(&mut world.client.changes(Start::Oldest)).await;
        let mut numbers = Vec::from_iter(changes.iter().filter_map(|change| match &change.event {
            Event::Entry { value, .. } => value.parse::<u64>().ok(),
            _ => None,
        }));
        numbers.sort_unstable();
        assert_eq!(numbers, Vec::from_iter(0..40));
        let trims = changes
            .iter()
            .filter(|change| matches!(change.event, Event::LogTrimmed { .. }));
        assert!(trims.count() < 20, "the transactions did not share batches");
    });
}

#[test]
fn h1_a_commit_that_is_sent_again_appears_once() {
    simulate(async {
        let store = SimulatedStore::default();
        let shared = store.clone();
        let world = World::with(move || fed().store(shared.clone())).await;
        let mut reader = world.reader().await;
        let mut faults = StoreFaults::default();
        faults.unacknowledged = 0.2;
        faults.late = 0.1;
        store.set_faults(faults);
        for value in 1..=30 {
            world.set_value("a", value).await;
        }
        store.set_faults(StoreFaults::default());
        assert_eq!(
            lines(&mut reader).await,
            Vec::from_iter((1..=30).map(|value| format!("a = {value}")))
        );
    });
}

#[test]
fn h3_a_node_whose_copy_lags_returns_all_that_was_acknowledged() {
    simulate(async {
        let world = World::with(fed).await;
        let mut reader = world.reader().await;
        let home = &world.nodes[&world.home()].cluster;
        until(async || {
            home.step_down();
            home.leader()
                .is_some_and(|leader| leader != *home.node_id())
        })
        .await;
        home.environment().pace_state(|| ms(200));
        let key = world.key_apart_from(&world.key_in_shard_0());
        world.set_value(key, 1).await;
        assert_eq!(lines(&mut reader).await, [format!("{key} = 1")]);
    });
}

#[test]
fn h4_one_node_switches_the_feed_on_for_all_and_it_ends_without_that_node() {
    with_feed(rooms, async |world| {
        assert_eq!(world.client.feed_status().await, Err(FeedError::Off));
        // As a node that restarts with `--feed` would, but without moving shards.
        let node = &world.nodes[&world.home()].cluster;
        for round in 1..=2 {
            node.set_tag("funk.feed", Some("1000000")).await.unwrap();
            sleep(20).await;
            let mut reader = world.reader().await;
            let keys = ["a", "b", "c", "d", "e", "f", "g", "h"];
            join_all(keys.map(|key| world.set_value(key, round))).await;
            assert_eq!(drain(&mut reader).await.len(), keys.len());
            assert_eq!(
                drain(&mut world.client.changes(Start::Oldest)).await.len(),
                keys.len()
            );
            node.set_tag("funk.feed", None).await.unwrap();
            sleep(if round == 1 { 33_000 } else { 2_000 }).await;
            assert_eq!(
                reader.next_page().await.err(),
                (round == 1).then_some(FeedError::Off)
            );
        }
    });
}

#[test]
fn h4_a_feed_that_cannot_begin_says_why_and_stops_no_write() {
    simulate(async {
        let tap = Tap::default();
        let world = World::with(move || fed().store(tap.clone())).await;
        world.set_value("a", 1).await;
        let reason = await_reason(&world, world.home(), "feed").await;
        assert!(reason.contains("custom store"), "{reason}");
    });
}

#[test]
fn h5_a_position_survives_failures_and_restarts_but_no_restore() {
    with_feed(fed, async |mut world| {
        let mut reader = world.reader().await;
        world.set_value("a", 1).await;
        let mut backup = Vec::new();
        assert_eq!(
            world
                .client
                .backup(&mut backup, |_| {})
                .await
                .unwrap()
                .records,
            1
        );
        world.stop(world.home()).await;
        world.set_value("a", 2).await;
        world.stop_all().await;
        world.start_all().await;
        world.set_value("a", 3).await;
        assert_eq!(lines(&mut reader).await, ["a = 1", "a = 2", "a = 3"]);
        world
            .client
            .restore(
                Cursor::new(backup),
                IfNotEmpty::Replace,
                Afterwards::Serve,
                |_| {},
            )
            .await
            .unwrap();
        assert_eq!(gap(&mut reader).await, Gap::NewTimeline);
        world.set_value("a", 4).await;
        assert_eq!(
            lines(&mut world.client.changes(Start::Oldest)).await,
            ["a = 4"]
        );
    });
}

#[test]
fn h5_a_rollback_is_a_gap_even_if_no_node_has_noticed_it() {
    for is_noticed in [true, false] {
        simulate(async {
            let store = SimulatedStore::default();
            let shared = store.clone();
            let mut world = World::with(move || fed().store(shared.clone())).await;
            let mut behind = world.reader().await;
            let replica = store.backup();
            world.set_value("a", 1).await;
            let mut ahead = world.reader().await;
            if !is_noticed {
                world.stop_all().await;
            }
            store.restore(&replica);
            if !is_noticed {
                world.start_all().await;
            }
            sleep(2_500).await;
            world.set_value("a", 2).await;
            world.set_value("a", 3).await;
            if !is_noticed {
                assert_eq!(gap(&mut ahead).await, Gap::NewTimeline);
            }
            assert_eq!(gap(&mut behind).await, Gap::NewTimeline);
        });
    }
}

#[test]
fn h6_the_feed_is_trimmed_past_its_readers_and_does_not_fill_the_store() {
    with_feed(
        || rooms().feed(200_000).log_limit(100_000),
        async |world| {
            let mut reader = world.reader().await;
            world.churn(40).await;
            world.set_value("new", 1).await;
            sleep(1_500).await;
            let bytes = world.client.feed_status().await.unwrap().bytes;
            assert!((200_000..211_000).contains(&bytes), "{bytes}");
            assert_eq!(gap(&mut reader).await, Gap::Trimmed);
            assert_eq!(
                lines(&mut world.client.changes(Start::Oldest)).await[19..],
                ["big = 40", "new = 1"]
            );
            world.client.trim_feed().await.unwrap();
            assert!(
                drain(&mut world.client.changes(Start::Oldest))
                    .await
                    .is_empty()
            );
        },
    );
}

#[test]
fn h8_a_new_reader_gets_the_present_state_and_what_changes_meanwhile() {
    with_feed(fed, async |world| {
        world
            .change("a", async |mut room| {
                room.text = "x".repeat(2_000);
                (0..1_200).for_each(|item| SCORES.put(&mut room, format!("{item:04}"), &0));
            })
            .await;
        world.post("b", 0..100).await;
        world
            .change("b", async |mut room| POSTS.keep_last(&mut room, 2))
            .await;
        let recorded = lines(&mut world.client.changes(Start::Oldest).key("a")).await;
        let mut reader = world.client.changes(Start::State).key("a");
        assert!(reader.next_page().await.unwrap().is_reset);
        let mut scanned =
            Vec::from_iter(reader.next_page().await.unwrap().changes.iter().map(line));
        assert_eq!(scanned.len(), funk_state::limits::MAX_PAGE_CHANGES);
        world
            .change("a", async |mut room| SCORES.put(&mut room, "0000", &1))
            .await;
        scanned.extend(lines(&mut reader).await);
        assert_eq!(scanned.pop().unwrap(), "a scores.0000 = Some(1)");
        assert!(scanned == recorded && scanned.len() == 1_201);
        assert_eq!(
            lines(&mut world.client.changes(Start::State).key("b")).await,
            ["b posts.98 = 98", "b posts.99 = 99"]
        );
    });
}
