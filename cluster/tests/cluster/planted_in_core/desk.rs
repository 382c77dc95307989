//! A desk that gives out tickets from a replicated state of bytes, and counts each visitor's tickets in an outside store.
//! Ten times a second the leader lets old tickets expire.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use funk_cluster::node::runtime::Environment;
use funk_cluster::node::typed::{Handle, Keeper, Typed};
use funk_cluster::node::{AcquireError, Applied, Builder, OwnedShard, ProposeError, Storage};
use funk_cluster::node::{ReplicatedState, RestoreError, ServiceRequest, SnapshotWriter};
use funk_cluster::sim::{Check, FencedStore, TestCluster};
use funk_cluster::{BoxError, Bytes, Cluster, Message};
use serde::{Deserialize, Serialize};

use super::{Outcome, Planted, assert_each_is_found, assert_few_seeds_suffice};

const PERIOD: Duration = Duration::from_millis(100);
/// In periods.
const LIFETIME: u64 = 5;
const VISITORS: [&str; 3] = ["ann", "bob", "eve"];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Bug {
    None,
    RestoreMerges,
    WriterSharesState,
    TaskIsSpawnedOutOfItsTerm,
    CloseWritesWithoutToken,
    AmbiguousProposalIsRepeated,
}

const BUGS: [Planted<Bug>; 5] = [
    Planted {
        bug: Bug::RestoreMerges,
        symptoms: &["copies of the replicated state differ"],
        operations: &[
            "hook state/restore begins",
            "restored the snapshot after entry",
        ],
    },
    Planted {
        bug: Bug::WriterSharesState,
        symptoms: &["copies of the replicated state differ"],
        operations: &["if its writer runs at once", "hook state/restore begins"],
    },
    Planted {
        bug: Bug::TaskIsSpawnedOutOfItsTerm,
        symptoms: &["periods, not 20"],
        operations: &["proposal of task begins with \"tick\""],
    },
    Planted {
        bug: Bug::CloseWritesWithoutToken,
        symptoms: &["goes back"],
        operations: &["write of hook begins with"],
    },
    Planted {
        bug: Bug::AmbiguousProposalIsRepeated,
        symptoms: &["was drawn twice"],
        operations: &["proposal fails: "],
    },
];

#[derive(Clone, Default, Serialize, Deserialize)]
struct Queue {
    drawn: u64,
    ticks: u64,
    /// Each ticket's request, and the tick at which it was drawn.
    open: BTreeMap<u64, (String, u64)>,
}

#[derive(Clone)]
struct SharedQueue(Arc<Mutex<Queue>>, Bug);

impl ReplicatedState for SharedQueue {
    /// A request's reply is how many open tickets it has.
    fn apply(&mut self, entry: Applied<'_>) -> Bytes {
        let queue = &mut *self.0.lock().unwrap();
        let request = String::from_utf8_lossy(entry.bytes).into_owned();
        if request == "tick" {
            queue.ticks += 1;
            queue.open.retain(|_, (_, at)| *at + LIFETIME > queue.ticks);
            return Bytes::new();
        }
        queue.drawn += 1;
        queue
            .open
            .insert(queue.drawn, (request.clone(), queue.ticks));
        let own = queue.open.values().filter(|(other, _)| *other == request);
        own.count().to_string().into()
    }

    fn snapshot(&self) -> Bytes {
        serde_json::to_vec(&*self.0.lock().unwrap()).unwrap().into()
    }

    fn begin_snapshot(&self) -> SnapshotWriter {
        let queue = match self.1 {
            Bug::WriterSharesState => self.0.clone(),
            _ => Arc::new(Mutex::new(self.0.lock().unwrap().clone())),
        };
        SnapshotWriter::new(move |out| Ok(serde_json::to_writer(out, &*queue.lock().unwrap())?))
    }

    fn restore(&mut self, snapshot: Bytes) -> Result<(), RestoreError> {
        let restored = serde_json::from_slice(&snapshot);
        let mut restored: Queue = restored.map_err(|error| RestoreError(error.to_string()))?;
        let mut queue = self.0.lock().unwrap();
        if self.1 == Bug::RestoreMerges {
            restored.open.append(&mut queue.open);
        }
        *queue = restored;
        Ok(())
    }
}

/// With the number of the request.
#[derive(Serialize, Deserialize)]
struct Draw(u64);

#[derive(Serialize, Deserialize)]
struct Drawn {
    tickets: u64,
    ticks: u64,
}

impl Message for Draw {
    type Reply = Result<Drawn, String>;
}

struct Desk {
    queue: SharedQueue,
    visits: FencedStore<u64>,
    bug: Bug,
}

type Visits = tokio::sync::Mutex<BTreeMap<String, u64>>;

impl Keeper for Desk {
    type State = Visits;

    async fn open(&self, _: OwnedShard) -> Result<Visits, AcquireError> {
        Ok(Visits::default())
    }

    /// Repeats the last writes, which may have failed.
    async fn close(&self, owned: OwnedShard, visits: Visits) {
        let token = (self.bug != Bug::CloseWritesWithoutToken).then_some(owned.epoch.0);
        for (visitor, count) in visits.into_inner() {
            if !owned.may_have_moved() {
                _ = self.visits.write(&visitor, token, count).await;
            }
        }
    }
}

impl Handle<Draw> for Desk {
    async fn handle(
        &self,
        visits: &Visits,
        Draw(number): Draw,
        request: &ServiceRequest,
    ) -> Result<Drawn, String> {
        let (visitor, token) = (
            String::from_utf8_lossy(&request.key),
            request.guard.epoch().0,
        );
        let proposed = loop {
            match request.guard.propose(format!("{visitor} {number}")).await {
                Err(ProposeError::Ambiguous(_)) if self.bug == Bug::AmbiguousProposalIsRepeated => {
                }
                proposed => break proposed?,
            }
        };
        let mut visits = visits.lock().await;
        let count = match visits.get(&*visitor) {
            Some(count) => count + 1,
            None => self.visits.read(&visitor, token).await?.unwrap_or(0) + 1,
        };
        visits.insert(visitor.to_string(), count);
        self.visits.write(&visitor, token, count).await?;
        Ok(Drawn {
            tickets: String::from_utf8_lossy(&proposed.response).parse().unwrap(),
            ticks: self.queue.0.lock().unwrap().ticks,
        })
    }
}

async fn tick(cluster: Cluster) {
    loop {
        Environment::current().sleep(PERIOD).await;
        _ = cluster.propose("tick").await;
    }
}

async fn lead(cluster: Cluster, bug: Bug) {
    while let Some(leadership) = cluster.wait_for_leadership().await {
        match bug {
            Bug::TaskIsSpawnedOutOfItsTerm => {
                _ = leadership
                    .run(Environment::current().spawn(tick(cluster.clone())))
                    .await;
            }
            _ => _ = leadership.run(tick(cluster.clone())).await,
        }
    }
}

fn node(builder: Builder, visits: &FencedStore<u64>, bug: Bug) -> Builder {
    let (queue, visits) = (SharedQueue(Arc::default(), bug), visits.clone());
    builder
        .storage(Storage::dir("log"))
        .state(queue.clone())
        .service(Typed::new(Desk { queue, visits, bug }).handles::<Draw>())
        .on_start(move |cluster| drop(Environment::current().spawn(lead(cluster.clone(), bug))))
}

async fn test(cluster: &TestCluster, visits: &FencedStore<u64>) -> Result<(), BoxError> {
    let draw = async |visitor: &'static str, number| {
        Ok::<_, BoxError>(
            cluster
                .service_client()
                .ask(visitor, Draw(number))
                .await??,
        )
    };
    let visit = async |visitor| {
        for number in (2..).take_while(|_| !cluster.is_healed()) {
            if let Ok(Drawn { tickets, .. }) = draw(visitor, number).await {
                assert!(tickets == 1, "a ticket of {visitor} was drawn twice");
            }
        }
    };
    futures_util::future::join_all(VISITORS.map(visit)).await;
    for visitor in VISITORS {
        let counts = visits.values(visitor);
        assert!(counts.is_sorted(), "the count of {visitor} goes back");
    }
    let before = draw("ann", 0).await?.ticks;
    cluster.sleep(20 * PERIOD).await;
    let passed = draw("ann", 1).await?.ticks - before;
    assert!((10..=22).contains(&passed), "{passed} periods, not 20");
    Ok(())
}

fn run(check: Check, bug: Bug) -> Outcome {
    check.run_service(
        FencedStore::default,
        move |builder, store| node(builder, store, bug),
        test,
    )
}

#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn a_merging_restore_and_a_shared_snapshot_are_found() {
    assert_each_is_found(&BUGS[..2], run);
}

#[test]
#[ignore = "long: .ci/full service"]
fn long_the_median_search_finds_each_bug_within_3_seeds() {
    assert_few_seeds_suffice(&BUGS, run);
}

#[test]
#[ignore = "long: .ci/full service"]
fn long_the_correct_service_holds_for_300_seeds() {
    run(Check::new(0..300), Bug::None).unwrap();
}
