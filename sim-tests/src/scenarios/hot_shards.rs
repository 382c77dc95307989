//! A few shards make nearly all of the work, then others do.

use std::collections::BTreeMap;
use std::time::Duration;

use funk::ids::LogIndex;
use funk::key::shard_of;
use funk::{Request, ShardId};

use super::Scenario;
use super::stage::{coarse, form, ms};
use crate::stack::{Failure, Outcome, World};

/// The hot shards are all on one node at first. The leader measures that and spreads them; then those of another node are hot, and it
/// spreads those. While the work stays as it is, nothing moves.
pub(super) const SCENARIO: Scenario = Scenario {
    name: "hot-shards",
    about: "the shards of one node get nearly all the load, then those of another: they are spread each time, and then stay",
    plan: |seed| {
        let mut plan = coarse(seed, 3);
        plan.shards = 24;
        plan.measures_load = true;
        plan
    },
    play,
};

/// Hot shards at a time.
const HOT: usize = 6;
/// Calls that each of them gets in ten milliseconds.
const AT_ONCE: usize = 2;

fn play(world: &mut World) -> Result<Outcome, Failure> {
    form(world)?;
    for owner in [0, 1] {
        let hot: Vec<ShardId> = owned(world, owner).into_iter().take(HOT).collect();
        world.require(hot.len() == HOT, || {
            format!("{} shards are there", hot.len())
        })?;
        heat(world, &hot, Duration::from_secs(30))?;
        let map = world.map();
        let mut by_node: BTreeMap<_, usize> = BTreeMap::new();
        for shard in &hot {
            *by_node
                .entry(map.owner(*shard).map(|owner| owner.node.clone()))
                .or_default() += 1;
        }
        world.expect("M16", by_node.values().all(|&count| count <= 3), || {
            format!("the hot shards are not spread: {by_node:?}")
        })?;
        let before: LogIndex = map.index();
        heat(world, &hot, Duration::from_secs(30))?;
        let after = world.map().index();
        world.expect("M16", after == before, || {
            format!("shards wander: map {before}, then map {after}")
        })?;
    }
    world.conclude()
}

fn owned(world: &World, at: usize) -> Vec<ShardId> {
    let map = world.map();
    let is_owner = |shard: &ShardId| {
        map.owner(*shard)
            .is_some_and(|owner| owner.node == world.names[at])
    };
    (0..map.shards()).map(ShardId).filter(is_owner).collect()
}

/// Calls these shards all the time, for so long.
fn heat(world: &mut World, hot: &[ShardId], span: Duration) -> Result<(), Failure> {
    let shards = world.map().shards();
    let key = |shard: &ShardId| {
        let mut keys = (0_u32..).map(|n| format!("hot {n}"));
        keys.find(|key| shard_of(key.as_bytes(), shards) == *shard)
            .expect("there are enough")
    };
    let keys: Vec<String> = hot.iter().map(key).collect();
    let rounds = span.as_millis() / 10;
    world.ask(2, span * 2, move |cluster| async move {
        let environment = cluster.environment().clone();
        for _ in 0..rounds {
            for key in keys.iter().cycle().take(keys.len() * AT_ONCE) {
                // What the service makes of it is of no interest: it has to look at it.
                let request = Request::key(key.clone(), "hot").deadline(ms(1_000));
                let cluster = cluster.clone();
                environment.spawn(async move { drop(cluster.call(request).await) });
            }
            environment.sleep(ms(10)).await;
        }
    })?;
    Ok(())
}
