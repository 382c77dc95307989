//! The example `invoices` with one bug at a time, and how many seeds its test needs to find each.

use funk_cluster::node::ShardId;
use funk_cluster::node::typed::Arrival;
use funk_cluster::sim::runner::Sweep;
use funk_cluster::sim::{Check, FencedStore};

use super::simulation::test;
use super::*;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Bug {
    WriteWithoutToken,
    ReplyBeforeWrite,
    FailedReadCountsAsZero,
    StaleTransferredCopy,
    CacheOutlivesItsShard,
    LockReleasedBeforeWrite,
    TaskOutlivesLeadership,
    RestoreForgets,
}

const NOT_LINEARIZABLE: &str = "not linearizable";

/// Each bug, and the failures that count as finding it.
const BUGS: [(Bug, &[&str]); 8] = [
    (
        Bug::WriteWithoutToken,
        &["stored number goes back", NOT_LINEARIZABLE],
    ),
    (Bug::ReplyBeforeWrite, &[NOT_LINEARIZABLE]),
    (Bug::FailedReadCountsAsZero, &[NOT_LINEARIZABLE]),
    (Bug::StaleTransferredCopy, &[NOT_LINEARIZABLE]),
    (Bug::CacheOutlivesItsShard, &[NOT_LINEARIZABLE]),
    (Bug::LockReleasedBeforeWrite, &[NOT_LINEARIZABLE]),
    (Bug::TaskOutlivesLeadership, &["periods, not 10"]),
    (
        Bug::RestoreForgets,
        &["the period of", "copies of the replicated state differ"],
    ),
];

struct FaultyDatabase(FencedStore<u64>, Bug);

impl Database for FaultyDatabase {
    async fn load(&self, key: &str, token: Epoch) -> Result<u64, String> {
        match self.0.load(key, token).await {
            Err(_) if self.1 == Bug::FailedReadCountsAsZero => Ok(0),
            loaded => loaded,
        }
    }

    async fn save(&self, key: &str, token: Epoch, n: u64) -> Result<(), String> {
        match self.1 {
            Bug::WriteWithoutToken => Ok(self.0.write(key, None, n).await?),
            Bug::ReplyBeforeWrite => {
                let (store, key) = (self.0.clone(), key.to_owned());
                Environment::current().spawn(async move { store.save(&key, token, n).await });
                Ok(())
            }
            _ => self.0.save(key, token, n).await,
        }
    }
}

type Cache = Mutex<BTreeMap<String, u64>>;

struct FaultyInvoices {
    correct: Invoices<FaultyDatabase>,
    bug: Bug,
    closed: Mutex<BTreeMap<ShardId, Cache>>,
}

impl Keeper for FaultyInvoices {
    type State = Cache;

    async fn open(&self, shard: OwnedShard) -> Result<Cache, AcquireError> {
        self.correct.open(shard).await
    }

    async fn open_with(
        &self,
        owned: OwnedShard,
        arrival: Arrival<Cache>,
    ) -> Result<Cache, AcquireError> {
        let left_over = self.closed.lock().await.remove(&owned.shard);
        match (self.bug, left_over, &arrival.stale) {
            (Bug::CacheOutlivesItsShard, Some(cache), _) => Ok(cache),
            (Bug::StaleTransferredCopy, _, Some(_)) => Ok(arrival.stale.unwrap()),
            _ => self.correct.open_with(owned, arrival).await,
        }
    }

    async fn close(&self, owned: OwnedShard, cache: Cache) {
        self.closed.lock().await.insert(owned.shard, cache);
    }
}

impl Handle<Next> for FaultyInvoices {
    async fn handle(
        &self,
        cache: &Cache,
        _: Next,
        request: &ServiceRequest,
    ) -> Result<(u64, u64), String> {
        if self.bug != Bug::LockReleasedBeforeWrite {
            return self.correct.handle(cache, Next, request).await;
        }
        let copy = Mutex::new(cache.lock().await.clone());
        let reply = self.correct.handle(&copy, Next, request).await;
        cache.lock().await.extend(copy.into_inner());
        reply
    }
}

struct FaultyPeriod(Period, Bug);

impl ReplicatedState for FaultyPeriod {
    fn apply(&mut self, entry: Applied<'_>) -> Bytes {
        self.0.apply(entry)
    }

    fn snapshot(&self) -> Bytes {
        self.0.snapshot()
    }

    fn restore(&mut self, snapshot: Bytes) -> Result<(), RestoreError> {
        match self.1 {
            Bug::RestoreForgets => Ok(()),
            _ => self.0.restore(snapshot),
        }
    }
}

async fn lead_with(cluster: Cluster, bug: Bug) {
    if bug != Bug::TaskOutlivesLeadership {
        return lead(cluster).await;
    }
    cluster.wait_for_leadership().await;
    begin_periods(&cluster).await;
}

fn faulty_node(builder: Builder, store: &FencedStore<u64>, bug: Bug) -> Builder {
    let (database, period) = (FaultyDatabase(store.clone(), bug), Period::default());
    let invoices = Typed::new(FaultyInvoices {
        correct: Invoices {
            database,
            period: period.clone(),
        },
        bug,
        closed: Mutex::default(),
    });
    builder
        .storage(Storage::dir("data/log"))
        .service(invoices.handles::<Next>().transfers_locked_state())
        .state(FaultyPeriod(period, bug))
        .on_start(move |cluster| {
            drop(Environment::current().spawn(lead_with(cluster.clone(), bug)))
        })
}

/// The most seeds that one search tries. A search that finds nothing counts as one more.
const MAX_SEEDS: u64 = 12;

fn seeds_to_find((bug, symptoms): (Bug, &[&str]), first: u64) -> u64 {
    let is_found = |count: &u64| {
        let node = move |builder, store: &_| faulty_node(builder, store, bug);
        let outcome =
            Check::new(0..1).run_service_once(first + count - 1, FencedStore::default, node, test);
        let Err(failure) = outcome else { return false };
        let is_symptom = symptoms
            .iter()
            .any(|symptom| failure.reason.contains(symptom));
        assert!(is_symptom, "{bug:?}: {failure}");
        true
    };
    (1..=MAX_SEEDS).find(is_found).unwrap_or(MAX_SEEDS + 1)
}

#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn each_bug_is_found() {
    for bug in BUGS {
        assert!(seeds_to_find(bug, 0) <= MAX_SEEDS, "{bug:?}");
    }
}

#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn a_race_between_calls_is_reported_without_a_fault() {
    let node = |builder, store: &_| faulty_node(builder, store, Bug::LockReleasedBeforeWrite);
    let report = Check::new(0..1)
        .run_service(FencedStore::default, node, test)
        .unwrap_err();
    assert!(report.faults.list.is_empty(), "{report}");
}

#[test]
#[ignore = "long: .ci/full service"]
fn long_the_median_search_finds_each_bug_within_3_seeds() {
    let medians = BUGS.map(|bug| {
        let counts = std::sync::Mutex::new(Vec::new());
        Sweep::new(1..21).each(|search| {
            let count = seeds_to_find(bug, search * 10_007);
            counts.lock().unwrap().push(count);
            true
        });
        let mut counts = counts.into_inner().unwrap();
        counts.sort_unstable();
        let median = (counts[9] + counts[10]) as f64 / 2.0;
        println!("{:?}: median {median}, {counts:?}", bug.0);
        median
    });
    assert!(medians.iter().all(|median| *median <= 3.0), "{medians:?}");
}

#[test]
#[ignore = "long: .ci/full service"]
fn long_the_correct_service_holds_for_300_seeds() {
    let node = |builder, store: &FencedStore<u64>| node(builder, store.clone());
    let summary = Check::new(0..300)
        .run_service(FencedStore::default, node, test)
        .unwrap();
    assert_eq!(summary.never_ran(), [""; 0]);
}
