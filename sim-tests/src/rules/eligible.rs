//! Rules M9 to M11: cordons, readiness, and nodes that come and go too often.

use std::time::Duration;

use funk::ShardId;
use funk::engine::{Cordon, Input};
use funk::time::Time;

use super::harness::{Harness, Options, SHARDS, ms, name, timing};

fn put_up(harness: &mut Harness, asked: usize, at: usize, cordon: Option<Cordon>) {
    let node = name(at);
    harness.input(asked, Input::SetCordon { node, cordon });
}

fn owned(harness: &Harness) -> Vec<usize> {
    (0..harness.seats.len())
        .map(|at| harness.owned(at))
        .collect()
}

fn nobody_lost(harness: &Harness) {
    let leader = harness.leader.expect("somebody leads");
    let map = harness.seats[leader].engine.committed();
    let nobody = (0..SHARDS).find(|&shard| map.owner(ShardId(shard)).is_none());
    assert_eq!(nobody, None, "a shard that nobody owns");
}

pub(super) fn m9_a_cordoned_node_keeps_what_it_has_and_gets_nothing() {
    let mut harness = Harness::settled(4, 3);
    put_up(&mut harness, 1, 1, Some(Cordon::Cordoned));
    harness.run(ms(300));
    assert!(
        harness.seats[0].engine.cordons().is_empty(),
        "n1 does not lead"
    );
    put_up(&mut harness, 0, 1, Some(Cordon::Cordoned));
    harness.run(ms(300));
    assert_eq!(owned(&harness), [4, 4, 4, 0]);
    let rests = harness.proposals().len();
    harness.kill(2);
    harness.run(ms(1_500));
    assert_eq!(owned(&harness), [8, 4, 0, 0]);
    harness.group.push(3);
    harness.tell_group();
    harness.run(ms(1_500));
    assert_eq!(owned(&harness), [4, 4, 0, 4]);
    assert!(harness.is_leased(1) && harness.seats[1].open.len() == 4);
    let maps = harness.proposals().len() - rests;
    assert_eq!(maps, 2, "and there it rests");
    harness.kill(3);
    harness.run(ms(1_500));
    put_up(&mut harness, 0, 1, None);
    harness.run(ms(1_500));
    assert_eq!(owned(&harness), [6, 6, 0, 0]);
}

pub(super) fn m9_a_cordoned_node_that_dies_keeps_nothing() {
    let mut harness = Harness::settled(3, 3);
    put_up(&mut harness, 0, 1, Some(Cordon::Cordoned));
    harness.run(ms(300));
    harness.kill(1);
    harness.run(ms(1_500));
    assert_eq!(owned(&harness), [6, 0, 6]);
    harness.restart(1);
    harness.run(ms(2_000));
    assert_eq!(
        owned(&harness),
        [6, 0, 6],
        "new shards, though it had some once"
    );
}

pub(super) fn m9_a_drained_node_loses_all_at_once_and_stays_a_member() {
    let mut harness = Harness::settled(3, 3);
    let rests = harness.proposals().len();
    put_up(&mut harness, 0, 1, Some(Cordon::Drained));
    assert!(harness.run_until(ms(300), |harness| harness.owned(1) == 0));
    harness.run(ms(3_000));
    assert_eq!(owned(&harness), [6, 0, 6]);
    assert_eq!(harness.proposals().len() - rests, 1);
    assert!(harness.is_leased(1) && !harness.seats[1].left);
    assert!(
        harness.seats[0].changes.is_empty(),
        "{:?}",
        harness.seats[0].changes
    );
    // And back, again and again: what the operator does is no flap (M11).
    for _ in 0..4 {
        put_up(&mut harness, 0, 1, None);
        assert!(harness.run_until(ms(600), |harness| harness.owned(1) == 4));
        put_up(&mut harness, 0, 1, Some(Cordon::Drained));
        assert!(harness.run_until(ms(600), |harness| harness.owned(1) == 0));
    }
}

pub(super) fn m9_cordons_outlive_leaders_and_runs() {
    let mut harness = Harness::settled(3, 3);
    put_up(&mut harness, 0, 1, Some(Cordon::Drained));
    harness.run(ms(500));
    harness.kill(0);
    harness.elect(2);
    harness.run(ms(1_500));
    assert_eq!(owned(&harness), [0, 0, 12]);
    harness.restart(1);
    harness.restart(0);
    harness.run(ms(2_500));
    assert_eq!(owned(&harness), [6, 0, 6]);
    for seat in &harness.seats {
        assert_eq!(seat.engine.cordons().get(&name(1)), Some(&Cordon::Drained));
    }
    // The leader itself.
    put_up(&mut harness, 2, 2, Some(Cordon::Drained));
    harness.run(ms(500));
    assert_eq!(owned(&harness), [12, 0, 0]);
}

pub(super) fn m9_what_all_are_kept_from_stays_where_it_is() {
    let mut harness = Harness::settled(3, 3);
    for at in 0..3 {
        put_up(&mut harness, 0, at, Some(Cordon::Drained));
    }
    harness.run(ms(1_500));
    nobody_lost(&harness);
    assert_eq!(owned(&harness), [4, 4, 4]);
    put_up(&mut harness, 0, 1, Some(Cordon::Cordoned));
    harness.run(ms(500));
    // A leader that must propose something proposes what is.
    put_up(&mut harness, 0, 1, None);
    harness.seats[0].busy = true;
    assert!(harness.run_until(ms(500), Harness::pending));
    harness.seats[0].busy = false;
    put_up(&mut harness, 0, 1, Some(Cordon::Cordoned));
    harness.run(ms(100));
    harness.elect(2);
    harness.run(ms(1_500));
    nobody_lost(&harness);
    assert!(!harness.pending());
}

pub(super) fn m9_a_cordon_ends_with_its_node() {
    let mut harness = Harness::settled(3, 3);
    put_up(&mut harness, 0, 2, Some(Cordon::Drained));
    put_up(&mut harness, 0, 1, Some(Cordon::Cordoned));
    harness.run(ms(500));
    // Dead, it is still a member of the group.
    harness.kill(1);
    harness.run(ms(5_000));
    assert_eq!(harness.seats[0].engine.cordons().len(), 2);
    harness.input(2, Input::Leave);
    harness.run(ms(1_000));
    harness.group.retain(|&at| at != 2);
    harness.tell_group();
    harness.run(ms(3_000));
    assert!(harness.seats[2].left);
    let left: Vec<_> = harness.seats[0].engine.cordons().keys().collect();
    assert_eq!(left, [&name(1)]);
}

pub(super) fn m10_a_node_that_is_not_ready_for_long_loses_its_shards_until_it_is() {
    let mut harness = Harness::settled(3, 3);
    let unready_after = timing().unready_after;
    harness.input(1, Input::Ready(false));
    harness.run(unready_after - ms(50));
    harness.input(1, Input::Ready(true));
    harness.run(ms(3_000));
    assert_eq!(owned(&harness), [4, 4, 4], "it was ready again in time");
    harness.input(1, Input::Ready(false));
    harness.run(ms(1_000));
    harness.input(1, Input::Ready(false));
    harness.run(unready_after - ms(1_050));
    assert_eq!(owned(&harness), [4, 4, 4]);
    assert!(harness.run_until(ms(3_000), |harness| harness.owned(1) == 0));
    harness.run(ms(3_000));
    assert_eq!(owned(&harness), [6, 0, 6]);
    for seat in &harness.seats {
        let ready = seat.engine.members().values().map(|member| member.ready);
        assert_eq!(ready.collect::<Vec<_>>(), [true, false, true]);
    }
    assert!(harness.is_leased(1), "it answers pings");
    harness.input(1, Input::Ready(true));
    harness.run(ms(3_000));
    assert_eq!(owned(&harness), [4, 4, 4]);
}

pub(super) fn m10_if_nobody_is_ready_shards_stay_served() {
    let mut harness = Harness::settled(3, 3);
    (0..3).for_each(|at| harness.input(at, Input::Ready(false)));
    harness.run(timing().unready_after + ms(6_000));
    assert_eq!(owned(&harness), [4, 4, 4]);
    harness.kill(2);
    harness.run(ms(2_000));
    assert_eq!(owned(&harness), [6, 6, 0], "better than nowhere");
}

pub(super) fn m12_an_unready_node_gets_shards_if_no_owner_is_left() {
    let mut harness = Harness::settled(3, 3);
    harness.input(2, Input::Ready(false));
    harness.run(timing().unready_after + ms(3_000));
    assert_eq!(owned(&harness), [6, 6, 0]);
    (0..2).for_each(|at| put_up(&mut harness, 0, at, Some(Cordon::Drained)));
    harness.run(ms(2_000));
    assert_eq!(owned(&harness), [0, 0, 12]);
}

/// The leader does not have the setting, like one of an earlier release.
pub(super) fn m10a_a_node_that_was_never_ready_gets_no_shards_even_if_no_other_is_ready() {
    let mut harness = Harness::settled(3, 3);
    harness.options.starts_unready = true;
    harness.kill(2);
    harness.restart(2);
    harness.run(ms(2_000));
    assert_eq!(owned(&harness), [6, 6, 0]);
    assert!(!harness.seats[0].engine.members()[&name(2)].ready);
    (0..2).for_each(|at| harness.input(at, Input::Ready(false)));
    harness.run(timing().unready_after + ms(2_000));
    assert_eq!(owned(&harness), [6, 6, 0]);
    // M12 prefers the owners, so only without them could it fall back to this node.
    (0..2).for_each(|at| put_up(&mut harness, 0, at, Some(Cordon::Drained)));
    harness.run(ms(2_000));
    assert_eq!(owned(&harness), [6, 6, 0], "M12 does not apply to it");
    (0..2).for_each(|at| put_up(&mut harness, 0, at, None));
    (0..3).for_each(|at| harness.input(at, Input::Ready(true)));
    harness.run(ms(3_000));
    assert_eq!(owned(&harness), [4, 4, 4]);
}

pub(super) fn m10a_a_cluster_that_starts_unready_has_no_map_until_a_node_is_ready() {
    let options = Options {
        starts_unready: true,
        ..Options::default()
    };
    let mut harness = Harness::of(3, 3, options);
    harness.elect(0);
    harness.run(timing().unready_after + ms(1_000));
    assert_eq!(harness.proposals().len(), 0);
    harness.input(1, Input::Ready(true));
    harness.run(ms(2_000));
    assert_eq!(owned(&harness), [0, 12, 0]);
    harness.input(1, Input::Ready(false));
    harness.run(timing().unready_after + ms(2_000));
    assert_eq!(owned(&harness), [0, 12, 0]);
    put_up(&mut harness, 0, 1, Some(Cordon::Drained));
    harness.run(ms(2_000));
    assert_eq!(owned(&harness), [0, 12, 0], "the leader was never ready");
    put_up(&mut harness, 0, 1, None);
    (0..3).for_each(|at| harness.input(at, Input::Ready(true)));
    harness.run(ms(3_000));
    assert_eq!(owned(&harness), [4, 4, 4]);
}

/// The node dies, comes back, and is in the map again: how long that took since it was out.
fn flap(harness: &mut Harness, at: usize) -> Duration {
    harness.kill(at);
    assert!(
        harness.run_until(ms(2_000), |harness| harness.owned(at) == 0
            && !harness.pending())
    );
    let out: Time = harness.now;
    harness.restart(at);
    assert!(harness.run_until(ms(20_000), |harness| harness.owned(at) > 0));
    harness.run(ms(500));
    harness.now.since(out) - ms(500)
}

pub(super) fn m11_a_node_that_came_and_went_too_often_waits_longer_and_longer() {
    let mut harness = Harness::settled(3, 3);
    let settle = timing().settle_joins;
    let usual = flap(&mut harness, 2).max(flap(&mut harness, 2));
    assert!(usual < settle * 2, "{usual:?}");
    for doubled in [2, 4] {
        let took = flap(&mut harness, 2);
        let waits = settle * doubled;
        assert!(
            (waits..waits + ms(500)).contains(&took),
            "{took:?} {waits:?}"
        );
    }
    // Whoever leads next has counted, too; and it is shown.
    harness.elect(1);
    harness.run(ms(500));
    harness.kill(2);
    assert!(harness.run_until(ms(2_000), |harness| harness.owned(2) == 0
        && !harness.pending()));
    let held_back = harness.seats[0].engine.held_back();
    assert_eq!(held_back.keys().collect::<Vec<_>>(), [&name(2)]);
    harness.restart(2);
    harness.run(settle * 8 - ms(50));
    assert_eq!(owned(&harness), [6, 6, 0]);
    harness.run(ms(600));
    assert_eq!(owned(&harness), [4, 4, 4]);
    assert!(harness.seats[0].engine.held_back().is_empty());
}

pub(super) fn m11_who_is_needed_does_not_wait() {
    let mut harness = Harness::settled(2, 2);
    for _ in 0..4 {
        flap(&mut harness, 1);
    }
    harness.kill(1);
    harness.run(ms(1_000));
    harness.restart(1);
    harness.run(ms(300));
    assert_eq!(owned(&harness), [12, 0], "it waits");
    put_up(&mut harness, 0, 0, Some(Cordon::Drained));
    harness.run(ms(500));
    assert_eq!(owned(&harness), [0, 12], "nobody else is left");
}
