//! What the leader's engine does when one of many nodes dies, and what each other node is sent for it. There is no network and no
//! disk: one real engine leads, and the others are played: they answer its gossip, and their pongs acknowledge everything at once.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use funk::engine::membership::{
    Membership, MembershipConfig, MembershipOutput, MembershipTiming, Tags,
};
use funk::engine::message::Pong;
use funk::engine::replicated::Replicated;
use funk::engine::{Engine, EngineConfig, Input, Leadership, Message, Output, RaftMembers};
use funk::ids::{BootId, ClusterId, ClusterName, LogIndex, RaftId, StoreId, Term};
use funk::log_message::LogMessage;
use funk::settings::Settings;
use funk::time::Time;
use funk::transport::{Peer, PeerKind};
use funk::versions::{NEWEST, VersionRange};
use funk::{Instance, MemberKind, NodeId, Timing};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng;

use tokio::task::yield_now;

use crate::Failure;
use crate::compare::{Bench, Table, median};

/// Nodes and shards: ten times as many of either.
const SIZES: [(usize, u32); 4] = [
    (100, 100_000),
    (1_000, 100_000),
    (100, 1_000_000),
    (1_000, 1_000_000),
];
const DEPARTURES: usize = 9;
const QUICK_SIZES: [(usize, u32); 2] = [(10, 1_000), (100, 10_000)];
const QUICK_DEPARTURES: usize = 2;
const CLUSTER: ClusterId = ClusterId(7);
const TERM: Term = Term(1);
const VOTERS: usize = 5;
/// Of the time that is played.
const STEP: Duration = Duration::from_millis(2);
/// In the time that is played, and in that of the machine.
const PATIENCE: Duration = Duration::from_secs(60);

/// A node that is played.
struct Other {
    gossip: Membership,
    instance: Instance,
    is_alive: bool,
    /// The proposal that its last pong acknowledged, and the map that it served.
    said: (LogIndex, LogIndex),
}

/// The leader, as number 0, and all others.
struct Stage {
    now: Time,
    engine: Engine,
    replica: Replicated,
    entries: u64,
    others: Vec<Other>,
    /// From whom, to whom, and what.
    mail: Vec<(usize, usize, Message)>,
    /// What the present change has cost so far.
    work: Duration,
    bytes: usize,
    /// What the engine has spent on anything else meanwhile.
    routine: Duration,
}

fn addr(node: usize) -> SocketAddr {
    let ip = Ipv4Addr::from_bits(u32::from(Ipv4Addr::new(10, 0, 0, 0)) + node as u32);
    SocketAddr::from((ip, 7_400))
}

fn node_at(addr: SocketAddr) -> usize {
    match addr.ip() {
        std::net::IpAddr::V4(ip) => ip.octets()[2] as usize * 256 + ip.octets()[3] as usize,
        std::net::IpAddr::V6(_) => usize::MAX,
    }
}

fn instance(node: usize) -> Result<Instance, Failure> {
    Ok(Instance {
        node: NodeId::new(&format!("n{node:04}"))?,
        boot: BootId(1),
    })
}

fn cluster_name() -> Result<ClusterName, Failure> {
    Ok(ClusterName::new("bench")?)
}

fn store(node: usize) -> StoreId {
    StoreId(node as u64 + 1)
}

impl Stage {
    /// All nodes know each other and share the shards.
    async fn new(nodes: usize, shards: u32) -> Result<Self, Failure> {
        let now = Time(1_000_000_000);
        let timing = Timing::lan();
        let config = EngineConfig {
            cluster: cluster_name()?,
            instance: instance(0)?,
            addr: addr(0),
            is_new_addr: true,
            store: store(0),
            settings: Settings {
                bootstrap_expect: 0,
                shards,
                ..Settings::default()
            },
            tags: Tags::default(),
            wall_nanos: 0,
        };
        let other = |node: usize| {
            let config = MembershipConfig {
                cluster: cluster_name()?,
                instance: instance(node)?,
                addr: addr(node),
                store: store(node),
                kind: MemberKind::Voter,
                expect: 0,
                capacity: 1,
                ready: true,
                tags: Tags::default(),
                versions: VersionRange::SPOKEN,
                timing: MembershipTiming {
                    probe: timing.gossip_probe,
                    suspect: timing.gossip_suspect,
                    stale_after: timing.stale_after,
                },
            };
            let mut gossip = Membership::new(config, ChaCha8Rng::seed_from_u64(node as u64), now);
            gossip.set_cluster(CLUSTER);
            gossip.join(now, &[addr(0)]);
            Ok::<_, Failure>(Other {
                gossip,
                instance: instance(node)?,
                is_alive: true,
                said: Default::default(),
            })
        };
        let mut stage = Self {
            now,
            engine: Engine::new(config, ChaCha8Rng::seed_from_u64(0), now),
            replica: Replicated::default(),
            entries: 0,
            others: (1..nodes).map(other).collect::<Result<_, _>>()?,
            mail: Vec::new(),
            work: Duration::ZERO,
            bytes: 0,
            routine: Duration::ZERO,
        };
        let only_own = false;
        stage.tell(Input::Initialised {
            cluster: CLUSTER,
            only_own,
        });
        let ids: Result<Vec<RaftId>, Failure> = (0..nodes).map(raft_id).collect();
        let ids = ids?;
        let members = ids.iter().cloned().zip((0..nodes).map(addr));
        let matched = ids.iter().cloned().map(|id| (id, LogIndex(0)));
        stage.tell(Input::RaftMembers(RaftMembers {
            voters: vec![ids.iter().take(VOTERS).cloned().collect::<BTreeSet<_>>()],
            members: members.collect::<BTreeMap<_, _>>(),
            matched: matched.collect(),
            last_index: LogIndex(0),
        }));
        (1..nodes).for_each(|node| stage.post(node));
        let known = |stage: &Self| stage.engine.members().len() >= nodes;
        stage
            .run_until(known, "the nodes do not find each other")
            .await?;
        stage.tell(Input::Leadership(Leadership {
            term: TERM,
            leader: Some(ids[0].clone()),
            is_leader: true,
        }));
        stage
            .run_until(
                |stage| stage.is_settled(nodes),
                "the nodes do not share the shards",
            )
            .await?;
        Ok(stage)
    }

    fn is_settled(&self, nodes: usize) -> bool {
        let map = &self.replica.committed;
        let serves = |other: &Other| !other.is_alive || other.said.1 == map.index();
        self.replica.pending.is_none()
            && map.members().len() == nodes
            && self.others.iter().all(serves)
    }

    /// Gives the engine an input and does what it wants. What belongs to a change of the map is timed.
    fn tell(&mut self, input: Input) {
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            let mut is_change = match &input {
                Input::Applied { .. } | Input::Acquired { .. } | Input::Drained(_) => true,
                Input::Message {
                    from,
                    message: Message::Pong(pong, _),
                } => {
                    let says = (pong.applied, pong.served);
                    std::mem::replace(&mut self.others[node_at(from.addr) - 1].said, says) != says
                }
                _ => false,
            };
            let begun = Instant::now();
            self.engine.handle_input(self.now, input);
            while let Some(output) = self.engine.poll_output() {
                match output {
                    Output::Send { to, message } => self.mail.push((0, node_at(to.addr), message)),
                    Output::Propose { message, .. } => {
                        is_change = true;
                        inputs.push_back(self.commit(&message));
                    }
                    Output::Acquire(shards) => inputs.push_back(Input::Acquired {
                        shards,
                        failed: Vec::new(),
                    }),
                    Output::Close(shards) => inputs.push_back(Input::Drained(shards)),
                    _ => {}
                }
            }
            match is_change {
                true => self.work += begun.elapsed(),
                false => self.routine += begun.elapsed(),
            }
        }
    }

    /// The log takes the entry at once, and the leader's replica applies it.
    fn commit(&mut self, message: &LogMessage) -> Input {
        self.bytes += message.encode().len();
        self.entries += 1;
        let index = LogIndex(self.entries);
        let change = self.replica.apply(index, TERM, message);
        Input::Applied {
            index,
            term: TERM,
            change,
        }
    }

    fn step(&mut self) {
        self.now = self.now + STEP;
        for (from, to, message) in std::mem::take(&mut self.mail) {
            self.deliver(from, to, message);
        }
        self.tell(Input::QuorumAck {
            term: TERM,
            sent_at: self.now - STEP,
        });
        if self
            .engine
            .poll_timeout()
            .is_some_and(|due| due <= self.now)
        {
            self.tell(Input::Tick);
        }
    }

    fn deliver(&mut self, from: usize, to: usize, message: Message) {
        let instance = match from {
            0 => self.engine.config().instance.clone(),
            _ => self.others[from - 1].instance.clone(),
        };
        let peer = Peer {
            version: NEWEST,
            kind: PeerKind::Node,
            instance,
            addr: addr(from),
        };
        if to == 0 {
            return self.tell(Input::Message {
                from: peer,
                message,
            });
        }
        let Some(other) = self.others.get_mut(to - 1).filter(|other| other.is_alive) else {
            return;
        };
        match message {
            Message::Gossip(bytes) => {
                other.gossip.handle_gossip(self.now, &peer, &bytes);
                self.post(to);
            }
            Message::Ping(..) => {
                let pong = Pong {
                    cluster: CLUSTER,
                    boot: other.instance.boot,
                    stamp: self.now,
                    term: TERM,
                    applied: self.replica.latest(),
                    acked: Some(self.replica.latest()),
                    served: self.replica.committed.index(),
                    unacquirable: Vec::new(),
                };
                self.mail.push((to, 0, Message::Pong(pong, Duration::ZERO)));
            }
            _ => {}
        }
    }

    /// Sends what a node's gossip wants sent to the leader.
    fn post(&mut self, node: usize) {
        while let Some(output) = self.others[node - 1].gossip.poll_output() {
            if let MembershipOutput::Send { to, payload } = output
                && node_at(to.addr) == 0
            {
                let message = Message::Gossip(payload);
                self.mail.push((node, node_at(to.addr), message));
            }
        }
    }

    async fn run_until(&mut self, holds: impl Fn(&Self) -> bool, or: &str) -> Result<(), Failure> {
        let (end, begun) = (self.now + PATIENCE, Instant::now());
        while !holds(self) {
            if self.now > end || begun.elapsed() > PATIENCE {
                return Err(or.into());
            }
            self.step();
            // Whoever interrupts the program is to be heard.
            yield_now().await;
        }
        Ok(())
    }

    /// Kills a node. Returns the leader's milliseconds for the next map, the KiB that each of the others is sent, and the percentage of a
    /// processor that the leader has needed for everything else.
    async fn lose(&mut self, node: usize) -> Result<[f64; 3], Failure> {
        let nodes = self.replica.committed.members().len();
        self.others[node - 1].is_alive = false;
        (self.work, self.bytes, self.routine) = (Duration::ZERO, 0, Duration::ZERO);
        let begun = self.now;
        self.run_until(
            |stage| stage.is_settled(nodes - 1),
            "the dead node keeps its shards",
        )
        .await?;
        let routine = self.routine.div_duration_f64(self.now.since(begun));
        Ok([
            self.work.as_secs_f64() * 1e3,
            self.bytes as f64 / 1_024.0,
            routine * 100.0,
        ])
    }
}

fn raft_id(node: usize) -> Result<RaftId, Failure> {
    Ok(RaftId {
        node: instance(node)?.node,
        store: store(node),
    })
}

/// The medians of what [`Stage::lose`] returns.
async fn measure(nodes: usize, shards: u32, departures: usize) -> Result<[f64; 3], Failure> {
    let mut stage = Stage::new(nodes, shards).await?;
    let mut costs = Vec::new();
    for departure in 0..departures {
        // None of the voters: the group stays as it is.
        costs.push(stage.lose(VOTERS + departure).await?);
    }
    Ok([0, 1, 2].map(|at| median(costs.iter().map(|cost| cost[at]).collect())))
}

pub(crate) async fn run(bench: &mut Bench) -> Result<(), Failure> {
    if !bench.wants("departure: the leader's time, bytes to each node") {
        return Ok(());
    }
    let (sizes, departures): (&[_], _) = match bench.is_quick() {
        true => (&QUICK_SIZES, QUICK_DEPARTURES),
        false => (&SIZES, DEPARTURES),
    };
    let (mut rows, mut failed) = (Vec::new(), 0);
    for &(nodes, shards) in sizes {
        println!("one of {nodes} nodes dies, {shards} shards");
        match measure(nodes, shards, departures).await {
            Ok([time, bytes, routine]) => {
                rows.push(vec![
                    nodes.to_string(),
                    shards.to_string(),
                    format!("{time:.1} ms"),
                    format!("{bytes:.1} KiB"),
                    format!("{routine:.1} %"),
                ]);
            }
            // The other sizes are measured all the same.
            Err(error) => {
                eprintln!("{nodes} nodes, {shards} shards: {error}");
                failed += 1;
            }
        }
    }
    bench.table(Table {
        title: "One departure from a large cluster",
        about: "\
The leader's engine alone, without network and disk. *The leader's time*: all that it does for the new map, from the decision until every \
node has said that it serves it. *To each node*: the entries of the log that every other node is sent for it. *Pings*: the share of \
a processor that the engine needs meanwhile for pings, pongs and gossip.",
        head: &["nodes", "shards", "the leader's time", "to each node", "pings"],
        rows,
    });
    match failed {
        0 => Ok(()),
        _ => Err(format!("{failed} sizes did not come to the end").into()),
    }
}
