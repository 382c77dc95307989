//! Rules W34 and W35: runs, which have an argument and a result, and children.

use std::time::Duration;

use funk_state::backup::IfNotEmpty;
use funk_state::limits::{MAX_RUN_VALUE_BYTES, MAX_RUNS};
use funk_state::{
    BoxError, EntityClient, ErrorKind, GiveUp, Job, JobFunction, JobStatus, RetryPolicy, RunError,
};
use futures_util::TryStreamExt;
use futures_util::future::{join, join_all, try_join_all};

use super::steps::{EFFECTS, effect, effects, outside};
use super::*;
use crate::counter::sleep;

const TREE: JobFunction<Node, u64> = JobFunction::new("room", "tree");
const ECHO: JobFunction<String, String> = JobFunction::new("room", "echo");
const FOREVER_MS: u64 = 1 << 40;
/// The handler of a failure posts its node's id plus this.
const UNDONE: u64 = 1_000_000;

/// What one run does. It posts its id, and returns the sum of that and of its children's results.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Node {
    id: u64,
    key: String,
    children: Vec<Node>,
    /// How long a step takes that runs beside the children.
    step_ms: u64,
    /// It sleeps after the children have ended.
    sleep_ms: u64,
    end: End,
    /// How its parent runs it.
    is_detached: bool,
    timeout_ms: Option<u64>,
    attempts: Option<u32>,
}

#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
enum End {
    #[default]
    Return,
    GiveUp,
    /// The step beside the children fails until the room has a value.
    NeedsValue,
}

fn node(id: u64, key: &str) -> Node {
    let key = key.to_owned();
    Node {
        id,
        key,
        ..Node::default()
    }
}

impl Node {
    fn with(self, children: impl IntoIterator<Item = Node>) -> Self {
        let children = children.into_iter().collect();
        Self { children, ..self }
    }

    fn sleeping(self, sleep_ms: u64) -> Self {
        Self { sleep_ms, ..self }
    }

    fn ids(&self) -> Vec<u64> {
        let below = self.children.iter().flat_map(Self::ids);
        below.chain([self.id]).collect()
    }
}

async fn post_once(job: &Job<Room>, step: &str, number: u64) -> Result<(), BoxError> {
    let post = |room: &mut Entity<Room>| Ok(POSTS.append(room, &number).index());
    job.update_once(step, post).await.map(drop)
}

async fn tree(job: Job<Room>, own: Node) -> Result<u64, BoxError> {
    post_once(&job, "post", own.id).await?;
    let children = own.children.iter().map(|child| {
        let mut run = job.run(child.id.to_string(), TREE, child.key.clone(), child);
        if let Some(timeout_ms) = child.timeout_ms {
            run = run.timeout(Duration::from_millis(timeout_ms));
        }
        if let Some(attempts) = child.attempts {
            run = run.policy(RetryPolicy::default().attempts(attempts));
        }
        if child.is_detached {
            run.detached()
        } else {
            run
        }
        .into_future()
    });
    let beside = job.step("beside", async |_| {
        sleep(own.step_ms).await;
        match own.end == End::NeedsValue && job.snapshot().await?.value == 0 {
            true => Err(BoxError::from("the room has no value")),
            false => Ok(()),
        }
    });
    let (results, ()) = futures_util::try_join!(try_join_all(children), beside)?;
    if own.sleep_ms > 0 {
        let duration = Duration::from_millis(own.sleep_ms);
        job.sleep("pause", duration).await?;
    }
    match own.end {
        End::GiveUp => Err(GiveUp::new("no stock").into()),
        _ => Ok(own.id + results.iter().sum::<u64>()),
    }
}

/// A job that has failed for lack of a value is left alone, so it is kept.
async fn undo(job: Job<Room>, reason: String) -> Result<(), BoxError> {
    match job.argument::<Node>() {
        Ok(own) if job.name() == "tree" && !reason.ends_with("no value") => {
            effect(reason);
            post_once(&job, "undo", UNDONE + own.id).await
        }
        _ => Ok(()),
    }
}

fn functions() -> EntitiesBuilder {
    let echo = async |_, text: String| Ok(text.repeat(2));
    let kind = kind().function(TREE, tree).function(ECHO, echo);
    Entities::builder().kind(kind.on_job_failed(undo))
}

fn slow_store() -> SimulatedStore {
    let mut faults = StoreFaults::default();
    faults.latency = Duration::from_millis(5);
    SimulatedStore::new(faults)
}

fn on_both_stores(test: impl AsyncFn(World)) {
    simulate(async { test(World::with(functions).await).await });
    EFFECTS.take();
    let store = slow_store();
    simulate(async { test(World::with(move || functions().store(store.clone())).await).await });
}

async fn run(client: &EntityClient, own: &Node) -> Result<u64, RunError> {
    let call = client.run(TREE, own.key.clone(), own);
    call.timeout(TIMEOUT).await
}

fn reason(outcome: Result<u64, RunError>) -> String {
    match outcome {
        Err(RunError::Failed(reason)) => reason,
        other => panic!("the run has not failed: {other:?}"),
    }
}

impl World {
    async fn start_tree(&self, own: &Node) -> String {
        let call = self.client.run(TREE, own.key.clone(), own);
        call.start().await.unwrap()
    }

    async fn result(&self, key: &'static str, id: &str) -> Result<u64, RunError> {
        self.client.run_result(TREE, key, id, 10 * TIMEOUT).await
    }

    async fn jobs_in(&self, key: &'static str) -> Vec<JobStatus> {
        self.client.jobs_of("room", key).await.unwrap()
    }

    /// Waits until so many jobs of the room sleep.
    async fn until_asleep(&self, key: &'static str, count: usize) {
        let asleep = |jobs: Vec<JobStatus>| jobs.iter().filter(|job| job.sleep.is_some()).count();
        until(async || asleep(self.jobs_in(key).await) == count).await;
    }

    async fn sorted_posts(&self, keys: &[&'static str]) -> Vec<u64> {
        let mut posts = Vec::new();
        for key in keys {
            posts.extend(self.peek(key).await.1);
        }
        posts.sort_unstable();
        posts
    }

    async fn delete(&self, key: &'static str) {
        self.change(key, async |mut room| room.delete()).await;
    }
}

#[test]
fn w34_overlapping_callers_get_their_own_results_also_beyond_the_limit_of_runs() {
    on_both_stores(async |world| {
        let ids = Vec::from_iter(1..=3 * MAX_RUNS as u64);
        let nodes = Vec::from_iter(ids.iter().map(|id| node(*id, "a").sleeping(300)));
        let runs = nodes.iter().map(|own| run(&world.client, own));
        assert_eq!(try_join_all(runs).await.unwrap(), ids);
        assert_eq!(world.sorted_posts(&["a"]).await, ids);
    });
}

#[test]
fn w34_a_retried_request_gets_the_same_run_and_another_argument_is_refused() {
    on_both_stores(async |world| {
        let call = |id| {
            let own = node(id, "a").sleeping(5_000);
            world.client.run(TREE, "a", &own).idempotency_key("k")
        };
        let Err(RunError::Running(id)) = call(1).timeout(Duration::from_secs(1)).await else {
            panic!("the run has ended");
        };
        assert_eq!(call(1).await.unwrap(), 1);
        assert_eq!(call(1).await.unwrap(), 1);
        assert_eq!(world.result("a", &id).await.unwrap(), 1);
        let refusal = call(2).start().await.unwrap_err();
        assert_eq!(refusal.kind(), ErrorKind::KeyReused);
        assert_eq!(world.sorted_posts(&["a"]).await, [1]);
    });
}

#[test]
fn w34_a_step_that_runs_again_gets_the_same_run() {
    const OUTER: JobFunction<(), u64> = JobFunction::new("room", "outer");
    thread_local!(static CLIENT: RefCell<Option<EntityClient>> = const { RefCell::new(None) });
    async fn outer(job: Job<Room>, (): ()) -> Result<u64, BoxError> {
        let client = CLIENT.with_borrow(Clone::clone).unwrap();
        job.step("call", async |_| {
            let result = run(&client, &node(7, "b")).await?;
            effect(result);
            match EFFECTS.with_borrow(Vec::len) {
                1 => Err(BoxError::from("the first try fails")),
                _ => Ok(result),
            }
        })
        .await
    }
    simulate(async {
        let kind = || kind().function(TREE, tree).function(OUTER, outer);
        let world = World::with(move || Entities::builder().kind(kind())).await;
        CLIENT.set(Some(world.client.clone()));
        assert_eq!(world.client.run(OUTER, "a", &()).await.unwrap(), 7);
        assert_eq!(effects(2).await, ["7", "7"]);
        assert_eq!(world.sorted_posts(&["b"]).await, [7]);
        CLIENT.take();
    });
}

#[test]
fn w34_a_run_without_a_result_gives_an_error() {
    on_both_stores(async |world| {
        let (client, end) = (&world.client, End::GiveUp);
        let failed = run(
            client,
            &Node {
                end,
                ..node(1, "a")
            },
        )
        .await;
        assert_eq!(reason(failed), "no stock");

        let id = world.start_tree(&node(2, "a").sleeping(FOREVER_MS)).await;
        assert!(client.cancel_job("room", "a", &id).await.unwrap());
        assert_eq!(reason(world.result("a", &id).await), "it was cancelled");
        let unknown = world.result("b", &id).await;
        assert!(matches!(unknown, Err(RunError::NotFound)), "{unknown:?}");

        let other = JobFunction::<u8, u64>::new("room", "tree");
        let unreadable = reason(client.run(other, "a", &1).await);
        assert!(
            unreadable.contains("argument cannot be read"),
            "{unreadable}"
        );
    });
}

#[test]
fn w34_an_argument_or_a_result_that_is_too_large_gives_an_error() {
    simulate(async {
        let world = World::with(functions).await;
        let echo = |bytes| world.client.run(ECHO, "a", &"x".repeat(bytes));
        assert_eq!(echo(1).await.unwrap(), "xx");
        let refusal = echo(MAX_RUN_VALUE_BYTES).start().await.unwrap_err();
        assert_eq!(refusal.kind(), ErrorKind::TooLarge);
        let failure = echo(MAX_RUN_VALUE_BYTES / 2).await.unwrap_err();
        assert!(
            failure.to_string().contains("cannot be stored"),
            "{failure}"
        );
    });
}

#[test]
fn w34_a_caller_that_has_locked_the_entity_of_its_run_gets_an_error_at_once() {
    simulate(async {
        let world = World::with(functions).await;
        let client = world.client.clone();
        let handler = move |room: Entity<Room>| {
            let client = client.clone();
            async move {
                effect(run(&client, &node(1, "a")).await.unwrap_err());
                drop(room);
            }
        };
        world.change("a", handler).await;
        assert!(effects(1).await[0].contains("has locked its entity"));
    });
}

#[test]
fn w34_a_day_after_its_end_nothing_is_left_of_a_run_and_its_children() {
    const PARENT: JobFunction<(), String> = JobFunction::new("room", "parent");
    async fn parent(job: Job<Room>, (): ()) -> Result<String, BoxError> {
        job.run("child", ECHO, "b", &"x".to_owned()).await
    }
    simulate(async {
        let kind = || kind().function(ECHO, async |_, text| Ok(text));
        let world =
            World::with(move || Entities::builder().kind(kind().function(PARENT, parent))).await;
        let exists = async |key| world.client.get("room", key).await.unwrap().is_some();
        let id = world.client.run(PARENT, "a", &()).start().await.unwrap();
        for (hours, has_outcome) in [(23, true), (2, false)] {
            sleep(5_000).await;
            for node in world.nodes.values() {
                let environment = node.cluster.environment();
                let wanted = environment.wall_nanos() + hours * 3_600_000_000_000;
                environment.set_wall(0);
                environment.set_wall(wanted - environment.wall_nanos());
            }
            sleep(30_000).await;
            let outcome = world.client.run_result(PARENT, "a", &id, TIMEOUT).await;
            assert_eq!(outcome.is_ok(), has_outcome, "{outcome:?}");
            assert_eq!((exists("a").await, exists("b").await), (has_outcome, false));
        }
    });
}

#[test]
fn w35_a_child_goes_on_while_its_parent_is_retried() {
    simulate(async {
        let world = World::with(functions).await;
        let parent = Node {
            attempts: None,
            ..needing_value(node(1, "a").with([node(2, "b").sleeping(20_000)]))
        };
        let id = world.start_tree(&parent).await;
        sleep(10_000).await;
        world.change("a", async |mut room| room.value = 1).await;
        assert_eq!(world.result("a", &id).await.unwrap(), 3);
        assert_eq!(world.peek("b").await.1, [2]);
    });
}

#[test]
fn w34_parents_cannot_take_the_places_of_their_children() {
    simulate(async {
        let world = World::with(functions).await;
        let leaves = |first| (first..first + 3).map(|id| node(id, "a"));
        let middle = |id| node(id, "a").with(leaves(id + 1));
        let roots = (0..MAX_RUNS as u64).map(|it| node(10 * it, "a").with([middle(10 * it + 1)]));
        let roots = Vec::from_iter(roots);
        let sums = try_join_all(roots.iter().map(|root| run(&world.client, root))).await;
        let expected = roots.iter().map(|root| root.ids().iter().sum::<u64>());
        assert_eq!(sums.unwrap(), Vec::from_iter(expected));
    });
}

#[test]
fn w35_operators_see_the_family_and_a_replay_starts_no_child_again() {
    on_both_stores(async |world| {
        let children = [
            node(2, "b").sleeping(FOREVER_MS),
            node(3, "c").sleeping(500),
        ];
        let id = world.start_tree(&node(1, "a").with(children)).await;
        sleep(10_000).await;
        let (parent, child) = (&world.jobs_in("a").await[0], &world.jobs_in("b").await[0]);
        assert_eq!((parent.open_children, &parent.sleep), (1, &None));
        assert_eq!(parent.children[0].job, child.job);
        assert_eq!(child.parent.as_ref().unwrap().job, id);
    });
}

#[test]
fn w35_the_end_of_a_child_just_before_a_suspension_wakes_the_parent() {
    let store = slow_store();
    simulate(async {
        let world = World::with(move || functions().store(store.clone())).await;
        for step_ms in (100..400).step_by(3) {
            let child = Node {
                step_ms: 200,
                ..node(2, "b")
            };
            let parent = Node {
                step_ms,
                ..node(1, "a").with([child])
            };
            assert_eq!(run(&world.client, &parent).await.unwrap(), 3);
        }
    });
}

#[test]
fn w35_a_parent_that_is_cancelled_aborted_or_deleted_aborts_all_but_its_detached_children() {
    // More than one commit aborts.
    const CHILDREN: u64 = 140;
    for how in ["cancel", "abort", "delete"] {
        simulate(async {
            let world = World::with(functions).await;
            let is_detached = true;
            let detached = Node {
                is_detached,
                ..node(0, "g").sleeping(30_000)
            };
            let keys = ["b", "c", "d", "e", "f"];
            let child = |id| node(id, keys[id as usize % 5]).sleeping(FOREVER_MS);
            let parent = node(999, "a").with((1..=CHILDREN).map(child).chain([detached]));
            let id = world.start_tree(&parent).await;
            for key in keys {
                world.until_asleep(key, CHILDREN as usize / 5).await;
            }
            world.until_asleep("g", 1).await;
            let client = &world.client;
            match how {
                "cancel" => assert!(client.cancel_job("room", "a", &id).await.unwrap()),
                "abort" => assert!(client.abort_job("room", "a", &id, "x").await.unwrap()),
                _ => world.delete("a").await,
            }
            sleep(40_000).await;
            let expected = (1..=CHILDREN).chain(UNDONE + 1..=UNDONE + CHILDREN);
            assert_eq!(world.sorted_posts(&keys).await, Vec::from_iter(expected));
            assert_eq!(world.sorted_posts(&["g"]).await, [0]);
            assert!(world.jobs_in("g").await.is_empty());
        });
    }
}

#[test]
fn w35_a_child_without_a_result_fails_its_parent_which_aborts_the_others() {
    on_both_stores(async |world| {
        let (end, timeout_ms) = (End::GiveUp, Some(2_000));
        let endless = || node(2, "b").sleeping(FOREVER_MS);
        let failing = Node {
            end,
            ..node(2, "b").sleeping(2_000)
        };
        let late = Node {
            timeout_ms,
            ..endless()
        };
        for (child, expected) in [
            (failing, "no stock"),
            (late, "it has timed out after 2s"),
            (endless(), "it was cancelled"),
            (endless(), "its entity was deleted"),
        ] {
            let sibling = node(3, "c").sleeping(FOREVER_MS);
            let id = world.start_tree(&node(1, "a").with([child, sibling])).await;
            join(world.until_asleep("b", 1), world.until_asleep("c", 1)).await;
            let child = world.jobs_in("b").await.remove(0).job;
            match expected {
                "it was cancelled" => _ = world.client.cancel_job("room", "b", &child).await,
                "its entity was deleted" => world.delete("b").await,
                _ => {}
            }
            let failure = reason(world.result("a", &id).await);
            assert_eq!(failure, format!("the child \"2\" has failed: {expected}"));
            assert_eq!(world.await_posts("c", 2).await, [3, UNDONE + 3]);
            world.delete("c").await;
        }
    });
}

#[test]
fn w35_a_queued_child_whose_entity_is_deleted_is_found_missing() {
    simulate(async {
        let world = World::with(functions).await;
        let first = (1..=MAX_RUNS as u64 + 4).map(|id| node(id, "b").sleeping(FOREVER_MS));
        world.start_tree(&node(0, "c").with(first)).await;
        world.until_asleep("b", MAX_RUNS + 4).await;
        let id = world.start_tree(&node(0, "a").with([node(99, "b")])).await;
        sleep(5_000).await;
        world.delete("b").await;
        let failure = reason(world.result("a", &id).await);
        assert!(failure.contains("no longer exists"), "{failure}");
    });
}

#[test]
fn w35_a_child_that_loses_its_race_compensates_and_can_start_anew() {
    const RACING: JobFunction<(), Vec<String>> = JobFunction::new("room", "racing");
    async fn racing(job: Job<Room>, (): ()) -> Result<Vec<String>, BoxError> {
        let (child, mut winners) = (node(2, "b").sleeping(10_000), Vec::new());
        for seconds in [2, 60] {
            let race = job.race(&format!("race-{seconds}"));
            let race = race.child(job.run("child", TREE, "b", &child));
            let winner = race.timeout(Duration::from_secs(seconds)).await?;
            winners.push(winner.map_or("nobody".to_owned(), |winner| winner.name));
        }
        Ok(winners)
    }
    simulate(async {
        let kind = || kind().function(TREE, tree).function(RACING, racing);
        let world = World::with(move || Entities::builder().kind(kind().on_job_failed(undo))).await;
        let id = world.client.run(RACING, "a", &()).start().await.unwrap();
        sleep(8_000).await;
        let waiting = world.jobs_in("a").await.remove(0);
        assert_eq!((waiting.signal, waiting.children.len()), (None, 1));
        let winners = world.client.run_result(RACING, "a", &id, TIMEOUT).await;
        assert_eq!(winners.unwrap(), ["nobody", "child"]);
        assert_eq!(world.peek("b").await.1, [2, UNDONE + 2, 2]);
    });
}

#[test]
fn w35_a_child_loses_its_race_to_an_error_once_the_job_handles_that() {
    const RACING: JobFunction<(), ()> = JobFunction::new("room", "racing");
    async fn racing(job: Job<Room>, (): ()) -> Result<(), BoxError> {
        let flaky = async |_| {
            sleep(2_000).await;
            effect("try");
            Err::<u64, BoxError>("declined".into())
        };
        let child = job.run("child", TREE, "b", &node(2, "b").sleeping(FOREVER_MS));
        let outcome = job.race("race").child(child).step("flaky", flaky).await;
        // The first error ends the attempt, so the race runs again with the same child.
        if EFFECTS.with_borrow(Vec::len) < 2 {
            outcome?;
        }
        let for_ever = Duration::from_millis(FOREVER_MS);
        Ok(job.sleep("pause", for_ever).await?)
    }
    simulate(async {
        let kind = || kind().function(TREE, tree).function(RACING, racing);
        let world = World::with(move || Entities::builder().kind(kind().on_job_failed(undo))).await;
        world.client.run(RACING, "a", &()).start().await.unwrap();
        sleep(60_000).await;
        assert_eq!(world.peek("b").await.1, [2, UNDONE + 2]);
        assert_eq!(effects(3).await, ["try", "try", "it has lost its race"]);
    });
}

#[test]
fn w35_a_child_that_is_cut_off_compensates_and_one_that_is_called_again_starts_anew() {
    const TRYING: JobFunction<(), u32> = JobFunction::new("room", "trying");
    async fn trying(job: Job<Room>, (): ()) -> Result<u32, BoxError> {
        let endless = job.run("endless", TREE, "c", &node(3, "c").sleeping(FOREVER_MS));
        let beside = job.step("beside", async |_| {
            sleep(2_000).await;
            Ok::<_, BoxError>(())
        });
        tokio::select! {
            biased;
            ended = endless.into_future() => ended.map(drop)?,
            ended = beside => ended?,
        }
        let (end, mut failures) = (End::GiveUp, 0);
        for _ in 0..3 {
            let failing = job.run(
                "failing",
                TREE,
                "b",
                &Node {
                    end,
                    ..node(2, "b")
                },
            );
            failures += u32::from(failing.await.is_err());
        }
        job.sleep("pause", Duration::from_secs(10)).await?;
        Ok(failures)
    }
    simulate(async {
        let kind = || kind().function(TREE, tree).function(TRYING, trying);
        let world = World::with(move || Entities::builder().kind(kind().on_job_failed(undo))).await;
        let failures = world.client.run(TRYING, "a", &()).timeout(TIMEOUT).await;
        assert_eq!(failures.unwrap(), 3);
        assert_eq!(world.peek("b").await.1, [2, UNDONE + 2].repeat(3));
        assert_eq!(effects(4).await[0], "its parent has stopped waiting for it");
    });
}

#[test]
fn w34_a_run_has_the_name_of_its_function_and_restarts_itself_by_it() {
    const AGAIN: JobFunction<u64, (String, u64)> = JobFunction::new("room", "again");
    async fn again(job: Job<Room>, rounds: u64) -> Result<(String, u64), BoxError> {
        let round = job.update_once("count", |room| {
            room.value += 1;
            if room.value < rounds {
                room.start_job(job.name());
            }
            Ok(room.value)
        });
        Ok((job.name().to_owned(), round.await?))
    }
    simulate(async {
        let world = World::with(|| Entities::builder().kind(kind().function(AGAIN, again))).await;
        let result = world.client.run(AGAIN, "a", &3).await;
        assert_eq!(result.unwrap(), ("again".to_owned(), 3));
    });
}

#[test]
fn w35_a_kept_child_compensates_when_it_is_aborted() {
    on_both_stores(async |world| {
        let child = Node {
            timeout_ms: Some(10_000),
            ..needing_value(node(2, "b"))
        };
        let parent = node(1, "a").with([child, needing_value(node(3, "c"))]);
        let failure = reason(run(&world.client, &parent).await);
        assert!(failure.ends_with("timed out after 10s"), "{failure}");
        sleep(10_000).await;
        let posts = world.sorted_posts(&["b", "c"]).await;
        assert_eq!(posts, [2, 3, UNDONE + 2, UNDONE + 3]);
        let kept = world.client.failed_jobs(Some("tree"), Some("room"));
        assert!(kept.try_collect::<Vec<_>>().await.unwrap().is_empty());
    });
}

#[test]
fn w35_a_child_that_is_kept_after_its_abort_leaves_its_parent() {
    simulate(async {
        let keep = async |job: Job<Room>, _| Ok(job.keep_steps().await?);
        let kind = move || kind().function(TREE, tree).on_job_failed(keep);
        let world = World::with(move || Entities::builder().kind(kind())).await;
        let child = Node {
            timeout_ms: Some(10_000),
            ..needing_value(node(2, "b"))
        };
        world.start_tree(&node(1, "a").with([child])).await;
        sleep(30_000).await;
        for key in ["a", "b"] {
            let (kept, _) = world.client.ended_jobs_of("room", key).await.unwrap();
            assert!(kept[0].failure.ends_with("timed out after 10s"), "{kept:?}");
            assert!(kept[0].parent.is_none());
        }
    });
}

fn needing_value(own: Node) -> Node {
    let (end, attempts, step_ms) = (End::NeedsValue, Some(1), 3_000);
    Node {
        end,
        attempts,
        step_ms,
        ..own
    }
}

#[test]
fn w35_a_child_that_a_restored_parent_starts_again_has_the_same_ids() {
    const PARENT: JobFunction<(), ()> = JobFunction::new("room", "parent");
    const CHILD: JobFunction<(), ()> = JobFunction::new("room", "child");
    async fn parent(job: Job<Room>, (): ()) -> Result<(), BoxError> {
        job.step("first", async |_| Ok::<_, BoxError>(())).await?;
        job.sleep("pause", Duration::from_secs(60)).await?;
        // The child gives up, so each call starts it anew.
        for _ in 0..2 {
            _ = job.run("child", CHILD, "b", &()).await;
        }
        Ok(())
    }
    async fn child(job: Job<Room>, (): ()) -> Result<(), BoxError> {
        job.step("send", async |id| outside(id, ()).await).await?;
        Err(GiveUp::new("no stock").into())
    }
    simulate(async {
        let kind = || kind().function(PARENT, parent).function(CHILD, child);
        let world = World::with(move || Entities::builder().kind(kind())).await;
        world.client.run(PARENT, "a", &()).start().await.unwrap();
        world.until_asleep("a", 1).await;
        let backup = world.back_up().await;
        sleep(60_000).await;
        effects(2).await;
        world.restore(&backup, IfNotEmpty::Replace).await.unwrap();
        let ids = effects(3).await;
        assert!(ids[0] == ids[2] && ids[0] != ids[1], "{ids:?}");
    });
}

#[test]
fn w35_a_kept_child_keeps_its_parent_waiting_and_its_retry_starts_only_the_aborted_children_again()
{
    on_both_stores(async |world| {
        let kept = node(2, "b").with([node(3, "c"), node(4, "d").sleeping(20_000)]);
        let parent = node(1, "a").with([needing_value(kept)]);
        let id = world.start_tree(&parent).await;
        sleep(100_000).await;
        let child = world.jobs_in("a").await.remove(0).children.remove(0).job;
        assert!(world.jobs_in("b").await.is_empty());
        let (kept, _) = world.client.ended_jobs_of("room", "b").await.unwrap();
        assert_eq!(kept[0].parent.as_ref().unwrap().job, id);
        world.change("b", async |mut room| room.value = 1).await;
        assert!(world.client.retry_job("room", "b", &child).await.unwrap());
        assert_eq!(world.result("a", &id).await.unwrap(), 10);
        let posts = world.sorted_posts(&["a", "b", "c", "d"]).await;
        assert_eq!(posts, [1, 2, 3, 4, 4, UNDONE + 4]);
    });
}

/// A tree of three levels on four entities, whose shape and times follow from the seed.
fn generated(next_id: &mut u64, depth: u32) -> Node {
    let draw = |below: u64| Environment::current().next_seed() % below;
    *next_id += 1;
    let own = Node {
        step_ms: draw(1_500),
        sleep_ms: draw(2) * draw(3_000),
        ..node(*next_id, ["a", "b", "c", "d"][draw(4) as usize])
    };
    let count = if depth == 0 { 0 } else { 1 + draw(4) };
    own.with(Vec::from_iter(
        (0..count).map(|_| generated(next_id, depth - 1)),
    ))
}

#[test]
fn w35_each_child_runs_once_and_reports_once_while_nodes_crash() {
    let store = slow_store();
    simulate(async {
        let mut world = World::with(move || functions().store(store.clone())).await;
        let (mut next_id, mut roots) = (0, Vec::new());
        for round in 0..6 {
            let root = generated(&mut next_id, 2);
            roots.push((world.start_tree(&root).await, root));
            sleep(Environment::current().next_seed() % 2_000).await;
            world.stop(1 + round % 3).await;
            world.start(1 + round % 3).await;
            world.settle().await;
        }
        let client = &world.client;
        let results =
            (roots.iter()).map(|(id, root)| client.run_result(TREE, root.key.clone(), id, TIMEOUT));
        for (sum, (_, root)) in join_all(results).await.into_iter().zip(&roots) {
            assert_eq!(sum.unwrap(), root.ids().iter().sum::<u64>());
        }
        let posts = world.sorted_posts(&["a", "b", "c", "d"]).await;
        assert_eq!(posts, Vec::from_iter(1..=next_id));
    });
}
