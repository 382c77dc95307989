//! The owner's side of subscriptions (rule E18) and of waits for jobs. It keeps nothing about its subscribers.

use std::time::Duration;

use bytes::Bytes;
use funk::ShardGuard;

use super::Server;
use crate::engine::durable::Seen;
use crate::format::record::{RecordKey, State};
use crate::shell::node::counters::Count;
use crate::shell::shards::owned;
use crate::shell::transaction::access::{Reader, Span};
use crate::types::error::Error;
use crate::types::retry::JobOutcome;
use crate::wire::{Follow, Tail, encode};

/// How long a call waits for news. A node that leaves waits for its open calls.
pub(crate) const NEWS_TIMEOUT: Duration = Duration::from_secs(2);
const ENTRIES_PER_TAIL: usize = 512;

impl Server {
    /// Returns once the job has durably ended, or `wait` has passed, or the shard begins to move.
    pub(super) async fn await_outcome(
        &self,
        guard: &ShardGuard,
        entity: &RecordKey,
        job: &str,
        wait: Duration,
    ) -> Result<JobOutcome<State>, Error> {
        let records = &self.shell.records;
        let shard = self.shell.shards.get(guard.shard())?;
        let mut timeout =
            std::pin::pin!(self.shell.node.environment().sleep(wait.min(NEWS_TIMEOUT)));
        let mut seen = Seen::default();
        loop {
            let content = records.snapshot(owned(guard), entity).await?;
            let outcome = Reader::unlocked(records, owned(guard), entity, &content)
                .outcome_of(job)
                .await?;
            if outcome != JobOutcome::Running {
                return Ok(outcome);
            }
            let changed = async {
                while shard
                    .await_news(&mut seen)
                    .await
                    .is_some_and(|topics| !topics.contains(&entity.topic()))
                {}
            };
            tokio::select! {
                biased;
                () = guard.draining() => return Ok(outcome),
                () = &mut timeout => return Ok(outcome),
                () = changed => {}
            }
        }
    }

    /// A caller that is not a node may read only what the program has published.
    pub(super) async fn serve_subscriber(
        &self,
        guard: &ShardGuard,
        key: &[u8],
        call: Follow,
        is_node: bool,
    ) -> Result<Bytes, Error> {
        match call {
            Follow::Read { kind, log, from } => {
                self.shell.kinds.by_name(&kind)?;
                if !is_node
                    && !self
                        .shell
                        .kinds
                        .published
                        .contains(&(kind.clone(), log.clone()))
                {
                    return Err(Error::invalid(format!(
                        "clients may not follow the log {log:?}; allow it with `Kind::publish`"
                    )));
                }
                let (owned, key) = (owned(guard), RecordKey::entity(&kind, key)?);
                let (content, life) = self.shell.records.snapshot_and_life(owned, &key).await?;
                let mut tail = Tail {
                    shard: owned.shard,
                    log: content.head().logs.get(&log).copied(),
                    entries: Vec::new(),
                };
                if let Some((from, log)) =
                    from.zip(tail.log).filter(|(from, log)| from.log == log.id)
                {
                    let reader = Reader::unlocked(&self.shell.records, owned, &key, &content);
                    tail.entries = reader
                        .entries_of(log, Span::From(from.index, ENTRIES_PER_TAIL), 1)
                        .await?;
                }
                tail.entries
                    .iter()
                    .for_each(|_| self.shell.node.counters().count(Count::EntryPublished));
                Ok(match is_node {
                    true => encode(&(tail, life)),
                    false => encode(&tail),
                })
            }
            Follow::News { .. } if !is_node && self.shell.kinds.published.is_empty() => {
                Err(Error::invalid("the program has published no log"))
            }
            Follow::News { mut seen, waits } => {
                let timeout = if waits { NEWS_TIMEOUT } else { Duration::ZERO };
                let shard = self.shell.shards.get(guard.shard())?;
                let topics = tokio::select! {
                    biased;
                    topics = shard.await_news(&mut seen) => topics,
                    () = guard.draining() => Some(Vec::new()),
                    () = self.shell.node.environment().sleep(timeout) => Some(Vec::new()),
                };
                Ok(encode(&(seen, topics)))
            }
        }
    }
}
