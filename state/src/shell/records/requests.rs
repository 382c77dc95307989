//! Counts and times the requests for each entity, and queues those for a busy one (rules E32, E33 and Q8).

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use funk::ShardId;
use funk::time::Time;
#[cfg(feature = "http")]
use funk_http::internal::proxy::LimitedRequest;

use super::Records;
use crate::engine::schedule::Input;
use crate::format::record::{RecordKey, quote, redact};
use crate::shell::shards::Shards;
#[cfg(feature = "http")]
use crate::types::error::{Error, ErrorKind};

/// Tells the schedule of a request's end when it is dropped.
pub(crate) struct Timed(Arc<Shards>, Time);

impl Drop for Timed {
    fn drop(&mut self) {
        self.0.schedule(Input::RequestEnded(self.1));
    }
}

impl Records {
    /// The result is to be kept until the response. Background work does not yield to a request that `is_nested` in other work.
    pub(crate) fn count_request(
        &self,
        shard: ShardId,
        entity: &RecordKey,
        is_nested: bool,
    ) -> Option<Timed> {
        let (traffic, now) = (&self.node.traffic, self.node.environment().now());
        traffic.add_activity(shard, entity, now, |activity| activity.requests = 1);
        if is_nested {
            return None;
        }
        traffic.last_request.store(now.0, Relaxed);
        #[cfg(feature = "http")]
        if traffic.limiter.get().is_none()
            && let Some(limiter) = LimitedRequest::limiter()
        {
            traffic.limiter.get_or_init(|| limiter);
        }
        let is_holding = traffic.is_holding.load(Relaxed);
        is_holding.then(|| Timed(self.shards.clone(), now))
    }

    /// Returns the entity's name for the warning.
    pub(crate) fn count_rejection(&self, shard: ShardId, entity: &RecordKey) -> String {
        let (traffic, now) = (&self.node.traffic, self.node.environment().now());
        traffic.add_activity(shard, entity, now, |activity| activity.rejections = 1);
        let (kind, key) = entity.as_entity().unwrap_or_default();
        let show = if traffic.are_keys_secret() {
            redact
        } else {
            quote
        };
        format!("{} of the kind {kind}", show(&key))
    }

    /// Makes the current HTTP request wait in the queue of its entity, if that is locked. Cancel safe.
    #[cfg(feature = "http")]
    pub(crate) async fn pass_key_queue(
        &self,
        shard: ShardId,
        entity: &RecordKey,
        key: &[u8],
    ) -> Result<(), Error> {
        let lock = || self.is_contended(shard, entity).then(|| entity.0.clone());
        let turn = LimitedRequest::await_turn(key, lock, || self.count_rejection(shard, entity));
        turn.await
            .map_err(|reason| Error::new(ErrorKind::Overloaded, reason))
    }

    #[cfg(feature = "http")]
    fn is_contended(&self, shard: ShardId, entity: &RecordKey) -> bool {
        let shard = self.shards.get(shard);
        shard.is_ok_and(|shard| shard.step(|shard| shard.has_lock_holder(entity)))
    }
}
