//! Transfers between accounts that conserve the total, in a simulated cluster with random faults.
//!
//! `cargo run -p funk-state --example transfer 20` runs 20 seeds.
//!
//! The sender debits itself and sends the credit in one commit. The credit takes effect exactly once, whatever crashes.
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use funk::NodeId;
use funk::runtime::Environment;
use funk::typed::Message;
use funk_sim::{Random, SimCluster, SimulationConfig};
use funk_state::store::{SimulatedStore, StoreFaults};
use funk_state::{BoxError, Entities, Entity, EntityClient, Kind};
use futures_util::future::try_join_all;
use serde::{Deserialize, Serialize};

const ACCOUNTS: [&str; 4] = ["ann", "bob", "cat", "dan"];
const OPENING_BALANCE: u64 = 100;
const FAULTS_LAST: Duration = Duration::from_secs(5);

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Account {
    balance: u64,
    /// The number of payments from it, and to it.
    debits: u64,
    credits: u64,
}

impl Default for Account {
    fn default() -> Self {
        Self {
            balance: OPENING_BALANCE,
            debits: 0,
            credits: 0,
        }
    }
}

#[derive(Serialize, Deserialize)]
struct Transfer {
    to: String,
    amount: u64,
}

impl Message for Transfer {
    type Reply = Result<(), String>;
}

async fn transfer(mut account: Entity<Account>, transfer: Transfer) -> Result<(), String> {
    account.balance = account
        .balance
        .checked_sub(transfer.amount)
        .ok_or("the balance is too low")?;
    account.debits += 1;
    account.send(transfer.to, Credit(transfer.amount));
    Ok(())
}

#[derive(Serialize, Deserialize)]
struct Credit(u64);

impl Message for Credit {
    type Reply = ();
}

async fn credit(mut account: Entity<Account>, Credit(amount): Credit) {
    account.balance += amount;
    account.credits += 1;
}

#[derive(Serialize, Deserialize)]
struct Read;

impl Message for Read {
    type Reply = Account;
}

/// Makes random transfers while the faults last. Returns the accounts once all are delivered.
async fn trade(bank: EntityClient, mut random: Random) -> Vec<Account> {
    let environment = Environment::current();
    let (begun, pause) = (environment.now(), || {
        environment.sleep(Duration::from_millis(50))
    });
    while environment.now().since(begun) < FAULTS_LAST {
        let [from, to] = [(); 2].map(|()| ACCOUNTS[random.below(4) as usize]);
        // Whatever becomes of a transfer, the total stays.
        let _ = bank
            .ask(
                from,
                Transfer {
                    to: to.to_owned(),
                    amount: random.below(40),
                },
            )
            .await;
        pause().await;
    }
    // A transfer that has timed out may still be committed. Two equal rounds show that the accounts were at rest in between.
    let mut previous = Vec::new();
    loop {
        let reads = ACCOUNTS.map(|name| bank.ask(name, Read).into_future());
        if let Ok(accounts) = try_join_all(reads).await {
            let sum = |count: fn(&Account) -> u64| accounts.iter().map(count).sum::<u64>();
            if accounts == previous
                && sum(|account| account.credits) >= sum(|account| account.debits)
            {
                return accounts;
            }
            previous = accounts;
        }
        pause().await;
    }
}

fn simulate(seed: u64) -> Result<Vec<Account>, BoxError> {
    let store = SimulatedStore::new(StoreFaults::unreliable());
    let mut sim = SimCluster::new(&SimulationConfig::new(seed), move |builder, _| {
        let read = async |account: Entity<Account>, Read| account.clone();
        let accounts = Kind::new("account").on(transfer).on(credit).on(read);
        let entities = Entities::builder()
            .kind(accounts)
            .store(store.clone())
            .build();
        entities.install(
            builder
                .bootstrap_expect(3)
                .shards(8)
                .storage(funk::Storage::dir("data")),
        )
    });
    sim.start_many(3);
    sim.run_until_operational(Duration::from_secs(30))?;
    let accounts = Arc::new(OnceLock::new());
    let result = accounts.clone();
    sim.client(&NodeId::new("client")?, move |client, _| {
        let result = result.clone();
        async move { drop(result.set(trade(client.into(), Random::new(seed)).await)) }
    });
    sim.random_faults(seed, FAULTS_LAST);
    sim.run_until(Duration::from_secs(120), |_| accounts.get().is_some())?;
    Ok(accounts
        .get()
        .ok_or("some payments were never delivered")?
        .clone())
}

fn main() -> Result<(), BoxError> {
    for seed in 0..std::env::args()
        .nth(1)
        .map_or(Ok(5), |seeds| seeds.parse())?
    {
        let accounts = simulate(seed)?;
        let payments: u64 = accounts.iter().map(|account| account.debits).sum();
        let balances: Vec<_> = accounts.iter().map(|account| account.balance).collect();
        let total: u64 = balances.iter().sum();
        println!("seed {seed}: {payments} payments, balances {balances:?}, total {total}");
        assert!(payments > 0 && total == OPENING_BALANCE * ACCOUNTS.len() as u64);
    }
    Ok(())
}
