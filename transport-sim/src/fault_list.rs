//! Faults as data: a list that can be drawn from a seed, printed, edited and parsed.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use funk::NodeId;

use crate::cluster::node_name;
use crate::random::Random;
use crate::runner::shrink;

/// Mean time between two faults.
const EVERY: Duration = Duration::from_millis(800);
/// Shortest time that a fault lasts.
const SHORTEST: Duration = Duration::from_millis(5);
/// Longest time that a node is paused or cut off: several leases.
const LONGEST: Duration = Duration::from_millis(1_500);
/// Longest time that a node is down.
const LONGEST_DOWN: Duration = Duration::from_secs(3);
/// The first fault of a list comes this early, so that even a test with one request meets it.
const FIRST_BY: Duration = Duration::from_millis(40);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    PowerCut,
    Kill,
    Pause,
    Isolate,
    Split,
    StepDown,
    Leave,
    Move,
    SlowDisk,
    FullDisk,
    Clock,
    Cut,
    Join,
}

/// The order is part of what a seed means.
const KINDS: [(Kind, &str); 13] = [
    (Kind::PowerCut, "power-cut"),
    (Kind::Kill, "kill"),
    (Kind::Pause, "pause"),
    (Kind::Isolate, "isolate"),
    (Kind::Split, "split"),
    (Kind::StepDown, "step-down"),
    (Kind::Leave, "leave"),
    (Kind::Move, "move"),
    (Kind::SlowDisk, "slow-disk"),
    (Kind::FullDisk, "full-disk"),
    (Kind::Clock, "clock"),
    (Kind::Cut, "cut"),
    (Kind::Join, "join"),
];
/// [`Fault::draw`] chooses among the first so many.
const DRAWN_KINDS: usize = 7;
/// Entities stop trusting a clock that is 10 s off.
const MAX_CLOCK_ERROR_MS: u64 = 9_900;

impl Kind {
    pub(crate) fn name(self) -> &'static str {
        let named = KINDS.iter().find(|(kind, _)| *kind == self);
        named.expect("every kind has a name").1
    }

    /// The word before its duration.
    fn preposition(self) -> &'static str {
        if self == Self::Clock { "by" } else { "for" }
    }
}

/// What a seed is mostly about. They take turns, so that any three seeds in a row have all.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Theme {
    AimedCrashes,
    /// Keys leave their nodes and return. A crash would erase the stale memory that this reveals.
    Moves,
    /// Many random faults, which overlap.
    Disorder,
}

impl Theme {
    pub(crate) fn of(seed: u64) -> Self {
        [Self::AimedCrashes, Self::Moves, Self::Disorder][(seed % 3) as usize]
    }
}

/// What an aimed fault waits for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Target {
    pub(crate) moment: String,
    /// Counted from 1, over all nodes and keys.
    pub(crate) visit: u32,
}

/// One fault, written as `kill n2 at 1200ms for 800ms`.
///
/// | fault | effect |
/// | --- | --- |
/// | `power-cut n1` | the node stops, and may lose what its disk had not synchronised |
/// | `kill n1` | its process stops |
/// | `leave n1` | it shuts down gracefully |
/// | `pause n1` | its process is suspended |
/// | `isolate n1`, `split n1,n2` | these nodes cannot reach the others |
/// | `cut n1,n2` | what the first node sends to the second is lost, but not the reverse |
/// | `join n4` | a new node starts, and stays; it has no `for` |
/// | `step-down` | the leader steps down; it has no node and no `for` |
/// | `move n1` | its shards move to the other nodes, and back afterwards |
/// | `slow-disk n1` | each fsync takes 100 ms |
/// | `full-disk n1` | its disk is nearly full, so entities cannot grow |
/// | `clock n1 at 0ms by 7000ms` | its wall clock steps ahead; the others catch up when the faults end |
///
/// An aimed fault names a moment and its visit in place of a node and a time: `kill at after-action step order/pay/charge #2 for 80ms`.
/// It can be a `kill`, `power-cut`, `pause` or `move`, and hits the node that reaches the moment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fault {
    pub(crate) kind: Kind,
    pub(crate) nodes: Vec<NodeId>,
    pub(crate) at: Duration,
    pub(crate) duration: Duration,
    pub(crate) target: Option<Target>,
}

impl Fault {
    /// `names` must not be empty.
    pub(crate) fn draw(random: &mut Random, names: &[NodeId], at: Duration) -> Self {
        let name = names[random.below(names.len() as u64) as usize].clone();
        let short = random.span(SHORTEST, LONGEST);
        let long = random.span(SHORTEST, LONGEST_DOWN);
        let (kind, _) = random.pick(&KINDS[..DRAWN_KINDS]);
        let (nodes, duration) = match kind {
            Kind::PowerCut | Kind::Kill | Kind::Leave => (vec![name], long),
            Kind::StepDown => (Vec::new(), Duration::ZERO),
            Kind::Split => {
                let side = random.next();
                let there = names
                    .iter()
                    .zip(0..64)
                    .filter(|(_, bit)| side >> bit & 1 == 1);
                (there.map(|(name, _)| name.clone()).collect(), short)
            }
            _ => (vec![name], short),
        };
        Self {
            kind,
            nodes,
            at,
            duration,
            target: None,
        }
    }
}

/// The times at which faults begin, each with the generator that chooses the fault.
pub(crate) fn arrivals(seed: u64, begin: Duration, span: Duration) -> Vec<(Duration, Random)> {
    let (mut random, mut at) = (Random::new(seed ^ 0xfa17), begin);
    let mut arrivals = Vec::new();
    loop {
        at += Duration::from_nanos(random.exponential(EVERY.as_nanos() as f64));
        if at >= begin + span {
            return arrivals;
        }
        arrivals.push((at, random.fork(at.as_nanos() as u64)));
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, preposition) = (self.kind.name(), self.kind.preposition());
        let (at, duration) = (self.at.as_millis(), self.duration.as_millis());
        let nodes: Vec<&str> = self.nodes.iter().map(NodeId::as_str).collect();
        match &self.target {
            Some(Target { moment, visit }) => {
                write!(f, "{kind} at {moment} #{visit} for {duration}ms")
            }
            None if self.kind == Kind::StepDown => write!(f, "{kind} at {at}ms"),
            None if self.kind == Kind::Join => write!(f, "{kind} {} at {at}ms", nodes.join(",")),
            None => write!(
                f,
                "{kind} {} at {at}ms {preposition} {duration}ms",
                nodes.join(",")
            ),
        }
    }
}

impl FromStr for Fault {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || {
            let millis = |word: &str| word.strip_suffix("ms")?.parse::<u32>().ok();
            let time = |word| millis(word).map(|ms| Duration::from_millis(ms.into()));
            let names = |list: &str| -> Option<Vec<NodeId>> {
                list.split(',').map(|node| NodeId::new(node).ok()).collect()
            };
            let words: Vec<&str> = text.split_whitespace().collect();
            let (name, rest) = words.split_first()?;
            let (kind, _) = *KINDS.iter().find(|(_, known)| known == name)?;
            let can_aim = matches!(kind, Kind::Kill | Kind::PowerCut | Kind::Pause | Kind::Move);
            let mut target = None;
            let (nodes, at, duration) = match (kind == Kind::StepDown, rest) {
                (true, &["at", at]) => (Vec::new(), at, "0ms"),
                (false, &[nodes, "at", at]) if kind == Kind::Join => (names(nodes)?, at, "0ms"),
                (false, &[nodes, "at", at, word, duration])
                    if word == kind.preposition() && kind != Kind::Join =>
                {
                    let nodes = names(nodes).filter(|nodes| kind != Kind::Cut || nodes.len() == 2);
                    (nodes?, at, duration)
                }
                (false, &["at", ref moment @ .., visit, "for", duration])
                    if can_aim && !moment.is_empty() =>
                {
                    let visit = visit
                        .strip_prefix('#')?
                        .parse()
                        .ok()
                        .filter(|visit| *visit > 0)?;
                    target = Some(Target {
                        moment: moment.join(" "),
                        visit,
                    });
                    (Vec::new(), "0ms", duration)
                }
                _ => return None,
            };
            Some(Self {
                kind,
                nodes,
                at: time(at)?,
                duration: time(duration)?,
                target,
            })
        };
        parse()
            .ok_or_else(|| format!("{text:?} is not a fault such as `kill n2 at 1200ms for 800ms` or `kill at moment paid #1 for 80ms`, with all times in `ms`"))
    }
}

/// A list of faults, written with semicolons between them. [`SimCluster::inject`](crate::SimCluster::inject) runs it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Faults {
    /// Their times count from the injection.
    pub list: Vec<Fault>,
}

impl Faults {
    /// Draws faults of these nodes that begin within `span`: one almost at once, and then about one every 0.8 s.
    pub fn random(seed: u64, nodes: &[NodeId], span: Duration) -> Self {
        if nodes.is_empty() || span.is_zero() {
            return Self::default();
        }
        let mut random = Random::new(seed);
        let first = random.span(Duration::ZERO, FIRST_BY.min(span));
        let arrivals = [(first, random)]
            .into_iter()
            .chain(arrivals(seed, first, span - first));
        // Whole milliseconds, so that the printed list is exact.
        let round = |time: Duration| Duration::from_millis(time.as_millis() as u64);
        let faults = arrivals.map(|(at, mut random)| {
            let fault = Fault::draw(&mut random, nodes, round(at));
            Fault {
                duration: round(fault.duration),
                ..fault
            }
        });
        let has_effect = |fault: &Fault| {
            fault.kind != Kind::Split || (1..nodes.len()).contains(&fault.nodes.len())
        };
        Self {
            list: faults.filter(has_effect).collect(),
        }
    }

    /// Adds what the hooks and tasks of a service on the core need: planned moves, a leader that steps down, a node that joins,
    /// and a cut in one direction.
    pub(crate) fn add_hand_overs(&mut self, seed: u64, nodes: &[NodeId], span: Duration) {
        let (mut random, millis) = (Random::new(seed ^ 0x1ead), span.as_millis() as u64);
        if millis == 0 {
            return;
        }
        let mut add = |kind, nodes, at, duration| {
            let [at, duration] = [at, duration].map(Duration::from_millis);
            self.list.push(Fault {
                kind,
                nodes,
                at,
                duration,
                target: None,
            });
        };
        if random.chance(0.8) {
            // Late, because a later crash would end the tasks that the leader has failed to stop.
            add(
                Kind::StepDown,
                Vec::new(),
                random.between(millis / 2, millis),
                0,
            );
        }
        if Theme::of(seed) == Theme::AimedCrashes {
            let slot = millis / (nodes.len() as u64 + 1);
            for (turn, node) in (1..).zip(nodes) {
                add(
                    Kind::Move,
                    vec![node.clone()],
                    turn * slot + random.between(0, slot / 2),
                    random.between(400, 800),
                );
            }
        }
        // A test with fewer nodes has asked for a cluster that cannot lose one.
        if nodes.len() < 3 {
            return;
        }
        if random.chance(0.25) {
            let joining = vec![node_name(nodes.len() + 1)];
            add(Kind::Join, joining, random.below(millis), 0);
        }
        if random.chance(0.25) {
            let mut others = nodes.to_vec();
            let mut take = || others.remove(random.below(others.len() as u64) as usize);
            let link = vec![take(), take()];
            add(
                Kind::Cut,
                link,
                random.below(millis),
                random.between(300, 1_500),
            );
        }
    }

    /// The nodes that these faults add to the cluster.
    #[doc(hidden)]
    pub fn joining(&self) -> impl Iterator<Item = &NodeId> {
        let joins = self.list.iter().filter(|fault| fault.kind == Kind::Join);
        joins.flat_map(|fault| &fault.nodes)
    }

    /// Gives some seeds wrong clocks, moves of shards, and a slow or a full disk.
    pub(crate) fn add_machine_faults(&mut self, seed: u64, nodes: &[NodeId], span: Duration) {
        if span.is_zero() {
            return;
        }
        let (mut random, half) = (Random::new(seed ^ 0xd15c), span.as_millis() as u64 / 2);
        let mut add = |kind, node: &NodeId, at, duration| {
            let [at, duration] = [at, duration].map(Duration::from_millis);
            self.list.push(Fault {
                kind,
                nodes: vec![node.clone()],
                at,
                duration,
                target: None,
            });
        };
        if random.chance(0.85) {
            for node in nodes {
                add(Kind::Clock, node, 0, random.between(1, MAX_CLOCK_ERROR_MS));
            }
        }
        let moves = if Theme::of(seed) == Theme::Moves {
            span.as_secs()
        } else {
            0
        };
        for (second, node) in (0..moves).zip(nodes.iter().cycle()) {
            add(
                Kind::Move,
                node,
                second * 1_000 + random.below(400),
                random.between(400, 800),
            );
        }
        for (kind, share, millis) in [(Kind::SlowDisk, 0.15, 1_000), (Kind::FullDisk, 0.1, 2_000)] {
            if random.chance(share) {
                let node = &nodes[random.below(nodes.len() as u64) as usize];
                add(
                    kind,
                    node,
                    random.below(half),
                    random.between(millis, 2 * millis),
                );
            }
        }
    }

    /// Removes faults until `still_fails` rejects the removal of each one that is left.
    pub fn shrink(self, mut still_fails: impl FnMut(&Self) -> bool) -> Self {
        let list = shrink(self.list, |fewer| {
            let list = fewer.to_vec();
            still_fails(&Self { list })
        });
        Self { list }
    }
}

impl fmt::Display for Faults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let faults: Vec<String> = self.list.iter().map(Fault::to_string).collect();
        f.write_str(&faults.join("; "))
    }
}

impl FromStr for Faults {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let faults = text.split(';').filter(|fault| !fault.trim().is_empty());
        let list = faults.map(str::parse).collect::<Result<_, _>>()?;
        Ok(Self { list })
    }
}
