//! Durable messages.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use funk_state::ErrorKind;
use funk_state::internal::FailingMessage;

use super::*;
use crate::counter::sleep;
use crate::world::Mishap;

impl World {
    pub(super) fn send(
        &self,
        from: &'static str,
        to: &'static str,
        start: u64,
        end: u64,
    ) -> JoinHandle<Result<(), Error>> {
        self.begin(from, move |mut room| async move {
            (start..end).for_each(|number| room.send(to, Post(number)))
        })
    }

    /// Waits until the inbox has so many messages, and the first has failed.
    pub(super) async fn blocked(&self, key: &str, waiting: u64) -> FailingMessage {
        for _ in 0..500 {
            let mut failing = self
                .client
                .failing_messages(shard_of(key))
                .await
                .unwrap()
                .into_iter();
            if let Some(found) = failing
                .find(|found| found.entity.key.as_deref() == Some(key) && found.waiting == waiting)
            {
                return found;
            }
            sleep(20).await;
        }
        panic!("the inbox of {key} is not blocked");
    }
}

#[test]
fn e17_messages_take_effect_once_and_in_order_through_crashes() {
    on_both_stores(async |mut world| {
        let to = world.key_apart_from("a");
        for (round, victim) in (0..).zip([to, "a"]) {
            world
                .send("a", to, 300 * round, 300 * (round + 1))
                .await
                .unwrap()
                .unwrap();
            let owner = world.owner(victim);
            world.stop(owner).await;
            world.start(owner).await;
            world.settle().await;
        }
        world.send("a", to, 600, 610).await.unwrap().unwrap();
        world.stop_all().await;
        world.start_all().await;
        assert_eq!(world.await_posts(to, 610).await, Vec::from_iter(0..610));
    });
}

#[test]
fn e17_the_messages_of_a_rejected_commit_are_not_delivered() {
    simulate(async {
        let (world, tap) = tapped().await;
        world.peek("a").await;
        for (number, mishap) in (0..).zip([Mishap::Unacknowledged, Mishap::Delayed]) {
            tap.plan(mishap);
            world
                .send("a", "b", number, number + 1)
                .await
                .unwrap()
                .unwrap();
            world.await_posts("b", number as usize + 1).await;
            sleep(100).await;
        }
        assert!(!tap.deliver().await);
        world.send("a", "b", 2, 3).await.unwrap().unwrap();
        assert_eq!(world.await_posts("b", 3).await, [0, 1, 2]);
    });
}

#[test]
fn e17_a_new_owners_messages_follow_those_that_still_wait() {
    simulate(async {
        let (mut world, tap) = tapped().await;
        tap.hides_rows.store(true, Relaxed);
        world.send("a", "b", 0, 3).await.unwrap().unwrap();
        world.stop(world.owner("a")).await;
        world.send("a", "b", 3, 4).await.unwrap().unwrap();
        tap.hides_rows.store(false, Relaxed);
        assert_eq!(world.await_posts("b", 1).await[0], 0);
        assert_eq!(world.await_posts("b", 4).await, [0, 1, 2, 3]);
    });
}

#[test]
fn e17_a_delayed_message_holds_up_no_other_and_outlives_its_sender() {
    simulate(async {
        let (world, tap) = tapped().await;
        let to = world.key_apart_from("a");
        world
            .change("a", move |mut room| async move {
                room.send_after(Duration::from_secs(2), to, Post(1));
                room.send(to, Post(0));
                room.delete();
            })
            .await;
        sleep(100).await;
        assert_eq!(world.peek(to).await.1, [0], "the receiver is woken");
        sleep(1_800).await;
        assert_eq!(world.peek(to).await.1, [0]);
        sleep(200).await;
        assert_eq!(world.peek(to).await.1, [0, 1]);
        let keys = funk_state::store::Store::list(&tap, shard_of(to), b"", 9).await;
        assert_eq!(
            keys.unwrap().len(),
            3,
            "only the record and its two entries remain"
        );
    });
}

#[test]
fn e17_a_failing_message_blocks_only_its_inbox_until_it_is_discarded() {
    on_both_stores(async |world| {
        world
            .change("b", async |mut room| room.is_closed = true)
            .await;
        world.send("a", "b", 0, 3).await.unwrap().unwrap();
        world.send("a", "c", 0, 1).await.unwrap().unwrap();
        assert_eq!(world.await_posts("c", 1).await, [0]);
        let failing = world.blocked("b", 3).await;
        assert_eq!(
            failing.last_error,
            r#"its handler returned {"Err":"closed"}"#
        );
        assert_eq!(failing.message.message.as_deref(), Some("Post"));
        for was_first in [true, false] {
            assert_eq!(
                world
                    .client
                    .discard_message("room", "b", failing.position)
                    .await,
                Ok(was_first)
            );
        }
        until(async || world.blocked("b", 2).await.failures == 5).await;
        world
            .change("b", async |mut room| room.is_closed = false)
            .await;
        assert_eq!(world.client.retry_message("room", "b").await, Ok(true));
        sleep(300).await;
        assert_eq!(world.peek("b").await.1, [1, 2]);
    });
}

#[test]
fn e17_full_inboxes_reject_requests_but_not_each_other() {
    simulate(async {
        let world = World::with(|| rooms().inbox_limit(4)).await;
        for (key, other) in [("a", "b"), ("b", "a")] {
            let forward = script(move |mut room| async move {
                assert!(!room.is_closed, "as the test asked");
                room.send(other, Post(1));
            });
            world
                .change(key, move |mut room| async move {
                    room.is_closed = true;
                    (0..6).for_each(|_| room.send(key, forward));
                })
                .await;
        }
        assert_eq!(
            world
                .send("c", "a", 0, 1)
                .await
                .unwrap()
                .unwrap_err()
                .kind(),
            ErrorKind::Overloaded
        );
        for key in ["a", "b"] {
            world
                .change(key, async |mut room| room.is_closed = false)
                .await;
        }
        let drained = async {
            [
                world.await_posts("a", 6).await,
                world.await_posts("b", 6).await,
            ]
        };
        assert_eq!(
            tokio::time::timeout(TIMEOUT, drained).await.unwrap(),
            [[1; 6]; 2]
        );
        world.send("c", "a", 0, 1).await.unwrap().unwrap();
    });
}

#[test]
fn e17_an_unknown_message_waits_for_a_rollout_and_is_migrated() {
    #[derive(Serialize, Deserialize)]
    struct Novel(u64);

    impl Message for Novel {
        type Reply = Result<(), String>;
    }

    let program = |version| {
        let kind = kind().on(|room, Novel(number)| post(room, Post(number)));
        Some(
            Entities::builder().kind(kind.message_version::<Novel>(version, |_, old| {
                Ok(old.as_u64().map(|old| 10 * old).into())
            })),
        )
    };
    simulate(async {
        let mut world = World::new(move |n| if n == 1 { program(1) } else { Some(rooms()) });
        world.start_all().await;
        let from = "a b c d e f g h i j k l m"
            .split(' ')
            .find(|key| world.owner(key) == 1)
            .unwrap();
        let to = world.key_apart_from(from);
        world
            .change(from, move |mut room| async move { room.send(to, Novel(7)) })
            .await;
        assert!(world.blocked(to, 1).await.last_error.contains("no handler"));
        world.entities = Box::new(move |_| program(2));
        world.stop_all().await;
        world.start_all().await;
        assert_eq!(world.await_posts(to, 1).await, [70]);
    });
}

#[test]
fn e37_the_move_into_the_inbox_waits_for_a_slow_handler() {
    simulate(async {
        let (world, tap) = tapped().await;
        world.peek("b").await;
        let slow = script(async |_room| sleep(100).await);
        tap.commits.store(0, Relaxed);
        world
            .change("a", move |mut room| async move { room.send("b", slow) })
            .await;
        sleep(1_000).await;
        assert_eq!(tap.commits.load(Relaxed), 2, "with that of the sender");
    });
}

#[test]
fn e37_a_message_takes_one_commit_of_its_receiver_and_many_share_commits() {
    simulate(async {
        let (world, tap) = tapped().await;
        world.peek("b").await;
        for (start, end, most) in [(0, 1, 2), (1, 50, 3)] {
            tap.commits.store(0, Relaxed);
            world.send("a", "b", start, end).await.unwrap().unwrap();
            assert_eq!(
                world.await_posts("b", end as usize).await,
                Vec::from_iter(0..end)
            );
            let commits = tap.commits.load(Relaxed);
            assert!(commits <= most, "{commits} with that of the sender");
        }
    });
}
