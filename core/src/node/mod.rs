//! A running node: its shared state ([`Node`]), the `driver` that writes it, and the request paths that read it (`routing` for
//! calls, `rpc` for everything else).

mod calls;
mod command;
mod conditions;
pub(crate) mod config;
mod counters;
pub(crate) mod driver;
pub mod extension;
mod failed_hooks;
pub(crate) mod follow;
pub(crate) mod leadership;
pub(crate) mod moves;
pub(crate) mod progress;
mod releasing;
pub(crate) mod routing;
pub(crate) mod rpc;
pub(crate) mod saving;
mod unacquired;
mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use funk_history::copies::Reader;
use tokio::sync::{Semaphore, broadcast, mpsc, watch};

use crate::api::service::ErasedService;
use crate::engine::membership::{Member, Rival};
use crate::engine::{Quorum, Routes};
use crate::raft::{RaftHandle, Stopped};
use crate::runtime::{Environment, Supervisor, Task};
use crate::telemetry::event_log::EventLog;
use crate::telemetry::map_history::{History, Phase};
use crate::telemetry::metrics::Metrics;
use crate::telemetry::spans::CallStats;
use crate::telemetry::status::EntityCounts;
use crate::telemetry::traffic::{Responder, Traffic};
use crate::transport::{ClusterGate, Transport};
use crate::types::call::{Answer, CallError};
use crate::types::events::{Event, NodeState, Role};
use crate::types::ids::{ClusterId, ClusterName, Instance, LogIndex, NodeId, Term};
use crate::types::stall::Standstill;
use crate::types::sync::lock;
use crate::types::tags::Tags;
use crate::types::time::Time;
use crate::types::unfinished::Work;
use crate::types::versions::VersionRange;
use crate::wire::{Rpc, StreamPool};
pub(crate) use calls::{OpenCalls, WaitingCalls};
pub(crate) use command::Command;
pub use command::Ending;
pub(crate) use conditions::Conditions;
pub(crate) use counters::SharedCounters;
use extension::{AsService, Extensions};
use routing::{CallIds, ClockReading, Clocks, DedupTable, Handles, LeaseCell, ServingTable};
use rpc::proposals::{Barriers, OpenWrites};
pub(crate) use unacquired::Unacquired;

/// The state of a node that more than one task needs.
///
/// Invariant: only the driver writes it, except for the conditions, the counters and the bookkeeping of calls, proposals and moves.
pub(crate) struct Node {
    pub(crate) cluster: ClusterName,
    pub(crate) instance: Instance,
    /// The protocol versions that this node supports.
    pub(crate) versions: VersionRange,
    /// For ordinary tasks, which may call the application.
    pub(crate) environment: Environment,
    pub(crate) supervisor: Arc<Supervisor>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) gate: ClusterGate,
    pub(crate) rpc: Rpc,
    /// Pooled streams for calls to other nodes.
    pub(crate) calls: StreamPool,
    /// The same for proposals to the leader.
    pub(crate) proposal_streams: StreamPool,
    pub(crate) services: BTreeMap<String, Arc<dyn ErasedService>>,
    pub(crate) extensions: Extensions,
    /// The shards that are about to move here, and their state.
    pub(crate) moves: moves::Moves,

    /// The committed shard map, the leader and the peers' addresses.
    pub(crate) routes: Arc<ArcSwap<Routes>>,
    /// The shards that this node serves.
    pub(crate) table: ArcSwap<ServingTable>,
    /// How guards refer to this node and that table.
    pub(crate) handles: Handles,
    /// Whether the application uses the node.
    pub(crate) usage: usage::Usage,
    /// Until when it may serve them.
    pub(crate) lease: LeaseCell,
    /// The snapshot that handles and status requests read.
    pub(crate) status: ArcSwap<Status>,
    /// Incremented when routes, serving set, lease or status change in a way that a waiting task must see.
    pub(crate) changes: watch::Sender<u64>,
    /// This node's raft member. A non-member has none.
    pub(crate) raft: ArcSwapOption<RaftHandle>,

    pub(crate) commands: mpsc::UnboundedSender<Command>,
    pub(crate) events: Mutex<Option<broadcast::Sender<Event>>>,
    pub(crate) waiting_calls: WaitingCalls,
    /// Allocates the ids of this node's own calls.
    pub(crate) caller: Arc<CallIds>,
    pub(crate) clocks: Clocks,
    /// Deduplicates the calls that this node executes for others.
    pub(crate) dedup: Arc<DedupTable>,
    pub(crate) open_calls: OpenCalls,
    pub(crate) proposals: Semaphore,
    pub(crate) open_writes: OpenWrites,
    pub(crate) barriers: Barriers,
    pub(crate) led_term: Mutex<Option<leadership::LedTerm>>,
    /// That of the program's replicated state.
    pub(crate) reader: Reader,
    pub(crate) counters: SharedCounters,
    pub(crate) metrics: Metrics,
    /// Recent changes of the shard map.
    pub(crate) history: History,
    /// Recent events.
    pub(crate) event_log: EventLog,
    /// Counts of calls and requests.
    pub(crate) traffic: Traffic,
    /// What `funk-state` has last reported.
    pub(crate) entities: ArcSwapOption<EntityCounts>,
    pub(crate) conditions: Conditions,
    pub(crate) progress: progress::Progress,
    /// Whether the node has a data directory.
    pub(crate) is_durable: bool,
    /// The shards that this node owns but failed to acquire.
    pub(crate) unacquired: Unacquired,
    pub(crate) failed_hooks: failed_hooks::FailedHooks,
    pub(crate) stopped: AtomicBool,
    /// The error that stops the node, if any.
    pub(crate) failure: OnceLock<String>,
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Node({})", self.instance)
    }
}

impl Node {
    /// Wakes every call and guard that waits for a change.
    pub(crate) fn notify_change(&self) {
        self.changes.send_modify(|count| *count += 1);
    }

    /// Spawns an ordinary task whose panic is a failure of the node.
    pub(crate) fn spawn_supervised(
        &self,
        what: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> Task<()> {
        let watched = self.supervisor.clone().watch(what, task);
        self.environment.spawn(watched)
    }

    /// Returns once the application has applied the entry at `index` on this node, for a commit or a load that needs it.
    pub(crate) async fn wait_applied(
        &self,
        raft: &RaftHandle,
        index: LogIndex,
    ) -> Result<(), Stopped> {
        let work = self.progress.tracker.begin(Work::Apply);
        raft.wait_applied(index).await.map(|()| work.succeed())
    }

    /// The service or extension of this name.
    pub(crate) fn service(&self, name: &str) -> Option<Arc<dyn ErasedService>> {
        let extension = || Some(Arc::new(AsService(self.extensions.get(name)?)) as _);
        self.services.get(name).cloned().or_else(extension)
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Acquire)
    }

    /// The clock reading that this node reports to callers.
    pub(crate) fn clock_reading(&self) -> ClockReading {
        self.clocks.own_reading(self.environment.now())
    }

    /// Records the outcome of a call that this node delivered, for itself or for a client.
    pub(crate) fn record_call(&self, result: &Result<Answer, CallError>, stats: &CallStats) {
        let responder = Responder::of(result, stats);
        self.traffic.record_call(responder);
        self.metrics
            .record_call(&self.environment, responder, result, stats);
    }

    /// Records how long a hand-over phase took for some of this node's shards.
    pub(crate) fn record_phase(&self, phase: Phase, took: Duration) {
        self.history.record_phase(phase, took);
        self.metrics.record_phase(phase, took);
    }

    pub(crate) fn emit(&self, event: Event) {
        self.event_log
            .record(&event, self.environment.wall_nanos() / 1_000_000);
        let events = lock(&self.events);
        if let Some(events) = events.as_ref() {
            // Fails only if there are no subscribers.
            let _ = events.send(event);
        }
    }
}

/// A snapshot of the engine's state, published by the driver.
#[derive(Clone, Debug, Default)]
pub(crate) struct Status {
    pub(crate) state: NodeState,
    pub(crate) role: Role,
    pub(crate) leader: Option<NodeId>,
    pub(crate) register: extension::Register,
    pub(crate) term: Term,
    pub(crate) cluster: Option<ClusterId>,
    pub(crate) members: Arc<BTreeMap<NodeId, Member>>,
    pub(crate) voters: BTreeSet<NodeId>,
    /// All members of the raft group.
    pub(crate) raft_members: BTreeSet<NodeId>,
    pub(crate) tags: Arc<Tags>,
    /// Flapping nodes, each with the local time until which it gets no shards.
    pub(crate) held_back: BTreeMap<NodeId, Time>,
    /// See [`Engine::cluster_version`](crate::engine::Engine::cluster_version). 0 until the driver has started.
    pub(crate) cluster_version: u8,
    pub(crate) outranked_by: Option<Rival>,
    /// Why the node is stalled, if it is.
    pub(crate) standstill: Option<Standstill>,
    /// The committed map, if the node serves all its shards in it.
    pub(crate) served: LogIndex,
    pub(crate) quorum: Option<Quorum>,
    pub(crate) failover: crate::engine::failover::Failover,
}

/// Keeps the node running. Dropping it stops the node.
pub(crate) struct KeepRunning {
    node: Arc<Node>,
}

impl KeepRunning {
    pub(crate) fn new(node: Arc<Node>) -> Self {
        Self { node }
    }
}

impl Drop for KeepRunning {
    fn drop(&mut self) {
        let _ = self.node.commands.send(Command::Stop(None));
    }
}

#[cfg(test)]
mod tests {
    use serde::de::value::Error;
    use serde::de::{DeserializeOwned, IntoDeserializer};

    use super::*;
    use crate::engine::membership::MemberState;
    use crate::types::cordons::Cordon;
    use crate::types::ids::{BootId, Epoch, ShardId};

    fn is_the_word_of_serde<T: DeserializeOwned + fmt::Display + PartialEq>(value: T) -> bool {
        let word = value.to_string();
        let read: Result<T, Error> = T::deserialize(word.as_str().into_deserializer());
        read == Ok(value)
    }

    #[test]
    fn states_are_shown_in_one_word_and_events_in_a_sentence() {
        use NodeState::*;
        let states = [
            Invalid,
            Starting,
            Joining,
            Voting,
            Resharding,
            Operational,
            Stopping,
        ];
        assert!(states.into_iter().all(is_the_word_of_serde));
        use Role::*;
        let roles = [Unknown, Follower, Leader, NonVoter, NonMember];
        assert!(roles.into_iter().all(is_the_word_of_serde));
        use MemberState::*;
        let members = [Alive, Suspect, Leaving, Left, Failed];
        assert!(members.into_iter().all(is_the_word_of_serde));
        let cordons = [Cordon::Cordoned, Cordon::Drained];
        assert!(cordons.into_iter().all(is_the_word_of_serde));
        assert_eq!(format!("{NonVoter:<10}|"), "nonvoter  |");

        let node = NodeId::new("n2").unwrap();
        let other = Instance {
            node: node.clone(),
            boot: BootId(7),
        };
        let shards = |count| vec![(ShardId(1), Epoch(2)); count];
        let (from, to) = (Joining, Operational);
        for (event, sentence) in [
            (Event::NodeJoined(other), "n2 joined"),
            (Event::LeaderChanged { leader: node }, "leader is now n2"),
            (Event::ShardsGained(shards(3)), "3 shards gained"),
            (Event::ShardsLost(shards(1)), "1 shard lost"),
            (
                Event::StateChanged { from, to },
                "state changed from joining to operational",
            ),
        ] {
            assert_eq!(event.to_string(), sentence);
        }
        let ending = Ending::CutShort { shards: 2 }.to_string();
        assert_eq!(ending, "time ran out with 2 shards still in use");
    }
}
