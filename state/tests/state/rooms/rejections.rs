//! Rule E29: messages that their handlers refuse for good.

use funk_state::Rejected;
use funk_state::internal::RejectedMessage;
use funk_state::limits::MAX_REJECTED_MESSAGES;
use futures_util::TryStreamExt;

use super::*;
use crate::world::Mishap;

/// Is rejected unless the room's value is at least this number.
#[derive(Serialize, Deserialize)]
struct Reserve(u64);

impl Message for Reserve {
    type Reply = Result<(), String>;
}

fn stock() -> Kind<Room> {
    kind().on(async |mut room: Entity<Room>, Reserve(count)| {
        POSTS.append(&mut room, &count);
        match count <= room.value {
            true => Ok(()),
            false => Err(room.reject_message("not enough".to_owned())),
        }
    })
}

fn with_notices() -> EntitiesBuilder {
    Entities::builder().kind(stock().on_rejected(
        async |mut room: Entity<Room>, rejected: Rejected<Reserve>| {
            assert!(rejected.key == "figs" && rejected.reason == "not enough");
            POSTS.append(&mut room, &rejected.message.0);
            Ok(())
        },
    ))
}

impl World {
    /// Sends the counts up to `last`, and then 0.
    async fn reserve(&self, last: u64) {
        self.change("a", move |mut room| async move {
            for count in (1..=last).chain([0]) {
                room.send_after(std::time::Duration::from_secs(1), "figs", Reserve(count));
            }
        })
        .await;
    }

    async fn rejected(&self) -> Vec<RejectedMessage> {
        self.client
            .rejected_messages(shard_of("figs"))
            .try_collect()
            .await
            .unwrap()
    }
}

#[test]
fn e29_a_rejected_message_is_kept_reported_and_resent_once_through_failed_commits() {
    simulate(async {
        let tap = Tap::default();
        let store = tap.clone();
        let world = World::with(move || with_notices().store(store.clone())).await;
        world.reserve(2).await;
        for is_applied in [true, false, true] {
            tap.plan(Mishap::Overtaken { is_applied });
        }
        tap.has_struck().await;
        // Until the last of them has timed out.
        crate::counter::sleep(20_000).await;
        assert_eq!(world.await_posts("figs", 1).await, [0]);
        assert_eq!(world.await_posts("a", 2).await, [1, 2]);
        assert_eq!(
            world.client.ask("figs", Reserve(3)).await,
            Ok(Err("not enough".to_owned()))
        );
        let [first, second] = world.rejected().await.try_into().unwrap();
        assert_eq!(
            (first.message.state.unwrap().get(), &*first.reason),
            ("1", "not enough")
        );
        world.change("figs", async |mut room| room.value = 1).await;
        for (id, is_found) in [(first.id, true), (first.id, false), (second.id, true)] {
            assert_eq!(
                world.client.resend_rejected("room", "figs", id).await,
                Ok(is_found)
            );
        }
        assert_eq!(world.await_posts("a", 3).await, [1, 2, 2]);
        assert_eq!(world.peek("figs").await.1, [0, 1]);
        let [again] = world.rejected().await.try_into().unwrap();
        assert_eq!(
            world
                .client
                .discard_rejected("room", "figs", again.id)
                .await,
            Ok(true)
        );
        assert!(world.rejected().await.is_empty());
    });
}

#[test]
fn e29_only_rejections_that_their_senders_got_back_make_room() {
    simulate(async {
        let mut world = World::with(|| Entities::builder().kind(stock())).await;
        world.reserve(1).await;
        world.await_posts("figs", 1).await;
        world.restart_with(with_notices).await;
        world.reserve(MAX_REJECTED_MESSAGES as u64).await;
        world.await_posts("figs", 2).await;
        let kept = world.rejected().await;
        assert_eq!(kept.len(), MAX_REJECTED_MESSAGES);
        let oldest = [&kept[0], &kept[1]]
            .map(|own| (own.message.state.as_ref().unwrap().get(), own.is_handled));
        assert_eq!(oldest, [("1", false), ("2", true)]);
    });
}

#[test]
fn e29_unhandled_rejections_block_the_inbox_at_their_limit() {
    simulate(async {
        let world = World::with(|| Entities::builder().kind(stock())).await;
        world.reserve(MAX_REJECTED_MESSAGES as u64 + 1).await;
        until(async || world.warning("messages-failing").is_some()).await;
        let kept = world.rejected().await;
        assert_eq!(kept.len(), MAX_REJECTED_MESSAGES);
        assert_eq!(kept[0].message.state.as_ref().unwrap().get(), "1");
        let discarded = world.client.discard_rejected("room", "figs", kept[0].id);
        assert_eq!(discarded.await, Ok(true));
        assert_eq!(world.await_posts("figs", 1).await, [0]);
        let last = world.rejected().await.pop().unwrap();
        assert_eq!(last.message.state.unwrap().get(), "1001");
    });
}

#[test]
fn e29_an_unhandled_rejection_raises_a_condition_until_it_is_gone() {
    simulate(async {
        let mut world = World::with(|| Entities::builder().kind(stock())).await;
        world.reserve(2).await;
        world.await_posts("figs", 1).await;
        world.restart_with(with_notices).await;
        world.reserve(1).await;
        world.await_posts("a", 1).await;
        let [first, second, _handled] = world.rejected().await.try_into().unwrap();
        for (rejected, stays) in [(second, true), (first, false)] {
            until(async || world.warning("messages-rejected").is_some()).await;
            let discarded = world.client.discard_rejected("room", "figs", rejected.id);
            assert_eq!(discarded.await, Ok(true));
            crate::counter::sleep(11_000).await;
            assert_eq!(world.warning("messages-rejected").is_some(), stays);
        }
    });
}
