//! Rules W14, W27 and W28: only a deliberate discard drops a job's kept steps, its compensation or its unread signals.

use std::io::Cursor;
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;

use funk_state::internal::import::{Options, Phase};
use funk_state::internal::{JobRepair, repair_listed_job};
use funk_state::{BoxError, ErrorKind, Job, JobOutcome, RetryPolicy, UnreadSignal, limits};
use futures_util::TryStreamExt;

use super::failures::{charge_and_ship, without_compensation};
use super::steps::{HOUR, effect, effects, order, outside, program};
use super::workflows::{SECOND, succeed};
use super::*;
use crate::counter::sleep;

async fn reserve_and_wait(job: Job<Room>) -> Result<(), BoxError> {
    succeed(&job, "reserve").await?;
    let paid = job.wait_for::<u64>("paid", HOUR).await?;
    Ok(job.set_result(&paid).await?)
}

/// It is slow, so that a test can act during the compensation.
async fn undo(job: Job<Room>, reason: String) -> Result<(), BoxError> {
    job.sleep("pause", 5 * SECOND).await?;
    job.step("undo", |_| outside(reason, ())).await
}

fn undoing() -> EntitiesBuilder {
    Entities::builder().kind(kind().job("order", order).on_job_failed(undo))
}

impl World {
    async fn exists(&self) -> bool {
        self.client.get("room", "a").await.unwrap().is_some()
    }

    async fn expire_soon(&self) {
        self.change("a", async |mut room| room.expire_after(SECOND))
            .await;
    }
}

#[test]
fn w14_no_start_discards_a_kept_job() {
    simulate(async {
        let world = World::with(without_compensation).await;
        program(charge_and_ship);
        world.order().await;
        let failed = world.await_failed_job().await;
        world
            .change("a", async |mut room| {
                room.ensure_job("order");
                assert!(!room.has_job("order"));
                let sent = room.send_event("order", "item", &1).await.unwrap();
                assert!(!sent.is_accepted());
            })
            .await;
        let start = world.begin("a", async |mut room| {
            room.value = 1;
            room.start_job("order");
        });
        let error = start.await.unwrap().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(error.to_string().contains("resume_job"), "{error}");
        assert_eq!(world.peek("a").await.0, 0);
        assert_eq!(world.await_failed_job().await.revision, failed.revision);
        assert_eq!(effects(0).await.len(), 4);

        world
            .change("a", async |mut room| {
                room.cancel_job("order");
                room.start_job("order");
                assert!(room.has_job("order"));
            })
            .await;
        assert_eq!(effects(6).await[4..6], ["card", "charge"]);
    });
}

#[test]
fn w14_a_start_that_was_queued_does_not_replace_a_job_that_is_kept() {
    async fn notify(job: Job<Room>, _: String) -> Result<(), BoxError> {
        job.wait_for::<u64>("notified", HOUR).await?;
        Ok(job.keep_steps().await?)
    }
    simulate(async {
        let kinds = || Entities::builder().kind(kind().job("order", order).on_job_failed(notify));
        let world = World::with(kinds).await;
        program(charge_and_ship);
        world.order().await;
        world.await_wait("notified").await;
        world
            .change("a", async |mut room| room.ensure_job("order"))
            .await;
        assert!(world.signal("paid", 5).await && world.signal("notified", 1).await);
        world.await_failed_job().await;
        assert_eq!(effects(0).await.len(), 4);
        assert_eq!(world.take_unread().await, "paid=5");
    });
}

#[test]
fn w14_a_second_start_compensates_for_the_first() {
    simulate(async {
        let mut world = World::with(undoing).await;
        program(reserve_and_wait);
        // The first of these has stored nothing, so it is replaced at once.
        world
            .change("a", async |mut room| {
                room.start_job("order");
                room.start_job("order");
            })
            .await;
        world.await_wait("paid").await;
        assert!(world.signal("old", 1).await);
        world.order().await;
        assert!(world.signal("paid", 7).await);
        world.crash_owner().await;
        assert_eq!(world.outcome().await, JobOutcome::Succeeded(7));
        let replaced = "a new start has replaced the job";
        assert_eq!(effects(0).await, ["reserve", replaced, "reserve"]);
        assert_eq!(world.take_unread().await, "old=1");
    });
}

#[test]
fn w14_a_replaced_job_is_not_kept_and_a_cancelled_one_is_not_compensated() {
    async fn notify(job: Job<Room>, _: String) -> Result<(), BoxError> {
        effect("notify");
        Ok(job.keep_steps().await?)
    }
    simulate(async {
        let kinds = || Entities::builder().kind(kind().job("order", order).on_job_failed(notify));
        let world = World::with(kinds).await;
        program(reserve_and_wait);
        world.order().await;
        world.await_wait("paid").await;
        world.order().await;
        world.await_wait("paid").await;
        world
            .change("a", async |mut room| {
                room.cancel_job("order");
                room.start_job("order");
            })
            .await;
        let ran = effects(4).await;
        assert_eq!(ran, ["reserve", "notify", "reserve", "reserve"]);
    });
}

#[test]
fn w14_a_job_is_kept_unless_the_handler_of_its_failure_does_something() {
    async fn handle(job: Job<Room>, _: String) -> Result<(), BoxError> {
        job.begun("charge").await?;
        match job.name() {
            "step" => succeed(&job, "refund").await,
            "update" => {
                let refund = job.update(async |mut room| {
                    room.value += 1;
                    Ok(())
                });
                refund.await
            }
            "cancel" => {
                let cancel = job.update(async |mut room| Ok(room.cancel_job("cancel")));
                cancel.await.map(drop)
            }
            _ => Ok(()),
        }
    }
    simulate(async {
        let kinds = || {
            let names = ["step", "update", "cancel", "other"].into_iter();
            let kind = names.fold(kind(), |kind, name| kind.job(name, order));
            Entities::builder().kind(kind.on_job_failed(handle))
        };
        let world = World::with(kinds).await;
        program(charge_and_ship);
        world
            .change("a", async |mut room| {
                for name in ["step", "update", "cancel", "other"] {
                    room.start_job(name);
                }
            })
            .await;
        world.await_no_job().await;
        let kept = world.failed_jobs().await;
        assert_eq!(Vec::from_iter(kept.iter().map(|it| &it.job)), ["other"]);
    });
}

#[test]
fn w14_an_entity_whose_jobs_are_all_kept_refuses_a_further_one() {
    async fn fail(_: Job<Room>) -> Result<(), BoxError> {
        Err("down".into())
    }
    simulate(async {
        let kinds = || {
            let names = (0..=limits::MAX_JOBS).map(|number| number.to_string());
            Entities::builder().kind(names.fold(kind(), |kind, name| kind.job(&name, fail)))
        };
        let world = World::with(kinds).await;
        let start = |numbers: Range<usize>| {
            let Range { start, end } = numbers;
            world.begin("a", move |mut room| async move {
                for number in start..end {
                    room.start_job_with(&number.to_string(), RetryPolicy::default().attempts(1));
                }
            })
        };
        start(1..limits::MAX_JOBS + 1).await.unwrap().unwrap();
        let failed = world.await_failed_job().await;
        let error = start(0..1).await.unwrap().unwrap_err();
        assert!(error.to_string().contains("jobs --failed"), "{error}");
        assert_eq!(world.failed_jobs().await.len(), limits::MAX_JOBS);
        assert!(world.client.discard_failed_job(&failed).await.unwrap());
        start(0..1).await.unwrap().unwrap();
    });
}

#[test]
fn w27_an_expiry_compensates_for_a_job_and_hands_its_signals_back() {
    async fn refund(mut room: Entity<Room>, signal: UnreadSignal) -> Result<(), BoxError> {
        effect(signal.name);
        room.start_job("refund");
        Ok(())
    }
    async fn pay_back(job: Job<Room>) -> Result<(), BoxError> {
        job.sleep("bank", 5 * SECOND).await?;
        succeed(&job, "refund").await
    }
    simulate(async {
        let kinds = || {
            let kind = kind().job("order", order).job("refund", pay_back);
            Entities::builder().kind(kind.on_job_failed(undo).on_unread(refund))
        };
        let mut world = World::with(kinds).await;
        program(reserve_and_wait);
        world.order().await;
        world.await_wait("paid").await;
        assert!(world.signal("tip", 1).await);
        world.expire_soon().await;
        world.await_wait("pause").await;
        world.crash_owner().await;
        until(async || !world.exists().await).await;
        let ran = effects(0).await;
        assert_eq!(ran, ["reserve", "the entity has expired", "tip", "refund"]);
    });
}

#[test]
fn w27_an_expiry_waits_for_a_kept_job_without_any_work() {
    simulate(async {
        let mut tap = Tap::default();
        tap.has_indexes = true;
        let store = tap.clone();
        let world = World::with(move || without_compensation().store(store.clone())).await;
        program(charge_and_ship);
        world.order().await;
        let failed = world.await_failed_job().await;
        world.expire_soon().await;
        sleep(5_000).await;
        let scanned = tap.scanned.load(Relaxed);
        sleep(15_000).await;
        assert_eq!(tap.scanned.load(Relaxed), scanned);
        assert!(world.client.resume_failed_job(&failed).await.unwrap());
        until(async || !world.exists().await).await;
        assert_eq!(effects(0).await.len(), 5);
    });
}

#[test]
fn w27_an_expiry_waits_for_unread_signals_until_an_operator_discards_them() {
    simulate(async {
        let world = World::with(without_compensation).await;
        program(reserve_and_wait);
        world.order().await;
        assert!(world.signal("tip", 1).await);
        world.expire_soon().await;
        until(async || world.warning("signals-unread").is_some()).await;
        let listed = world.client.unread_signals(None, None);
        let listed: Vec<_> = listed.try_collect().await.unwrap();
        assert!(listed.len() == 1 && !listed[0].reported, "{listed:?}");
        let repair = async |revision: &str, how| {
            repair_listed_job(&world.client, ("room", "a".into(), "order"), revision, how).await
        };
        let revision = &listed[0].revision;
        let abort = JobRepair::Abort("plain".to_owned());
        assert!(repair(revision, abort).await.is_err());
        assert!(!repair("unread-1", JobRepair::Cancel).await.unwrap());
        assert!(world.exists().await);
        assert!(repair(revision, JobRepair::Cancel).await.unwrap());
        assert!(!world.exists().await);
        until(async || world.warning("signals-unread").is_none()).await;
    });
}

#[test]
fn w28_a_job_does_not_run_after_an_import_that_was_interrupted() {
    simulate(async {
        let world = World::with(without_compensation).await;
        program(reserve_and_wait);
        world.order().await;
        world.await_wait("paid").await;
        let mut lines = world.export_lines().await;
        world.change("a", async |mut room| room.delete()).await;

        // So many other keys precede the job's rows that the import sends those later than its entity.
        let state = r#""version":1,"state":{"value":0,"text":"","is_closed":false}"#;
        let others = (0..300).map(|key| format!(r#"{{"kind":"room","key":"{key}",{state}}}"#));
        lines.splice(1..1, others);
        let (stop, stopped) = tokio::sync::oneshot::channel();
        let mut stop = Some(stop);
        let (file, environment) = (
            Cursor::new(lines.join("\n")),
            world.nodes[&1].cluster.environment(),
        );
        let import = world
            .client
            .import_file(file, Options::default(), |progress| {
                if let Some(stop) = stop.take_if(|_| progress.phase == Phase::Entities) {
                    _ = stop.send(());
                }
            });
        tokio::select! {
            biased;
            _ = stopped => {}
            _ = environment.scope(import) => panic!("it was to be interrupted"),
        }
        sleep(25_000).await;
        assert_eq!(effects(0).await, ["reserve"]);
        let error = world.await_job(|_| true).await.last_error.unwrap();
        assert!(error.contains("import the file again"), "{error}");

        world.import(&lines).await;
        assert!(world.signal("paid", 7).await);
        assert_eq!(world.outcome().await, JobOutcome::Succeeded(7));
        assert_eq!(effects(0).await, ["reserve"]);
    });
}
