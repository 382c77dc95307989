//! Rules B1, B3, B5 and M5, on engines that have no cluster yet.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use funk::engine::bootstrap::{BootstrapMessage, Invite, Refusal};
use funk::engine::{Engine, Input, Leadership, Message, Output, RaftMembers};
use funk::ids::{BootId, ClusterId, RaftId, StoreId, Term};
use funk::time::Time;
use funk::transport::{Peer, PeerKind};

use super::harness::{CLUSTER, Harness, addr, candidate, instance, ms, raft_id};

const STEP: Duration = ms(10);

/// Candidates, all on one clock. What they say arrives at once, or never.
struct Candidates {
    now: Time,
    engines: BTreeMap<usize, Engine>,
    /// What was said: from, to, what.
    said: Vec<(usize, usize, Message)>,
    /// The nodes that have abandoned their logs.
    abandoned: Vec<usize>,
}

/// Whether something arrives: from, to, what.
type Passes<'a> = &'a dyn Fn(usize, usize, &Message) -> bool;

impl Candidates {
    fn new() -> Self {
        Self {
            now: Time(1_000_000_000),
            engines: BTreeMap::new(),
            said: Vec::new(),
            abandoned: Vec::new(),
        }
    }

    /// Starts one that forms a cluster with one more, and knows that one.
    fn start(&mut self, at: usize, other: usize) {
        self.engines.insert(at, candidate(at, other, self.now));
        self.input(at, Input::Tick, &|_, _, _| false);
    }

    fn input(&mut self, at: usize, input: Input, passes: Passes<'_>) {
        let mut inputs = VecDeque::from([(at, input)]);
        while let Some((at, input)) = inputs.pop_front() {
            let Some(engine) = self.engines.get_mut(&at) else {
                continue;
            };
            engine.handle_input(self.now, input);
            while let Some(output) = engine.poll_output() {
                if matches!(output, Output::AbandonLog) {
                    self.abandoned.push(at);
                }
                let Output::Send { to, message } = output else {
                    continue;
                };
                let to = (0..3).find(|&other| addr(other) == to.addr).unwrap();
                if passes(at, to, &message) {
                    let (from, message) = (peer(at), message.clone());
                    inputs.push_back((to, Input::Message { from, message }));
                }
                self.said.push((at, to, message));
            }
        }
    }

    fn run(&mut self, span: Duration, passes: Passes<'_>) {
        let end = self.now + span;
        while self.now < end {
            self.now = self.now + STEP;
            for at in self.engines.keys().copied().collect::<Vec<_>>() {
                self.input(at, Input::Tick, passes);
            }
        }
    }

    /// What n2 has last said of a set to this node: which set, and why not; `None`: it promised itself.
    fn answer_to(&self, to: usize) -> Option<(ClusterId, Option<Refusal>)> {
        let mut said = self.said.iter().rev();
        said.find_map(|(from, receiver, message)| match message {
            _ if (*from, *receiver) != (2, to) => None,
            Message::Bootstrap(BootstrapMessage::Promise { cluster }) => Some((*cluster, None)),
            Message::Bootstrap(BootstrapMessage::Refuse { cluster, reason }) => {
                Some((*cluster, Some(*reason)))
            }
            _ => None,
        })
    }
}

fn peer(at: usize) -> Peer {
    Peer {
        version: funk::versions::NEWEST,
        instance: instance(at, 1),
        kind: PeerKind::Node,
        addr: addr(at),
    }
}

/// n1's set has n2's promise, of which n1 may or may not have heard; then n0, who does not hear that n2 is held, invites it
/// too.
pub(super) fn b1_a_candidate_is_promised_to_one_set_at_a_time() {
    let mut candidates = Candidates::new();
    candidates.start(1, 2);
    candidates.start(2, 1);
    let without_promises = |_, _, message: &Message| {
        !matches!(
            message,
            Message::Bootstrap(BootstrapMessage::Promise { .. })
        )
    };
    candidates.run(ms(2_000), &without_promises);
    let first = candidates.answer_to(1);
    assert!(
        matches!(first, Some((_, None))),
        "n2 is promised to n1's set: {first:?}"
    );
    // n0 is there, and n1 falls silent; nobody misses it yet.
    candidates.start(0, 2);
    let gossip =
        |from, to, message: &Message| from != 1 && to != 1 && matches!(message, Message::Gossip(_));
    candidates.run(ms(300), &gossip);
    let invite = BootstrapMessage::Invite(Invite {
        cluster: CLUSTER,
        expect: 2,
        members: vec![raft_id(0), raft_id(2)],
        voters: 2,
        boot: BootId(1),
        addr: addr(2),
    });
    let (from, message) = (peer(0), Message::Bootstrap(invite));
    candidates.input(2, Input::Message { from, message }, &|_, _, _| false);
    assert_eq!(
        candidates.answer_to(0),
        Some((CLUSTER, Some(Refusal::Bound))),
        "what n2 says to n0's invitation"
    );
}

/// A cluster that came to nothing had terms of its own: they do not keep the next one from having a leader.
pub(super) fn b3_a_leader_of_what_came_to_nothing_leads_the_next_cluster() {
    let now = Time(1_000_000_000);
    let mut engine = candidate(0, 1, now);
    let mut lead = |cluster, term| {
        let id = RaftId {
            node: engine.config().instance.node.clone(),
            store: engine.config().store,
        };
        let elected = Leadership {
            term,
            leader: Some(id),
            is_leader: true,
        };
        let initialised = Input::Initialised {
            cluster,
            only_own: true,
        };
        for input in [initialised, Input::Leadership(elected)] {
            engine.handle_input(now, input);
        }
        let outputs: Vec<Output> = std::iter::from_fn(|| engine.poll_output()).collect();
        engine.handle_input(now, Input::StoreReplaced(StoreId(1_000)));
        outputs
    };
    let opens = |outputs: &[Output], term| {
        let is_opening =
            |output: &Output| matches!(output, Output::Propose { term: of, .. } if *of == term);
        outputs.iter().any(is_opening)
    };
    assert!(opens(&lead(ClusterId(1), Term(5)), Term(5)));
    assert!(
        opens(&lead(ClusterId(2), Term(1)), Term(1)),
        "term 5 was another cluster's"
    );
}

/// n0 is elected in a cluster of two, and n1 changes its store before any entry reaches it. Returns who abandons a log.
fn elect_without_quorum(is_announced: bool) -> Vec<usize> {
    let mut candidates = Candidates::new();
    candidates.start(0, 1);
    candidates.start(1, 0);
    let gone = RaftId {
        store: StoreId(1_000),
        ..raft_id(1)
    };
    let members = RaftMembers {
        voters: vec![[raft_id(0), gone].into()],
        ..RaftMembers::default()
    };
    let elected = Leadership {
        term: Term(1),
        leader: Some(raft_id(0)),
        is_leader: true,
    };
    let initialised = |only_own| Input::Initialised {
        cluster: CLUSTER,
        only_own,
    };
    let nothing: Passes<'_> = &|_, _, _| false;
    candidates.input(0, initialised(true), nothing);
    candidates.input(0, Input::RaftMembers(members), nothing);
    candidates.input(0, Input::Leadership(elected), nothing);
    if is_announced {
        candidates.input(1, initialised(false), nothing);
    }
    candidates.run(ms(2_000), &|_, _, _| true);
    candidates.abandoned
}

pub(super) fn b3_the_log_of_an_elected_founder_gives_way_when_its_voters_are_gone() {
    assert_eq!(elect_without_quorum(false), [0]);
}

/// That cluster may have replaced its first voters, and will send the rest of its log.
pub(super) fn b3_a_provisional_log_of_an_announced_cluster_is_kept() {
    assert!(elect_without_quorum(true).is_empty());
}

/// n0 formed a cluster with the others; it comes back without its memory and without addresses to join by.
pub(super) fn b5_a_founder_without_memory_finds_its_former_cluster() {
    let mut harness = Harness::settled(3, 3);
    harness.kill(0);
    harness.elect(1);
    harness.run(ms(5_000));
    harness.restart_as_founder(0);
    harness.run(ms(10_000));
    assert_eq!(harness.initialised, 0, "it forms no cluster");
    let engine = &harness.seats[0].engine;
    assert_eq!(
        engine.cluster(),
        Some(CLUSTER),
        "it joins the one that there is"
    );
    // Where there is none, it forms one.
    (0..3).for_each(|at| harness.kill(at));
    harness.restart_as_founder(0);
    harness.run(ms(10_000));
    assert_eq!(harness.initialised, 1);
}

pub(super) fn m5_a_founder_that_leaves_before_its_election_waits_for_no_leader() {
    let now = Time(1_000_000_000);
    let mut engine = candidate(0, 1, now);
    let initialised = Input::Initialised {
        cluster: CLUSTER,
        only_own: true,
    };
    for input in [initialised, Input::Leave] {
        engine.handle_input(now, input);
    }
    let mut outputs = std::iter::from_fn(|| engine.poll_output());
    assert!(outputs.any(|output| matches!(output, Output::Left)));
}
