//! A voter that is far behind catches up over a slow link.

use std::time::Duration;

use funk::Order;

use super::Scenario;
use super::gateways::expect_not_ready;
use super::stage::{choice, coarse, followers, form, leader, ms};
use crate::stack::catching_up::{Lag, Meanwhile};
use crate::stack::service::Operation;
use crate::stack::{Failure, Outcome, Plan, World};

pub(super) const LEADER_LOST: Scenario = Scenario {
    name: "lagging-voter-and-leader-lost",
    about: "the majority needs a voter that lacks megabytes of the log: it serves again once the link has carried them",
    plan: |seed| coarse(seed, 3),
    play: |world| {
        let lag = fall_behind(world, Operation::Get, 2_500_000, 250_000)?;
        world.catch_up(&lag, Meanwhile::LeaderLost)?;
        world.conclude()
    },
};

/// Only QUIC's packets delay the heartbeats, so this shows little over the simulator's TCP.
pub(super) const FOLLOWERS_LOST: Scenario = Scenario {
    name: "lagging-voter-and-followers-lost",
    about: "the majority of five needs a voter whose link delays the heartbeats: no election discards the entries in flight",
    plan: |seed| coarse(seed, 5),
    play: |world| {
        let lag = fall_behind(world, Operation::Get, 2_500_000, 200_000)?;
        world.catch_up(&lag, Meanwhile::FollowersLost)?;
        world.conclude()
    },
};

pub(super) const LONG_LOG: Scenario = Scenario {
    name: "lagging-voter-with-long-log",
    about: "a new leader searches megabytes of log for what a voter lacks: the search leaves the slow link to the missing entries",
    plan: |seed| coarse(seed, 3),
    play: |world| {
        form(world)?;
        world.write_bulk(Operation::Get, 20_000_000)?;
        let lag = fall_behind(world, Operation::Get, 2_500_000, 250_000)?;
        world.catch_up(&lag, Meanwhile::LeaderLost)?;
        world.conclude()
    },
};

pub(super) const FOLLOWER_STOPS: Scenario = Scenario {
    name: "lagging-voter-and-stop",
    about: "a voter lags: it shows its progress, does not count and cannot lead, and another voter delays its stop",
    plan: |seed| coarse(seed, 3),
    play: stop_beside_lagging_voter,
};

pub(super) const QUORUM_LOST: Scenario = Scenario {
    name: "snapshot-without-quorum",
    about: "three of five voters are lost while a fourth receives a large snapshot: the transfer still ends in time",
    plan: with_large_snapshots,
    play: |world| {
        let write = Operation::Write { value: 1, id: 1 };
        let lag = fall_behind(world, write, 2_500_000, 250_000)?;
        world.catch_up(&lag, Meanwhile::QuorumLost)?;
        world.conclude()
    },
};

/// Only QUIC's packets can fill a queue, so this shows little over the simulator's TCP.
pub(super) const HEARTBEATS: Scenario = Scenario {
    name: "heartbeats-beside-bulk",
    about: "the leader's quorum needs a voter whose link is full of entries: the leader keeps its lease",
    plan: |seed| coarse(seed, 3),
    play: keep_lease_beside_bulk,
};

pub(super) const GATEWAY: Scenario = Scenario {
    name: "gateway-beside-lagging-majority",
    about: "the leader is lost while a voter lags, so no shard can move: a gateway is not ready until they have moved",
    plan: |seed| Plan {
        gateways: 1,
        ..coarse(seed, 3)
    },
    play: |world| {
        let lag = fall_behind(world, Operation::Get, 2_000_000, 250_000)?;
        world.crash(leader(world)?);
        expect_not_ready(world, Duration::from_secs(5), "have not moved")?;
        world.await_caught_up(&lag)?;
        world.conclude()
    },
};

fn with_large_snapshots(seed: u64) -> Plan {
    let mut plan = coarse(seed, 5);
    // The voter misses enough entries for a snapshot, and the load causes few further ones.
    plan.snapshot_every = 50;
    plan.load.every = ms(500);
    plan
}

fn fall_behind(
    world: &mut World,
    operation: Operation,
    bytes: usize,
    rate: u64,
) -> Result<Lag, Failure> {
    form(world)?;
    world.await_settled(0)?;
    let needs_snapshot = operation != Operation::Get;
    let at = world.stop_voter((!needs_snapshot).then(|| choice(world, 0, 4)))?;
    let at = at.ok_or_else(|| world.not_staged("there are too few voters".to_owned()))?;
    world.write_bulk(operation, bytes)?;
    if needs_snapshot {
        // Small entries, after which a snapshot has all the large ones.
        world.run_for(Duration::from_secs(20))?;
    }
    Ok(world.return_over_slow_link(at, bytes, rate))
}

fn stop_beside_lagging_voter(world: &mut World) -> Result<Outcome, Failure> {
    let lag = fall_behind(world, Operation::Get, 4_000_000, 250_000)?;
    // The first append takes four seconds, and rule R2 may discard its acknowledgement.
    let has_paused = world.run_until(Duration::from_secs(11), |world| {
        !world.is_served_without(&[lag.at])
    })?;
    let name = world.names[lag.at].clone();
    world.expect("M24", !has_paused, || {
        format!("shards are handed over to {name} while it lags")
    })?;
    for at in 0..world.names.len() {
        let warnings = world.ask(at, ms(100), |node| async move { node.status().warnings })?;
        let shows_progress = |warning: &String| {
            warning.starts_with(&format!("{name} is catching up")) && !warning.contains(" 0 %")
        };
        world.expect("M24", warnings.iter().flatten().any(shows_progress), || {
            format!("while {name} catches up, a node has the warnings {warnings:?}")
        })?;
    }
    let order = Order::StepDown {
        to: Some(name.clone()),
    };
    let refusal = world.ask(leader(world)?, ms(500), |node| async move {
        node.order(order).await
    })?;
    world.expect("M24", matches!(refusal, Some(Err(_))), || {
        format!("an order to let {name} lead while it lags ends with {refusal:?}")
    })?;
    world.catch_up(&lag, Meanwhile::FollowersStop)?;
    let was_needed = world.count("lagging voters that were needed") > 0;
    world.require(was_needed, || format!("{name} caught up too soon"))?;
    world.conclude()
}

fn keep_lease_beside_bulk(world: &mut World) -> Result<Outcome, Failure> {
    let lag = fall_behind(world, Operation::Get, 12_000_000, 2_000_000)?;
    world.run_for(Duration::from_secs(2))?;
    let leader = leader(world)?;
    for at in followers(world).into_iter().filter(|&at| at != lag.at) {
        world.crash(at);
    }
    let since = world.sim.elapsed();
    world.run_until(Duration::from_secs(20), |world| {
        !world.is_behind(&lag) || world.serves(leader) == 0
    })?;
    let lasted = world.sim.elapsed() - since;
    world.expect("R9", !world.is_behind(&lag), || {
        format!("the leader's lease expired after {lasted:?} beside the entries")
    })?;
    world.require(lasted > Duration::from_secs(3), || {
        format!("the voter caught up after {lasted:?}")
    })?;
    world.conclude()
}
