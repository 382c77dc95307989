//! Setting the shards' weights, from any node.
//!
//! A request contains the weights of all shards, so it is idempotent. It is resent to the current leader until this node sees a
//! committed map with these weights.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use super::send::send_to_leader;
use crate::node::{Command, Node};
use crate::types::ids::ShardId;
use crate::types::limits::MAX_WEIGHT;
use crate::types::shard_map::ShardMap;
use crate::wire::{StreamKind, decode};

/// Timeout for new weights to be committed: 30 s, longer than a hand-over that waits for drains.
#[doc(alias = "WEIGHTS_TIMEOUT")]
pub const WEIGHTS_DEADLINE: Duration = Duration::from_secs(30);
/// How often the request is resent. The leader may have been deposed before it proposed the weights.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Why the weights of the shards could not be set.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum WeightsError {
    /// The number of weights is not the number of shards.
    #[error(
        "{found} weights were given, but the cluster has {expected} shards, and each needs one"
    )]
    Count {
        /// Number of weights that were given.
        found: usize,
        /// Number of shards of the cluster.
        expected: u32,
    },
    /// A weight is not between 1 and [`MAX_WEIGHT`].
    #[error("the weight of shard {shard} is {weight}, but must be 1 to {max}", max = MAX_WEIGHT)]
    Range {
        /// The first shard with such a weight.
        shard: ShardId,
        /// Its weight.
        weight: u32,
    },
    /// The weights were not committed in time, or others replaced them at once. They may still be committed: retry, or check
    /// [`ShardMap::weights`].
    #[doc(alias = "NotCommitted")]
    #[error(
        "the weights were not committed within {0:?}, but still may be: check that there is a leader"
    )]
    NotInForce(Duration),
    /// The node has stopped.
    #[error("the node has stopped")]
    Stopped,
}

#[derive(Serialize, Deserialize)]
struct WeightsRequest(Option<Vec<u32>>);

/// Equal weights are the same as no weights.
fn normalize(weights: &[u32]) -> Option<&[u32]> {
    let all_equal = weights.windows(2).all(|pair| pair[0] == pair[1]);
    (!all_equal).then_some(weights)
}

fn check(weights: &[u32], map: &ShardMap) -> Result<(), WeightsError> {
    let out_of_range = |weight: &u32| !(1..=MAX_WEIGHT).contains(weight);
    if let Some(at) = weights.iter().position(out_of_range) {
        return Err(WeightsError::Range {
            shard: ShardId(at as u32),
            weight: weights[at],
        });
    }
    if map.shards() != 0 && weights.len() != map.shards() as usize {
        return Err(WeightsError::Count {
            found: weights.len(),
            expected: map.shards(),
        });
    }
    Ok(())
}

/// Requests the weights and waits until this node sees a committed map with them.
pub(crate) async fn set(node: &Arc<Node>, weights: &[u32]) -> Result<(), WeightsError> {
    let result = async {
        let mut changes = node.changes.subscribe();
        loop {
            if node.is_stopped() {
                return Err(WeightsError::Stopped);
            }
            changes.mark_unchanged();
            let map = node.routes.load().map.clone();
            check(weights, &map)?;
            if map.shards() != 0 {
                if is_committed(weights, &map) {
                    return Ok(());
                }
                request_change(node, normalize(weights)).await;
            }
            let committed = async {
                while changes.changed().await.is_ok() {
                    let map = node.routes.load().map.clone();
                    if node.is_stopped() || is_committed(weights, &map) {
                        return;
                    }
                }
            };
            node.environment.timeout(RETRY_INTERVAL, committed).await;
        }
    };
    let result = node.environment.timeout(WEIGHTS_DEADLINE, result).await;
    result.unwrap_or(Err(WeightsError::NotInForce(WEIGHTS_DEADLINE)))
}

fn is_committed(weights: &[u32], map: &ShardMap) -> bool {
    map.shards() != 0 && map.weights().map(|weights| &weights[..]) == normalize(weights)
}

/// Sends the request to the leader, if one is known. Only the map shows whether it took effect.
async fn request_change(node: &Node, weights: Option<&[u32]>) {
    let request = WeightsRequest(weights.map(<[u32]>::to_vec));
    if !send_to_leader(node, StreamKind::Weights, &request, RETRY_INTERVAL).await {
        submit(node, weights.map(Into::into)).await;
    }
}

async fn submit(node: &Node, weights: Option<Arc<[u32]>>) {
    let (done, submitted) = oneshot::channel();
    let _ = node.commands.send(Command::SetWeights(weights, done));
    let _ = submitted.await;
}

/// The leader's side. A node that is not the leader responds too, but does nothing. Returns `None` if the request is invalid.
pub(crate) async fn serve(node: &Arc<Node>, request: &[u8]) -> Option<Bytes> {
    let WeightsRequest(weights) = decode(request)?;
    let map = node.routes.load().map.clone();
    if let Some(weights) = &weights {
        check(weights, &map).ok()?;
    }
    let weights = weights.as_deref().and_then(normalize).map(Into::into);
    submit(node, weights).await;
    Some(Bytes::new())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_wrong_with_weights_is_said() {
        let none = ShardMap::empty();
        assert_eq!(check(&[1, MAX_WEIGHT], &none), Ok(()));
        let (shard, weight) = (ShardId(1), 0);
        let range = Err(WeightsError::Range { shard, weight });
        assert_eq!(check(&[1, 0, 3], &none), range);
        let weight = MAX_WEIGHT + 1;
        let range = Err(WeightsError::Range { shard, weight });
        assert_eq!(check(&[1, MAX_WEIGHT + 1], &none), range);
    }

    #[test]
    fn equal_weights_are_none() {
        assert_eq!(normalize(&[7, 7, 7]), None);
        assert_eq!(normalize(&[7, 7, 8]), Some(&[7, 7, 8][..]));
        assert_eq!(normalize(&[]), None);
    }
}
