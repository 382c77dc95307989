//! Draws plans: what a seed of the swarm means.

use std::time::Duration;

use funk::Timing;
use funk_sim::{Disk, Random};

use super::carts::Carts;
use super::catching_up::Meanwhile;
use super::operations::Operation;
use super::plan::{
    Cut, Fault, Load, Manners, Moment, NodePlan, Plan, SHORTEST, Strike, Target, Transport,
    Unsynced,
};

pub(super) const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// For how long a brief run has faults.
const BRIEF: Duration = Duration::from_secs(12);

impl Plan {
    /// The options of this seed of the swarm.
    pub fn swarm(seed: u64) -> Self {
        let mut random = Random::new(seed ^ 0x5a4d_0057_ac4b);
        let random = &mut random;
        let count = random.between(3, 7) as usize;
        let timing = timing(random);
        let skew = random.pick(&[0.0, 0.5, 1.0]) * timing.clock_error;
        let nodes: Vec<NodePlan> = (0..count)
            .map(|at| NodePlan {
                rate: 1.0 + skew * random.pick(&[-1.0, 1.0]),
                offset: random.span(ms(0), ms(100_000)),
                wall: Duration::ZERO,
                fsync: random.pick(&[ms(0), ms(0), ms(1), ms(10)]),
                votes: at < 3 || random.chance(0.8),
                starts_at: random.pick(&[ms(0), ms(0), ms(500)]),
            })
            .collect();
        let voting = nodes.iter().filter(|node| node.votes).count();
        let mut plan = Self {
            seed,
            tick: random.pick(&[ms(5), ms(5), ms(2)]),
            latency: random.pick(&[ms(1), ms(1), ms(3)]),
            loss_permille: random.pick(&[0, 0, 2, 20]),
            transport: Transport::Tcp,
            bootstrap_expect: random.pick(&[3, voting as u16]),
            voters: random.pick(&[3, 3, 5, 5, 7]),
            shards: random.pick(&[1, 16, 32, 64, 200]),
            snapshot_every: random.pick(&[5, 30, 200, 2_000]),
            manners: manners(&timing, random),
            load: Load {
                every: random.pick(&[ms(50), ms(100), ms(200)]),
                clients: random.below(3) as usize,
                keys: random.pick(&[4, 16, 64]),
                gets: random.pick(&[0.2, 0.5, 0.9]),
                deadline: random.pick(&[ms(500), ms(2_000), ms(5_000)]),
                carts: Carts::None,
            },
            forms_in_peace: random.chance(0.8),
            moves: Random::new(seed ^ 0x0add_4e55).chance(0.25),
            carts_over_http: Random::new(seed ^ 0x0047_7470).chance(0.3),
            planned_moves: None,
            entities: None,
            zones: 0,
            gateways: 0,
            recovers_with_majority: false,
            ends_sick: Random::new(seed ^ 0x51c4_51c4).chance(0.33),
            measures_load: Random::new(seed ^ 0x6c6f_6164).chance(0.1),
            strikes: Vec::new(),
            calm_at: random.span(ms(42_000), ms(48_000)),
            operations: Vec::new(),
            length: SHORTEST,
            nodes,
            timing,
        };
        far_apart(&mut plan);
        plan.strikes = strikes(&plan, random);
        plan.strikes.extend(set_back(&plan));
        plan.strikes.extend(departure(&plan));
        plan.strikes.extend(certificates_end(&plan));
        plan.strikes.extend(restarts_and_cut_links(&plan));
        plan.strikes.extend(slow_links(&plan));
        plan.strikes.sort_by_key(|strike| strike.at);
        // A stream of its own: what the others draw stays what it was.
        let random = &mut Random::new(seed ^ 0x0057_a7e0);
        plan.manners.slow_state = random.pick(&[0.0, 0.0, 0.02]);
        plan.manners.longest_state = random.pick(&[plan.timing.lease / 2, ms(1_500)]);
        plan.load.carts = random.pick(&[Carts::None, Carts::Own, Carts::Open]);
        add_gateways_and_majority(&mut plan);
        let mut operations = operations(seed);
        operations.extend(lag_or_isolation(&plan));
        plan.set_operations(operations);
        plan
    }

    /// The first seconds of this plan, always with registers as users write them: what calls may do wrong shows soon, in
    /// many short runs rather than in a few long ones.
    pub fn brief(mut self) -> Self {
        self.calm_at = BRIEF;
        self.length = ms(0);
        self.operations.clear();
        self.ends_sick = false;
        self.strikes.retain(|strike| strike.at < BRIEF);
        if self.load.carts == Carts::None {
            self.load.carts = Carts::Own;
        }
        self
    }
}

/// In one of four plans times adapt themselves, and the nodes may be in other regions, with slow disks. Drawn apart.
fn far_apart(plan: &mut Plan) {
    let random = &mut Random::new(plan.seed ^ 0xfa2_a9a27);
    if !random.chance(0.25) {
        return;
    }
    plan.timing.adaptive = true;
    plan.latency = random.pick(&[ms(1), ms(10), ms(30), ms(100), ms(200)]);
    let slowest = random.pick(&[ms(1), ms(20), ms(100)]);
    for node in &mut plan.nodes {
        node.fsync = random.pick(&[ms(0), slowest]);
    }
    // A call goes to another region and back, by way of a node in a third, and waits for the disks of some.
    let enough = Duration::from_secs(5).max(plan.latency * 50);
    if plan.distance() > 1 {
        plan.load.deadline = plan.load.deadline.max(enough);
    }
}

pub(super) fn timing(random: &mut Random) -> Timing {
    let mut timing = Timing::lan();
    timing.drain_timeout = random.pick(&[ms(400), ms(1_000)]);
    timing.acquire_timeout = ms(1_000);
    timing.replace_after = random.pick(&[ms(1_500), ms(10_000)]);
    timing.stale_after = random
        .pick(&[ms(6_000), ms(300_000)])
        .max(timing.replace_after * 2);
    timing
}

fn manners(timing: &Timing, random: &mut Random) -> Manners {
    Manners {
        slow_calls: random.pick(&[0.0, 0.02, 0.1]),
        longest_call: random.pick(&[timing.lease / 2, timing.drain_timeout * 2]),
        slow_hooks: random.pick(&[0.0, 0.0, 0.1]),
        longest_hook: timing.lease,
        failing_hooks: random.pick(&[0.0, 0.0, 0.0, 0.02]),
        ..Manners::default()
    }
}

/// A kind of fault that a run has or has not.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    Crash,
    CrashAll,
    LoseStore,
    Kill,
    PowerEnds,
    SyncFails,
    DiskFull,
    SlowDisk,
    Damage,
    Lies,
    Pause,
    Sleep,
    Cut,
    Loss,
    Slow,
    StepDown,
    Leave,
    Tags,
    Hold,
}

pub(super) const KINDS: [Kind; 19] = [
    Kind::Crash,
    Kind::CrashAll,
    Kind::LoseStore,
    Kind::Kill,
    Kind::PowerEnds,
    Kind::SyncFails,
    Kind::DiskFull,
    Kind::SlowDisk,
    Kind::Damage,
    Kind::Lies,
    Kind::Pause,
    Kind::Sleep,
    Kind::Cut,
    Kind::Loss,
    Kind::Slow,
    Kind::StepDown,
    Kind::Leave,
    Kind::Tags,
    Kind::Hold,
];

fn strikes(plan: &Plan, random: &mut Random) -> Vec<Strike> {
    // Each seed leaves some kinds out: two faults of a kind meet more often than in a mix of all.
    let mut kinds = KINDS.to_vec();
    while kinds.len() > 2 && random.chance(0.88) {
        kinds.remove(random.below(kinds.len() as u64) as usize);
    }
    let every = random.span(ms(300), ms(3_000)).as_nanos() as f64;
    let ambush = random.pick(&[0.0, 0.2, 0.5]);
    let quiet = quiet_windows(plan.calm_at, random);
    let mut at = ms(0);
    let mut strikes = Vec::new();
    loop {
        at += Duration::from_nanos(random.exponential(every).max(1));
        if at >= plan.calm_at {
            return strikes;
        }
        let (kind, moment) = (random.pick(&kinds), moment(ambush, random));
        let fault = fault(kind, plan, random);
        if quiet.iter().any(|window| window.contains(&at)) {
            continue;
        }
        strikes.push(Strike { at, moment, fault });
    }
}

/// In one of four plans a disk is set back. Its course is drawn apart, for all other faults to stay as they are.
pub(super) fn set_back(plan: &Plan) -> Option<Strike> {
    let mut random = Random::new(plan.seed ^ 0x5e7_bac4);
    let at = random.span(ms(1_000), plan.calm_at / 2);
    let fault = Fault::SetBack {
        target: target(plan.nodes.len(), &mut random),
        age: random.span(ms(500), ms(10_000)),
        down: random.span(ms(10), ms(2_000)),
    };
    let moment = Moment::Now;
    random.chance(0.25).then_some(Strike { at, moment, fault })
}

/// In some runs all are told to leave once. From a generator of its own: what a seed means otherwise stays.
pub(super) fn departure(plan: &Plan) -> Option<Strike> {
    let random = &mut Random::new(plan.seed ^ 0x0a11_901e);
    let strike = Strike {
        at: random.span(ms(5_000), plan.calm_at),
        moment: moment(0.3, random),
        fault: Fault::LeaveAll {
            tells: random.pick(&[ms(0), ms(50), ms(500), ms(3_000)]),
            back: random.span(ms(500), ms(4_000)),
        },
    };
    random.chance(0.3).then_some(strike)
}

/// In one of four runs certificates end, and are renewed. Drawn apart, too.
fn certificates_end(plan: &Plan) -> Vec<Strike> {
    let random = &mut Random::new(plan.seed ^ 0x0ce4_71f1);
    if !random.chance(0.25) {
        return Vec::new();
    }
    let strikes = (0..random.between(1, 4)).map(|_| Strike {
        at: random.span(ms(1_000), plan.calm_at),
        moment: Moment::Now,
        fault: Fault::CertificateEnds {
            target: target(plan.nodes.len(), random),
            span: random.span(ms(500), ms(8_000)),
        },
    });
    strikes.collect()
}

/// In one of three runs nodes restart gracefully and single links are cut, among the other faults. Drawn apart.
pub(super) fn restarts_and_cut_links(plan: &Plan) -> Vec<Strike> {
    let random = &mut Random::new(plan.seed ^ 0x4e57_a475);
    if !random.chance(0.33) {
        return Vec::new();
    }
    let nodes = plan.nodes.len();
    let strikes = (0..random.between(2, 8)).map(|_| Strike {
        at: random.span(ms(1_000), plan.calm_at),
        moment: moment(0.2, random),
        fault: match random.chance(0.5) {
            true => Fault::Restart {
                target: target(nodes, random),
                back: random.span(ms(500), ms(4_000)),
            },
            false => Fault::Cut {
                cut: Cut::Link(target(nodes, random), target(nodes, random)),
                span: random.span(ms(200), ms(6_000)),
            },
        },
    });
    strikes.collect()
}

/// In one of four runs some links are slow for a while, down to less than the load needs. Drawn apart.
pub(super) fn slow_links(plan: &Plan) -> Vec<Strike> {
    let random = &mut Random::new(plan.seed ^ 0x510e_114c);
    if !random.chance(0.25) {
        return Vec::new();
    }
    let strikes = (0..random.between(1, 4)).map(|_| Strike {
        at: random.span(ms(0), plan.calm_at),
        moment: Moment::Now,
        fault: Fault::SlowLink {
            target: target(plan.nodes.len(), random),
            bytes_per_second: random.pick(&[5_000, 20_000, 100_000]),
            span: random.span(ms(500), ms(8_000)),
        },
    });
    strikes.collect()
}

/// One of four runs has a gateway, and one of three recovers with a majority first. Drawn apart.
pub(super) fn add_gateways_and_majority(plan: &mut Plan) {
    let random = &mut Random::new(plan.seed ^ 0x6a7e_3a15);
    plan.gateways = usize::from(random.chance(0.25));
    plan.recovers_with_majority = random.chance(0.33);
}

/// A voter falls behind in one of eight runs. A member is cut off from the other members in half of the runs with a gateway. Drawn apart.
fn lag_or_isolation(plan: &Plan) -> Vec<Operation> {
    let random = &mut Random::new(plan.seed ^ 0x1a66_1e55);
    let node = random.below(12) as usize;
    let meanwhile = random.pick(&Meanwhile::ALL);
    let lag = random
        .chance(0.125)
        .then_some(Operation::CatchUp { node, meanwhile });
    let isolation = (plan.gateways > 0 && random.chance(0.5)).then_some(Operation::CutOff { node });
    lag.into_iter().chain(isolation).collect()
}

/// In one of three runs an operator changes the cluster after the faults. Drawn apart.
pub(super) fn operations(seed: u64) -> Vec<Operation> {
    let random = &mut Random::new(seed ^ 0x09e4_a704);
    if !random.chance(0.33) {
        return Vec::new();
    }
    let operations = (0..random.between(1, 3)).map(|_| {
        let (node, other) = (random.below(12) as usize, random.below(12) as usize);
        let after = random.span(ms(0), ms(2_000));
        random.pick(&[
            Operation::Restart { node, lost: other },
            Operation::Replace { node, after },
            Operation::Replace { node, after },
            Operation::ScaleOut,
            Operation::ScaleIn { node },
            Operation::ScaleIn { node },
            Operation::Recover,
            Operation::CutLink { node, other },
        ])
    });
    operations.collect()
}

/// Times in which nothing new happens, so that what was begun comes to an end.
fn quiet_windows(until: Duration, random: &mut Random) -> Vec<std::ops::Range<Duration>> {
    let windows = (0..random.below(3)).map(|_| {
        let from = random.span(ms(0), until);
        from..from + random.span(ms(2_000), ms(8_000))
    });
    windows.collect()
}

pub(super) fn moment(ambush: f64, random: &mut Random) -> Moment {
    if !random.chance(ambush) {
        return Moment::Now;
    }
    random.pick(&[
        Moment::Proposed,
        Moment::Draining,
        Moment::Acked,
        Moment::Deciding,
        Moment::InForce,
    ])
}

pub(super) fn target(nodes: usize, random: &mut Random) -> Target {
    match random.below(3) {
        0 => Target::Leader,
        1 => Target::Follower(random.below(nodes as u64) as usize),
        _ => Target::Node(random.below(nodes as u64) as usize),
    }
}

pub(super) fn fault(kind: Kind, plan: &Plan, random: &mut Random) -> Fault {
    let nodes = plan.nodes.len();
    let lease = plan.timing.lease;
    let target = target(nodes, random);
    match kind {
        Kind::Crash => Fault::Crash {
            target,
            down: random.span(ms(10), ms(3_000)),
            disk: Disk::Kept,
            unsynced: unsynced(random),
        },
        Kind::LoseStore => Fault::Crash {
            target,
            down: random.span(ms(10), ms(3_000)),
            disk: Disk::Lost,
            unsynced: Unsynced::Lost,
        },
        Kind::CrashAll => Fault::CrashAll {
            down: random.span(ms(10), ms(1_000)),
            unsynced: unsynced(random),
        },
        Kind::Kill => Fault::Kill {
            target,
            down: random.span(ms(10), ms(1_000)),
        },
        Kind::PowerEnds => Fault::PowerEnds {
            target,
            operation: random.below(40),
            down: random.span(ms(10), ms(1_000)),
        },
        Kind::SyncFails => Fault::SyncFails {
            target,
            operation: random.below(40),
            down: random.span(ms(10), ms(1_000)),
        },
        Kind::DiskFull => Fault::DiskFull {
            target,
            room: random.below(8_192) as u32,
            down: random.span(ms(100), ms(2_000)),
        },
        Kind::SlowDisk => Fault::SlowDisk {
            target,
            delay: if random.chance(0.3) {
                random.span(ms(500), ms(3_000))
            } else {
                random.span(ms(20), ms(300))
            },
            span: random.span(ms(100), ms(4_000)),
        },
        Kind::Damage => Fault::Damage {
            target,
            place: random.below(1_000) as u32,
            down: random.span(ms(10), ms(1_000)),
        },
        Kind::Lies => Fault::Lies {
            target,
            span: random.span(ms(100), ms(4_000)),
            down: random.span(ms(10), ms(1_000)),
        },
        Kind::Pause => Fault::Pause {
            target,
            span: random.span(ms(5), lease * 6),
        },
        Kind::Sleep => Fault::Sleep {
            target,
            span: random.span(ms(5), lease * 6),
        },
        Kind::Cut => Fault::Cut {
            cut: cut(nodes, target, random),
            span: if random.chance(0.2) {
                random.span(ms(1_000), ms(6_000))
            } else {
                random.span(ms(20), ms(1_500))
            },
        },
        Kind::Loss => Fault::Loss {
            percent: random.between(5, 60) as u32,
            span: random.span(ms(50), ms(2_000)),
        },
        Kind::Slow => Fault::Slow {
            latency: random.span(ms(20), ms(150)),
            span: random.span(ms(50), ms(2_000)),
        },
        Kind::StepDown => Fault::StepDown,
        Kind::Leave => Fault::Leave {
            target,
            back: random.span(ms(500), ms(4_000)),
        },
        Kind::Tags => Fault::Tags {
            target,
            times: random.between(1, 5) as u32,
        },
        Kind::Hold => Fault::Hold {
            target,
            span: random.span(lease / 2, plan.timing.drain_timeout * 3),
        },
    }
}

fn unsynced(random: &mut Random) -> Unsynced {
    random.pick(&[
        Unsynced::Torn,
        Unsynced::Torn,
        Unsynced::Lost,
        Unsynced::Kept,
    ])
}

fn cut(nodes: usize, target: Target, random: &mut Random) -> Cut {
    let side = random.below(1 << nodes) as u32;
    match random.below(7) {
        0 => Cut::Split(side),
        1 => Cut::Bridge(side, random.below(nodes as u64) as usize),
        2 => Cut::Isolate(target),
        3 => Cut::Deaf(target),
        4 => Cut::Mute(target),
        5 => Cut::LeaderAndOne(random.below(nodes as u64) as usize),
        _ => Cut::OneWay(random.next() & random.next()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_seed_gives_a_plan_that_can_be_run_and_the_same_one_again() {
        for seed in 0..500 {
            let plan = Plan::swarm(seed);
            assert_eq!(plan, Plan::swarm(seed));
            assert_eq!(plan.timing.check(), Ok(()), "seed {seed}");
            assert!(plan.length >= SHORTEST && plan.calm_at < plan.length);
            assert!(plan.strikes.is_sorted_by_key(|strike| strike.at));
            let voting = plan.nodes.iter().filter(|node| node.votes).count();
            assert!(voting >= usize::from(plan.bootstrap_expect) && voting >= 3);
        }
    }

    #[test]
    fn every_kind_of_fault_and_every_moment_is_drawn() {
        let strikes = || (0..200).flat_map(|seed| Plan::swarm(seed).strikes);
        for kind in KINDS {
            let mut random = Random::new(1);
            let like = fault(kind, &Plan::quiet(1, 5), &mut random);
            let same = |strike: &Strike| {
                std::mem::discriminant(&strike.fault) == std::mem::discriminant(&like)
            };
            assert!(strikes().any(|strike| same(&strike)), "{kind:?}");
        }
        assert!(strikes().any(|strike| strike.moment == Moment::Deciding));
        assert!(strikes().any(|strike| matches!(strike.fault, Fault::SetBack { .. })));
        assert!(strikes().any(|strike| matches!(strike.fault, Fault::LeaveAll { .. })));
        assert!(strikes().any(|strike| matches!(strike.fault, Fault::Restart { .. })));
        let ends = |strike: Strike| matches!(strike.fault, Fault::CertificateEnds { .. });
        assert!(strikes().any(ends));
        assert!((0..200).any(|seed| Plan::swarm(seed).moves));
        let over_http = |plan: Plan| plan.carts_over_http && plan.load.carts != Carts::None;
        assert!((0..200).any(|seed| over_http(Plan::swarm(seed))));
    }
}
