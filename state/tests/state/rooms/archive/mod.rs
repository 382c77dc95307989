//! The rules of the archive, with a bucket in memory.

mod clocks;
mod outages;
mod owners;
mod selections;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::{self, Cursor, ErrorKind};
use std::ops::{ControlFlow, Range};
use std::sync::{Arc, Mutex, MutexGuard};

use funk_state::Index;
use funk_state::backup::{Afterwards, IfNotEmpty};
use funk_state::internal::archive::{
    Archive, ArchiveError, Bucket, Cause, Compression, Event, Options,
};
use futures_util::future::join;
use serde_json::{Value, json};

use super::steps::{EFFECTS, HOUR, effects, outside, program, with_handlers};
use super::*;
use crate::counter::{ms, sleep};

#[derive(Default)]
struct Contents {
    objects: BTreeMap<String, Bytes>,
    events: Vec<Event>,
    creations: u64,
    /// Some creations fail before they take effect, and some after.
    is_flaky: bool,
    ignores_conditions: bool,
    /// How all requests fail.
    failure: Option<ErrorKind>,
    requests: u64,
    /// How often each object was read.
    reads: BTreeMap<String, u64>,
}

#[derive(Clone, Default)]
struct Memory(Arc<Mutex<Contents>>);

impl Bucket for Memory {
    fn create<'a>(&'a self, name: &'a str, content: Bytes) -> BoxFuture<'a, io::Result<bool>> {
        Box::pin(async move {
            sleep(30).await;
            let mut bucket = self.request()?;
            bucket.creations += 1;
            let fault = bucket.is_flaky.then_some(bucket.creations % 7);
            let is_free = bucket.ignores_conditions || !bucket.objects.contains_key(name);
            if is_free && fault != Some(0) {
                bucket.objects.insert(name.to_owned(), content);
            }
            match fault {
                Some(0 | 3) => Err(ErrorKind::TimedOut.into()),
                _ => Ok(is_free),
            }
        })
    }

    fn read<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Option<Bytes>>> {
        Box::pin(async move {
            let mut bucket = self.request()?;
            *bucket.reads.entry(name.to_owned()).or_default() += 1;
            Ok(bucket.objects.get(name).cloned())
        })
    }

    fn list(&self, names: Range<String>) -> BoxFuture<'_, io::Result<Vec<String>>> {
        Box::pin(async move {
            let bucket = self.request()?;
            Ok(bucket
                .objects
                .range(names)
                .map(|(name, _)| name.clone())
                .collect())
        })
    }

    fn delete(&self, names: Vec<String>) -> BoxFuture<'_, io::Result<()>> {
        self.lock().objects.retain(|name, _| !names.contains(name));
        Box::pin(async { Ok(()) })
    }
}

fn now_ms() -> u64 {
    Environment::current().wall_nanos() / 1_000_000
}

impl Memory {
    fn lock(&self) -> MutexGuard<'_, Contents> {
        self.0.lock().unwrap()
    }

    fn request(&self) -> io::Result<MutexGuard<'_, Contents>> {
        let mut bucket = self.lock();
        bucket.requests += 1;
        match bucket.failure {
            Some(kind) => Err(kind.into()),
            None => Ok(bucket),
        }
    }

    fn archive(&self) -> Archive {
        Archive::new(self.clone())
    }

    fn spawn(&self, world: &World, options: Options) -> JoinHandle<Result<(), ArchiveError>> {
        let (bucket, client) = (self.clone(), world.client.clone());
        Environment::current().spawn(async move {
            let (report, stop) = (|event| bucket.lock().events.push(event), sleep(1 << 30));
            bucket.archive().run(&client, &options, report, stop).await
        })
    }

    async fn start(&self, world: &World) -> JoinHandle<Result<(), ArchiveError>> {
        let archiver = self.spawn(world, Options::default());
        self.catch_up().await;
        archiver
    }

    async fn catch_up(&self) {
        let (archive, called_ms) = (self.archive(), now_ms());
        until(async || (archive.find(None).await).is_ok_and(|end| end.time_ms() > called_ms)).await;
    }

    async fn lines(&self, key: &str, time_ms: u64) -> Result<Vec<Value>, ArchiveError> {
        let archive = self.archive();
        let moment = archive.find(Some(time_ms)).await?;
        let lines = archive.entity(&moment, "room", key.as_bytes(), |_| {});
        Ok(lines.await?.iter().map(|line| json!(line)).collect())
    }

    async fn value(&self, key: &str, time_ms: u64) -> Result<u64, ArchiveError> {
        let lines = self.lines(key, time_ms).await?;
        Ok(lines[0]["state"]["value"].as_u64().unwrap_or(0))
    }

    async fn history(&self, since_ms: u64) -> Vec<Value> {
        let (archive, mut versions) = (self.archive(), Vec::new());
        let visit = |version| {
            versions.push(json!(version));
            ControlFlow::Continue(())
        };
        let read = archive.history("room", b"a", since_ms..=u64::MAX, |_| {}, visit);
        read.await.unwrap();
        versions
    }

    async fn backup(&self, time_ms: u64) -> Vec<u8> {
        let (archive, mut file, temporary) = (self.archive(), Vec::new(), Cursor::new(Vec::new()));
        let moment = archive.find(Some(time_ms)).await.unwrap();
        let written = archive.write_backup(&moment, &mut file, Compression::None, temporary, drop);
        written.await.unwrap();
        file
    }

    async fn assert_whole(&self) {
        let report = self.archive().verify(drop).await.unwrap();
        assert!(report.damaged.is_empty(), "{report:?}");
        assert_eq!(report.windows.len(), 1);
    }
}

impl World {
    /// Also gives the test the nodes' time of day.
    async fn with_feed() -> Self {
        Environment::current().set_wall(1_000_000 * 1_000_000_000);
        Self::with(|| rooms().feed(16 << 20)).await
    }

    /// Returns a time at which the key has its new value.
    async fn increment(&self, key: &'static str) -> u64 {
        self.change(key, async |mut room| room.value += 1).await;
        sleep(4).await;
        now_ms() - 2
    }
}

#[test]
fn a1_two_archivers_lose_nothing_through_crashes_and_lost_responses() {
    simulate(async {
        let (mut world, bucket) = (World::with_feed().await, Memory::default());
        let mut archivers = [bucket.start(&world).await, bucket.start(&world).await];
        let mut times = Vec::new();
        for step in 0..60 {
            bucket.lock().is_flaky = step % 20 < 14;
            match step {
                15 | 35 => {
                    archivers[step / 20].abort();
                    archivers[step / 20] = bucket.spawn(&world, Options::default());
                }
                22 => world.stop(1).await,
                28 => world.start(1).await,
                _ => {}
            }
            times.push(world.increment("a").await);
            sleep(400).await;
        }
        bucket.catch_up().await;
        bucket.assert_whole().await;
        for (value, time_ms) in (1..).zip(times) {
            assert_eq!(bucket.value("a", time_ms).await.unwrap(), value);
        }
        assert_eq!(bucket.history(0).await.len(), 60);
        assert!(bucket.lock().events.contains(&Event::StandingBy));
    });
}

#[test]
fn a1_the_archive_stays_within_five_seconds_through_a_takeover() {
    simulate(async {
        let (world, bucket) = (World::with_feed().await, Memory::default());
        let _first = bucket.start(&world).await;
        let second = bucket.start(&world).await;
        until(async || bucket.lock().events.contains(&Event::StandingBy)).await;
        second.abort();
        for _ in 0..80 {
            sleep(100).await;
            assert!(now_ms() - bucket.archive().find(None).await.unwrap().time_ms() < 5_000);
        }
        assert_eq!(bucket.lock().events.last(), Some(&Event::Writing));

        let careless = Memory::default();
        careless.lock().ignores_conditions = true;
        let error = careless.spawn(&world, Options::default()).await.unwrap();
        assert!(error.unwrap_err().to_string().contains("If-None-Match"));
    });
}

#[test]
fn a2_a_time_keeps_its_state_when_the_clocks_are_set_back() {
    simulate(async {
        let (world, bucket) = (World::with_feed().await, Memory::default());
        bucket.start(&world).await;
        let before_ms = world.increment("a").await;
        sleep(6_000).await;
        let idle_ms = bucket.archive().find(None).await.unwrap().time_ms() - 1;
        for node in world.nodes.values() {
            node.cluster.environment().set_wall(999_995 * 1_000_000_000);
        }
        world.increment("a").await;
        for _ in 0..8 {
            sleep(500).await;
            assert_eq!(bucket.value("a", idle_ms).await.unwrap(), 1);
        }
        assert_eq!(bucket.value("a", before_ms).await.unwrap(), 1);
        assert_eq!(bucket.history(0).await[1]["state"]["value"], 2);
    });
}

#[test]
fn a3_a_base_that_is_read_during_writes_is_exact_from_its_time_on() {
    const KEYS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];
    simulate(async {
        let (world, bucket) = (World::with_feed().await, Memory::default());
        // Several parts, between which time passes.
        for (key, file) in KEYS.iter().flat_map(|key| [0, 1, 2].map(|n| (key, n))) {
            world
                .change(key, move |mut room| async move {
                    FILES.put(&mut room, [file], &vec![0; 500_000].into());
                })
                .await;
        }
        let is_done = Cell::new(false);
        let write = async {
            let mut times = Vec::new();
            for key in KEYS.iter().cycle().take_while(|_| !is_done.get()) {
                times.push((key, world.increment(key).await - 2));
            }
            times
        };
        let archive = async {
            bucket.start(&world).await;
            is_done.set(true);
        };
        let (times, ()) = join(write, archive).await;
        let first_ms = bucket.archive().windows().await.unwrap()[0].from_ms;
        let file = bucket.backup(first_ms).await;
        world.restore(&file, IfNotEmpty::Replace).await.unwrap();
        for key in &KEYS {
            let count = |end| times.iter().filter(|w| w.0 == key && w.1 < end).count() as u64;
            let value = world.peek(key).await.0;
            assert!((count(first_ms)..=count(first_ms + 2)).contains(&value));
            world
                .change(key, async |room| {
                    assert!(FILES.get(&room, [2]).await.unwrap().is_some());
                })
                .await;
        }
    });
}

#[test]
fn a4_times_in_a_gap_are_rejected_and_a_restore_can_be_undone() {
    simulate(async {
        let (world, bucket) = (World::with_feed().await, Memory::default());
        let archiver = bucket.start(&world).await;
        let [one, two] = [world.increment("a").await, world.increment("a").await];
        bucket.catch_up().await;
        archiver.abort();
        let lost = world.increment("a").await;
        let file = bucket.backup(one).await;
        world.restore(&file, IfNotEmpty::Replace).await.unwrap();
        bucket.start(&world).await;
        for (time_ms, place) in [(1, "before"), (lost, "in a gap"), (2 * lost, "after")] {
            let error = bucket.value("a", time_ms).await.unwrap_err();
            assert!(error.to_string().contains(place), "{error}");
        }
        let file = bucket.backup(two).await;
        world.restore(&file, IfNotEmpty::Replace).await.unwrap();
        bucket.catch_up().await;
        let history = bucket.history(0).await.into_iter();
        assert_eq!(
            Value::from_iter(history.map(|v| json!([v["cause"], v["state"]["value"]]))),
            json!([["commit", 1], ["commit", 2], ["gap", 1], ["gap", 2]])
        );

        // Without its base, the latest time must not fall back to an abandoned state.
        let bases = bucket.list("bases/".into().."bases/~".into()).await;
        bucket.lock().objects.remove(bases.unwrap().last().unwrap());
        let error = bucket.archive().find(None).await.unwrap_err();
        assert!(error.to_string().contains("without a base"), "{error}");
        bucket.catch_up().await;
        assert!(format!("{:?}", bucket.lock().events).contains("were deleted"));
    });
}

#[test]
fn a4_an_archiver_that_the_feed_has_left_behind_reports_a_gap() {
    simulate(async {
        Environment::current().set_wall(1_000_000 * 1_000_000_000);
        let world = World::with(|| rooms().feed(1 << 20)).await;
        let bucket = Memory::default();
        bucket.start(&world).await.abort();
        let lost = world.increment("a").await;
        for byte in 0..8 {
            world
                .change("b", move |mut room| async move {
                    FILES.put(&mut room, "file", &vec![byte; 500_000].into());
                })
                .await;
        }
        sleep(5_000).await;
        bucket.start(&world).await;
        assert!(format!("{:?}", bucket.lock().events).contains("raise --feed"));
        assert!(bucket.value("a", lost).await.is_err());
        assert_eq!(bucket.history(0).await[0]["state"]["value"], 1);
    });
}

#[test]
fn a4_each_damaged_object_is_named_and_gives_no_wrong_state() {
    simulate(async {
        let (world, bucket) = (World::with_feed().await, Memory::default());
        let (mut options, mut times) = (Options::default(), vec![world.increment("a").await]);
        options.base_interval = Some(ms(4_000));
        let archiver = bucket.spawn(&world, options);
        for _ in 0..6 {
            times.push(world.increment("a").await);
            bucket.catch_up().await;
        }
        archiver.abort();
        let whole = bucket.lock().objects.clone();
        let last = whole.keys().next_back().unwrap();
        let is_needed =
            |name: &&String| *name != "segments/000000000001" && !name.starts_with("clusters/");
        let needed = whole.keys().filter(is_needed);
        for (name, is_lost) in needed.flat_map(|name| [(name, true), (name, false)]) {
            let mut objects = whole.clone();
            match is_lost {
                true => objects.remove(name),
                false => objects.insert(name.clone(), whole[name].slice(1..)),
            };
            bucket.lock().objects = objects;
            let report = bucket.archive().verify(drop).await.unwrap();
            if is_lost && name.starts_with("bases/") {
                assert_eq!(report.incomplete[0][5..18], name[5..18]);
            } else if !(is_lost && name == last) {
                assert_eq!(report.damaged.len(), 1, "{name}");
                assert_eq!(report.damaged[0].object, *name);
            }
            for (value, time_ms) in (1..).zip(&times) {
                let mut windows = report.windows.iter();
                let is_promised = windows.any(|w| (w.from_ms..=w.until_ms).contains(time_ms));
                let found = bucket.value("a", *time_ms).await.ok();
                assert_eq!(found, is_promised.then_some(value), "{name}");
            }
        }
        // The last segment is corrupt now.
        assert!(bucket.archive().find(None).await.is_err());
        bucket.start(&world).await;
    });
}

#[test]
fn a5_pruning_bounds_the_archive_and_keeps_each_time_of_the_retention() {
    simulate(async {
        let (world, bucket) = (World::with_feed().await, Memory::default());
        let (mut options, mut times) = (Options::default(), Vec::new());
        options.keep = Some(ms(8_000));
        bucket.spawn(&world, options);
        bucket.catch_up().await;
        for _ in 0..18 {
            times.push(world.increment("a").await);
            bucket.catch_up().await;
            for (value, time_ms) in (1..).zip(&times).filter(|(_, t)| **t + 8_000 >= now_ms()) {
                assert_eq!(bucket.value("a", *time_ms).await.unwrap(), value);
            }
            assert!(bucket.lock().objects.len() < 23);
        }
        assert!(bucket.value("a", times[0]).await.is_err());
        bucket.assert_whole().await;
    });
}

#[test]
fn a7_a_suspended_copy_with_other_shards_delivers_nothing_until_it_resumes() {
    simulate(async {
        let (world, bucket) = (World::with_feed().await, Memory::default());
        world.increment("deleted").await;
        bucket.start(&world).await;
        world
            .change("deleted", async |mut room| room.delete())
            .await;
        world
            .change("a", async |mut room| {
                room.send_after(ms(500), "b", Post(7));
            })
            .await;
        let add = script(async |mut room| room.value += 1);
        let once = |world: &World| world.client.ask("c", add).idempotency_key("once");
        once(&world).await.unwrap();
        let time_ms = world.increment("a").await;
        bucket.catch_up().await;

        let (mut copy, store) = (world.beside(), SimulatedStore::default());
        copy.entities = Box::new(move |_| Some(rooms().store(store.clone())));
        copy.describe = Box::new(|_, builder| builder.shards(11));
        copy.start_all().await;
        let file = Cursor::new(bucket.backup(time_ms).await);
        let restored = copy
            .client
            .restore(file, IfNotEmpty::Fail, Afterwards::Suspend, drop);
        assert_eq!(restored.await.unwrap().entities, 2);
        sleep(5_000).await;
        assert_eq!(copy.peek("a").await.0, 1);
        assert!(copy.peek("b").await.1.is_empty());
        copy.client.resume().await.unwrap();
        assert_eq!(copy.await_posts("b", 1).await, [7]);
        once(&copy).await.unwrap();
        assert_eq!(copy.peek("c").await.0, 1);
    });
}

const VALUE: Index = Index::new("room", "value");

fn with_timers_and_an_index() -> EntitiesBuilder {
    let kind = with_handlers(kind()).index(VALUE, |room| [room.value as i64]);
    Entities::builder()
        .kind(kind.on_timer(async |_: Entity<Room>, name: String| outside(name, ()).await))
}

#[test]
fn a7_timers_jobs_and_indexes_continue_from_the_restored_time() {
    simulate(async {
        Environment::current().set_wall(1_000_000 * 1_000_000_000);
        program(async |job| {
            job.step("reserve", async |_| outside("reserve", ()).await)
                .await?;
            job.sleep("pause", ms(10_000)).await?;
            job.step("ship", async |_| outside("ship", ()).await)
                .await?;
            outside(job.wait_for::<u64>("tip", HOUR).await?.unwrap(), ()).await
        });
        let world = World::with(|| with_timers_and_an_index().feed(16 << 20)).await;
        let set_timer = |key: &'static str, delay_ms: u64| {
            world.change(key, move |mut room| async move {
                room.value = 1;
                room.set_timer(key, ms(delay_ms));
            })
        };
        set_timer("in-base", 10_000).await;
        set_timer("deleted", 10_000).await;
        set_timer("fired", 3_000).await;
        let bucket = Memory::default();
        let archiver = bucket.start(&world).await;
        set_timer("in-segment", 10_000).await;
        world
            .change("deleted", async |mut room| room.delete())
            .await;
        world.order().await;
        world.await_wait("pause").await;
        effects(2).await;
        let time_ms = world.increment("fired").await;
        world.increment("in-base").await;
        set_timer("later", 100).await;
        assert!(world.signal("tip", 1).await);
        effects(7).await;
        bucket.catch_up().await;
        archiver.abort();

        for (is_suspended, is_log, shards) in [
            (false, false, World::SHARDS),
            (true, true, 11),
            (true, false, 4),
        ] {
            EFFECTS.take();
            let (mut copy, store) = (world.beside(), SimulatedStore::default());
            copy.entities = Box::new(move |_| match is_log {
                true => Some(with_timers_and_an_index()),
                false => Some(with_timers_and_an_index().store(store.clone())),
            });
            copy.describe = Box::new(move |_, builder| builder.shards(shards));
            copy.start_all().await;
            let file = bucket.backup(time_ms).await;
            let check_index = async || {
                let page = copy
                    .client
                    .find(VALUE)
                    .equal(1)
                    .wait(TIMEOUT)
                    .await
                    .unwrap();
                assert_eq!(
                    Vec::from_iter(page.keys().map(|key| str::from_utf8(key).unwrap())),
                    ["in-base", "in-segment"]
                );
            };
            if is_suspended {
                let restored = copy.client.restore(
                    Cursor::new(file),
                    IfNotEmpty::Fail,
                    Afterwards::Suspend,
                    drop,
                );
                restored.await.unwrap();
                sleep(3_000).await;
                assert!(effects(0).await.is_empty());
                check_index().await;
                copy.client.resume().await.unwrap();
            } else {
                copy.restore(&file, IfNotEmpty::Fail).await.unwrap();
            }
            check_index().await;
            copy.await_wait("tip").await;
            assert!(copy.signal("tip", 2).await);
            copy.await_no_job().await;
            sleep(2_000).await;
            let mut seen = effects(4).await;
            seen.sort_unstable();
            assert_eq!(seen, ["2", "in-base", "in-segment", "ship"]);
            copy.stop_all().await;
        }
    });
}

#[test]
fn an_entity_has_a_history_of_its_rows_and_is_put_back_with_them() {
    simulate(async {
        let (world, bucket) = (World::with_feed().await, Memory::default());
        world.post("a", 0..4).await;
        bucket.start(&world).await;
        world
            .change("a", async |mut room| {
                // Splits the record.
                room.text = "x".repeat(2_000);
                POSTS.keep_last(&mut room, 2);
                SCORES.put(&mut room, "ann", &1);
                SCORES.put(&mut room, "bob", &2);
            })
            .await;
        let good_ms = world.increment("a").await;
        world
            .change("a", async |mut room| {
                SCORES.delete(&mut room, "ann");
                SCORES.put(&mut room, "eve", &3);
            })
            .await;
        world
            .change("a", async |mut room| {
                room.send_after(ms(10_000), "a", Post(9));
            })
            .await;
        world.change("a", async |mut room| room.delete()).await;
        bucket.catch_up().await;

        let [start, changed, deleted] = &bucket.history(good_ms).await[..] else {
            panic!("{:#?}", bucket.history(good_ms).await);
        };
        assert_eq!(start["cause"], json!(Cause::Start));
        assert_eq!(changed["state"], start["state"]);
        let rows = json!([{"key": "ann"}, {"key": "eve", "version": 1, "state": 3}]);
        assert_eq!(changed["changed"], json!([{"map": "scores", "rows": rows}]));
        assert_eq!(deleted["deleted"], true);

        let lines = bucket.lines("a", good_ms).await.unwrap();
        let lines = Vec::from_iter(lines.iter().map(Value::to_string));
        world.import(&lines).await;
        world
            .change("a", async |room| {
                assert_eq!((room.value, room.text.len()), (1, 2_000));
                assert_eq!(SCORES.get(&room, "ann").await.unwrap(), Some(1));
                assert_eq!(SCORES.len(&room).await.unwrap(), 2);
            })
            .await;
        assert_eq!(world.await_posts("a", 3).await, [2, 3, 9]);
    });
}
