//! What the leader does when a node goes: the next map, and its bytes.

use std::collections::BTreeSet;
use std::hint::black_box;
use std::time::Instant;

use funk::engine::map_encoding::encode_assignment_in;
use funk::engine::placement::{Candidate, place};
use funk::ids::{BootId, LogIndex};
use funk::versions::NEWEST;
use funk::{Instance, NodeId, ShardMap};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::Failure;
use crate::compare::Bench;

/// Nodes that all count the same.
fn nodes(count: usize) -> Result<Vec<Candidate>, Failure> {
    let node = |n: usize| {
        let instance = Instance {
            // In the order of their names.
            node: NodeId::new(&format!("n{n:04}"))?,
            boot: BootId(1),
        };
        let capacity = 1;
        Ok(Candidate { instance, capacity })
    };
    (0..count).map(node).collect()
}

/// Jump consistent hashing, by Lamping and Veach.
fn jump(mut key: u64, buckets: u32) -> u32 {
    let (mut at, mut next) = (0, 0);
    while next < i64::from(buckets) {
        at = next;
        key = key.wrapping_mul(2_862_933_555_777_941_757).wrapping_add(1);
        next = ((at + 1) as f64 * ((1_u64 << 31) as f64 / ((key >> 33) + 1) as f64)) as i64;
    }
    at as u32
}

/// Rendezvous hashing: whoever has the highest hash.
fn rendezvous(key: u64, nodes: u32) -> u32 {
    let hash = |node: &u32| xxh3_64_with_seed(&key.to_le_bytes(), u64::from(*node));
    (0..nodes).max_by_key(hash).unwrap_or(0)
}

pub(crate) async fn run(bench: &mut Bench) -> Result<(), Failure> {
    bench.group("The next map when one node goes");
    for (shards, count, turns) in [(10_000, 50, 41), (1_000_000, 1_000, 11)] {
        let what = |rest: &str| format!("{shards} shards on {count} nodes{rest}");
        let rivals = "jump hashing rendezvous hashing its bytes for the log copying the owners";
        if !bench.wants(&what(rivals)) {
            continue;
        }
        let before = nodes(count)?;
        let after = &before[1..];
        let first = place(&ShardMap::empty(), shards, &before, &BTreeSet::new());
        let map = ShardMap::empty().apply_assignment(LogIndex(1), &first)?;
        let next = || place(&map, shards, after, &BTreeSet::new());
        let ours = async || {
            let begun = Instant::now();
            black_box(next());
            Ok(begun.elapsed())
        };
        let by = |owner: fn(u64, u32) -> u32| {
            let begun = Instant::now();
            for shard in 0..u64::from(shards) {
                black_box(owner(shard, after.len() as u32));
            }
            begun.elapsed()
        };
        let by_jump = async || Ok(by(jump));
        let compared = bench.compare(what(""), turns, ours, "jump hashing", by_jump);
        compared.await?;
        if shards <= 10_000 {
            let by_rendezvous = async || Ok(by(rendezvous));
            let rival = "rendezvous hashing";
            let compared = bench.compare(what(""), turns, ours, rival, by_rendezvous);
            compared.await?;
        }
        let encode = async || {
            let next = next();
            let begun = Instant::now();
            black_box(encode_assignment_in(NEWEST, &next, Some(&map)));
            Ok(begun.elapsed())
        };
        let copy = async || {
            let next = next();
            let begun = Instant::now();
            black_box(next.owners.clone());
            Ok(begun.elapsed())
        };
        let bytes = encode_assignment_in(NEWEST, &next(), Some(&map)).len();
        let what = what(&format!(": its {bytes} bytes for the log"));
        let compared = bench.compare(what, turns, encode, "copying the owners", copy);
        compared.await?;
    }
    Ok(())
}
