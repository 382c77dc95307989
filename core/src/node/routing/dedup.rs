//! Deduplication on the owner: a duplicate gets the response of the first attempt and does not execute again (rule C2).
//!
//! There is one record per slot of each caller (see [`call_ids`](super::call_ids)). It is kept for as long as an attempt could
//! still be accepted, which the call's deadline bounds (rule C4). So an accepted attempt that finds no record is never a
//! duplicate.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::sync::Notify;

use super::call_ids::{CallId, CallerId};
use super::messages::{CallResponse, CallTicket};
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::Epoch;
use crate::types::limits::{MAX_REMEMBERED_ANSWER_BYTES, MAX_REMEMBERED_CALLS};
use crate::types::sync::lock;
use crate::types::time::Time;

/// How often expired records are dropped.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The running and completed calls that this node executes for other nodes and for clients.
#[derive(Debug, Default)]
pub(crate) struct DedupTable(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    callers: BTreeMap<CallerId, BTreeMap<u32, Slot>>,
    /// Invariant: the number of slots of all callers.
    slots: usize,
    /// Invariant: the sum of `response_bytes` of all slots.
    response_bytes: usize,
    sweep_at: Time,
}

/// The latest call of a slot.
#[derive(Debug)]
struct Slot {
    /// When the record expires. No attempt of any call in this slot is accepted after that.
    until: Time,
    response_bytes: usize,
    record: Record,
    /// Notified when the record changes. Allocated by the first waiter, since most calls complete without one.
    changed: Option<Arc<Notify>>,
}

#[derive(Debug)]
struct Record {
    number: u64,
    /// The epoch of the latest attempt.
    epoch: Epoch,
    /// `None` while the call is executing.
    response: Option<CallResponse>,
}

impl Record {
    fn is(&self, id: &CallId, epoch: Epoch) -> bool {
        (self.number, self.epoch) == (id.number, epoch)
    }
}

/// What to do with an arriving attempt.
pub(super) enum Arrival {
    /// Execute it.
    First(Execution),
    /// Wait for the attempt that is already executing.
    InFlight(Duplicate),
    /// Send this response without executing.
    Respond(CallResponse),
}

/// An executing call. Dropping it without [`complete`](Self::complete) records an interruption.
pub(super) struct Execution {
    dedup: Arc<DedupTable>,
    id: CallId,
    epoch: Epoch,
    is_complete: bool,
}

/// A duplicate that waits for the executing attempt.
pub(super) struct Duplicate {
    dedup: Arc<DedupTable>,
    id: CallId,
    epoch: Epoch,
}

impl DedupTable {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }

    /// Registers an attempt. The shard must be served under the ticket's epoch.
    ///
    /// The record is kept until `retain_until`. That may be after this attempt's deadline, because a later attempt may be based
    /// on a better reading of this node's clock.
    pub(super) fn begin(
        self: &Arc<Self>,
        ticket: &CallTicket,
        now: Time,
        retain_until: Time,
    ) -> Arrival {
        let (id, epoch) = (ticket.id, ticket.epoch);
        let until = match mutated(Mutant::RecordsEndWithTheCopy) {
            true => ticket.until,
            false => retain_until,
        };
        let mut state = self.state();
        state.sweep(now);
        let record = Record {
            number: id.number,
            epoch,
            response: None,
        };
        // Built only when returned: dropping it here would lock the state again and deadlock.
        let execution = || Execution {
            dedup: self.clone(),
            id,
            epoch,
            is_complete: false,
        };
        let Some(slot) = state.slot(&id) else {
            if state.slots >= MAX_REMEMBERED_CALLS {
                return Arrival::Respond(CallResponse::Overloaded);
            }
            let slot = Slot {
                until,
                response_bytes: 0,
                record,
                changed: None,
            };
            state
                .callers
                .entry(id.caller)
                .or_default()
                .insert(id.slot, slot);
            state.slots += 1;
            return Arrival::First(execution());
        };
        let known = &slot.record;
        let is_stale = (id.number, epoch) < (known.number, known.epoch);
        if is_stale && !mutated(Mutant::EndedCallsExecuted) {
            return Arrival::Respond(CallResponse::Ended);
        }
        if known.is(&id, epoch) {
            match &known.response {
                None => {
                    let dedup = self.clone();
                    return Arrival::InFlight(Duplicate { dedup, id, epoch });
                }
                Some(CallResponse::Interrupted(_)) if ticket.idempotent => {}
                // Not executed: the lease expired or the deadline passed before the shard's open writes were settled.
                Some(CallResponse::NotYetServing(_)) => {}
                Some(response) => return Arrival::Respond(response.clone()),
            }
        }
        slot.until = slot.until.max(until);
        let freed = std::mem::take(&mut slot.response_bytes);
        slot.change(|slot| *slot = record);
        state.response_bytes -= freed;
        Arrival::First(execution())
    }

    /// Waits until `check` returns a value for the slot's record. Returns `None` if the record is gone, which implies that the
    /// call has ended.
    async fn wait_for<T>(&self, id: &CallId, check: impl Fn(&Record) -> Option<T>) -> Option<T> {
        loop {
            let changed = {
                let mut state = self.state();
                let slot = state.slot(id)?;
                if let Some(found) = check(&slot.record) {
                    return Some(found);
                }
                // Created under the lock, so that no change is missed.
                slot.changed
                    .get_or_insert_default()
                    .clone()
                    .notified_owned()
            };
            changed.await;
        }
    }

    fn complete(&self, id: &CallId, epoch: Epoch, response: CallResponse) {
        let bytes = match &response {
            CallResponse::Answer { body, .. } | CallResponse::ServiceError(body) => body.len(),
            _ => 0,
        };
        let mut state = self.state();
        let has_capacity = state.response_bytes + bytes <= MAX_REMEMBERED_ANSWER_BYTES;
        let Some(slot) = state.slot(id) else { return };
        if !slot.record.is(id, epoch) {
            return;
        }
        let (response, kept) = if has_capacity {
            (response, bytes)
        } else {
            let reason = "it was executed, but the owner's response cache was full";
            (CallResponse::Interrupted(reason.to_owned()), 0)
        };
        slot.response_bytes = kept;
        slot.change(|record| record.response = Some(response));
        state.response_bytes += kept;
    }
}

impl Slot {
    fn change(&mut self, change: impl FnOnce(&mut Record)) {
        change(&mut self.record);
        if let Some(changed) = self.changed.take() {
            changed.notify_waiters();
        }
    }
}

impl State {
    fn slot(&mut self, id: &CallId) -> Option<&mut Slot> {
        self.callers.get_mut(&id.caller)?.get_mut(&id.slot)
    }

    fn sweep(&mut self, now: Time) {
        if now < self.sweep_at {
            return;
        }
        self.sweep_at = now + SWEEP_INTERVAL;
        let (mut slots, mut bytes) = (0, 0);
        self.callers.retain(|_, caller| {
            caller.retain(|_, slot| slot.until > now || slot.record.response.is_none());
            slots += caller.len();
            bytes += caller
                .values()
                .map(|slot| slot.response_bytes)
                .sum::<usize>();
            !caller.is_empty()
        });
        (self.slots, self.response_bytes) = (slots, bytes);
    }
}

impl Execution {
    /// Resolves when the caller has moved on: it has reused the slot, or resent the call for a later epoch.
    pub(super) async fn superseded(&self) {
        let (id, epoch) = (self.id, self.epoch);
        let is_superseded = |record: &Record| (!record.is(&id, epoch)).then_some(());
        self.dedup.wait_for(&id, is_superseded).await;
    }

    /// Records the response that duplicates get from now on.
    pub(super) fn complete(mut self, response: CallResponse) {
        self.is_complete = true;
        self.dedup.complete(&self.id, self.epoch, response);
    }
}

impl Drop for Execution {
    fn drop(&mut self) {
        if !self.is_complete {
            let response = CallResponse::Interrupted("the owner stopped working on it".to_owned());
            self.dedup.complete(&self.id, self.epoch, response);
        }
    }
}

impl Duplicate {
    /// Waits for the outcome of the executing attempt.
    pub(super) async fn response(self) -> CallResponse {
        let (id, epoch) = (self.id, self.epoch);
        let response = |record: &Record| match record.is(&id, epoch) {
            true => record.response.clone(),
            false => Some(CallResponse::Ended),
        };
        let response = self.dedup.wait_for(&id, response).await;
        response.unwrap_or(CallResponse::Ended)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::routing::call_ids::CallIds;
    use crate::runtime::Environment;

    fn at(ms: u64) -> Time {
        Time::default() + Duration::from_millis(ms)
    }

    #[test]
    fn c2_a_call_is_remembered_although_a_later_copy_names_a_later_end() {
        let dedup = Arc::new(DedupTable::default());
        let id = CallIds::new(&Environment::system()).begin().id();
        let attempt = |until| CallTicket {
            id,
            epoch: Epoch(1),
            until: at(until),
            idempotent: false,
        };
        let begin =
            |until, now, retain_until| dedup.begin(&attempt(until), at(now), at(retain_until));
        let Arrival::First(execution) = begin(4_900, 0, 6_000) else {
            panic!("the first attempt is executed");
        };
        execution.complete(CallResponse::NoSuchService);
        let again = begin(4_990, 4_950, 5_100);
        assert!(matches!(again, Arrival::Respond(_)), "executed twice");
        let Arrival::First(_) = begin(99_000, 98_950, 99_100) else {
            panic!("records end");
        };
    }

    #[test]
    fn c2_a_call_that_waited_in_vain_for_its_shard_is_executed_when_a_copy_comes() {
        let dedup = Arc::new(DedupTable::default());
        let ticket = CallTicket {
            id: CallIds::new(&Environment::system()).begin().id(),
            epoch: Epoch(1),
            until: at(5_000),
            idempotent: false,
        };
        let begin = |now| dedup.begin(&ticket, at(now), at(6_000));
        let Arrival::First(execution) = begin(0) else {
            panic!("the first attempt is executed");
        };
        execution.complete(CallResponse::NotYetServing("earlier writes".to_owned()));
        let Arrival::First(execution) = begin(100) else {
            panic!("nothing was executed yet");
        };
        execution.complete(CallResponse::NoSuchService);
        assert!(matches!(begin(200), Arrival::Respond(_)), "executed twice");
    }
}
