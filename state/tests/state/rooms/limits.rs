//! Rules W19 to W21: limits for steps.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::future::pending;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use funk_state::backup::IfNotEmpty;
use funk_state::{BoxError, Job, Limit, LimitNumbers, RetryPolicy, StepOptions};
use futures_util::TryStreamExt;
use futures_util::future::{try_join, try_join_all};
use tokio::time::Instant;

use super::positions::version_2;
use super::steps::{EFFECTS, HOUR, effect, outside, program};
use super::workflows::{SECOND, fail};
use super::*;
use crate::counter::sleep;
use crate::world::Mishap;

const MAIL: Limit = Limit::new("mail");
const ONE: Limit = MAIL.concurrency(1);
/// The first letter of an entity's key is its tenant.
const KEYS: [&str; 8] = ["x1", "x2", "x3", "x4", "y1", "y2", "z1", "z2"];

thread_local! {
    /// The tenants of the calls in flight, and the most that there have been: in all, and of one tenant.
    static IN_FLIGHT: RefCell<Vec<String>> = RefCell::default();
    static PEAKS: Cell<(usize, usize)> = Cell::default();
    static STARTS: RefCell<Vec<Instant>> = RefCell::default();
}

fn key_of(job: &Job<Room>) -> String {
    String::from_utf8_lossy(job.key()).into_owned()
}

async fn provider(key: String) -> Result<(), BoxError> {
    let tenant = key[..1].to_owned();
    IN_FLIGHT.with_borrow_mut(|all| {
        all.push(tenant.clone());
        let (own, peaks) = (all.iter().filter(|it| **it == tenant).count(), PEAKS.get());
        PEAKS.set((peaks.0.max(all.len()), peaks.1.max(own)));
    });
    STARTS.with_borrow_mut(|starts| starts.push(Instant::now()));
    effect(key);
    sleep(150).await;
    IN_FLIGHT.with_borrow_mut(|all| all.remove(all.iter().position(|it| *it == tenant).unwrap()));
    Ok(())
}

fn under(limit: Limit) -> StepOptions<'static> {
    StepOptions::new().limit(limit)
}

async fn send(job: &Job<Room>, step: &str, limit: Limit) -> Result<(), BoxError> {
    let key = key_of(job);
    let options = under(limit.key(&key[..1]));
    job.step_with_options(step, options, |_| provider(key.clone()))
        .await
}

async fn hang(job: &Job<Room>, limit: Limit) -> Result<(), BoxError> {
    let action = |_| {
        effect(key_of(job));
        pending::<Result<(), BoxError>>()
    };
    job.step_with_options("send", under(limit), action).await
}

/// Runs `first` in the first attempt on the entity `a`, and otherwise a step under [`ONE`].
fn holder<F>(first: impl Fn(Job<Room>) -> F + Copy + Send + 'static)
where
    F: Future<Output = Result<(), BoxError>> + Send + 'static,
{
    program(move |job| async move {
        match job.key() == "a" && EFFECTS.with_borrow(Vec::is_empty) {
            true => first(job).await,
            false => send(&job, "send", ONE).await,
        }
    });
}

/// A test that misses an admission fails soon.
async fn sent(count: usize) -> Vec<String> {
    let all = until(async || EFFECTS.with_borrow(Vec::len) >= count);
    let is_complete = tokio::time::timeout(TIMEOUT, all).await.is_ok();
    let effects = EFFECTS.with_borrow(Vec::clone);
    assert!(is_complete, "not {count} steps have begun: {effects:?}");
    effects
}

fn paused() -> LimitNumbers {
    let mut numbers = LimitNumbers::default();
    numbers.concurrency = Some(0);
    numbers
}

async fn with_indexes() -> (World, Tap) {
    let mut tap = Tap::default();
    tap.has_indexes = true;
    let store = tap.clone();
    (World::with(move || rooms().store(store.clone())).await, tap)
}

impl World {
    async fn start_on(&self, key: &'static str) {
        self.change(key, async |mut room| room.start_job("order"))
            .await;
    }

    /// Waits until the limit has so many steps that run, and so many that wait.
    async fn await_counts(&self, counts: (u64, u64)) {
        let seen = Cell::new(None);
        let is_reached = until(async || {
            let limit = self.client.step_limits().await.unwrap_or_default().pop();
            seen.set(limit.map(|limit| (limit.running, limit.waiting)));
            seen.get() == Some(counts)
        });
        _ = tokio::time::timeout(TIMEOUT, is_reached).await;
        assert_eq!(seen.get(), Some(counts));
    }

    /// Pauses the limit, and queues one job after the other.
    async fn queue(&self, keys: &[&'static str]) {
        self.client.override_limit("mail", paused()).await.unwrap();
        for (key, count) in keys.iter().zip(1..) {
            self.start_on(key).await;
            self.await_counts((0, count)).await;
            sleep(2).await;
        }
    }

    fn admitter(&self) -> u16 {
        let mut keys = (0..).map(|number: u32| number.to_string());
        self.owner(&keys.find(|key| shard_of(key).0 == 0).unwrap())
    }
}

#[test]
fn w20_no_more_steps_run_than_the_limit_and_each_key_allow() {
    on_both_stores(async |world| {
        PEAKS.take();
        program(async |job| {
            let limit = MAIL.concurrency(4).per_key(2);
            let both = try_join(send(&job, "a", limit.clone()), send(&job, "b", limit));
            both.await.map(drop)
        });
        world.queue(&[]).await;
        for key in KEYS {
            world.start_on(key).await;
        }
        world.await_counts((0, 16)).await;
        world.client.reset_limit("mail").await.unwrap();
        world.await_counts((0, 0)).await;
        assert_eq!((sent(16).await.len(), PEAKS.get()), (16, (4, 2)));
    });
}

#[test]
fn w20_keys_take_turns_and_a_queue_writes_nothing() {
    simulate(async {
        let (world, tap) = with_indexes().await;
        program(async |job| send(&job, "send", ONE).await);
        world.queue(&KEYS).await;
        sleep(1_000).await;
        let commits = tap.commits.load(Relaxed);
        sleep(10_000).await;
        assert_eq!(tap.commits.load(Relaxed), commits);
        let job = world.client.jobs_of("room", "y1").await.unwrap().remove(0);
        assert_eq!((job.running, job.attempt, job.sleep), (false, 1, None));
        let step = &job.limits[0];
        assert_eq!(
            (&*step.limit, &*step.key, step.is_admitted),
            ("mail", "y", false)
        );
        let limit = world.client.step_limits().await.unwrap().remove(0);
        assert!(limit.is_overridden && limit.oldest_wait_ms >= Some(11_000));

        world.client.reset_limit("mail").await.unwrap();
        assert_eq!(sent(8).await.join(" "), "x1 y1 z1 x2 y2 z2 x3 x4");
    });
}

#[test]
fn w19_a_place_is_free_however_its_job_ends() {
    simulate(async {
        let mut world = World::with(rooms).await;
        let endings = "cancel abort retry start delete expire import restore crash";
        for ending in endings.split(' ') {
            holder(async |job| hang(&job, ONE).await);
            world.start_on("a").await;
            sent(1).await;
            world.start_on("b").await;
            world.await_counts((1, 1)).await;
            let client = &world.client;
            match ending {
                "cancel" => assert!(client.cancel_job("room", "a", "order").await.unwrap()),
                "abort" => assert!(client.abort_job("room", "a", "order", "no").await.unwrap()),
                "retry" => assert!(client.retry_job("room", "a", "order").await.unwrap()),
                "start" => world.start_on("a").await,
                "delete" => world.change("a", async |mut room| room.delete()).await,
                "expire" => {
                    let expire = async |mut room: Entity<Room>| room.expire_after(SECOND);
                    world.change("a", expire).await
                }
                "import" => {
                    let lines = client.export(shard_of("a"));
                    let lines = lines.map_ok(|line| serde_json::to_string(&line).unwrap());
                    let lines: Vec<_> = lines.try_collect().await.unwrap();
                    world.import(&lines).await;
                }
                "restore" => {
                    let backup = world.back_up().await;
                    world.restore(&backup, IfNotEmpty::Replace).await.unwrap();
                }
                _ => world.crash_owner().await,
            }
            world.await_counts((0, 0)).await;
            until(async || sent(2).await.contains(&"b".to_owned())).await;
            world.await_no_job().await;
        }
    });
}

#[test]
fn w19_a_step_that_ends_without_a_commit_frees_its_place_while_its_job_runs() {
    simulate(async {
        let world = World::with(rooms).await;
        for ending in ["error", "cut off", "race"] {
            holder(move |job| async move {
                let hanging = |_| {
                    effect("a");
                    pending::<Result<(), BoxError>>()
                };
                match ending {
                    "error" => {
                        _ = job
                            .step_with_options("send", under(ONE), |_| fail("a", "down"))
                            .await
                    }
                    "cut off" => _ = tokio::time::timeout(SECOND, hang(&job, ONE)).await,
                    _ => {
                        let race = job.race("race").timeout(SECOND);
                        race.step_with_options("send", under(ONE), hanging).await?;
                    }
                }
                pending().await
            });
            world.start_on("a").await;
            sent(1).await;
            world.start_on("b").await;
            assert_eq!(sent(2).await, ["a", "b"]);
            world.await_counts((0, 0)).await;
        }
    });
}

/// The owner ends a race with a commit, during which its steps still run. So a loser can ask for a place after it has lost.
#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn w19_a_step_that_is_dropped_at_any_moment_frees_its_place() {
    on_both_stores(async |world| {
        for (is_race, hangs) in [(true, true), (true, false), (false, true), (false, false)] {
            let mut outcomes = BTreeSet::new();
            for timeout in [0, 1, 2, 3, 5, 8, 13, 21, 34, 55, 89, 144].map(Duration::from_millis) {
                holder(move |job| async move {
                    let action = |_| async move {
                        effect("begun");
                        if hangs {
                            pending::<()>().await;
                        }
                        Ok::<_, BoxError>(())
                    };
                    if is_race {
                        let race = job.race("race").timeout(timeout);
                        race.step_with_options("send", under(ONE), action).await?;
                    } else {
                        let step = job.step_with_options("send", under(ONE), action);
                        _ = tokio::time::timeout(timeout, step).await;
                    }
                    effect("dropped");
                    pending().await
                });
                world.start_on("a").await;
                until(async || EFFECTS.with_borrow(|all| all.iter().any(|it| it == "dropped")))
                    .await;
                let count = EFFECTS.with_borrow(Vec::len);
                outcomes.insert(count);
                world.start_on("b").await;
                assert_eq!(sent(count + 1).await[count], "b");
                world.await_counts((0, 0)).await;
            }
            assert_eq!(outcomes.len(), 2, "the timeouts miss the step's beginning");
        }
    });
}

#[test]
fn w19_a_failed_attempt_holds_no_place_during_its_backoff() {
    simulate(async {
        let world = World::with(rooms).await;
        holder(async |job| {
            let other = job.step("other", async |_| {
                sleep(500).await;
                Err::<(), _>("down")
            });
            try_join(hang(&job, ONE), other).await.map(drop)
        });
        world.order_with(RetryPolicy::default().backoff(HOUR)).await;
        world.await_job(|job| job.failures == 1).await;
        world.start_on("b").await;
        assert_eq!(sent(2).await, ["a", "b"]);
        // Neither that backoff nor a queue makes a job late.
        world.queue(&["c"]).await;
        sleep(75_000).await;
        assert_eq!(world.warning("jobs-late"), None);
    });
}

#[test]
fn w19_a_job_that_queues_between_its_attempts_still_runs_out_of_them() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| {
            let (options, attempt) = (under(MAIL.rate(1, 2 * SECOND)), job.attempt().to_string());
            job.step_with_options("send", options, |_| fail(&attempt, "down"))
                .await
        });
        world.order_with(RetryPolicy::default().attempts(3)).await;
        let job = world
            .await_job(|job| !job.running && !job.limits.is_empty())
            .await;
        assert_eq!(sent(3).await, ["1", "2", "3"]);
        assert_eq!(job.last_error.as_deref(), Some("down"));
        assert_eq!(world.failure().await, "down");
    });
}

#[test]
fn w19_a_backlog_runs_under_the_lower_numbers_of_a_new_program() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| send(&job, "send", MAIL.concurrency(5)).await);
        world.queue(&KEYS[..4]).await;
        sleep(1_000).await;
        program(async |job| send(&job, "send", ONE).await);
        world.client.reset_limit("mail").await.unwrap();
        assert_eq!(sent(4).await, KEYS[..4]);
        assert_eq!(PEAKS.get(), (1, 1));
    });
}

#[test]
fn w19_a_job_whose_new_code_runs_another_step_first_gives_up_its_place() {
    simulate(async {
        let mut world = World::with(rooms).await;
        program(async |job| send(&job, "send", ONE).await);
        world.queue(&["a", "a2"]).await;
        sleep(1_000).await;
        // Under the same version the attempt would fail (W26), which frees its place anyway.
        world.restart_with(version_2).await;
        holder(async |job| {
            let action = |_| {
                effect("new");
                pending::<Result<(), BoxError>>()
            };
            job.step("new", action).await
        });
        world.client.reset_limit("mail").await.unwrap();
        assert_eq!(sent(2).await, ["new", "a2"]);
    });
}

#[test]
fn w19_a_retry_and_a_try_that_a_move_repeats_queue_again() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| {
            let options = under(MAIL.rate(2, HOUR)).policy(RetryPolicy::default());
            let action = async |own: funk_state::StepTry| {
                effect(own.number);
                match own.number {
                    1 => Err::<(), _>("down"),
                    _ => pending().await,
                }
            };
            job.step_with_options("send", options, action).await
        });
        world.order().await;
        sent(2).await;
        world.nodes[&world.owner("a")].cluster.leave().await;
        world.await_counts((0, 1)).await;
        assert_eq!(sent(2).await, ["1", "2"]);
    });
}

#[test]
fn w19_an_admission_just_before_a_suspension_wakes_the_job() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| send(&job, "send", ONE).await);
        world.queue(&["a"]).await;
        world.await_job(|job| job.running).await;
        // The admission, and then the suspension, wait for this lock.
        let locking = world.begin("a", async |_| sleep(1_000).await);
        sleep(5).await;
        world.client.reset_limit("mail").await.unwrap();
        locking.await.unwrap().unwrap();
        assert_eq!(sent(1).await, ["a"]);
    });
}

#[test]
fn w19_a_job_with_more_steps_than_tickets_runs_them_all_in_order() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| {
            let names = Vec::from_iter((0..70).map(|number| number.to_string()));
            let step = async |name: &String| {
                let options = under(MAIL.concurrency(30));
                job.step_with_options(name, options, |_| outside(name, ()))
                    .await
            };
            try_join_all(Vec::from_iter(names.iter().map(step)))
                .await
                .map(drop)
        });
        world.queue(&[]).await;
        world.order().await;
        world.await_counts((0, 64)).await;
        world.client.reset_limit("mail").await.unwrap();
        world.await_no_job().await;
        let sent = sent(70).await;
        assert_eq!((sent.len(), &*sent[0], &*sent[69]), (70, "0", "69"));
    });
}

#[test]
fn w19_a_limited_step_inside_another_is_rejected_and_uses_no_attempt() {
    simulate(async {
        let world = World::with(rooms).await;
        program(async |job| job.step("outer", |_| send(&job, "inner", ONE)).await);
        world.order_with(RetryPolicy::default().attempts(1)).await;
        let job = world.await_job(|job| job.failures >= 2).await;
        assert!(job.last_error.unwrap().contains("can deadlock"));
        assert_eq!((job.attempt, sent(0).await.len()), (1, 0));
    });
}

#[test]
fn w20_no_step_is_admitted_before_its_grant_is_durable() {
    simulate(async {
        let (world, tap) = with_indexes().await;
        program(async |job| send(&job, "send", ONE).await);
        let mut keys = KEYS.into_iter();
        let key = keys.find(|key| world.owner(key) != world.admitter());
        world.queue(&[key.unwrap()]).await;
        sleep(1_000).await;
        tap.plan(Mishap::Delayed);
        let meanwhile = async {
            tap.has_struck().await;
            sleep(2_000).await;
            assert!(sent(0).await.is_empty());
        };
        _ = tokio::join!(world.client.reset_limit("mail"), meanwhile);
        world.client.reset_limit("mail").await.unwrap();
        sent(1).await;
    });
}

#[test]
fn w21_no_period_exceeds_the_rate_although_steps_begin_late_and_shard_0_moves() {
    const PERIOD: Duration = Duration::from_secs(10);
    simulate(async {
        let mut world = World::with(rooms).await;
        program(async |job| send(&job, "send", MAIL.rate(2, PERIOD)).await);
        world.queue(&KEYS[..4]).await;
        sleep(1_000).await;
        let locks = [KEYS[0], KEYS[1]].map(|key| world.begin(key, async |_| sleep(8_000).await));
        sleep(5).await;
        world.client.reset_limit("mail").await.unwrap();
        for lock in locks {
            lock.await.unwrap().unwrap();
        }
        world.await_counts((0, 2)).await;
        let admitter = world.admitter();
        world.stop(admitter).await;
        world.start(admitter).await;
        sent(4).await;
        let starts = STARTS.take();
        assert!(starts.windows(3).all(|three| three[2] - three[0] >= PERIOD));
    });
}
