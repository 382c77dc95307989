use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::engine::map::placement::{Candidate, place};
use crate::types::ids::{BootId, Instance, NodeId, ShardId, WorkerId};

fn nodes(count: u64) -> Vec<Candidate> {
    let instance = |n: u64| Instance {
        node: NodeId::new(&format!("n{n:02}")).unwrap(),
        boot: BootId(1 << 50 | n),
    };
    (0..count)
        .map(|n| Candidate {
            instance: instance(n),
            capacity: 1,
        })
        .collect()
}

/// A map whose owners alternate in the least regular way.
fn scattered(shards: u32, count: u64) -> ShardMap {
    let mut assignment = place(&ShardMap::empty(), shards, &nodes(count), &BTreeSet::new());
    let workers = assignment.members.len() as u32;
    for (shard, owner) in assignment.owners.iter_mut().enumerate() {
        let hash = (shard as u32).wrapping_mul(0x9e37_79b9) >> 7;
        *owner = WorkerId((hash % workers) as u16 + 1);
    }
    ShardMap::empty()
        .apply_assignment(LogIndex(7), &assignment)
        .unwrap()
}

#[test]
fn sizes_stay_within_their_targets() {
    let worst = scattered(10_000, 50);
    let owners = encode_assignment(&worst.assignment(), None).len();
    let members = {
        let mut out = Vec::new();
        put_members(&mut out, worst.members());
        out.len()
    };
    assert!(
        owners - members <= 8_000,
        "{owners} bytes, {members} of them members"
    );
    let contiguous = place(&ShardMap::empty(), 10_000, &nodes(50), &BTreeSet::new());
    let contiguous = encode_assignment(&contiguous, None).len();
    assert!(
        contiguous - members <= 300,
        "{contiguous} bytes, {members} of them members"
    );
    let next = place(&worst, 0, &nodes(49), &BTreeSet::new());
    let delta = encode_assignment(&next, Some(&worst)).len();
    assert!(delta < 2_500, "one node of fifty: {delta} bytes");
}

#[test]
fn one_departure_from_a_thousand_nodes_takes_a_few_bytes_for_each_shard_that_moves() {
    let mut nodes = nodes(1_000);
    nodes.sort_by(|a, b| a.instance.cmp(&b.instance));
    let first = place(&ShardMap::empty(), 1_000_000, &nodes, &BTreeSet::new());
    let map = ShardMap::empty()
        .apply_assignment(LogIndex(7), &first)
        .unwrap();
    nodes.remove(500);
    let next = place(&map, 0, &nodes, &BTreeSet::new());
    let bytes = encode_assignment_in(stored::SHORT_DELTAS, &next, Some(&map));
    assert!(bytes.len() < 4_096, "{} bytes", bytes.len());
    assert!(decode_assignment(&bytes, &map).unwrap() == next);
}

#[test]
fn the_bytes_of_a_short_delta_stand_still() {
    let first = place(&ShardMap::empty(), 6, &nodes(3), &BTreeSet::new());
    let map = ShardMap::empty()
        .apply_assignment(LogIndex(7), &first)
        .unwrap();
    let next = place(&map, 0, &nodes(2), &BTreeSet::new());
    let bytes = encode_assignment_in(stored::SHORT_DELTAS, &next, Some(&map));
    // Form and base; one goes, the third; none comes; two runs of one shard.
    assert_eq!(bytes[..], [2, 7, 1, 2, 0, 4, 1, 1, 0, 1, 2]);
    assert_eq!(version_of(&bytes), 3);
    assert_eq!(version_of(&encode_assignment_in(2, &next, Some(&map))), 1);
}

#[test]
fn a_single_move_is_found_wherever_it_is() {
    let map = scattered(100, 4);
    for shard in 0..100 {
        let mut next = map.assignment();
        next.owners[shard] = WorkerId(0);
        let bytes = encode_assignment_in(stored::SHORT_DELTAS, &next, Some(&map));
        // Form and base; no member goes or comes; one run of one shard without an owner.
        assert_eq!(bytes[..], [2, 7, 0, 0, shard as u8, 1, 0]);
    }
}

#[test]
fn a_delta_against_another_map_is_refused() {
    let map = scattered(2_000, 20);
    let next = place(&map, 0, &nodes(19), &BTreeSet::new());
    let bytes = encode_assignment(&next, Some(&map));
    assert_eq!(bytes[0], DELTA, "a twentieth changes: the delta is shorter");
    assert_eq!(decode_assignment(&bytes, &map).unwrap(), next);
    let other = ShardMap::empty()
        .apply_assignment(LogIndex(8), &map.assignment())
        .unwrap();
    assert_eq!(
        decode_assignment(&bytes, &other),
        Err(MapDecodeError::OtherBase {
            found: LogIndex(7),
            expected: LogIndex(8)
        })
    );
}

/// Found by fuzzing: it was read, but could not be written again.
#[test]
fn a_delta_that_leaves_shards_to_somebody_who_went_is_refused() {
    let map = scattered(40, 4);
    let mut next = map.assignment();
    next.members.remove(2);
    let mut bytes = vec![DELTA];
    put_number(&mut bytes, map.index().0);
    put_members(&mut bytes, &next.members);
    let refused = decode_assignment(&bytes, &map).unwrap_err();
    let MapDecodeError::Inconsistent(AssignmentError::UnknownWorker { shard, worker }) = refused
    else {
        panic!("{refused:?}");
    };
    assert_eq!((map.worker(shard), worker), (WorkerId(3), WorkerId(3)));
}

#[test]
fn lookups_survive_the_way_through_bytes() {
    let map = scattered(3_000, 7);
    let decoded = decode_map(&encode_map(&map)).unwrap();
    assert_eq!(decoded, map);
    assert_eq!(decoded.epoch(ShardId(5)), Epoch(7));
    assert_eq!(
        decode_map(&encode_map(&ShardMap::empty())).unwrap(),
        ShardMap::empty()
    );
}

proptest! {
    #[test]
    fn any_map_comes_back(shards in 1u32..3_000, count in 1u64..60, gone in 0u64..10, weighted in any::<bool>()) {
        let mut assignment = scattered(shards, count).assignment();
        assignment.weights = weighted.then(|| (0..shards).map(|s| s % 5 + 1).collect());
        let map = ShardMap::empty().apply_assignment(LogIndex(3), &assignment).unwrap();
        let next = place(&map, 0, &nodes(count.saturating_sub(gone)), &BTreeSet::new());
        let map = map.apply_assignment(LogIndex(900), &next).unwrap();
        prop_assert_eq!(&decode_map(&encode_map(&map)).unwrap(), &map);
        let full = encode_assignment(&next, None);
        prop_assert_eq!(&decode_assignment(&full, &ShardMap::empty()).unwrap(), &next);
        let delta = encode_assignment(&next, Some(&map));
        prop_assert!(delta.len() <= full.len());
        prop_assert_eq!(decode_assignment(&delta, &map).unwrap(), next);
    }

    /// Each node goes or never comes (0), stays or comes (1), or restarts (2).
    #[test]
    fn any_change_of_members_comes_back(fates in prop::collection::vec(0u64..3, 12), at in 0usize..24, byte in 0u8..12) {
        let map = scattered(100, 8);
        let there = nodes(12).into_iter().zip(fates).filter(|(_, fate)| *fate > 0);
        let there: Vec<_> = there.map(|(mut node, fate)| {
            node.instance.boot.0 += fate - 1;
            node
        }).collect();
        let next = place(&map, 0, &there, &BTreeSet::new());
        let mut bytes = delta::encode(&next, &map, true);
        prop_assert_eq!(decode_assignment(&bytes, &map).unwrap(), next);
        let at = at % bytes.len();
        bytes[at] = byte;
        // Damage does not make it panic.
        let _ = decode_assignment(&bytes, &map);
    }

    /// Any shards may move between any owners, including no owner.
    #[test]
    fn any_delta_comes_back(
        moves in prop::collection::btree_map(0usize..1_500, 0u16..5, 0..120),
        stay in any::<bool>(),
    ) {
        let map = scattered(1_500, 4);
        let mut next = map.assignment();
        for (shard, worker) in moves {
            next.owners[shard] = WorkerId(worker);
        }
        if !stay {
            next.members.retain(|member| member.worker != WorkerId(3));
            next.owners.iter_mut().filter(|owner| **owner == WorkerId(3)).for_each(|owner| *owner = WorkerId(0));
        }
        let bytes = encode_assignment(&next, Some(&map));
        prop_assert_eq!(decode_assignment(&bytes, &map).unwrap(), next);
    }

    #[test]
    fn hostile_bytes_are_errors_or_maps_that_come_back(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        if let Ok(map) = decode_map(&bytes) {
            prop_assert_eq!(decode_map(&encode_map(&map)).unwrap(), map);
        }
        let base = scattered(100, 3);
        if let Ok(assignment) = decode_assignment(&bytes, &base) {
            let again = encode_assignment(&assignment, Some(&base));
            prop_assert_eq!(decode_assignment(&again, &base).unwrap(), assignment);
        }
    }

    #[test]
    fn damaged_maps_never_panic(at in 0usize..4_000, byte in any::<u8>(), cut in 0usize..4_000) {
        let mut bytes = encode_map(&scattered(3_000, 9)).to_vec();
        let len = bytes.len();
        bytes[at % len] = byte;
        let _ = decode_map(&bytes);
        bytes.truncate(cut % len);
        let _ = decode_map(&bytes);
    }
}
