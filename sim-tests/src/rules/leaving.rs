//! Rules M5, M13 and S7 where more than one node leaves, or nobody is there who could let it go.

use std::time::Duration;

use funk::engine::{Input, MemberChange, NodeState};

use super::harness::{Harness, ms, name, raft_id, timing};

/// Longer than anything here takes, and than gossip takes to give a silent node up.
const LONG: Duration = ms(5_000);

/// Time passes. Who has left stops, and takes its vote along; answers whether all these have.
fn gone(harness: &mut Harness, within: Duration, nodes: &[usize]) -> bool {
    let end = harness.now + within;
    while harness.now < end && !nodes.iter().all(|&at| harness.seats[at].left) {
        harness.run(ms(1));
        for at in 0..harness.seats.len() {
            if harness.seats[at].left && harness.seats[at].alive {
                let seat = &harness.seats[at];
                assert!(seat.open.is_empty(), "n{at} has put down what it had");
                assert!(seat.closing.is_empty(), "n{at} has released it");
                harness.kill(at);
            }
        }
        count_votes(harness);
    }
    nodes.iter().all(|&at| harness.seats[at].left)
}

/// Most of the group are there, or nothing is decided.
fn count_votes(harness: &mut Harness) {
    let there = harness.group.iter().filter(|&&at| harness.seats[at].alive);
    let quorum = there.count() * 2 > harness.group.len();
    (harness.quorum, harness.commits) = (quorum, quorum);
}

fn changes_of_voters(harness: &Harness) -> Vec<&MemberChange> {
    let changes = harness.seats.iter().flat_map(|seat| &seat.changes);
    let all = harness.group.len();
    changes.filter(|change| change.voters.len() < all).collect()
}

/// Nobody owns anything by the map in force, and nobody was asked out of the group.
fn ended_together(harness: &Harness, last: usize) {
    let map = harness.seats[last].engine.committed();
    assert!(map.members().is_empty(), "the last map names nobody");
    assert_eq!(changes_of_voters(harness), [] as [&MemberChange; 0]);
}

pub(super) fn m13_when_all_leave_each_puts_its_shards_down_and_the_leader_goes_last() {
    let mut harness = Harness::settled(4, 4);
    (0..4).for_each(|at| harness.input(at, Input::Leave));
    assert!(gone(&mut harness, ms(1_000), &[1, 2, 3]));
    assert!(!harness.seats[0].left, "somebody may not have heard it");
    assert!(gone(&mut harness, ms(500), &[0]));
    ended_together(&harness, 0);
    assert!(harness.seats.iter().all(|seat| seat.engine.is_dismissed()));
}

pub(super) fn m13_nobody_goes_before_all_have_put_their_shards_down() {
    let mut harness = Harness::settled(4, 4);
    harness.seats[2].busy = true;
    (0..4).for_each(|at| harness.input(at, Input::Leave));
    harness.run(timing().drain_timeout - ms(100));
    assert!(!harness.seats.iter().any(|seat| seat.left));
    assert!(harness.is_leased(2), "it may call and propose");
    harness.let_go(2);
    assert!(gone(&mut harness, ms(1_000), &[0, 1, 2, 3]));
    ended_together(&harness, 0);
}

pub(super) fn m13_nodes_that_are_told_one_after_the_other_go_together() {
    let mut harness = Harness::settled(4, 4);
    for at in [2, 0, 3, 1] {
        harness.input(at, Input::Leave);
        harness.run(ms(300));
    }
    assert!(gone(&mut harness, ms(1_500), &[0, 1, 2, 3]));
    ended_together(&harness, 0);
}

pub(super) fn m13_a_leader_that_dies_meanwhile_is_replaced() {
    // Before the last map, while it is pending, and when it is in force.
    for at in [ms(10), ms(240), ms(600)] {
        let mut harness = Harness::settled(4, 4);
        harness.seats[3].busy = at == ms(240);
        (0..4).for_each(|at| harness.input(at, Input::Leave));
        // All messages to and from it are lost: nobody has heard that it may go.
        if at == ms(600) {
            harness.run(ms(200));
            harness.isolate(0);
        }
        harness.run(at);
        harness.kill(0);
        count_votes(&mut harness);
        harness.run(ms(150));
        harness.elect(1);
        harness.let_go(3);
        assert!(gone(&mut harness, LONG, &[1, 2, 3]), "{at:?}");
        ended_together(&harness, 1);
    }
}

pub(super) fn m13_who_stays_takes_everything_and_the_group() {
    let mut harness = Harness::settled(4, 4);
    (0..3).for_each(|at| harness.input(at, Input::Leave));
    assert!(harness.run_until(ms(1_000), |harness| harness.owned(3) == 12));
    assert!(harness.run_until(ms(500), |harness| !harness.seats[0].transfers.is_empty()));
    assert_eq!(harness.seats[0].transfers[0].node, name(3), "n3 stays");
    harness.elect(3);
    assert!(harness.run_until(ms(2_000), |harness| !harness.seats[3].changes.is_empty()));
    let change = harness.seats[3].changes.last().unwrap();
    assert_eq!(change.voters, [raft_id(3)].into(), "all three at once");
    assert!(!harness.seats.iter().any(|seat| seat.left));
    harness.group = vec![3];
    harness.tell_group();
    harness.input(3, Input::MembersChanged { done: true });
    assert!(gone(&mut harness, ms(500), &[0, 1, 2]));
    assert_eq!(harness.seats[3].engine.state(), NodeState::Operational);
}

pub(super) fn m13_one_that_stands_still_for_a_moment_stays() {
    let mut harness = Harness::settled(3, 3);
    harness.isolate(2);
    harness.run(ms(100));
    (0..2).for_each(|at| harness.input(at, Input::Leave));
    harness.run(ms(700));
    harness.cut.clear();
    assert!(harness.run_until(ms(2_000), |harness| harness.owned(2) == 12));
    assert!(!harness.seats[0].left && !harness.seats[1].left);
}

pub(super) fn s7_without_a_quorum_shards_are_put_down_when_the_lease_has_lapsed() {
    let mut harness = Harness::settled(3, 3);
    harness.kill(0);
    harness.kill(1);
    count_votes(&mut harness);
    harness.input(2, Input::Leave);
    harness.run(ms(100));
    assert!(!harness.seats[2].open.is_empty(), "it serves while it may");
    harness.run(timing().lease);
    assert!(harness.seats[2].open.is_empty());
    assert!(!harness.seats[2].left, "a leader may be elected yet");
    assert!(gone(&mut harness, LONG, &[2]));
    assert!(!harness.seats[2].engine.is_dismissed(), "it is missed");
}

pub(super) fn s7_a_node_whose_time_is_up_puts_its_shards_down_and_goes() {
    let mut harness = Harness::settled(3, 3);
    // The log stands still: nobody is given anything.
    harness.commits = false;
    harness.seats[2].busy = true;
    harness.input(2, Input::Leave);
    harness.run(ms(500));
    assert_eq!(harness.seats[2].open.len(), 4);
    harness.input(2, Input::ShutdownTimeout);
    assert!(harness.seats[2].open.is_empty());
    harness.run(ms(100));
    assert!(!harness.seats[2].left, "guards are in flight");
    harness.let_go(2);
    assert!(harness.seats[2].left && !harness.seats[2].engine.is_dismissed());
    harness.kill(2);
    harness.commits = true;
    assert!(harness.run_until(ms(2_000), |harness| harness.owned(2) == 0));
    assert_eq!(
        harness.seats[0].open.len() + harness.seats[1].open.len(),
        12
    );
}
