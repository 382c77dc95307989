//! What a look at the map costs, which every request takes.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::hint::black_box;
use std::time::{Duration, Instant};

use funk::key::shard_of;
use funk::{Cluster, ShardId};

use crate::Failure;
use crate::compare::Bench;
use crate::world::World;

const TURNS: usize = 101;
const LOOKS: u32 = 200_000;
const SHARDS: u32 = 1_024;

/// Time for a thousand, on each of one or several threads.
fn look<T>(threads: usize, look: impl Fn(usize, u32) -> T + Sync) -> Result<Duration, Failure> {
    let begun = Instant::now();
    std::thread::scope(|scope| {
        for thread in 0..threads {
            let look = &look;
            scope.spawn(move || {
                for n in 0..LOOKS {
                    black_box(look(thread, black_box(n)));
                }
            });
        }
    });
    Ok(begun.elapsed() / (LOOKS / 1_000))
}

fn shards_of(node: &Cluster) -> Vec<ShardId> {
    let shards = (0..SHARDS).map(ShardId);
    shards
        .filter(|&shard| node.guard(shard).is_some())
        .collect()
}

pub(crate) async fn run(bench: &mut Bench) -> Result<(), Failure> {
    bench.group("Lookups and guards");
    if bench.wants("1,000 guards of shards, 1 thread, 2 threads, the same shards, different shards, reading an array") {
        let world = World::start().await?;
        let node = &world.nodes[1];
        let owned = shards_of(node);
        let pairs = owned.len() / 2;
        let table: Vec<u32> = (0..SHARDS).collect();
        // In no order, as requests come. In order, the processor would prefetch the other thread's shards.
        let pair = |n: u32| (n.wrapping_mul(0x9e37_79b9) >> 16) as usize % pairs * 2;
        let take = |at: usize| node.guard(owned[at]).is_some();
        let same = |_, n| take(pair(n));
        // Each thread has the other's shards as neighbours.
        let different = |thread, n| take(pair(n) + thread);
        let one = async || look(1, same);
        let read = async || look(1, |_, n| table[n as usize % table.len()]);
        let what = |how: &str| format!("1,000 guards of shards, {how}");
        bench.compare(what("1 thread"), TURNS, one, "reading an array", read).await?;
        let two = async || look(2, different);
        bench.compare(what("2 threads, different shards"), TURNS, two, "1 thread", one).await?;
        let two = async || look(2, same);
        bench.compare(what("2 threads, the same shards"), TURNS, two, "1 thread", one).await?;
    }
    let key = |n: u32| {
        let mut key = [7; 16];
        key[..4].copy_from_slice(&n.to_le_bytes());
        key
    };
    let by_std = |_, n: u32| {
        let mut hasher = DefaultHasher::new();
        key(n).hash(&mut hasher);
        hasher.finish() % u64::from(SHARDS)
    };
    let ours = async || look(1, |_, n| shard_of(&key(n), SHARDS));
    let theirs = async || look(1, by_std);
    let rival = "the standard library's hash";
    let what = "1,000 shards of keys of 16 bytes".to_owned();
    let compared = bench.compare(what, TURNS, ours, rival, theirs);
    compared.await
}
