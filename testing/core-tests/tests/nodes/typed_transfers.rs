//! Which states of a `Keeper` can be transferred.

use std::time::Duration;

use funk::typed::{Handle, Keeper, Message, Typed};
use funk::{AcquireError, Builder, Cluster, OwnedShard, ServiceRequest, Storage};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::sleep;

use crate::common::{PATIENCE, World, simulate};

#[derive(Serialize, Deserialize, Default)]
struct Account {
    deposits: u64,
    /// Arrives as 0.
    #[serde(skip_deserializing)]
    bonus: u64,
}

/// Returns the number of deposits.
#[derive(Serialize, Deserialize)]
struct Deposit {
    bonus: u64,
}

impl Message for Deposit {
    type Reply = u64;
}

struct Accounts;

impl Keeper for Accounts {
    type State = Mutex<Account>;

    async fn open(&self, _: OwnedShard) -> Result<Self::State, AcquireError> {
        Ok(Mutex::default())
    }
}

impl Handle<Deposit> for Accounts {
    async fn handle(&self, account: &Self::State, deposit: Deposit, _: &ServiceRequest) -> u64 {
        let mut account = account.lock().await;
        sleep(Duration::from_millis(50)).await;
        account.deposits += 1;
        account.bonus += deposit.bonus;
        account.deposits
    }
}

/// Returns the cluster, and the handle of the node that owns the account.
async fn accounts() -> (World, Cluster) {
    let mut world = World::new(1);
    for n in 1..=3 {
        let service = Typed::new(Accounts)
            .handles::<Deposit>()
            .transfers_locked_state();
        let describe = |builder: Builder| builder.service(service);
        world.start_with(n, Storage::memory(), describe).await;
    }
    world.settled().await;
    let mut clusters = world.nodes.values().map(|node| node.cluster.clone());
    let owner = clusters.find(|cluster| cluster.guard(cluster.shard_of(b"a").unwrap()).is_some());
    (world, owner.unwrap())
}

async fn deposit(cluster: &Cluster, bonus: u64) -> u64 {
    let ask = cluster.ask("a", Deposit { bonus });
    ask.deadline(PATIENCE).await.unwrap()
}

async fn drain(owner: &Cluster) {
    owner.drain(&owner.instance().node).await.unwrap();
    assert!(owner.guard(owner.shard_of(b"a").unwrap()).is_none());
}

#[test]
fn a_state_in_an_asynchronous_mutex_moves_while_handlers_hold_it() {
    simulate(async {
        let (_world, owner) = accounts().await;
        // With two callers, the lock is never free.
        let deposits = async || {
            for _ in 0..50 {
                deposit(&owner, 0).await;
            }
        };
        let moving = async {
            sleep(Duration::from_millis(500)).await;
            drain(&owner).await;
        };
        tokio::join!(deposits(), deposits(), moving);
        assert_eq!(deposit(&owner, 0).await, 101);
        assert_eq!(owner.status().counters.get("exports failed"), None);
    });
}

#[test]
fn a_state_that_would_arrive_changed_is_not_sent() {
    simulate(async {
        let (_world, owner) = accounts().await;
        assert_eq!(deposit(&owner, 7).await, 1);
        drain(&owner).await;
        assert_eq!(deposit(&owner, 0).await, 1, "the next owner has opened it");
        assert!(owner.status().counters["exports failed"] > 0);
    });
}
