//! [`Traffic`]: what the node measures of its requests, for the share of background work and for operators (rules E32 and E33).

use std::sync::Mutex;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
#[cfg(feature = "http")]
use std::sync::{Arc, OnceLock};

use funk::ShardId;
use funk::internal::lock;
use funk::time::Time;
#[cfg(feature = "http")]
use funk_http::internal::proxy::Limiter;

use crate::engine::top::{Recent, Tally};
use crate::format::record::{ARE_KEYS_SECRET, RecordKey};
use crate::types::activity::Activity;
use crate::types::limits::MAX_TOP_KEYS;

/// Shards share so many tables, so that requests seldom meet at one mutex.
const TABLES: usize = 16;

#[derive(Default)]
#[repr(align(128))]
struct Table(Mutex<Recent>);

#[derive(Default)]
pub(crate) struct Traffic {
    tables: Box<[Table; TABLES]>,
    /// The [`Time`] at which the latest request began, or 0 if there has been none.
    pub(crate) last_request: AtomicU64,
    /// The limiter of the first HTTP request that has had one (rule Q10).
    #[cfg(feature = "http")]
    pub(crate) limiter: OnceLock<Arc<Limiter>>,
    /// Whether the schedule holds work back, and so needs to learn when requests end.
    pub(crate) is_holding: AtomicBool,
    /// Whether an HTTP layer of this node may take its keys from credentials.
    pub(crate) has_secret_layer: AtomicBool,
}

impl Traffic {
    /// Adds the figures that `set` sets, if the record is an entity.
    pub(crate) fn add_activity(
        &self,
        shard: ShardId,
        record: &RecordKey,
        now: Time,
        set: impl FnOnce(&mut Activity),
    ) {
        let mut activity = Activity::default();
        set(&mut activity);
        lock(&self.tables[shard.0 as usize % TABLES].0).add(record, activity, now);
    }

    pub(crate) fn busiest(&self, now: Time) -> Tally {
        let mut sum = Tally::default();
        for Table(recent) in &*self.tables {
            lock(recent).sum_into(&mut sum, now);
            sum.keep_top(MAX_TOP_KEYS);
        }
        sum
    }

    pub(crate) fn are_keys_secret(&self) -> bool {
        ARE_KEYS_SECRET.load(Relaxed) || self.has_secret_layer.load(Relaxed)
    }
}
