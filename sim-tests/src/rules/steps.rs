//! Rule M8: capacities, weights, and changes in steps.

use funk::ShardId;
use funk::engine::Input;
use funk::engine::placement::{Balance, Candidate};

use super::harness::{Harness, Options, SHARDS, ms, timing};

/// Four nodes, the first two of which are in the group and have a map in force.
fn two_of_four(capacities: &[u32], max_moves: Option<u32>) -> Harness {
    let capacities = capacities.to_vec();
    let mut harness = Harness::of(
        4,
        2,
        Options {
            capacities,
            max_moves,
            ..Options::default()
        },
    );
    harness.elect(0);
    harness.run(ms(1_000));
    harness
}

fn join(harness: &mut Harness, nodes: &[usize]) {
    harness.group.extend(nodes);
    harness.tell_group();
}

fn owned(harness: &Harness) -> Vec<usize> {
    (0..harness.seats.len())
        .map(|at| harness.owned(at))
        .collect()
}

/// The numbers of shards that the node had, one after the other.
fn counts_of(harness: &mut Harness, at: usize, span: u64) -> Vec<usize> {
    let mut counts = vec![harness.owned(at)];
    for _ in 0..span {
        harness.run(ms(1));
        let count = harness.owned(at);
        if counts.last() != Some(&count) {
            counts.push(count);
        }
    }
    counts
}

pub(super) fn without_a_budget_all_move_at_once() {
    let mut harness = two_of_four(&[], None);
    join(&mut harness, &[2, 3]);
    assert_eq!(counts_of(&mut harness, 2, 3_000), [0, 3]);
    assert_eq!(owned(&harness), [3, 3, 3, 3]);
}

pub(super) fn m8_a_join_moves_so_many_shards_at_a_time() {
    let mut harness = two_of_four(&[], Some(2));
    let before = harness.proposals().len();
    join(&mut harness, &[2, 3]);
    harness.run(ms(3_000));
    assert_eq!(owned(&harness), [3, 3, 3, 3]);
    assert_eq!(
        harness.proposals().len() - before,
        3,
        "six moves, two at a time"
    );
    let rests = harness.log.len();
    harness.run(ms(5_000));
    assert_eq!(harness.log.len(), rests, "and there it rests");
}

pub(super) fn m8_the_next_step_waits_until_what_moved_is_served() {
    let mut harness = two_of_four(&[], Some(1));
    harness.seats[2].slow = true;
    join(&mut harness, &[2]);
    assert!(harness.run_until(ms(1_000), |harness| harness.owned(2) == 1));
    harness.run(timing().acquire_timeout - ms(500));
    assert_eq!(harness.owned(2), 1, "it has not served its first");
    harness.seats[2].slow = false;
    let shards: Vec<_> = std::mem::take(&mut harness.seats[2].acquiring)
        .into_iter()
        .collect();
    let failed = Vec::new();
    harness.input(2, Input::Acquired { shards, failed });
    assert!(harness.run_until(ms(100), |harness| harness.owned(2) == 2));
    harness.run(ms(1_000));
    assert_eq!(owned(&harness), [4, 4, 4, 0]);
}

pub(super) fn m8_a_hook_that_never_ends_does_not_hold_up_the_others_for_ever() {
    let mut harness = two_of_four(&[], Some(1));
    harness.seats[2].slow = true;
    join(&mut harness, &[2]);
    assert!(harness.run_until(ms(1_000), |harness| harness.owned(2) == 1));
    assert!(harness.run_until(
        timing().acquire_timeout + ms(200),
        |harness| harness.owned(2) == 2
    ));
}

pub(super) fn m8_what_must_move_is_not_held_back() {
    let mut harness = two_of_four(&[], Some(1));
    join(&mut harness, &[2, 3]);
    harness.run(ms(6_000));
    assert_eq!(owned(&harness), [3, 3, 3, 3]);
    let before = harness.proposals().len();
    harness.kill(3);
    harness.run(ms(1_500));
    assert_eq!(owned(&harness), [4, 4, 4, 0]);
    assert_eq!(harness.proposals().len() - before, 1, "all three at once");
    let before = harness.proposals().len();
    harness.input(2, Input::Leave);
    harness.run(ms(1_500));
    assert_eq!(owned(&harness), [6, 6, 0, 0]);
    assert_eq!(harness.proposals().len() - before, 1, "all four at once");
}

pub(super) fn m8_a_death_in_the_middle_of_a_change_in_steps() {
    let mut harness = two_of_four(&[], Some(1));
    harness.seats[2].slow = true;
    join(&mut harness, &[2, 3]);
    assert!(harness.run_until(ms(1_000), |harness| harness.owned(2) == 1));
    // n2 has not served what it got: no voluntary move is due, but this one is none.
    harness.kill(1);
    assert!(harness.run_until(ms(1_500), |harness| harness.owned(1) == 0));
    let nobody = |shard: u32| {
        let map = harness.seats[0].engine.committed();
        map.owner(ShardId(shard)).is_none()
    };
    assert!(!(0..SHARDS).any(nobody));
}

pub(super) fn m8_a_new_leader_goes_on_with_the_steps() {
    let mut harness = two_of_four(&[], Some(1));
    join(&mut harness, &[2, 3]);
    assert!(harness.run_until(ms(1_000), |harness| harness.owned(2) == 1));
    harness.elect(1);
    harness.run(ms(3_000));
    assert_eq!(owned(&harness), [3, 3, 3, 3]);
}

pub(super) fn the_load_follows_the_capacities_that_gossip_tells() {
    let mut harness = two_of_four(&[1, 1, 4], None);
    join(&mut harness, &[2]);
    harness.run(ms(1_000));
    assert_eq!(owned(&harness), [2, 2, 8, 0]);
    // It comes back smaller; its new run is told by gossip, and by its first pong perhaps before.
    harness.options.capacities[2] = 1;
    harness.restart(2);
    harness.run(ms(3_000));
    assert_eq!(owned(&harness), [4, 4, 4, 0]);
}

pub(super) fn weights_come_with_the_next_map_and_stay() {
    let mut harness = two_of_four(&[], Some(2));
    let mut weights = vec![1; SHARDS as usize];
    weights[0] = 4;
    let weights: std::sync::Arc<[u32]> = weights.into();
    harness.input(1, Input::SetWeights(Some(weights.clone())));
    harness.run(ms(1_000));
    assert_eq!(
        harness.seats[0].engine.committed().weights(),
        None,
        "n1 does not lead"
    );
    harness.input(0, Input::SetWeights(Some(vec![3; 5].into())));
    harness.input(0, Input::SetWeights(Some(weights.clone())));
    harness.run(ms(2_000));
    for seat in &harness.seats[..2] {
        assert_eq!(seat.engine.committed().weights(), Some(&weights));
    }
    let nodes = [0, 1].map(|at| Candidate {
        instance: harness.seats[at].instance.clone(),
        capacity: 1,
    });
    let balance = Balance::of(harness.seats[0].engine.committed(), &nodes);
    assert!(balance.holds(), "{balance:?}");
    harness.elect(1);
    join(&mut harness, &[2]);
    harness.run(ms(3_000));
    let map = harness.seats[1].engine.committed();
    assert_eq!(map.weights(), Some(&weights), "another leader keeps them");
    assert!(harness.owned(2) > 0);
    harness.input(1, Input::SetWeights(None));
    harness.run(ms(3_000));
    assert_eq!(harness.seats[0].engine.committed().weights(), None);
    assert_eq!(owned(&harness)[..3], [4, 4, 4]);
}
