//! Rule W23: a job's own reads are replayed.

use funk_state::limits::{MAX_RECORDED_READ_BYTES, MAX_STEPS};
use funk_state::{BoxError, GiveUp, Items, Job, JobOutcome};

use super::positions::{credit, is_first};
use super::steps::{HOUR, effect, effects, order, program};
use super::workflows::{SECOND, succeed};
use super::*;

/// Adds to the value, and returns the sum.
async fn add(job: &Job<Room>, amount: u64) -> Result<u64, BoxError> {
    job.update(async move |mut room| {
        room.value += amount;
        Ok(room.value)
    })
    .await
}

#[test]
fn w23_a_replay_takes_the_branch_that_the_job_has_read() {
    on_both_stores(async |mut world| {
        program(async |job| {
            if job.snapshot().await?.value != 0 {
                return credit(&job, 9).await;
            }
            add(&job, 1).await?;
            job.step("charge", async |_| match is_first("charge") {
                true => Err(BoxError::from("down")),
                false => Ok(()),
            })
            .await?;
            job.wait_for::<u64>("go", HOUR).await?;
            succeed(&job, "ship").await
        });
        world.order().await;
        world.await_wait("go").await;
        world.crash_owner().await;
        world.signal("go", 0).await;
        assert_eq!(world.outcome().await, JobOutcome::NoResult);
        assert_eq!(effects(0).await, ["charge", "charge", "ship"]);
        assert_eq!(world.peek("a").await, (1, vec![]));
    });
}

#[test]
fn w23_an_update_returns_the_same_in_each_attempt() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| {
            let invoice = add(&job, 1).await?;
            succeed(&job, &format!("make-{invoice}")).await?;
            let amount = job.update(async |mut room| {
                let amount = SCORES.get(&room, "due").await?;
                SCORES.delete(&mut room, "due");
                let entry = POSTS.append(&mut room, &7).index();
                let signal = room.signal_job("order", "own", &0).await?;
                Ok((amount, entry, signal.is_accepted()))
            });
            let amount = amount.await?;
            // No step or wait has followed this update yet.
            if is_first("fails") {
                return Err("down".into());
            }
            job.sleep("notice", SECOND).await?;
            effect(format!("{invoice} {amount:?} {}", add(&job, 1).await?));
            Ok(())
        });
        world
            .change("a", async |mut room| SCORES.put(&mut room, "due", &50))
            .await;
        world.order().await;
        assert_eq!(world.outcome().await, JobOutcome::NoResult);
        let last = effects(0).await.pop().unwrap();
        assert_eq!(last, "1 (Some(50), 0, true) 2");
        assert_eq!(world.peek("a").await, (2, vec![7]));
    });
}

#[test]
fn w23_a_loop_over_the_entity_makes_each_round_once() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| {
            while let month @ ..3 = job.snapshot().await?.value {
                succeed(&job, &format!("bill-{month}")).await?;
                add(&job, 1).await?;
                credit(&job, month).await?;
                job.sleep(&format!("month-{month}"), SECOND).await?;
            }
            let room = job.snapshot().await?;
            for (item, _) in SCORES.range(&room, Items::all(), 9).await? {
                let name = String::from_utf8(item.to_vec())?;
                succeed(&job, &name).await?;
                job.update(async move |mut room| {
                    SCORES.delete(&mut room, item);
                    Ok(())
                })
                .await?;
                job.sleep(&format!("rest-{name}"), SECOND).await?;
            }
            credit(&job, 9).await
        });
        let fill = async |mut room: Entity<Room>| {
            SCORES.put(&mut room, "x", &0);
            SCORES.put(&mut room, "y", &0);
        };
        world.change("a", fill).await;
        world.order().await;
        world.assert_credits(&[0, 1, 2, 9]).await;
        assert_eq!(effects(0).await, ["bill-0", "bill-1", "bill-2", "x", "y"]);
    });
}

#[test]
fn w23_a_job_that_polls_sees_the_change_and_records_a_large_state_once() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| {
            for round in 0.. {
                // Together these exceed the limit, unless they are stored as differences.
                job.snapshot().await?;
                if job.snapshot().await?.is_closed {
                    break;
                }
                credit(&job, round).await?;
                job.next_event::<u64>("post", HOUR).await?;
            }
            credit(&job, 9).await
        });
        let text = async |mut room: Entity<Room>| room.text = "x".repeat(200_000);
        world.change("a", text).await;
        world.order().await;
        world.send_post(0).await;
        world.await_posts("a", 2).await;
        world
            .change("a", async |mut room| room.is_closed = true)
            .await;
        world.send_post(0).await;
        world.assert_credits(&[0, 1, 9]).await;
    });
}

#[test]
fn w23_reads_beyond_the_limit_stop_the_job_only_if_they_have_changed() {
    simulate(async {
        let world = World::with(rooms).await;
        let fill = |byte| {
            world.change("a", move |mut room| async move {
                FILES.put(&mut room, "f", &vec![byte; MAX_RECORDED_READ_BYTES].into())
            })
        };
        program(async |job| {
            let file = FILES.get(&job.snapshot().await?, "f").await?.unwrap();
            let number = add(&job, 1).await?;
            job.wait_for::<u64>("go", HOUR).await?;
            effect(format!("{} {number}", file[0]));
            Ok(())
        });
        fill(1).await;
        world.order().await;
        world.await_wait("go").await;
        fill(2).await;
        world.signal("go", 0).await;
        let error = world.await_error().await;
        assert!(error.contains("cannot be replayed"), "{error}");
        fill(1).await;
        assert_eq!(effects(1).await, ["1 1"]);
    });
}

#[test]
fn w23_reads_are_stored_although_the_next_step_is_rolled_back() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| {
            let value = job.snapshot().await?.value;
            let failed = job.update_once("book", |_| Err::<(), _>("full".into()));
            failed.await.unwrap_err();
            add(&job, 5).await?;
            job.sleep("pause", SECOND).await?;
            effect(value);
            Ok(())
        });
        world.order().await;
        assert_eq!(effects(1).await, ["0"]);
    });
}

#[test]
fn w23_records_do_not_count_as_steps() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| {
            job.wait_for::<u64>("go", HOUR).await?;
            for _ in 0..20 {
                add(&job, 1).await?;
            }
            succeed(&job, "last").await
        });
        world.order().await;
        world.await_wait("go").await;
        // In place of so many steps.
        for half in 0..2 {
            let fill = move |mut room: Entity<Room>| async move {
                for number in 5..MAX_STEPS / 2 {
                    let item = format!("{half} {number}");
                    SCORES.named("funk.job order").put(&mut room, item, &1);
                }
            };
            world.change("a", fill).await;
        }
        world.signal("go", 0).await;
        assert_eq!(effects(1).await, ["last"]);
    });
}

#[test]
fn w23_a_resumed_job_keeps_its_reads_and_its_handler_reads_anew() {
    async fn note(job: Job<Room>, _: String) -> Result<(), BoxError> {
        let value = add(&job, 10).await?;
        job.sleep("pause", SECOND).await?;
        effect(value);
        Ok(job.keep_steps().await?)
    }
    simulate(async {
        let kinds = || Entities::builder().kind(kind().job("order", order).on_job_failed(note));
        let world = World::with(kinds).await;
        program(async |job| {
            let value = add(&job, 1).await?;
            job.sleep("rest", SECOND).await?;
            effect(value);
            Err(GiveUp::new("sold out").into())
        });
        world.order().await;
        world.await_no_job().await;
        let resume =
            async |mut room: Entity<Room>| assert!(room.resume_job("order").await.unwrap());
        world.change("a", resume).await;
        assert_eq!(effects(4).await, ["1", "11", "1", "21"]);
    });
}
