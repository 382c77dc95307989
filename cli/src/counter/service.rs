//! The counter service: `get` reads the owner's replica, `increment` goes through the log, and `replica` may read a stale value.
//!
//! The owner's replica contains every acknowledged increment. The node serves a shard only after it has applied the commit of the
//! map that moved the shard. Whatever the former owner acknowledged precedes that commit in the log, and its later proposals are
//! rejected because of their epoch.

use bytes::Bytes;
use funk::{Cluster, OwnedShard, Service, ServiceError, ServiceRequest};

use super::protocol::{Operation, Refusal, encode};
use super::state::{Entry, Replica};

/// Answers for the counters of the shards that this node owns.
pub(crate) struct Counter {
    pub(crate) replica: Replica,
    /// Receives the number of released shards. The counters are in the log, so nothing has to be saved.
    pub(crate) on_release: Box<dyn Fn(usize) + Send + Sync>,
}

impl Service for Counter {
    async fn call(&self, request: ServiceRequest) -> Result<Bytes, ServiceError> {
        let key = str::from_utf8(&request.key).map_err(|_| Refusal::BadRequest)?;
        match Operation::decode(&request.body) {
            Some(Operation::Get) => {
                let value = self.replica.value(key);
                // Valid after the value was read: nobody else owned the shard meanwhile.
                if request.guard.is_valid() {
                    Ok(encode(value))
                } else {
                    Err(Refusal::NotExecuted.into())
                }
            }
            Some(Operation::Replica { key }) => Ok(encode(self.replica.value(key))),
            Some(Operation::Increment { id }) => {
                let entry = Entry { key, id }.encode();
                match request.guard.propose(entry).await {
                    Ok(proposed) => Ok(proposed.response),
                    Err(error) => Err(Refusal::from(&error).into()),
                }
            }
            None => Err(Refusal::BadRequest.into()),
        }
    }

    async fn release(&self, _cluster: Cluster, shards: Vec<OwnedShard>) {
        (self.on_release)(shards.len());
    }
}
