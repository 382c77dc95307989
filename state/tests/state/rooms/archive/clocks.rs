//! Rules A5 and A8, with clocks that step.

use funk_state::internal::feed::head;

use super::*;
use crate::conditions::reason;

const HOUR_MS: u64 = 3_600_000;

fn set_clock(environment: &Environment, time_ms: u64) {
    let elapsed = {
        environment.set_wall(0);
        environment.wall_nanos()
    };
    environment.set_wall(time_ms * 1_000_000 - elapsed);
}

impl World {
    async fn time_ms(&self) -> u64 {
        head(&self.client).await.unwrap().time_ms
    }

    /// Returns when the nodes agree on the new time, and an archiver has had time for a base.
    async fn set_clocks(&self, time_ms: u64) {
        for node in self.nodes.values() {
            set_clock(node.cluster.environment(), time_ms);
        }
        let has_agreed = || (1..=3).all(|n| reason(self, n, "clock").is_none());
        sleep(2_000).await;
        until(async || has_agreed() && self.time_ms().await.abs_diff(time_ms) < HOUR_MS).await;
        sleep(5_000).await;
    }
}

#[test]
fn a8_clocks_that_were_ahead_leave_gaps_and_no_stale_time() {
    simulate(async {
        let (world, bucket) = (World::with_feed().await, Memory::default());
        bucket.start(&world).await;
        let before_ms = world.increment("a").await;
        bucket.catch_up().await;
        world.set_clocks(now_ms() + 2 * HOUR_MS).await;
        let during_ms = world.increment("a").await;
        world.set_clocks(now_ms()).await;
        let after_ms = world.increment("a").await;
        world.increment("a").await;
        sleep(3_000).await;

        assert_eq!(bucket.value("a", before_ms).await.unwrap(), 1);
        assert!(bucket.value("a", during_ms).await.is_err());
        assert_eq!(bucket.value("a", after_ms).await.unwrap(), 3);
        let archive = bucket.archive();
        let latest_ms = archive.find(None).await.unwrap().time_ms();
        assert_eq!(bucket.value("a", latest_ms).await.unwrap(), 4);
        let windows = archive.windows().await.unwrap();
        assert_eq!(windows.len(), 3);
        assert_eq!(archive.verify(drop).await.unwrap().windows, windows);
        let condition = (1..=3).find_map(|n| reason(&world, n, "archive-gap"));
        assert!(condition.unwrap().contains("gone back"));
    });
}

#[test]
fn a8_a_time_that_the_clock_has_shown_twice_needs_its_window() {
    simulate(async {
        let (world, bucket) = (World::with_feed().await, Memory::default());
        let (archive, start_ms) = (bucket.archive(), now_ms() + 2 * HOUR_MS);
        let time_ms = start_ms + 40_000;
        let choices = async || match archive.find(Some(time_ms)).await {
            Err(ArchiveError::AmbiguousTime { choices, .. }) => choices,
            found => panic!("{found:?}"),
        };
        bucket.start(&world).await;
        for round in 1..=2 {
            world.set_clocks(start_ms).await;
            world.increment("a").await;
            sleep(time_ms + 3_000 - world.time_ms().await).await;
            world.set_clocks(now_ms()).await;
            // In the first round, the time's other meaning is yet to come.
            assert_eq!(choices().await.len(), round);
        }
        for (value, window) in (1..).zip(choices().await) {
            let moment = archive.find_in(window.number, Some(time_ms)).await.unwrap();
            let lines = archive.entity(&moment, "room", b"a", drop).await.unwrap();
            assert_eq!(json!(lines[0])["state"]["value"], value);
        }
        assert!(archive.find_in(1, Some(time_ms)).await.is_err());
    });
}

#[test]
fn a5_wrong_clocks_make_no_base_look_old() {
    simulate(async {
        let (world, bucket) = (World::with_feed().await, Memory::default());
        let (archive, mut options) = (bucket.archive(), Options::default());
        (options.keep, options.base_interval) = (Some(ms(HOUR_MS)), Some(ms(4_000)));
        let archiver = bucket.spawn(&world, options.clone());
        sleep(10_000).await;
        let first_ms = archive.windows().await.unwrap()[0].from_ms;

        set_clock(&Environment::current(), now_ms() + 2 * HOUR_MS);
        world.set_clocks(now_ms()).await;
        archive.find(Some(first_ms)).await.unwrap();

        set_clock(&Environment::current(), now_ms() - 2 * HOUR_MS);
        world.set_clocks(now_ms() - 2 * HOUR_MS).await;
        world.set_clocks(now_ms()).await;
        // The next archiver knows nothing of these steps.
        archiver.abort();
        let archiver = bucket.spawn(&world, options.clone());
        sleep(5_000).await;
        archive.find_in(1, Some(first_ms)).await.unwrap();

        // No archiver sees this step.
        archiver.abort();
        set_clock(&Environment::current(), now_ms() + 24 * HOUR_MS);
        world.set_clocks(now_ms()).await;
        bucket.spawn(&world, options);
        sleep(10_000).await;
        archive.find_in(1, Some(first_ms)).await.unwrap();
    });
}
