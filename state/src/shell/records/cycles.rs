//! Finds calls that would wait for each other forever (rule E8).

use std::sync::Arc;
use std::time::Duration;

use super::Records;
use crate::engine::{Hold, Reset};
use crate::format::record::RecordKey;
use crate::shell::shards::SharedShard;
use crate::types::error::{Error, ErrorKind};
use crate::wire::{Call, SERVICE, decode_response};

/// Most locks are released sooner.
const FIRST_PROBE_DELAY: Duration = Duration::from_millis(2);
const MAX_PROBE_INTERVAL: Duration = Duration::from_millis(250);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// How many entities one search visits.
const MAX_VISITED: usize = 64;

/// Shows, while it exists, that the holder of a lock is calling another entity.
#[cfg_attr(
    not(feature = "http"),
    allow(unreachable_pub, reason = "for the proxy")
)]
pub struct Calling {
    shard: Arc<SharedShard>,
    hold: Hold,
    /// `None` if this node has no handler for the message.
    target: Option<RecordKey>,
}

impl Calling {
    pub(crate) fn new(
        shard: Arc<SharedShard>,
        hold: Hold,
        target: Option<RecordKey>,
    ) -> Result<Self, Reset> {
        shard.step(|shard| shard.begin_call(&hold, target.clone()))?;
        Ok(Self {
            shard,
            hold,
            target,
        })
    }
}

#[cfg(feature = "http")]
impl super::locking::Held {
    pub(crate) fn begin_call(&self, target: Option<RecordKey>) -> Result<Calling, Reset> {
        Calling::new(self.shard.clone(), self.hold.clone(), target)
    }
}

impl Drop for Calling {
    fn drop(&mut self) {
        if let Some(target) = &self.target {
            self.shard.step(|shard| shard.end_call(&self.hold, target));
        }
    }
}

impl Records {
    /// Completes if `target` is one of the locks in `chain`, or waits for one.
    pub(crate) async fn find_cycle(&self, chain: &[RecordKey], target: &RecordKey) -> Error {
        let mut interval = FIRST_PROBE_DELAY;
        let mut closing = chain.iter().position(|held| held == target);
        loop {
            if let Some(start) = closing {
                let mut path: Vec<_> = chain[start..]
                    .iter()
                    .chain([target])
                    .map(ToString::to_string)
                    .collect();
                if chain[start] != *target {
                    path.push(format!("(in another request) {}", chain[start]));
                }
                let path = path.join(" -> ");
                return Error::new(
                    ErrorKind::Cycle,
                    format!(
                        "entities call each other in a cycle: {path}; make one call from a timer"
                    ),
                );
            }
            self.node.environment().sleep(interval).await;
            interval = (interval * 2).min(MAX_PROBE_INTERVAL);
            closing = self.search(chain, target).await;
        }
    }

    /// The position in `chain` of a lock that the holder of `target` waits for, directly or not.
    async fn search(&self, chain: &[RecordKey], target: &RecordKey) -> Option<usize> {
        let mut found = vec![target.clone()];
        for visited in 0..MAX_VISITED {
            for next in self.waits_of(found.get(visited)?).await.unwrap_or_default() {
                if let Some(position) = chain.iter().position(|held| *held == next) {
                    return Some(position);
                }
                if !found.contains(&next) {
                    found.push(next);
                }
            }
        }
        None
    }

    async fn waits_of(&self, entity: &RecordKey) -> Option<Vec<RecordKey>> {
        let request =
            funk::Request::key(entity.as_entity()?.1, Call::Probe(entity.clone()).encode());
        let request = request
            .service(SERVICE)
            .idempotent()
            .deadline(PROBE_TIMEOUT);
        let answer = self.node.cluster().ok()?.call(request).await.ok()?;
        postcard::from_bytes(&decode_response(answer.body).ok()?).ok()
    }
}
