//! One node's shared state: written by the driver, read by handles, guards and calls.

mod calls;
mod command;
pub(crate) mod config;
mod counters;
pub(crate) mod driver;
pub mod extension;
pub(crate) mod routing;
pub(crate) mod rpc;
mod unacquired;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use tokio::sync::{Semaphore, broadcast, mpsc, watch};

use crate::api::service::ErasedService;
use crate::engine::membership::Member;
use crate::engine::{Quorum, Routes};
use crate::raft::RaftHandle;
use crate::runtime::{Environment, Supervisor, Task};
use crate::telemetry::event_log::EventLog;
use crate::telemetry::map_history::{History, Phase};
use crate::telemetry::metrics::Metrics;
use crate::telemetry::spans::CallStats;
use crate::telemetry::traffic::{Responder, Traffic};
use crate::transport::{ClusterGate, Transport};
use crate::types::call::{Answer, CallError};
use crate::types::events::{Event, NodeState, Role};
use crate::types::ids::{ClusterId, ClusterName, Instance, NodeId, Term};
use crate::types::stall::Standstill;
use crate::types::tags::Tags;
use crate::types::time::Time;
use crate::types::versions::VersionRange;
use crate::wire::{Rpc, StreamPool};
pub(crate) use calls::{OpenCalls, WaitingCalls};
pub(crate) use command::Command;
pub use command::Ending;
pub(crate) use counters::SharedCounters;
use extension::{AsService, Extensions};
use routing::{CallIds, ClockReading, Clocks, DedupTable, LeaseCell, ServingTable};
use rpc::proposals::OpenWrites;
pub(crate) use unacquired::Unacquired;

/// Everything about a node that more than one task needs.
///
/// Invariant: only the driver writes, except for the counters and what calls and proposals leave behind.
pub(crate) struct Node {
    pub(crate) cluster: ClusterName,
    pub(crate) instance: Instance,
    /// The versions of the protocol that it speaks.
    pub(crate) versions: VersionRange,
    /// For ordinary tasks, which may call the application.
    pub(crate) environment: Environment,
    pub(crate) supervisor: Arc<Supervisor>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) gate: ClusterGate,
    pub(crate) rpc: Rpc,
    /// Streams to owners.
    pub(crate) calls: StreamPool,
    pub(crate) services: BTreeMap<String, Arc<dyn ErasedService>>,
    pub(crate) extensions: Extensions,

    /// Where requests go.
    pub(crate) routes: Arc<ArcSwap<Routes>>,
    /// What is answered here.
    pub(crate) table: ArcSwap<ServingTable>,
    /// Until when.
    pub(crate) lease: LeaseCell,
    /// What the node is, for people and handles.
    pub(crate) status: ArcSwap<Status>,
    /// Counts changes of routes, serving set and lease that a waiting call wants to see.
    pub(crate) changes: watch::Sender<u64>,
    /// The raft member of this node; a non-member has none.
    pub(crate) raft: ArcSwapOption<RaftHandle>,

    pub(crate) commands: mpsc::UnboundedSender<Command>,
    pub(crate) events: Mutex<Option<broadcast::Sender<Event>>>,
    pub(crate) waiting_calls: WaitingCalls,
    /// Identities of this node's own calls.
    pub(crate) caller: Arc<CallIds>,
    pub(crate) clocks: Clocks,
    /// What is executed here for others.
    pub(crate) dedup: Arc<DedupTable>,
    pub(crate) open_calls: OpenCalls,
    pub(crate) proposals: Semaphore,
    pub(crate) open_writes: OpenWrites,
    pub(crate) counters: SharedCounters,
    pub(crate) metrics: Metrics,
    /// What has changed the shard map.
    pub(crate) history: History,
    /// What has happened.
    pub(crate) event_log: EventLog,
    /// Calls and requests.
    pub(crate) traffic: Traffic,
    /// What it owns and cannot serve, and why.
    pub(crate) unacquired: Unacquired,
    pub(crate) stopped: AtomicBool,
    /// Why it stops by itself.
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

    /// Who answers calls to the service of this name.
    pub(crate) fn service(&self, name: &str) -> Option<Arc<dyn ErasedService>> {
        let extension = || Some(Arc::new(AsService(self.extensions.get(name)?)) as _);
        self.services.get(name).cloned().or_else(extension)
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Acquire)
    }

    /// What this node's clock shows, for those who send it calls.
    pub(crate) fn clock_reading(&self) -> ClockReading {
        self.clocks.own_reading(self.environment.now())
    }

    /// A call that this node has delivered has ended, its own or a client's.
    pub(crate) fn record_call(&self, result: &Result<Answer, CallError>, stats: &CallStats) {
        let responder = Responder::of(result, stats);
        self.traffic.record_call(responder);
        self.metrics
            .record_call(&self.environment, responder, result, stats);
    }

    /// Some of this node's shards have been through a phase of a hand-over.
    pub(crate) fn record_phase(&self, phase: Phase, took: Duration) {
        self.history.record_phase(phase, took);
        self.metrics.record_phase(phase, took);
    }

    pub(crate) fn emit(&self, event: Event) {
        self.event_log
            .record(&event, self.environment.wall_nanos() / 1_000_000);
        let events = self.events.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(events) = events.as_ref() {
            // An error only says that nobody listens.
            let _ = events.send(event);
        }
    }
}

/// What a node is at one moment.
#[derive(Clone, Debug, Default)]
pub(crate) struct Status {
    pub(crate) state: NodeState,
    pub(crate) role: Role,
    pub(crate) leader: Option<NodeId>,
    pub(crate) term: Term,
    pub(crate) cluster: Option<ClusterId>,
    pub(crate) members: Arc<BTreeMap<NodeId, Member>>,
    pub(crate) voters: BTreeSet<NodeId>,
    /// Everybody in the raft group.
    pub(crate) raft_members: BTreeSet<NodeId>,
    pub(crate) tags: Arc<Tags>,
    /// Nodes that came and went too often, and until when on this node's clock they get no shards.
    pub(crate) held_back: BTreeMap<NodeId, Time>,
    /// See [`Engine::cluster_version`](crate::engine::Engine::cluster_version); 0 before the driver has begun.
    pub(crate) cluster_version: u8,
    /// What it waits for, if it has waited for long.
    pub(crate) standstill: Option<Standstill>,
    pub(crate) quorum: Option<Quorum>,
}

/// As long as one of these exists the node runs.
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
