//! How operators learn of messages and jobs that wait or fail.

use std::time::Duration;

use super::*;
use crate::conditions::{await_reason, reason};
use crate::counter::sleep;

#[test]
fn a_blocked_inbox_is_a_warning_that_outlives_its_owner() {
    on_both_stores(async |mut world| {
        world
            .change("b", async |mut room| room.is_closed = true)
            .await;
        world.send("a", "b", 0, 3).await.unwrap().unwrap();
        let warning = await_reason(&world, world.owner("b"), "messages-failing").await;
        for part in ["funk state messages", "of the kind room has failed"] {
            assert!(warning.contains(part), "{warning}");
        }
        assert!(!warning.contains('"') && !warning.contains("closed"));
        world.stop(world.owner("b")).await;
        world.peek("b").await;
        let owner = world.owner("b");
        await_reason(&world, owner, "messages-failing").await;
        world.client.discard_messages("room", "b").await.unwrap();
        until(async || reason(&world, owner, "messages-failing").is_none()).await;
    });
}

#[test]
fn messages_behind_a_slow_handler_are_late_and_a_blocked_inbox_is_not() {
    simulate(async {
        let world = World::with(rooms).await;
        let blocked = world.key_apart_from("a");
        world
            .change(blocked, async |mut room| room.is_closed = true)
            .await;
        let slow = script(async |_room| sleep(4_000).await);
        world
            .change("a", move |mut room| async move {
                room.send(blocked, Post(0));
                (0..20).for_each(|_| room.send("a", slow));
            })
            .await;
        let late = |key| reason(&world, world.owner(key), "messages-late");
        sleep(55_000).await;
        assert_eq!(late("a"), None);
        await_reason(&world, world.owner("a"), "messages-late").await;
        until(async || late("a").is_none()).await;
        assert_eq!(late(blocked), None);
    });
}

#[test]
fn e40_late_work_is_reported_behind_a_burst_of_other_work() {
    simulate(async {
        let world = World::with(rooms).await;
        let due = Duration::from_secs(5);
        for _ in 0..21 {
            let send = move |mut room: Entity<Room>| async move {
                (0..500).for_each(|n| room.send_after(due, "a", Post(n)));
            };
            world.change("a", send).await;
        }
        let set = move |mut room: Entity<Room>| async move { room.set_timer("t", 2 * due) };
        world.change("a", set).await;
        world.client.suspend().await.unwrap();
        let warning = await_reason(&world, world.owner("a"), "timers-late").await;
        assert!(warning.contains("1 wait"), "{warning}");
    });
}

#[test]
fn a_failing_job_is_a_warning_and_is_listed_with_its_error() {
    simulate(async {
        let world = World::with(rooms).await;
        let jobs = async || world.client.jobs(shard_of("a")).await.unwrap();
        world
            .change("a", async |mut room| {
                room.is_closed = true;
                room.start_job("2000");
            })
            .await;
        let owner = world.owner("a");
        let warning = await_reason(&world, owner, "jobs-failing").await;
        for part in ["funk state jobs", "of the kind room has failed"] {
            assert!(warning.contains(part), "{warning}");
        }
        assert!(!warning.contains('"') && !warning.contains("panicked"));
        let job = jobs().await.remove(0);
        assert_eq!(
            (job.entity.key.as_deref(), &*job.job, job.running),
            (Some("a"), "2000", false)
        );
        assert_eq!(job.last_error.as_deref(), Some("the job panicked"));
        world
            .change("a", async |mut room| room.is_closed = false)
            .await;
        until(async || jobs().await[0].running).await;
        until(async || reason(&world, owner, "jobs-failing").is_none()).await;
        assert!(jobs().await.is_empty());
    });
}
