//! Imports into a running cluster, and a store that fills and is emptied (rules O8 and E26).

use std::io::Cursor;
use std::time::Duration;

use funk::ShardId;
use funk::runtime::Environment;
use funk::typed::Message;
use funk_sim::Random;
use funk_state::internal::import::ImportError;
use funk_state::{Entity, EntityClient, Error, ErrorKind, Kind, Log, Snapshot};
use futures_util::{StreamExt, TryStreamExt};
use serde::{Deserialize, Serialize};

use super::{EntityPlan, Store};
use crate::stack::world::{Failure, World};

const KIND: &str = "account";
const DEPOSITS: Log<u64> = Log::new("deposits");
/// The last has nothing but messages.
const IMPORTED: [&str; 4] = ["ann", "bob", "cid", "dan"];
const DEPOSITS_PER_ORDER: u64 = 4;
/// One order then takes a quarter of the small log, so that expiring receipts cannot make room.
const PADDING_BYTES: usize = 16 << 10;
/// Beside the differences between clocks: the pause of a dead import, a lost wake-up, and the backoff of an inbox.
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const DELAY: Duration = Duration::from_secs(30 * 86_400);

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Account {
    /// 0 or 1, so that opening it is no growth.
    closed: u8,
}

#[derive(Clone, Serialize, Deserialize)]
enum Order {
    SetClosed(u8),
    /// Sends deposits with consecutive numbers.
    Send {
        to: String,
        first: u64,
        padding: usize,
        delay: Duration,
    },
}

impl Message for Order {
    type Reply = ();
}

#[derive(Serialize, Deserialize)]
struct Deposit(u64, String);

impl Message for Deposit {
    type Reply = Result<(), ()>;
}

#[derive(Serialize, Deserialize)]
struct Statement;

impl Message for Statement {
    type Reply = Result<Vec<u64>, Error>;
}

pub(super) fn kind() -> Kind<Account> {
    Kind::new(KIND).on(obey).on(deposit).on_read(statement)
}

async fn obey(mut account: Entity<Account>, order: Order) {
    match order {
        Order::SetClosed(closed) => account.closed = closed,
        Order::Send {
            to,
            first,
            padding,
            delay,
        } => {
            for number in first..first + DEPOSITS_PER_ORDER {
                account.send_after(delay, to.clone(), Deposit(number, "x".repeat(padding)));
            }
        }
    }
}

async fn deposit(mut account: Entity<Account>, Deposit(number, _): Deposit) -> Result<(), ()> {
    DEPOSITS.append(&mut account, &number);
    (account.closed == 0).then_some(()).ok_or(())
}

async fn statement(account: Snapshot<Account>, _: Statement) -> Result<Vec<u64>, Error> {
    let entries = DEPOSITS.read(&account, 0, usize::MAX).await?;
    Ok(entries.into_iter().map(|entry| entry.value).collect())
}

async fn pause() {
    Environment::current().sleep(POLL_INTERVAL).await;
}

/// Returns whether the store had room for it.
async fn order(client: &EntityClient, key: &'static str, order: Order) -> bool {
    loop {
        match client.ask(key, order.clone()).deadline(TIMEOUT).await {
            Ok(()) => return true,
            Err(error) if error.kind() == ErrorKind::Full => return false,
            Err(error) => assert!(error.is_retryable(), "{error}"),
        }
        pause().await;
    }
}

async fn send(
    client: &EntityClient,
    to: &str,
    first: u64,
    padding: usize,
    delay: Duration,
) -> bool {
    let to = to.to_owned();
    let send = Order::Send {
        to,
        first,
        padding,
        delay,
    };
    order(client, "bank", send).await
}

/// Returns how many deposits it took.
async fn fill(client: EntityClient, to: &'static str, delay: Duration) -> u64 {
    let mut sent = 0;
    while send(&client, to, sent, PADDING_BYTES, delay).await {
        sent += DEPOSITS_PER_ORDER;
    }
    sent
}

/// The deposits of an account, once it has `count` and no message waits for it.
async fn await_deposits(client: &EntityClient, key: &'static str, count: u64) -> Vec<u64> {
    loop {
        if let Ok(None) = client.waiting_messages_of(KIND, key).await
            && let Ok(Ok(deposits)) = client.ask(key, Statement).await
            && deposits.len() as u64 >= count
        {
            return deposits;
        }
        pause().await;
    }
}

/// When there is room again, such as after a full disk, it takes a moment until all nodes know.
async fn until_accepted<F: Future<Output = bool>>(attempt: impl Fn() -> F) {
    while !attempt().await {
        pause().await;
    }
}

/// An export of accounts with rows and waiting messages, edited so that the messages are handled at once.
async fn prepare_file(client: EntityClient, shards: u32) -> String {
    let (last, others) = IMPORTED.split_last().expect("there are some");
    for key in others {
        until_accepted(|| send(&client, key, 0, 0, Duration::ZERO)).await;
        await_deposits(&client, key, DEPOSITS_PER_ORDER).await;
        until_accepted(|| order(&client, key, Order::SetClosed(1))).await;
        until_accepted(|| send(&client, key, DEPOSITS_PER_ORDER, 0, Duration::ZERO)).await;
    }
    until_accepted(|| send(&client, last, 0, 0, DELAY)).await;
    until_accepted(|| send(&client, last, DEPOSITS_PER_ORDER, 0, DELAY)).await;
    // An export can miss a message that is being moved into its inbox.
    loop {
        let (mut file, mut messages, mut is_complete) = (String::new(), 0, true);
        for shard in 0..shards {
            let lines = client.export(ShardId(shard)).boxed();
            let lines = lines.try_collect::<Vec<_>>().await;
            is_complete &= lines.is_ok();
            for mut line in lines.into_iter().flatten().filter(|line| line.kind == KIND) {
                for row in line.part.iter_mut().flat_map(|part| &mut part.rows) {
                    (row.due, messages) = (None, messages + u64::from(row.message.is_some()));
                }
                file += &serde_json::to_string(&line).expect("a line always encodes");
                file.push('\n');
            }
        }
        if is_complete && messages == (IMPORTED.len() as u64 + 1) * DEPOSITS_PER_ORDER {
            return file.replace(r#""closed":1"#, r#""closed":0"#);
        }
        pause().await;
    }
}

/// Repeats the import as its errors say.
async fn import(client: EntityClient, file: String) -> Result<(), ImportError> {
    loop {
        let input = Cursor::new(file.as_bytes());
        match client.import_file(input, Default::default(), |_| {}).await {
            Err(ImportError::Incomplete(_) | ImportError::NotBegun(_)) => pause().await,
            result => return result.map(drop),
        }
    }
}

impl World {
    fn as_operator<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &mut self,
        (rule, what): (&'static str, &str),
        task: impl FnOnce(EntityClient) -> F,
    ) -> Result<T, Failure> {
        let timeout = TIMEOUT + 2 * self.plan.wall_spread();
        let done = self.ask(self.there()[0], timeout, |cluster| task(cluster.into()))?;
        self.expect(rule, done.is_some(), || {
            format!("not within {timeout:?}: {what}")
        })?;
        Ok(done.expect("it was just checked"))
    }

    fn imports(&self) -> bool {
        self.plan.seed % 4 == 1
    }

    /// In a quarter of the runs: imports one file twice, while its messages are being handled and all other entities are under load.
    pub(super) fn import_under_load(&mut self) -> Result<(), Failure> {
        if !self.imports() {
            return Ok(());
        }
        self.note("an operator exports, and imports twice");
        let shards = self.plan.shards;
        let file = self.as_operator(("I8", "an export has all messages"), |client| {
            prepare_file(client, shards)
        })?;
        self.shared.lock().entities.imported_file.clone_from(&file);
        self.import(file.clone())?;
        self.run_for(Random::new(self.plan.seed).span(Duration::ZERO, POLL_INTERVAL))?;
        self.import(file)?;
        self.reach("imports under load");
        self.check_imported()
    }

    /// Ends a run that has no drill. One node crashes in each of these repairs.
    pub(super) fn repair(&mut self, plan: EntityPlan) -> Result<(), Failure> {
        let random = &mut Random::new(self.plan.seed ^ 0x0e21);
        if self.imports() {
            self.note("the node that imports dies");
            let file = std::mem::take(&mut self.shared.lock().entities.imported_file);
            let (node, first) = (random.pick(&self.there()), file.clone());
            let delay = random.span(Duration::ZERO, POLL_INTERVAL);
            self.ask(node, delay, |cluster| import(cluster.into(), first))?;
            self.bounce(node)?;
            self.import(file)?;
            self.reach("imports repeated after a crash");
            self.check_imported()?;
        }
        if plan.store == Store::SmallLog {
            self.fill_and_empty(random)?;
        }
        Ok(())
    }

    pub(super) fn bounce(&mut self, node: usize) -> Result<(), Failure> {
        self.lose(node);
        self.run_for(POLL_INTERVAL)?;
        self.start_again(node);
        self.await_rule("I8", "a node restarts", |world| world.runs(node))
    }

    fn import(&mut self, file: String) -> Result<(), Failure> {
        let done = self.as_operator(("O8", "an import succeeds"), |client| import(client, file))?;
        self.expect("O8", done.is_ok(), || {
            format!("an export is rejected: {done:?}")
        })
    }

    fn check_imported(&mut self) -> Result<(), Failure> {
        for key in IMPORTED {
            self.check_deposits("O8", key, 2 * DEPOSITS_PER_ORDER)?;
        }
        Ok(())
    }

    fn check_deposits(
        &mut self,
        rule: &'static str,
        key: &'static str,
        count: u64,
    ) -> Result<(), Failure> {
        let what = format!("{key} gets its {count} deposits");
        let deposits = self.as_operator((rule, &what), |client| async move {
            await_deposits(&client, key, count).await
        })?;
        self.expect(rule, deposits.iter().copied().eq(0..count), || {
            format!("{key} has the deposits {deposits:?} in place of 0..{count}")
        })
    }

    /// First with a blocked inbox, which must drain by itself, and then with delayed messages, which an operator discards.
    fn fill_and_empty(&mut self, random: &mut Random) -> Result<(), Failure> {
        self.note("messages fill the store");
        let (sent, is_open) =
            self.as_operator(("E26", "the store fills"), |client| async move {
                until_accepted(|| order(&client, "archive", Order::SetClosed(1))).await;
                let sent = fill(client.clone(), "archive", Duration::ZERO).await;
                (sent, order(&client, "archive", Order::SetClosed(0)).await)
            })?;
        self.expect("E26", sent > 0 && is_open, || {
            format!("after {sent} messages, a change that adds nothing is accepted: {is_open}")
        })?;
        self.bounce(random.pick(&self.there()))?;
        self.check_deposits("E26", "archive", sent)?;
        let sent = self.as_operator(("E26", "the store fills again"), |client| {
            fill(client, "later", DELAY)
        })?;
        self.expect("E26", sent > 0, || "a drained store is full".to_owned())?;
        self.as_operator(("E26", "discarding makes room"), |client| async move {
            while client.discard_messages(KIND, "later").await.is_err() {
                pause().await;
            }
            until_accepted(|| send(&client, "later", 0, 0, Duration::ZERO)).await;
        })?;
        self.reach("stores filled and emptied");
        self.check_deposits("E26", "later", DEPOSITS_PER_ORDER)
    }
}
