//! [`Records`]: locks and reads of the records and rows in the node's shards.

mod backlogs;
pub(crate) mod cycles;
pub(crate) mod locking;
pub(super) mod reads;
pub(crate) mod receipts;
pub(crate) mod requests;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use super::custody::Custody;
use super::gateway::Gateway;
use super::node::Node;
use super::shards::Shards;
use crate::engine::{Abort, Capacity};
use crate::format::record::RecordKey;
use crate::types::error::Error;

pub(crate) struct Records {
    pub(super) node: Arc<Node>,
    pub(super) gateway: Arc<Gateway>,
    shards: Arc<Shards>,
    pub(super) custody: Arc<Custody>,
    /// The receivers whose backlog was last found near its limit.
    full_inboxes: Mutex<BTreeSet<RecordKey>>,
}

impl Records {
    pub(super) fn new(
        node: &Arc<Node>,
        gateway: &Arc<Gateway>,
        shards: &Arc<Shards>,
        custody: &Arc<Custody>,
    ) -> Self {
        Self {
            node: node.clone(),
            gateway: gateway.clone(),
            shards: shards.clone(),
            custody: custody.clone(),
            full_inboxes: Mutex::default(),
        }
    }

    pub(super) fn capacity(&self) -> Capacity {
        let is_store_full = self.gateway.store.is_full();
        Capacity {
            is_suspended: self.custody.is_suspended(),
            is_store_full,
            is_memory_exhausted: self.shards.tasks.memory.is_exhausted(),
            replies: self.gateway.reply_budget(is_store_full),
            has_periods: self.shards.tasks.memory.has_room_for_receipts(),
        }
    }

    /// The error for a request that does not run again after an abort.
    pub(crate) fn error_of(&self, abort: Abort) -> Error {
        match abort {
            Abort::Rejected(error) => error,
            Abort::Reset(reset) => self.custody.after_reset(reset),
        }
    }
}
