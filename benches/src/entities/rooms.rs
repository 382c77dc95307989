//! What collections and subscriptions cost as they grow.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use funk::typed::Message;
use funk_state::{Entity, Error, Kind, Log, Start};
use futures_util::TryStreamExt;
use futures_util::future::try_join_all;
use serde::{Deserialize, Serialize};

use super::nodes::{DEADLINE, Nodes, Operation, load};
use super::scale::resident_kib;
use super::transfers::connect;
use super::turn;
use crate::Failure;
use crate::compare::{Bench, median};

const POSTS: Log<Bytes> = Log::bytes("posts");
const POST_BYTES: usize = 200;
const POSTS_PER_FILL: u64 = 2_000;
const CHUNK_BYTES: usize = 500_000;
const SUBSCRIBERS: usize = 10_000;

/// The reply is the number of entries.
#[derive(Clone, Copy, Serialize, Deserialize)]
enum Visit {
    Append { count: u64, bytes: usize },
    Last,
    Read(u64),
    Delete,
}

impl Message for Visit {
    type Reply = Result<u64, Error>;
}

fn posts(count: u64) -> Visit {
    Visit::Append {
        count,
        bytes: POST_BYTES,
    }
}

async fn visit(mut room: Entity<()>, visit: Visit) -> Result<u64, Error> {
    match visit {
        Visit::Append { count, bytes } => {
            // Not compressible.
            let words = (0..bytes / 8).map(|n| xxhash_rust::xxh3::xxh3_64(&n.to_le_bytes()));
            let entry = words.flat_map(u64::to_le_bytes).collect();
            (0..count).for_each(|_| _ = POSTS.append(&mut room, &entry));
            Ok(count)
        }
        Visit::Last => Ok(POSTS.last(&room, 50).await?.len() as u64),
        Visit::Read(from) => Ok(POSTS.read(&room, from, usize::MAX).await?.len() as u64),
        Visit::Delete => {
            room.delete();
            Ok(0)
        }
    }
}

pub(super) fn kind() -> Kind<()> {
    Kind::new("room").on(visit)
}

impl Nodes {
    async fn visit(&self, room: &str, visit: Visit) -> Result<u64, Failure> {
        // On the owner, so that two rooms differ only in their size.
        let owner = self.clusters.iter().position(|node| {
            node.shard_of(room.as_bytes())
                .and_then(|shard| node.guard(shard))
                .is_some()
        });
        Ok(self.clients[owner.unwrap_or(0)]
            .ask(room.to_owned(), visit)
            .deadline(DEADLINE)
            .await??)
    }

    fn visits(self: &Arc<Self>, room: &str, visit: Visit) -> Operation {
        let (nodes, room) = (self.clone(), room.to_owned());
        Arc::new(move |_, _| {
            let (nodes, room) = (nodes.clone(), room.clone());
            Box::pin(async move { nodes.visit(&room, visit).await.map(drop) })
        })
    }
}

pub(super) async fn long_log(
    bench: &mut Bench,
    nodes: &Arc<Nodes>,
    store: &str,
    entries: u64,
) -> Result<(), Failure> {
    load(&nodes.visits("long", posts(POSTS_PER_FILL)), 2, move |n| {
        (n < entries / POSTS_PER_FILL).then_some(0)
    })
    .await?;
    // The same shard: a leader commits sooner than a follower.
    let shard = |room: &str| nodes.clusters[0].shard_of(room.as_bytes());
    let short = (0..u32::MAX)
        .map(|n| n.to_string())
        .find(|room| shard(room) == shard("long"))
        .ok_or("no key fits")?;
    for (what, visit) in [("reads of the last 50", Visit::Last), ("appends", posts(1))] {
        let measure =
            async |room| turn(&nodes.visits(room, visit), 1, 1, Duration::from_millis(100)).await;
        let theirs = async || {
            nodes.visit(&short, Visit::Delete).await?;
            nodes.visit(&short, posts(100)).await?;
            measure(short.as_str()).await
        };
        let what = format!("{what}, one at a time, with {entries} entries in {store}");
        bench
            .compare(what, 11, async || measure("long").await, "with 100", theirs)
            .await?;
    }
    Ok(())
}

/// Writes an entity, reads it through and deletes it.
pub(super) async fn large_entity(
    nodes: &Nodes,
    url: &str,
    chunks: u64,
) -> Result<Vec<String>, Failure> {
    let (database, before) = (connect(url).await?, resident_kib()?);
    let mut peak = before;
    let work = async {
        for _ in 0..chunks {
            nodes
                .visit(
                    "large",
                    Visit::Append {
                        count: 1,
                        bytes: CHUNK_BYTES,
                    },
                )
                .await?;
        }
        let mut read = 0;
        while read < chunks {
            read += Some(nodes.visit("large", Visit::Read(read)).await?)
                .filter(|count| *count > 0)
                .ok_or("entries are missing")?;
        }
        let begun = Instant::now();
        nodes.visit("large", Visit::Delete).await?;
        let deletion = begun.elapsed();
        while database
            .query_opt(
                "SELECT FROM funk_state WHERE octet_length(value) > 100000 LIMIT 1",
                &[],
            )
            .await?
            .is_some()
        {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok::<_, Failure>((deletion, begun.elapsed()))
    };
    let mut work = std::pin::pin!(work);
    let (deletion, sweep) = loop {
        match tokio::time::timeout(Duration::from_millis(5), &mut work).await {
            Ok(result) => break result?,
            Err(_) => peak = peak.max(resident_kib()?),
        }
    };
    Ok(vec![
        format!(
            "an entity of {} MB is written, read through and deleted",
            chunks * CHUNK_BYTES as u64 / 1_000_000
        ),
        format!("{} MiB at the peak", (peak - before) >> 10),
        format!("{deletion:.0?} to delete it, {sweep:.1?} until its rows are gone"),
    ])
}

pub(super) async fn subscribers(nodes: &Nodes) -> Result<Vec<String>, Failure> {
    let (before, mut times) = (resident_kib()?, Vec::new());
    let mut all: Vec<_> = (0..SUBSCRIBERS)
        .map(|n| nodes.clients[n % 3].subscribe("room", "crowded", &POSTS, Start::First))
        .collect();
    for index in 0..21 {
        let (begun, received) = (
            Instant::now(),
            try_join_all(all.iter_mut().map(TryStreamExt::try_next)),
        );
        let (_, entries) = tokio::try_join!(nodes.visit("crowded", posts(1)), async {
            Ok(received.await?)
        })?;
        times.push(begun.elapsed().as_secs_f64());
        if entries
            .iter()
            .flatten()
            .filter(|entry| entry.position.index() == index)
            .count()
            != SUBSCRIBERS
        {
            return Err("a subscriber has missed an entry".into());
        }
    }
    Ok(vec![
        format!("{SUBSCRIBERS} streams follow one log"),
        format!(
            "{:.1} KiB each",
            resident_kib()?.saturating_sub(before) as f64 / SUBSCRIBERS as f64
        ),
        format!(
            "{:.0?} from an append until all have it",
            Duration::from_secs_f64(median(times))
        ),
    ])
}
