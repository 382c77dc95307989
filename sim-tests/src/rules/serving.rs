//! Rules S1 to S6 and S8, and what goes on meanwhile.

use funk::Epoch;
use funk::engine::membership::MemberState;
use funk::engine::{Event, Input, Leadership, NodeState};
use funk::ids::LogIndex;

use super::harness::{Harness, ms, name, timing};

pub(super) fn s1_s2_what_a_proposal_takes_is_closed_at_once_and_acknowledged_when_it_has_drained() {
    let mut harness = Harness::settled(3, 2);
    harness.seats[1].busy = true;
    harness.group = vec![0, 1, 2];
    harness.tell_group();
    assert!(harness.run_until(ms(1_000), Harness::pending));
    harness.run(ms(100));
    assert_eq!(
        harness.seats[1].open.len(),
        4,
        "two are closed, four are served without a pause"
    );
    assert_eq!(harness.ack(1), None);
    let proposal = harness.seats[1].engine.pending().unwrap().map.index();
    harness.let_go(1);
    assert_eq!(
        harness.ack(1),
        Some(proposal),
        "it is acknowledged the moment the drain ends"
    );
    harness.run(ms(100));
    assert_eq!(harness.owned(2), 4);
}

pub(super) fn s1_what_a_void_proposal_took_comes_back_through_acquire() {
    let mut harness = Harness::settled(3, 2);
    harness.seats[0].busy = true;
    harness.group = vec![0, 1, 2];
    harness.tell_group();
    assert!(harness.run_until(ms(1_000), Harness::pending));
    harness.run(ms(10));
    let epochs: Vec<Epoch> = harness.seats[1].open.values().copied().collect();
    assert_eq!(epochs.len(), 4);
    // n2 goes before the change is decided: the next proposal gives back what n1 had let go.
    harness.kill(2);
    harness.seats[1].slow = true;
    assert!(harness.run_until(ms(2_000), |harness| harness.seats[1].acquiring.len() == 2));
    assert_eq!(harness.seats[1].open.len(), 4, "not before acquire returns");
    for (shard, epoch) in std::mem::take(&mut harness.seats[1].acquiring) {
        assert!(
            epochs.contains(&epoch),
            "the token is the same: nobody else ever had it"
        );
        harness.input(
            1,
            Input::Acquired {
                shards: vec![(shard, epoch)],
                failed: Vec::new(),
            },
        );
    }
    assert_eq!(harness.seats[1].open.len(), 6);
}

pub(super) fn s2_no_ack_while_what_an_earlier_step_took_is_draining() {
    let mut harness = Harness::settled(3, 2);
    harness.seats[1].busy = true;
    harness.group = vec![0, 1, 2];
    harness.tell_group();
    assert!(harness.run_until(ms(1_000), Harness::pending));
    let first = harness.seats[1].engine.pending().unwrap().map.index();
    // A new leader supersedes it with the same: n1 loses nothing in this step.
    harness.elect(0);
    let superseded = |harness: &Harness| {
        harness.seats[1]
            .engine
            .pending()
            .is_some_and(|p| p.map.index() > first)
    };
    assert!(harness.run_until(ms(200), superseded));
    harness.run(ms(50));
    assert_eq!(harness.ack(1), None);
    harness.let_go(1);
    assert!(harness.ack(1) > Some(first));
}

pub(super) fn s3_what_was_taken_while_acquire_ran_is_not_opened() {
    let mut harness = Harness::settled(3, 2);
    harness.seats[2].slow = true;
    harness.group = vec![0, 1, 2];
    harness.tell_group();
    assert!(harness.run_until(ms(1_000), |harness| harness.seats[2].acquiring.len() == 4));
    // Meanwhile it is drained.
    harness.input(2, Input::Leave);
    assert!(harness.run_until(ms(1_000), |harness| harness.seats[2].closing.len() == 4));
    for (shard, epoch) in std::mem::take(&mut harness.seats[2].acquiring) {
        harness.input(
            2,
            Input::Acquired {
                shards: vec![(shard, epoch)],
                failed: Vec::new(),
            },
        );
    }
    assert!(harness.seats[2].open.is_empty());
    assert_eq!(harness.ack(2), None, "nor acknowledged while the hook runs");
    harness.let_go(2);
    assert!(harness.ack(2).is_some());
}

pub(super) fn s3_acquire_waits_until_the_same_shard_is_released() {
    let mut harness = Harness::settled(3, 2);
    harness.seats[1].busy = true;
    harness.group = vec![0, 1, 2];
    harness.tell_group();
    assert!(harness.run_until(ms(1_000), Harness::pending));
    harness.run(ms(5));
    harness.seats[1].slow = true;
    // What it does not drain stays: it comes back once it has been released, not before.
    assert!(harness.run_until(ms(2_000), |harness| !harness.pending()));
    assert!(harness.seats[1].acquiring.is_empty());
    harness.let_go(1);
    assert_eq!(harness.seats[1].acquiring.len(), 2);
}

pub(super) fn s4_nothing_is_served_past_the_lease() {
    let mut harness = Harness::settled(3, 3);
    harness.isolate(2);
    let cut = harness.now;
    harness.run(timing().lease);
    assert!(harness.seats[2].lease.until <= cut + timing().lease);
    assert_eq!(harness.seats[2].engine.state(), NodeState::Resharding);
    let lapsed = |event: &Event| {
        matches!(
            event,
            Event::StateChanged {
                to: NodeState::Resharding,
                ..
            }
        )
    };
    assert!(
        harness.seats[2].events.iter().any(lapsed),
        "the moment of the lapse is told"
    );
}

pub(super) fn s5_a_restarted_node_serves_nothing_until_a_map_names_its_new_run() {
    let mut harness = Harness::settled(3, 3);
    harness.restart(2);
    harness.run(ms(10));
    assert!(harness.seats[2].open.is_empty(), "whatever its disk says");
    let new = harness.seats[2].instance.clone();
    assert!(harness.run_until(ms(2_000), |harness| harness.owned(2) == 4));
    let epoch = harness.seats[0]
        .engine
        .committed()
        .owned_by(&new)
        .next()
        .unwrap()
        .1;
    assert!(epoch > Epoch(2), "another owner, another token");
    harness.run(ms(20));
    assert_eq!(harness.seats[2].open.len(), 4);
}

pub(super) fn s6_a_lease_after_a_lapse_is_another_one() {
    let mut harness = Harness::settled(3, 3);
    let first = harness.seats[2].lease.generation;
    harness.run(ms(500));
    assert_eq!(
        harness.seats[2].lease.generation, first,
        "renewals in time do not end it"
    );
    harness.isolate(2);
    harness.run(timing().lease + ms(10));
    harness.cut.clear();
    assert!(harness.run_until(ms(3_000), |harness| harness.is_leased(2)));
    assert_ne!(harness.seats[2].lease.generation, first);
}

pub(super) fn s8_what_a_node_gains_waits_until_its_application_has_caught_up() {
    let mut harness = Harness::settled(3, 2);
    // It joins, and its application is busy with the snapshot that it was sent.
    harness.restart(2);
    harness.input(2, Input::Behind(LogIndex(1_000)));
    harness.group = vec![0, 1, 2];
    harness.tell_group();
    harness.run(ms(2_000));
    assert_eq!(harness.owned(2), 0, "the others go on serving");
    harness.input(2, Input::CaughtUp(LogIndex(999)));
    harness.run(ms(500));
    assert_eq!(
        harness.owned(2),
        0,
        "it was ahead of that when it was asked"
    );
    harness.input(2, Input::CaughtUp(LogIndex(1_000)));
    assert!(harness.run_until(ms(1_000), |harness| harness.seats[2].open.len() == 4));
    // An owner gains more, and loses nothing.
    harness.input(2, Input::Behind(LogIndex(2_000)));
    harness.kill(1);
    assert!(harness.run_until(ms(2_000), |harness| harness.owned(2) == 6));
    harness.run(ms(500));
    assert_eq!(
        harness.seats[2].open.len(),
        4,
        "what it had is served meanwhile"
    );
    harness.input(2, Input::CaughtUp(LogIndex(2_000)));
    harness.run(ms(5));
    assert_eq!(harness.seats[2].open.len(), 6);
}

pub(super) fn unmoved_shards_never_pause() {
    let mut harness = Harness::settled(4, 3);
    let lost = |harness: &Harness, at: usize| -> usize {
        let lost = |event: &Event| {
            if let Event::ShardsLost(shards) = event {
                shards.len()
            } else {
                0
            }
        };
        harness.seats[at].events.iter().map(lost).sum()
    };
    harness.group = vec![0, 1, 2, 3];
    harness.tell_group();
    assert!(harness.run_until(ms(1_000), |harness| harness.owned(3) == 3));
    assert_eq!(
        [0, 1, 2].map(|at| lost(&harness, at)),
        [1, 1, 1],
        "one each, and no more"
    );
    harness.kill(3);
    assert!(harness.run_until(ms(1_000), |harness| harness.owned(3) == 0));
    assert_eq!([0, 1, 2].map(|at| lost(&harness, at)), [1, 1, 1]);
    assert_eq!(
        [0, 1, 2].map(|at| harness.seats[at].lease.generation),
        [1, 1, 1],
        "and no lease ever lapsed"
    );
}

/// A doubt that one lost datagram too many has raised would end everything that is under way to the leader.
pub(super) fn a_leader_that_raft_hears_is_not_given_up_for_a_doubt_of_gossip() {
    let mut harness = Harness::settled(3, 3);
    let is_given_up = |harness: &Harness| {
        let routes = harness.seats[1].routes.as_ref().expect("it has routes");
        routes.unreachable.contains(&name(0))
    };
    harness.isolate(0);
    let is_doubted = |harness: &Harness| {
        let member = &harness.seats[1].engine.members()[&name(0)];
        member.state == MemberState::Suspect
    };
    assert!(harness.run_until(ms(5_000), is_doubted));
    assert!(!is_given_up(&harness), "its raft messages arrive");
    let lost = Leadership {
        term: harness.term,
        leader: None,
        is_leader: false,
    };
    harness.input(1, Input::Leadership(lost));
    assert!(is_doubted(&harness) && is_given_up(&harness));
}
