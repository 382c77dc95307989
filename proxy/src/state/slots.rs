//! Limits how many requests for one key are in the program at once. The others wait here in order, and occupy no worker.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use funk::internal::lock;
use funk_http::internal::proxy::{Failure, LimitedRequest};
use funk_state::internal::blob::KindName;
use funk_state::limits::MAX_WAITING;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Each key's free slots, and how many requests hold or await one.
type Keys = BTreeMap<Bytes, (Arc<Semaphore>, usize)>;

/// No kind has a slash, so each entity has slots of its own.
pub(super) fn slot_key(kind: &KindName, key: &[u8]) -> Bytes {
    [kind.as_str().as_bytes(), b"/", key].concat().into()
}

pub(super) struct Slots {
    keys: Mutex<Keys>,
    per_key: usize,
    max_waiting: usize,
}

/// A request that holds or awaits a slot of its key.
pub(super) struct Slot {
    slots: Arc<Slots>,
    key: Bytes,
    permit: Option<OwnedSemaphorePermit>,
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut keys = self.slots.keys();
        match keys.get_mut(&self.key) {
            Some((_, requests)) if *requests > 1 => *requests -= 1,
            _ => drop(keys.remove(&self.key)),
        }
    }
}

impl Slots {
    pub(super) fn new(per_key: usize) -> Arc<Self> {
        Self::with_queue(per_key, MAX_WAITING)
    }

    pub(super) fn with_queue(per_key: usize, max_waiting: usize) -> Arc<Self> {
        let keys = Mutex::default();
        Arc::new(Self {
            keys,
            per_key,
            max_waiting,
        })
    }

    fn keys(&self) -> MutexGuard<'_, Keys> {
        lock(&self.keys)
    }

    /// Waits for a slot, unless too many requests are waiting already. Cancel safe.
    pub(super) async fn acquire(self: &Arc<Self>, key: &Bytes) -> Result<Slot, Failure> {
        let free = {
            let mut keys = self.keys();
            let unused = || (Arc::new(Semaphore::new(self.per_key)), 0);
            let (free, requests) = keys.entry(key.clone()).or_insert_with(unused);
            if *requests >= self.per_key + self.max_waiting {
                let text = format!(
                    "{} requests are waiting for this key; retry later",
                    self.max_waiting
                );
                return Err(Failure::NotExecuted(text));
            }
            *requests += 1;
            free.clone()
        };
        let mut slot = Slot {
            slots: self.clone(),
            key: key.clone(),
            permit: None,
        };
        // For rule Q8, a slot is the key's lock.
        let _waiting = (free.available_permits() == 0).then(LimitedRequest::waits);
        slot.permit = free.acquire_owned().await.ok();
        LimitedRequest::locks();
        Ok(slot)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn the_queue_is_bounded_and_leaves_nothing_behind() {
        let (slots, key) = (Slots::new(2), Bytes::from("k"));
        let mut requests =
            Vec::from_iter((0..MAX_WAITING + 3).map(|_| slots.acquire(&key).boxed()));
        let ready = Vec::from_iter(requests.iter_mut().filter_map(FutureExt::now_or_never));
        assert!(matches!(ready[..], [Ok(_), Ok(_), Err(_)]));
        drop((ready, requests));
        assert!(slots.keys().is_empty());
    }
}
