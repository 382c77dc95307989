//! What the simulated cluster serves: counters and registers by key, a resource that checks tokens, hooks that may be
//! slow or fail.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Deref;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use funk::internal::lock;
use funk::runtime::Environment;
use funk::{
    AcquireError, Applied, Cluster, OwnedShard, ReplicatedState, RestoreError, Service,
    ServiceError, ServiceRequest, ShardGuard,
};

use funk_http::Shard;
use funk_sim::Random;

use super::plan::Manners;
use super::record::Shared;

/// Ids of operations that are remembered for each key, so that one that is sent again is applied once.
const MAX_IDS: usize = 256;

/// The id of increments that have none: they must not be executed twice, so their calls are not marked idempotent.
pub const PLAIN: u64 = 0;

/// An operation on a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Operation {
    /// The value; 0 if there is none.
    Get,
    /// One more, and the value after that.
    Increment {
        /// It is applied once for each id, but [`PLAIN`] counts each time.
        id: u64,
    },
    /// Replaces the value.
    Write {
        /// By this; never 0.
        value: u64,
        /// It is applied once for each id.
        id: u64,
    },
    /// Replaces the value of a cart.
    Put {
        /// By this; never 0.
        value: u64,
    },
    /// The value of a cart; 0 if there is none.
    Look,
}

impl Operation {
    /// As a request's body.
    pub fn encode(self) -> Bytes {
        let (kind, value, id) = match self {
            Self::Get => (0, 0, 0),
            Self::Increment { id } => (1, 0, id),
            Self::Write { value, id } => (2, value, id),
            Self::Put { value } => (3, value, 0),
            Self::Look => (4, 0, 0),
        };
        let mut bytes = Vec::with_capacity(17);
        bytes.put_u8(kind);
        bytes.put_u64(value);
        bytes.put_u64(id);
        bytes.into()
    }

    pub(super) fn decode(bytes: &mut &[u8]) -> Option<Self> {
        if bytes.len() < 17 {
            return None;
        }
        let (kind, value, id) = (bytes.get_u8(), bytes.get_u64(), bytes.get_u64());
        match kind {
            0 => Some(Self::Get),
            1 => Some(Self::Increment { id }),
            2 => Some(Self::Write { value, id }),
            3 => Some(Self::Put { value }),
            4 => Some(Self::Look),
            _ => None,
        }
    }
}

/// The value in an answer.
pub fn decode_value(body: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(body.try_into().ok()?))
}

/// What is kept for a key.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Slot {
    value: u64,
    /// The latest operations with their results, oldest first.
    latest: VecDeque<(u64, u64)>,
}

/// One node's replica. Clones are the same replica.
#[derive(Clone, Default)]
pub struct Replica(Arc<Mutex<BTreeMap<Vec<u8>, Slot>>>);

impl Replica {
    /// The value of a key.
    pub fn value(&self, key: &[u8]) -> u64 {
        self.slots().get(key).map_or(0, |slot| slot.value)
    }

    /// Everything, to compare replicas by.
    pub fn contents(&self) -> BTreeMap<Vec<u8>, u64> {
        let slots = self.slots();
        let values = slots.iter().map(|(key, slot)| (key.clone(), slot.value));
        values.collect()
    }

    fn slots(&self) -> std::sync::MutexGuard<'_, BTreeMap<Vec<u8>, Slot>> {
        lock(&self.0)
    }
}

impl ReplicatedState for Replica {
    fn apply(&mut self, entry: Applied<'_>) -> Bytes {
        let mut bytes = entry.bytes;
        let Some(operation) = Operation::decode(&mut bytes) else {
            return Bytes::new();
        };
        let mut slots = self.slots();
        let slot = slots.entry(bytes.to_vec()).or_default();
        let (id, value) = match operation {
            Operation::Get | Operation::Put { .. } | Operation::Look => return Bytes::new(),
            Operation::Increment { id: PLAIN } => {
                slot.value += 1;
                return Bytes::copy_from_slice(&slot.value.to_be_bytes());
            }
            Operation::Increment { id } => (id, slot.value + 1),
            Operation::Write { id, value } => (id, value),
        };
        if let Some((_, result)) = slot.latest.iter().find(|(known, _)| *known == id) {
            return Bytes::copy_from_slice(&result.to_be_bytes());
        }
        if slot.latest.len() == MAX_IDS {
            slot.latest.pop_front();
        }
        slot.latest.push_back((id, value));
        slot.value = value;
        Bytes::copy_from_slice(&value.to_be_bytes())
    }

    fn snapshot(&self) -> Bytes {
        let mut bytes = Vec::new();
        for (key, slot) in self.slots().iter() {
            bytes.put_u32(key.len() as u32);
            bytes.extend_from_slice(key);
            bytes.put_u64(slot.value);
            bytes.put_u32(slot.latest.len() as u32);
            for (id, result) in &slot.latest {
                bytes.put_u64(*id);
                bytes.put_u64(*result);
            }
        }
        bytes.into()
    }

    fn restore(&mut self, snapshot: Bytes) -> Result<(), RestoreError> {
        let mut bytes = snapshot;
        let mut slots = BTreeMap::new();
        while bytes.has_remaining() {
            let length = bytes.get_u32() as usize;
            let key = bytes.split_to(length).to_vec();
            let value = bytes.get_u64();
            let count = bytes.get_u32();
            let latest = (0..count).map(|_| (bytes.get_u64(), bytes.get_u64()));
            let latest = latest.collect();
            slots.insert(key, Slot { value, latest });
        }
        *self.slots() = slots;
        Ok(())
    }
}

impl Manners {
    /// How long the replicated state of a run takes for what it is given, until all is calm.
    pub fn pace(self, environment: &Environment, shared: Shared) -> impl Fn() -> Duration + use<> {
        let seed = environment.next_seed();
        let random = Mutex::new(Random::new(seed));
        move || {
            let mut random = random.lock().unwrap_or_else(PoisonError::into_inner);
            match !shared.is_calm() && random.chance(self.slow_state) {
                true => random.span(Duration::ZERO, self.longest_state),
                false => Duration::ZERO,
            }
        }
    }
}

/// The service of one run of a node.
pub struct Registers {
    /// Which node.
    pub node: usize,
    /// Its replica.
    pub replica: Replica,
    /// How it misbehaves, until all is calm.
    pub manners: Manners,
    /// Who is told of guards and of guarded writes.
    pub shared: Shared,
}

/// Chance and delay from the node's own environment.
pub(super) fn chance(environment: &Environment, probability: f64) -> bool {
    // 53 bits, as many as a float holds.
    let drawn = (environment.next_seed() >> 11) as f64 / (1_u64 << 53) as f64;
    drawn < probability
}

pub(super) fn below(environment: &Environment, longest: Duration) -> Duration {
    Duration::from_nanos(environment.next_seed() % (longest.as_nanos() as u64).max(1))
}

impl Registers {
    async fn dawdle(&self, probability: f64, longest: Duration) {
        let environment = Environment::current();
        if !self.shared.is_calm() && chance(&environment, probability) {
            environment.sleep(below(&environment, longest)).await;
        }
    }

    /// Puts something into a cart or looks into it, and answers after a while.
    pub(super) async fn on_cart(
        &self,
        guard: &Watched,
        cart: &[u8],
        operation: Operation,
    ) -> Result<Bytes, ServiceError> {
        self.dawdle(self.manners.slow_calls, self.manners.longest_call)
            .await;
        let value = guard.on_cart(cart, operation)?;
        self.dawdle(self.manners.slow_calls, self.manners.longest_call)
            .await;
        Ok(Bytes::copy_from_slice(&value.to_be_bytes()))
    }
}

impl Service for Registers {
    async fn call(&self, request: ServiceRequest) -> Result<Bytes, ServiceError> {
        let guard = Watched::of(request.guard, self.node, &self.shared);
        guard.write();
        if guard.number.is_multiple_of(ONE_LATE_IN) {
            guard.write_late();
        }
        let mut body = &request.body[..];
        let Some(operation) = Operation::decode(&mut body) else {
            return Err(ServiceError::from("no operation"));
        };
        if let Operation::Put { .. } | Operation::Look = operation {
            return self.on_cart(&guard, &request.key, operation).await;
        }
        self.dawdle(self.manners.slow_calls, self.manners.longest_call)
            .await;
        if operation == Operation::Get {
            // Between this look and the answer nothing waits: the guard is valid at the moment of the look.
            if !guard.guard.is_valid() {
                return Err(ServiceError::from("lapsed"));
            }
            let value = self.replica.value(&request.key);
            guard.write();
            return Ok(Bytes::copy_from_slice(&value.to_be_bytes()));
        }
        let mut entry = operation.encode().to_vec();
        entry.extend_from_slice(&request.key);
        let proposed = guard.guard.propose(entry).await;
        guard.write();
        match proposed {
            Ok(proposed) => Ok(proposed.response),
            Err(error) if is_not_executed(&error) => Err(ServiceError::from("not executed")),
            Err(_) => Err(ServiceError::from("ambiguous")),
        }
    }

    async fn acquire(&self, _: Cluster, shards: Vec<OwnedShard>) -> Result<(), AcquireError> {
        self.dawdle(self.manners.slow_hooks, self.manners.longest_hook)
            .await;
        let fails = chance(&Environment::current(), self.manners.failing_hooks);
        if fails && !self.shared.is_calm() {
            self.shared.note_failed_hook(shards.len());
            return Err(AcquireError::from("not today"));
        }
        self.shared.hook_ended(self.node, &shards, true);
        Ok(())
    }

    async fn release(&self, _: Cluster, shards: Vec<OwnedShard>) {
        self.dawdle(self.manners.slow_hooks, self.manners.longest_hook)
            .await;
        self.shared.hook_ended(self.node, &shards, false);
    }
}

fn is_not_executed(error: &funk::ProposeError) -> bool {
    use funk::ProposeError::{Lapsed, NoLeader, Overloaded, Stale};
    matches!(error, Stale(_) | Lapsed | NoLeader(_) | Overloaded)
}

/// A guard, as services and users get it, or handlers behind the layer for HTTP.
pub enum AnyGuard {
    /// Its user's own.
    Own(ShardGuard),
    /// That of an HTTP request.
    Request(Shard),
}

impl Deref for AnyGuard {
    type Target = ShardGuard;

    fn deref(&self) -> &ShardGuard {
        match self {
            Self::Own(guard) => guard,
            Self::Request(shard) => shard,
        }
    }
}

impl From<ShardGuard> for AnyGuard {
    fn from(guard: ShardGuard) -> Self {
        Self::Own(guard)
    }
}

impl From<Shard> for AnyGuard {
    fn from(shard: Shard) -> Self {
        Self::Request(shard)
    }
}

/// A guard that the record knows of.
pub struct Watched {
    /// The guard.
    pub guard: AnyGuard,
    node: usize,
    number: u64,
    pub(super) shared: Shared,
}

impl Watched {
    /// Tells the record that a user of the node has it, who may hold on to it for as long as he likes.
    pub fn new(guard: ShardGuard, node: usize, shared: &Shared) -> Self {
        Self::known(guard.into(), node, shared, false)
    }

    /// The same for one in a future that the library runs: it must go when the lease does.
    pub(super) fn of(guard: impl Into<AnyGuard>, node: usize, shared: &Shared) -> Self {
        Self::known(guard.into(), node, shared, true)
    }

    fn known(guard: AnyGuard, node: usize, shared: &Shared, in_service: bool) -> Self {
        let number = shared.guard_given(node, &guard, in_service);
        Self {
            guard,
            node,
            number,
            shared: shared.clone(),
        }
    }

    /// A write to a resource outside the cluster, which checks the token; whether it was accepted.
    pub fn write(&self) -> bool {
        let live = self.guard.is_valid();
        let (shard, epoch) = (self.guard.shard(), self.guard.epoch());
        let from = self.shared.instance(self.node);
        from.is_some_and(|from| self.shared.write(&from, shard, epoch, live))
    }

    /// The same, but it is still on its way when the request has long ended, and the guard with it.
    fn write_late(&self) {
        let Some(from) = self.shared.instance(self.node) else {
            return;
        };
        let shared = self.shared.clone();
        let (shard, epoch) = (self.guard.shard(), self.guard.epoch());
        let environment = Environment::current();
        environment.clone().spawn(async move {
            environment.sleep(LATE).await;
            shared.write(&from, shard, epoch, false);
        });
    }
}

/// Of so many requests one has begun a write that reaches the resource late.
const ONE_LATE_IN: u64 = 50;
/// So late.
const LATE: Duration = Duration::from_millis(700);

/// Writes once under each.
pub(super) fn write_all(guards: &[Watched]) {
    for guard in guards {
        guard.write();
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        self.shared.guard_released(self.node, self.number);
    }
}
