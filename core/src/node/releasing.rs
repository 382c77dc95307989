//! Tells a `release` hook whether its shards are still this node's alone (rule S9).

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Node;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::moves::OwnedShard;

/// For each shard that was open, the generation of the lease when it was closed.
pub(crate) type Generations = BTreeMap<OwnedShard, u64>;

tokio::task_local! {
    static RELEASE: (Arc<Node>, Generations);
}

/// Runs the `release` hooks of these shards.
pub(crate) fn scope<F: Future>(
    node: Arc<Node>,
    generations: Generations,
    hooks: F,
) -> impl Future<Output = F::Output> {
    RELEASE.scope((node, generations), hooks)
}

impl OwnedShard {
    /// In [`release`](crate::Service::release) or [`close`](crate::typed::Keeper::close): whether another node may have served the shard
    /// since this one did.
    ///
    /// That is so if the node has lost its lease, as when it was paused or cut off. Its state may then be outdated, so discard it.
    /// A node can be paused right after this call, so a write still needs its token.
    ///
    /// Outside the task of these hooks, it is always `true`.
    pub fn may_have_moved(&self) -> bool {
        let is_exclusive = |(node, generations): &(Arc<Node>, Generations)| {
            let until = generations.get(self).and_then(|own| node.lease.until(*own));
            until.is_some_and(|until| node.environment.now() < until)
                || mutated(Mutant::LateReleaseIsExclusive)
        };
        !RELEASE.try_with(is_exclusive).unwrap_or(false)
    }
}
