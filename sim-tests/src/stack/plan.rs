//! What a seed means: every option of a run, and every fault with its time. A plan is data: it is printed, shrunk and
//! run again.

use std::time::Duration;

use funk::Timing;
use funk::engine::flaps::FLAP_MOST;
use funk_sim::Disk;
use serde::{Deserialize, Serialize};

use super::carts::Carts;
use super::entities::EntityPlan;
use super::operations::Operation;
use super::travellers::PlannedMoves;

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Where the latest hand-over stands.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Phase {
    /// There is none.
    #[default]
    None,
    /// In a log, but applied nowhere.
    Proposed,
    /// Applied somewhere; of those that must drain so many have said that they did.
    Draining(usize),
    /// The decision is in a log.
    Deciding,
    /// In force somewhere, not everything that was gained is served.
    InForce,
}

/// How the service misbehaves.
#[derive(Clone, Copy, PartialEq, Debug, serde::Serialize, serde::Deserialize)]
pub struct Manners {
    /// How often a request is held long.
    pub slow_calls: f64,
    /// For how long at most.
    pub longest_call: Duration,
    /// How often a hook takes long.
    pub slow_hooks: f64,
    /// For how long at most.
    pub longest_hook: Duration,
    /// How often an `acquire` hook fails.
    pub failing_hooks: f64,
    /// How often the replicated state is busy with what it is given.
    #[serde(default)]
    pub slow_state: f64,
    /// For how long at most.
    #[serde(default)]
    pub longest_state: Duration,
}

impl Default for Manners {
    /// Prompt.
    fn default() -> Self {
        Self {
            slow_calls: 0.0,
            longest_call: Duration::ZERO,
            slow_hooks: 0.0,
            longest_hook: Duration::ZERO,
            failing_hooks: 0.0,
            slow_state: 0.0,
            longest_state: Duration::ZERO,
        }
    }
}

/// Whom a fault strikes; found out when it does.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Target {
    /// The node at this place.
    Node(usize),
    /// Whoever leads then.
    Leader,
    /// Somebody else, the place counted among those who do not lead.
    Follower(usize),
}

/// What becomes of what a disk had not synchronised when its power goes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Unsynced {
    /// All of it is lost.
    Lost,
    /// All of it is there.
    Kept,
    /// Each block and each name of a file is lost or kept by chance.
    Torn,
}

/// A cut in the network. Sides are sets of places, as bits.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Cut {
    /// Between the side and the others.
    Split(u32),
    /// The same, but for one node that both reach.
    Bridge(u32, usize),
    /// One node alone.
    Isolate(Target),
    /// One node hears nothing, and is heard.
    Deaf(Target),
    /// One node is not heard, and hears.
    Mute(Target),
    /// The leader with one follower on one side, the others on the other.
    LeaderAndOne(usize),
    /// The link between two nodes, which both reach all others.
    Link(Target, Target),
    /// One direction of some links, as bits `from * nodes + to`.
    OneWay(u64),
}

/// A fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Fault {
    /// Power cut; the node starts again after a while.
    Crash {
        /// Who.
        target: Target,
        /// For how long it is down.
        down: Duration,
        /// What becomes of its store.
        #[serde(with = "DiskJson")]
        disk: Disk,
        /// What becomes of what its disk had not synchronised.
        unsynced: Unsynced,
    },
    /// Power cut of all nodes at once; stores are kept.
    CrashAll {
        /// For how long they are down.
        down: Duration,
        /// What becomes of what their disks had not synchronised.
        unsynced: Unsynced,
    },
    /// A process is killed, its machine goes on; it starts again after a while.
    Kill {
        /// Who.
        target: Target,
        /// For how long it is down.
        down: Duration,
    },
    /// The power goes in the middle of what a node writes; it starts again after a while.
    PowerEnds {
        /// Who.
        target: Target,
        /// At this operation of its disk from now on.
        operation: u64,
        /// For how long it is down then.
        down: Duration,
    },
    /// An fsync fails, and what was to be written is gone from the cache. The node stops, and starts again after a while.
    SyncFails {
        /// Who.
        target: Target,
        /// Which of its disk's operations from now on is the first that may fail.
        operation: u64,
        /// For how long it is down then.
        down: Duration,
    },
    /// A disk has little room left. The node stops when it is full, and starts again when there is room.
    DiskFull {
        /// Who.
        target: Target,
        /// Bytes that are left.
        room: u32,
        /// For how long it is down then.
        down: Duration,
    },
    /// An fsync takes long.
    SlowDisk {
        /// Who.
        target: Target,
        /// So long.
        delay: Duration,
        /// For how long.
        span: Duration,
    },
    /// An fsync never returns. After a while the process is killed, and starts again with a disk that works.
    SyncHangs {
        /// Who.
        target: Target,
        /// How long until it is killed.
        span: Duration,
    },
    /// Power cut of all nodes in a zone.
    ZoneLost {
        /// Which.
        zone: usize,
        /// For how long they are down.
        down: Duration,
    },
    /// A wall clock steps forwards or backwards, for good.
    WallClockSteps {
        /// Whose.
        target: Target,
        /// What replaces its [`NodePlan::wall`].
        offset: Duration,
    },
    /// The external store of entities rejects all requests.
    StoreDown {
        /// For how long.
        span: Duration,
    },
    /// One node cannot reach the external store of entities.
    StoreUnreachable {
        /// Who.
        target: Target,
        /// For how long.
        span: Duration,
    },
    /// Power cut, and a bit of what was stored is another one. The node must not start; it comes back with an empty disk.
    Damage {
        /// Who.
        target: Target,
        /// Which byte, in thousandths of all that may be damaged.
        place: u32,
        /// For how long it is down.
        down: Duration,
    },
    /// A disk says that it has written what it has not; then its power goes. What it lost counts as a store that is
    /// lost: the node comes back with an empty disk.
    Lies {
        /// Who.
        target: Target,
        /// For how long it lies.
        span: Duration,
        /// For how long the node is down then.
        down: Duration,
    },
    /// A backup is made of a disk, and restored after a while, at a moment at which nothing else is wrong. The node starts
    /// on it: an older copy of its store.
    SetBack {
        /// Who.
        target: Target,
        /// How old the backup is then, at least.
        age: Duration,
        /// For how long the node is down.
        down: Duration,
    },
    /// A process stands still, its clock goes on.
    Pause {
        /// Who.
        target: Target,
        /// For how long.
        span: Duration,
    },
    /// The machine sleeps: lease clock and monotonic clock part.
    Sleep {
        /// Who.
        target: Target,
        /// For how long.
        span: Duration,
    },
    /// Links are cut.
    Cut {
        /// Which.
        cut: Cut,
        /// For how long.
        span: Duration,
    },
    /// Datagrams are lost.
    Loss {
        /// How many of a hundred.
        percent: u32,
        /// For how long.
        span: Duration,
    },
    /// All messages take longer.
    Slow {
        /// At most so long.
        latency: Duration,
        /// For how long.
        span: Duration,
    },
    /// The links to a node have a limited rate.
    SlowLink {
        /// Who.
        target: Target,
        /// The rate of each link.
        bytes_per_second: u64,
        /// For how long.
        span: Duration,
    },
    /// The leader is asked to hand on.
    StepDown,
    /// A node's certificate ends, and is renewed after a while.
    CertificateEnds {
        /// Who.
        target: Target,
        /// How long until it is renewed.
        span: Duration,
    },
    /// A node leaves, and comes back.
    Leave {
        /// Who.
        target: Target,
        /// After so long.
        back: Duration,
    },
    /// A node leaves, and comes back with its data.
    Restart {
        /// Who.
        target: Target,
        /// After so long.
        back: Duration,
    },
    /// The same, with a new version of the application.
    Upgrade {
        /// Who.
        target: Target,
        /// After so long.
        back: Duration,
    },
    /// All nodes are told to leave, one after the other, and come back with what their disks hold.
    LeaveAll {
        /// How long it takes to tell them.
        tells: Duration,
        /// After so long, from when the last was told.
        back: Duration,
    },
    /// A node changes a tag of its own, several times in a row.
    Tags {
        /// Who.
        target: Target,
        /// How often.
        times: u32,
    },
    /// Somebody takes guards of a node and does not let them go, whatever the lease says.
    Hold {
        /// Who.
        target: Target,
        /// For how long.
        span: Duration,
    },
}

impl Fault {
    /// Whether it can keep nodes that run from noticing what happens to others.
    pub fn delays_detection(&self) -> bool {
        matches!(
            self,
            Self::Pause { .. }
                | Self::Sleep { .. }
                | Self::Cut { .. }
                | Self::Loss { .. }
                | Self::Slow { .. }
                | Self::SlowLink { .. }
                | Self::SlowDisk { .. }
                | Self::SyncHangs { .. }
                | Self::CertificateEnds { .. }
        )
    }

    /// How long it goes on; zero if it is over at once.
    pub fn lasts(&self) -> Duration {
        match *self {
            Self::Crash { down, .. }
            | Self::CrashAll { down, .. }
            | Self::Kill { down, .. }
            | Self::ZoneLost { down, .. }
            | Self::PowerEnds { down, .. }
            | Self::SyncFails { down, .. }
            | Self::DiskFull { down, .. }
            | Self::Damage { down, .. } => down,
            Self::Lies { span, down, .. } => span + down,
            Self::SetBack { age, down, .. } => age + down,
            Self::Leave { back, .. } | Self::Restart { back, .. } | Self::Upgrade { back, .. } => {
                back
            }
            Self::LeaveAll { tells, back } => tells + back,
            Self::Pause { span, .. }
            | Self::Sleep { span, .. }
            | Self::CertificateEnds { span, .. }
            | Self::Cut { span, .. }
            | Self::Loss { span, .. }
            | Self::Slow { span, .. }
            | Self::SlowLink { span, .. }
            | Self::SlowDisk { span, .. }
            | Self::SyncHangs { span, .. }
            | Self::StoreDown { span }
            | Self::StoreUnreachable { span, .. }
            | Self::Hold { span, .. } => span,
            Self::StepDown | Self::Tags { .. } | Self::WallClockSteps { .. } => Duration::ZERO,
        }
    }
}

/// Where a fault strikes in the middle of a hand-over, instead of at its time: at the next time that it is there.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Moment {
    /// At its time.
    Now,
    /// When the next proposal is in a log and applied nowhere.
    Proposed,
    /// When it is applied, and nobody has acknowledged it.
    Draining,
    /// When somebody has.
    Acked,
    /// When the decision is in a log.
    Deciding,
    /// When it is in force, and what was gained is not all served.
    InForce,
}

/// A fault with its time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Strike {
    /// After the nodes were started.
    pub at: Duration,
    /// And then this.
    pub moment: Moment,
    /// What.
    pub fault: Fault,
}

/// How the nodes reach each other.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Transport {
    /// The simulator's own, over its TCP and UDP.
    Tcp,
    /// QUIC as it ships, over simulated UDP.
    Quic,
}

/// A node.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct NodePlan {
    /// Speed of its clock.
    pub rate: f64,
    /// What its clock shows at a start.
    pub offset: Duration,
    /// How far its wall clock is ahead of true time.
    #[serde(default)]
    pub wall: Duration,
    /// How long its disk takes for an fsync.
    pub fsync: Duration,
    /// Whether it may vote.
    pub votes: bool,
    /// When it is started.
    pub starts_at: Duration,
}

/// The load.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct Load {
    /// Mean time between the calls of each node.
    pub every: Duration,
    /// Hosts beside the nodes that call as clients.
    pub clients: usize,
    /// Keys.
    pub keys: u64,
    /// How many of the calls are gets.
    pub gets: f64,
    /// Deadline of a call.
    pub deadline: Duration,
    /// Whether each caller also fills a cart, and who looks into it.
    pub carts: Carts,
}

/// Every option of a run.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Plan {
    /// Everything that chance does besides follows from it.
    pub seed: u64,
    /// Step of time.
    pub tick: Duration,
    /// Longest time that a message takes.
    pub latency: Duration,
    /// How many datagrams of a thousand are lost all the time.
    pub loss_permille: u32,
    /// The transport.
    pub transport: Transport,
    /// The nodes.
    pub nodes: Vec<NodePlan>,
    /// How many found the cluster.
    pub bootstrap_expect: u16,
    /// Voters that the leader keeps.
    pub voters: usize,
    /// Shards.
    pub shards: u32,
    /// Timing of all nodes.
    #[serde(with = "TimingJson")]
    pub timing: Timing,
    /// Applied entries between snapshots.
    pub snapshot_every: u64,
    /// How the service misbehaves.
    pub manners: Manners,
    /// The load.
    pub load: Load,
    /// Faults begin only once a first map is in force.
    pub forms_in_peace: bool,
    /// Whether nodes have other addresses after each restart.
    #[serde(default)]
    pub moves: bool,
    /// Whether nodes are asked for carts by HTTP, through the layer for it.
    #[serde(default)]
    pub carts_over_http: bool,
    /// Whether the leader balances by the work that shards make.
    #[serde(default)]
    pub measures_load: bool,
    /// Whether nodes state a version, and have a service that prepares shards and transfers their state.
    #[serde(default)]
    pub planned_moves: Option<PlannedMoves>,
    /// The entities and their load, if nodes have any.
    #[serde(default)]
    pub entities: Option<EntityPlan>,
    /// The number of zones, to which the nodes are assigned in turn; 0 if they have none.
    #[serde(default)]
    pub zones: usize,
    /// The number of non-members that take requests.
    #[serde(default)]
    pub gateways: usize,
    /// Whether one node stays down after the faults, until the others serve without it.
    #[serde(default)]
    pub recovers_with_majority: bool,
    /// Whether the run ends with a minority that stays sick (I20). Runs with entities have a drill for that.
    #[serde(default)]
    pub ends_sick: bool,
    /// The faults, by time.
    pub strikes: Vec<Strike>,
    /// When all faults end.
    pub calm_at: Duration,
    /// What an operator does once the cluster has recovered from them.
    #[serde(default)]
    pub operations: Vec<Operation>,
    /// How long the run goes on at least.
    pub length: Duration,
}

/// Shortest simulated time of a run of the swarm.
pub const SHORTEST: Duration = Duration::from_secs(60);

impl Plan {
    /// Nodes with exact clocks, a light load, no faults: what scenarios begin with.
    pub fn quiet(seed: u64, nodes: usize) -> Self {
        Self {
            seed,
            tick: ms(5),
            latency: ms(1),
            loss_permille: 0,
            transport: Transport::Tcp,
            nodes: vec![NodePlan::exact(); nodes],
            bootstrap_expect: nodes.min(3) as u16,
            voters: 5,
            shards: 32,
            timing: Timing {
                drain_timeout: ms(1_000),
                acquire_timeout: ms(1_000),
                ..Timing::lan()
            },
            snapshot_every: 1_000,
            manners: Manners::default(),
            load: Load {
                every: ms(100),
                clients: 0,
                keys: 16,
                gets: 0.5,
                deadline: Duration::from_secs(5),
                carts: Carts::None,
            },
            forms_in_peace: true,
            moves: false,
            carts_over_http: false,
            measures_load: false,
            planned_moves: None,
            entities: None,
            zones: 0,
            gateways: 0,
            recovers_with_majority: false,
            ends_sick: false,
            strikes: Vec::new(),
            calm_at: Duration::ZERO,
            operations: Vec::new(),
            length: Duration::ZERO,
        }
    }

    /// How much longer everything may take than within a data centre, because the nodes are far apart or their disks slow.
    pub fn distance(&self) -> u32 {
        let disks = self.nodes.iter().map(|node| node.fsync).max();
        let slowness = self.latency * 2 + disks.unwrap_or_default();
        if slowness > Timing::lan().heartbeat {
            6
        } else {
            1
        }
    }

    /// The longest time that something configured may take, on top of what recovery takes anyway (I8).
    pub fn longest_timeout(&self) -> Duration {
        let timing = &self.timing;
        let voter = timing.replace_after.min(timing.stale_after);
        // A node that came and went too often.
        let flapped = timing.settle_joins * FLAP_MOST;
        let hooks = timing.drain_timeout.max(timing.acquire_timeout);
        voter.max(hooks).max(flapped)
    }
}

impl NodePlan {
    /// As `starts_at`: the node starts when a scenario says so.
    pub const ON_REQUEST: Duration = Duration::MAX;

    /// A voter with an exact clock, started at once.
    pub fn exact() -> Self {
        Self {
            rate: 1.0,
            offset: Duration::ZERO,
            wall: Duration::ZERO,
            fsync: Duration::ZERO,
            votes: true,
            starts_at: Duration::ZERO,
        }
    }
}

impl Plan {
    /// The plan as JSON. The same plan comes back from it.
    ///
    /// # Panics
    ///
    /// Never: a plan holds nothing that JSON has no form for.
    pub fn to_json(&self) -> String {
        serde_json::to_string_pretty(self).expect("a plan is plain data")
    }

    /// The plan that was written as JSON.
    ///
    /// # Errors
    ///
    /// What is wrong with it, and in which line.
    pub fn from_json(text: &str) -> Result<Self, String> {
        let plan: Self = serde_json::from_str(text).map_err(|error| error.to_string())?;
        let timing = plan.timing.check();
        timing.map_err(|errors| format!("its timing is inconsistent: {errors:?}"))?;
        if plan.nodes.is_empty() {
            return Err("it has no nodes".to_owned());
        }
        Ok(plan)
    }
}

/// [`Disk`], with a form for files.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Disk")]
enum DiskJson {
    Kept,
    Lost,
}

/// [`Timing`], with a form for files.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Timing")]
struct TimingJson {
    heartbeat: Duration,
    election_min: Duration,
    election_max: Duration,
    quorum_loss_probe: Duration,
    leader_bound: Duration,
    ping: Duration,
    lease: Duration,
    dead_after: Duration,
    clock_error: f64,
    settle_deaths: Duration,
    settle_joins: Duration,
    ack_timeout: Duration,
    drain_timeout: Duration,
    acquire_timeout: Duration,
    replace_after: Duration,
    stale_after: Duration,
    unready_after: Duration,
    gossip_probe: Duration,
    gossip_suspect: Duration,
    #[serde(default)]
    adaptive: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_comes_back_from_json_as_it_was() {
        for seed in 0..500 {
            for plan in [Plan::swarm(seed), Plan::with_entities(seed, None)] {
                assert_eq!(Plan::from_json(&plan.to_json()), Ok(plan), "seed {seed}");
            }
        }
    }

    #[test]
    fn what_is_no_plan_is_refused() {
        let text = Plan::quiet(1, 3).to_json();
        assert!(Plan::from_json(&text.replace("\"shards\"", "\"shard\"")).is_err());
        assert!(Plan::from_json(&text[1..]).is_err());
    }
}
