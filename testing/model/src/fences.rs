//! The model of fences: owners of one shard write one entity (rules E2 and E4 to E6 of `docs/internals/entities.md`).
//!
//! It assumes no lease: all owners act at any time. The store may carry out a request at any time after it was sent, any
//! number of times, or never. A client may repeat each call at any time, on any owner.
//!
//! `self.has(Fault::..)` marks a deliberate fault. Skip those branches when you read the rules.

use stateright::{Model, Property};

use crate::Report;
use crate::search::{Narrated, search};

crate::declare_faults! {
    RespondsBeforeCommit = "responds-before-commit" in TWO_OWNERS,
    ReadsUncommitted = "reads-uncommitted" in TWO_OWNERS,
    StoreIgnoresFence = "store-ignores-fence" in TWO_OWNERS,
    ReclaimsWithSameFence = "reclaims-with-same-fence" in TWO_OWNERS,
    RejectedCopyCounts = "rejected-copy-counts" in TWO_OWNERS,
    ReceiptsIgnored = "receipts-ignored" in TWO_OWNERS,
}

/// What may happen in one run.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// Its name in reports.
    pub name: &'static str,
    /// Owners, each with an epoch of its own. At most three.
    pub owners: usize,
    /// Different calls that change the entity. At most three.
    pub calls: usize,
    /// How often owners discard their state and claim again, in all.
    pub reclaims: u8,
}

const TWO_OWNERS: Bounds = Bounds {
    name: "two-owners",
    owners: 2,
    calls: 2,
    reclaims: 2,
};

/// The configurations of the gate.
pub const SMALL: &[Bounds] = &[TWO_OWNERS];

/// Those of `.ci/full`.
pub const LARGE: &[Bounds] = &[
    Bounds {
        name: "three-calls",
        owners: 2,
        calls: 3,
        reclaims: 3,
    },
    Bounds {
        name: "three-owners",
        owners: 3,
        calls: 2,
        reclaims: 1,
    },
];

impl Bounds {
    /// Visits every state, or stops at the first counterexample.
    pub fn search(self, fault: Option<Fault>) -> Report {
        search(
            self.name,
            World {
                bounds: self,
                fault,
            },
        )
    }
}

const MOST: usize = 3;

/// An epoch and a sequence number.
type Fence = (u8, u8);

/// The entity: how often each call has taken effect. E6: a call's receipt is in the same record, so it exists if this is not zero.
type Record = [u8; MOST];

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
enum Request {
    Claim(Fence),
    /// A batch, with the fence that it expects.
    Commit(Fence, Record),
}

/// What an owner knows about its batch in flight.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Outcome {
    Awaited,
    /// E5a: the outcome of a copy is unknown, so the owner sends another.
    InDoubt,
    /// E5a: the store has rejected a copy of a batch in doubt, so the owner reads the fence.
    Rejected,
    /// E5a: that was the fence after the batch, so the owner claims it.
    Confirming,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
enum Phase {
    #[default]
    Unstarted,
    Claiming,
    Serving,
    /// It has discarded its state.
    Failed,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
struct Owner {
    phase: Phase,
    /// The sequence number of its last claim or batch that it knows to be applied.
    durable: u8,
    /// That of the last one that it has sent.
    sent: u8,
    /// The loaded entity: what it knows to be durable, and what handlers see.
    loaded: Option<(Record, Record)>,
    batch: Option<(Record, Outcome)>,
}

#[derive(Clone, PartialEq, Eq, Hash, Default, Debug)]
struct State {
    fence: Fence,
    record: Record,
    /// Every request that was sent and could still have an effect. They are sorted.
    sent: Vec<Request>,
    owners: [Owner; MOST],
    /// The calls whose effect a client has been told of.
    acknowledged: [bool; MOST],
    reclaims: u8,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Step {
    /// The store carries out a request, and no owner gets the response.
    Stray(Request),
    Owner(usize, Act),
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Act {
    Claim,
    Load,
    Run(usize),
    Send,
    /// The store carries out the owner's current request, and the owner gets the response.
    Hear,
    TimeOut,
    Respond(usize),
    Read,
}

struct World {
    bounds: Bounds,
    fault: Option<Fault>,
}

fn epoch(owner: usize) -> u8 {
    owner as u8 + 1
}

impl State {
    fn send(&mut self, request: Request) {
        if let Err(at) = self.sent.binary_search(&request) {
            self.sent.insert(at, request);
        }
    }
}

impl World {
    fn has(&self, fault: Fault) -> bool {
        self.fault == Some(fault)
    }

    /// E4: the store's part. Returns whether it has accepted the request.
    fn carry_out(&self, state: &mut State, request: Request) -> bool {
        match request {
            Request::Claim(fence) => {
                state.fence = state.fence.max(fence);
                state.fence == fence
            }
            Request::Commit(fence, record) => {
                if state.fence == fence {
                    state.fence.1 += 1;
                } else if !self.has(Fault::StoreIgnoresFence) {
                    return false;
                }
                state.record = record;
                true
            }
        }
    }

    /// `None` if the rules forbid it.
    fn act(&self, state: &mut State, at: usize, act: Act) -> Option<()> {
        let mut owner = state.owners[at];
        let is_idle = owner.phase == Phase::Serving && owner.batch.is_none();
        match act {
            // E4, E5: an owner claims before it loads, and again with a number above every batch that it has sent.
            Act::Claim => {
                let mut sequence = 0;
                if owner.phase != Phase::Unstarted {
                    state.reclaims = state.reclaims.checked_sub(1)?;
                    sequence = match self.has(Fault::ReclaimsWithSameFence) {
                        true => owner.durable,
                        false => owner.sent + 1,
                    };
                }
                owner = Owner {
                    phase: Phase::Claiming,
                    sent: sequence,
                    ..Owner::default()
                };
                state.send(Request::Claim((epoch(at), sequence)));
            }
            // E1: an entity may be evicted and loaded again whenever its last change is durable.
            Act::Load => {
                let is_saved = owner.loaded.is_none_or(|(durable, seen)| durable == seen);
                (is_idle && is_saved).then_some(())?;
                owner.loaded = Some((state.record, state.record));
            }
            // E6: a call that has a receipt does not run.
            Act::Run(call) => {
                let (_, seen) = owner.loaded.as_mut()?;
                let is_ignored = seen[call] == 1 && self.has(Fault::ReceiptsIgnored);
                (seen[call] == 0 || is_ignored).then_some(())?;
                seen[call] += 1;
            }
            // E2: one batch at a time.
            Act::Send => {
                let (_, seen) = owner
                    .loaded
                    .filter(|(durable, seen)| is_idle && durable != seen)?;
                (owner.sent, owner.batch) = (owner.durable + 1, Some((seen, Outcome::Awaited)));
                state.send(Request::Commit((epoch(at), owner.durable), seen));
            }
            Act::Hear => self.hear(state, epoch(at), &mut owner)?,
            Act::TimeOut => owner.batch.as_mut()?.1 = Outcome::InDoubt,
            // E2: a response waits until what it tells of is durable.
            Act::Respond(call) => {
                let (durable, seen) = owner.loaded?;
                let known = if self.has(Fault::RespondsBeforeCommit) {
                    seen
                } else {
                    durable
                };
                (known[call] > 0).then_some(())?;
                state.acknowledged[call] = true;
            }
            Act::Read => {
                let (durable, seen) = owner.loaded?;
                (durable == seen || self.has(Fault::ReadsUncommitted)).then_some(())?;
                for (acknowledged, effects) in state.acknowledged.iter_mut().zip(seen) {
                    *acknowledged |= effects > 0;
                }
            }
        }
        state.owners[at] = owner;
        Some(())
    }

    /// E4, E5a: the response to a claim, to a copy of a batch, or to a read of the fence.
    fn hear(&self, state: &mut State, epoch: u8, owner: &mut Owner) -> Option<()> {
        let after = (epoch, owner.sent);
        let is_applied = match owner.batch {
            None if owner.phase != Phase::Claiming => return None,
            None | Some((_, Outcome::Confirming)) => self.carry_out(state, Request::Claim(after)),
            Some((record, outcome @ (Outcome::Awaited | Outcome::InDoubt))) => {
                let is_applied =
                    self.carry_out(state, Request::Commit((epoch, owner.durable), record));
                if !is_applied && outcome == Outcome::InDoubt {
                    owner.batch = Some((record, Outcome::Rejected));
                    return Some(());
                }
                is_applied
            }
            Some((record, Outcome::Rejected)) if state.fence == after => {
                owner.batch = Some((record, Outcome::Confirming));
                state.send(Request::Claim(after));
                return Some(());
            }
            Some((_, Outcome::Rejected)) => self.has(Fault::RejectedCopyCounts),
        };
        let batch = owner.batch.take();
        if is_applied {
            (owner.phase, owner.durable) = (Phase::Serving, owner.sent);
            if let (Some((record, _)), Some((durable, _))) = (batch, &mut owner.loaded) {
                *durable = record;
            }
        } else {
            (owner.phase, owner.loaded) = (Phase::Failed, None);
        }
        Some(())
    }
}

impl Model for World {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        let reclaims = self.bounds.reclaims;
        vec![State {
            reclaims,
            ..State::default()
        }]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        steps.extend(state.sent.iter().copied().map(Step::Stray));
        for at in 0..self.bounds.owners {
            let acts = [Act::Claim, Act::Hear, Act::Load, Act::Send, Act::TimeOut];
            let calls =
                (0..self.bounds.calls).flat_map(|call| [Act::Run(call), Act::Respond(call)]);
            let acts = acts.into_iter().chain(calls).chain([Act::Read]);
            steps.extend(acts.map(|act| Step::Owner(at, act)));
        }
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        let mut state = state.clone();
        match step {
            Step::Stray(request) => self.carry_out(&mut state, request).then_some(())?,
            Step::Owner(at, act) => self.act(&mut state, at, act)?,
        }
        // The fence only grows, so a request below it can be forgotten.
        let now = state.fence;
        state.sent.retain(|request| match *request {
            Request::Claim(fence) => fence > now,
            Request::Commit(fence, _) => fence >= now || self.has(Fault::StoreIgnoresFence),
        });
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(
                "E2: the store has every acknowledged write",
                |_, state: &State| {
                    (0..MOST).all(|call| !state.acknowledged[call] || state.record[call] > 0)
                },
            ),
            Property::always("E6: no call takes effect twice", |_, state: &State| {
                state.record.iter().all(|&effects| effects <= 1)
            }),
        ]
    }
}

const CALLS: [&str; MOST] = ["a", "b", "c"];

fn calls(record: Record) -> String {
    let each = CALLS.iter().zip(record);
    let each = each.flat_map(|(&call, effects)| std::iter::repeat_n(call, effects.into()));
    format!("{{{}}}", Vec::from_iter(each).join(", "))
}

impl Narrated for World {
    fn describe(&self, state: &State) -> String {
        let (stored, acknowledged) = (calls(state.record), calls(state.acknowledged.map(u8::from)));
        format!(
            "the store has {stored} and the fence {:?}; clients know of {acknowledged}",
            state.fence
        )
    }

    fn narrate(&self, state: &State, step: &Step) -> String {
        let (at, act) = match *step {
            Step::Stray(Request::Claim(fence)) => {
                return format!("A claim of {fence:?} reaches the store. The response is lost");
            }
            Step::Stray(Request::Commit(fence, record)) => {
                return format!(
                    "A copy of the batch {} for {fence:?} reaches the store. The response is lost",
                    calls(record)
                );
            }
            Step::Owner(at, act) => (at, act),
        };
        let before = state.owners[at];
        let after = self
            .next_state(state, *step)
            .map_or(before, |state| state.owners[at]);
        let text = match act {
            Act::Claim if before.phase == Phase::Unstarted => {
                format!("sends a claim of {:?}", (epoch(at), after.sent))
            }
            Act::Claim => format!(
                "discards its state, and sends a claim of {:?}",
                (epoch(at), after.sent)
            ),
            Act::Load => format!("loads {}", calls(state.record)),
            Act::Run(call) => format!("runs call {}", CALLS[call]),
            Act::Send => {
                let record = after.batch.map(|(record, _)| record).unwrap_or_default();
                format!(
                    "sends the batch {} for {:?}",
                    calls(record),
                    (epoch(at), before.durable)
                )
            }
            Act::TimeOut => "gets no response, and sends its batch again".to_owned(),
            Act::Hear => match (before.batch, after.batch, after.phase) {
                (.., Phase::Failed) => "is rejected, and discards its state",
                (None, ..) => "learns that its claim is accepted",
                (_, None, _) => "gets a response, and counts its batch as applied",
                (_, Some((_, Outcome::Confirming)), _) => {
                    "reads the fence that follows its batch, and claims that"
                }
                _ => "learns that a copy of its batch is rejected",
            }
            .to_owned(),
            Act::Respond(call) => format!("responds to call {}", CALLS[call]),
            Act::Read => "responds to a read".to_owned(),
        };
        format!("Owner {} {text}", epoch(at))
    }
}
