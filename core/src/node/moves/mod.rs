//! Planned moves on a node: preparing shards before they come, and transferring their state (rules T1 to T3).
//!
//! - `ledger`: what is wanted, prepared and received, and whether that is current. No IO.
//! - [`prepare`]: the leader's lists, and the task that runs the `prepare` and `cancel_prepare` hooks.
//! - `bulk`, [`deliver`]: the transfer of the bulk, and of the final state.
//! - `stream`: what they send.

mod bulk;
pub(crate) mod deliver;
mod ledger;
mod pace;
pub(crate) mod prepare;
mod stream;

use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::{Semaphore, watch};

use super::Node;
use crate::api::service::MoveHooks;
use crate::engine::Input;
use crate::engine::log::state::Change;
use crate::telemetry::map_history::Phase;
use crate::transport::Stream;
use crate::types::ids::{Epoch, Instance, ShardId};
use crate::types::limits::{MAX_EXPORT_BYTES, MAX_MARK_BYTES, MAX_TRANSFER_BYTES};
use crate::types::moves::{ExportRequest, Exported, GainedShard, OwnedShard, Transferred};
use crate::types::settings::Settings;
use crate::types::sync::lock;
use crate::types::time::Time;
use crate::types::timing::Timing;
use crate::wire::decode;
use ledger::Ledger;
use stream::Opening;

type Error = Box<dyn std::error::Error + Send + Sync>;

/// A service that prepares shards.
pub(crate) struct Mover {
    pub(crate) hooks: Arc<dyn MoveHooks>,
    pub(crate) transfers: bool,
}

/// A node's part in planned moves. It does nothing unless a service prepares.
pub(crate) struct Moves {
    movers: BTreeMap<String, Mover>,
    ledger: Mutex<Ledger>,
    /// Signals each change of the ledger.
    changes: watch::Sender<()>,
    /// One permit for each byte of received state that may be held.
    memory: Arc<Semaphore>,
    /// The configured timing, which does not adapt.
    timing: Timing,
    prepare_timeout: Duration,
    /// For each shard whose bulk a next owner has asked for: its epoch here, and when that preparation ends at the latest.
    departures: Mutex<BTreeMap<ShardId, (Epoch, Time)>>,
}

/// The current state that came with gained shards, by shard and service.
#[derive(Default)]
pub(crate) struct Arrivals(BTreeMap<ShardId, BTreeMap<String, Transferred>>);

impl Arrivals {
    pub(crate) fn gained(&self, service: &str, owned: OwnedShard) -> GainedShard {
        let state = self.0.get(&owned.shard).and_then(|all| all.get(service));
        let state = state.cloned().unwrap_or_default();
        GainedShard { owned, state }
    }
}

impl Moves {
    pub(crate) fn new(me: Instance, movers: BTreeMap<String, Mover>, settings: &Settings) -> Self {
        Self {
            movers,
            ledger: Mutex::new(Ledger::new(me)),
            changes: watch::Sender::new(()),
            memory: Arc::new(Semaphore::new(MAX_TRANSFER_BYTES)),
            timing: settings.timing.clone(),
            prepare_timeout: settings.prepare_timeout,
            departures: Mutex::default(),
        }
    }

    pub(crate) fn is_used(&self) -> bool {
        !self.movers.is_empty()
    }

    /// The names of the services that transfer state.
    fn transferring(&self) -> impl Iterator<Item = &String> {
        let movers = self.movers.iter();
        movers.filter_map(|(name, mover)| mover.transfers.then_some(name))
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        lock(&self.ledger)
    }

    fn departures(&self) -> MutexGuard<'_, BTreeMap<ShardId, (Epoch, Time)>> {
        lock(&self.departures)
    }

    /// When the latest preparation of a planned move of this shard ends, or has ended.
    pub(crate) fn departure(&self, owned: OwnedShard) -> Option<Time> {
        let (epoch, until) = *self.departures().get(&owned.shard)?;
        (epoch == owned.epoch).then_some(until)
    }

    fn update(&self, change: impl FnOnce(&mut Ledger)) {
        if self.is_used() {
            change(&mut self.ledger());
            self.changes.send_replace(());
        }
    }

    /// Waits until the ledger meets the condition.
    async fn until(&self, condition: impl Fn(&Ledger) -> bool) {
        let mut changes = self.changes.subscribe();
        while !condition(&self.ledger()) {
            // The sender is part of `self`.
            let _ = changes.changed().await;
        }
    }

    /// Follows the engine's inputs, before the engine acts on them.
    pub(crate) fn observe(&self, input: &Input) {
        match input {
            Input::Applied { change, .. } => match change {
                Change::Proposed { pending, .. } => self.update(|l| l.proposed(&pending.map)),
                Change::Committed { map } => self.update(|ledger| ledger.committed(map)),
                _ => {}
            },
            Input::Installed(state) => self.update(|ledger| {
                let pending = state.pending.as_ref().map(|pending| &pending.map);
                ledger.installed(&state.committed, pending);
            }),
            Input::Drained(shards) | Input::Acquired { failed: shards, .. } => {
                self.update(|ledger| ledger.released(shards))
            }
            _ => {}
        }
    }

    /// The node starts to acquire these shards.
    pub(crate) fn hold(&self, shards: &[(ShardId, Epoch)]) {
        self.update(|ledger| ledger.hold(shards));
    }

    /// Waits until no other hook runs for these held shards, and returns the state that came with them.
    pub(crate) async fn arrivals(&self, node: &Node, shards: &[OwnedShard]) -> Arrivals {
        if !self.is_used() {
            return Arrivals::default();
        }
        let is_busy = |ledger: &Ledger| shards.iter().any(|owned| ledger.is_running(owned.shard));
        self.until(|ledger| !is_busy(ledger)).await;
        let ledger = self.ledger();
        let times = shards
            .iter()
            .map(|owned| ledger.preparation_time(owned.shard));
        if let Some(took) = times.max().flatten() {
            node.record_phase(Phase::Prepare, took);
        }
        let states = shards
            .iter()
            .map(|&owned| (owned.shard, ledger.current_state(owned)));
        Arrivals(states.collect())
    }

    /// All services have acquired these shards.
    pub(crate) fn acquired(&self, shards: &BTreeSet<ShardId>) {
        self.update(|ledger| ledger.acquired(shards));
    }
}

/// Serves a stream of the kind [`Move`](crate::wire::StreamKind::Move).
pub(crate) async fn serve(node: &Arc<Node>, opening: &[u8], stream: Stream) -> Result<(), Error> {
    match decode(opening).ok_or("malformed request for a move")? {
        Opening::Prepare(list) => prepare::serve(node, list, stream).await,
        Opening::Bulk { service, shards } => bulk::serve(node, &service, shards, stream).await,
        Opening::Deliver { proposal, shards } => {
            deliver::receive(node, proposal, shards, stream).await
        }
    }
}

/// Runs a service's `export` hook. Returns `None` if there is nothing to send, or nothing valid.
async fn export(node: &Node, service: &str, request: ExportRequest) -> Option<Exported> {
    let mover = node.moves.movers.get(service).filter(|m| m.transfers)?;
    let (shard, has_base) = (request.owned.shard, request.since.is_some());
    // Serialising many shards must not keep this thread from requests.
    tokio::task::yield_now().await;
    let hook = AssertUnwindSafe(mover.hooks.export(request)).catch_unwind();
    let reason = match hook.await {
        Ok(Ok(None)) => {
            node.report_hook(service, "export", Ok(()));
            return None;
        }
        Ok(Ok(Some(exported))) if exported.bytes.len() > MAX_EXPORT_BYTES => {
            let len = exported.bytes.len();
            format!(
                "it has {len} bytes, and at most {MAX_EXPORT_BYTES} are allowed; use more shards"
            )
        }
        Ok(Ok(Some(exported))) if exported.is_changes && !has_base => {
            "the hook returned changes, but was asked for the whole state".to_owned()
        }
        Ok(Ok(Some(mut exported))) => {
            exported.mark.take_if(|mark| mark.len() > MAX_MARK_BYTES);
            node.report_hook(service, "export", Ok(()));
            return Some(exported);
        }
        Ok(Err(error)) => String::from_utf8_lossy(&error.0).into_owned(),
        Err(_) => "the hook panicked".to_owned(),
    };
    node.report_hook(service, "export", Err(&reason));
    // One cause usually affects all shards.
    if node.counters.add("exports failed").is_power_of_two() {
        tracing::warn!(node = %node.instance, %service, %shard, %reason, "the state of a shard could not be exported");
    }
    None
}

/// Reports state that did not get from one node to another.
fn transfer_failed(node: &Node, peer: &Instance, error: &dyn std::fmt::Display) {
    node.counters.add("transfers failed");
    tracing::warn!(node = %node.instance, %peer, %error, "a transfer of shards' state failed");
}

/// How long a peer may take for a step that runs no hook.
fn response_timeout(lease: Duration) -> Duration {
    lease * 3
}
