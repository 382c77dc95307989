//! Loom tests of the serving table and the lease cell. Loom runs each test for every thread interleaving, and for every stale
//! value that a read may return.
//!
//! The simulations run each node on one thread, so they do not exercise these atomics. Each property is followed by a
//! deliberate fault that it must detect.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use loom::cell::Cell;
use loom::sync::atomic::AtomicU64;
use loom::thread;
use tokio::sync::mpsc;

use super::atomic::Word;
use super::lease_cell::LeaseCell;
use super::serving_table::{Entry, ServingTable, TableRef};
use crate::engine::LeaseView;
use crate::types::ids::{Epoch, ShardId};
use crate::types::time::Time;

const SHARD: ShardId = ShardId(0);

/// Fault: every operation uses relaxed ordering.
const UNORDERED: u8 = 0;
/// Fault: incrementing the guard count always reports the shard as open.
const HASTY: u8 = 1;

/// An atomic with a deliberate fault.
#[derive(Default)]
struct Wrong<const FAULT: u8>(AtomicU64);

impl<const FAULT: u8> Wrong<FAULT> {
    fn order(order: Ordering) -> Ordering {
        if FAULT == UNORDERED {
            Ordering::Relaxed
        } else {
            order
        }
    }
}

impl<const FAULT: u8> Word for Wrong<FAULT> {
    fn load(&self, order: Ordering) -> u64 {
        self.0.load(Self::order(order))
    }
    fn store(&self, value: u64, order: Ordering) {
        self.0.store(value, Self::order(order));
    }
    fn fetch_add(&self, value: u64, order: Ordering) -> u64 {
        let before = self.0.fetch_add(value, Self::order(order));
        before | u64::from(FAULT == HASTY) << 63
    }
    fn fetch_sub(&self, value: u64, order: Ordering) -> u64 {
        self.0.fetch_sub(value, Self::order(order))
    }
    fn fetch_and(&self, value: u64, order: Ordering) -> u64 {
        self.0.fetch_and(value, Self::order(order))
    }
    fn fetch_or(&self, value: u64, order: Ordering) -> u64 {
        self.0.fetch_or(value, Self::order(order))
    }
}

/// Loom's preemption bound. Without one, a test with three threads takes minutes. Loom's documentation finds two or three
/// enough for most bugs.
const PREEMPTIONS: usize = 3;

fn in_every_order(run: impl Fn() + Send + Sync + 'static) {
    let mut model = loom::model::Builder::new();
    model.preemption_bound = Some(PREEMPTIONS);
    model.check(run);
}

fn table<W: Word>() -> (Arc<ServingTable<W>>, mpsc::UnboundedReceiver<ShardId>) {
    let (sender, receiver) = mpsc::unbounded_channel();
    let table = Arc::new(ServingTable::new(1, sender));
    table.open(SHARD, Epoch(1));
    (table, receiver)
}

/// Rule S2: no request touches a closed and drained shard until it is reopened under a new epoch, and every completed drain is
/// reported.
fn hand_over<W: Word + 'static>() {
    in_every_order(|| {
        let (table, mut drained) = table::<W>();
        // Stands in for the shard's data: the epoch that may access it now.
        #[allow(clippy::arc_with_non_send_sync, reason = "loom sees that nobody races")]
        let owner = Arc::new(Cell::new(1));
        let requests = [(); 2].map(|()| {
            let (table, owner) = (table.clone(), owner.clone());
            thread::spawn(move || {
                if let Some(entry) = table.enter(SHARD) {
                    assert_eq!(owner.get(), entry.epoch.0);
                }
            })
        });
        let mut has_drained = || {
            std::iter::from_fn(|| drained.try_recv().ok()).any(|shard| {
                // Receiving a message synchronizes with its sender, but loom does not model tokio's channel. A
                // read-modify-write of the word, which always sees the latest value, stands in for that.
                table.cancel(shard);
                table.is_drained(shard)
            })
        };
        table.close(SHARD);
        let was_quick = has_drained();
        if was_quick {
            owner.set(2);
            table.open(SHARD, Epoch(2));
        }
        for request in requests {
            request.join().unwrap();
        }
        assert!(was_quick || has_drained(), "nobody tells that it drained");
    });
}

#[test]
fn s2_who_drained_is_out() {
    hand_over::<AtomicU64>();
}

#[test]
#[should_panic]
fn a_request_that_does_not_look_again_after_it_is_counted_is_seen() {
    hand_over::<Wrong<HASTY>>();
}

#[test]
#[should_panic]
fn a_serving_table_without_order_is_seen() {
    hand_over::<Wrong<UNORDERED>>();
}

fn view(generation: u64, until: u64) -> LeaseView {
    let until = Time(until);
    LeaseView { generation, until }
}

/// Rule S6: a guard of an expired lease never sees the expiry time of a later lease.
fn renew<W: Word + 'static>() {
    in_every_order(|| {
        let lease = Arc::new(LeaseCell::<W>::default());
        lease.store(view(1, 100));
        let guard = {
            let lease = lease.clone();
            thread::spawn(move || assert!(lease.until(1) <= Some(Time(150))))
        };
        lease.store(view(1, 150));
        lease.store(view(2, 300));
        guard.join().unwrap();
        assert_eq!(lease.until(1), None);
    });
}

#[test]
fn s6_a_guard_never_sees_the_end_of_a_later_lease() {
    renew::<AtomicU64>();
}

#[test]
#[should_panic]
fn a_lease_cell_without_order_is_seen() {
    renew::<Wrong<UNORDERED>>();
}

type Table = Arc<ServingTable<AtomicU64>>;
type Enter = fn(&LeaseCell<AtomicU64>, &Table) -> Option<(Entry<Table>, u64)>;

/// Rules S4 and S6: the lease expires at 100, the shard is closed because another node owns it, and a new lease arrives. A
/// request that entered earlier must not keep the shard under the new lease.
fn lapse(enter: Enter) {
    in_every_order(move || {
        let (table, _drained) = table();
        let lease = Arc::new(LeaseCell::default());
        lease.store(view(1, 100));
        let request = {
            let (table, lease) = (table.clone(), lease.clone());
            thread::spawn(move || enter(&lease, &table))
        };
        table.close(SHARD);
        lease.store(view(2, 300));
        let guard = request.join().unwrap();
        let holds = guard.is_some_and(|(_entry, generation)| lease.until(generation).is_some());
        assert!(!holds, "a guard on a shard that is another's");
    });
}

#[test]
fn s4_nobody_takes_a_shard_along_into_the_next_lease() {
    lapse(|lease, table| lease.enter(table, SHARD, || Time(50)));
}

#[test]
#[should_panic(expected = "a guard on a shard that is another's")]
fn a_lease_that_is_looked_at_only_after_the_entry_is_seen() {
    lapse(|lease, table| {
        let entry = table.enter(SHARD)?;
        let generation = (1..=2).find(|&generation| lease.until(generation).is_some())?;
        Some((entry, generation))
    });
}
