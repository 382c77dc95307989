//! A member that cannot serve its shards gives them up, whatever the cause (rules M26 to M28).
//!
//! - `types::unfinished` measures whether the node's own commits and loads make progress.
//! - `probe` compares a node that is stalled with its peers.
//! - `verdict` decides when the node is slow, and when it is well again.
//! - `newer_map` keeps the routes of a node whose log is behind current.
//!
//! This file has the task that joins them. Its only result is a condition (rule M19).

mod newer_map;
pub(crate) mod probe;
mod verdict;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use super::{Command, Node};
use crate::engine::lag::Report;
use crate::raft::RaftHandle;
use crate::testing::mutants::{Mutant, mutated};
use crate::transport::BoxFuture;
use crate::types::conditions::Effect;
use crate::types::events::Role;
use crate::types::ids::NodeId;
use crate::types::sync::lock;
use crate::types::tags::SLOW_TAG;
use crate::types::time::Time;
use crate::types::unfinished::{TICK, Tracker, Work};
use crate::types::versions::since;
use probe::Probe;
pub use verdict::SHARD_DELAY;
use verdict::{Cause, MAX_STALLED, Verdict};

/// Work that has made no progress for this long is stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// A former owner is stalled once the leader has reported its lag for this long, even if nothing waits for its log.
const LAG_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a leader keeps trying to step down. A transfer needs a successor that has just responded.
const STEP_DOWN_DURATION: Duration = Duration::from_secs(5);
/// How long it then waits before it tries again. The links of all nodes may be too slow for the writes.
const STEP_DOWN_INTERVAL: Duration = Duration::from_secs(60);

/// Writes and reads an external store, and returns whether that succeeded.
pub(crate) type StoreProbe = Box<dyn Fn() -> BoxFuture<'static, bool> + Send + Sync>;

/// What the tasks of a node share about its progress.
#[derive(Default)]
pub(crate) struct Progress {
    pub(crate) tracker: Tracker,
    pub(crate) store_probe: OnceLock<StoreProbe>,
    /// One lock for each kind of probe, held while it runs.
    probing: [Arc<tokio::sync::Mutex<()>>; 3],
    /// When the latest pause of the whole process ended.
    paused_at: Mutex<Option<Time>>,
    store_stalled_at: Mutex<Option<Time>>,
    /// When each voter last had this node probe the log, which it does while its own commits are stalled.
    complaints: Mutex<BTreeMap<NodeId, Time>>,
}

impl Progress {
    /// Records that the driver woke this much too late. It has a standby thread, so the whole process was paused.
    pub(crate) fn record_delay(&self, now: Time, late: Duration) {
        if late >= STALL_TIMEOUT {
            *lock(&self.paused_at) = Some(now);
        }
    }
}

impl Node {
    /// The name of this node's condition, if it is slow.
    pub(crate) fn slow_cause(&self) -> Option<&'static str> {
        let mut names = Cause::ALL.into_iter().map(Cause::name);
        names.find(|name| self.conditions.has(name))
    }
}

/// When work that needs the network is stalled. Leases grow with the round trips (rule L7).
fn link_timeout(node: &Node) -> Duration {
    STALL_TIMEOUT.max(node.status.load().failover.time)
}

/// All loops of the task wake together.
async fn next_tick(node: &Node) {
    let due = node.environment.now().next_multiple_of(TICK);
    node.environment.sleep_until(due).await;
}

/// Runs as long as the node does.
pub(crate) async fn watch(node: Arc<Node>) {
    let mut changes = node.changes.subscribe();
    let ticks = async {
        loop {
            next_tick(&node).await;
            node.progress.tracker.tick();
        }
    };
    tokio::select! {
        biased;
        _ = changes.wait_for(|_| node.is_stopped()) => {}
        () = ticks => {}
        () = Judge::new(&node).run() => {}
        () = newer_map::follow(&node) => {}
    }
}

struct Judge<'a> {
    node: &'a Arc<Node>,
    verdict: Verdict,
    has_owned: bool,
    /// Since when the leader has reported that this node lags.
    lags_since: Option<Time>,
    /// The latest pause that was counted.
    paused_at: Option<Time>,
    /// When this node last began to step down.
    stepped_down_at: Option<Time>,
}

impl<'a> Judge<'a> {
    fn new(node: &'a Arc<Node>) -> Self {
        Self {
            node,
            verdict: Verdict::default(),
            has_owned: false,
            lags_since: None,
            paused_at: None,
            stepped_down_at: None,
        }
    }

    fn now(&self) -> Time {
        self.node.environment.now()
    }

    async fn run(mut self) {
        loop {
            let began = self.now();
            next_tick(self.node).await;
            let has_paused = self.take_pause();
            let stall = has_paused.then_some(Cause::Processor).or(self.stall());
            if let Some(cause) = self.verdict.cause() {
                let is_well = stall.is_none() && probe::has_recovered(self.node, cause).await;
                self.verdict.record_probe(self.now(), is_well);
                self.publish(cause);
            } else if let Some(cause) = stall.filter(|cause| self.may_give_up(*cause)) {
                self.compare(cause, began, has_paused).await;
            } else if self.is_enabled() && self.has_slow_idle_disk().await {
                self.compare(Cause::Disk, began, false).await;
            } else if self.delays_all_commits() && self.may_give_up(Cause::Link) {
                self.step_down(began).await;
            }
        }
    }

    fn take_pause(&mut self) -> bool {
        let latest = *lock(&self.node.progress.paused_at);
        std::mem::replace(&mut self.paused_at, latest) != latest
    }

    /// Whether the node has anything to give up, and could. A node that is still joining is expected to wait for its log.
    fn may_give_up(&self, cause: Cause) -> bool {
        let status = self.node.status.load();
        (self.has_owned || status.role == Role::Leader)
            // An election holds up the log of every node.
            && (status.leader.is_some() || cause != Cause::Link)
            && self.is_enabled()
    }

    fn is_enabled(&self) -> bool {
        self.node.status.load().cluster_version >= since::RELEASE_0_2
            && !mutated(Mutant::SlowNodeKeepsShards)
    }

    /// Where this node's work is stalled now, if it is.
    fn stall(&mut self) -> Option<Cause> {
        let (node, now) = (self.node, self.now());
        let (status, raft) = (node.status.load_full(), node.raft.load_full()?);
        let (me, leads) = (&node.instance, status.role == Role::Leader);
        let owner = node
            .routes
            .load()
            .map
            .member(&me.node)
            .map(|owner| owner.instance.boot);
        self.has_owned |= owner == Some(me.boot);
        let leader = status.leader.as_ref().and_then(|it| status.members.get(it));
        let mut reports = leader.into_iter().flat_map(Report::all_of);
        let lags = reports.any(|report| report.node == me.node.as_str());
        self.lags_since = self.lags_since.or(Some(now)).filter(|_| lags);

        let delay = |work| node.progress.tracker.delay(work);
        if delay(Work::Store) >= STALL_TIMEOUT {
            *lock(&node.progress.store_stalled_at) = Some(now);
            return Some(Cause::Store);
        }
        // A node follows no leader, and so proposes nothing, until it has stored the leader's term.
        let awaits_disk = status.leader.is_none() && raft.disk_delay() >= STALL_TIMEOUT;
        if awaits_disk || delay(Work::DiskRead) >= STALL_TIMEOUT {
            return Some(Cause::Disk);
        }
        let has_fallen_behind = self.lags_since.is_some_and(|at| now >= at + LAG_TIMEOUT);
        // A follower's disk and application take no part in the leader's response.
        let own_delay = delay(if leads { Work::Proposal } else { Work::Apply });
        if own_delay >= STALL_TIMEOUT || has_fallen_behind {
            if raft.disk_delay() >= STALL_TIMEOUT / 2 {
                return Some(Cause::Disk);
            }
            if raft.has_unapplied_entries() {
                return Some(Cause::Processor);
            }
        }
        let is_stalled = own_delay.max(delay(Work::Proposal)) >= link_timeout(node);
        (!leads && (is_stalled || has_fallen_behind)).then_some(Cause::Link)
    }

    /// Whether this node does not lead, its last sync was slow, and another is too. Without writes or shards, no work would show that.
    async fn has_slow_idle_disk(&self) -> bool {
        let node = self.node;
        let was_slow = |raft: &Arc<RaftHandle>| raft.last_sync_latency() >= STALL_TIMEOUT;
        matches!(node.status.load().role, Role::Follower | Role::NonVoter)
            && (self.has_owned || !mutated(Mutant::RestartHidesSlowDisk))
            && node.raft.load().as_ref().is_some_and(was_slow)
            && !mutated(Mutant::IdleSlowDiskVotes)
            && !Probe::Local.passes(node, STALL_TIMEOUT).await
    }

    /// Rule M27: whether this node leads, and its link or its disk may be what holds the others up. A slow disk of the leader
    /// lengthens all leases (rule L7), even while the other voters commit without it.
    fn delays_all_commits(&self) -> bool {
        let node = self.node;
        let is_writing = |raft: &Arc<RaftHandle>| raft.probe_disk() >= STALL_TIMEOUT;
        node.status.load().role == Role::Leader
            && (node.progress.tracker.delay(Work::Proposal) >= link_timeout(node)
                || node.raft.load().as_ref().is_some_and(is_writing)
                || self.most_followers_complain())
    }

    /// A leader that is slow to receive proposals sees no stall of its own.
    fn most_followers_complain(&self) -> bool {
        let (status, now) = (self.node.status.load(), self.now());
        let mut complaints = lock(&self.node.progress.complaints);
        complaints.retain(|_, at| now < *at + STALL_TIMEOUT);
        let complains = |voter: &&NodeId| {
            let tag = status
                .members
                .get(*voter)
                .and_then(|it| it.tags.get(SLOW_TAG));
            complaints.contains_key(*voter) || tag == Some(Cause::Link.name())
        };
        status.voters.iter().filter(complains).count() > status.voters.len() / 2
    }

    /// Counts the time since `began` as stalled, if the peers do not share the cause.
    async fn compare(&mut self, cause: Cause, began: Time, has_paused: bool) {
        let node = self.node;
        let probe = Probe::of(cause);
        // If the same probe passes here too, the store is slow because of this node's load, which would only move.
        let is_load =
            async { cause == Cause::Store && probe.passes(node, STALL_TIMEOUT / 2).await };
        let (is_load, peers_work) = tokio::join!(is_load, probe::most_peers_pass(node, probe));
        if is_load || !peers_work && !mutated(Mutant::CommonStallMovesShards) {
            return;
        }
        let length = match has_paused {
            true => STALL_TIMEOUT,
            false => self.now().since(began).min(STALL_TIMEOUT),
        };
        self.verdict.record_stall(self.now(), cause, length);
        if self.verdict.cause().is_some() {
            node.counters.add("times found slow");
            self.publish(cause);
        }
    }

    /// Rule M27: all nodes wait for the leader, so a comparison shows nothing until another node leads.
    async fn step_down(&mut self, began: Time) {
        if !probe::quorum_passes_without_leader(self.node).await {
            return;
        }
        let now = self.now();
        let missing = (MAX_STALLED / 2).saturating_sub(self.verdict.stalled(now));
        let length = now.since(began).min(missing);
        self.verdict.record_stall(now, Cause::Link, length);
        if length < missing || mutated(Mutant::SlowLeaderStays) {
            return;
        }
        self.stepped_down_at
            .take_if(|at| now >= *at + STEP_DOWN_INTERVAL);
        let first = *self.stepped_down_at.get_or_insert_with(|| {
            tracing::warn!(node = %self.node.instance, "transferring leadership, because this node seems to delay the commits; check its network and its disk");
            now
        });
        if now < first + STEP_DOWN_DURATION {
            _ = self.node.commands.send(Command::YieldLeadership);
        }
    }

    fn publish(&self, cause: Cause) {
        let (node, effect) = (self.node, self.verdict.effect(self.now()));
        let reason = self.verdict.cause().map(|_| match effect {
            Effect::NoShards => format!(
                "this node was slow, and gets shards again once it has worked for {} s",
                self.verdict.shard_delay().as_secs()
            ),
            _ => format!("this node has given up its shards: {}", cause.explain()),
        });
        if node.set_condition(cause.name(), effect, reason.clone()) {
            match reason {
                Some(reason) if effect > Effect::NoShards => {
                    tracing::warn!(node = %node.instance, "{reason}")
                }
                Some(reason) => tracing::info!(node = %node.instance, "{reason}"),
                None => {
                    tracing::info!(node = %node.instance, "this node works, and takes shards again")
                }
            }
        }
    }
}
