//! The busiest entities of the cluster, for `funk state top` and the console (rule E33).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use funk::{NodeId, Request, ShardId, ShardMap};
use futures_util::future::join_all;
use serde::Serialize;

use super::export::Exported;
use super::parts::line;
use crate::api::client::EntityClient;
use crate::engine::top::Tally;
use crate::format::record::redact;
use crate::types::activity::Activity;
use crate::types::error::{Error, ErrorKind};
use crate::types::limits::MAX_TOP_KEYS;
use crate::wire::{Call, NodeTop, SERVICE};

/// A node that takes longer is reported as missing.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The result of [`EntityClient::top`]. Its lists begin with the most rejections, and then with the longest lock time.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Top {
    /// The sums of each kind.
    pub kinds: Vec<KindActivity>,
    /// The busiest entities. Among very many active ones, their figures may be too low.
    pub keys: Vec<KeyActivity>,
    /// The nodes whose figures are not included, and why.
    pub missing: BTreeMap<NodeId, String>,
}

/// The activity of all entities of a kind.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct KindActivity {
    /// Its name.
    pub kind: String,
    /// The figures.
    #[serde(flatten)]
    pub activity: Activity,
}

/// The activity of one entity.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct KeyActivity {
    /// Its kind and key, without the content.
    #[serde(flatten)]
    pub entity: Exported,
    /// What the log shows in place of the key, if keys may be secret.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hash: Option<String>,
    /// The figures.
    #[serde(flatten)]
    pub activity: Activity,
}

#[doc(hidden)]
impl EntityClient {
    /// The entities that were among the `count` highest of any [measure](Activity) in the last minute. At most [`MAX_TOP_KEYS`] is used.
    ///
    /// It makes one call to each owner in `map`, and does not use the store. It needs an operator's certificate.
    ///
    /// # Errors
    ///
    /// If no owner has responded with its figures.
    pub async fn top(&self, map: &ShardMap, count: usize) -> Result<Top, Error> {
        let owner_of = |shard| Some((map.owner(shard)?.node.clone(), shard));
        let owners = BTreeMap::from_iter((0..map.shards()).map(ShardId).filter_map(owner_of));
        let calls = Vec::from_iter(owners.iter().map(|(node, shard)| self.top_of(node, *shard)));
        let reports = join_all(calls).await;
        if let Some(Err(error)) = reports.first()
            && reports.iter().all(Result::is_err)
        {
            return Err(error.clone());
        }
        let (mut sum, mut missing, mut is_secret) = (Tally::default(), BTreeMap::new(), false);
        for (node, report) in owners.into_keys().zip(reports) {
            match report {
                Ok(report) => {
                    sum.merge(&report.tally);
                    is_secret |= report.are_keys_secret;
                }
                Err(error) => drop(missing.insert(node, error.to_string())),
            }
        }
        sum.keep_top(count.min(MAX_TOP_KEYS));
        let kinds = ranked(sum.kinds).map(|(kind, activity)| KindActivity { kind, activity });
        let keys = ranked(sum.keys).map(|(entity, activity)| KeyActivity {
            hash: is_secret.then(|| redact(&entity.as_entity().unwrap_or_default().1)),
            entity: line(&entity, None),
            activity,
        });
        Ok(Top {
            kinds: kinds.collect(),
            keys: keys.collect(),
            missing,
        })
    }

    async fn top_of(&self, node: &NodeId, shard: ShardId) -> Result<NodeTop, Error> {
        let request = Request::shard(shard, Call::Top.encode()).service(SERVICE);
        let response = self.attempt(request.idempotent().deadline(TIMEOUT)).await;
        let report: NodeTop = postcard::from_bytes(&response?)
            .map_err(|_| Error::invalid("the owner's response cannot be read"))?;
        // The new owner's figures must not count twice.
        match report.node == *node {
            true => Ok(report),
            false => Err(Error::new(
                ErrorKind::Unavailable,
                "shards have just moved; try again",
            )),
        }
    }
}

fn ranked<K>(entries: BTreeMap<K, Activity>) -> impl Iterator<Item = (K, Activity)> {
    let mut entries = Vec::from_iter(entries);
    entries
        .sort_by_key(|(_, activity)| Reverse(Activity::MEASURES.map(|measure| measure(activity))));
    entries.into_iter()
}
