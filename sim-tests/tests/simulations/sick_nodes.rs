//! Invariant I20 and rules M26 to M28 on default settings: each sickness, of a follower and of the leader.

use std::time::Duration;

use funk::Timing;
use funk_sim_tests::stack::entities::{Drill, EntityPlan, Store};
use funk_sim_tests::stack::plan::Transport;
use funk_sim_tests::stack::sickness::{Sick, Sickness};
use funk_sim_tests::stack::{Plan, World};

const EXTERNAL: Store = Store::External {
    latency: Duration::from_millis(2),
    errors: 0.0,
};

/// A healthy cluster without load.
fn world(seed: u64, nodes: usize, store: Option<Store>, transport: Transport) -> World {
    let drawn = Plan::with_entities(8, Some(Drill::SickNodes)).entities;
    let entities = drawn.zip(store).map(|(drawn, store)| EntityPlan {
        store,
        every: Duration::from_secs(1),
        has_rooms: false,
        has_proxy: false,
        feed_bytes: None,
        ..drawn
    });
    let mut plan = Plan {
        transport,
        entities,
        timing: Timing::auto(),
        shards: 8,
        // The entities then soon have their file.
        snapshot_every: if store.is_some() { 100 } else { 1_000 },
        ..Plan::quiet(seed, nodes)
    };
    plan.load.every = Duration::from_secs(1);
    let mut world = World::new(plan, false);
    world.form().unwrap();
    world.await_well(Duration::from_secs(10)).unwrap();
    world
}

/// Checks I20, and prints the figure for `--nocapture`.
fn check(world: &mut World, sickness: Sickness, who: Sick) {
    let longest = world.stay_sick(sickness, who);
    let longest = longest.unwrap_or_else(|failure| panic!("{failure}"));
    println!("{sickness:?} of {who:?}: keys waited {longest:?}");
    assert_eq!(world.count("minorities that stayed sick"), 1);
}

/// Returns whether the sick node gave up its shards.
fn gives_up(mut world: World, sickness: Sickness, who: Sick) -> bool {
    check(&mut world, sickness, who);
    world.count("slow nodes that gave up their shards") > 0
}

/// Returns whether another node has taken over from the sick leader.
fn steps_down(mut world: World, sickness: Sickness) -> bool {
    let leader = world.only_leader().unwrap();
    check(&mut world, sickness, Sick::Leader);
    world.only_leader() != Some(leader)
}

fn on_log(transport: Transport) -> World {
    world(1, 3, Some(Store::Log), transport)
}

fn without_entities(seed: u64, nodes: usize) -> World {
    world(seed, nodes, None, Transport::Tcp)
}

#[test]
fn m26_a_follower_with_a_slow_disk_gives_up_its_shards_and_returns_once_it_is_well() {
    let world = without_entities(1, 3);
    assert!(gives_up(world, Sickness::SlowDisk, Sick::Follower));
}

#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn m26_a_node_whose_disk_is_slow_or_hangs_gives_up_its_shards() {
    for (sickness, who) in [
        (Sickness::SlowDisk, Sick::Leader),
        (Sickness::WritesHang, Sick::Follower),
        (Sickness::ReadsHang, Sick::Follower),
    ] {
        assert!(gives_up(on_log(Transport::Tcp), sickness, who));
    }
}

#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn m26_a_node_that_cannot_reach_the_store_gives_up_its_shards() {
    let world = world(1, 3, Some(EXTERNAL), Transport::Tcp);
    assert!(gives_up(world, Sickness::StoreUnreachable, Sick::Follower));
}

#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn m27_a_leader_that_cannot_reach_the_store_steps_down() {
    let world = world(1, 3, Some(EXTERNAL), Transport::Tcp);
    assert!(steps_down(world, Sickness::StoreUnreachable));
}

#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn m26_a_voter_with_a_slow_disk_is_replaced_beside_an_external_store() {
    let world = world(2, 4, Some(EXTERNAL), Transport::Tcp);
    assert!(gives_up(world, Sickness::SlowDisk, Sick::Follower));
}

#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn m26_a_starved_node_gives_up_its_shards() {
    for who in [Sick::Follower, Sick::Leader] {
        assert!(gives_up(without_entities(1, 3), Sickness::Starved, who));
    }
}

#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn m26_a_node_with_jitter_keeps_its_shards() {
    let world = world(1, 3, None, Transport::Quic);
    assert!(!gives_up(world, Sickness::Jitter, Sick::Follower));
}

#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn m26_no_node_gives_up_its_shards_if_all_suffer_alike() {
    for (store, sickness) in [
        (None, Sickness::SlowDisk),
        (None, Sickness::Starved),
        (Some(Store::Log), Sickness::SlowUplink),
        (Some(EXTERNAL), Sickness::StoreUnreachable),
    ] {
        let mut world = world(1, 3, store, Transport::Tcp);
        let suffered = world.suffer_alike(sickness, Duration::from_secs(12));
        suffered.unwrap_or_else(|failure| panic!("{failure}"));
    }
}

#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn m27_a_healthy_node_takes_the_vote_of_one_that_lags_for_good() {
    let mut world = without_entities(2, 4);
    world.stay_behind_without_shards().unwrap();
}

#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn m27_a_leader_with_a_slow_link_steps_down() {
    for sickness in [Sickness::SlowUplink, Sickness::SlowDownlink] {
        assert!(steps_down(on_log(Transport::Tcp), sickness), "{sickness:?}");
    }
}

#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn m28_a_node_with_a_slow_link_gives_up_its_shards_and_still_forwards() {
    let world = on_log(Transport::Quic);
    assert!(gives_up(world, Sickness::SlowDownlink, Sick::Follower));
}

#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn i20_a_link_that_works_in_one_direction_costs_no_more_than_a_dead_node() {
    for (sickness, who) in [
        (Sickness::Deaf, Sick::Leader),
        (Sickness::Mute, Sick::Followers),
    ] {
        assert!(!gives_up(without_entities(2, 5), sickness, who));
    }
}

#[test]
fn m26_a_node_that_restarts_on_a_slow_disk_gets_no_shards() {
    let restarted = without_entities(1, 3).restart_on_slow_disk(Duration::from_secs(60));
    restarted.unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn l7a_a_starved_node_without_shards_lengthens_no_lease() {
    let lease = without_entities(1, 3).lease_beside_starved_node(Duration::from_secs(60));
    let lease = lease.unwrap_or_else(|failure| panic!("{failure}"));
    assert!(lease <= Timing::auto().lease, "{lease:?}");
}
