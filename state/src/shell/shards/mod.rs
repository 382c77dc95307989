//! Each [`Shard`] behind a mutex of its own. Requests for different shards share no lock.

pub(super) mod memory;

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex, OnceLock};

use funk::internal::lock;
use funk::limits::MAX_SHARDS;
use funk::time::Time;
use funk::{OwnedShard, ShardGuard, ShardId};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{Notify, oneshot};

use super::node::Node;
use crate::engine::durable::Seen;
use crate::engine::receipts::Search;
use crate::engine::schedule::Input;
use crate::engine::{Denied, Hold, Load, Output, Shard, Ticket};
use crate::format::key_type::KeyType;
use crate::format::record::RecordKey;
use crate::store::{Fence, Scan, Scanned};
use crate::types::error::Error;
use crate::wire::Wake;
use memory::Memory;

const SHARDS_PER_PAGE: usize = 1 << 10;

type Page = Box<[OnceLock<Arc<SharedShard>>]>;
pub(super) type Woken = oneshot::Receiver<Result<(), Denied>>;

/// A scan, and who waits for it. The sender is dropped if it fails.
pub(super) type QueuedScan = (Scan, oneshot::Sender<Scanned>);

/// What the task of the timers receives.
pub(super) enum TimerEvent {
    Schedule(Input),
    /// Requests wait for a timer, so it needs no place in the schedule.
    Awaited(Arc<SharedShard>, Hold),
}

/// Where the outputs of all shards go. Each queue holds at most one item for each claim, batch or record in memory.
pub(super) struct Tasks {
    node: Arc<Node>,
    pub(super) claims: UnboundedSender<Arc<SharedShard>>,
    pub(super) commits: UnboundedSender<Arc<SharedShard>>,
    pub(super) loads: UnboundedSender<(Arc<SharedShard>, Load)>,
    searches: UnboundedSender<(Arc<SharedShard>, Search)>,
    pub(super) scans: UnboundedSender<QueuedScan>,
    pub(super) timers: UnboundedSender<TimerEvent>,
    pub(super) memory: Memory,
}

/// The receiving ends of [`Tasks`].
pub(super) struct Queues {
    pub(super) claims: UnboundedReceiver<Arc<SharedShard>>,
    pub(super) commits: UnboundedReceiver<Arc<SharedShard>>,
    pub(super) loads: UnboundedReceiver<(Arc<SharedShard>, Load)>,
    pub(super) searches: UnboundedReceiver<(Arc<SharedShard>, Search)>,
    pub(super) scans: UnboundedReceiver<QueuedScan>,
    pub(super) timers: UnboundedReceiver<TimerEvent>,
}

/// The shards that the node has ever owned, in a table that is read without a lock.
pub(super) struct Shards {
    node: Arc<Node>,
    pub(super) tasks: Arc<Tasks>,
    pages: Box<[OnceLock<Page>]>,
    /// How many the node owned when it last acquired some.
    pub(super) owned: AtomicUsize,
}

pub(super) fn owned(guard: &ShardGuard) -> OwnedShard {
    OwnedShard {
        shard: guard.shard(),
        epoch: guard.epoch(),
    }
}

fn empty<T>(length: usize) -> Box<[OnceLock<T>]> {
    (0..length).map(|_| OnceLock::new()).collect()
}

impl Shards {
    pub(super) fn new(node: Arc<Node>, memory: Memory) -> (Self, Queues) {
        let claims = unbounded_channel();
        let commits = unbounded_channel();
        let loads = unbounded_channel();
        let searches = unbounded_channel();
        let scans = unbounded_channel();
        let timers = unbounded_channel();
        let tasks = Arc::new(Tasks {
            node: node.clone(),
            claims: claims.0,
            commits: commits.0,
            loads: loads.0,
            searches: searches.0,
            scans: scans.0,
            timers: timers.0,
            memory,
        });
        let queues = Queues {
            claims: claims.1,
            commits: commits.1,
            loads: loads.1,
            searches: searches.1,
            scans: scans.1,
            timers: timers.1,
        };
        let shards = Self {
            node,
            tasks,
            pages: empty(MAX_SHARDS as usize / SHARDS_PER_PAGE),
            owned: AtomicUsize::new(0),
        };
        (shards, queues)
    }

    fn entry(&self, id: ShardId) -> &OnceLock<Arc<SharedShard>> {
        let index = id.0 as usize;
        &self.pages[index / SHARDS_PER_PAGE].get_or_init(|| empty(SHARDS_PER_PAGE))
            [index % SHARDS_PER_PAGE]
    }

    pub(super) fn get(&self, id: ShardId) -> Result<&Arc<SharedShard>, Error> {
        let message =
            "this node has no entities for the shard; pass its builder through `Entities::install`";
        self.entry(id).get().ok_or_else(|| Error::invalid(message))
    }

    pub(super) fn get_or_insert(&self, id: ShardId) -> &Arc<SharedShard> {
        self.entry(id).get_or_init(|| {
            let state = Mutex::new(State {
                shard: Shard::new(id),
                waiting: BTreeMap::new(),
            });
            Arc::new(SharedShard {
                id,
                state,
                tasks: self.tasks.clone(),
                news: Notify::new(),
            })
        })
    }

    /// In order of their ids.
    pub(super) fn matching(&self, matches: fn(&Shard) -> bool) -> Vec<&Arc<SharedShard>> {
        let entries = self.pages.iter().filter_map(OnceLock::get).flatten();
        let shards = entries.filter_map(OnceLock::get);
        shards
            .filter(|shard| matches(&lock(&shard.state)))
            .collect()
    }

    /// Resets every owned shard, which then claims the store again.
    pub(super) fn discard_caches(&self) {
        let now = self.node.now();
        for shard in self.matching(|shard| shard.epoch().is_some()) {
            shard.step(|shard| {
                if let Some(epoch) = shard.epoch() {
                    shard.release();
                    shard.acquire(epoch, Vec::new(), now);
                }
            });
        }
    }

    /// Passes an input to the node's schedule of background work.
    pub(super) fn schedule(&self, input: Input) {
        _ = self.tasks.timers.send(TimerEvent::Schedule(input));
    }

    /// Schedules the entities for which messages have arrived.
    pub(super) fn wake(&self, wake: Wake) {
        let hints = wake
            .arrivals
            .into_iter()
            .filter(|(_, key)| key.key_type() == Some(KeyType::Arrival));
        for input in hints.map(Input::Hint).chain(wake.due_ms.map(Input::DueAt)) {
            self.schedule(input);
        }
    }
}

pub(crate) struct SharedShard {
    pub(super) id: ShardId,
    state: Mutex<State>,
    news: Notify,
    tasks: Arc<Tasks>,
}

pub(crate) struct State {
    shard: Shard,
    waiting: BTreeMap<Ticket, oneshot::Sender<Result<(), Denied>>>,
}

impl State {
    /// To be called in the step that has returned the ticket.
    pub(super) fn wait(&mut self, ticket: Ticket) -> Woken {
        let (sender, woken) = oneshot::channel();
        let earlier = self.waiting.insert(ticket, sender);
        debug_assert!(earlier.is_none(), "two callers wait for one ticket");
        woken
    }
}

impl Deref for State {
    type Target = Shard;

    fn deref(&self) -> &Shard {
        &self.shard
    }
}

impl DerefMut for State {
    fn deref_mut(&mut self) -> &mut Shard {
        &mut self.shard
    }
}

impl SharedShard {
    pub(super) fn count_lock_time(&self, record: &RecordKey, since: Time) {
        let node = &self.tasks.node;
        let now = node.environment().now();
        node.traffic.add_activity(self.id, record, now, |activity| {
            activity.lock_micros = now.since(since).as_micros() as u64;
        });
    }

    /// Passes inputs to the shard, and carries out its outputs.
    pub(super) fn step<T>(self: &Arc<Self>, inputs: impl FnOnce(&mut State) -> T) -> T {
        let mut state = lock(&self.state);
        let (before, receipts) = (state.memory(), state.receipts_in_periods());
        let result = inputs(&mut state);
        self.tasks.memory.change(before, state.memory());
        self.tasks
            .memory
            .change_receipts(receipts, state.receipts_in_periods());
        self.drain(&mut state);
        result
    }

    /// [Sets a batch aside](Shard::set_aside). Returns whether a caller still waits for it.
    pub(super) fn set_aside(self: &Arc<Self>, fence: Fence) -> bool {
        self.step(|state| {
            let tickets = state.set_aside(fence);
            let mut callers = tickets.iter().filter_map(|own| state.waiting.get(own));
            callers.any(|caller| !caller.is_closed())
        })
    }

    /// See [`Shard::seen`].
    #[cfg(feature = "http")]
    pub(super) fn seen(&self) -> Seen {
        lock(&self.state).seen()
    }

    /// Waits until there is [news](Shard::news). Cancel safe.
    pub(super) async fn await_news(&self, seen: &mut Seen) -> Option<Vec<u16>> {
        loop {
            let notified = self.news.notified();
            let topics = lock(&self.state).news(seen);
            if !topics.as_ref().is_some_and(Vec::is_empty) {
                return topics;
            }
            notified.await;
        }
    }

    /// A send fails only if the caller has left, or the node has stopped.
    fn drain(self: &Arc<Self>, state: &mut State) {
        let tasks = &self.tasks;
        while let Some(output) = state.poll_output() {
            match output {
                Output::News => self.news.notify_waiters(),
                Output::Claim => _ = tasks.claims.send(self.clone()),
                Output::Commit => _ = tasks.commits.send(self.clone()),
                Output::Load(load) => _ = tasks.loads.send((self.clone(), load)),
                Output::Search(search) => _ = tasks.searches.send((self.clone(), search)),
                Output::Fire(hold) => {
                    _ = tasks.timers.send(TimerEvent::Awaited(self.clone(), hold))
                }
                Output::Wake(ticket, result) => {
                    if let Some(caller) = state.waiting.remove(&ticket) {
                        _ = caller.send(result);
                    }
                }
                Output::LostChanges => tracing::error!(
                    node = %tasks.node.name(),
                    shard = %self.id,
                    "the store has lost acknowledged changes: its fence went back; after a failover, use synchronous replication"
                ),
            }
        }
    }
}
