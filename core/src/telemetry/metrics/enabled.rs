//! Metrics that follow Prometheus' conventions. All have the label `node`, since several nodes may run in one process.
//!
//! Frequent events use cached handles, which cost one atomic addition. Gauges are sampled once a second.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use metrics::{
    Counter, Histogram, Unit, counter, describe_counter, describe_gauge, describe_histogram, gauge,
    histogram,
};

use super::Sample;
use crate::runtime::Environment;
use crate::telemetry::map_history::Phase;
use crate::telemetry::spans::CallStats;
use crate::telemetry::traffic::Responder;
use crate::types::call::{Answer, CallError};
use crate::types::events::{MemberState, NodeState, Role};
use crate::types::ids::{Instance, NodeId};
use crate::types::shard_map::ShardMap;
use crate::types::sync::lock;
use crate::types::time::Time;
use crate::types::work::Worked;

/// How often the gauges are sampled. Exporters are rarely scraped more often.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

const STATES: [NodeState; 7] = [
    NodeState::Invalid,
    NodeState::Starting,
    NodeState::Joining,
    NodeState::Voting,
    NodeState::Resharding,
    NodeState::Operational,
    NodeState::Stopping,
];
const ROLES: [Role; 5] = [
    Role::Unknown,
    Role::Follower,
    Role::Leader,
    Role::NonVoter,
    Role::NonMember,
];
const MEMBER_STATES: [MemberState; 5] = [
    MemberState::Alive,
    MemberState::Suspect,
    MemberState::Leaving,
    MemberState::Left,
    MemberState::Failed,
];

/// A node's metric handles. The recorder must be installed before the node starts.
pub(crate) struct Metrics {
    node: String,
    /// By [`Responder`], labelled with [`OWNERS`].
    calls: [Calls; 3],
    requests: [Counter; 3],
    request_seconds: Histogram,
    wait_seconds: Histogram,
    phases: [Histogram; 5],
    /// When the gauges were last sampled, in nanoseconds on the monotonic clock.
    sampled: AtomicU64,
    /// The names of all conditions so far. The gauge of one that has ended must return to 0.
    conditions: Mutex<BTreeSet<String>>,
}

struct Calls {
    /// By [`outcome`].
    ended: [Counter; OUTCOMES.len()],
    seconds: Histogram,
}

const OWNERS: [&str; 3] = ["self", "other", "none"];
const OUTCOMES: [&str; 4] = ["answered", "service_error", "ambiguous", "not_executed"];

fn outcome(result: &Result<Answer, CallError>) -> usize {
    match result {
        Ok(_) => 0,
        Err(CallError::Service(_)) => 1,
        Err(CallError::Ambiguous(_)) => 2,
        Err(_) => 3,
    }
}

impl Metrics {
    pub(crate) fn new(node: &NodeId) -> Self {
        describe();
        let node = node.to_string();
        let calls = OWNERS.map(|owner| Calls {
            ended: OUTCOMES.map(|outcome| {
                let node = node.clone();
                counter!("funk_calls_total", "node" => node, "owner" => owner, "outcome" => outcome)
            }),
            seconds: histogram!("funk_call_duration_seconds", "node" => node.clone(), "owner" => owner),
        });
        let requests = ["done", "panicked", "cut_off"].map(
            |outcome| counter!("funk_requests_total", "node" => node.clone(), "outcome" => outcome),
        );
        let phases = ["drain", "release", "acquire", "prepare", "transfer"].map(
            |phase| histogram!("funk_hand_over_duration_seconds", "node" => node.clone(), "phase" => phase),
        );
        Self {
            calls,
            requests,
            request_seconds: histogram!("funk_request_duration_seconds", "node" => node.clone()),
            wait_seconds: histogram!("funk_call_wait_seconds", "node" => node.clone()),
            phases,
            conditions: Mutex::new(["disk".to_owned()].into()),
            sampled: AtomicU64::new(0),
            node,
        }
    }

    /// Records the outcome of a call that this node delivered, for itself or for a client.
    pub(crate) fn record_call(
        &self,
        environment: &Environment,
        responder: Responder,
        result: &Result<Answer, CallError>,
        stats: &CallStats,
    ) {
        let calls = match responder {
            Responder::Local => &self.calls[0],
            Responder::Remote => &self.calls[1],
            Responder::None => &self.calls[2],
        };
        calls.ended[outcome(result)].increment(1);
        calls.seconds.record(stats.elapsed(environment));
        if stats.attempts > 1 {
            self.wait_seconds.record(stats.waited);
        }
    }

    /// The start time of a request, for [`record_request`](Self::record_request).
    pub(crate) fn begin(&self, environment: &Environment) -> Time {
        environment.now()
    }

    pub(crate) fn record_request<T>(
        &self,
        environment: &Environment,
        started_at: Time,
        worked: &Worked<T>,
    ) {
        let outcome = match worked {
            Worked::Done(_) => 0,
            Worked::Panicked => 1,
            Worked::TimeUp | Worked::ShardLost => 2,
            Worked::NotBegun => return,
        };
        self.requests[outcome].increment(1);
        self.request_seconds
            .record(environment.now().since(started_at));
    }

    /// Records how long a hand-over phase took for some shards.
    pub(crate) fn record_phase(&self, phase: Phase, took: Duration) {
        self.phases[phase as usize].record(took);
    }

    /// Updates the gauges, if [`SAMPLE_INTERVAL`] has passed.
    pub(crate) fn sample<'a>(
        &self,
        environment: &Environment,
        collect: impl FnOnce() -> Sample<'a>,
    ) {
        let now = environment.monotonic().as_nanos() as u64;
        let last = self.sampled.load(Ordering::Relaxed);
        if last != 0 && now.saturating_sub(last) < SAMPLE_INTERVAL.as_nanos() as u64 {
            return;
        }
        self.sampled.store(now, Ordering::Relaxed);
        let sample = collect();
        let status = sample.status;
        let set = |name: &'static str, value: f64| {
            gauge!(name, "node" => self.node.clone()).set(value);
        };
        let set_one = |name: &'static str, label: &'static str, value: String, is_so: bool| {
            gauge!(name, "node" => self.node.clone(), label => value)
                .set(f64::from(u8::from(is_so)));
        };
        for state in STATES {
            set_one(
                "funk_state",
                "state",
                state.to_string(),
                state == status.state,
            );
        }
        for role in ROLES {
            set_one("funk_role", "role", role.to_string(), role == status.role);
        }
        let mut names = lock(&self.conditions);
        names.extend(status.conditions.iter().map(|found| found.name.clone()));
        for name in names.iter() {
            let holds = status.conditions.iter().any(|found| found.name == *name);
            set_one("funk_condition", "condition", name.clone(), holds);
        }
        for state in MEMBER_STATES {
            let members = status.members.iter();
            let count = members.filter(|member| member.state == state).count();
            gauge!("funk_members", "node" => self.node.clone(), "state" => state.to_string())
                .set(count as f64);
        }
        let own = status
            .members
            .iter()
            .find(|member| member.node == status.node);
        set("funk_ready", f64::from(u8::from(status.ready().is_ok())));
        set(
            "funk_settled",
            f64::from(u8::from(status.settled().is_ok())),
        );
        set(
            "funk_leader_known",
            f64::from(u8::from(status.leader.is_some())),
        );
        if let Some(quorum) = sample.engine.quorum() {
            set("funk_voters", quorum.voters as f64);
            set("funk_fault_tolerance", f64::from(quorum.fault_tolerance));
        }
        set("funk_raft_term", status.term.0 as f64);
        set("funk_map_index", status.map_index.0 as f64);
        set(
            "funk_map_pending",
            f64::from(u8::from(status.pending.is_some())),
        );
        set("funk_shards", f64::from(status.shards));
        set("funk_shards_owned", own.map_or(0, |own| own.shards) as f64);
        set("funk_shards_held", sample.held as f64);
        set("funk_load_owned", load_owned(&sample.map, sample.instance));
        set(
            "funk_lease_left_seconds",
            status.lease_left_ms as f64 / 1_000.0,
        );
        set(
            "funk_failover_seconds",
            sample.engine.failover().time.as_secs_f64(),
        );
        set("funk_warnings", status.warnings.len() as f64);
        set("funk_connections", sample.connections as f64);
        let (round_trip, disk) = sample.engine.latencies();
        set("funk_round_trip_seconds", round_trip.as_secs_f64());
        set("funk_log_write_seconds", disk.as_secs_f64());
        for (event, count) in status.counters {
            counter!("funk_events_total", "node" => self.node.clone(), "event" => event)
                .absolute(count);
        }
    }
}

/// The weight of the shards that the node owns.
fn load_owned(map: &ShardMap, instance: &Instance) -> f64 {
    let owned = map.owned_by(instance);
    match map.weights() {
        Some(weights) => owned
            .map(|(shard, _)| f64::from(weights[shard.0 as usize]))
            .sum(),
        None => owned.count() as f64,
    }
}

fn describe() {
    let gauges = [
        (
            "funk_state",
            "1 for the state of the node, 0 for all others",
        ),
        ("funk_role", "1 for the role of the node, 0 for all others"),
        ("funk_members", "Nodes that gossip knows, by state"),
        (
            "funk_ready",
            "Whether requests should be sent to the node, as /readyz says",
        ),
        (
            "funk_settled",
            "Whether it is safe to stop the next node, as /settledz says",
        ),
        (
            "funk_condition",
            "1 for each condition that the node has; the status gives the reason",
        ),
        ("funk_voters", "Voters in the raft configuration"),
        (
            "funk_fault_tolerance",
            "How many more voters can fail before the cluster stops",
        ),
        ("funk_leader_known", "Whether the node knows a leader"),
        ("funk_raft_term", "Raft term; it grows with each election"),
        ("funk_map_index", "Log index of the committed shard map"),
        ("funk_map_pending", "Whether shards are being handed over"),
        ("funk_shards", "Shards of the cluster"),
        (
            "funk_shards_owned",
            "Shards that the node owns in the committed map",
        ),
        (
            "funk_shards_held",
            "Shards that the node's services hold, including those being acquired or released",
        ),
        ("funk_load_owned", "Weight of the shards that the node owns"),
        (
            "funk_connections",
            "Open connections to other nodes and from clients",
        ),
        (
            "funk_warnings",
            "Warnings for the operator; the status lists them",
        ),
    ];
    for (name, text) in gauges {
        describe_gauge!(name, text);
    }
    let seconds = [
        ("funk_lease_left_seconds", "Time left on the node's lease"),
        (
            "funk_failover_seconds",
            "About how long the shards of a node that dies now would be unserved",
        ),
        (
            "funk_round_trip_seconds",
            "Typical time until the slowest other node responds",
        ),
        (
            "funk_log_write_seconds",
            "Typical time until an entry of the log is durable",
        ),
    ];
    for (name, text) in seconds {
        describe_gauge!(name, Unit::Seconds, text);
    }
    let counters = [
        (
            "funk_calls_total",
            "Calls that the node has delivered, for itself and for clients, by who owned the shard and how they ended",
        ),
        (
            "funk_requests_total",
            "Requests that the services of the node have worked on",
        ),
        ("funk_events_total", "Rare events, by name"),
    ];
    for (name, text) in counters {
        describe_counter!(name, text);
    }
    let histograms = [
        (
            "funk_call_duration_seconds",
            "Time from a call to its response",
        ),
        (
            "funk_call_wait_seconds",
            "Time that calls waited for an owner, if their first attempt failed",
        ),
        (
            "funk_request_duration_seconds",
            "Time that services work on a request",
        ),
        (
            "funk_hand_over_duration_seconds",
            "Time that shards spend in each phase of a hand-over on this node",
        ),
    ];
    for (name, text) in histograms {
        describe_histogram!(name, Unit::Seconds, text);
    }
}
