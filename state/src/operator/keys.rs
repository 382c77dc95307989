//! Which kinds and keys a cluster has.

use std::collections::BTreeSet;

use bytes::Bytes;
use funk::ShardId;
use futures_util::stream::{self, Stream, StreamExt, TryStreamExt};

use super::export::Exported;
use super::parts::Address;
use crate::api::client::EntityClient;
use crate::format::record::Content;
use crate::types::error::Error;
use crate::wire::{Inspect, Page};

const SHARDS_IN_FLIGHT: usize = 32;

/// These need an operator's certificate too.
#[doc(hidden)]
impl EntityClient {
    /// Like [`list`](Self::list), for one kind or all, but transfers no contents. A line has only its kind, its key, and an `error` if
    /// its record is corrupt.
    pub fn list_keys<'a>(
        &'a self,
        shard: ShardId,
        kind: Option<&'a str>,
    ) -> impl Stream<Item = Result<Exported, Error>> + Send + 'a {
        let pages = stream::try_unfold(Some(Bytes::new()), move |after| async move {
            let Some(after) = after else {
                return Ok::<_, Error>(None);
            };
            let call = Inspect::Keys(kind.map(str::to_owned), after);
            let page: Page = self.inspect(&Address::Shard(shard), call).await?;
            let lines = page
                .entities
                .into_iter()
                .filter_map(move |(record, content)| {
                    let (found, key) = record.as_entity()?;
                    let line = || {
                        Ok(Exported::new(
                            found,
                            &key,
                            content.map(|_| Content::default()),
                        ))
                    };
                    kind.is_none_or(|kind| kind == found).then(line)
                });
            Ok(Some((stream::iter(lines), page.next)))
        });
        pages.try_flatten()
    }

    /// Checks that some owner or some entity has a kind, in a cluster of so many shards. A proxy has the kinds of its routes.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) if none has it. Others if the store is unavailable.
    pub async fn check_kind(&self, kind: &str, shards: u32) -> Result<(), Error> {
        let mut known = BTreeSet::new();
        // The first shard nearly always decides.
        for range in [0..1, 1..shards] {
            let asked = stream::iter(range).map(|shard| self.kinds_at(ShardId(shard), kind));
            let mut asked = asked.buffer_unordered(SHARDS_IN_FLIGHT);
            while let Some(kinds) = asked.try_next().await? {
                known.extend(kinds);
                if known.contains(kind) {
                    return Ok(());
                }
            }
        }
        let known = Vec::from_iter(known);
        Err(Error::invalid(format!(
            "there is no kind {kind:?}: no entity has it, and the nodes name only {known:?}"
        )))
    }

    pub(super) async fn has_entities(&self, shards: u32) -> Result<bool, Error> {
        let has_some = |shard| async move {
            let first = self
                .list_keys(ShardId(shard), None)
                .boxed()
                .try_next()
                .await;
            first.map(|first| first.is_some())
        };
        let asked = stream::iter(0..shards).map(has_some);
        let asked = asked.buffer_unordered(SHARDS_IN_FLIGHT);
        asked.try_any(std::future::ready).await
    }

    /// The kinds of a shard's owner, and `wanted` if an entity of the shard has it.
    async fn kinds_at(&self, shard: ShardId, wanted: &str) -> Result<BTreeSet<String>, Error> {
        let mut kinds: BTreeSet<String> =
            self.inspect(&Address::Shard(shard), Inspect::Kinds).await?;
        if !kinds.contains(wanted) {
            let first = self
                .list_keys(shard, Some(wanted))
                .boxed()
                .try_next()
                .await?;
            kinds.extend(first.map(|entity| entity.kind));
        }
        Ok(kinds)
    }
}
