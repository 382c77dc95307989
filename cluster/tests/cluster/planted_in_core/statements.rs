//! A ledger in a typed replicated state. Every ten seconds the leader publishes a numbered statement in an outside store.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use funk_cluster::node::runtime::Environment;
use funk_cluster::node::typed::{Handle, Keeper, Replicated, StateMachine, Typed};
use funk_cluster::node::{AcquireError, Builder, Epoch, OwnedShard, ServiceRequest, Storage};
use funk_cluster::sim::{Check, FencedStore, TestCluster};
use funk_cluster::{BoxError, Cluster, Message};
use serde::{Deserialize, Serialize};

use super::{Outcome, Planted, assert_each_is_found, assert_few_seeds_suffice};

const PERIOD: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
enum Bug {
    #[default]
    None,
    LeaderWritesWithoutToken,
    LeaderCountsInItsMemory,
    LeaderClosesBeforeItWrites,
    SnapshotOmitsField,
    ApplyReadsClock,
}

const BUGS: [Planted<Bug>; 5] = [
    Planted {
        bug: Bug::LeaderWritesWithoutToken,
        symptoms: &["of statement"],
        operations: &["no token, is accepted"],
    },
    Planted {
        bug: Bug::LeaderCountsInItsMemory,
        symptoms: &["of statement"],
        operations: &["begins with \"statement\" = (1, "],
    },
    Planted {
        bug: Bug::LeaderClosesBeforeItWrites,
        symptoms: &["of statement"],
        operations: &["proposal of task begins with Close("],
    },
    Planted {
        bug: Bug::SnapshotOmitsField,
        symptoms: &["copies of the replicated state differ", "the balance of"],
        operations: &["(Deposit({ id: ", "deposits: [],"],
    },
    Planted {
        bug: Bug::ApplyReadsClock,
        symptoms: &["copies of the replicated state differ"],
        operations: &["changed_at: "],
    },
];

#[derive(Default, Serialize, Deserialize)]
struct Ledger {
    bug: Bug,
    balances: BTreeMap<String, u64>,
    deposits: BTreeSet<u64>,
    #[serde(skip)]
    unsaved_deposits: BTreeSet<u64>,
    changed_at: u64,
    statements: u64,
}

#[derive(Serialize, Deserialize)]
enum Entry {
    Deposit { id: u64, account: String, at: u64 },
    Close(u64),
}

impl StateMachine for Ledger {
    type Entry = Entry;
    type Reply = u64;

    fn apply(&mut self, entry: Entry) -> u64 {
        match entry {
            Entry::Close(number) => {
                self.statements = self.statements.max(number);
                self.statements
            }
            Entry::Deposit { id, account, at } => {
                let is_new = match self.bug {
                    Bug::SnapshotOmitsField => self.unsaved_deposits.insert(id),
                    _ => self.deposits.insert(id),
                };
                self.changed_at = match self.bug {
                    Bug::ApplyReadsClock => seconds(),
                    _ => at,
                };
                let balance = self.balances.entry(account).or_default();
                *balance += u64::from(is_new);
                *balance
            }
        }
    }
}

fn seconds() -> u64 {
    Environment::current().wall_nanos() / 1_000_000_000
}

/// With its id, so that it can be repeated.
#[derive(Serialize, Deserialize)]
struct Deposit(u64);

impl Message for Deposit {
    type Reply = Result<u64, String>;
}

struct Accounts(Replicated<Ledger>);

impl Keeper for Accounts {
    type State = ();

    async fn open(&self, _: OwnedShard) -> Result<(), AcquireError> {
        Ok(())
    }
}

impl Handle<Deposit> for Accounts {
    async fn handle(
        &self,
        (): &(),
        Deposit(id): Deposit,
        request: &ServiceRequest,
    ) -> Result<u64, String> {
        let (account, at) = (
            String::from_utf8_lossy(&request.key).into_owned(),
            seconds(),
        );
        let entry = Entry::Deposit { id, account, at };
        Ok(self.0.propose_guarded(&request.guard, entry).await?)
    }
}

/// Has the latest statement: its number, that of the last closed one, and the total.
type Store = FencedStore<(u64, u64, u64)>;

struct Publisher {
    cluster: Cluster,
    ledger: Replicated<Ledger>,
    store: Store,
    bug: Bug,
    published: u64,
}

impl Publisher {
    async fn lead(mut self) {
        while let Some(leadership) = self.cluster.wait_for_leadership().await {
            leadership.run(self.publish(leadership.epoch())).await;
        }
    }

    async fn publish(&mut self, token: Epoch) -> Result<(), BoxError> {
        let token = (self.bug != Bug::LeaderWritesWithoutToken).then_some(token.0);
        loop {
            Environment::current().sleep(PERIOD).await;
            let (last, total) = self
                .ledger
                .read(|it| (it.statements, it.balances.values().sum()));
            let number = match self.bug {
                Bug::LeaderCountsInItsMemory => self.published + 1,
                _ => last + 1,
            };
            let close = self.ledger.propose(&self.cluster, Entry::Close(number));
            let write = self.store.write("statement", token, (number, last, total));
            if self.bug == Bug::LeaderClosesBeforeItWrites {
                close.await?;
                write.await?;
            } else {
                write.await?;
                close.await?;
            }
            self.published = number;
        }
    }
}

fn node(builder: Builder, store: &Store, bug: Bug) -> Builder {
    let ledger = Replicated::new(Ledger {
        bug,
        ..Ledger::default()
    });
    let store = store.clone();
    builder
        .storage(Storage::dir("log"))
        .service(Typed::new(Accounts(ledger.clone())).handles::<Deposit>())
        .state(ledger.clone())
        .on_start(move |cluster| {
            let publisher = Publisher {
                cluster: cluster.clone(),
                ledger,
                store,
                bug,
                published: 0,
            };
            Environment::current().spawn(publisher.lead());
        })
}

async fn test(cluster: &TestCluster, store: &Store) -> Result<(), BoxError> {
    let deposit = async |id| loop {
        if let Ok(Ok(balance)) = cluster.service_client().ask("ann", Deposit(id)).await {
            break balance;
        }
        cluster.sleep(Duration::from_millis(50)).await;
    };
    for id in (1..).take_while(|_| !cluster.is_healed()) {
        assert_eq!(deposit(id).await, id, "the balance of ann");
        cluster.sleep(Duration::from_millis(500)).await;
        assert_eq!(deposit(id).await, id, "the balance of ann after a repeat");
    }
    let statements = [&[(0, 0, 0)], &store.values("statement")[..]].concat();
    for pair in statements.windows(2) {
        let is_in_order =
            pair[0] <= pair[1] && pair[1].0 <= pair[0].0 + 1 && pair[1].0 == pair[1].1 + 1;
        assert!(is_in_order, "the values of statement are {statements:?}");
    }
    Ok(())
}

fn run(check: Check, bug: Bug) -> Outcome {
    check.run_service(
        Store::default,
        move |builder, store| node(builder, store, bug),
        test,
    )
}

#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn each_bug_of_the_leader_is_found() {
    assert_each_is_found(&BUGS[..3], run);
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
