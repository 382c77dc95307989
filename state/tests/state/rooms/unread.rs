//! Rule W15: unread signals are handed back or reported.

use funk_state::{BoxError, JobOutcome, UnreadSignal};
use futures_util::TryStreamExt;

use super::steps::{EFFECTS, HOUR, effect, effects, order, outside, program};
use super::workflows::SECOND;
use super::*;
use crate::counter::sleep;

#[test]
fn w15_each_unread_signal_is_handed_back_once() {
    async fn refund(mut room: Entity<Room>, signal: UnreadSignal) -> Result<(), BoxError> {
        POSTS.append(&mut room, &signal.value()?);
        effect(signal.name);
        match EFFECTS.with_borrow(Vec::len) {
            1 => Err("the first attempt fails".into()),
            _ => Ok(()),
        }
    }
    simulate(async {
        let kinds = || Entities::builder().kind(kind().job("order", order).on_unread(refund));
        let world = World::with(kinds).await;
        program(async |job| Ok(job.wait_for::<u64>("end", HOUR).await.map(drop)?));
        world.order().await;
        for (name, value) in [("b", 1), ("a", 2), ("end", 3)] {
            assert!(world.signal(name, value).await);
        }
        let mut refunded = world.await_posts("a", 2).await;
        refunded.sort_unstable();
        assert_eq!(refunded, [1, 2]);
        assert_eq!(world.take_unread().await, "");
        let listed = world.client.unread_signals(None, None);
        assert!(listed.try_collect::<Vec<_>>().await.unwrap().is_empty());
    });
}

#[test]
fn w15_a_strict_kind_reports_unread_signals_until_they_are_taken() {
    simulate(async {
        let strict = || Entities::builder().kind(kind().job("order", order).strict_jobs());
        let world = World::with(strict).await;
        program(async |job| Ok(job.sleep("pause", HOUR).await?));
        world.order().await;
        assert!(world.signal("paid", 5).await);
        world.client.cancel_job("room", "a", "order").await.unwrap();
        let listed = world.client.unread_signals(Some("order"), Some("room"));
        let listed: Vec<_> = listed.try_collect().await.unwrap();
        assert!(listed.len() == 1 && listed[0].reported, "{listed:?}");
        until(async || world.warning("signals-unread").is_some()).await;
        assert_eq!(world.take_unread().await, "paid=5");
        until(async || world.warning("signals-unread").is_none()).await;
    });
}

#[test]
fn w15_an_event_that_comes_with_ensure_job_restarts_a_job_that_is_ending() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| {
            while let Some(event) = job.next_event::<u64>("item", SECOND).await? {
                job.step(&event.to_string(), |_| outside(event, ())).await?;
            }
            job.step("close", async |_| {
                effect("close");
                sleep(5_000).await;
                Ok::<_, BoxError>(())
            })
            .await
        });
        world.order().await;
        effects(1).await;
        world
            .change("a", async |mut room| {
                room.ensure_job("order");
                assert!(
                    room.send_event("order", "item", &1)
                        .await
                        .unwrap()
                        .is_accepted()
                );
            })
            .await;
        assert_eq!(world.outcome().await, JobOutcome::NoResult);
        assert_eq!(effects(0).await, ["close", "1", "close"]);
    });
}
