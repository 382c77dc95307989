//! Shrinks the files of the log store and erases deleted data from them, as `funk state compact` does. See `docs/operating/erasure.md`.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use funk::runtime::Environment;
use funk::{NodeId, ShardId};
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::Serialize;

use super::parts::Address;
use super::usage::KeyUsage;
use crate::api::client::EntityClient;
use crate::api::feed::{FeedError, Retained};
use crate::format::key_type::KeyType;
use crate::format::keys::prefixed;
use crate::mutants::{Mutant, mutated};
use crate::store::log::members::Stage;
use crate::types::error::{Code, Error, ErrorKind};
use crate::wire::Operation;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const SHARDS_IN_FLIGHT: usize = 8;

/// The result of [`EntityClient::compact`].
#[derive(Clone, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Report {
    /// Each node that may have a copy of the store: the members, and [former ones](EntityClient::forget_node).
    pub nodes: Vec<CompactedNode>,
    /// The keys without an entity that had receipts or waiting messages when the compaction began. Their bytes were not erased.
    pub remaining: Vec<KeyUsage>,
    /// The size of the messages that waited for existing entities. A deleted entity may have sent them.
    pub other_message_bytes: u64,
    /// The changes from before the compaction that the feed still has. Their bytes were not erased.
    pub feed: Option<Retained>,
}

impl Report {
    /// Whether no node holds an entity that was deleted before the compaction: not in its files, its receipts, its messages or the feed.
    pub fn is_complete(&self) -> bool {
        self.nodes.iter().all(|node| node.error.is_none())
            && self.remaining.is_empty()
            && self.feed.is_none()
    }
}

/// What a compaction may do besides.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Options {
    /// First [empties the feed](EntityClient::empty_feed). A reader without a stored position gets a gap if it is behind.
    pub trim_feed: bool,
}

/// The result for one node.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct CompactedNode {
    /// Its name.
    pub node: NodeId,
    /// What its file `entities` took on the disk before, in bytes. 0 after an error.
    pub bytes_before: u64,
    /// What that file takes now. 0 after an error.
    pub bytes_after: u64,
    /// Why the node was not compacted, and so may still hold deleted data.
    pub error: Option<String>,
}

#[doc(hidden)]
impl EntityClient {
    /// Compacts the files of one node after the other, while the cluster serves. They then hold nothing that was deleted before the
    /// call, except for what the report names.
    ///
    /// `progress` gets a description of the current step. It needs an operator's certificate, and may be cancelled and repeated.
    ///
    /// # Errors
    ///
    /// If the entities are not in the log store, or that is unavailable. The failure of one node is in [`CompactedNode::error`].
    pub async fn compact(
        &self,
        options: Options,
        mut progress: impl FnMut(&str),
    ) -> Result<Report, Error> {
        let (nodes, shards): (Vec<NodeId>, u32) = self.step(Operation::ListReplicas).await?;
        let all_shards = || stream::iter(0..shards).map(ShardId);
        progress("waiting until deleted collections are removed, which a suspension prevents");
        let sweeps = all_shards().map(|shard| self.await_sweeps(shard));
        sweeps
            .buffer_unordered(SHARDS_IN_FLIGHT)
            .try_collect::<()>()
            .await?;

        // Before the files are rewritten, because a receipt that expires afterwards stays in them.
        progress("looking at the feed");
        let mut report = Report {
            feed: self.retained_changes(options.trim_feed).await?,
            ..Report::default()
        };
        let mut usages = all_shards()
            .map(|shard| self.usage(shard))
            .buffered(SHARDS_IN_FLIGHT)
            .enumerate();
        while let Some((done, usage)) = usages.next().await {
            progress(&format!(
                "looking for receipts and messages of deleted entities: {} %",
                done * 100 / shards as usize
            ));
            for key in usage?.keys {
                match key.space.state_bytes + key.space.row_bytes {
                    0 => report.remaining.push(key),
                    _ => report.other_message_bytes += key.space.message_bytes,
                }
            }
        }
        for node in nodes {
            let compacted = self.compact_node(&node, &mut progress).await;
            report
                .nodes
                .push(compacted.unwrap_or_else(|error| CompactedNode {
                    node,
                    bytes_before: 0,
                    bytes_after: 0,
                    error: Some(error.to_string()),
                }));
        }
        Ok(report)
    }

    /// Declares that the data directory of a former member has been deleted, so that compactions no longer name it.
    ///
    /// Returns whether they have named it.
    ///
    /// # Errors
    ///
    /// If the node is still a member of the raft group, or the log store is unavailable.
    pub async fn forget_node(&self, node: &NodeId) -> Result<bool, Error> {
        self.step(Operation::ForgetReplica(node.clone())).await
    }

    async fn retained_changes(&self, trims: bool) -> Result<Option<Retained>, Error> {
        let retained = match trims {
            true => self.empty_feed().await,
            false => (self.feed_status().await)
                .map(|status| Retained::before(status.position.point.offset, status)),
        };
        match retained {
            Ok(retained) => Ok(retained.filter(|_| !mutated(Mutant::ErasureIgnoresFeed))),
            Err(FeedError::Off) => Ok(None),
            // The cluster has moved from the log to a custom store.
            Err(FeedError::Cluster(error)) if error.has_code(Code::NoFeed) => Ok(None),
            Err(FeedError::Cluster(error)) => Err(error),
            Err(error) => Err(Error::new(ErrorKind::Unavailable, error.to_string())),
        }
    }

    /// Returns once the rows of the collections that are deleted now have left the shard.
    async fn await_sweeps(&self, shard: ShardId) -> Result<(), Error> {
        let list = async || {
            let pages = self.pages(
                Address::Shard(shard),
                prefixed(Bytes::from_static(&[KeyType::Garbage as u8])),
            );
            let rows = pages.boxed().try_concat().await?;
            Ok::<_, Error>(BTreeSet::from_iter(rows.into_iter().map(|(key, _)| key)))
        };
        let mut awaited = list().await?;
        while !awaited.is_empty() {
            Environment::current().sleep(POLL_INTERVAL).await;
            awaited = &awaited & &list().await?;
        }
        Ok(())
    }

    async fn compact_node(
        &self,
        node: &NodeId,
        progress: &mut impl FnMut(&str),
    ) -> Result<CompactedNode, Error> {
        let id = Environment::current().next_seed();
        progress(&format!("{node}: waiting for its response"));
        loop {
            let step = match self
                .step(Operation::Compact {
                    node: node.clone(),
                    id,
                })
                .await?
            {
                Stage::Queued => "waiting for another compaction".to_owned(),
                Stage::ErasingLog => "removing the old log, once no other node needs it".to_owned(),
                Stage::Rewriting { percent } => format!("rewriting the entities: {percent} %"),
                Stage::ErasingBlocks => {
                    "erasing the old blocks, once no backup reads them".to_owned()
                }
                Stage::Done { before, after } => {
                    return Ok(CompactedNode {
                        node: node.clone(),
                        bytes_before: before,
                        bytes_after: after,
                        error: None,
                    });
                }
                Stage::Failed(reason) => return Err(Error::new(ErrorKind::Unavailable, reason)),
            };
            progress(&format!("{node}: {step}"));
            Environment::current().sleep(POLL_INTERVAL).await;
        }
    }
}
