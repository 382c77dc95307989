//! Gives calls their identities (rule E6).
//!
//! Slots are counted for each key, and reused. So an entity keeps only as many receipts of a caller as that had calls for it in flight.

use std::collections::hash_map::Entry;
use std::ops::Deref;
use std::sync::{Arc, Mutex, MutexGuard};

use funk::internal::lock;
use funk::runtime::Environment;
use xxhash_rust::xxh3::xxh3_64;

use crate::format::record::CallId;

#[allow(clippy::disallowed_types, reason = "it is never iterated")]
type Map<K, V> = std::collections::HashMap<K, V>;

/// Keys are spread over so many locks, because all threads of a caller take one twice for each call.
const STRIPES: usize = 32;

pub(crate) struct CallIds {
    caller: u64,
    stripes: [Stripe; STRIPES],
}

#[derive(Default)]
#[repr(align(128))]
struct Stripe(Mutex<State>);

#[derive(Default)]
struct State {
    last_number: u64,
    /// For the hash of each key with calls in flight: how many slots it has, and the free ones. Keys that collide share them.
    slots: Map<u64, (u32, Vec<u32>)>,
}

/// Occupies a slot until it is dropped.
pub(crate) struct OpenCall<Ids: Deref<Target = CallIds>> {
    pub(crate) id: CallId,
    key: u64,
    ids: Ids,
}

impl CallIds {
    pub(crate) fn new(environment: &Environment) -> Arc<Self> {
        Arc::new(Self {
            caller: environment.next_seed(),
            stripes: Default::default(),
        })
    }

    fn state(&self, key: u64) -> MutexGuard<'_, State> {
        lock(&self.stripes[key as usize % STRIPES].0)
    }

    pub(crate) fn begin<Ids: Deref<Target = Self>>(ids: Ids, key: &[u8]) -> OpenCall<Ids> {
        let key = xxh3_64(key);
        let mut state = ids.state(key);
        state.last_number += 1;
        let number = state.last_number;
        let (count, free) = state.slots.entry(key).or_default();
        let slot = free
            .pop()
            .unwrap_or_else(|| std::mem::replace(count, *count + 1));
        drop(state);
        OpenCall {
            id: CallId {
                caller: ids.caller,
                slot,
                number,
            },
            key,
            ids,
        }
    }
}

impl<Ids: Deref<Target = CallIds>> Drop for OpenCall<Ids> {
    fn drop(&mut self) {
        let slots = &mut self.ids.state(self.key).slots;
        let Entry::Occupied(mut entry) = slots.entry(self.key) else {
            return;
        };
        let (count, free) = entry.get_mut();
        if free.len() + 1 >= *count as usize {
            entry.remove();
        } else {
            free.push(self.id.slot);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_in_flight_for_one_key_never_share_a_slot() {
        let ids = CallIds::new(&Environment::system());
        let [first, second, other] = [b"a", b"a", b"b"].map(|key| CallIds::begin(&*ids, key));
        assert_eq!([first.id.slot, second.id.slot, other.id.slot], [0, 1, 0]);
        drop(first);
        let [third, fourth] = [b"a", b"a"].map(|key| CallIds::begin(&*ids, key));
        assert_eq!([third.id.slot, fourth.id.slot], [0, 2]);
        assert!(second.id.number < third.id.number && third.id.number < fourth.id.number);
        drop((second, other, third, fourth));
        assert!(
            ids.stripes
                .iter()
                .all(|stripe| lock(&stripe.0).slots.is_empty())
        );
    }
}
