//! The example `invoices` with one bug at a time, and how many seeds its test needs to find each.

use funk_cluster::Bytes;
use funk_cluster::node::typed::Arrival;
use funk_cluster::node::{Applied, Epoch, FencedError, ReplicatedState, RestoreError, ShardId};
use funk_cluster::sim::{Check, FencedStore};

use super::simulation::test;
use super::*;
use crate::planted_in_core::{Outcome, Planted, assert_each_is_found, assert_few_seeds_suffice};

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

const fn planted(bug: Bug, symptoms: &'static [&'static str]) -> Planted<Bug> {
    let operations = &["call default/Next replies Ok((", "NextPeriod"];
    Planted {
        bug,
        symptoms,
        operations,
    }
}

const BUGS: [Planted<Bug>; 8] = [
    planted(
        Bug::WriteWithoutToken,
        &["stored number goes back", NOT_LINEARIZABLE],
    ),
    planted(Bug::ReplyBeforeWrite, &[NOT_LINEARIZABLE]),
    planted(Bug::FailedReadCountsAsZero, &[NOT_LINEARIZABLE]),
    planted(Bug::StaleTransferredCopy, &[NOT_LINEARIZABLE]),
    planted(Bug::CacheOutlivesItsShard, &[NOT_LINEARIZABLE]),
    planted(Bug::LockReleasedBeforeWrite, &[NOT_LINEARIZABLE]),
    planted(Bug::TaskOutlivesLeadership, &["periods, not 10"]),
    planted(
        Bug::RestoreForgets,
        &["the period of", "copies of the replicated state differ"],
    ),
];

#[derive(Clone)]
struct FaultyFiles(FencedStore, Bug);

impl FencedFiles for FaultyFiles {
    async fn read(&self, name: &str, token: Epoch) -> Result<Option<Vec<u8>>, FencedError> {
        match FencedFiles::read(&self.0, name, token).await {
            Err(_) if self.1 == Bug::FailedReadCountsAsZero => Ok(None),
            read => read,
        }
    }

    async fn write(
        &self,
        name: &str,
        token: Epoch,
        content: impl Into<Vec<u8>> + Send,
    ) -> Result<(), FencedError> {
        let (store, name, content) = (self.0.clone(), name.to_owned(), content.into());
        match self.1 {
            Bug::WriteWithoutToken => {
                let written = store.write(&name, None, content.into()).await;
                written.map_err(|_| FencedError::Name(name))
            }
            Bug::ReplyBeforeWrite => {
                let write = async move { FencedFiles::write(&store, &name, token, content).await };
                Environment::current().spawn(write);
                Ok(())
            }
            _ => FencedFiles::write(&store, &name, token, content).await,
        }
    }

    async fn remove(&self, name: &str, token: Epoch) -> Result<(), FencedError> {
        self.0.remove(name, token).await
    }
}

type Cache = Mutex<BTreeMap<String, u64>>;

struct FaultyInvoices {
    correct: Invoices<FaultyFiles>,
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

struct FaultyPeriod(Replicated<Period>, Bug);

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

async fn lead_with(cluster: Cluster, period: Replicated<Period>, bug: Bug) {
    if bug != Bug::TaskOutlivesLeadership {
        return lead(cluster, period).await;
    }
    cluster.wait_for_leadership().await;
    begin_periods(&cluster, &period).await;
}

fn faulty_node(builder: Builder, store: &FencedStore, bug: Bug) -> Builder {
    let (files, period) = (FaultyFiles(store.clone(), bug), Replicated::default());
    let invoices = Typed::new(FaultyInvoices {
        correct: Invoices {
            files,
            period: period.clone(),
        },
        bug,
        closed: Mutex::default(),
    });
    builder
        .storage(Storage::dir("data/log"))
        .service(invoices.handles::<Next>().transfers_locked_state())
        .state(FaultyPeriod(period.clone(), bug))
        .on_start(move |cluster| {
            drop(Environment::current().spawn(lead_with(cluster.clone(), period, bug)))
        })
}

fn run(check: Check, bug: Bug) -> Outcome {
    let node = move |builder, store: &_| faulty_node(builder, store, bug);
    check.run_service(FencedStore::default, node, test)
}

#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn each_bug_is_found() {
    assert_each_is_found(&BUGS, run);
}

#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn a_race_between_calls_is_reported_without_a_fault() {
    let report = run(Check::new(0..1), Bug::LockReleasedBeforeWrite).unwrap_err();
    assert!(report.faults.list.is_empty(), "{report}");
}

#[test]
#[ignore = "long: .ci/full service"]
fn long_the_median_search_finds_each_bug_within_3_seeds() {
    assert_few_seeds_suffice(&BUGS, run);
}

#[test]
#[ignore = "long: .ci/full service"]
fn long_the_correct_service_holds_for_300_seeds() {
    let node = |builder, store: &FencedStore| node(builder, store.clone());
    let summary = Check::new(0..300)
        .run_service(FencedStore::default, node, test)
        .unwrap();
    assert_eq!(summary.never_ran(), [""; 0]);
}
