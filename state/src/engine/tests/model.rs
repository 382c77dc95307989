//! A [`Shard`] under random schedules, against a model without cache or batches: one content and one queue for each entity.
//!
//! An entity's state is the list of the calls that have changed it, one byte each.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use funk::time::Time;
use funk::{Epoch, ShardId};
use proptest::prelude::*;

use super::{at, seeded};
use crate::engine::*;
use crate::format::record::{CallId, Content, Record, State, Subject, Timer};
use crate::store::Batch;

#[derive(Clone, Copy, Debug)]
enum Operation {
    /// Each number has its key. Some only read, some set a timer, and a number that comes again is a retry.
    Call(u8),
    /// The next step of one call or timer.
    Run(usize),
    Cancel(usize),
    Claim,
    Send,
    /// The batch in flight reaches the store.
    Arrive,
    /// It fails. One that is in doubt may still arrive.
    Fail {
        is_in_doubt: bool,
    },
    ArriveLate,
    Load {
        is_failed: bool,
    },
    Evict,
    /// The node loses the shard, and regains it with its hot records.
    Move {
        is_same_epoch: bool,
    },
    Tick,
}

fn operation() -> impl Strategy<Value = Operation> {
    use Operation::*;
    prop_oneof![
        12 => (0..24_u8).prop_map(Call),
        24 => any::<usize>().prop_map(Run),
        1 => any::<usize>().prop_map(Cancel),
        30 => prop::sample::select(vec![Claim, Send, Arrive, ArriveLate, Evict, Tick]),
        2 => any::<bool>().prop_map(|is_in_doubt| Fail { is_in_doubt }),
        8 => prop::bool::weighted(0.1).prop_map(|is_failed| Load { is_failed }),
        1 => any::<bool>().prop_map(|is_same_epoch| Move { is_same_epoch }),
    ]
}

#[derive(Default)]
struct Store {
    fence: Fence,
    values: BTreeMap<Bytes, Option<Bytes>>,
}

impl Store {
    fn commit(&mut self, batch: Batch) -> bool {
        let is_applied = self.fence == batch.fence;
        if is_applied {
            self.fence = self.fence.next();
            self.values.extend(
                batch
                    .changes
                    .into_iter()
                    .map(|change| (change.key, change.value)),
            );
        }
        is_applied
    }

    fn load(&self, key: &RecordKey) -> Option<Bytes> {
        self.values.get(&key.0).cloned().flatten()
    }

    fn content(&self, key: &RecordKey) -> Content {
        self.load(key)
            .map(|value| Record::decode(&value).unwrap().content)
            .unwrap_or_default()
    }
}

fn key_of(call: u8) -> RecordKey {
    RecordKey::entity("k", &[call % 2]).unwrap()
}

fn calls(content: &Content) -> &[u8] {
    content.state.as_ref().map_or(&[], |state| &state.data)
}

enum Task {
    Call {
        number: u8,
        arrived_ms: u64,
    },
    /// With its hold of the timers.
    Timer(Hold),
}

struct Caller {
    task: Task,
    lock: Hold,
    has_lock: bool,
}

#[derive(Default)]
struct Model {
    contents: BTreeMap<RecordKey, Content>,
    /// In order of arrival.
    callers: Vec<Caller>,
    /// What each response will reveal, and the call if it has written.
    responses: BTreeMap<Ticket, (RecordKey, Content, Option<u8>)>,
    /// The calls whose last write was reported to have had no effect.
    not_executed: BTreeSet<u8>,
}

#[derive(Default)]
struct World {
    model: Model,
    store: Store,
    now_ms: u64,
    epoch: Epoch,
    must_claim: bool,
    must_commit: bool,
    in_flight: Option<Batch>,
    late: Vec<Batch>,
    /// Each has read the store already.
    loads: Vec<(Load, Option<Bytes>)>,
    /// Callers from before a reset, which have not noticed it.
    stale: Vec<Hold>,
}

impl World {
    fn apply(&mut self, shard: &mut Shard, operation: Operation) {
        let (now, callers) = (at(self.now_ms), &mut self.model.callers);
        match operation {
            Operation::Call(number) => {
                let task = Task::Call {
                    number,
                    arrived_ms: self.now_ms,
                };
                self.lock(shard, &key_of(number), Access::LockAfterTimers, task);
            }
            Operation::Run(choice) => {
                let ready: Vec<_> = (0..callers.len())
                    .filter(|at| callers[*at].has_lock)
                    .collect();
                if let Some(at) = choice.checked_rem(ready.len()) {
                    let caller = callers.remove(ready[at]);
                    self.run(shard, caller, choice % 5 == 1);
                }
            }
            Operation::Cancel(choice) => {
                if let Some(at) = choice.checked_rem(callers.len()) {
                    end(shard, callers.remove(at));
                }
            }
            Operation::Claim if std::mem::take(&mut self.must_claim) => {
                let claim = shard.pending_claim().unwrap();
                assert!(claim > self.store.fence, "E5: a claim settles all batches");
                self.store.fence = claim;
                self.model.contents = [0, 1]
                    .map(|n| (key_of(n), self.store.content(&key_of(n))))
                    .into();
                shard.claimed(claim);
            }
            Operation::Send
                if self.in_flight.is_none() && std::mem::take(&mut self.must_commit) =>
            {
                self.in_flight = shard.take_batch(&mut (1 << 20));
            }
            Operation::Claim | Operation::Send => {}
            Operation::Arrive => {
                if let Some(batch) = self.in_flight.take() {
                    let (fence, is_applied) = (batch.fence, self.store.commit(batch));
                    shard.committed(
                        fence,
                        if is_applied {
                            Committed::Applied
                        } else {
                            Committed::Rejected
                        },
                    );
                }
            }
            Operation::Fail { is_in_doubt } => {
                if let Some(batch) = self.in_flight.take() {
                    shard.committed(
                        batch.fence,
                        if is_in_doubt {
                            Committed::Unknown
                        } else {
                            Committed::NotApplied
                        },
                    );
                    self.late.extend(is_in_doubt.then_some(batch));
                }
            }
            Operation::ArriveLate => {
                self.late.pop().map(|batch| self.store.commit(batch));
                if let Some(hold) = self.stale.pop() {
                    let write = Write {
                        content: Some(NewContent {
                            hold: &hold,
                            content: Content::default(),
                            is_own: false,
                        }),
                        ..Write::default()
                    };
                    let written = shard.write(write, Capacity::default(), now);
                    assert!(matches!(written, Err(Abort::Reset(_))), "E5");
                    shard.unlock(&hold);
                }
            }
            Operation::Load { is_failed } => match self.loads.pop() {
                Some((load, _)) if is_failed => {
                    shard.load_failed(&load, self.now_ms.is_multiple_of(2))
                }
                Some((load, value)) => shard.loaded(&load, value),
                None => {}
            },
            Operation::Evict => shard.evict(Time(u64::MAX)),
            Operation::Move { is_same_epoch } => {
                let decode = |value: Bytes| Record::decode(&value).unwrap();
                let hot = shard
                    .hot_records(1)
                    .into_iter()
                    .map(|(key, value)| (key, value.map(decode).unwrap_or_default()));
                self.epoch.0 += u64::from(!is_same_epoch);
                shard.release();
                shard.acquire(self.epoch, hot.collect(), now);
            }
            Operation::Tick => self.now_ms += 1,
        }
        while let Some(output) = shard.poll_output() {
            self.observe(shard, output);
        }
        for call in &self.model.not_executed {
            assert!(
                !calls(&self.store.content(&key_of(*call))).contains(call),
                "E5: {call} was executed"
            );
        }
        assert_eq!(
            shard.bytes,
            shard.slots.values().map(|slot| slot.bytes).sum::<usize>()
        );
    }

    fn observe(&mut self, shard: &mut Shard, output: Output) {
        match output {
            Output::Claim => {
                assert!(
                    self.model.callers.iter().all(|caller| caller.has_lock),
                    "a reset wakes all waiters"
                );
                self.stale
                    .extend(self.model.callers.drain(..).map(|caller| caller.lock));
                self.must_claim = true;
            }
            Output::News => {}
            Output::Commit => self.must_commit = true,
            Output::Search(_) => unreachable!("this model has no idempotency keys"),
            Output::Load(load) => self
                .loads
                .insert(0, (load.clone(), self.store.load(&load.key))),
            Output::Fire(hold) => {
                self.lock(shard, &hold.key.clone(), Access::Lock, Task::Timer(hold))
            }
            Output::LostChanges => panic!("this store loses nothing"),
            Output::Wake(ticket, result) => match (self.model.responses.remove(&ticket), result) {
                (Some((key, content, _)), Ok(())) => self.respond(&key, &content),
                (Some((_, _, written)), Err(denied)) => {
                    self.model
                        .not_executed
                        .extend(written.filter(|_| denied == Denied::Reset(Reset::default())));
                }
                (None, Ok(())) => self.enter(ticket),
                (None, Err(_)) => self
                    .model
                    .callers
                    .retain(|caller| caller.lock.ticket != ticket),
            },
        }
    }

    fn lock(&mut self, shard: &mut Shard, key: &RecordKey, access: Access, task: Task) {
        let (lock, wait) = shard
            .lock(self.epoch, key, access, at(self.now_ms))
            .unwrap();
        let ticket = lock.ticket;
        self.model.callers.push(Caller {
            task,
            lock,
            has_lock: false,
        });
        if wait.is_none() {
            self.enter(ticket);
        }
    }

    fn enter(&mut self, ticket: Ticket) {
        assert!(!self.must_claim, "E4: the claim comes first");
        let callers = &mut self.model.callers;
        let at = callers
            .iter()
            .position(|caller| caller.lock.ticket == ticket)
            .unwrap();
        let key = &callers[at].lock.key;
        assert!(
            !callers
                .iter()
                .any(|other| other.lock.key == *key && other.has_lock),
            "E1"
        );
        if let Task::Call { arrived_ms, .. } = callers[at].task {
            assert!(
                callers[..at].iter().all(|earlier| earlier.lock.key != *key),
                "E1: in order"
            );
            let mut timers = self.model.contents[key].timers.values();
            assert!(
                timers.all(|timer| timer.due_ms > arrived_ms || timer.failures > 0),
                "E10"
            );
        }
        callers[at].has_lock = true;
    }

    fn run(&mut self, shard: &mut Shard, caller: Caller, fails: bool) {
        let (lock, now) = (&caller.lock, at(self.now_ms));
        let content = self.model.contents.get_mut(&lock.key).unwrap();
        assert_eq!(
            shard.read(lock, Default::default).unwrap().content,
            *content
        );
        let (mut receipt, mut written) = (None, None);
        match &caller.task {
            &Task::Call { number, .. } => {
                let subject = Subject::Call(CallId {
                    caller: number.into(),
                    slot: 0,
                    number: 1,
                });
                let reply = Some(Bytes::from(vec![number]));
                let recorded = shard.recorded_reply(lock, &subject, now.wall_ms).unwrap();
                assert_eq!(
                    recorded,
                    reply.clone().filter(|_| calls(content).contains(&number)),
                    "E6"
                );
                if recorded.is_none() && number >= 4 && !fails {
                    content.state = Some(State {
                        version: 0,
                        data: [calls(content), &[number]].concat().into(),
                    });
                    let timer = Timer {
                        due_ms: now.wall_ms + 1,
                        failures: 0,
                    };
                    content
                        .timers
                        .extend((number % 3 == 0).then(|| (number.to_string(), timer)));
                    self.model.not_executed.remove(&number);
                    written = Some(number);
                }
                receipt = Some(NewReceipt {
                    hold: lock,
                    subject,
                    retention: Duration::MAX,
                    is_success: !fails,
                    reply,
                });
            }
            Task::Timer(hold) => match shard.due_timer(hold, now).unwrap() {
                Some(due) if fails => {
                    assert_eq!(
                        shard.postpone(lock, &due, Duration::ZERO, 0, now),
                        Ok(Some(1))
                    );
                    if !content.head().firings.contains_key(&due.name) {
                        content.set_firing(&due.name, Some(due.firing()));
                    }
                    content.timers.insert(
                        due.name,
                        Timer {
                            due_ms: now.wall_ms + 100,
                            failures: 1,
                        },
                    );
                }
                Some(due) => {
                    let earliest = content.timers.values().map(|timer| timer.due_ms).min();
                    assert!(
                        earliest == Some(due.timer.due_ms) && due.timer.due_ms <= now.wall_ms,
                        "E7"
                    );
                    assert_eq!(due.take_from(content, now.wall_ms), Ok(true));
                }
                None => panic!("no timer was due"),
            },
        }
        let content = content.clone();
        let write = Write {
            content: Some(NewContent {
                hold: lock,
                content: content.clone(),
                is_own: true,
            }),
            receipt,
            ..Write::default()
        };
        shard.write(write, Capacity::default(), now).unwrap();
        match shard.sync([lock]).unwrap() {
            Some(ticket) => drop(
                self.model
                    .responses
                    .insert(ticket, (lock.key.clone(), content, written)),
            ),
            None => self.respond(&lock.key, &content),
        }
        end(shard, caller);
    }

    fn respond(&self, key: &RecordKey, revealed: &Content) {
        assert!(
            calls(&self.store.content(key)).starts_with(calls(revealed)),
            "E2"
        );
    }
}

fn end(shard: &mut Shard, caller: Caller) {
    shard.unlock(&caller.lock);
    if let Task::Timer(hold) = caller.task {
        shard.unlock(&hold);
    }
}

proptest! {
    #![proptest_config(seeded(400))]

    #[test]
    fn a_shard_behaves_like_its_model(operations in prop::collection::vec(operation(), 0..300)) {
        use Operation::*;
        let (mut shard, mut world) = (Shard::new(ShardId(0)), World::default());
        world.apply(&mut shard, Move { is_same_epoch: false });
        // Without further faults every caller gets its response.
        let recovery = [Claim, Load { is_failed: false }, Run(0), Send, Arrive, Evict].repeat(70);
        for operation in operations.into_iter().chain(recovery) {
            world.apply(&mut shard, operation);
        }
        assert!(world.model.callers.is_empty() && world.model.responses.is_empty());
        assert_eq!(shard.memory(), (0, 0));
        for (key, content) in &world.model.contents {
            assert_eq!(world.store.content(key), *content);
        }
    }
}
