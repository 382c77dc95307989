//! Entries that the cluster replicates, beside what nobody can do without: the disk, or the way to another node and back.

use std::fs::File;
use std::io::Write as _;
use std::time::{Duration, Instant};

use bytes::Bytes;
use funk::{Builder, Cluster, Request, Role, Storage, Timing};
use tokio::time::sleep;

use crate::Failure;
use crate::compare::Bench;
use crate::folder::Folder;
use crate::world::{World, time_each};

const TURNS: usize = 15;
const BYTES: usize = 100;
/// Entries on their way at the same time, and how many there are in a turn.
const LOADS: [(usize, usize); 2] = [(1, 200), (32, 3_200)];
const LOOK: Duration = Duration::from_millis(10);

/// Time for each entry if so many are proposed at the same time, on the node that leads.
async fn propose(
    world: &World,
    (in_flight, count): (usize, usize),
    entry: &Bytes,
) -> Result<Duration, Failure> {
    let leader = loop {
        let leader = world.nodes.iter().find(|node| node.role() == Role::Leader);
        match leader {
            Some(leader) => break leader,
            None => sleep(LOOK).await,
        }
    };
    let begin = async || Ok((leader.clone(), entry.clone()));
    let call = |(node, entry): (Cluster, Bytes)| async move {
        node.propose(entry.clone()).await?;
        Ok((node, entry))
    };
    Ok(time_each(count, in_flight, begin, call).await?.each)
}

/// Time for each entry if so many are written and flushed together.
fn append(
    file: &mut File,
    (together, count): (usize, usize),
    entry: &[u8],
) -> Result<Duration, Failure> {
    let entries = entry.repeat(together);
    let begun = Instant::now();
    for _ in 0..count / together {
        file.write_all(&entries)?;
        file.sync_data()?;
    }
    Ok(begun.elapsed() / count as u32)
}

pub(crate) async fn run(bench: &mut Bench) -> Result<(), Failure> {
    bench.group_of_rates("Proposals");
    let words = "entries in memory, on three disks, of five voters, 1 in flight, 32 in flight, calls over one hop, appends to a file, of three";
    if !bench.wants(words) {
        return Ok(());
    }
    let folder = Folder::new("proposals")?;
    // A busy machine may take its time for an election.
    let in_memory = |_, node: Builder| node.timing(Timing::auto());
    let of_five = World::of(5, in_memory).await?;
    let in_memory = World::of(3, in_memory).await?;
    let on_disk = |n: usize, node: Builder| {
        let dir = folder.path().join(n.to_string());
        node.timing(Timing::auto()).storage(Storage::dir(dir))
    };
    let on_disk = World::of(3, on_disk).await?;
    let key = in_memory.key();
    let entry = Bytes::from(vec![7; BYTES]);
    for load in LOADS {
        let what = |who: &str| format!("{who}, {} in flight", load.0);
        let call = async || {
            let call = |(node, request): (Cluster, Request)| async move {
                node.call(request.clone()).await?;
                Ok((node, request))
            };
            let request = Request::key(key.clone(), entry.clone()).idempotent();
            let begin = async || Ok((in_memory.nodes[0].clone(), request.clone()));
            Ok(time_each(load.1, load.0, begin, call).await?.each)
        };
        let three = async || propose(&in_memory, load, &entry).await;
        let five = async || propose(&of_five, load, &entry).await;
        let durable = async || propose(&on_disk, load, &entry).await;
        let file = async || {
            let mut file = File::create(folder.path().join("floor"))?;
            append(&mut file, load, &entry)
        };
        let compared = bench.compare(
            what("entries in memory"),
            TURNS,
            three,
            "calls over one hop",
            call,
        );
        compared.await?;
        let compared = bench.compare(
            what("entries of five voters"),
            TURNS,
            five,
            "of three",
            three,
        );
        compared.await?;
        let compared = bench.compare(
            what("entries on three disks"),
            TURNS,
            durable,
            "appends to a file",
            file,
        );
        compared.await?;
    }
    for node in on_disk.nodes {
        node.stop().await;
    }
    Ok(())
}
