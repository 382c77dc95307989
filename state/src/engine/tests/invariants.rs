//! The invariants notice a corrupt [`Shard`].

use funk::{Epoch, ShardId};

use super::at;
use crate::engine::*;
use crate::store::batch::Change;

/// Takes one step of a shard with a locked record and a second caller that waits for it.
fn corrupted(corrupt: impl FnOnce(&mut Shard, &RecordKey)) {
    let (mut shard, key) = (
        Shard::new(ShardId(0)),
        RecordKey::entity("k", b"1").unwrap(),
    );
    shard.acquire(Epoch(1), vec![(key.clone(), Default::default())], at(0));
    shard.claimed(shard.pending_claim().unwrap());
    for _ in 0..2 {
        shard.lock(Epoch(1), &key, Access::Lock, at(0)).unwrap();
    }
    while shard.poll_output().is_some() {}
    corrupt(&mut shard, &key);
    while shard.poll_output().is_some() {}
}

#[test]
#[should_panic(expected = "waits although it could enter")]
fn a_lost_wake_up() {
    corrupted(|shard, key| {
        let slot = shard.slots.get_mut(key).unwrap();
        slot.leave(Ticket(1), &mut shard.outputs);
    });
}

#[test]
#[should_panic(expected = "the shard's size is out of date")]
fn an_eviction_that_is_not_counted() {
    corrupted(|shard, _| shard.slots.clear());
}

#[test]
#[should_panic(expected = "counts as unsaved")]
fn a_row_that_outlives_its_commit() {
    corrupted(|shard, key| {
        let batch = shard.append(vec![Change::new(key.0.clone(), None, None)]);
        shard.unsaved.add_row(batch, "row".into(), None);
        shard.take_batch(&mut (1 << 20)).unwrap();
        shard.batches.acknowledge();
    });
}
