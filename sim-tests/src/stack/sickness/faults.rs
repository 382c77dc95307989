//! The faults that make a node sick, and keep it so.

use std::time::Duration;

use funk::NodeId;
use funk_sim::Random;

use super::LINK_BYTES_PER_SECOND;
use crate::stack::plan::{Plan, Transport};
use crate::stack::world::{Failure, World};

const SLOW_FSYNC: Duration = Duration::from_secs(3);
/// Longer than any run.
const FOR_EVER: Duration = Duration::from_secs(100_000);
/// A starved process is paused for this long, and then runs for [`RUNS_FOR`].
const PAUSED_FOR: Duration = Duration::from_millis(1_400);
const RUNS_FOR: Duration = Duration::from_millis(100);
/// How often the delay of a jittery link changes.
const JITTER_INTERVAL: Duration = Duration::from_millis(30);

/// What is wrong with a node that keeps running.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Sickness {
    /// Each fsync takes three seconds.
    SlowDisk,
    /// No fsync returns.
    WritesHang,
    /// No read of the entities' file returns.
    ReadsHang,
    /// It receives more slowly than the cluster writes.
    SlowDownlink,
    /// It sends more slowly than it writes.
    SlowUplink,
    /// Its round trips vary between 20 and 100 ms.
    Jitter,
    /// Its process runs for a fifteenth of the time.
    Starved,
    /// It sends, but receives nothing.
    Deaf,
    /// It receives, but sends nothing.
    Mute,
    /// It cannot reach the external store.
    StoreUnreachable,
}

impl Sickness {
    /// All of them.
    pub const ALL: [Self; 10] = [
        Self::SlowDisk,
        Self::WritesHang,
        Self::ReadsHang,
        Self::SlowDownlink,
        Self::SlowUplink,
        Self::Jitter,
        Self::Starved,
        Self::Deaf,
        Self::Mute,
        Self::StoreUnreachable,
    ];

    /// Whether a node of this plan can have it.
    pub fn fits(self, plan: &Plan) -> bool {
        let is_external = plan.entities.map(|it| it.store.faults().is_some());
        match self {
            Self::ReadsHang => is_external == Some(false),
            Self::StoreUnreachable => is_external == Some(true),
            // Fixed times of a local network do not allow such round trips.
            Self::Jitter => plan.timing.adaptive,
            _ => true,
        }
    }

    /// The condition that must name it, if the node gives up its shards. Without one, the node is cut off.
    pub(super) fn condition(self) -> Option<&'static str> {
        match self {
            Self::SlowDisk | Self::WritesHang | Self::ReadsHang => Some("slow-disk"),
            Self::SlowDownlink | Self::SlowUplink | Self::Jitter => Some("slow-link"),
            Self::Starved => Some("slow-processor"),
            Self::StoreUnreachable => Some("slow-store"),
            Self::Deaf | Self::Mute => None,
        }
    }

    /// Whether the node can still forward calls.
    pub(super) fn forwards(self) -> bool {
        !matches!(self, Self::Starved | Self::Deaf | Self::Mute)
    }

    pub(super) fn needs_bulk(self) -> bool {
        matches!(self, Self::SlowDownlink | Self::SlowUplink)
    }

    /// Whether it can end without a restart. A simulated operation that hangs never returns.
    pub(super) fn is_curable(self) -> bool {
        !matches!(self, Self::WritesHang | Self::ReadsHang)
    }
}

/// A sickness of some nodes.
pub(super) struct Outbreak {
    pub(super) sickness: Sickness,
    pub(super) sick: Vec<usize>,
    random: Random,
    /// When the faults that vary change next.
    next_change: Duration,
    is_paused: bool,
    /// The present and the wanted delay of a jittery link.
    delay: (Duration, Duration),
}

impl Outbreak {
    pub(super) fn begin(world: &mut World, sickness: Sickness, sick: Vec<usize>) -> Self {
        let outbreak = Self {
            sickness,
            sick,
            random: Random::new(world.plan.seed ^ 0x1177e4),
            next_change: Duration::ZERO,
            is_paused: false,
            delay: Default::default(),
        };
        outbreak.set(world, true);
        outbreak
    }

    pub(super) fn cure(self, world: &mut World) {
        self.set(world, false);
    }

    /// The links of the sick nodes: each with a sick end first.
    fn links(&self, world: &World) -> Vec<(NodeId, NodeId)> {
        let sick = self.sick.iter().map(|&at| &world.names[at]);
        let others = |name: &NodeId| {
            let others = world.sim.names().filter(|other| *other != name);
            Vec::from_iter(others.map(|other| (name.clone(), other.clone())))
        };
        sick.flat_map(others).collect()
    }

    fn set(&self, world: &mut World, is_sick: bool) {
        let rate = is_sick.then_some(LINK_BYTES_PER_SECOND);
        for (name, other) in self.links(world) {
            let (usual, network) = (world.plan.latency, world.sim.simulation());
            match (self.sickness, is_sick) {
                (Sickness::SlowDownlink, _) => network.set_link_rate(&other, &name, rate),
                (Sickness::SlowUplink, _) => network.set_link_rate(&name, &other, rate),
                (Sickness::Deaf, true) => network.cut_one_way(&other, &name),
                (Sickness::Mute, true) => network.cut_one_way(&name, &other),
                (Sickness::Deaf | Sickness::Mute, false) => network.heal(&name, &other),
                (Sickness::Jitter, false) => network.set_link_latency(&name, &other, usual),
                (Sickness::Starved, false) => network.resume(&name),
                _ => {}
            }
        }
        for &at in &self.sick {
            let Some(disk) = world.sim.disk(&world.names[at]) else {
                continue;
            };
            match (self.sickness, &world.entities) {
                (Sickness::SlowDisk, _) if !is_sick => disk.slow_down(world.plan.nodes[at].fsync),
                (Sickness::SlowDisk, _) => disk.slow_down(SLOW_FSYNC),
                (Sickness::WritesHang, _) => disk.slow_down(FOR_EVER),
                (Sickness::ReadsHang, _) => disk.slow_down_reads(FOR_EVER),
                (Sickness::StoreUnreachable, Some(entities)) => {
                    entities.connections[at].set_reachable(!is_sick);
                }
                _ => {}
            }
        }
    }

    /// Steps the world for this long, and varies the faults that vary.
    pub(super) fn run_for(&mut self, world: &mut World, span: Duration) -> Result<(), Failure> {
        let end = world.sim.elapsed() + span;
        while world.sim.elapsed() < end {
            match self.sickness {
                Sickness::Starved => self.starve(world),
                Sickness::Jitter => self.vary_delay(world),
                _ => {}
            }
            world.step()?;
        }
        Ok(())
    }

    fn starve(&mut self, world: &mut World) {
        if world.sim.elapsed() < self.next_change {
            return;
        }
        self.is_paused = !self.is_paused;
        self.next_change = world.sim.elapsed() + if self.is_paused { PAUSED_FOR } else { RUNS_FOR };
        for &at in &self.sick {
            match self.is_paused {
                true => world.sim.simulation().pause(&world.names[at]),
                false => world.sim.simulation().resume(&world.names[at]),
            }
        }
    }

    fn vary_delay(&mut self, world: &mut World) {
        let ms = Duration::from_millis;
        if world.sim.elapsed() >= self.next_change {
            self.next_change = world.sim.elapsed() + JITTER_INTERVAL;
            self.delay.1 = ms(self.random.between(10, 50));
        }
        // It falls no faster than time passes, so that no packet overtakes another. QUIC would take that for a loss.
        let floor = match world.plan.transport {
            Transport::Quic => self.delay.0.saturating_sub(world.plan.tick),
            Transport::Tcp => Duration::ZERO,
        };
        self.delay.0 = self.delay.1.max(floor);
        for (name, other) in self.links(world) {
            let network = world.sim.simulation();
            network.set_link_latency(&name, &other, self.delay.0);
        }
    }
}
