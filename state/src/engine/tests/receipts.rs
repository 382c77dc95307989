//! Receipts in periods, against a map of idempotency keys (rules E34 to E36).

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use bytes::Bytes;
use funk::time::Time;
use funk::{Epoch, ShardId};
use proptest::prelude::*;

use super::at;
use crate::engine::receipts::Search;
use crate::engine::{
    Abort, Access, Capacity, Committed, Hold, NewReceipt, Output, ReplyBudget, Shard, Write,
};
use crate::format::key_type::KeyType;
use crate::format::periods::{PeriodKey, Place, hash, portable};
use crate::format::record::{Fingerprint, RecordKey, Subject};
use crate::store::batch::Change;
use crate::types::error::ErrorKind;

const SUBJECT: Subject = Subject::Request(Fingerprint {
    head: 0,
    body: None,
});
const RETENTION_MS: u64 = 600_000;
/// How long an expired receipt may stay in the store.
const MAX_DELAY_MS: u64 = 61_000;

fn key(number: u32) -> RecordKey {
    let entity = RecordKey::entity("cart", b"ann").unwrap();
    entity.with_idempotency_key(&number.to_be_bytes())
}

/// Two keys with the same hash.
static COLLIDING: LazyLock<[u32; 2]> = LazyLock::new(|| {
    let mut seen = BTreeMap::new();
    (0..)
        .find_map(|n| Some([seen.insert(hash(&key(n).0), n)?, n]))
        .unwrap()
});

/// A shard and its store.
struct Owner {
    shard: Shard,
    epoch: Epoch,
    now_ms: u64,
    rows: BTreeMap<Bytes, Change>,
    /// Each with what the store has answered.
    searches: Vec<(Search, bool)>,
    failing_loads: usize,
    loads: usize,
    changes: usize,
}

impl Owner {
    fn new() -> Self {
        let mut owner = Self {
            shard: Shard::new(ShardId(0)),
            epoch: Epoch(0),
            now_ms: 0,
            rows: BTreeMap::new(),
            searches: Vec::new(),
            failing_loads: 0,
            loads: 0,
            changes: 0,
        };
        owner.take_over();
        owner
    }

    fn take_over(&mut self) {
        self.epoch.0 += 1;
        self.shard.acquire(self.epoch, Vec::new(), at(self.now_ms));
        self.shard.claimed(self.shard.pending_claim().unwrap());
    }

    /// Answers the loads, the latest first.
    fn drain(&mut self) {
        let mut loads = Vec::new();
        loop {
            while let Some(output) = self.shard.poll_output() {
                match output {
                    Output::Load(load) => loads.push(load),
                    Output::Search(search) => {
                        let mut types = self.rows.keys().map(|key| KeyType::of(key));
                        let is_empty = !types.any(|found| found == Some(KeyType::IdempotencyKey));
                        self.searches.push((search, is_empty));
                    }
                    _ => {}
                }
            }
            let Some(load) = loads.pop() else { return };
            self.loads += 1;
            if self.failing_loads > 0 && self.loads.is_multiple_of(3) {
                self.failing_loads -= 1;
                self.shard.load_failed(&load, false);
            } else {
                let row = self.rows.get(&load.key.0);
                self.shard
                    .loaded(&load, row.and_then(|row| row.value.clone()));
            }
        }
    }

    fn end_searches(&mut self) {
        for (search, is_empty) in self.searches.drain(..) {
            self.shard.searched(search, is_empty);
        }
    }

    fn commit(&mut self) {
        while let Some(batch) = self.shard.take_batch(&mut { usize::MAX }) {
            self.changes += batch.changes.len();
            for change in batch.changes {
                match change.value {
                    Some(_) => self.rows.insert(change.key.clone(), change),
                    None => self.rows.remove(&change.key),
                };
            }
            self.shard.committed(batch.fence, Committed::Applied);
        }
    }

    fn holding<T>(
        &mut self,
        key: &RecordKey,
        access: Access,
        work: impl FnOnce(&mut Shard, &Hold) -> T,
    ) -> T {
        let (hold, _) = self
            .shard
            .lock(self.epoch, key, access, at(self.now_ms))
            .unwrap();
        self.drain();
        let result = work(&mut self.shard, &hold);
        self.shard.unlock(&hold);
        self.drain();
        result
    }

    fn find(&mut self, number: u32) -> Result<Option<Bytes>, Abort> {
        let now_ms = self.now_ms;
        self.holding(&key(number), Access::Lock, |shard, hold| {
            shard.recorded_reply(hold, &SUBJECT, now_ms)
        })
    }

    /// Returns the reply.
    fn write(&mut self, number: u32, retention_ms: u64, has_periods: bool) -> Bytes {
        let (now, reply) = (
            at(self.now_ms),
            Bytes::from(format!("{number} {}", self.now_ms)),
        );
        self.holding(&key(number), Access::Lock, |shard, hold| {
            let receipt = Some(NewReceipt {
                hold,
                subject: SUBJECT,
                retention: Duration::from_millis(retention_ms),
                is_success: true,
                reply: Some(reply.clone()),
            });
            let capacity = Capacity {
                has_periods,
                ..Capacity::default()
            };
            shard
                .write(
                    Write {
                        receipt,
                        ..Write::default()
                    },
                    capacity,
                    now,
                )
                .unwrap();
        });
        reply
    }

    /// Sweeps what the store has as due. Returns how many records that were.
    fn sweep(&mut self) -> usize {
        let now = at(self.now_ms);
        let due = self
            .rows
            .values()
            .filter(|row| row.due_ms.is_some_and(|ms| ms <= now.wall_ms));
        let due = Vec::from_iter(due.map(|row| RecordKey(row.key.clone())));
        for key in &due {
            self.holding(key, Access::Timers, |shard, hold| {
                shard.sweep(hold, ReplyBudget::Ample, now).unwrap()
            });
        }
        due.len()
    }

    fn sweep_all(&mut self) {
        self.commit();
        while self.sweep() > 0 {
            self.commit();
        }
    }
}

#[derive(Clone, Debug)]
enum Operation {
    /// A key, its retention, and whether it may join a period.
    Write(u32, u64, bool),
    Commit,
    TakeOver,
    StepClock(i64),
    Sweep,
    SweepAll,
    Evict,
    EndSearches,
    FailLoads,
}

fn keys() -> Vec<u32> {
    (0..4).chain(*COLLIDING).collect()
}

fn operation() -> impl Strategy<Value = Operation> {
    use Operation::*;
    let retention = prop_oneof![6 => Just(120_000_u64), 1 => 30_000..RETENTION_MS];
    prop_oneof![
        8 => (prop::sample::select(keys()), retention, prop::bool::weighted(0.85))
            .prop_map(|(key, retention_ms, has_periods)| Write(key, retention_ms, has_periods)),
        6 => (-9_000..40_000_i64).prop_map(StepClock),
        12 => prop::sample::select(vec![Commit, TakeOver, Sweep, SweepAll, Evict, EndSearches, FailLoads]),
    ]
}

proptest! {
    #![proptest_config(super::seeded(100))]

    #[test]
    fn e34_e35_a_receipt_is_in_one_row_and_is_found_until_it_expires(operations in prop::collection::vec(operation(), 80)) {
        let (mut owner, mut latest_ms) = (Owner::new(), 0);
        let (mut accepted, mut durable) = (BTreeMap::new(), BTreeMap::new());
        for operation in operations {
            match operation {
                Operation::Write(key, retention_ms, has_periods) => {
                    let reply = owner.write(key, retention_ms, has_periods);
                    accepted.insert(key, (owner.now_ms + retention_ms, reply));
                }
                Operation::Commit => {
                    owner.commit();
                    durable = accepted.clone();
                }
                Operation::TakeOver => {
                    owner.take_over();
                    accepted = durable.clone();
                }
                Operation::StepClock(ms) => owner.now_ms = owner.now_ms.saturating_add_signed(ms),
                Operation::Sweep => _ = owner.sweep(),
                Operation::SweepAll => {
                    owner.sweep_all();
                    durable = accepted.clone();
                    for row in owner.rows.values().cloned().filter_map(portable) {
                        prop_assert!(row.due_ms.unwrap() + MAX_DELAY_MS > owner.now_ms);
                    }
                }
                Operation::Evict => owner.shard.evict(Time(u64::MAX)),
                Operation::EndSearches => owner.end_searches(),
                Operation::FailLoads => owner.failing_loads = 9,
            }
            latest_ms = owner.now_ms.max(latest_ms);
            for key in keys() {
                let (found, (expires_ms, reply)) = (owner.find(key).unwrap(), accepted.get(&key).cloned().unzip());
                prop_assert!(found == reply || (found.is_none() && expires_ms <= Some(latest_ms)), "key {key}: {found:?}");
            }
            let mut stored = Vec::from_iter(owner.rows.values().cloned().filter_map(portable).map(|row| row.key));
            stored.sort();
            prop_assert!(stored.is_sorted_by(|a, b| a < b), "a key has two rows");
        }
        owner.now_ms = latest_ms + RETENTION_MS + MAX_DELAY_MS;
        owner.sweep_all();
        prop_assert_eq!((owner.rows.len(), owner.shard.receipts_in_periods()), (0, 0));
    }
}

#[test]
fn e34_a_new_key_appends_one_row_and_reads_none() {
    let mut owner = Owner::new();
    for number in 0..1_200 {
        let last = owner.rows.keys().next_back().cloned();
        owner.write(number, RETENTION_MS, true);
        owner.commit();
        owner.end_searches();
        assert!(owner.rows.keys().next_back() > last.as_ref());
    }
    // Ten periods. Only the first request has read the directory and its own key.
    assert_eq!((owner.loads, owner.changes), (2, 1_200 + 10 + 9));
    assert_eq!(owner.shard.memory(), (0, 0));

    owner.take_over();
    owner.loads = 0;
    assert!((0..1_200).all(|number| owner.find(number).unwrap().is_some()));
    // The directory, the summaries, and the last period in four steps.
    assert_eq!(owner.loads, 1 + 10 + 64 + 1_200);

    (owner.now_ms, owner.loads) = (RETENTION_MS, 0);
    for _ in 0..2 {
        assert_eq!(owner.sweep(), 1);
        owner.commit();
    }
    assert_eq!((owner.rows.len(), owner.loads), (0, 0));
}

#[test]
fn e34_a_corrupt_row_never_lets_a_request_run_twice() {
    let receipt = |period| PeriodKey::Receipt(Place::new(period, 0));
    // Whether these still work: a key of the first period, one of the last, and a new one.
    for (row, expected) in [
        (PeriodKey::Summary(0), [true, true, true]),
        (receipt(0), [false, true, true]),
        (receipt(1), [true, false, false]),
        (PeriodKey::Directory, [false, false, false]),
    ] {
        let mut owner = Owner::new();
        for number in 0..2 {
            owner.write(number, RETENTION_MS, true);
            owner.commit();
            owner.take_over();
        }
        owner.rows.get_mut(&row.encode()).unwrap().value = Some("corrupt".into());
        for (number, works) in (0..).zip(expected) {
            match owner.find(number) {
                Ok(found) => assert!(works && found.is_some() == (number < 2), "{row:?}"),
                Err(Abort::Rejected(error)) => {
                    assert!(!works && error.kind() == ErrorKind::Unreadable, "{row:?}")
                }
                Err(reset) => panic!("{reset:?}"),
            }
        }
        owner.now_ms = RETENTION_MS;
        owner.sweep_all();
        assert_eq!(owner.rows.is_empty(), expected[2], "{row:?}");
    }
}
