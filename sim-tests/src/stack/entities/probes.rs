//! The entity that drills use: a counter, with timers that hang.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use funk::ShardId;
use funk::typed::Message;
use funk_state::{BoxError, Entity, EntityClient, Kind, Map};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use crate::stack::record::Shared;
use crate::stack::world::{Failure, World};

/// The names of timers, by what their handlers do.
pub(super) const HEALTHY: &str = "healthy";
pub(super) const HANGS: &str = "hangs";
pub(super) const FAILS_THEN_HANGS: &str = "fails, then hangs";
pub(super) const PAYS_AND_FAILS: &str = "pays, and fails";
/// What that timer appends to its key to name the counters that it calls: with the same message in each run, and with another.
pub(super) const PAYEES: [&str; 2] = [" same", " differing"];
pub(super) const TIMER_DELAY: Duration = Duration::from_millis(300);
const DEADLINE: Duration = Duration::from_secs(3);
const FILLER: Map<String> = Map::new("filler");

/// What the timers of all probes have done.
#[derive(Debug, Default)]
pub(super) struct Timers {
    pub(super) has_healthy_fired: bool,
    pub(super) hanging: usize,
    /// The keys whose paying timer has got its reply, since the drill has last cleared this.
    pub(super) paid: BTreeSet<Bytes>,
    failed: BTreeSet<Bytes>,
}

/// The reply is the counter's value afterwards.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(in crate::stack) enum Probe {
    Read,
    Add,
    /// Sent with an idempotency key.
    AddOnce,
    SetTimer(String),
    /// Stores a row of so many bytes.
    Fill(usize),
    /// Like `Add`, from this attempt of a timer.
    AddInAttempt(u32),
    CancelTimer(String),
}

impl Message for Probe {
    type Reply = u64;
}

pub(super) fn kind(shared: Shared) -> Kind<u64> {
    Kind::new("probe")
        .on(handle)
        .on_timer(move |counter, name| fire(counter, name, shared.clone()))
}

async fn handle(mut counter: Entity<u64>, probe: Probe) -> u64 {
    match probe {
        Probe::Read => {}
        Probe::Add | Probe::AddOnce | Probe::AddInAttempt(_) => *counter += 1,
        Probe::SetTimer(name) => counter.set_timer(&name, TIMER_DELAY),
        Probe::CancelTimer(name) => _ = counter.cancel_timer(&name),
        Probe::Fill(bytes) => FILLER.put(&mut counter, "row", &"x".repeat(bytes)),
    }
    *counter
}

struct Hanging(Shared);

impl Drop for Hanging {
    fn drop(&mut self) {
        self.0.lock().entities.probe_timers.hanging -= 1;
    }
}

async fn fire(counter: Entity<u64>, name: String, shared: Shared) -> Result<(), BoxError> {
    if name == PAYS_AND_FAILS {
        let key = counter.key().clone();
        let [same, differing] = PAYEES.map(|payee| [&key[..], payee.as_bytes()].concat());
        counter.ask(same, Probe::Add).await?;
        shared.lock().entities.probe_timers.paid.insert(key);
        counter
            .ask(differing, Probe::AddInAttempt(counter.attempt()))
            .await?;
        return Err("on purpose".into());
    }
    {
        let timers = &mut shared.lock().entities.probe_timers;
        if name == HEALTHY {
            timers.has_healthy_fired = true;
            return Ok(());
        }
        if name == FAILS_THEN_HANGS && timers.failed.insert(counter.key().clone()) {
            return Err("on purpose".into());
        }
        timers.hanging += 1;
    }
    let _hanging = Hanging(shared);
    std::future::pending().await
}

impl World {
    /// Keys of one shard, without end.
    pub(in crate::stack) fn keys_of(
        &self,
        shard: u32,
        prefix: &'static str,
    ) -> impl Iterator<Item = String> + use<> {
        let shards = self.plan.shards;
        let keys = (0_u64..).map(move |number| format!("{prefix} {number}"));
        keys.filter(move |key| funk::key::shard_of(key.as_bytes(), shards) == ShardId(shard))
    }

    /// Sends the message to all keys at once, from the last node. Returns the replies of those that succeeded.
    pub(super) fn probe_keys(
        &mut self,
        keys: Vec<String>,
        probe: Probe,
    ) -> Result<Vec<u64>, Failure> {
        let node = self.there().pop().unwrap_or_default();
        let replies = self.ask(node, 2 * DEADLINE, |cluster| async move {
            let client = EntityClient::from(cluster);
            let asks = keys.into_iter().map(|key| {
                let ask = client.ask(key, probe.clone()).deadline(DEADLINE);
                if probe == Probe::AddOnce {
                    ask.idempotency_key("once")
                } else {
                    ask
                }
                .into_future()
            });
            join_all(asks).await.into_iter().flatten().collect()
        })?;
        Ok(replies.unwrap_or_default())
    }

    /// The same for one key of every shard.
    pub(super) fn probe_shards(&mut self, probe: Probe) -> Result<Vec<u64>, Failure> {
        self.probe_keys(self.counter_keys(), probe)
    }

    /// One key of every shard.
    pub(super) fn counter_keys(&self) -> Vec<String> {
        let first = |shard| self.keys_of(shard, "counter").next();
        (0..self.plan.shards).filter_map(first).collect()
    }
}
