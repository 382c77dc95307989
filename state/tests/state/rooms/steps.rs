//! Rules W1 to W5: the steps, waits and retries of jobs.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use funk_state::backup::IfNotEmpty;
use funk_state::{BoxError, GiveUp, Job, JobStatus, RetryPolicy};
use futures_util::TryStreamExt;

use super::*;
use crate::conditions::reason;
use crate::counter::sleep;

pub(super) const HOUR: Duration = Duration::from_secs(3_600);

type Program = Box<dyn Fn(Job<Room>) -> BoxFuture<'static, Result<(), BoxError>>>;

thread_local! {
    static PROGRAM: RefCell<Option<Program>> = RefCell::default();
    /// What the jobs have done outside their entities.
    pub(super) static EFFECTS: RefCell<Vec<String>> = RefCell::default();
}

/// Runs the job `order` with the test's program.
pub(super) fn with_handlers(kind: Kind<Room>) -> Kind<Room> {
    kind.job("order", order).on_job_failed(compensate)
}

pub(super) fn order(job: Job<Room>) -> BoxFuture<'static, Result<(), BoxError>> {
    PROGRAM.with_borrow(|program| program.as_ref().unwrap()(job))
}

async fn await_refund(job: Job<Room>, _: String) -> Result<(), BoxError> {
    effect(job.wait_for::<u64>("refund", HOUR).await?.unwrap_or(0));
    Ok(())
}

/// A program whose handler of failures waits for a signal.
fn refunding() -> EntitiesBuilder {
    Entities::builder().kind(kind().job("order", order).on_job_failed(await_refund))
}

/// A program that knows no job.
fn without_jobs() -> EntitiesBuilder {
    let run = |room, Do(script)| SCRIPTS.with_borrow(|scripts| scripts[script](room));
    Entities::builder().kind(Kind::<Room>::new("room").on(run))
}

async fn compensate(job: Job<Room>, reason: String) -> Result<(), BoxError> {
    let hold = job.result::<u64>("reserve").await?;
    let report = format!("{reason}, {hold:?}");
    job.update_once("report", |room| {
        room.text += &report;
        Ok(())
    })
    .await?;
    match job.attempt() {
        1 => Err(GiveUp::new("a handler of a failure cannot give up").into()),
        _ => Ok(()),
    }
}

pub(super) fn program<F>(run: impl Fn(Job<Room>) -> F + 'static)
where
    F: Future<Output = Result<(), BoxError>> + Send + 'static,
{
    EFFECTS.take();
    PROGRAM.set(Some(Box::new(move |job| Box::pin(run(job)))));
}

pub(super) fn effect(what: impl ToString) {
    EFFECTS.with_borrow_mut(|effects| effects.push(what.to_string()));
}

pub(super) async fn effects(count: usize) -> Vec<String> {
    until(async || EFFECTS.with_borrow(Vec::len) >= count).await;
    EFFECTS.with_borrow(Vec::clone)
}

pub(super) async fn outside<R>(what: impl ToString, result: R) -> Result<R, BoxError> {
    effect(what);
    Ok(result)
}

async fn fulfil(job: Job<Room>) -> Result<(), BoxError> {
    let hold = job
        .step("reserve", async |_| outside("reserve", 7).await)
        .await?;
    match job.wait_for::<u64>("payment", HOUR).await? {
        Some(paid) => {
            job.step("ship", async |_| outside(hold + paid, ()).await)
                .await
        }
        None => job.step("release", async |_| outside(hold, ()).await).await,
    }
}

impl World {
    pub(super) async fn order(&self) {
        self.change("a", async |mut room| room.start_job("order"))
            .await;
    }

    pub(super) async fn order_with(&self, policy: RetryPolicy) {
        self.change("a", move |mut room| async move {
            room.start_job_with("order", policy)
        })
        .await;
    }

    /// Returns whether the signal was accepted.
    pub(super) async fn signal(&self, name: &'static str, value: u64) -> bool {
        self.change("a", move |mut room| async move {
            room.is_closed = room
                .signal_job("order", name, &value)
                .await
                .unwrap()
                .is_accepted();
        })
        .await;
        self.room().await.is_closed
    }

    pub(super) async fn room(&self) -> Room {
        let line = self.client.get("room", "a").await.unwrap().unwrap();
        serde_json::from_str(line.state.unwrap().get()).unwrap()
    }

    pub(super) async fn await_job(&self, is_there: impl Fn(&JobStatus) -> bool) -> JobStatus {
        loop {
            let jobs = self.client.jobs_of("room", "a").await;
            match jobs.into_iter().flatten().find(&is_there) {
                Some(job) => return job,
                None => sleep(20).await,
            }
        }
    }

    pub(super) async fn await_wait(&self, name: &str) -> JobStatus {
        self.await_job(|job| job.signal.as_deref().or(job.sleep.as_deref()) == Some(name))
            .await
    }

    pub(super) async fn await_no_job(&self) {
        until(async || {
            let line = self.client.get("room", "a").await;
            line.is_ok_and(|line| line.is_none_or(|line| line.jobs.is_empty()))
        })
        .await;
    }

    pub(super) async fn restart_with(&mut self, entities: fn() -> EntitiesBuilder) {
        self.stop_all().await;
        self.entities = Box::new(move |_| Some(entities()));
        self.start_all().await;
    }

    pub(super) async fn crash_owner(&mut self) {
        let owner = self.owner("a");
        self.stop(owner).await;
        self.start(owner).await;
        self.settle().await;
    }
}

#[test]
fn w1_steps_run_once_and_are_matched_by_name() {
    on_both_stores(async |mut world| {
        program(async |job| {
            // As if the program had changed.
            let names = match job.attempt() {
                1 => &["a", "b"][..],
                _ => &["b", "a"],
            };
            for &name in names {
                let step = job.step(name, async |_| outside(name, name.to_owned()).await);
                assert_eq!(step.await?, name);
            }
            let append = |room: &mut Entity<Room>| Ok(POSTS.append(room, &1).index());
            assert_eq!(job.update_once("post", append).await?, 0);
            effect("end");
            match job.attempt() {
                1 => std::future::pending().await,
                _ => job.step("new", |_| outside("new", ())).await,
            }
        });
        world.order().await;
        effects(3).await;
        world.crash_owner().await;
        assert_eq!(effects(5).await, ["a", "b", "end", "end", "new"]);
        world.await_no_job().await;
        assert_eq!(world.peek("a").await.1, [1]);
    });
}

#[test]
fn w1_steps_keep_their_ids_through_failures_imports_and_restores() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| {
            job.step("other", async |id| outside(id, ()).await).await?;
            let charge = async |id| outside(id, ()).await.and(Err::<(), _>("declined".into()));
            job.step("charge", charge).await
        });
        let slowly = RetryPolicy::default().backoff(Duration::from_secs(20));
        world.order_with(slowly).await;
        let job = world.await_job(|job| job.attempt == 3).await;
        assert_eq!(job.step.as_deref(), Some("charge"));
        assert_eq!(job.last_error.as_deref(), Some("declined"));
        let lines = world.client.export(shard_of("a"));
        let lines = lines.map_ok(|line| serde_json::to_string(&line).unwrap());
        let lines: Vec<_> = lines.try_collect().await.unwrap();
        world.import(&lines).await;
        effects(4).await;
        let backup = world.back_up().await;
        world.restore(&backup, IfNotEmpty::Replace).await.unwrap();
        let ids = effects(5).await;
        assert!(ids[0] != ids[1] && ids[2..].iter().all(|id| *id == ids[1]));
        // Another start is another job.
        world.order().await;
        let all = effects(ids.len() + 2).await;
        assert!(all[ids.len()..].iter().all(|id| !ids.contains(id)));
    });
}

#[test]
fn w28_a_single_line_starts_no_job_without_its_steps() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| {
            job.step("charge", async |id| outside(id, ()).await).await?;
            job.sleep("pause", Duration::from_secs(600)).await?;
            Ok(())
        });
        world.order().await;
        world.await_job(|job| job.sleep.is_some()).await;
        let lines: Vec<_> = world
            .client
            .export(shard_of("a"))
            .try_collect()
            .await
            .unwrap();
        // The entity still has its steps.
        world.client.import(&lines[0]).await.unwrap();
        world.change("a", async |mut room| room.delete()).await;
        for line in &lines[..2] {
            let error = world.client.import(line).await.unwrap_err().to_string();
            assert!(error.contains("funk state import"), "{error}");
        }
        sleep(5_000).await;
        assert_eq!(effects(1).await.len(), 1);
    });
}

#[test]
fn w1_a_job_that_is_restored_from_before_its_first_step_keeps_its_ids() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| {
            job.sleep("pause", Duration::from_secs(60)).await?;
            job.step("charge", async |id| outside(id, ()).await).await
        });
        world.order().await;
        world.await_job(|job| job.sleep.is_some()).await;
        let backup = world.back_up().await;
        sleep(60_000).await;
        effects(1).await;
        world.restore(&backup, IfNotEmpty::Replace).await.unwrap();
        let ids = effects(2).await;
        assert_eq!(ids[0], ids[1]);
    });
}

#[test]
fn w1_steps_with_one_name_are_an_error_unless_the_first_has_failed() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| {
            let failed = job.step("a", async |_| Err::<(), _>("no")).await;
            assert!(failed.is_err());
            job.step("a", async |_| outside("a", ()).await).await?;
            job.step("a", async |_| outside("again", ()).await).await
        });
        world.order().await;
        let job = world.await_job(|job| job.failures == 1).await;
        assert!(job.last_error.unwrap().contains(r#""a" twice"#));
        assert_eq!(effects(1).await, ["a"]);
    });
}

#[test]
fn w2_steps_resume_with_a_signal_on_another_owner() {
    on_both_stores(async |mut world| {
        program(fulfil);
        world.order().await;
        let waiting = world.await_wait("payment").await;
        world.crash_owner().await;
        assert!(world.signal("other", 1).await);
        assert!(world.client.retry_job("room", "a", "order").await.unwrap());
        assert_eq!(world.await_wait("payment").await.due_ms, waiting.due_ms);
        assert!(world.signal("payment", 100).await);
        assert_eq!(effects(2).await, ["reserve", "107"]);
        world.await_no_job().await;
        assert!(!world.signal("payment", 200).await);
    });
}

#[test]
fn w2_steps_get_the_first_signal_that_precedes_their_wait() {
    on_both_stores(async |world| {
        program(async |job| {
            job.sleep("first", Duration::from_secs(5)).await?;
            fulfil(job).await
        });
        world.order().await;
        world.await_wait("first").await;
        assert!(world.signal("payment", 100).await && !world.signal("payment", 200).await);
        assert!(effects(0).await.is_empty());
        assert_eq!(effects(2).await, ["reserve", "107"]);
    });
}

/// The signal comes at each time around the beginning and the end of the wait.
#[test]
fn w2_steps_agree_with_the_sender_of_a_signal_in_every_attempt() {
    on_both_stores(async |world| {
        let mut outcomes = std::collections::BTreeSet::new();
        for delay_ms in (0..500).step_by(13) {
            program(async |job| {
                let signal = job.wait_for::<u64>("payment", Duration::from_millis(200));
                effect(signal.await?.is_some());
                job.wait_for::<u64>("again", HOUR).await?;
                Ok(())
            });
            world.order().await;
            sleep(delay_ms).await;
            let is_accepted = world.signal("payment", 1).await;
            world.await_wait("again").await;
            world.signal("again", 1).await;
            world.await_no_job().await;
            let expected = [is_accepted.to_string(), is_accepted.to_string()];
            assert_eq!(effects(2).await, expected, "after {delay_ms} ms");
            outcomes.insert(is_accepted);
        }
        assert_eq!(outcomes.len(), 2);
    });
}

#[test]
fn w2_steps_that_wait_cost_nothing_and_raise_no_warning() {
    simulate(async {
        let tap = Tap::default();
        let store = tap.clone();
        let world = World::with(move || rooms().store(store.clone()).job_concurrency(1)).await;
        program(fulfil);
        for key in ["a", "b", "c", "d", "e", "f", "g", "h"] {
            world
                .change(key, async |mut room| room.start_job("order"))
                .await;
        }
        effects(8).await;
        // Until the receipts have expired.
        sleep(150_000).await;
        let work = || [&tap.commits, &tap.rows_read, &tap.scanned].map(|count| count.load(Relaxed));
        let before = work();
        sleep(70_000).await;
        assert_eq!(work(), before);
        assert!((1..=3).all(|node| reason(&world, node, "jobs-late").is_none()));
    });
}

#[test]
fn w3_steps_count_a_crash_as_an_attempt_and_a_move_as_none() {
    on_both_stores(async |mut world| {
        program(async |job| {
            effect(job.attempt());
            std::future::pending().await
        });
        world.order_with(RetryPolicy::default().attempts(2)).await;
        effects(1).await;
        let owner = world.owner("a");
        let leaving = world.nodes.remove(&owner).unwrap().cluster;
        leaving.leave().await;
        world.start(owner).await;
        world.settle().await;
        assert!(effects(2).await.iter().all(|attempt| attempt == "1"));
        for attempt in 1..=2 {
            sleep(10_000).await;
            assert_eq!(world.await_job(|job| job.running).await.attempt, attempt);
            world.crash_owner().await;
        }
        world.await_no_job().await;
        assert!(world.room().await.text.contains("crashed"));
    });
}

#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn w3_steps_that_crash_their_nodes_leave_them_ever_more_time() {
    simulate(async {
        let mut world = World::with(rooms).await;
        program(async |_| std::future::pending().await);
        world.order().await;
        for _ in 0..6 {
            sleep(10_000).await;
            world.await_job(|job| job.running).await;
            world.crash_owner().await;
        }
        sleep(100_000).await;
        let job = world.await_job(|_| true).await;
        assert_eq!((job.running, job.attempt), (false, 7));
        assert!(reason(&world, world.owner("a"), "jobs-failing").is_some());
        assert!(world.client.retry_job("room", "a", "order").await.unwrap());
        assert_eq!(world.await_job(|job| job.running).await.attempt, 1);
    });
}

#[test]
fn w3_steps_lose_no_attempt_to_a_crash_after_their_success() {
    simulate(async {
        let mut world = World::with(rooms).await;
        program(async |job| {
            effect(job.attempt());
            sleep(1_000).await;
            Ok(())
        });
        world.order_with(RetryPolicy::default().attempts(1)).await;
        effects(1).await;
        let _busy = world.begin("a", async |_room| sleep(5_000).await);
        sleep(2_000).await;
        world.crash_owner().await;
        assert_eq!(effects(2).await[..2], ["1", "1"]);
    });
}

#[test]
fn w3_steps_outlast_a_program_that_does_not_know_their_job() {
    simulate(async {
        let mut world = World::with(without_jobs).await;
        program(async |_| Err(GiveUp::new("no").into()));
        world.order_with(RetryPolicy::default().attempts(1)).await;
        assert_eq!(world.await_job(|job| job.failures > 2).await.attempt, 1);
        world.restart_with(refunding).await;
        world.await_wait("refund").await;
        // Nor does it end a job that has failed for good.
        world.restart_with(without_jobs).await;
        assert!(world.signal("refund", 5).await);
        world.await_job(|job| job.failures > 2).await;
        world.restart_with(refunding).await;
        assert_eq!(effects(1).await, ["5"]);
    });
}

#[test]
fn w4_steps_of_a_failure_get_only_the_signal_that_they_wait_for() {
    simulate(async {
        let world = World::with(refunding).await;
        program(async |_| Err(GiveUp::new("no").into()));
        world.order().await;
        world.await_wait("refund").await;
        assert!(!world.signal("payment", 1).await && world.signal("refund", 2).await);
        assert_eq!(effects(1).await, ["2"]);
    });
}

#[test]
fn steps_inside_an_update_are_an_error() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| {
            let job = &job;
            job.update(move |_room| async move { Ok(job.sleep("a", HOUR).await?) })
                .await
        });
        world.order().await;
        let job = world.await_job(|job| job.failures > 0).await;
        assert!(job.last_error.unwrap().contains("inside `Job::update`"));
    });
}

#[test]
fn steps_that_end_during_an_export_take_their_job_out_of_it() {
    simulate(async {
        let world = World::with(rooms).await;
        let mut keys = (0..).map(|n| format!("{n}"));
        let earlier = keys.find(|key| shard_of(key) == shard_of("a")).unwrap();
        world
            .change(earlier.leak(), async |mut room| room.value = 1)
            .await;
        world.change("a", async |mut room| room.value = 2).await;
        program(fulfil);
        world.order().await;
        world.await_wait("payment").await;
        let mut lines = Box::pin(world.client.export(shard_of("a")));
        lines.try_next().await.unwrap();
        assert!(world.signal("payment", 1).await);
        world.await_no_job().await;
        sleep(2_000).await;
        let rest: Vec<_> = lines.try_collect().await.unwrap();
        assert!(rest.len() == 1 && rest[0].jobs.is_empty(), "{rest:?}");
    });
}

#[test]
fn w4_steps_that_fail_for_good_tell_their_entity_once() {
    on_both_stores(async |world| {
        program(async |job| {
            job.step("reserve", async |_| outside("reserve", 7).await)
                .await?;
            Err(format!("attempt {}", job.attempt()).into())
        });
        world.order_with(RetryPolicy::default().attempts(3)).await;
        world.await_no_job().await;
        program(async |job| job.step("a", async |_| Err(GiveUp::new("; no"))).await);
        world.order().await;
        world.await_no_job().await;
        assert_eq!(world.room().await.text, "attempt 3, Some(7); no, None");
    });
}

#[test]
fn w5_steps_are_deleted_with_their_job() {
    on_both_stores(async |world| {
        program(fulfil);
        for ending in 0..5 {
            world.order().await;
            world.await_wait("payment").await;
            let end = move |mut room: Entity<Room>| async move {
                match ending {
                    0 => assert!(
                        room.signal_job("order", "payment", &1)
                            .await
                            .unwrap()
                            .is_accepted()
                    ),
                    1 => assert!(room.cancel_job("order")),
                    2 => room.delete(),
                    _ => room.expire_after(Duration::from_secs(1)),
                }
            };
            match ending {
                4 => assert!(world.client.cancel_job("room", "a", "order").await.unwrap()),
                _ => world.change("a", end).await,
            }
            world.await_no_job().await;
            sleep(2_000).await;
            let usage = world.client.usage(shard_of("a")).await.unwrap();
            let left = usage.keys.iter().map(|key| key.space);
            // The frame of a record with receipts counts as receipts.
            let left = left.map(|space| space.state_bytes + space.row_bytes);
            assert_eq!(left.sum::<u64>() + usage.deleted_bytes, 0, "{ending}");
        }
    });
}

#[test]
fn steps_have_limits_of_their_own() {
    simulate(async {
        let world = World::with(rooms).await;
        let all_maps = async |mut room: Entity<Room>| {
            for map in 0..funk_state::limits::MAX_COLLECTIONS {
                SCORES.named(map.to_string()).put(&mut room, "k", &1);
            }
            let name = "n".repeat(funk_state::limits::MAX_NAME_BYTES);
            room.start_job_with(&name, RetryPolicy::default().backoff(HOUR));
            room.start_job_with("order", RetryPolicy::default().attempts(1));
            let error = room.signal_job("order", &(name + "n"), &1).await;
            assert_eq!(error.unwrap_err().kind(), funk_state::ErrorKind::TooLarge);
        };
        program(fulfil);
        world.change("a", all_maps).await;
        world.await_wait("payment").await;
        for round in 0..4 {
            world
                .change("a", move |mut room| async move {
                    for number in 0..funk_state::limits::MAX_UNREAD_SIGNALS / 4 {
                        let name = format!("{round} {number}");
                        assert!(
                            room.signal_job("order", &name, &1)
                                .await
                                .unwrap()
                                .is_accepted()
                        );
                        // In place of so many steps.
                        SCORES.named("funk.job order").put(&mut room, name, &1);
                    }
                })
                .await;
        }
        world
            .change("a", async |mut room| {
                let error = room.signal_job("order", "more", &1).await.unwrap_err();
                assert!(error.to_string().contains("at most 10000"), "{error}");
                // In place of the rows that the library may keep for itself.
                for number in 0..8 {
                    SCORES
                        .named("funk.job order")
                        .put(&mut room, format!("own {number}"), &1);
                }
            })
            .await;
        // The other signals have woken it (rule W16).
        world.await_wait("payment").await;
        assert!(world.signal("payment", 1).await);
        // The next step is one too many, but the handler of that failure has room for its own.
        until(async || world.room().await.text.contains("at most 10000")).await;
    });
}
