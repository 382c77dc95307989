//! Queues limited steps, admits them, and removes their tickets (rule W19).

use bytes::Bytes;

use super::Steps;
use crate::engine::jobs::attempt::AttemptState;
use crate::engine::jobs::record::Failed;
use crate::format::tickets::{Declared, Failures, Ticket, TicketState};
use crate::mutants::{Mutant, mutated};
use crate::shell::transaction::attempt::{ADMISSION_TIMEOUT, Attempt};
use crate::types::error::Error;
use crate::types::limits::MAX_LIMITED_STEPS;
use crate::types::step_limit::{Limit, LimitNumbers};

impl Steps<'_> {
    /// A step inside another one would wait while that holds a task, and perhaps the place that it needs.
    pub(super) fn check_limit(
        &self,
        attempt: &Attempt,
        step: &str,
        limit: &Limit,
        is_nested: bool,
    ) -> Result<(), Error> {
        if is_nested {
            attempt.fails(Failed::Excusably);
            return Err(Error::invalid(format!(
                "the step {step:?} has the limit {:?} and runs inside another step, which can deadlock; give the limit to the outer step",
                limit.name
            )));
        }
        limit.check()?;
        self.writer.records.gateway.check_indexes()
    }

    fn ticket(&self, job: &str, step: &str) -> Option<&Ticket> {
        let mut own = self.writer.content.head().tickets_of(job);
        Some(own.find(|(own, _)| *own == step)?.1)
    }

    /// The step is pending for another reason than its limit, and stays in the queue meanwhile.
    pub(super) fn keep_ticket(&self, attempt: &Attempt, step: &str) {
        let ticket = self.ticket(&attempt.name, step);
        if ticket.is_some_and(|ticket| ticket.state != TicketState::Running) {
            attempt.update(|state| state.places.queue(step));
        }
    }

    /// Returns whether a try of the step may begin. Otherwise the step has a ticket in the queue, or waits for room for one.
    pub(super) fn take_place(&mut self, attempt: &Attempt, step: &str, limit: &Limit) -> bool {
        let (job, head) = (&attempt.name, self.writer.content.head());
        let old = self.ticket(job, step);
        // The job's other ticket ends in time, and then this step asks again.
        if old.is_none()
            && head.tickets.len() >= MAX_LIMITED_STEPS
            && head.tickets_of(job).next().is_some()
        {
            attempt.update(|state| state.places.await_room(step));
            return false;
        }
        let node = &self.writer.records.node;
        let declared = Declared {
            at_ms: node.now_ms(),
            numbers: limit.numbers,
        };
        let new = |since_ms| Ticket {
            id: node.new_id(),
            limit: limit.name.to_string(),
            key: Bytes::copy_from_slice(&limit.key),
            since_ms,
            declared,
            state: TicketState::Queued,
            failures: None,
        };
        let has_ended = attempt.read(|state| state.places.released().contains(step));
        let old = old.filter(|old| old.limit == limit.name && old.key == limit.key);
        let ticket = match old.map(|old| (old.state, old.clone())) {
            Some((TicketState::Queued, old)) if old.declared.numbers == limit.numbers => old,
            Some((TicketState::Queued, old)) => Ticket { declared, ..old },
            // A deployment has lowered the numbers, which the limit learns only now.
            Some((TicketState::Admitted, old))
                if old.declared.numbers.exceeds(limit.numbers)
                    && !mutated(Mutant::OldNumbersAdmit) =>
            {
                new(old.since_ms)
            }
            Some((TicketState::Admitted, old)) => Ticket {
                declared,
                state: TicketState::Running,
                ..old
            },
            Some((TicketState::Running, old)) if mutated(Mutant::TicketUsedTwice) => old,
            // A move has cut its try off, which is no reason to lose its turn.
            Some((TicketState::Running, old)) if !has_ended => new(old.since_ms),
            _ => {
                let after = head.tickets.values().map(|own| own.since_ms + 1);
                new(after.fold(declared.at_ms, u64::max))
            }
        };
        let may_begin = ticket.state == TicketState::Running;
        attempt.update(|state| match may_begin {
            true => state.places.run(step),
            false => state.places.queue(step),
        });
        let name = (job.clone(), step.to_owned());
        self.writer
            .content
            .edit_head(|head| head.tickets.insert(name, ticket));
        may_begin
    }

    pub(super) fn remove_ticket(&mut self, attempt: &Attempt, step: &str) {
        if self.ticket(&attempt.name, step).is_some() {
            self.writer
                .retain_tickets(&attempt.name, |own, _| own != step);
            attempt.update(|state| state.note_ticket_removed(step));
        }
    }

    /// Removes the tickets of the steps that have ended without a commit.
    pub(crate) fn remove_released(&mut self, attempt: &Attempt) {
        for step in attempt.read(|state| state.places.released().clone()) {
            self.writer
                .retain_tickets(&attempt.name, |own, _| own != step);
            attempt.update(|state| state.note_ticket_removed(&step));
        }
    }

    /// Removes the tickets of earlier attempts that this one has not asked for.
    pub(crate) fn remove_unclaimed(&mut self, attempt: &Attempt) {
        let is_claimed = |step: &str, _: &Ticket| attempt.read(|state| state.places.has(step));
        self.writer.retain_tickets(&attempt.name, is_claimed);
        attempt.update(AttemptState::note_room);
    }

    /// The attempt is being suspended, so only its pending steps keep their tickets. Returns whether one of those steps can continue.
    pub(super) fn suspend_tickets(
        &mut self,
        attempt: &Attempt,
        failures: Option<Failures>,
    ) -> bool {
        let job = &attempt.name;
        let (queued, has_waiting) =
            attempt.read(|state| (state.places.queued().clone(), state.places.has_waiting()));
        self.writer
            .retain_tickets(job, |step, _| queued.contains(step));
        self.note_failures(job, failures);
        let mut own = self.writer.content.head().tickets_of(job).peekable();
        // The lock was released since the steps have asked.
        let has_room = has_waiting && own.peek().is_none();
        let is_admitted = own.any(|(_, ticket)| ticket.state != TicketState::Queued);
        has_room || (is_admitted && !mutated(Mutant::SuspensionMissesAdmission))
    }

    /// Sets the failures with which the job's next records begin, while it has tickets.
    pub(crate) fn note_failures(&mut self, job: &str, mut failures: Option<Failures>) {
        if self.writer.content.head().tickets_of(job).next().is_some() {
            self.writer.content.edit_head(|head| {
                for (_, ticket) in head.tickets.iter_mut().filter(|((own, _), _)| own == job) {
                    ticket.failures = failures.take().map(Box::new);
                }
            });
        }
    }

    /// Admits the ticket with this row if it is queued, and wakes its job. Returns whether the entity has such a ticket.
    pub(crate) fn admit(
        &mut self,
        kind: &str,
        key: &[u8],
        row: &Bytes,
        numbers: LimitNumbers,
    ) -> bool {
        let head = self.writer.content.head();
        let mut tickets = head.tickets.iter();
        let Some((name, ticket)) = tickets.find(|(_, ticket)| ticket.row(kind, key) == row) else {
            return false;
        };
        if ticket.state == TicketState::Queued {
            let node = &self.writer.records.node;
            let is_late = node.now_ms() > crate::later(ticket.since_ms, ADMISSION_TIMEOUT);
            node.limits.set_contended(&ticket.limit, is_late);
            let (name, mut ticket) = (name.clone(), ticket.clone());
            match head.waits.contains_key(&name.0) {
                true => self.writer.renew_job(&name.0, None),
                false => self.writer.changes.edits.has_signal = true,
            }
            (ticket.state, ticket.declared.numbers) = (TicketState::Admitted, numbers);
            self.writer
                .content
                .edit_head(|head| head.tickets.insert(name, ticket));
        }
        true
    }
}
