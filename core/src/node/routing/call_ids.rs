//! Call ids, by which an owner tells a duplicate from a new call (rule C1).
//!
//! A caller has one numbered slot for each call in flight, and numbers the calls in each slot. A call's number implies that all
//! earlier calls in its slot have ended. So an owner needs to remember only one call per slot, whatever the call rate and
//! duration. The idea comes from NFS 4.1 sessions (RFC 8881).

use std::sync::{Arc, Mutex, MutexGuard};

use serde::{Deserialize, Serialize};

use crate::runtime::Environment;
use crate::types::sync::lock;

/// The random id of a caller: one incarnation of a node, or one client.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct CallerId(u128);

impl CallerId {
    pub(crate) fn random(environment: &Environment) -> Self {
        let (high, low) = (environment.next_seed(), environment.next_seed());
        Self(u128::from(high) << 64 | u128::from(low))
    }
}

/// The id that all attempts of a call share.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct CallId {
    pub(crate) caller: CallerId,
    /// Which of the caller's slots it occupies.
    pub(crate) slot: u32,
    /// All calls of this slot with lower numbers have ended.
    pub(crate) number: u64,
}

/// Allocates the ids of one caller's calls.
#[derive(Debug)]
pub(crate) struct CallIds {
    id: CallerId,
    slots: Mutex<Slots>,
}

#[derive(Debug, Default)]
struct Slots {
    /// Free slots, each with its next call number. Used as a stack, so that owners soon learn that a slot's previous call has
    /// ended.
    free: Vec<(u32, u64)>,
    /// The number of slots, free or in use.
    count: u32,
}

impl CallIds {
    pub(crate) fn new(environment: &Environment) -> Arc<Self> {
        Arc::new(Self {
            id: CallerId::random(environment),
            slots: Mutex::default(),
        })
    }

    fn slots(&self) -> MutexGuard<'_, Slots> {
        lock(&self.slots)
    }

    /// Allocates a slot for a call. The call ends when the slot is dropped.
    pub(crate) fn begin(self: &Arc<Self>) -> CallSlot {
        let mut slots = self.slots();
        let (slot, number) = slots.free.pop().unwrap_or_else(|| {
            slots.count += 1;
            (slots.count - 1, 0)
        });
        CallSlot {
            caller: self.clone(),
            id: CallId {
                caller: self.id,
                slot,
                number,
            },
        }
    }
}

/// The slot of a call in flight. Dropping it frees the slot.
#[derive(Debug)]
pub(crate) struct CallSlot {
    caller: Arc<CallIds>,
    id: CallId,
}

impl CallSlot {
    pub(crate) fn id(&self) -> CallId {
        self.id
    }
}

impl Drop for CallSlot {
    fn drop(&mut self) {
        let next = (self.id.slot, self.id.number + 1);
        self.caller.slots().free.push(next);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c1_a_slot_is_used_by_one_call_at_a_time_and_its_numbers_rise() {
        let caller = CallIds::new(&Environment::system());
        let (a, b) = (caller.begin(), caller.begin());
        assert_eq!((a.id().slot, a.id().number), (0, 0));
        assert_eq!((b.id().slot, b.id().number), (1, 0));
        drop(a);
        let c = caller.begin();
        assert_eq!((c.id().slot, c.id().number), (0, 1));
        drop(b);
        drop(c);
        let d = caller.begin();
        assert_eq!(
            (d.id().slot, d.id().number),
            (0, 2),
            "the last that was given back"
        );
        assert_ne!(
            CallIds::new(&Environment::system()).begin().id().caller,
            d.id().caller
        );
    }
}
