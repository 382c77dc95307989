//! A service whose state exists only in memory and travels with its shards, with hooks that are slow, fail, panic or hang.
//!
//! It checks invariant I12: state that arrives as current is that of the shard's last owner, the hooks for a shard do not overlap, and
//! every preparation ends in `acquire` or `cancel_prepare`.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::{Buf, Bytes};
use funk::internal::lock;
use funk::moves::{ExportRequest, Exported, GainedShard, IncomingShard, Transferred};
use funk::runtime::Environment;
use funk::{
    AcquireError, Builder, Cluster, Epoch, OwnedShard, Service, ServiceError, ServiceRequest,
    ShardId,
};
use serde::{Deserialize, Serialize};

use super::record::Shared;
use super::service::{below, chance};
use crate::invariants::{Verdict, Violation};

const WRITE_INTERVAL: Duration = Duration::from_millis(25);
/// Every eighth shard starts with so many bytes, which take several segments of the network.
const LARGE_STATE_BYTES: usize = 20_000;

/// The settings for planned moves, and how the hooks misbehave until all is calm.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct PlannedMoves {
    /// See [`Builder::prepare_timeout`].
    pub prepare_timeout: Duration,
    /// See [`Builder::rollout_timeout`].
    pub rollout_timeout: Duration,
    /// How often a `prepare` or `cancel_prepare` hook fails, panics or hangs.
    pub bad_preparations: f64,
    /// The same for the export of one shard.
    pub bad_exports: f64,
}

/// A hook that a fault can interrupt.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Hook {
    /// The export of a bulk.
    Bulk,
    /// `prepare`.
    Prepare,
    /// `cancel_prepare`.
    Cancel,
    /// The final export.
    Final,
}

/// One incarnation's part of the service.
#[derive(Default)]
struct Memory {
    states: BTreeMap<ShardId, (Epoch, Vec<u8>)>,
    /// The shards that were passed to `prepare`, each with its bulk.
    prepared: BTreeMap<ShardId, Option<Bytes>>,
    /// The shards for which `prepare` or `cancel_prepare` is running.
    running: BTreeSet<ShardId>,
}

#[derive(Default)]
struct Inner {
    /// Each shard's state on the latest owner that has acquired it.
    truth: BTreeMap<ShardId, (Epoch, Vec<u8>)>,
    nodes: BTreeMap<usize, Arc<Mutex<Memory>>>,
    /// The node that has last entered each hook.
    entered: BTreeMap<Hook, usize>,
}

/// What all nodes' services have done. Clones are the same record.
#[derive(Clone, Default)]
pub struct Journeys(Arc<Mutex<Inner>>);

impl Journeys {
    pub(super) fn install(
        &self,
        builder: Builder,
        moves: PlannedMoves,
        node: usize,
        shared: &Shared,
    ) -> Builder {
        let service = Travellers {
            node,
            moves,
            memory: Arc::default(),
            journeys: self.clone(),
            shared: shared.clone(),
        };
        lock(&self.0).nodes.insert(node, service.memory.clone());
        builder
            .prepare_timeout(moves.prepare_timeout)
            .rollout_timeout(moves.rollout_timeout)
            .named_service("carried", service)
    }

    /// The node that has entered this hook since the last call.
    pub fn take_entered(&self, hook: Hook) -> Option<usize> {
        lock(&self.0).entered.remove(&hook)
    }

    /// Appends to the state of every shard that the node serves, again and again.
    pub(super) async fn write_on_and_on(self, cluster: Cluster, node: usize) {
        let (environment, memory) = (Environment::current(), lock(&self.0).nodes[&node].clone());
        loop {
            environment.sleep(WRITE_INTERVAL).await;
            for (&shard, (epoch, state)) in &mut lock(&memory).states {
                if let Some(_guard) = cluster.guard(shard) {
                    let byte = environment.next_seed() as u8;
                    state.push(byte);
                    let mut inner = lock(&self.0);
                    if let Some(truth) = inner.truth.get_mut(&shard).filter(|t| t.0 == *epoch) {
                        truth.1.push(byte);
                    }
                }
            }
        }
    }

    pub(super) fn check_nothing_is_prepared(&self, nodes: &[usize]) -> Verdict {
        let inner = lock(&self.0);
        for (node, memory) in inner.nodes.iter().filter(|(node, _)| nodes.contains(node)) {
            if let Some(shard) = lock(memory).prepared.keys().next() {
                let what = format!("n{} still has shard {shard} prepared", node + 1);
                return Err(Violation::new("I12", what));
            }
        }
        Ok(())
    }
}

struct Travellers {
    node: usize,
    moves: PlannedMoves,
    memory: Arc<Mutex<Memory>>,
    journeys: Journeys,
    shared: Shared,
}

/// Marks shards as being in a hook, until it returns or is dropped.
struct Running<'a>(&'a Travellers, Vec<ShardId>);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0
            .memory()
            .running
            .retain(|shard| !self.1.contains(shard));
    }
}

impl Travellers {
    fn memory(&self) -> MutexGuard<'_, Memory> {
        lock(&self.memory)
    }

    fn count(&self, situation: &'static str) {
        self.shared.lock().tally.add(situation);
    }

    fn check(&self, holds: bool, shard: ShardId, what: &str) {
        if !holds {
            let what = format!("shard {shard} on n{}: {what}", self.node + 1);
            self.shared.lock().note(Err(Violation::new("I12", what)));
        }
    }

    fn enter(&self, cluster: &Cluster, shards: Vec<ShardId>) -> Running<'_> {
        for &shard in &shards {
            let is_free = self.memory().running.insert(shard) && cluster.guard(shard).is_none();
            self.check(
                is_free,
                shard,
                "it is prepared or called off while it is in use",
            );
        }
        Running(self, shards)
    }

    /// Takes up to `longest`, and then fails, panics or hangs with the given probability.
    async fn misbehave(
        &self,
        hook: Hook,
        longest: Duration,
        probability: f64,
    ) -> Result<(), &'static str> {
        lock(&self.journeys.0).entered.insert(hook, self.node);
        let environment = Environment::current();
        environment.sleep(below(&environment, longest)).await;
        if self.shared.is_calm() || !chance(&environment, probability) {
            return Ok(());
        }
        match environment.next_seed() % 3 {
            0 => self.count("hooks for moves that failed"),
            1 => {
                self.count("hooks for moves that panicked");
                // Unlike `panic!`, this bypasses the panic hook: it prints nothing, and does not fail the run.
                std::panic::resume_unwind(Box::new("on purpose"));
            }
            _ => {
                self.count("hooks for moves that hung");
                pending::<()>().await;
            }
        }
        Err("not today")
    }

    fn open(&self, GainedShard { owned, state, .. }: GainedShard) {
        let OwnedShard { shard, epoch } = owned;
        let mut memory = self.memory();
        self.check(
            !memory.running.contains(&shard),
            shard,
            "it is acquired during another hook",
        );
        let bulk = memory.prepared.remove(&shard).flatten();
        if memory
            .states
            .get(&shard)
            .is_some_and(|held| held.0 == epoch)
        {
            return;
        }
        let mut inner = lock(&self.journeys.0);
        let truth = inner.truth.entry(shard).or_default();
        let (situation, current) = match state {
            Transferred::Whole(bytes) => ("states that arrived whole", Some(bytes.to_vec())),
            Transferred::Changes(bytes) => {
                let state = [bulk.unwrap_or_default(), bytes].concat();
                ("states that arrived as changes", Some(state))
            }
            _ if truth.1.is_empty() => ("states that began", None),
            _ => ("states that were missing", None),
        };
        self.count(situation);
        let state = current.clone().unwrap_or_else(|| {
            let length = if shard.0.is_multiple_of(8) {
                LARGE_STATE_BYTES
            } else {
                8
            };
            Environment::current()
                .next_seed()
                .to_le_bytes()
                .repeat(length / 8)
        });
        // A later owner may have the shard by now. This node then never serves it.
        if truth.0 <= epoch {
            let is_right = current.is_none_or(|current| current == truth.1);
            self.check(is_right, shard, "stale state has arrived as current");
            *truth = (epoch, state.clone());
        }
        memory.states.insert(shard, (epoch, state));
    }
}

impl Service for Travellers {
    async fn call(&self, _: ServiceRequest) -> Result<Bytes, ServiceError> {
        Err("this service is not called".into())
    }

    fn transfers(&self) -> bool {
        true
    }

    async fn prepare(
        &self,
        cluster: Cluster,
        shards: Vec<IncomingShard>,
    ) -> Result<(), AcquireError> {
        let _running = self.enter(
            &cluster,
            shards.iter().map(|incoming| incoming.shard).collect(),
        );
        let bulks = shards
            .into_iter()
            .map(|incoming| (incoming.shard, incoming.bulk));
        self.memory().prepared.extend(bulks);
        let longest = self.moves.prepare_timeout / 3;
        Ok(self
            .misbehave(Hook::Prepare, longest, self.moves.bad_preparations)
            .await?)
    }

    async fn cancel_prepare(&self, cluster: Cluster, shards: Vec<ShardId>) {
        self.memory()
            .prepared
            .retain(|shard, _| !shards.contains(shard));
        let _running = self.enter(&cluster, shards);
        self.count("preparations called off");
        let _ = self
            .misbehave(Hook::Cancel, WRITE_INTERVAL, self.moves.bad_preparations)
            .await;
    }

    async fn export(&self, request: ExportRequest) -> Result<Option<Exported>, ServiceError> {
        let hook = if request.is_final {
            Hook::Final
        } else {
            Hook::Bulk
        };
        self.misbehave(hook, WRITE_INTERVAL / 2, self.moves.bad_exports)
            .await?;
        let memory = self.memory();
        let (_, state) = memory
            .states
            .get(&request.owned.shard)
            .ok_or("it is not held")?;
        Ok(Some(match request.since {
            Some(mut mark) => {
                let changes = state.get(mark.get_u64() as usize..).unwrap_or_default();
                Exported::changes(changes.to_vec())
            }
            None => Exported::whole(state.clone())
                .with_mark((state.len() as u64).to_be_bytes().to_vec()),
        }))
    }

    async fn acquire_with(&self, _: Cluster, shards: Vec<GainedShard>) -> Result<(), AcquireError> {
        shards.into_iter().for_each(|gained| self.open(gained));
        Ok(())
    }

    async fn release(&self, _: Cluster, shards: Vec<OwnedShard>) {
        for owned in shards {
            self.memory().states.remove(&owned.shard);
        }
    }
}
