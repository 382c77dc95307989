//! Draws the plans of `sim run --entities`: few nodes and a short phase of dense faults, so that many seeds are cheap.

use std::time::Duration;

use funk_sim::Random;
use funk_state::store::StoreFaults;
use serde::{Deserialize, Serialize};

use super::Drill;
use super::space::CrowdedDisk;
use crate::stack::carts::Carts;
use crate::stack::plan::{Fault, Load, Moment, NodePlan, Plan, Strike, Target};
use crate::stack::plan_swarm::{self, KINDS, ms};
use crate::stack::travellers::PlannedMoves;

const FAULTS_LAST: Duration = Duration::from_secs(7);
/// Any number of clocks may be this far apart. Beyond the 30 s of rule E6 only a minority may be, as in the drill `clock-ahead`.
const MAX_WALL_SPREAD: Duration = Duration::from_secs(20);
const DEFAULT_TIMER_CONCURRENCY: usize = 2_048;
/// So many seeds without a shop alternate with so many that have one.
const SHOP_PERIOD: u64 = 32;
/// The drills that seeds draw, each with its probability.
const DRILLS: [(Drill, f64); 10] = [
    (Drill::HangingTimers, 0.04),
    (Drill::TimerLimit, 0.06),
    (Drill::ZoneLost, 0.1),
    (Drill::StoreRolledBack, 0.05),
    (Drill::StoreReplaced, 0.03),
    (Drill::RestoreInterrupted, 0.08),
    (Drill::ZoneOfFourLost, 0.05),
    (Drill::DiskHangs, 0.05),
    (Drill::StoreUnreachable, 0.05),
    (Drill::ClockAhead, 0.05),
];

/// Where entities are stored.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub enum Store {
    /// In the cluster's log.
    Log,
    /// The same, with a limit at which large replies exceed their budget.
    SmallLog,
    /// In a `SimulatedStore`.
    External {
        /// The longest time that a request or a response takes.
        latency: Duration,
        /// The probability of each: a rejection, a lost acknowledgement, a late write.
        errors: f64,
    },
}

impl Store {
    /// How an external store misbehaves until the faults end.
    pub(in crate::stack) fn faults(self) -> Option<StoreFaults> {
        let Self::External { latency, errors } = self else {
            return None;
        };
        let mut faults = StoreFaults::default();
        (
            faults.latency,
            faults.rejected,
            faults.unacknowledged,
            faults.late,
        ) = (latency, errors, errors, errors);
        Some(faults)
    }
}

/// The entities of a run, and their load.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct EntityPlan {
    /// The store.
    pub store: Store,
    /// The number of entities.
    pub keys: u64,
    /// The mean time between the requests of each node and client.
    pub every: Duration,
    /// The deadline of a request.
    pub deadline: Duration,
    /// The share of a node's requests that use HTTP.
    pub http: f64,
    /// The share of changes that set a timer.
    pub timers: f64,
    /// The share of the other changes that ask an entity.
    pub nested: f64,
    /// The share of changes with a large reply.
    pub large_replies: f64,
    /// The longest delay of a timer.
    pub longest_timer: Duration,
    /// The longest time that a handler sleeps.
    pub longest_handler: Duration,
    /// See [`funk_state::EntitiesBuilder::memory_budget`].
    pub memory_budget: usize,
    /// See [`funk_state::EntitiesBuilder::idle_timeout`].
    pub idle_timeout: Duration,
    /// See [`funk_state::EntitiesBuilder::timer_concurrency`].
    pub timer_concurrency: usize,
    /// Whether further entities use collections, messages, subscriptions and jobs.
    #[serde(default)]
    pub has_rooms: bool,
    /// Whether further requests use the transactions of `funk proxy`.
    #[serde(default)]
    pub has_proxy: bool,
    /// Whether further entities use indexes, steps and repeating timers.
    #[serde(default)]
    pub has_shop: bool,
    /// Whether nodes may start with a program that lacks the shop's indexes, until the faults end.
    #[serde(default)]
    pub has_older_programs: bool,
    /// Whether the only faults are short pauses, one at a time. The store is then never down, so invariant I14 applies.
    #[serde(default)]
    pub has_only_pauses: bool,
    /// Whether each node first keeps its entities in snapshots. They move to their file when it restarts (rule D7).
    #[serde(default)]
    pub migrates: bool,
    /// Whether it restarts with a file of format 1 instead.
    #[serde(default)]
    pub migrates_format: bool,
    /// A disk that is nearly full.
    #[serde(default)]
    pub crowded_disk: Option<CrowdedDisk>,
    /// The retention of the feed, if it is on.
    #[serde(default)]
    pub feed_bytes: Option<usize>,
    /// What ends the run.
    pub drill: Option<Drill>,
}

impl EntityPlan {
    fn draw(seed: u64, drill: Option<Drill>, random: &mut Random) -> Self {
        let external = Store::External {
            latency: random.pick(&[ms(2), ms(8), ms(30)]),
            errors: random.pick(&[0.0, 0.01, 0.04]),
        };
        let store = match drill {
            Some(Drill::StoreUnreachable | Drill::StoreRolledBack | Drill::StoreReplaced) => {
                external
            }
            Some(Drill::HangingTimers | Drill::Burst | Drill::SickNodes) => {
                random.pick(&[Store::Log, external])
            }
            Some(Drill::VoterBehind | Drill::ClusterRestored | Drill::RestoreMissed) => Store::Log,
            _ => random.pick(&[Store::Log, Store::SmallLog, external, external]),
        };
        let has_shop = store != Store::SmallLog && seed / SHOP_PERIOD % 2 == 1;
        let has_only_pauses = seed % 5 == 3;
        let has_crowded_disk = store.faults().is_none() && !has_only_pauses && seed % 3 == 1;
        Self {
            store,
            keys: random.pick(&[2, 4, 12]),
            // The shop takes the place of half of these requests, and mostly of the rooms.
            every: random.pick(&[ms(40), ms(80)]) * if has_shop { 2 } else { 1 },
            deadline: random.pick(&[ms(2_000), ms(5_000), ms(25_000)]),
            http: random.pick(&[0.0, 0.5, 0.5, 0.9]),
            timers: random.pick(&[0.01, 0.2, 0.4]),
            nested: random.pick(&[0.0, 0.05, 0.2]),
            large_replies: if store == Store::SmallLog {
                0.6
            } else {
                random.pick(&[0.0, 0.05])
            },
            longest_timer: random.pick(&[ms(200), ms(2_000), ms(4_000)]),
            longest_handler: random.pick(&[ms(5), ms(20), ms(100)]),
            memory_budget: random.pick(&[1, 1 << 20, 1 << 20]),
            idle_timeout: random.pick(&[ms(100), ms(300_000), ms(300_000)]),
            timer_concurrency: match drill {
                Some(Drill::HangingTimers | Drill::Burst) => DEFAULT_TIMER_CONCURRENCY,
                Some(Drill::TimerLimit) => random.pick(&[2, 8]),
                _ => random.pick(&[2, DEFAULT_TIMER_CONCURRENCY]),
            },
            // Their scans for due records would hide a missing scan for timers, so some runs have none.
            has_rooms: store != Store::SmallLog
                && !seed.is_multiple_of(8)
                && (!has_shop || seed % 3 == 1),
            has_proxy: store != Store::SmallLog && seed % 5 >= 2,
            has_shop,
            has_older_programs: has_shop && !has_only_pauses && seed % 7 < 3,
            has_only_pauses,
            migrates: store.faults().is_none()
                && !has_shop
                && !has_only_pauses
                && drill.is_none()
                && seed % 3 != 1,
            migrates_format: seed % 3 == 2,
            crowded_disk: has_crowded_disk.then(|| CrowdedDisk::of(seed)),
            // A crowded disk has no room for a feed. The small retention is trimmed, and a reader may fall behind it.
            feed_bytes: match seed % 11 {
                6 | 7 if !has_crowded_disk => Some(512 << 10),
                8.. if !has_crowded_disk => Some(64 << 20),
                _ => None,
            },
            drill,
        }
    }
}

impl Plan {
    /// The plan of this seed with entities. It ends with `drill`, or else with the one that the seed draws, if any.
    pub fn with_entities(seed: u64, drill: Option<Drill>) -> Self {
        let random = &mut Random::new(seed ^ 0xe271_71e5);
        let drawn = DRILLS
            .into_iter()
            .find(|(_, probability)| random.chance(*probability));
        let drill = drill.or(drawn.map(|(drill, _)| drill));
        // Not drawn, so that other seeds keep their plans.
        let drill = drill.or(match seed % SHOP_PERIOD {
            12..=18 => Some(Drill::SickNodes),
            19 | 20 => Some(Drill::VoterBehind),
            21 => Some(Drill::ClusterRestored),
            22 => Some(Drill::RestoreMissed),
            25..=28 => Some(Drill::Burst),
            29.. => Some(Drill::ReceiptsExpire),
            _ => None,
        });
        let count = match drill {
            Some(Drill::ZoneOfFourLost) => 4,
            Some(Drill::ZoneLost) => random.pick(&[3, 3, 5]),
            _ => random.pick(&[3, 3, 3, 3, 4, 5]),
        };
        let timing = plan_swarm::timing(random);
        let spread = if random.chance(0.1) {
            MAX_WALL_SPREAD
        } else {
            random.pick(&[ms(0), ms(300), ms(2_000)])
        };
        let nodes = (0..count).map(|_| NodePlan {
            rate: 1.0 + timing.clock_error * random.pick(&[-1.0, 0.0, 1.0]),
            offset: random.span(ms(0), ms(100_000)),
            wall: random.span(ms(0), spread),
            fsync: random.pick(&[ms(0), ms(1), ms(10)]),
            ..NodePlan::exact()
        });
        let mut plan = Self {
            nodes: nodes.collect(),
            zones: 3,
            voters: if drill.is_some() {
                5
            } else {
                random.pick(&[3, 5])
            },
            shards: if drill.is_some() {
                8
            } else {
                random.pick(&[1, 4, 8])
            },
            snapshot_every: random.pick(&[30, 200, 2_000]),
            loss_permille: random.pick(&[0, 0, 20]),
            // A few plain calls, so that the log holds the program's own state beside the entities.
            load: Load {
                every: ms(1_000),
                clients: random.below(2) as usize,
                keys: 4,
                gets: 0.5,
                deadline: ms(500),
                carts: Carts::None,
            },
            entities: Some(EntityPlan::draw(seed, drill, random)),
            calm_at: FAULTS_LAST,
            timing,
            ..Self::quiet(seed, count)
        };
        plan_swarm::add_gateways_and_majority(&mut plan);
        if drill == Some(Drill::ClusterRestored) {
            plan.gateways = 1;
        }
        let pauses = short_pauses(&plan);
        if plan.entities.is_some_and(|plan| plan.has_only_pauses) {
            // The simulated TCP never retransmits, so a loss is a fault of its own.
            (plan.strikes, plan.loss_permille) = (pauses, 0);
            plan.recovers_with_majority = false;
            return plan;
        }
        plan.strikes = strikes(&plan, spread, random);
        plan.strikes
            .extend(plan_swarm::restarts_and_cut_links(&plan));
        if random.chance(0.3) {
            plan.strikes.extend(plan_swarm::set_back(&plan));
            plan.strikes.extend(plan_swarm::departure(&plan));
        }
        let migrates = plan.entities.is_some_and(|plan| plan.migrates);
        if random.chance(0.2) || migrates {
            add_rollout(&mut plan, random);
        }
        plan.strikes.extend(plan_swarm::slow_links(&plan));
        if seed % 5 == 4 {
            plan.strikes.extend(pauses);
        }
        plan.strikes.sort_by_key(|strike| strike.at);
        if drill.is_none() && !migrates && random.chance(0.6) {
            plan.set_operations(plan_swarm::operations(seed).into_iter().take(1).collect());
        }
        plan
    }

    /// By how much the offsets of two wall clocks can differ.
    pub(super) fn wall_spread(&self) -> Duration {
        let steps = self.strikes.iter().filter_map(|strike| match strike.fault {
            Fault::WallClockSteps { offset, .. } => Some(offset),
            _ => None,
        });
        steps
            .chain(self.nodes.iter().map(|node| node.wall))
            .max()
            .unwrap_or_default()
    }
}

fn strikes(plan: &Plan, spread: Duration, random: &mut Random) -> Vec<Strike> {
    let kinds: Vec<_> = (0..random.between(2, 8))
        .map(|_| random.pick(&KINDS))
        .collect();
    let is_external = plan
        .entities
        .is_some_and(|plan| plan.store.faults().is_some());
    let ambush = random.pick(&[0.0, 0.3]);
    let strikes = (0..random.between(4, 14)).map(|_| {
        let (target, span) = (
            plan_swarm::target(plan.nodes.len(), random),
            random.span(ms(50), ms(2_500)),
        );
        let fault = match random.below(20) {
            0..3 if !spread.is_zero() => Fault::WallClockSteps {
                target,
                offset: random.span(ms(0), spread),
            },
            3 => Fault::SyncHangs { target, span },
            4 => Fault::ZoneLost {
                zone: random.below(plan.zones as u64) as usize,
                down: span,
            },
            5 if is_external => Fault::StoreDown { span },
            6..8 if is_external => Fault::StoreUnreachable { target, span },
            _ => plan_swarm::fault(random.pick(&kinds), plan, random),
        };
        Strike {
            at: random.span(ms(0), plan.calm_at),
            moment: plan_swarm::moment(ambush, random),
            fault,
        }
    });
    strikes.collect()
}

/// Pauses of the leader, of a follower and of all nodes, around the length of a lease. The cluster has time to recover after each.
fn short_pauses(plan: &Plan) -> Vec<Strike> {
    let random = &mut Random::new(plan.seed ^ 0x9a05e5);
    let (mut at, mut strikes) = (Duration::ZERO, Vec::new());
    loop {
        let longest = plan.timing.lease * random.pick(&[1, 1, 3]);
        let span = random.span(ms(50), longest);
        at += random.span(ms(800), ms(1_200));
        if at + span >= plan.calm_at {
            return strikes;
        }
        let targets = match random.below(4) {
            0 => vec![Target::Leader],
            1 => vec![Target::Follower(random.below(2) as usize)],
            _ => (0..plan.nodes.len()).map(Target::Node).collect(),
        };
        strikes.extend(targets.into_iter().map(|target| Strike {
            at,
            moment: Moment::Now,
            fault: Fault::Pause { target, span },
        }));
        at += span;
    }
}

/// Each node in turn restarts with a new version. Other faults can prevent a step, and the versions then stay mixed.
fn add_rollout(plan: &mut Plan, random: &mut Random) {
    plan.planned_moves = Some(PlannedMoves {
        prepare_timeout: ms(300),
        rollout_timeout: ms(2_000),
        bad_preparations: random.pick(&[0.0, 0.2]),
        bad_exports: 0.0,
    });
    plan.strikes.truncate(4);
    // A migration needs time for faults after its last step.
    let migrates = plan.entities.is_some_and(|plan| plan.migrates);
    let step = plan.calm_at / (plan.nodes.len() as u32 + u32::from(migrates));
    plan.strikes
        .extend((0..plan.nodes.len()).map(|node| Strike {
            at: step * node as u32 + step / 4,
            moment: Moment::Now,
            fault: Fault::Upgrade {
                target: Target::Node(node),
                back: step / 2,
            },
        }));
}
