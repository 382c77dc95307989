//! Reads many shards at once, and prints their lines in the order of the shards.

use std::collections::VecDeque;

use funk::ShardId;
use funk_state::{EntityClient, Error};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryFutureExt, TryStreamExt};
use indicatif::ProgressFinish;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::failure::Failure;

/// Each may have a page of about 256 KiB on its way, and all must arrive within a request's timeout.
pub(super) const IN_FLIGHT: usize = 32;
/// A shard is read at most two chunks ahead of the output.
const CHUNK_BYTES: usize = 256 << 10;

pub(super) type Items<'a, T> = BoxStream<'a, Result<T, Error>>;

/// What a command lists.
pub(super) trait Item: serde::Serialize + Sized + Send + 'static {
    /// Its line without `--json`.
    fn text(&self) -> String;

    fn line(&self, json: bool) -> String {
        match json {
            true => crate::output::json(self),
            false => self.text(),
        }
    }

    fn is_unreadable(&self) -> bool {
        false
    }
}

/// For a read that returns all its items at once.
pub(super) fn items<'a, T: Item>(
    read: impl Future<Output = Result<Vec<T>, Error>> + Send + 'a,
) -> Items<'a, T> {
    read.map_ok(|all| stream::iter(all).map(Ok))
        .try_flatten_stream()
        .boxed()
}

#[derive(Default)]
struct Chunk {
    lines: Vec<String>,
    bytes: usize,
    unreadable: usize,
    is_last: bool,
}

async fn next_chunk(items: &mut Items<'_, impl Item>, json: bool) -> Result<Chunk, Error> {
    let mut chunk = Chunk::default();
    while chunk.bytes < CHUNK_BYTES {
        let Some(item) = items.try_next().await? else {
            chunk.is_last = true;
            break;
        };
        let line = item.line(json);
        chunk.bytes += line.len();
        chunk.unreadable += usize::from(item.is_unreadable());
        chunk.lines.push(line);
    }
    Ok(chunk)
}

/// A cluster's entities.
#[derive(Clone, Copy)]
pub(super) struct Shards<'a> {
    pub(super) entities: &'a EntityClient,
    pub(super) count: u32,
}

impl Shards<'_> {
    pub(super) async fn check_kind(self, kind: &str) -> Result<(), Failure> {
        self.entities
            .check_kind(kind, self.count)
            .await
            .map_err(Failure::error)
    }

    /// Prints the items of one entity. If there are none, its kind may be mistyped.
    pub(super) async fn print_one(
        self,
        kind: &str,
        json: bool,
        mut items: Items<'_, impl Item>,
    ) -> Result<u8, Failure> {
        let mut next = items.next().await;
        if next.is_none() {
            self.check_kind(kind).await?;
        }
        while let Some(item) = next
            && crate::write_on([item.map_err(Failure::error)?.line(json)])?
        {
            next = items.next().await;
        }
        Ok(0)
    }

    /// Prints the items of all shards. `read` gets `kind`, which must exist.
    pub(super) async fn print<T: Item>(
        self,
        kind: Option<&str>,
        json: bool,
        read: for<'a> fn(&'a EntityClient, ShardId, Option<&'a str>) -> Items<'a, T>,
    ) -> Result<u8, Failure> {
        if let Some(kind) = kind {
            let hint = if kind.contains(['.', '/']) {
                ". To write a file, redirect the output with >"
            } else {
                ""
            };
            self.check_kind(kind)
                .await
                .map_err(|failure| Failure::error(failure.message + hint))?;
        }
        let bar = super::progress(Some(self.count.into()), "{wide_bar} {pos} of {len} shards")
            .with_finish(ProgressFinish::AndClear);
        // In tasks, so that no request times out while the output waits for its reader.
        let mut tasks = JoinSet::new();
        let mut readers = (0..self.count).map(|shard| {
            let (entities, kind) = (self.entities.clone(), kind.map(str::to_owned));
            let (sender, chunks) = mpsc::channel(1);
            tasks.try_join_next();
            tasks.spawn(async move {
                let mut items = read(&entities, ShardId(shard), kind.as_deref());
                loop {
                    let chunk = next_chunk(&mut items, json).await;
                    let has_more = chunk.as_ref().is_ok_and(|chunk| !chunk.is_last);
                    if sender.send(chunk).await.is_err() || !has_more {
                        break;
                    }
                }
            });
            chunks
        });
        let mut window = VecDeque::from_iter(readers.by_ref().take(IN_FLIGHT));
        let mut unreadable = 0;
        while let Some(chunks) = window.front_mut() {
            let chunk = chunks
                .recv()
                .await
                .expect("only a panic ends a reader early");
            let chunk = chunk
                .map_err(|error| Failure::error(format!("the output is incomplete: {error}")))?;
            unreadable += chunk.unreadable;
            if !chunk.lines.is_empty() && !bar.suspend(|| crate::write_on(chunk.lines))? {
                break;
            }
            if chunk.is_last {
                window.pop_front();
                window.extend(readers.next());
                bar.inc(1);
            }
        }
        match unreadable {
            0 => Ok(0),
            _ => Err(Failure::error(format!(
                "{unreadable} entities cannot be read; in an export, their lines have an `error`"
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use funk::transport::memory::MemoryNetwork;
    use funk_state::Exported;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_thousand_shards_take_few_round_trips() {
        const ROUND_TRIP: Duration = Duration::from_millis(15);
        let address = ([127, 0, 0, 1], 1).into();
        let transport = MemoryNetwork::new().transport_at(address).unwrap();
        let entities = &funk::Client::start("test", "client", transport, [address])
            .unwrap()
            .into();
        let (shards, begun) = (
            Shards {
                entities,
                count: 1_024,
            },
            tokio::time::Instant::now(),
        );
        let printed = shards.print::<Exported>(None, false, |_, _, _| {
            items(async {
                tokio::time::sleep(ROUND_TRIP).await;
                Ok(Vec::new())
            })
        });
        assert!(printed.await.is_ok());
        assert_eq!(begun.elapsed(), ROUND_TRIP * 32);
    }
}
