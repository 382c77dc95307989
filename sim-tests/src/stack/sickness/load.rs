//! The load that continues while nodes are sick: it changes a key of every shard again and again, and measures how long that takes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use funk::internal::lock;
use funk::{Cluster, Request};
use funk_sim::Random;

use crate::stack::entities::probes::Probe;
use crate::stack::service::{Operation, decode_value};
use crate::stack::world::World;

const CHANGE_INTERVAL: Duration = Duration::from_millis(300);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// A writer turns to a new key after so many changes, so that its owner has to load one.
const CHANGES_PER_KEY: u64 = 3;
/// What all large writes add up to: three times the rate of a slow link.
const BULK_BYTES_PER_SECOND: usize = 3 * super::LINK_BYTES_PER_SECOND as usize;
const BULK_ENTRY_BYTES: usize = 50_000;
/// The interval between the large changes of one entity.
const FILL_INTERVAL: Duration = Duration::from_secs(2);

/// What the writers have seen. Clones share it.
#[derive(Clone, Default)]
pub(super) struct Load(Arc<Mutex<Seen>>);

#[derive(Default)]
struct Seen {
    /// When the unfinished change of each key was first sent.
    waiting: BTreeMap<String, Duration>,
    longest: (Duration, String),
    wrong: Option<String>,
    has_ended: bool,
}

fn now() -> Duration {
    turmoil::sim_elapsed().unwrap_or_default()
}

/// Changes the keys of one shard through one node.
#[derive(Clone)]
struct Writer {
    node: Cluster,
    load: Load,
    has_entities: bool,
    deadline: Duration,
}

impl Writer {
    /// Sends one change until it succeeds, and returns the reply.
    async fn change(&self, key: &str, id: u64, probe: &Probe) -> u64 {
        lock(&self.load.0).waiting.insert(key.to_owned(), now());
        let reply = loop {
            if let Some(reply) = self.attempt(key.to_owned(), id, probe.clone()).await {
                break reply;
            }
            self.node.environment().sleep(RETRY_INTERVAL).await;
        };
        let mut seen = lock(&self.load.0);
        let took = now() - seen.waiting.remove(key).unwrap_or_default();
        seen.longest = seen.longest.clone().max((took, key.to_owned()));
        reply
    }

    async fn attempt(&self, key: String, id: u64, probe: Probe) -> Option<u64> {
        if self.has_entities {
            let client = funk_state::EntityClient::from(self.node.clone());
            let ask = client.ask(key, probe).idempotency_key(id.to_string());
            return ask.deadline(self.deadline).await.ok();
        }
        let request = Request::key(key, Operation::Increment { id }.encode());
        let answer = self.node.call(request.idempotent().deadline(self.deadline));
        decode_value(&answer.await.ok()?.body)
    }

    async fn count(self, keys: impl Iterator<Item = String>) {
        for key in keys {
            for count in 1..=CHANGES_PER_KEY {
                let reply = self.change(&key, count, &Probe::Add).await;
                if reply != count {
                    let wrong = format!("change {count} of {key:?} responds with {reply}");
                    lock(&self.load.0).wrong = Some(wrong);
                }
                if !self.pause(CHANGE_INTERVAL).await {
                    return;
                }
            }
        }
    }

    async fn fill(self, key: String, bytes: usize) {
        for id in 1.. {
            self.change(&key, id, &Probe::Fill(bytes + id as usize))
                .await;
            if !self.pause(FILL_INTERVAL).await {
                return;
            }
        }
    }

    /// Proposes large entries that change nothing. No key waits for them.
    async fn propose_bulk(self) {
        let entry = [&Operation::Get.encode()[..], &[0; BULK_ENTRY_BYTES]].concat();
        let interval =
            Duration::from_secs(1) * BULK_ENTRY_BYTES as u32 / BULK_BYTES_PER_SECOND as u32;
        while self.pause(interval).await {
            drop(self.node.propose(entry.clone()).await);
        }
    }

    /// Returns whether the load continues.
    async fn pause(&self, duration: Duration) -> bool {
        self.node.environment().sleep(duration).await;
        !lock(&self.load.0).has_ended
    }
}

impl Load {
    /// Starts a writer for each shard, or for 16 of them, on this node.
    pub(super) fn start(world: &World, at: usize, prefix: &'static str) -> Self {
        let load = Self::default();
        let shards = world.plan.shards;
        for shard in (0..shards).step_by(shards.div_ceil(16) as usize) {
            let keys = world.keys_of(shard, prefix);
            load.spawn(world, at, |writer| writer.count(keys));
        }
        load
    }

    /// Adds large writes to the log. With entities on the log, each owner makes its share of them.
    pub(super) fn add_bulk(&self, world: &World, at: usize) {
        if !world.has_entities_in_log() {
            return self.spawn(world, at, Writer::propose_bulk);
        }
        let shards = world.plan.shards;
        let bytes = BULK_BYTES_PER_SECOND * FILL_INTERVAL.as_secs() as usize / shards as usize;
        for key in (0..shards).filter_map(|shard| world.keys_of(shard, "large").next()) {
            self.spawn(world, at, |writer| writer.fill(key, bytes));
        }
    }

    fn spawn<F>(&self, world: &World, at: usize, task: impl FnOnce(Writer) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        // Some callers give up before a node could notice a stall, and others wait for long.
        let seconds = Random::new(world.plan.seed ^ 0xdead).pick(&[1, 30]);
        world.sim.spawn(&world.names[at], |node| {
            task(Writer {
                node,
                load: self.clone(),
                has_entities: world.plan.entities.is_some(),
                deadline: Duration::from_secs(seconds) * world.plan.distance(),
            })
        });
    }

    /// The longest time that a change has taken or is still taking, and its key.
    pub(super) fn longest_wait(&self, now: Duration) -> (Duration, String) {
        let seen = lock(&self.0);
        let waiting = seen.waiting.iter();
        let waits = waiting.map(|(key, since)| (now.saturating_sub(*since), key.clone()));
        waits.fold(seen.longest.clone(), Ord::max)
    }

    /// The latest reply that shows a change which was lost or repeated.
    pub(super) fn wrong_reply(&self) -> Option<String> {
        lock(&self.0).wrong.clone()
    }

    /// Lets each writer end after its current change.
    pub(super) fn end(&self) {
        lock(&self.0).has_ended = true;
    }
}
