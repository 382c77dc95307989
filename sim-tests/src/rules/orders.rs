//! Rules M14 and M16: shards that an operator pins or freezes, and shards that move for the work that they make.

use std::collections::BTreeMap;

use funk::engine::{Input, Order, OrderError, Progress};
use funk::{Balance, NodeId, NodeState, ShardId};

use super::harness::{Harness, Options, SHARDS, ms, name};

fn order(harness: &mut Harness, order: &Order) -> Progress {
    let leader = harness.leader.expect("somebody leads");
    harness.input(leader, Input::Order(order.clone()));
    harness.seats[leader].engine.progress(order)
}

fn owner(harness: &Harness, shard: u32) -> Option<NodeId> {
    let leader = harness.leader.expect("somebody leads");
    let map = harness.seats[leader].engine.committed();
    map.owner(ShardId(shard)).map(|owner| owner.node.clone())
}

fn owned(harness: &Harness) -> Vec<usize> {
    let seats = 0..harness.seats.len();
    seats.map(|at| harness.owned(at)).collect()
}

pub(super) fn m14_a_pinned_shard_goes_to_its_node_and_comes_back_to_it() {
    let mut harness = Harness::settled(3, 3);
    let shard = (0..SHARDS).find(|&shard| owner(&harness, shard) == Some(name(0)));
    let shard = shard.expect("n0 has some");
    let pin = Order::Pin {
        shard: ShardId(shard),
        node: Some(name(2)),
    };
    assert_eq!(order(&mut harness, &pin), Progress::Going);
    assert!(harness.run_until(ms(1_000), |harness| owner(harness, shard) == Some(name(2))));
    harness.run(ms(500));
    assert_eq!(order(&mut harness, &pin), Progress::Done);
    assert_eq!(owned(&harness), [4, 4, 4], "the others make up for it");
    harness.kill(2);
    harness.run(ms(1_500));
    assert_eq!(owned(&harness), [6, 6, 0], "nothing waits for its node");
    harness.restart(2);
    harness.run(ms(2_500));
    assert_eq!(owner(&harness, shard), Some(name(2)));
    assert_eq!(owned(&harness), [4, 4, 4]);
    let unknown = Order::Pin {
        shard: ShardId(0),
        node: Some(NodeId::new("n9").expect("a name")),
    };
    let refused = order(&mut harness, &unknown);
    assert!(
        matches!(refused, Progress::Refused(OrderError::UnknownNode(_))),
        "{refused:?}"
    );
}

pub(super) fn m14_frozen_shards_move_only_if_their_owner_goes() {
    let mut harness = Harness::settled(4, 3);
    order(&mut harness, &Order::Freeze);
    harness.run(ms(300));
    harness.group.push(3);
    harness.tell_group();
    harness.run(ms(1_500));
    assert_eq!(owned(&harness), [4, 4, 4, 0], "who comes waits");
    assert_eq!(harness.seats[3].engine.state(), NodeState::Operational);
    // The order outlives its leader.
    harness.kill(0);
    harness.elect(1);
    harness.run(ms(2_000));
    assert_eq!(
        harness.owned(1) + harness.owned(2) + harness.owned(3),
        SHARDS as usize
    );
    assert!(
        harness.owned(1) >= 4 && harness.owned(2) >= 4,
        "{:?}",
        owned(&harness)
    );
    let rests = harness.proposals().len();
    harness.run(ms(2_000));
    assert_eq!(harness.proposals().len(), rests);
    order(&mut harness, &Order::Thaw);
    harness.run(ms(1_500));
    assert_eq!(owned(&harness), [0, 4, 4, 4]);
}

pub(super) fn m16_shards_move_for_a_load_that_is_worth_it_and_for_no_other() {
    let options = || Options {
        balance: Balance::Measured,
        ..Options::default()
    };
    // One of two nodes has half as much again as the other. Weights set by hand would move a shard for that, which relieves
    // the busy one of a sixth.
    let mut two = Harness::settled_with(2, 2, options());
    let rests = two.proposals().len();
    let loads: Vec<u32> = (0..SHARDS)
        .map(|shard| match owner(&two, shard) == Some(name(0)) {
            true => 100,
            false => 65,
        })
        .collect();
    two.input(0, Input::SetLoads(loads.into()));
    two.run(ms(500));
    assert_eq!(two.proposals().len(), rests, "that is not worth a move");

    let mut harness = Harness::settled_with(3, 3, options());
    let rests = harness.proposals().len();
    let measure = |harness: &mut Harness, hot: &dyn Fn(u32) -> u32| {
        let loads: Vec<u32> = (0..SHARDS).map(hot).collect();
        harness.input(0, Input::SetLoads(loads.into()));
        harness.run(ms(500));
    };
    for round in 0..5 {
        measure(&mut harness, &|shard| 100 + (shard * 7 + round * 5) % 11);
    }
    assert_eq!(
        harness.proposals().len(),
        rests,
        "no two measurements are alike"
    );
    let before: BTreeMap<u32, bool> = (0..SHARDS)
        .map(|shard| (shard, owner(&harness, shard) == Some(name(0))))
        .collect();
    let hot = |shard: u32| if before[&shard] { 250 } else { 25 };
    measure(&mut harness, &hot);
    let hot_there = |harness: &Harness| {
        let hot = (0..SHARDS).filter(|shard| before[shard]);
        hot.filter(|&shard| owner(harness, shard) == Some(name(0)))
            .count()
    };
    assert!(hot_there(&harness) <= 2, "the hot ones are spread");
    let moved = harness.proposals().len();
    for round in 0..5 {
        measure(&mut harness, &|shard| hot(shard) + (shard + round) % 5);
    }
    assert_eq!(harness.proposals().len(), moved, "and there it rests");
}
