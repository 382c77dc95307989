//! Tells the node that forwards a stream when to stop waiting for the stream's owner (rule C7a).

use std::future::{pending, poll_fn};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use funk::ids::BootId;
use funk::runtime::Environment;
use funk::transport::BoxFuture;
use funk::{Answer, Cluster, Cordon, MemberState, NodeId};
use tokio::time::Sleep;

use super::MAX_CLOSE_DELAY;
use crate::mutants::{Mutant, mutated};

/// How long a failed owner may be silent. What it has sent earlier still arrives.
const FAILED_OWNER_TIMEOUT: Duration = Duration::from_millis(100);
/// The same after a planned move, in which the owner ends its streams itself, one after another.
const LIVE_OWNER_TIMEOUT: Duration = MAX_CLOSE_DELAY.saturating_add(Duration::from_secs(1));

/// Watches the shard of one forwarded stream.
pub(crate) struct Takeover {
    environment: Environment,
    stage: Stage,
}

enum Stage {
    /// Completes when the shard has a later epoch, with the time for which the owner may then be silent.
    Owned(BoxFuture<'static, Duration>),
    /// That time, and its timer while the stream waits for the owner.
    Moved(Duration, Option<Pin<Box<Sleep>>>),
}

impl Takeover {
    pub(crate) fn of(answer: &Answer, cluster: &Cluster) -> Self {
        let (owner, shard, epoch) = (answer.owner.clone(), answer.shard, answer.epoch);
        let (node, mut events, map) = (cluster.watch(), cluster.events(), cluster.shard_map());
        let boot = map.member(&owner).map(|member| member.instance.boot);
        // This node ends its own streams by their guards.
        let is_watched = owner != *cluster.node_id() && !mutated(Mutant::StreamOutlivesOwner);
        let timeout = move || {
            let cluster = node.upgrade()?;
            let has_moved = cluster.shard_map().epoch(shard) > epoch;
            has_moved.then(|| match has_handed_over(&cluster, &owner, boot) {
                true => LIVE_OWNER_TIMEOUT,
                false => FAILED_OWNER_TIMEOUT,
            })
        };
        let moved = async move {
            let mut may_move = is_watched;
            while may_move {
                if let Some(timeout) = timeout() {
                    return timeout;
                }
                may_move = events.next().await.is_some();
            }
            pending().await
        };
        Self {
            environment: cluster.environment().clone(),
            stage: Stage::Owned(Box::pin(moved)),
        }
    }

    /// Passes on the result of polling the owner, or `None` once the owner has lost the shard and is silent.
    pub(super) fn check<T>(&mut self, polled: Poll<T>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        if polled.is_ready() && !mutated(Mutant::TakeoverDropsData) {
            if let Stage::Moved(_, silence) = &mut self.stage {
                *silence = None;
            }
        } else if self.poll_silence(cx).is_ready() {
            return Poll::Ready(None);
        }
        polled.map(Some)
    }

    fn poll_silence(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            match &mut self.stage {
                Stage::Owned(moved) => {
                    self.stage = Stage::Moved(ready!(moved.as_mut().poll(cx)), None);
                }
                Stage::Moved(timeout, silence) => {
                    let start = || Box::pin(self.environment.sleep(*timeout));
                    return silence.get_or_insert_with(start).as_mut().poll(cx);
                }
            }
        }
    }

    /// Waits for something that the owner sends. `None` as in [`check`](Self::check).
    pub(crate) async fn limit<F: Future>(&mut self, future: F) -> Option<F::Output> {
        let mut future = pin!(future);
        poll_fn(|cx| self.check(future.as_mut().poll(cx), cx)).await
    }
}

/// Whether this former owner seems to have lost its shard for another reason than a failure.
fn has_handed_over(cluster: &Cluster, owner: &NodeId, boot: Option<BootId>) -> bool {
    let mut members = cluster.members().into_iter();
    let member = members.find(|member| member.node == *owner);
    let member = member.filter(|member| boot.is_none_or(|boot| boot == member.boot));
    member.is_some_and(|member| match member.state {
        // The leader drops a silent node from the map before gossip suspects it.
        MemberState::Alive => {
            member.worker.is_some() || member.cordon == Some(Cordon::Drained) || !member.ready
        }
        state => matches!(state, MemberState::Leaving | MemberState::Left),
    })
}
