//! Consensus: a wrapper around openraft that runs beside the engine.
//!
//! Raft RPCs go between the network and openraft without passing through the engine. Leadership changes and applied entries reach
//! the engine as inputs. The engine gets no response to a proposal: it observes what is applied.
//!
//! Only this module and `runtime::raft` use openraft's types.
//!
//! | file | contents |
//! | --- | --- |
//! | [`types`] | openraft's type configuration |
//! | [`format`](mod@format) | the encoding of votes, entries, memberships and messages, independent of openraft's types |
//! | [`log_store`] | log, vote and snapshot, behind openraft's storage traits |
//! | [`journal`], [`log_record`], [`durable`] | the log on disk: its writer, its records, and replay at startup |
//! | [`recover`] | a new cluster from one data directory, after the quorum is permanently lost |
//! | [`export`] | writes a running member's store to a data directory |
//! | [`state_machine`], [`application`] | apply entries to the shard maps and, on another thread, to the application's state |
//! | [`snapshot`] | the contents and storage of a snapshot |
//! | [`combined_state`], [`extension_state`] | the application's state and that of `funk-state`, side by side |
//! | [`checkpoints`], [`transfer`] | the extension's state: when it is written to its file, and how it reaches a member |
//! | [`propose`] | appends entries on the leader |
//! | [`network`], [`deferral`] | outgoing RPCs, and which of them wait for the next one |
//! | [`delivery`] | the tasks that send snapshots, with or without a quorum |
//! | [`large_requests`] | the requests that an election must not discard |
//! | [`rpc`], [`accepted_cluster`], [`serve`] | RPC messages, which cluster may send them, and their handlers |
//! | [`acknowledge`], [`reversions`] | when a follower replies, and which replies a leader must not count |
//! | [`rollback`] | protection against a store that was restored from an older copy |
//! | [`events`] | turns openraft's metrics into inputs of the engine |
//! | [`timers`] | when heartbeats are sent, and when an election is due |
//! | [`change`] | membership changes |
//! | [`compaction`] | when to take a snapshot and purge the log |
//! | [`openraft_faults`] | where openraft differs from what the protocol needs, and the guard for each case |

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::{Notify, Semaphore, mpsc, watch};

use crate::engine::{Input, MemberChange, RaftMembers};
use crate::runtime::{Environment, Task};
use crate::testing::mutants::{Mutant, mutated};
use crate::transport::{BoxFuture, Peer};
use crate::types::collect::CollectMap;
use crate::types::ids::{ClusterId, Instance, LogIndex, RaftId, StoreId, Term};
use crate::types::limits::{MAX_LOG_BYTES, MAX_STATE_BYTES, MAX_UNAPPLIED_BYTES};
use crate::types::settings::Settings;
use crate::types::sync::lock;
use crate::types::time::Time;
use crate::types::timing::Timing;
use crate::types::unfinished::Tracker;

mod accepted_cluster;
mod acknowledge;
mod application;
mod change;
mod checkpoints;
mod cleaner;
pub(crate) mod combined_state;
mod compaction;
mod deferral;
mod delivery;
pub(crate) mod durable;
mod events;
mod export;
pub mod extension_state;
mod format;
pub(crate) mod fuzzing;
mod journal;
mod large_requests;
mod log_record;
mod log_store;
mod network;
mod openraft_faults;
mod propose;
pub(crate) mod recover;
mod reversions;
mod rollback;
mod rpc;
mod serve;
mod snapshot;
mod state_machine;
mod timers;
mod transfer;
mod types;

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "the world's clock, not a node's")]
mod testing;
#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "the world's clock, not a node's")]
mod tests;

pub(crate) use application::SharedState;
pub(crate) use log_store::Stores;
pub(crate) use network::{RaftPeers, RpcFailure};
pub(crate) use propose::AppendError;
pub(crate) use types::Urgency;

use accepted_cluster::AcceptedCluster;
use application::{Application, Progress};
use checkpoints::Checkpoints;
use compaction::Receivers;
use delivery::Deliveries;
use large_requests::LargeRequests;
use network::Network;
use reversions::Reversions;
use rollback::RollbackGuard;
use serve::IncomingSnapshot;
use state_machine::StateMachine;
use timers::NonVoters;
use transfer::Transfers;
use types::{Fatal, MemberAddr, TypeConfig};

type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// For how many election timeouts a leader that yields does not campaign. That is enough for a few split votes.
const ABSTAINED_TIMEOUTS: u32 = 16;
/// Maximum number of the engine's proposals in flight. Further ones are dropped, and the engine retries.
const MAX_PROPOSALS: usize = 64;
/// Capacity of the queue of timeouts, replies and completed writes for openraft's core.
const MAX_NOTIFICATIONS: u64 = 1 << 16;
/// How long a member may take to install a snapshot after its last chunk.
const INSTALL_SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(10);

/// The parameters of [`RaftHandle::start`].
#[derive(Clone, Debug)]
pub(crate) struct RaftConfig {
    /// This incarnation of the node.
    pub(crate) instance: Instance,
    /// The id of its store.
    pub(crate) store: StoreId,
    /// The node's settings.
    pub(crate) settings: Settings,
    /// Size limits.
    pub(crate) bounds: Bounds,
    /// How long a sole voter searches for other nodes before it leads alone (rule P6a).
    pub(crate) discovery_timeout: Duration,
}

/// Size limits. Only tests lower them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bounds {
    /// See [`MAX_STATE_BYTES`].
    pub(crate) state: usize,
    /// See [`MAX_LOG_BYTES`].
    pub(crate) log: usize,
    /// See [`MAX_UNAPPLIED_BYTES`].
    pub(crate) unapplied: usize,
    /// See [`MAX_NOTIFICATIONS`].
    pub(crate) notifications: u64,
}

impl Default for Bounds {
    fn default() -> Self {
        Self {
            state: MAX_STATE_BYTES,
            log: MAX_LOG_BYTES,
            unapplied: MAX_UNAPPLIED_BYTES,
            notifications: MAX_NOTIFICATIONS,
        }
    }
}

/// Why raft did not start.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum RaftStartError {
    /// The timeouts are inconsistent; `Timing::check` has the details.
    #[error("raft rejects the timing: {0}")]
    Timing(String),
    /// The store cannot be read.
    #[error("the raft store cannot be read: {0}")]
    Store(String),
}

/// Raft has stopped on this node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("raft has stopped")]
pub(crate) struct Stopped;

/// The error that stopped raft, if any: the store failed, or an entry cannot be applied. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Failure(Arc<watch::Sender<Option<String>>>);

impl Failure {
    /// Keeps only the first reason, because later ones are its consequences.
    fn record(&self, reason: String) {
        tracing::error!(%reason, "raft stopped because of an error");
        self.0.send_if_modified(|known| {
            let is_first = known.is_none();
            known.get_or_insert(reason);
            is_first
        });
    }

    fn reason(&self) -> Option<String> {
        self.0.borrow().clone()
    }
}

/// A handle to this node's running raft member. Clones refer to the same member.
#[derive(Clone)]
pub(crate) struct RaftHandle(Arc<LocalMember>);

struct LocalMember {
    me: RaftId,
    timing: Arc<Timing>,
    environment: Environment,
    raft: Raft,
    accepted: AcceptedCluster,
    stores: Stores,
    non_voters: NonVoters,
    awaited: deferral::Awaited,
    receivers: Receivers,
    purges: Arc<compaction::Purges>,
    deliveries: Deliveries,
    large_requests: LargeRequests,
    reversions: Reversions,
    /// `None` without an extension.
    transfers: Option<Transfers>,
    /// Notified when the latest snapshot changes.
    new_snapshot: Notify,
    /// Unbounded, because neither the state machine nor the driver may wait for the other. It holds one input per protocol entry
    /// and a few per heartbeat, and the driver takes them immediately.
    inputs: mpsc::UnboundedSender<Input>,
    application: Arc<Progress>,
    bounds: Bounds,
    failure: Failure,
    proposals: Arc<Semaphore>,
    changing: AtomicBool,
    incoming: Mutex<Option<IncomingSnapshot>>,
    rollback: RollbackGuard,
    discovery_timeout: Duration,
    /// Serialises appending a leader's entries and installing a snapshot.
    entries: tokio::sync::Mutex<()>,
    /// Term and time (in nanoseconds) of the last message from a leader.
    leader_contact: [AtomicU64; 2],
    /// Set by [`RaftHandle::shutdown`].
    is_stopping: watch::Sender<bool>,
    tasks: Mutex<Vec<Task<()>>>,
}

impl RaftHandle {
    /// Starts raft on `stores`. Must run inside the node's [`Environment`] scope.
    ///
    /// Raft's events are sent to `inputs`, the first of them before this returns.
    pub(crate) async fn start(
        config: RaftConfig,
        stores: Stores,
        state: SharedState,
        peers: Arc<dyn RaftPeers>,
        inputs: mpsc::UnboundedSender<Input>,
    ) -> Result<Self, RaftStartError> {
        let me = RaftId {
            node: config.instance.node.clone(),
            store: config.store,
        };
        // Rule P6.
        let checks_rollback = stores.last().is_some();
        let settings = settings(&config, checks_rollback).map_err(RaftStartError::Timing)?;
        let timing = Arc::new(config.settings.timing.clone());
        let accepted = AcceptedCluster::new(stores.clone());
        let receivers = Receivers::default();
        let (progress, failure) = (Arc::new(Progress::default()), Failure::default());
        let stop = {
            let (progress, failure) = (progress.clone(), failure.clone());
            move |reason| {
                progress.close();
                failure.record(reason);
            }
        };
        stores.on_failure(stop.clone());
        let unreadable = |error: std::io::Error| RaftStartError::Store(error.to_string());
        let checkpoints = match state.extension() {
            Some(state) => {
                let opened = Checkpoints::open(state, stores.clone(), stop);
                Some(opened.await.map_err(unreadable)?)
            }
            None => None,
        };
        let network = Network {
            me: me.clone(),
            peers,
            accepted: accepted.clone(),
            non_voters: NonVoters::default(),
            awaited: deferral::Awaited::default(),
            receivers: receivers.clone(),
            purges: Arc::default(),
            deliveries: Deliveries::default(),
            large_requests: LargeRequests::default(),
            reversions: Reversions::default(),
            transfers: checkpoints.clone().map(Transfers::new),
            is_stopping: watch::Sender::new(false),
            timing: timing.clone(),
        };
        let application =
            Application::new(state, progress.clone(), inputs.clone(), failure.clone())
                .map_err(unreadable)?;
        let mut machine = StateMachine::new(
            &config,
            application,
            stores.clone(),
            inputs.clone(),
            receivers.clone(),
        );
        machine.checkpoints = checkpoints.clone();
        let has_started = machine.has_started();
        let environment = Environment::current();
        // Before raft replays the log, because on a nearly full disk its entries wait for checkpoints (rule D16).
        let checkpoints = checkpoints.map(|checkpoints| {
            checkpoints.volume.set_has_checkpoint_task(true);
            environment.spawn(checkpoints.run())
        });
        let raft = Raft::new(
            me.clone(),
            Arc::new(settings),
            network.clone(),
            stores.clone(),
            machine,
        )
        .await
        .map_err(|fatal| RaftStartError::Store(fatal.to_string()))
        .inspect_err(|_| checkpoints.iter().for_each(Task::abort))?;
        has_started.store(true, Ordering::Relaxed);
        let local = Arc::new(LocalMember {
            me,
            timing,
            environment: environment.clone(),
            raft,
            accepted,
            stores: stores.clone(),
            non_voters: network.non_voters.clone(),
            awaited: network.awaited.clone(),
            receivers,
            purges: network.purges.clone(),
            deliveries: network.deliveries.clone(),
            large_requests: network.large_requests.clone(),
            reversions: network.reversions.clone(),
            transfers: network.transfers.clone(),
            new_snapshot: Notify::new(),
            inputs,
            application: progress,
            bounds: config.bounds,
            failure,
            proposals: Arc::new(Semaphore::new(MAX_PROPOSALS)),
            changing: AtomicBool::new(false),
            incoming: Mutex::new(None),
            rollback: RollbackGuard::new(checks_rollback),
            discovery_timeout: config.discovery_timeout,
            entries: tokio::sync::Mutex::new(()),
            leader_contact: [AtomicU64::new(0), AtomicU64::new(0)],
            is_stopping: network.is_stopping.clone(),
            tasks: Mutex::new(Vec::new()),
        });
        let inputs = environment.spawn(events::run(local.clone()));
        let keep = config.settings.snapshot_every / 2;
        let compaction = environment.spawn(compaction::run(local.clone(), stores, keep));
        local.tasks().extend([inputs, compaction]);
        local.tasks().extend(checkpoints);
        if checks_rollback {
            let rollback = environment.spawn(rollback::run(local.clone(), network));
            local.tasks().push(rollback);
        }
        Ok(Self(local))
    }

    /// The cluster of an existing log, which the engine must know before it sends anything.
    pub(crate) fn found(&self) -> Option<Input> {
        let seen = self.0.raft.metrics().borrow_watched().clone();
        // The metrics show an empty log until openraft's core has first run. A node that believed them would found another
        // cluster, and could discard its log for that.
        let stores = &self.0.stores;
        let stored = || Some((stores.origin()?.cluster, stores.is_provisional()));
        let (cluster, only_own) = events::initialised(&self.0, &seen).or_else(stored)?;
        Some(Input::Initialised { cluster, only_own })
    }

    /// See [`Stores::committed_messages`].
    pub(crate) fn committed_messages(
        &self,
        from: LogIndex,
    ) -> (LogIndex, Vec<(LogIndex, Term, Bytes)>) {
        self.0.stores.committed_messages(from)
    }

    /// Returns once the application has applied the entry at `index` on this node.
    pub(crate) async fn wait_applied(&self, index: LogIndex) -> Result<(), Stopped> {
        self.0.application.wait_for(index).await
    }

    /// See [`Stores::erase_log`].
    pub(crate) async fn erase_log(&self) -> std::io::Result<()> {
        self.0.stores.erase_log().await
    }

    /// Initialises the log of a new cluster with these voters, which must include this node. Sends [`Input::Initialised`] once
    /// the entry is in the log, and nothing if the log was not empty.
    pub(crate) fn initialise(&self, cluster: ClusterId, members: BTreeMap<RaftId, SocketAddr>) {
        let local = self.0.clone();
        self.0.environment.spawn(async move {
            let fixed = local.accepted.accept(cluster) && local.fix_own(cluster);
            if !fixed {
                tracing::warn!(%cluster, "did not form a new cluster: the log belongs to another one");
                return;
            }
            let members: BTreeMap<RaftId, MemberAddr> = members
                .into_iter()
                .map(|(id, addr)| (id, MemberAddr(addr)))
                .collect_map();
            if let Err(error) = local.raft.initialize(members).await {
                tracing::warn!(%error, %cluster, "could not form a new cluster");
            }
        });
    }

    /// Accepts messages from this cluster only. Returns `false`, without effect, if the store belongs to another cluster.
    pub(crate) fn accept(&self, cluster: ClusterId) -> bool {
        self.0.accepted.accept(cluster)
    }

    /// Whether the log holds a change of the voters that this member does not know to be committed.
    pub(crate) fn has_uncommitted_voters(&self) -> bool {
        let metrics = self.0.raft.metrics();
        let seen = metrics.borrow_watched();
        let (last, committed) = (&seen.membership_config, &seen.committed_membership_config);
        *last.log_id() > seen.local_committed
            && last.membership().get_joint_config() != committed.membership().get_joint_config()
    }

    /// Changes the membership, by one joint change if voters change. Reports the result as [`Input::MembersChanged`].
    pub(crate) fn change_members(&self, change: MemberChange) {
        let local = self.0.clone();
        self.0.environment.spawn(async move {
            let done = local.change_members(change).await;
            if !done {
                // Back off, so that a caller that retries immediately does not spin.
                local.environment.sleep(local.heartbeat()).await;
            }
            local.send_input(Input::MembersChanged { done });
        });
    }

    /// Transfers leadership to another voter. Has no effect unless this node leads and `to` is a voter that acknowledged a
    /// heartbeat within the shortest election timeout.
    pub(crate) fn transfer_leadership(&self, to: RaftId) {
        let local = self.0.clone();
        self.0
            .environment
            .spawn(async move { local.transfer_leadership(to).await });
    }

    /// Starts no election for a while (rule M27). A leader whose transfer fails would otherwise win the next one, because its log
    /// is the longest.
    pub(crate) fn abstain(&self) {
        self.0.raft.runtime_config().elect(false);
        let (local, mut is_stopping) = (self.0.clone(), self.0.is_stopping.subscribe());
        self.0.environment.spawn(async move {
            let stopped = async { _ = is_stopping.wait_for(|is_stopping| *is_stopping).await };
            let duration = local.election_max() * ABSTAINED_TIMEOUTS;
            if local.environment.timeout(duration, stopped).await.is_none() {
                local.campaign_once_complete().await;
            }
        });
    }

    /// Handles a request from another member: one frame in, one out.
    pub(crate) fn handle_rpc<'a>(&'a self, from: &'a Peer, request: Bytes) -> BoxFuture<'a, Bytes> {
        Box::pin(async move { self.0.serve(from, &request).await.encode() })
    }

    /// How long the current write of the log has been in flight (rule M20). To be called regularly.
    pub(crate) fn probe_disk(&self) -> Duration {
        self.0.stores.probe_disk(self.0.environment.now())
    }

    /// How long the current write of the log has been in flight, or the last one took if that is longer.
    pub(crate) fn disk_delay(&self) -> Duration {
        self.probe_disk().max(self.last_sync_latency())
    }

    /// How long the last completed write of the log took.
    pub(crate) fn last_sync_latency(&self) -> Duration {
        self.0.stores.last_sync_latency()
    }

    /// Has the volume of the entities report its reads to this tracker.
    pub(crate) fn report_reads_to(&self, tracker: &Tracker) {
        if let Some(volume) = self.0.stores.volume() {
            volume.report_to(tracker);
        }
    }

    /// Whether committed entries wait for the application.
    pub(crate) fn has_unapplied_entries(&self) -> bool {
        self.0.application.unapplied() > 0
    }

    /// Syncs the log, and waits until all entries that are known to be committed are applied. Returns whether both succeeded.
    pub(crate) async fn sync_and_apply(&self) -> bool {
        let (_, committed) = self.0.stores.vote_and_committed();
        let applied = async {
            match committed {
                Some(last) => self.wait_applied(LogIndex(last.index)).await.is_ok(),
                None => true,
            }
        };
        self.0.stores.sync().await.is_ok() && applied.await
    }

    /// The error that stopped raft: the store failed, or an entry cannot be applied. The node must then stop.
    pub(crate) fn failure(&self) -> watch::Receiver<Option<String>> {
        self.0.failure.0.subscribe()
    }

    /// Stops raft. The stores can then be used to start it again.
    pub(crate) async fn shutdown(&self) {
        self.0.is_stopping.send_replace(true);
        for task in self.0.tasks().drain(..) {
            task.abort();
        }
        if let Some(volume) = self.0.stores.volume() {
            volume.set_has_checkpoint_task(false);
        }
        self.0.rollback.finish();
        self.0.deliveries.retain(|_| false);
        // Wakes the tasks that wait between heartbeats, because they hold the stores.
        self.0.non_voters.replace(&RaftMembers::default());
        if self.0.raft.try_shutdown().await.is_err() {
            tracing::error!("a raft task panicked");
        }
        self.0.application.close();
    }
}

impl LocalMember {
    fn tasks(&self) -> MutexGuard<'_, Vec<Task<()>>> {
        lock(&self.tasks)
    }

    fn incoming(&self) -> MutexGuard<'_, Option<IncomingSnapshot>> {
        lock(&self.incoming)
    }

    /// Sending fails only if the driver has exited, which means that the node is stopping.
    fn send_input(&self, input: Input) {
        let _ = self.inputs.send(input);
    }

    fn fix_own(&self, cluster: ClusterId) -> bool {
        self.accepted.fix(cluster, true).unwrap_or_else(|error| {
            self.record_failure(error.to_string());
            false
        })
    }

    fn record_leader_contact(&self, term: Term) {
        let now = self.environment.now();
        self.leader_contact[0].store(term.0, Ordering::Relaxed);
        self.leader_contact[1].store(now.0, Ordering::Relaxed);
    }

    /// When the last message from the leader of `term` arrived.
    fn leader_contact(&self, term: Term) -> Time {
        let [of, at] = &self.leader_contact;
        if of.load(Ordering::Relaxed) == term.0 {
            Time(at.load(Ordering::Relaxed))
        } else {
            Time::default()
        }
    }

    fn record_fatal(&self, fatal: &Fatal) {
        // Openraft also reports `Stopped` if it finds its state machine gone before it has received the error.
        if !matches!(fatal, Fatal::Stopped) || !*self.is_stopping.borrow() {
            self.record_failure(fatal.to_string());
        }
    }

    fn record_failure(&self, reason: String) {
        self.failure.record(reason);
        self.application.close();
    }

    async fn transfer_leadership(&self, to: RaftId) {
        let fit = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let is_voter = metrics.membership_config.voter_ids().any(|id| id == to);
            let answered = metrics.heartbeat.as_ref().and_then(|acks| *acks.get(&to)?);
            let cutoff =
                self.environment.now() - self.environment.raft_span(self.timing.election_min);
            is_voter && answered.is_some_and(|at| at.into_inner().0 >= cutoff)
        };
        // Openraft does not check the target, and a leader that has begun a transfer never leads again in its term.
        if !fit || to == self.me {
            tracing::info!(%to, "leadership not transferred: the target is unresponsive or not a voter");
        } else if self.raft.trigger().transfer_leader(to).await.is_err() {
            tracing::debug!("raft has stopped: leadership not transferred");
        }
    }

    /// The heartbeat interval at the current timeout scale.
    fn heartbeat(&self) -> Duration {
        self.environment.heartbeat_interval(self.timing.heartbeat)
    }

    /// The longest election timeout at the current timeout scale.
    fn election_max(&self) -> Duration {
        self.environment.raft_span(self.timing.election_max)
    }
}

/// Openraft's configuration. Elections start disabled if the rollback check must run first.
fn settings(config: &RaftConfig, checks_rollback: bool) -> Result<openraft::Config, String> {
    let timing = &config.settings.timing;
    let ms = |span: Duration| span.as_millis() as u64;
    let settings = openraft::Config {
        cluster_name: config.instance.node.to_string(),
        heartbeat_interval: ms(timing.heartbeat),
        election_timeout_min: ms(timing.election_min),
        election_timeout_max: ms(timing.election_max),
        quorum_loss_probe_interval: Some(ms(timing.quorum_loss_probe)),
        enable_pre_vote: Some(true),
        enable_leader_restore: Some(false),
        enable_elect: !checks_rollback,
        // See `timers`.
        enable_heartbeat: false,
        // Rule P6: the leader resends entries that a follower has lost. Until it has them, the follower grants no votes.
        allow_log_reversion: Some(!mutated(Mutant::LostEntriesNotResent)),
        removed_leader_step_down: openraft::StepDownPolicy::After(ms(timing.election_max)),
        snapshot_policy: openraft::SnapshotPolicy::LogsSinceLast(config.settings.snapshot_every),
        // Openraft must not purge the log on its own: see `compaction`.
        max_in_snapshot_log_to_keep: u64::MAX,
        replication_lag_threshold: config.settings.snapshot_every * 2,
        notification_channel_size: Some(config.bounds.notifications),
        install_snapshot_timeout: ms(INSTALL_SNAPSHOT_TIMEOUT),
        backoff: Some(format!(
            "{}ms ...{}ms",
            ms(timing.heartbeat),
            ms(timing.quorum_loss_probe)
        )),
        ..openraft::Config::default()
    };
    settings.validate().map_err(|error| error.to_string())
}
