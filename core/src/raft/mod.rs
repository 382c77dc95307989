//! Openraft as a device beside the engine: its messages go from the network to openraft and back without passing
//! the engine; what it learns arrives there as inputs; a proposal is fire-and-observe.
//!
//! Nothing of openraft is visible outside this module and the runtime seam.
//!
//! | file | what |
//! | --- | --- |
//! | [`types`] | the one type configuration |
//! | [`format`](mod@format) | the layout of votes, entries, memberships and messages, independent of openraft's types |
//! | [`log_store`] | log, vote and snapshot, behind openraft's storage traits |
//! | [`journal`], [`log_record`], [`durable`] | the log on the disk: writing it, its records, reading it again |
//! | [`recover`] | a new cluster from one directory, when the quorum is lost for good |
//! | [`saving`] | a data directory with what a running member holds |
//! | [`state_machine`], [`application`] | applies entries: shard maps, and the application's state on a thread of its own |
//! | [`snapshot`] | what a snapshot holds, and where its bytes are |
//! | [`network`] | requests to other members |
//! | [`rpc`], [`accepted_cluster`], [`serve`] | their encoding, which are let in, and what is done with them |
//! | [`acknowledge`], [`reversions`] | when a follower replies, and which replies a leader must not count |
//! | [`rollback`] | what a store has forgotten that is an older copy of itself |
//! | [`inputs`] | openraft's metrics as inputs of the engine |
//! | [`timers`] | when heartbeats are sent, and when openraft ticks |
//! | [`change`] | changes of the configuration |
//! | [`compaction`] | keeps the log small |
//! | [`openraft_faults`] | known faults of the pinned openraft, and the guard against each |

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, ForwardReason};
use openraft::impls::ProgressResponder;
use tokio::sync::{Notify, Semaphore, mpsc, watch};

use crate::engine::log::entry::LogMessage;
use crate::engine::{Input, MemberChange, RaftMembers};
use crate::runtime::{Environment, Task};
use crate::testing::mutants::{Mutant, mutated};
use crate::transport::{BoxFuture, Peer};
use crate::types::ids::{
    ClusterId, Epoch, Instance, LogIndex, NodeId, RaftId, ShardId, StoreId, Term,
};
use crate::types::limits::{
    MAX_APP_ENTRY_BYTES, MAX_LOG_BYTES, MAX_LOG_MESSAGE_BYTES, MAX_STATE_BYTES, MAX_UNAPPLIED_BYTES,
};
use crate::types::settings::Settings;
use crate::types::shard_map::StaleEpoch;
use crate::types::time::Time;
use crate::types::timing::Timing;

mod accepted_cluster;
mod acknowledge;
mod application;
mod change;
mod compaction;
pub(crate) mod durable;
mod events;
mod export;
mod format;
pub(crate) mod fuzzing;
mod journal;
mod log_record;
mod log_store;
mod network;
mod openraft_faults;
pub(crate) mod recover;
mod reversions;
mod rollback;
mod rpc;
mod serve;
mod snapshot;
mod state_machine;
mod timers;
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

use accepted_cluster::AcceptedCluster;
use application::{Application, Progress};
use compaction::Receivers;
use network::{Addresses, Network};
use reversions::Reversions;
use rollback::RollbackGuard;
use serve::IncomingSnapshot;
use state_machine::StateMachine;
use timers::NonVoters;
use types::{Entry, Fatal, MemberAddr, Response, TypeConfig};

type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// Proposals of the engine that are on their way at once; past it they are dropped (the engine tries again).
const MAX_PROPOSALS: usize = 64;
/// Ticks, replies and completed writes that may wait for openraft's core.
const MAX_NOTIFICATIONS: u64 = 1 << 16;
/// How long a member may take to install a snapshot after its last chunk.
const INSTALL_SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(10);

/// What a device is told at its birth.
#[derive(Clone, Debug)]
pub(crate) struct RaftConfig {
    /// This run of the node.
    pub(crate) instance: Instance,
    /// Identity of its stores.
    pub(crate) store: StoreId,
    /// How the node is configured.
    pub(crate) settings: Settings,
    /// What it may hold.
    pub(crate) bounds: Bounds,
    /// How long it looks for others before it leads alone (rule P6a).
    pub(crate) discovery_timeout: Duration,
}

/// Bounds, which only tests make smaller.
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

/// Why the device did not start.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum RaftStartError {
    /// The times do not fit together; `Timing::check` says which.
    #[error("raft does not accept the timing: {0}")]
    Timing(String),
    /// What is in the store cannot be read.
    #[error("the raft store cannot be read: {0}")]
    Store(String),
}

/// Why an application's entry was not applied here.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum AppendError {
    /// It is in the log, but its token was stale when it was applied: it had no effect.
    #[error(transparent)]
    Rejected(#[from] StaleEpoch),
    /// This node does not lead, or lost its quorum. Certainly not appended.
    #[error("not the leader")]
    NotLeader(Option<NodeId>),
    /// Leadership changed under it: it may or may not be in the log.
    #[error("whether the entry was committed is unknown")]
    Unknown,
    /// The log cannot be shortened for the moment, and has no room for more. Not appended.
    #[error("the log is full")]
    Full,
    /// Larger than [`MAX_APP_ENTRY_BYTES`]. Not appended.
    #[error("an entry of {0} bytes; at most {max} are allowed", max = MAX_APP_ENTRY_BYTES)]
    TooLarge(usize),
    /// Raft has stopped on this node. Not appended.
    #[error("raft has stopped")]
    Stopped,
}

/// Raft has stopped on this node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("raft has stopped")]
pub(crate) struct Stopped;

/// Why raft has stopped by itself, if it did: the store failed, or an entry cannot be applied. Clones are the same.
#[derive(Clone, Debug, Default)]
pub(crate) struct Failure(Arc<watch::Sender<Option<String>>>);

impl Failure {
    /// The first reason stands: others follow from it.
    fn record(&self, reason: String) {
        tracing::error!(%reason, "raft stops because of an error");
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

/// Openraft, running. Clones are the same device.
#[derive(Clone)]
pub(crate) struct RaftHandle(Arc<LocalMember>);

struct LocalMember {
    me: RaftId,
    timing: Arc<Timing>,
    environment: Environment,
    raft: Raft,
    accepted: AcceptedCluster,
    stores: Stores,
    addresses: Addresses,
    non_voters: NonVoters,
    receivers: Receivers,
    reversions: Reversions,
    /// There is a snapshot that was not there before.
    new_snapshot: Notify,
    /// Unbounded: the state machine must not wait for the driver, nor the driver for raft. It holds one input for
    /// each entry of the protocol and a few for each heartbeat, all of which the driver takes at once.
    inputs: mpsc::UnboundedSender<Input>,
    application: Arc<Progress>,
    bounds: Bounds,
    failure: Failure,
    proposals: Arc<Semaphore>,
    changing: AtomicBool,
    incoming: Mutex<Option<IncomingSnapshot>>,
    rollback: RollbackGuard,
    discovery_timeout: Duration,
    /// Held while a leader's entries or a whole snapshot are taken in: one after the other.
    entries: tokio::sync::Mutex<()>,
    /// Term and time (in nanoseconds) of the last message of a leader.
    leader_contact: [AtomicU64; 2],
    /// The last term whose leader has begun to hand over.
    transferred: AtomicU64,
    tasks: Mutex<Vec<Task<()>>>,
}

impl RaftHandle {
    /// Starts raft on what the stores hold. Must run inside the node's [`Environment`] scope.
    ///
    /// What is applied, found in the store or heard is told through `facts`, from before this returns.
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
        let (addresses, receivers) = (Addresses::default(), Receivers::default());
        let network = Network {
            me: me.clone(),
            peers,
            accepted: accepted.clone(),
            addresses: addresses.clone(),
            non_voters: NonVoters::default(),
            receivers: receivers.clone(),
            reversions: Reversions::default(),
            heartbeat_sent: Arc::default(),
            stores: stores.clone(),
            timing: timing.clone(),
        };
        let (progress, failure) = (Arc::new(Progress::default()), Failure::default());
        let application =
            Application::new(state, progress.clone(), inputs.clone(), failure.clone())
                .map_err(|error| RaftStartError::Store(error.to_string()))?;
        let machine = StateMachine::new(
            &config,
            application,
            stores.clone(),
            inputs.clone(),
            receivers.clone(),
        );
        let has_started = machine.has_started();
        let raft = Raft::new(
            me.clone(),
            Arc::new(settings),
            network.clone(),
            stores.clone(),
            machine,
        )
        .await
        .map_err(|fatal| RaftStartError::Store(fatal.to_string()))?;
        has_started.store(true, Ordering::Relaxed);
        let environment = Environment::current();
        let local = Arc::new(LocalMember {
            me,
            timing,
            environment: environment.clone(),
            raft,
            accepted,
            stores: stores.clone(),
            addresses,
            non_voters: network.non_voters.clone(),
            receivers,
            reversions: network.reversions.clone(),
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
            transferred: AtomicU64::new(0),
            tasks: Mutex::new(Vec::new()),
        });
        let inputs = environment.spawn(events::run(local.clone()));
        let keep = config.settings.snapshot_every / 2;
        let compaction = environment.spawn(compaction::run(local.clone(), stores, keep));
        local.tasks().extend([inputs, compaction]);
        if checks_rollback {
            let rollback = environment.spawn(rollback::run(local.clone(), network));
            local.tasks().push(rollback);
        }
        Ok(Self(local))
    }

    /// What the engine must know before it says anything: the cluster of a log that was found in the store.
    pub(crate) fn found(&self) -> Option<Input> {
        let seen = self.0.raft.metrics().borrow_watched().clone();
        let (cluster, only_own) = events::initialised(&self.0, &seen)?;
        Some(Input::Initialised { cluster, only_own })
    }

    /// Appends an entry of the protocol, if this node leads in exactly `term` (rule P1). Its outcome is seen in
    /// what is applied, or not at all.
    pub(crate) fn propose(&self, term: Term, message: LogMessage) {
        let Ok(permit) = self.0.proposals.clone().try_acquire_owned() else {
            return;
        };
        let entry = Entry::new(&message);
        if entry.len() > MAX_LOG_MESSAGE_BYTES {
            tracing::error!(bytes = entry.len(), "a proposal is too large for the log");
            return;
        }
        let local = self.0.clone();
        self.0.environment.spawn(async move {
            if let Err(error) = local.write(Some(term), entry).await {
                tracing::debug!(%error, %term, "a proposal was not applied");
            }
            drop(permit);
        });
    }

    /// [`append_in`](Self::append_in) whatever term.
    #[cfg(test)]
    pub(crate) async fn append(
        &self,
        shard: Option<ShardId>,
        epoch: Epoch,
        bytes: Bytes,
    ) -> Result<(LogIndex, Bytes), AppendError> {
        self.append_in(None, shard, epoch, bytes).await
    }

    /// Appends an application's entry, on the leader only (of `term`, if one is given); returns once it is applied here,
    /// with the application's answer.
    pub(crate) async fn append_in(
        &self,
        term: Option<Term>,
        shard: Option<ShardId>,
        epoch: Epoch,
        bytes: Bytes,
    ) -> Result<(LogIndex, Bytes), AppendError> {
        if bytes.len() > MAX_APP_ENTRY_BYTES {
            return Err(AppendError::TooLarge(bytes.len()));
        }
        if self.0.stores.log_bytes().0 > self.0.bounds.log {
            return Err(AppendError::Full);
        }
        let message = LogMessage::App {
            shard,
            epoch,
            bytes,
        };
        match self.0.write(term, Entry::new(&message)).await? {
            (index, Response::Applied(answer)) => Ok((index, answer)),
            (index, Response::None) => Ok((index, Bytes::new())),
            (_, Response::Rejected(stale)) => Err(AppendError::Rejected(stale)),
        }
    }

    /// Appends an entry without any effect, as [`append_in`](Self::append_in) does: all entries before it are decided once it is
    /// applied.
    pub(crate) async fn append_noop(&self, term: Option<Term>) -> Result<LogIndex, AppendError> {
        // No shard ever has epoch 0: every version takes it for an entry that comes too late.
        let message = LogMessage::App {
            shard: Some(ShardId(0)),
            epoch: Epoch(0),
            bytes: Bytes::new(),
        };
        let (index, _) = self.0.write(term, Entry::new(&message)).await?;
        Ok(index)
    }

    /// Returns once the application has applied the entry at `index` on this node.
    pub(crate) async fn wait_applied(&self, index: LogIndex) -> Result<(), Stopped> {
        self.0.application.wait_for(index).await
    }

    /// Begins the log of a new cluster with these voters, of which this node must be one. Answered by
    /// [`Input::Initialised`] once the entry is in the log; not at all if the log is not empty.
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
                .collect();
            if let Err(error) = local.raft.initialize(members).await {
                tracing::warn!(%error, %cluster, "could not form a new cluster");
            }
        });
    }

    /// Lets in messages of this cluster and of no other. Without effect once the log holds entries.
    pub(crate) fn accept(&self, cluster: ClusterId) {
        if !self.0.accepted.accept(cluster) {
            tracing::warn!(%cluster, "the log belongs to another cluster");
        }
    }

    /// Changes the configuration, by one joint change if voters change. Answered by [`Input::MembersChanged`].
    pub(crate) fn change_members(&self, change: MemberChange) {
        let local = self.0.clone();
        self.0.environment.spawn(async move {
            let done = local.change_members(change).await;
            if !done {
                // Whoever asks again at once must not spin.
                local.environment.sleep(local.heartbeat()).await;
            }
            local.send_input(Input::MembersChanged { done });
        });
    }

    /// Hands leadership to another voter. Without effect if this node does not lead, or `to` is no voter that answered
    /// a heartbeat within the shortest election timeout.
    pub(crate) fn transfer_leadership(&self, to: RaftId) {
        let local = self.0.clone();
        self.0
            .environment
            .spawn(async move { local.transfer_leadership(to).await });
    }

    /// Answers a request of another member: one frame in, one out.
    pub(crate) fn handle_rpc<'a>(&'a self, from: &'a Peer, request: Bytes) -> BoxFuture<'a, Bytes> {
        Box::pin(async move { self.0.serve(from, &request).await.encode() })
    }

    /// Why raft stopped by itself: the store failed, or an entry cannot be applied. The node must stop.
    pub(crate) fn failure(&self) -> watch::Receiver<Option<String>> {
        self.0.failure.0.subscribe()
    }

    /// Stops raft. The stores may then be used for another device.
    pub(crate) async fn shutdown(&self) {
        for task in self.0.tasks().drain(..) {
            task.abort();
        }
        self.0.rollback.finish();
        // Ends the pauses between heartbeats, whose tasks hold the stores.
        self.0.non_voters.replace(&RaftMembers::default());
        if self.0.raft.shutdown().await.is_err() {
            tracing::error!("a task of raft panicked");
        }
        self.0.application.close();
    }
}

impl LocalMember {
    fn tasks(&self) -> MutexGuard<'_, Vec<Task<()>>> {
        self.tasks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn incoming(&self) -> MutexGuard<'_, Option<IncomingSnapshot>> {
        self.incoming.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The driver gone: the node is stopping, and nobody asks any more.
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

    /// When the leader of `term` was last heard of.
    fn leader_contact(&self, term: Term) -> Time {
        let [of, at] = &self.leader_contact;
        if of.load(Ordering::Relaxed) == term.0 {
            Time(at.load(Ordering::Relaxed))
        } else {
            Time::default()
        }
    }

    fn record_fatal(&self, fatal: &Fatal) {
        if !matches!(fatal, Fatal::Stopped) {
            self.record_failure(fatal.to_string());
        }
    }

    fn record_failure(&self, reason: String) {
        self.failure.record(reason);
        self.application.close();
    }

    /// Writes an entry if this node leads (in `term`, if one is given); returns once it is applied here.
    ///
    /// A leader may write once a quorum has answered it: just elected, it has to wait for that a moment.
    fn write(
        &self,
        term: Option<Term>,
        entry: Entry,
    ) -> BoxFuture<'_, Result<(LogIndex, Response), AppendError>> {
        // Boxed: otherwise openraft would be compiled into each crate that proposes.
        Box::pin(self.try_write(term, entry))
    }

    async fn try_write(
        &self,
        term: Option<Term>,
        entry: Entry,
    ) -> Result<(LogIndex, Response), AppendError> {
        let deadline = self.environment.now() + self.election_max();
        let mut metrics = self.raft.metrics();
        loop {
            let rejected_at = metrics.borrow_and_update().last_quorum_acked;
            let (responder, outcome) = ProgressResponder::complete_only();
            let mut write = self.raft.write(entry.clone()).responder(responder);
            if let Some(term) = term {
                write = write.with_leader(openraft::vote::leader_id_std::CommittedLeaderId::new(
                    term.0,
                ));
            }
            write.await.map_err(|_| AppendError::Stopped)?;
            // Raft ended with the entry in its hands.
            let outcome = outcome.await.map_err(|_| AppendError::Unknown)?;
            let forward = match outcome {
                Ok(response) => return Ok((LogIndex(response.log_id.index), response.data)),
                Err(ClientWriteError::ForwardToLeader(forward)) => forward,
                // Not "forward", whatever its helpers say: the entry may be in the next leader's log.
                Err(_) => return Err(AppendError::Unknown),
            };
            let left = deadline.since(self.environment.now());
            if forward.reason != ForwardReason::LeaseExpired || left.is_zero() {
                let leader = forward.leader_id.filter(|leader| *leader != self.me);
                return Err(AppendError::NotLeader(leader.map(|leader| leader.node)));
            }
            let acked = async {
                while metrics.changed().await.is_ok() {
                    let seen = metrics.borrow_and_update();
                    if seen.last_quorum_acked != rejected_at || seen.state != ServerState::Leader {
                        return;
                    }
                }
            };
            let _ = self.environment.timeout(left, acked).await;
        }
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
        // Openraft does not look, and a leader that has begun to hand over never leads again in its term.
        if !fit || to == self.me {
            tracing::info!(%to, "leadership stays here: the node that should take it does not answer, or is no voter");
        } else if self.raft.trigger().transfer_leader(to).await.is_err() {
            tracing::debug!("raft has stopped: leadership not transferred");
        }
    }
}

impl LocalMember {
    /// The interval of heartbeats at the present pace.
    fn heartbeat(&self) -> Duration {
        self.environment.raft_span(self.timing.heartbeat)
    }

    /// The longest election timeout at the present pace.
    fn election_max(&self) -> Duration {
        self.environment.raft_span(self.timing.election_max)
    }
}

/// Openraft's configuration. Whoever has to ask first does not campaign yet.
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
        // Rule P6: what a follower has lost is sent to it again. Until it has that, it gives no votes.
        allow_log_reversion: Some(!mutated(Mutant::LostEntriesNotResent)),
        removed_leader_step_down: openraft::StepDownPolicy::After(ms(timing.election_max)),
        snapshot_policy: openraft::SnapshotPolicy::LogsSinceLast(config.settings.snapshot_every),
        // Openraft drops none of the log: see `compaction`.
        max_in_snapshot_log_to_keep: u64::MAX,
        replication_lag_threshold: config.settings.snapshot_every * 2,
        notification_channel_size: Some(config.bounds.notifications),
        install_snapshot_timeout: ms(INSTALL_SNAPSHOT_TIMEOUT),
        backoff: format!(
            "{}ms ...{}ms",
            ms(timing.heartbeat),
            ms(timing.quorum_loss_probe)
        ),
        ..openraft::Config::default()
    };
    settings.validate().map_err(|error| error.to_string())
}
