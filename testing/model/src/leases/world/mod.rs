//! Three nodes and one shard, with raft, clocks and a network.
//!
//! - Raft is an oracle. There is one log, and only the leader of the newest term appends to it or hears a quorum.
//! - Time passes in ticks. Every clock always shows [`NOW`], and a tick moves the stored times into the past, so the states are finite.
//! - `steps` has what may happen, `reduction` merges states that have the same future, and `words` tells a counterexample.

use stateright::{Model, Property};

use super::Fault;
use super::bounds::Bounds;
use super::rules::{self, Context, Number, Peer, Place, Spans};

mod reduction;
mod steps;
mod words;

use steps::Step;

/// Later than the longest wait, so that no stored time is negative.
const NOW: u8 = 64;
const NODES: usize = 3;
/// The first node after its restart. Until then, a node's incarnation has the node's own number.
const RESTARTED: Peer = NODES as Peer;

type Node = rules::Node<u8, 1, { NODES + 1 }>;
type Replica = rules::Replica<u8, 1>;
type Entry = rules::Entry<u8, 1>;
type Logged = rules::Logged<u8, 1>;
type Grant = rules::Grant<u8>;

impl Number for u8 {
    fn starred(self, missed_ticks: u8) -> u8 {
        self + missed_ticks
    }
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct State {
    nodes: [Node; NODES],
    /// Raft's newest term.
    term: u8,
    /// Whether the log has an entry that opens that term.
    is_opened: bool,
    /// The state after the whole log.
    head: Replica,
    /// The entries that some node has yet to apply.
    log: Vec<Logged>,
    /// How many of those each node has applied.
    applied: [u8; NODES],
    /// An entry on its way to raft, with its leader and the term of the decision.
    late_entry: Option<(Peer, u8, Entry)>,
    /// A grant on its way, with the node that it goes to.
    late_grant: Option<(u8, Grant)>,
    left: Budget,
    /// For I4: whether the owner in the log's pending proposal has acked it.
    has_gainer_acked: bool,
    /// For I4: whether a commit has broken it.
    is_commit_wrong: bool,
}

/// What may still happen in this run.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Budget {
    proposals: u8,
    rescalings: u8,
    missed_ticks: u8,
    may_delay_entry: bool,
}

impl State {
    /// The node that leads the newest term, unless it has restarted.
    fn leader(&self) -> Option<usize> {
        let leads = |node: &Node| node.leader.is_some() && node.term == self.term;
        self.nodes.iter().position(leads)
    }

    fn has_applied_all(&self, node: usize) -> bool {
        usize::from(self.applied[node]) == self.log.len()
    }
}

pub(crate) struct World {
    bounds: Bounds,
    cx: Context<u8>,
    timings: Vec<Spans<u8>>,
    /// The longest of `timings`.
    longest: Spans<u8>,
}

impl World {
    pub(super) fn new(bounds: Bounds, fault: Option<Fault>) -> Self {
        let timings = bounds.timings.iter();
        let timings = Vec::from_iter(timings.map(|&(bound, lease)| Spans { bound, lease }));
        let (now, error) = (NOW, bounds.missed_ticks);
        Self {
            bounds,
            cx: Context { now, error, fault },
            longest: timings.iter().fold(Spans::default(), |a, &b| a.longest(b)),
            timings,
        }
    }

    fn is_holder(&self, node: usize) -> bool {
        node < usize::from(self.bounds.holders)
    }

    fn may_lead(&self, node: usize) -> bool {
        self.bounds.holders_lead || !self.is_holder(node)
    }

    /// A cluster whose first leader has committed the first map, and has granted nothing yet.
    fn start(&self, leader: usize, owner: Peer, timing: Spans<u8>) -> State {
        let mut head = Replica::new();
        head.committed.index = 1;
        head.committed.places = [Place { owner, epoch: 1 }];
        let mut state = State {
            nodes: [0, 1, 2].map(|me| Node {
                replica: head,
                ..Node::new(me, timing)
            }),
            term: 1,
            is_opened: false,
            head,
            log: Vec::new(),
            applied: [0; NODES],
            late_entry: None,
            late_grant: None,
            left: Budget {
                proposals: self.bounds.proposals,
                rescalings: self.bounds.rescalings,
                missed_ticks: self.bounds.missed_ticks,
                may_delay_entry: true,
            },
            has_gainer_acked: false,
            is_commit_wrong: false,
        };
        // The election was so long ago that the wait of L4 is over.
        state.nodes[leader].elect(Context { now: 0, ..self.cx }, 1);
        let (leader, spans) = (leader as Peer, timing);
        self.append(&mut state, Entry::Opened { leader, spans });
        (0..NODES).for_each(|node| self.apply_next(&mut state, node));
        self.settle(&mut state);
        state
    }

    /// The places under which requests may be running now.
    fn served<'a>(&self, state: &'a State) -> impl Iterator<Item = Place<u8>> + use<'a> {
        let cx = self.cx;
        state.nodes.iter().filter_map(move |node| {
            let (owner, epoch) = (node.me, node.serves(cx, 0)?);
            Some(Place { owner, epoch })
        })
    }
}

impl Model for World {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        let mut states = Vec::new();
        for (leader, owner) in [(1, 0), (0, 0), (1, 1), (0, 1)] {
            if self.may_lead(leader) && (owner == 0 || self.bounds.starts_elsewhere) {
                let start = |&timing| self.start(leader, owner, timing);
                states.extend(self.timings.iter().map(start));
            }
        }
        states
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        self.list_steps(state, steps);
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        let mut state = state.clone();
        self.take(&mut state, step).ok()?;
        self.settle(&mut state);
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            // This is stronger than "no two nodes serve", and speaks of one node at a time. So one holder is enough to refute it.
            Property::always(
                "I1: a node serves only as the owner in the log's committed map, and under that epoch",
                |world: &Self, state| {
                    let mut served = world.served(state);
                    served.all(|place| [place] == state.head.committed.places)
                },
            ),
            Property::always(
                "I2: a node that has applied the whole log has the log's maps",
                |_, state: &State| {
                    let agrees = |node: usize| state.nodes[node].replica == state.head;
                    (0..NODES).all(|node| !state.has_applied_all(node) || agrees(node))
                },
            ),
            Property::always(
                "I4: a new owner has acked and gets a larger epoch, and an owner that stays keeps its epoch",
                |_, state: &State| !state.is_commit_wrong,
            ),
        ]
    }
}
