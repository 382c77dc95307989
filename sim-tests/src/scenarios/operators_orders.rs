//! An operator pins, freezes, changes the leader and removes a dead node, under load.

use std::time::Duration;

use funk::{NodeId, Order, OrderError, ShardId};

use super::Scenario;
use super::stage::{
    EVEN, Loss, coarse, expect_no_failed_calls_but_proposals, followers, form, leader, lose, ms,
};
use crate::stack::{Failure, Outcome, World};

/// Each order is given to a node that need not lead. A pinned shard moves to its node and is answered for there, nothing moves while
/// shards are frozen although a node dies that had some, another node leads when it is ordered, and the dead one is no member any
/// more long before anybody would give it up.
pub(super) const SCENARIO: Scenario = Scenario {
    name: "operators-orders",
    about: "shards are pinned and frozen, leadership is transferred, a dead node is removed: no call fails",
    plan: |seed| {
        let mut plan = coarse(seed, 4);
        plan.shards = EVEN;
        plan.load.clients = 2;
        plan.load.every = ms(20);
        plan
    },
    play,
};

fn give(world: &mut World, at: usize, order: Order) -> Result<(), Failure> {
    let text = format!("{order:?}");
    let ended = world.ask(at, Duration::from_secs(20), move |cluster| async move {
        cluster.order(order).await
    })?;
    world.expect("M14", ended == Some(Ok(())), || {
        format!("{text} ended with {ended:?}")
    })
}

fn play(world: &mut World) -> Result<Outcome, Failure> {
    form(world)?;
    let from = world.sim.elapsed();
    let (led, others) = (leader(world)?, followers(world));
    let [asked, target, dies] = others[..] else {
        return Err(world.not_staged("there are no three followers".to_owned()));
    };
    let name = |world: &World, at: usize| -> NodeId { world.names[at].clone() };
    let map = world.map();
    let elsewhere = (0..map.shards()).map(ShardId).find(|shard| {
        map.owner(*shard)
            .is_some_and(|owner| owner.node == name(world, led))
    });
    let shard = elsewhere.ok_or_else(|| world.not_staged("the leader owns nothing".to_owned()))?;
    let node = Some(name(world, target));
    give(world, asked, Order::Pin { shard, node })?;
    let is_there = |world: &World| {
        let map = world.map();
        map.owner(shard)
            .is_some_and(|owner| owner.node == world.names[target])
    };
    world.expect("M14", is_there(world), || {
        "the pinned shard is elsewhere".to_owned()
    })?;
    give(world, asked, Order::StepDown { to: None })?;
    world.await_well(Duration::from_secs(10))?;
    world.expect("M14", !world.leads(led), || {
        "the same node leads".to_owned()
    })?;
    give(world, asked, Order::Freeze)?;
    let unknown = Order::Remove {
        node: NodeId::new("nobody").expect("a name"),
    };
    let refused = world.ask(asked, Duration::from_secs(5), move |cluster| async move {
        cluster.order(unknown).await
    })?;
    world.expect(
        "M15",
        matches!(refused, Some(Err(OrderError::UnknownNode(_)))),
        || format!("an unknown node: {refused:?}"),
    )?;
    if world.leads(dies) {
        let to = Some(name(world, target));
        give(world, asked, Order::StepDown { to })?;
    }
    let voters = world.voters();
    lose(world, dies, Loss::Power)?;
    let node = name(world, dies);
    give(world, asked, Order::Remove { node })?;
    world.expect("M15", world.voters() < voters, || {
        format!("{} voters are left of {voters}", world.voters())
    })?;
    give(world, asked, Order::Thaw)?;
    give(world, asked, Order::Unpin { shard })?;
    world.run_for(ms(500))?;
    expect_no_failed_calls_but_proposals(world, from)?;
    world.conclude()
}
