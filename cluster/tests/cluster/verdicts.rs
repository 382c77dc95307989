//! What fails a run of `sim::check`, and what does not.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use axum::Router;
use axum::routing::get;
use funk_cluster::node::runtime::Environment;
use funk_cluster::sim::{Check, TestCluster};
use funk_cluster::{App, BoxError, Entity, Index, Job, Kind, Message, RetryPolicy, cloned, key};
use tokio::sync::oneshot;

#[derive(serde::Serialize, serde::Deserialize)]
pub(crate) struct Note;

impl Message for Note {
    type Reply = Result<(), String>;
}

/// One seed without faults.
pub(crate) fn calm() -> Check {
    Check::new(0..1).fault_duration(Duration::ZERO)
}

/// A GET of `/KEY` returns the number, and a POST calls `change`.
pub(crate) fn numbers(kind: Kind<u64>, change: fn(&mut Entity<u64>)) -> App {
    let route = get(async |number: Entity<u64>| number.to_string())
        .post(async move |mut number: Entity<u64>| change(&mut number));
    App::new(key::path_segment(0), Router::new().route("/{key}", route)).kind(kind)
}

pub(crate) async fn post_once<M>(cluster: &TestCluster, _: &M) {
    assert_eq!(cluster.http().post("/ann", "").await.status(), 200);
}

/// The reason of the failure, or an empty text.
fn verdict(check: Check, kind: fn(Kind<u64>) -> Kind<u64>, change: fn(&mut Entity<u64>)) -> String {
    let outcome = check.run(
        || (),
        move |_| numbers(kind(Kind::new("k")), change),
        post_once,
    );
    outcome
        .err()
        .map(|report| report.failure.reason)
        .unwrap_or_default()
}

#[track_caller]
pub(crate) fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "no {part:?} in:\n{text}");
}

fn set_timer(number: &mut Entity<u64>) {
    number.set_timer("remind", Duration::ZERO);
}

#[test]
fn a_timer_without_a_handler_fails_unless_it_is_allowed() {
    let reason = verdict(calm().allow_failures("another"), |kind| kind, set_timer);
    assert_has(&reason, "timer remind of k \"ann\"");
    assert_has(&reason, "no `on_timer` handler");
    assert_eq!(
        verdict(calm().allow_failures("remind"), |kind| kind, set_timer),
        ""
    );
}

#[test]
fn w15_a_signal_that_a_strict_job_leaves_unread_fails() {
    async fn ignore(job: Job<u64>) -> Result<(), BoxError> {
        job.update(async |mut it| Ok(it.signal_job("pay", "paid", &1).await?))
            .await
            .map(drop)
    }
    let start: fn(&mut Entity<u64>) = |it| it.start_job("pay");
    let reason = verdict(calm(), |kind| kind.strict_jobs().job("pay", ignore), start);
    assert_has(
        &reason,
        "job pay of k \"ann\" has ended with unread signals",
    );
    assert_eq!(verdict(calm(), |kind| kind.job("pay", ignore), start), "");
}

#[test]
fn a_misspelt_job_fails() {
    let reason = verdict(
        calm(),
        |kind| kind.job("fulfil", async |_| Ok(())),
        |it| it.start_job("fulfill"),
    );
    assert_has(&reason, "job fulfill of k");
}

#[test]
fn a_job_that_uses_a_step_name_twice_fails() {
    let twice = |kind: Kind<u64>| {
        kind.on_job(async |job| {
            job.step("mail", async |_| Ok::<_, String>(())).await?;
            job.step("mail", async |_| Ok::<_, String>(())).await
        })
    };
    assert_has(&verdict(calm(), twice, |it| it.start_job("j")), "\"mail\"");
}

#[test]
fn a_step_that_is_retried_each_hour_fails() {
    let hourly = |kind: Kind<u64>| {
        kind.on_job(async |job| {
            let policy = RetryPolicy::default().backoff(Duration::from_secs(3_600));
            job.step_with("mail", policy, async |_| Err("no such mailbox"))
                .await
        })
    };
    assert_has(
        &verdict(calm(), hourly, |it| it.start_job("j")),
        "no such mailbox",
    );
}

#[test]
fn a_blocked_inbox_fails() {
    let reason = verdict(
        calm(),
        |kind| kind.on(async |_, Note| Err("no".to_owned())),
        |it| it.send("bob", Note),
    );
    assert_has(&reason, "message Note of k \"bob\"");
}

#[test]
fn work_that_recovers_or_gives_up_passes() {
    let kind = |kind: Kind<u64>| {
        let reason = "never".to_owned();
        kind.on_timer(async |it, _| {
            if it.attempt() < 12 {
                Err("not yet".into())
            } else {
                Ok(())
            }
        })
        .on_job(cloned(async move |job| {
            Err(format!("{} {reason}", job.name()).into())
        }))
    };
    let start = |it: &mut Entity<u64>| {
        set_timer(it);
        it.start_job_with("j", RetryPolicy::default().attempts(4));
    };
    assert_eq!(verdict(calm(), kind, start), "");
}

#[test]
fn an_index_that_leaves_out_an_old_entity_fails_a_rollout() {
    let old = |_: &()| numbers(Kind::new("k"), |it| **it = 1 << 20);
    let new = |_: &()| {
        numbers(
            Kind::new("k").index(Index::new("k", "long"), |it| ["x".repeat(*it as usize)]),
            |_| (),
        )
    };
    let report = calm()
        .allow_differences()
        .run_rollout(|| (), old, new, post_once)
        .unwrap_err();
    assert_has(&report.failure.reason, "index long of k");
}

#[test]
fn a_rollout_runs_both_programs_side_by_side() {
    let version = |name: &'static str| {
        move |_: &()| {
            App::new(
                key::path_segment(1),
                Router::new().route("/", get(async move || name)),
            )
        }
    };
    let test = async |cluster: &TestCluster, _: &()| {
        let mut seen = String::new();
        while !cluster.is_healed() {
            seen += cluster.http().get("/").await.body();
        }
        assert!(seen.starts_with("old") && seen.contains("newold"), "{seen}");
        for _ in 0..20 {
            assert_eq!(cluster.http().get("/").await.body(), "new");
        }
    };
    Check::new(2..3)
        .fault_duration(Duration::from_secs(2))
        .run_rollout(|| (), version("old"), version("new"), test)
        .unwrap();
}

fn panic_in_a_task(_: &mut Entity<u64>) {
    // Dropping any of these tasks wakes several others: tasks of `tokio::spawn` wake the node's, and the reverse.
    let node = Environment::current();
    for _ in 0..8 {
        let (holder, waiters) = holder_and_waiters();
        tokio::spawn(holder);
        waiters.into_iter().for_each(|it| drop(node.spawn(it)));
        let (holder, waiters) = holder_and_waiters();
        node.spawn(holder);
        waiters.into_iter().for_each(|it| drop(tokio::spawn(it)));
    }
    tokio::spawn(async {
        tokio::time::sleep(Duration::from_millis(1)).await;
        panic!("in a task")
    });
}

/// Dropping the future wakes all of the receivers.
fn holder_and_waiters() -> (impl Future<Output = ()>, Vec<oneshot::Receiver<()>>) {
    let (senders, receivers): (Vec<_>, _) = (0..8).map(|_| oneshot::channel()).unzip();
    let holder = async move {
        let _senders = senders;
        std::future::pending().await
    };
    (holder, receivers)
}

/// Tokio may abort the process if its own tasks wake each other then, so this test runs itself in another.
#[test]
fn a_panic_beside_tasks_of_tokio_that_wake_each_other_names_its_seed() {
    const IS_CHILD: &str = "FUNK_TEST_IS_CHILD";
    if std::env::var_os(IS_CHILD).is_some() {
        let spawn = |number: &mut Entity<u64>| {
            for _ in 0..8 {
                let (holder, waiters) = holder_and_waiters();
                tokio::spawn(holder);
                waiters.into_iter().for_each(|it| drop(tokio::spawn(it)));
            }
            panic_in_a_task(number);
        };
        let check = Check::new(7..8).fault_duration(Duration::ZERO);
        check
            .run(|| (), move |_| numbers(Kind::new("k"), spawn), post_once)
            .unwrap();
        return;
    }
    let child = std::process::Command::new(std::env::current_exe().unwrap())
        .args(["--exact", std::thread::current().name().unwrap()])
        .env(IS_CHILD, "1")
        .env_remove("FUNK_SIM_SEEDS")
        .output()
        .unwrap();
    let output = String::from_utf8([child.stdout, child.stderr].concat()).unwrap();
    assert!(!child.status.success());
    let mut lines = output.lines();
    assert!(
        lines.any(|line| line.starts_with("seed 7") && line.ends_with("panicked: in a task")),
        "{output}"
    );
}

#[tokio::test]
async fn a_panic_in_a_task_is_reported_and_shrunk_inside_a_runtime() {
    let check = Check::new(0..1).fault_duration(Duration::from_millis(100));
    assert_has(
        &verdict(check, |kind| kind, panic_in_a_task),
        "panicked: in a task",
    );
    let allowed = verdict(
        calm().allow_panics("in a task"),
        |kind| kind,
        panic_in_a_task,
    );
    assert_has(&allowed, "even if the panic is allowed");
}

#[test]
fn a_panic_on_another_thread_is_reported() {
    let blocking =
        |_: &mut Entity<u64>| drop(tokio::task::spawn_blocking(|| panic!("while blocking")));
    assert_has(
        &verdict(calm(), |kind| kind, blocking),
        "panicked: while blocking",
    );
    let thread = |_: &mut Entity<u64>| drop(std::thread::spawn(|| panic!("on a thread")).join());
    assert_has(
        &verdict(calm(), |kind| kind, thread),
        "panicked: on a thread",
    );
    assert_eq!(
        verdict(calm().allow_panics("on a thread"), |kind| kind, thread),
        ""
    );
}

#[test]
fn a_panic_of_another_test_fails_nothing() {
    static ONCE: std::sync::Once = std::sync::Once::new();
    let meanwhile = |_: &mut Entity<u64>| {
        ONCE.call_once(|| drop(std::thread::spawn(|| panic!("elsewhere")).join()))
    };
    assert_eq!(verdict(calm(), |kind| kind, meanwhile), "");
}

#[test]
fn a_real_socket_gets_advice() {
    let listen =
        |_: &mut Entity<u64>| drop(tokio::spawn(tokio::net::TcpListener::bind("127.0.0.1:0")));
    assert_has(&verdict(calm(), |kind| kind, listen), "real socket");
}

#[test]
fn a_missing_dependency_is_named() {
    assert_has(
        &verdict(calm(), |kind| kind, |it| **it = it.dependency()),
        "no u64; add it with `App::dependency`",
    );
}

#[test]
fn a_random_state_is_located_and_can_be_accepted() {
    let random = |it: &mut Entity<u64>| {
        **it = std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), 0)
    };
    assert_has(
        &verdict(calm(), |kind| kind, random),
        "\"ann\": route POST /ann writes",
    );
    assert_eq!(verdict(calm().allow_differences(), |kind| kind, random), "");
}

#[test]
fn a_destructor_can_tell_a_kill_from_a_move() {
    struct Guard(Arc<AtomicU64>);
    impl Drop for Guard {
        fn drop(&mut self) {
            self.0
                .fetch_add(u64::from(!funk_cluster::sim::is_killed()), Relaxed);
        }
    }
    let app = |released: &Arc<AtomicU64>| {
        let kind = Kind::new("k").on_job(async |job| {
            let _guard = Guard(job.dependency());
            funk_cluster::moment("locked").await;
            Ok(())
        });
        numbers(kind, |it| it.start_job("j")).dependency(released.clone())
    };
    for (kind, expected) in [("kill", 1), ("move", 2)] {
        let check = crate::aimed_faults::under(&format!("{kind} at moment locked #1 for 600ms"));
        let outcome = check.run(Arc::default, app, async move |cluster, released| {
            post_once(cluster, &()).await;
            cluster.settle().await;
            assert_eq!(released.load(Relaxed), expected);
        });
        outcome.unwrap();
    }
}
