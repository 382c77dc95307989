//! Rules M4 and M5, and what engines do about M1.

use funk::engine::{Input, MemberChange, NodeState};

use super::harness::{Harness, ms, name, raft_id, timing};

pub(super) fn m1_a_refused_change_is_asked_for_again_but_not_at_once() {
    let mut harness = Harness::settled(4, 4);
    let before = harness.seats[0].changes.len();
    harness.input(2, Input::Leave);
    assert!(harness.run_until(ms(2_000), |harness| harness.seats[0].changes.len() > before));
    harness.run(ms(200));
    assert_eq!(
        harness.seats[0].changes.len(),
        before + 1,
        "one change at a time"
    );
    harness.input(0, Input::MembersChanged { done: false });
    harness.run(ms(5));
    assert_eq!(harness.seats[0].changes.len(), before + 1);
    harness.run(timing().election_max);
    assert_eq!(harness.seats[0].changes.len(), before + 2);
}

pub(super) fn m2_a_voter_that_leaves_stays_where_the_others_alone_would_be_no_quorum() {
    let mut harness = Harness::settled(3, 3);
    harness.kill(1);
    assert!(harness.run_until(ms(2_000), |harness| harness.owned(1) == 0));
    harness.input(2, Input::Leave);
    assert!(harness.run_until(ms(2_000), |harness| harness.owned(2) == 0));
    harness.run(ms(1_000));
    let without = |change: &MemberChange| !change.voters.contains(&raft_id(2));
    let changes = &harness.seats[0].changes;
    assert!(
        !changes.iter().any(without),
        "n0 would need n1: {changes:?}"
    );
    assert!(!harness.seats[2].left, "n0 needs its vote");
    harness.restart(1);
    let has_left = |harness: &Harness| harness.seats[2].left;
    assert!(harness.run_until(ms(3_000), has_left), "with n1 it may go");
}

pub(super) fn m4_deaths_within_the_settling_time_become_one_map() {
    let mut harness = Harness::settled(5, 4);
    let before = harness.decided().len();
    harness.kill(2);
    harness.run(ms(10));
    harness.kill(3);
    assert!(harness.run_until(ms(2_000), |harness| harness.owned(0) == 6));
    assert_eq!(harness.decided().len(), before + 1);
}

pub(super) fn m5_one_of_three_is_drained_and_dismissed_with_its_vote() {
    let mut harness = Harness::settled(3, 3);
    let before = harness.seats[0].changes.len();
    harness.input(2, Input::Leave);
    assert!(harness.run_until(ms(1_000), |harness| harness.seats[2].left));
    assert!(harness.owned(2) == 0 && harness.seats[2].engine.is_dismissed());
    harness.kill(2);
    harness.run(timing().replace_after * 2);
    assert_eq!(harness.seats[0].changes[before..], []);
}

pub(super) fn m5_one_of_four_is_drained_removed_and_dismissed() {
    let mut harness = Harness::settled(4, 4);
    harness.input(2, Input::Leave);
    assert_eq!(harness.seats[2].engine.state(), NodeState::Stopping);
    assert!(harness.run_until(ms(1_000), |harness| harness.owned(2) == 0));
    assert!(!harness.seats[2].left, "it is in the raft group still");
    assert!(harness.run_until(ms(1_500), |harness| !harness.seats[0].changes.is_empty()));
    let change = harness.seats[0]
        .changes
        .last()
        .expect("it is to be removed")
        .clone();
    assert!(!change.members.contains_key(&raft_id(2)) && !change.voters.contains(&raft_id(2)));
    harness.group = vec![0, 1, 3];
    harness.tell_group();
    harness.input(0, Input::MembersChanged { done: true });
    assert!(harness.run_until(ms(200), |harness| harness.seats[2].left));
}

pub(super) fn m5_a_leader_that_leaves_gives_its_shards_away_and_then_leadership() {
    let mut harness = Harness::settled(3, 3);
    harness.input(0, Input::Leave);
    assert!(harness.run_until(ms(1_000), |harness| harness.owned(0) == 0));
    assert!(harness.run_until(ms(100), |harness| !harness.seats[0].transfers.is_empty()));
    assert_ne!(harness.seats[0].transfers[0].node, name(0));
}

pub(super) fn m5_the_last_node_may_leave_alone() {
    let mut harness = Harness::settled(1, 1);
    harness.input(0, Input::Leave);
    assert!(harness.run_until(ms(1_000), |harness| harness.seats[0].left));
    assert!(harness.seats[0].open.is_empty(), "drained like any other");
}
