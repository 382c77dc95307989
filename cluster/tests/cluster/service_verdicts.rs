//! What fails a run of `sim::check_service`, and what its report says.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use funk_cluster::node::runtime::Environment;
use funk_cluster::node::typed::{Handle, Keeper, Typed};
use funk_cluster::node::{
    AcquireError, Builder, OwnedShard, Request, Service, ServiceError, ServiceRequest, Storage,
};
use funk_cluster::node::{Applied, NodeId, ReplicatedState, RestoreError};
use funk_cluster::sim::models::{Counter, CounterOperation::Increment};
use funk_cluster::sim::runner::{Runner, note};
use funk_cluster::sim::{Check, FencedStore, History, Report, Summary, TestCluster};
use funk_cluster::sim::{SimCluster, SimulationConfig};
use funk_cluster::{BoxError, Bytes, Cluster, Message, moment, sometimes};

use crate::verdicts::{assert_has, calm};

const SECOND: Duration = Duration::from_secs(1);
const KILL_ALL: &str = "kill n1,n2,n3 at 300ms for 100ms";

/// What a node does wrong once it has restarted.
#[derive(Clone, Copy, PartialEq)]
enum Defect {
    /// Only that its counts were in memory.
    None,
    Hangs,
    Fails,
    CannotAcquire,
}

struct Counts(Mutex<BTreeMap<Bytes, u64>>, Defect);

fn has_restarted(cluster: &Cluster) -> bool {
    cluster.instance().boot.0 > 1
}

impl Service for Counts {
    async fn call(&self, request: ServiceRequest) -> Result<Bytes, ServiceError> {
        match self.1 {
            Defect::Hangs if has_restarted(&request.cluster) => std::future::pending().await,
            Defect::Fails if has_restarted(&request.cluster) => {
                return Err("the pool is closed".into());
            }
            _ => note("is counted"),
        }
        if request.body == "propose" {
            request.guard.propose("an entry").await?;
        }
        moment("counting").await;
        let mut counts = self.0.lock().unwrap();
        let count = counts.entry(request.key).or_default();
        *count += 1;
        Ok(count.to_string().into())
    }

    async fn acquire(&self, cluster: Cluster, _: Vec<OwnedShard>) -> Result<(), AcquireError> {
        match self.1 == Defect::CannotAcquire && has_restarted(&cluster) {
            true => Err("the lock file exists".into()),
            false => Ok(()),
        }
    }
}

fn on_disk(defect: Defect) -> impl Fn(Builder, &()) -> Builder + Send + Sync {
    move |builder, ()| {
        builder
            .storage(Storage::dir("data"))
            .shards(3)
            .service(Counts(Mutex::default(), defect))
    }
}

fn with_faults(faults: &str) -> Check {
    // A second run of each failure would only double the time.
    let check = Check::new(0..1).allow_differences();
    check.fault_duration(SECOND).faults(faults.parse().unwrap())
}

async fn call(cluster: &TestCluster, body: &'static str) -> Result<u64, BoxError> {
    let request = Request::key("ann", body).deadline(2 * SECOND);
    let answer = cluster.service_client().call(request).await?;
    Ok(str::from_utf8(&answer.body)?.parse()?)
}

/// Ignores all errors, as a load does.
async fn call_before_and_after(cluster: &TestCluster, _: &()) -> Result<(), BoxError> {
    _ = call(cluster, "").await;
    cluster.heal().await;
    for _ in 0..3 {
        _ = call(cluster, "").await;
    }
    Ok(())
}

fn after_restarts(check: Check, defect: Defect) -> Result<Summary, Box<Report>> {
    check.run_service(|| (), on_disk(defect), call_before_and_after)
}

#[test]
fn a_service_that_recovers_passes_and_its_unused_hooks_are_named() {
    let summary = after_restarts(with_faults(KILL_ALL), Defect::None).unwrap();
    assert_eq!(summary.never_ran(), ["hook default/release"]);
    assert!(!summary.to_string().contains("warning"), "{summary}");
}

#[test]
fn a_service_that_does_not_work_after_the_faults_fails() {
    for (defect, parts) in [
        (Defect::Hangs, ["a call hangs", "call default for \"ann\""]),
        (Defect::Fails, ["all calls fail", "the pool is closed"]),
    ] {
        let report = after_restarts(with_faults(KILL_ALL), defect).unwrap_err();
        parts
            .iter()
            .for_each(|part| assert_has(&report.failure.reason, part));
        after_restarts(with_faults(KILL_ALL).allow_failures(parts[1]), defect).unwrap();
    }
}

#[test]
fn shards_that_stay_unserved_fail_with_the_reason_of_the_hook() {
    let report = after_restarts(with_faults(KILL_ALL), Defect::CannotAcquire).unwrap_err();
    assert_has(&report.failure.reason, "does not work");
    assert_has(&report.failure.reason, "the lock file exists");
}

#[test]
fn a_run_without_a_call_has_shown_nothing() {
    let outcome = calm().run_service(|| (), on_disk(Defect::None), async |_, ()| Ok(()));
    assert_has(&outcome.unwrap_err().failure.reason, "has shown nothing");
}

#[test]
fn a_history_without_a_reply_has_shown_nothing() {
    let outcome = calm().run_service(
        || (),
        on_disk(Defect::None),
        async |cluster, ()| {
            let history = History::default();
            let rejected = async {
                Err::<u64, BoxError>(format!("{} is odd", call(cluster, "").await?).into())
            };
            _ = history
                .record("ann", rejected, |count| Increment(count.copied()))
                .await;
            Ok(history.check(&Counter)?)
        },
    );
    let reason = outcome.unwrap_err().failure.reason;
    assert_has(&reason, "no call has succeeded");
    assert_has(&reason, "1 is odd");
}

#[test]
fn a_log_in_memory_is_simulated_and_named_as_the_cause() {
    let check = with_faults("kill n1 at 100ms for 100ms; kill n2 at 250ms for 100ms");
    let in_memory = |builder: Builder, _: &()| {
        builder
            .shards(3)
            .service(Counts(Mutex::default(), Defect::None))
    };
    let report = check
        .run_service(|| (), in_memory, call_before_and_after)
        .unwrap_err();
    assert_has(&report.failure.reason, "does not work");
    assert_has(&report.to_string(), "keep their logs in memory");
    after_restarts(check, Defect::None).unwrap();
}

#[test]
fn a_test_that_ends_before_its_faults_gets_warnings() {
    let test = async |cluster: &TestCluster, _: &()| call(cluster, "").await.map(drop);
    let summary = with_faults(KILL_ALL)
        .run_service(|| (), on_disk(Defect::None), test)
        .unwrap();
    assert_has(
        &summary.to_string(),
        "1 of 1 planned faults were never injected",
    );
    assert_has(
        &summary.to_string(),
        "no call has succeeded after the faults",
    );
}

#[test]
fn the_report_tells_the_story_of_a_key() {
    let outcome = with_faults(KILL_ALL).run_service(
        || (),
        on_disk(Defect::None),
        async |cluster, ()| {
            let history = History::default();
            for _ in 0..2 {
                history
                    .record("ann", call(cluster, "propose"), |count| {
                        Increment(count.copied())
                    })
                    .await?;
                cluster.heal().await;
            }
            Ok(history.check(&Counter)?)
        },
    );
    let report = outcome.unwrap_err().to_string();
    for part in [
        "earlier:       Increment(Some(1)) from 0.",
        "cannot follow: Increment(Some(1)) from ",
        "s, called by client, answered by n",
        "hook default/acquire begins on shard ",
        "\"ann\": call default begins on shard ",
        ") with \"propose\"",
        "\"ann\": is counted",
        "\"ann\": proposal is applied as entry ",
        "\"ann\": call default replies \"1\"",
        "client \"ann\": gets the reply of n",
    ] {
        assert_has(&report, part);
    }
}

#[test]
fn a_service_has_moments_conditions_a_recent_date_and_skipped_time() {
    let check = with_faults(
        "kill at moment counting #1 for 100ms; pause at before-reply call default #1 for 100ms",
    );
    let outcome = check.run_service(
        || (),
        on_disk(Defect::None),
        async |cluster, ()| {
            assert!(call(cluster, "").await.is_err(), "its node was killed");
            call(cluster, "").await?;
            let (begun, year) = (cluster.now(), 365 * 86_400 * SECOND);
            assert!(begun > std::time::UNIX_EPOCH + 55 * year);
            cluster.skip(year).await;
            assert!(cluster.now() >= begun + year);
            sometimes("never true", false);
            call(cluster, "").await.map(drop)
        },
    );
    assert_has(
        &outcome.unwrap_err().failure.reason,
        "[\"never true\"] should happen sometimes",
    );
}

/// Stores each call's body, with its token or without.
struct Writer(FencedStore<Bytes>, bool);

impl Service for Writer {
    async fn call(&self, request: ServiceRequest) -> Result<Bytes, ServiceError> {
        let token = self.1.then_some(request.guard.epoch().0);
        self.0.write("row", token, request.body).await?;
        Ok(Bytes::new())
    }
}

#[test]
fn the_write_of_a_killed_node_arrives_late_and_only_its_token_stops_it() {
    for (has_token, stored) in [(true, &["second"][..]), (false, &["second", "first"])] {
        let node = move |builder: Builder, store: &FencedStore<Bytes>| {
            builder
                .storage(Storage::dir("data"))
                .service(Writer(store.clone(), has_token))
        };
        let check = with_faults("kill at during write #1 for 20ms");
        let outcome = check.run_service(FencedStore::default, node, async move |cluster, store| {
            let write = |body| cluster.service_client().call(Request::key("ann", body));
            assert!(write("first").await.is_err());
            cluster.sleep(10 * SECOND).await;
            write("second").await?;
            assert_eq!(store.values("row"), stored);
            Ok(())
        });
        outcome.unwrap();
    }
}

/// Stores a value in each call, and another in `release`.
struct Meters(FencedStore<u64>, fn() -> u64);

impl Service for Meters {
    async fn call(&self, request: ServiceRequest) -> Result<Bytes, ServiceError> {
        if request.body == "store" {
            self.0
                .write("meter", request.guard.epoch().0, self.1())
                .await?;
        }
        Ok(Bytes::new())
    }

    async fn release(&self, cluster: Cluster, shards: Vec<OwnedShard>) {
        for owned in shards
            .iter()
            .filter(|it| Some(it.shard) == cluster.shard_of(b"meter"))
        {
            while self.0.write("meter", owned.epoch.0, 666).await.is_err() {}
        }
    }
}

#[test]
fn two_runs_that_store_other_values_differ() {
    static RUNS: AtomicU64 = AtomicU64::new(0);
    let node = |builder: Builder, store: &FencedStore<u64>| {
        builder.service(Meters(store.clone(), || RUNS.fetch_add(1, Relaxed)))
    };
    let outcome = Check::new(0..1).fault_duration(Duration::ZERO).run_service(
        FencedStore::default,
        node,
        async |cluster, _| {
            cluster.heal().await;
            cluster
                .service_client()
                .call(Request::key("meter", "store"))
                .await?;
            Ok(())
        },
    );
    let reason = outcome.unwrap_err().failure.reason;
    assert_has(&reason, "two runs of this seed differ");
    assert_has(&reason, "\"meter\" = 1");
}

#[test]
fn the_report_has_the_write_of_a_hook_however_long_ago_it_was() {
    let node =
        |builder: Builder, store: &FencedStore<u64>| builder.service(Meters(store.clone(), || 0));
    let check = with_faults(
        "move n1 at 0ms for 250ms; move n2 at 350ms for 250ms; move n3 at 700ms for 250ms",
    );
    let outcome = check.run_service(FencedStore::default, node, async |cluster, store| {
        cluster.heal().await;
        for _ in 0..20 {
            cluster
                .service_client()
                .call(Request::key("meter", ""))
                .await?;
        }
        assert!(store.values("meter").is_empty(), "meter was overwritten");
        Ok(())
    });
    assert_has(
        &outcome.unwrap_err().to_string(),
        "write of hook begins with \"meter\" = 666",
    );
}

#[test]
fn a_test_that_steps_its_cluster_gets_the_same_verdict() {
    let run = |defect, calls: bool| {
        let runner = Runner::new(0..1).allow_differences().fault_duration(SECOND);
        runner.faults(KILL_ALL.parse().unwrap()).run(|trial| {
            let config = SimulationConfig {
                tick: Duration::from_millis(5),
                ..SimulationConfig::new(trial.seed)
            };
            let mut sim = SimCluster::new(&config, move |builder, _| {
                on_disk(defect)(builder.bootstrap_expect(3), &())
            });
            sim.start_many(3);
            assert!(sim.run_until_operational(10 * SECOND)?);
            sim.client(
                &NodeId::new("client").unwrap(),
                move |client, host| async move {
                    for _ in (0..).take_while(|_| calls) {
                        _ = client
                            .call(Request::key("ann", "").deadline(SECOND / 4))
                            .await;
                        host.environment.sleep(SECOND / 10).await;
                    }
                },
            );
            sim.inject(&trial.faults, trial.fault_duration)?;
            sim.run_for(4 * SECOND)?;
            Ok(sim.fingerprint())
        })
    };
    run(Defect::None, true).unwrap();
    for (defect, calls, part) in [
        (Defect::None, false, "has shown nothing"),
        (Defect::Fails, true, "all calls fail"),
        (Defect::CannotAcquire, true, "the lock file exists"),
    ] {
        assert_has(&run(defect, calls).unwrap_err().failure.reason, part);
    }
}

#[test]
fn a_task_of_the_program_starts_with_each_node_and_counts_as_work() {
    let node = |builder: Builder, _: &()| {
        builder.storage(Storage::dir("data")).on_start(|cluster| {
            let cluster = cluster.clone();
            Environment::current().spawn(async move {
                cluster.wait_for_leadership().await;
                _ = cluster.propose("elected").await;
            });
        })
    };
    calm()
        .run_service(|| (), node, async |_, ()| Ok(()))
        .unwrap();
}

/// Lists its entries, in the order of a hash table. Each entry may also bring a random number.
#[allow(
    clippy::disallowed_types,
    reason = "its order must differ between nodes"
)]
struct Entries(std::collections::HashSet<String>, bool);

impl ReplicatedState for Entries {
    fn apply(&mut self, entry: Applied<'_>) -> Bytes {
        let noise = if self.1 {
            Environment::current().next_seed()
        } else {
            0
        };
        self.0.insert(format!("{}:{noise}", entry.index));
        Bytes::new()
    }

    fn snapshot(&self) -> Bytes {
        Vec::from_iter(self.0.iter().cloned()).join(" ").into()
    }

    fn restore(&mut self, snapshot: Bytes) -> Result<(), RestoreError> {
        let text = String::from_utf8_lossy(&snapshot);
        self.0 = text.split_whitespace().map(str::to_owned).collect();
        Ok(())
    }
}

#[test]
fn copies_of_a_state_must_agree_except_in_their_order() {
    let run = |is_random| {
        let node = move |builder, _: &()| {
            on_disk(Defect::None)(builder, &()).state(Entries(Default::default(), is_random))
        };
        with_faults(KILL_ALL).run_service(
            || (),
            node,
            async |cluster, ()| {
                while !cluster.is_healed() {
                    _ = call(cluster, "propose").await;
                }
                call(cluster, "propose").await.map(drop)
            },
        )
    };
    run(false).unwrap();
    assert_has(
        &run(true).unwrap_err().failure.reason,
        "the copies of the replicated state differ",
    );
}

#[derive(serde::Serialize, serde::Deserialize)]
struct Known(
    #[serde(skip_serializing_if = "Option::is_none")] Option<u8>,
    u8,
);

#[derive(serde::Serialize, serde::Deserialize)]
struct Unknown;

impl Message for Known {
    type Reply = ();
}

impl Message for Unknown {
    type Reply = ();
}

struct Acknowledges;

impl Keeper for Acknowledges {
    type State = ();

    async fn open(&self, _: OwnedShard) -> Result<(), AcquireError> {
        Ok(())
    }
}

impl Handle<Known> for Acknowledges {
    async fn handle(&self, (): &(), _: Known, _: &ServiceRequest) {}
}

#[test]
fn a_message_that_can_never_work_fails_the_run_although_the_test_ignores_its_error() {
    let run = |check: Check| {
        let node =
            |builder: Builder, _: &()| builder.service(Typed::new(Acknowledges).handles::<Known>());
        check.run_service(
            || (),
            node,
            async |cluster, ()| {
                let client = cluster.service_client();
                _ = client.ask("ann", Known(None, 1)).await;
                _ = client.ask("ann", Unknown).await;
                Ok(client.ask("ann", Known(Some(1), 1)).await?)
            },
        )
    };
    let (unsendable, unhandled) = (
        "skip_serializing_if",
        "no handler for messages called \"Unknown\"",
    );
    assert_has(
        &run(calm().allow_failures(unhandled))
            .unwrap_err()
            .failure
            .reason,
        unsendable,
    );
    assert_has(
        &run(calm().allow_failures(unsendable))
            .unwrap_err()
            .failure
            .reason,
        unhandled,
    );
    run(calm().allow_failures(unsendable).allow_failures(unhandled)).unwrap();
}
