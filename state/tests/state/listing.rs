//! What operators list and read, also while owners and leaders change.

use std::sync::atomic::Ordering::Relaxed;

use funk::ShardId;
use funk_state::store::StoreFaults;
use funk_state::{Entities, EntityClient, Error, ErrorKind, Kind};
use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt, stream};

use crate::conditions::{await_reason, reason};
use crate::counter::{Step, sleep};
use crate::world::{Tap, World, counters, simulate, until};

async fn keys(client: &EntityClient, kind: Option<&str>) -> Result<Vec<String>, Error> {
    let lines =
        stream::iter(0..World::SHARDS).flat_map(|shard| client.list_keys(ShardId(shard), kind));
    let lines = lines.inspect_ok(|line| assert!(line.is_empty()));
    let mut keys: Vec<_> = lines.map_ok(|line| line.key.unwrap()).try_collect().await?;
    keys.sort();
    Ok(keys)
}

async fn import(world: &World, line: &str) {
    world
        .client
        .import(&serde_json::from_str(line).unwrap())
        .await
        .unwrap();
}

#[test]
fn keys_are_listed_across_pages_without_deleted_ones_or_other_kinds() {
    for lacks_rows in [false, true] {
        simulate(async {
            let mut tap = Tap::default();
            tap.lacks_rows = lacks_rows;
            let store = tap.clone();
            let world = World::with(move || {
                counters()
                    .kind(Kind::<u64>::new("note"))
                    .store(store.clone())
            })
            .await;
            let all = (1_000..).map(|n: u32| n.to_string());
            let all = Vec::from_iter(
                all.filter(|key| funk::key::shard_of(key.as_bytes(), World::SHARDS).0 == 1)
                    .take(100),
            );
            join_all(all.iter().map(|key| world.run(key, &[Step::Pad(3_000)]))).await;
            world.run(&all[0], &[Step::Delete]).await;
            import(&world, r#"{"kind":"note","key":"","version":1,"state":1}"#).await;
            assert_eq!(
                keys(&world.client, Some("counter")).await.unwrap(),
                all[1..]
            );
            assert_eq!(keys(&world.client, None).await.unwrap().len(), 100);
            tap.rows_read.store(0, Relaxed);
            assert_eq!(keys(&world.client, Some("note")).await.unwrap(), [""]);
            assert!(tap.rows_read.load(Relaxed) <= 1);
        });
    }
}

#[test]
fn a_kind_is_known_if_any_owner_has_it() {
    simulate(async {
        let mut world = World::new(|n| {
            Some(Entities::builder().kind(Kind::<u64>::new(["a", "b", "c"][n as usize - 1])))
        });
        world.start_all().await;
        for kind in ["a", "b", "c"] {
            world.client.check_kind(kind, World::SHARDS).await.unwrap();
        }
        let error = world
            .client
            .check_kind("d", World::SHARDS)
            .await
            .unwrap_err();
        assert!(error.to_string().ends_with(r#"["a", "b", "c"]"#), "{error}");
    });
}

#[test]
fn reads_continue_through_the_loss_of_each_node() {
    simulate(async {
        let mut world = World::with(counters).await;
        world.run("k", &[Step::Add]).await;
        let client = world.client.clone();
        let read = async |shard| loop {
            assert_eq!(keys(&client, None).await.unwrap(), ["k"]);
            client.waiting_messages(ShardId(shard)).await.unwrap();
            client.get("counter", "k").await.unwrap().unwrap();
            sleep(100).await;
        };
        let faults = async {
            for n in 1..=3 {
                world.stop(n).await;
                sleep(2_000).await;
                world.start(n).await;
                world.settle().await;
            }
        };
        tokio::select! {
        biased;
        _ = join_all((0..World::SHARDS).map(read)) => {}
        () = faults => {}
        }
    });
}

#[test]
fn a_read_outlasts_a_short_outage_and_is_never_ambiguous() {
    simulate(async {
        let (mut world, tap) = World::tapped().await;
        let client = world.client.clone();
        tap.store.set_faults(StoreFaults::down());
        assert_eq!(
            keys(&client, None).await.unwrap_err().kind(),
            ErrorKind::Unavailable
        );
        let repair = async {
            sleep(1_000).await;
            tap.store.set_faults(StoreFaults::default());
        };
        tokio::join!(keys(&client, None), repair).0.unwrap();

        world.settle().await;
        tap.holds_loads.store(true, Relaxed);
        let crash = async {
            sleep(100).await;
            world.stop_all().await;
        };
        let (read, ()) = tokio::join!(client.get("counter", "k"), crash);
        assert_eq!(read.unwrap_err().kind(), ErrorKind::Unavailable);
    });
}

#[test]
fn the_next_owner_reports_a_failing_timer_before_its_next_attempt() {
    simulate(async {
        let fail = async |_: funk_state::Entity<u64>, _: String| {
            Err::<(), funk_state::BoxError>("broken".into())
        };
        let mut world =
            World::with(move || Entities::builder().kind(Kind::new("note").on_timer(fail))).await;
        import(&world, r#"{"kind":"note","key":"k","timers":{"t":1}}"#).await;
        let first = world.owner("k");
        let is_in_long_backoff = |reason: String| reason.contains("failed 9 times");
        until(async || reason(&world, first, "timers-failing").is_some_and(is_in_long_backoff))
            .await;
        world.stop(first).await;
        world.client.get("note", "k").await.unwrap();
        let reason = await_reason(&world, world.owner("k"), "timers-failing").await;
        assert!(reason.contains("failed 9 times"), "{reason}");
    });
}
