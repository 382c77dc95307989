//! Typed messages, and state that the library keeps for each shard.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use funk::typed::{AskError, Handle, Keeper, Message, Typed};
use funk::{AcquireError, OwnedShard, ServiceRequest, ShardId, Storage};
use serde::{Deserialize, Serialize};

use crate::clients::client;
use crate::common::{World, simulate};

#[derive(Serialize, Deserialize)]
struct Add(i64);

impl Message for Add {
    type Reply = i64;
}

#[derive(Serialize, Deserialize)]
struct Take {
    count: i64,
}

#[derive(Serialize, Deserialize, PartialEq, Debug)]
struct TooFew {
    there: i64,
}

impl Message for Take {
    type Reply = Result<i64, TooFew>;
}

#[derive(Serialize, Deserialize)]
struct Unknown;

impl Message for Unknown {
    type Reply = ();
}

/// What outlives the nodes.
type Disk = Arc<Mutex<BTreeMap<ShardId, i64>>>;

struct Counters(Disk);

impl Keeper for Counters {
    type State = Mutex<i64>;

    async fn open(&self, owned: OwnedShard) -> Result<Mutex<i64>, AcquireError> {
        let disk = self.0.lock().unwrap();
        Ok(Mutex::new(disk.get(&owned.shard).copied().unwrap_or(0)))
    }

    async fn close(&self, owned: OwnedShard, state: Mutex<i64>) {
        let sum = state.into_inner().unwrap();
        self.0.lock().unwrap().insert(owned.shard, sum);
    }
}

impl Handle<Add> for Counters {
    async fn handle(&self, sum: &Mutex<i64>, Add(n): Add, _: &ServiceRequest) -> i64 {
        let mut sum = sum.lock().unwrap();
        *sum += n;
        *sum
    }
}

impl Handle<Take> for Counters {
    async fn handle(
        &self,
        sum: &Mutex<i64>,
        take: Take,
        request: &ServiceRequest,
    ) -> Result<i64, TooFew> {
        assert!(request.guard.is_valid());
        let mut sum = sum.lock().unwrap();
        if *sum < take.count {
            return Err(TooFew { there: *sum });
        }
        *sum -= take.count;
        Ok(*sum)
    }
}

#[test]
fn messages_and_replies_have_types_and_state_goes_with_its_shard() {
    simulate(async {
        let mut world = World::new(1);
        let disk = Disk::default();
        for n in 1..=3 {
            let service = || {
                let counters = Typed::new(Counters(disk.clone()));
                counters.handles::<Add>().handles::<Take>()
            };
            let describe = |builder: funk::Builder| builder.service(service());
            world.start_with(n, Storage::memory(), describe).await;
        }
        world.settled().await;
        let cluster = world.node(2).cluster.clone();
        assert_eq!(cluster.ask("apples", Add(3)).await, Ok(3));
        assert_eq!(cluster.ask("apples", Add(4)).idempotent().await, Ok(7));
        let take = |count| cluster.ask("apples", Take { count });
        assert_eq!(take(5).await, Ok(Ok(2)));
        assert_eq!(take(5).await, Ok(Err(TooFew { there: 2 })));
        let unknown = cluster.ask("apples", Unknown).await.unwrap_err();
        assert!(matches!(&unknown, AskError::NotUnderstood(what) if what.contains("Unknown")));

        let shard = cluster.shard_of(b"apples").unwrap();
        let owner = cluster.route(shard).owner.unwrap().node;
        cluster.drain(&owner).await.unwrap();
        assert_ne!(cluster.route(shard).owner.unwrap().node, owner);
        assert_eq!(
            take(1).await,
            Ok(Ok(1)),
            "the next owner has what this one had"
        );
    });
}

#[test]
fn a_client_asks_as_a_node_does() {
    simulate(async {
        let mut world = World::new(3);
        let disk = Disk::default();
        for n in 1..=3 {
            let counters = Typed::new(Counters(disk.clone()));
            let service = counters.handles::<Add>().handles::<Take>();
            let describe = |builder: funk::Builder| builder.service(service);
            world.start_with(n, Storage::memory(), describe).await;
        }
        world.settled().await;
        let (client, cluster) = (client(&world, &[1]), world.node(2).cluster.clone());
        assert_eq!(client.ask("apples", Add(3)).await, Ok(3));
        assert_eq!(cluster.ask("apples", Add(4)).await, Ok(7));
        let too_many = client.ask("apples", Take { count: 8 }).await;
        assert_eq!(too_many, Ok(Err(TooFew { there: 7 })));
        let unknown = client.ask("apples", Unknown).await.unwrap_err();
        assert!(matches!(&unknown, AskError::NotUnderstood(what) if what.contains("Unknown")));

        let shard = cluster.shard_of(b"apples").unwrap();
        let owner = cluster.route(shard).owner.unwrap().node;
        cluster.drain(&owner).await.unwrap();
        assert_eq!(client.ask("apples", Add(1)).await, Ok(8), "it follows");
    });
}

#[derive(Serialize, Deserialize, PartialEq, Debug)]
enum Command {
    Ping,
    AskBack,
    #[serde(skip)]
    _Local,
    Suspend,
    Wipe,
}

impl Message for Command {
    type Reply = Command;
}

struct Devices(Arc<Mutex<Vec<Command>>>);

impl Keeper for Devices {
    type State = ();

    async fn open(&self, _: OwnedShard) -> Result<(), AcquireError> {
        Ok(())
    }
}

impl Handle<Command> for Devices {
    async fn handle(&self, (): &(), command: Command, _: &ServiceRequest) -> Command {
        let reply = match command {
            Command::AskBack => Command::Suspend,
            _ => Command::Ping,
        };
        self.0.lock().unwrap().push(command);
        reply
    }
}

/// Postcard would turn `Suspend` into `Wipe`. The tests of `typed::encoding` have the other attributes.
#[test]
fn a_message_or_reply_that_would_arrive_as_another_is_not_sent() {
    simulate(async {
        let mut world = World::new(4);
        let handled = Arc::<Mutex<Vec<Command>>>::default();
        let service = Typed::new(Devices(handled.clone())).handles::<Command>();
        let alone = |builder: funk::Builder| builder.bootstrap_expect(1).service(service);
        let cluster = &world.start_with(1, Storage::memory(), alone).await.cluster;
        let explains = |text: &str| {
            ["`$.Suspend`", "typed::Command", "`skip`"]
                .iter()
                .all(|part| text.contains(part))
        };

        assert_eq!(cluster.ask("d1", Command::Ping).await, Ok(Command::Ping));
        let error = cluster.ask("d1", Command::Suspend).await.unwrap_err();
        assert!(
            matches!(&error, AskError::Unsendable(text) if explains(text)),
            "{error}"
        );
        let error = cluster.ask("d1", Command::AskBack).await.unwrap_err();
        assert!(
            error.may_be_executed() && explains(&error.to_string()),
            "{error}"
        );
        assert_eq!(*handled.lock().unwrap(), [Command::Ping, Command::AskBack]);
    });
}

macro_rules! release {
    ($module:ident { $($variant:ident)* }) => {
        mod $module {
            #[derive(serde::Serialize, serde::Deserialize, PartialEq, Debug)]
            pub(super) enum Power { $($variant,)* }

            #[derive(serde::Serialize, serde::Deserialize)]
            pub(super) struct Batch<T>(pub(super) Vec<T>);

            impl super::Message for Batch<Power> {
                type Reply = Power;
            }
        }
    };
}

release!(old { On Suspend Wipe });
release!(new { On Reboot Suspend Wipe });

impl Handle<old::Batch<old::Power>> for Devices {
    async fn handle(
        &self,
        (): &(),
        batch: old::Batch<old::Power>,
        _: &ServiceRequest,
    ) -> old::Power {
        assert!(!batch.0.contains(&old::Power::Wipe));
        batch.0.into_iter().next().unwrap_or(old::Power::Suspend)
    }
}

/// The argument of `Batch` has also moved to another module.
#[test]
fn j7_another_release_gets_the_value_that_was_sent_or_none() {
    simulate(async {
        let mut world = World::new(4);
        let service = Typed::new(Devices(Arc::default())).handles::<old::Batch<old::Power>>();
        let alone = |builder: funk::Builder| builder.bootstrap_expect(1).service(service);
        let cluster = world
            .start_with(1, Storage::memory(), alone)
            .await
            .cluster
            .clone();
        let client = client(&world, &[1]);
        for is_client in [true, false] {
            let ask = |powers| match is_client {
                true => client.ask("d1", new::Batch(powers)),
                false => cluster.ask("d1", new::Batch(powers)),
            };
            assert_eq!(ask(vec![new::Power::On]).await, Ok(new::Power::On));
            for (powers, refused) in [
                (vec![new::Power::Suspend], "the owner cannot decode"),
                (vec![], "the reply to"),
            ] {
                let error = ask(powers).await.unwrap_err().to_string();
                assert!(
                    error.contains(refused) && error.contains("other variants"),
                    "{error}"
                );
            }
        }

        // A caller of protocol version 8 sends no form, and cannot read one.
        let body = postcard::to_extend(&(<old::Batch<old::Power>>::name(), [0_u8]), Vec::new());
        let answer = client.call(funk::Request::key("d1", body.unwrap())).await;
        assert_eq!(*answer.unwrap().body, [1]);
    });
}

/// Counts the requests that wait for a slow store.
#[derive(Default)]
struct Requests {
    pending: AtomicUsize,
    most_pending: AtomicUsize,
    done: AtomicUsize,
}

struct SlowStore(Arc<Requests>);

impl SlowStore {
    async fn request(&self) {
        let pending = self.0.pending.fetch_add(1, Relaxed) + 1;
        self.0.most_pending.fetch_max(pending, Relaxed);
        tokio::time::sleep(Duration::from_millis(10)).await;
        self.0.pending.fetch_sub(1, Relaxed);
        self.0.done.fetch_add(1, Relaxed);
    }
}

impl Keeper for SlowStore {
    type State = ();

    async fn open(&self, _: OwnedShard) -> Result<(), AcquireError> {
        self.request().await;
        Ok(())
    }

    async fn close(&self, _: OwnedShard, (): ()) {
        self.request().await;
    }
}

impl Handle<Add> for SlowStore {
    async fn handle(&self, (): &(), Add(n): Add, _: &ServiceRequest) -> i64 {
        n
    }
}

/// One after the other, the default number of shards would take longer than a call's default deadline.
#[test]
fn shards_are_opened_and_closed_concurrently_up_to_a_limit() {
    simulate(async {
        let mut world = World::new(2);
        let requests = Arc::<Requests>::default();
        let service = Typed::new(SlowStore(requests.clone())).handles::<Add>();
        let alone = |builder: funk::Builder| {
            let builder = builder.bootstrap_expect(1).shards(1_024);
            builder.service(service)
        };
        let cluster = &world.start_with(1, Storage::memory(), alone).await.cluster;
        let counted = || [&requests.done, &requests.most_pending].map(|n| n.swap(0, Relaxed));
        assert_eq!(cluster.ask("apples", Add(3)).await, Ok(3));
        assert_eq!(counted(), [1_024, 32]);
        cluster.shutdown(Duration::from_secs(8)).await;
        assert_eq!(counted(), [1_024, 32]);
    });
}
