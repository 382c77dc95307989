//! Collections, messages, jobs and all that builds on them, with an entity whose handlers are closures of the test.

mod archive;
mod backlogs;
mod calls;
mod collections;
mod deployments;
mod discards;
mod failures;
mod feed;
mod following;
mod imports;
mod jobs;
mod lagging;
mod limits;
mod messages;
mod operators;
mod order;
mod past_jobs;
mod positions;
mod processes;
mod reads;
mod rejections;
mod repairs;
mod replay;
mod rollouts;
mod runs;
mod space;
mod steps;
mod subscriptions;
mod tries;
mod unread;
mod workflows;

use std::cell::RefCell;

use bytes::Bytes;
use funk::runtime::Environment;
use funk::transport::BoxFuture;
use funk::typed::Message;
use funk_state::store::{SimulatedStore, StoreFaults};
use funk_state::{Entities, EntitiesBuilder, Entity, Entry, Error, Kind, Log, Map, Snapshot};
use serde::{Deserialize, Serialize};
use tokio::task::JoinHandle;

use crate::world::{TIMEOUT, Tap, World, simulate, until};

const POSTS: Log<u64> = Log::new("posts");
const SCORES: Map<u64> = Map::new("scores");
const FILES: Map<Bytes> = Map::bytes("files");

#[derive(Default, Serialize, Deserialize)]
struct Room {
    value: u64,
    text: String,
    is_closed: bool,
}

type Script = Box<dyn Fn(Entity<Room>) -> BoxFuture<'static, ()>>;

thread_local! {
    static SCRIPTS: RefCell<Vec<Script>> = RefCell::default();
}

/// Runs a script. One whose assertion fails makes its request fail.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Do(usize);

impl Message for Do {
    type Reply = ();
}

fn script<F: Future<Output = ()> + Send + 'static>(
    handler: impl Fn(Entity<Room>) -> F + 'static,
) -> Do {
    SCRIPTS.with_borrow_mut(|scripts| {
        scripts.push(Box::new(move |room| Box::pin(handler(room))));
        Do(scripts.len() - 1)
    })
}

#[derive(Serialize, Deserialize)]
struct Post(u64);

impl Message for Post {
    type Reply = Result<(), String>;
}

async fn post(mut room: Entity<Room>, Post(number): Post) -> Result<(), String> {
    POSTS.append(&mut room, &number);
    if room.is_closed {
        Err("closed".to_owned())
    } else {
        Ok(())
    }
}

#[derive(Serialize, Deserialize)]
struct Peek;

impl Message for Peek {
    type Reply = Result<(u64, Vec<u64>), Error>;
}

fn values(entries: Vec<Entry<u64>>) -> Vec<u64> {
    entries.into_iter().map(|entry| entry.value).collect()
}

fn kind() -> Kind<Room> {
    Kind::new("room")
        .on(|room, Do(script)| SCRIPTS.with_borrow(|scripts| scripts[script](room)))
        .on(post)
        .on_read(async |room: Snapshot<Room>, Peek| {
            Ok((room.value, values(POSTS.read(&room, 0, usize::MAX).await?)))
        })
        .on_job(jobs::run)
        .publish(&POSTS)
}

fn rooms() -> EntitiesBuilder {
    Entities::builder().kind(steps::with_handlers(kind()))
}

/// Runs a test on the log, and on a slow external store with nothing cached.
fn on_both_stores(test: impl AsyncFn(World)) {
    simulate(async { test(World::with(rooms).await).await });
    let mut faults = StoreFaults::default();
    faults.latency = std::time::Duration::from_millis(5);
    let store = SimulatedStore::new(faults);
    simulate(async {
        test(World::with(move || rooms().store(store.clone()).memory_budget(1)).await).await
    });
}

async fn tapped() -> (World, Tap) {
    let tap = Tap::default();
    let store = tap.clone();
    (World::with(move || rooms().store(store.clone())).await, tap)
}

impl World {
    fn begin<F: Future<Output = ()> + Send + 'static>(
        &self,
        key: &'static str,
        handler: impl Fn(Entity<Room>) -> F + 'static,
    ) -> JoinHandle<Result<(), Error>> {
        Environment::current().spawn(
            self.client
                .ask(key, script(handler))
                .deadline(2 * TIMEOUT)
                .into_future(),
        )
    }

    async fn change<F: Future<Output = ()> + Send + 'static>(
        &self,
        key: &'static str,
        handler: impl Fn(Entity<Room>) -> F + 'static,
    ) {
        self.begin(key, handler).await.unwrap().unwrap();
    }

    async fn post(&self, key: &'static str, numbers: std::ops::Range<u64>) {
        let (start, end) = (numbers.start, numbers.end);
        self.change(key, move |mut room| async move {
            (start..end).for_each(|number| _ = POSTS.append(&mut room, &number))
        })
        .await;
    }

    /// The value and the posts, from a snapshot.
    async fn peek(&self, key: &'static str) -> (u64, Vec<u64>) {
        self.client
            .ask(key, Peek)
            .deadline(TIMEOUT)
            .await
            .unwrap()
            .unwrap()
    }

    async fn await_posts(&self, key: &'static str, count: usize) -> Vec<u64> {
        until(async || self.peek(key).await.1.len() >= count).await;
        self.peek(key).await.1
    }

    /// A key whose owner is not that of `other`.
    fn key_apart_from(&self, other: &str) -> &'static str {
        "b c d e f g h i j k"
            .split(' ')
            .find(|key| self.owner(key) != self.owner(other))
            .unwrap()
    }
}

fn shard_of(key: &str) -> funk::ShardId {
    funk::key::shard_of(key.as_bytes(), World::SHARDS)
}
