//! The owner's memory of calls: a copy of a call is answered like the call itself, and not executed again (rule C2).
//!
//! One record for each slot of each caller: see [`call_ids`](super::call_ids). It is kept for as long as a copy could
//! still come, which the deadline of the call bounds (rule C4); so nothing has to be guessed about what is forgotten.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use super::call_ids::{CallId, CallerId};
use super::messages::{CallResponse, CallTicket};
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::Epoch;
use crate::types::limits::{MAX_REMEMBERED_ANSWER_BYTES, MAX_REMEMBERED_CALLS};
use crate::types::time::Time;

/// How often records of which no copy can come any more are dropped.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// What was executed here for others, and what is being executed.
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
    /// No copy of any call of this slot is taken from then on.
    until: Time,
    response_bytes: usize,
    record: Record,
    /// Told of the next change of the record. Made by the first one who waits: most calls are over before anybody does.
    changed: Option<Arc<Notify>>,
}

#[derive(Debug)]
struct Record {
    number: u64,
    /// The epoch for which the latest copy was sent.
    epoch: Epoch,
    /// `None`: it is being executed.
    response: Option<CallResponse>,
}

impl Record {
    fn is(&self, id: &CallId, epoch: Epoch) -> bool {
        (self.number, self.epoch) == (id.number, epoch)
    }
}

/// What is to be done with a copy of a call.
pub(super) enum Arrival {
    /// Execute it.
    First(Execution),
    /// It is being executed: wait for that.
    InFlight(Duplicate),
    /// It needs no execution.
    Respond(CallResponse),
}

/// A call that is being executed. Dropped without [`complete`](Self::complete), it was interrupted.
pub(super) struct Execution {
    dedup: Arc<DedupTable>,
    id: CallId,
    epoch: Epoch,
    is_complete: bool,
}

/// A copy that waits for the execution of another one.
pub(super) struct Duplicate {
    dedup: Arc<DedupTable>,
    id: CallId,
    epoch: Epoch,
}

impl DedupTable {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes in a copy of a call, whose shard is served under the ticket's epoch. The call is remembered until `retain_until`, which
    /// may be later than the end that this copy names: later ones can know our clock better.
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
        // Made only to be returned: dropped here, it would ask for the table again.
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
                // Not executed: the lease lapsed, or time was up, before the shard's earlier writes were settled.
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

    /// Waits until the record of the call's slot yields something. `None`: it is gone, which it is only once the call has ended.
    async fn wait_for<T>(&self, id: &CallId, check: impl Fn(&Record) -> Option<T>) -> Option<T> {
        loop {
            let changed = {
                let mut state = self.state();
                let slot = state.slot(id)?;
                if let Some(found) = check(&slot.record) {
                    return Some(found);
                }
                // Made while nobody can change the record: it hears of whatever comes next.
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
            let reason = "it was executed, but the owner keeps too many answers to keep this one";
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
    /// Resolves when the caller has ended the call: another one has its slot, or it was sent anew for a later epoch.
    pub(super) async fn superseded(&self) {
        let (id, epoch) = (self.id, self.epoch);
        let is_superseded = |record: &Record| (!record.is(&id, epoch)).then_some(());
        self.dedup.wait_for(&id, is_superseded).await;
    }

    /// What copies are answered from now on.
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
    /// What became of the call.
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
            panic!("the first copy is executed");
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
            panic!("the first copy is executed");
        };
        execution.complete(CallResponse::NotYetServing("earlier writes".to_owned()));
        let Arrival::First(execution) = begin(100) else {
            panic!("nothing was executed yet");
        };
        execution.complete(CallResponse::NoSuchService);
        assert!(matches!(begin(200), Arrival::Respond(_)), "executed twice");
    }
}
