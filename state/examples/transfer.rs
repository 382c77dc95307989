//! Transfers between accounts that conserve the total, in a simulated cluster with random faults.
//!
//! `cargo run -p funk-state --example transfer 20` runs 20 seeds.
//!
//! No commit covers two entities. So the sender debits itself and records the payment in one commit, and a timer delivers it until the
//! receiver has it. A timer's handler may run again after a fault, so the receiver recognises repeats by their number.
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use funk::NodeId;
use funk::runtime::Environment;
use funk::typed::Message;
use funk_sim::{Random, SimCluster, SimulationConfig};
use funk_state::store::{SimulatedStore, StoreFaults};
use funk_state::{BoxError, Entities, Entity, EntityClient, Kind};
use serde::{Deserialize, Serialize};

const ACCOUNTS: [&str; 4] = ["ann", "bob", "cat", "dan"];
const OPENING_BALANCE: u64 = 100;
const FAULTS_LAST: Duration = Duration::from_secs(5);

#[derive(Clone, Serialize, Deserialize)]
struct Account {
    balance: u64,
    /// Debited, and perhaps not credited yet. Delivered in order.
    outgoing: VecDeque<Transfer>,
    /// How many payments have been delivered.
    sent: u64,
    /// The number of the last payment from each sender.
    received: BTreeMap<String, u64>,
}

impl Default for Account {
    fn default() -> Self {
        Self {
            balance: OPENING_BALANCE,
            outgoing: VecDeque::new(),
            sent: 0,
            received: BTreeMap::new(),
        }
    }
}

#[derive(Clone, Serialize, Deserialize)]
struct Transfer {
    to: String,
    amount: u64,
}

impl Message for Transfer {
    type Reply = Result<(), String>;
}

async fn transfer(mut account: Entity<Account>, transfer: Transfer) -> Result<(), String> {
    if *account.key() == transfer.to {
        return Err("an account cannot pay itself".to_owned());
    }
    account.balance = account
        .balance
        .checked_sub(transfer.amount)
        .ok_or("the balance is too low")?;
    account.outgoing.push_back(transfer);
    account.set_timer("deliver", Duration::ZERO);
    Ok(())
}

/// If two accounts deliver to each other at once, one or both fail with a cycle, and their timers fire again.
async fn deliver(mut account: Entity<Account>, timer: String) -> Result<(), BoxError> {
    if let Some(Transfer { to, amount }) = account.outgoing.pop_front() {
        account.sent += 1;
        let from = String::from_utf8(account.key().to_vec())?;
        account
            .ask(
                to,
                Credit {
                    from,
                    number: account.sent,
                    amount,
                },
            )
            .await?;
        account.set_timer(&timer, Duration::ZERO);
    }
    Ok(())
}

#[derive(Serialize, Deserialize)]
struct Credit {
    from: String,
    number: u64,
    amount: u64,
}

impl Message for Credit {
    type Reply = ();
}

async fn credit(mut account: Entity<Account>, credit: Credit) {
    if account.received.get(&credit.from) < Some(&credit.number) {
        account.received.insert(credit.from, credit.number);
        account.balance += credit.amount;
    }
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
    let mut accounts = Vec::new();
    // The first round waits for all deliveries, and the second reads the final balances.
    for name in ACCOUNTS.iter().chain(&ACCOUNTS) {
        accounts.push(loop {
            match bank.ask(*name, Read).await {
                Ok(account) if account.outgoing.is_empty() => break account,
                _ => pause().await,
            }
        });
    }
    accounts.split_off(ACCOUNTS.len())
}

fn simulate(seed: u64) -> Result<Vec<Account>, BoxError> {
    let store = SimulatedStore::new(StoreFaults::unreliable());
    let mut sim = SimCluster::new(&SimulationConfig::new(seed), move |builder, _| {
        let read = async |account: Entity<Account>, Read| account.clone();
        let accounts = Kind::new("account")
            .on(transfer)
            .on(credit)
            .on(read)
            .on_timer(deliver);
        let entities = Entities::builder()
            .kind(accounts)
            .store(store.clone())
            .build();
        entities.install(builder.bootstrap_expect(3).shards(8))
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
        let payments: u64 = accounts.iter().map(|account| account.sent).sum();
        let balances: Vec<_> = accounts.iter().map(|account| account.balance).collect();
        let total: u64 = balances.iter().sum();
        println!("seed {seed}: {payments} payments, balances {balances:?}, total {total}");
        assert!(payments > 0 && total == OPENING_BALANCE * ACCOUNTS.len() as u64);
    }
    Ok(())
}
