//! Rule W34: runs, which have an argument and a result.

mod children;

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
