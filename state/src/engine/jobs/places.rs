//! [`Places`]: the steps of one attempt that queue or run under limits (rule W19).

use std::collections::{BTreeSet, VecDeque};

#[derive(Default)]
pub(crate) struct Places {
    /// The pending steps that have tickets.
    queued: BTreeSet<String>,
    running: BTreeSet<String>,
    /// The steps that have ended without a commit, so that their tickets have yet to be removed.
    released: BTreeSet<String>,
    /// The pending steps for which the entity has no room, in the order of their turns.
    without_ticket: VecDeque<String>,
}

impl Places {
    pub(crate) fn queued(&self) -> &BTreeSet<String> {
        &self.queued
    }

    pub(crate) fn released(&self) -> &BTreeSet<String> {
        &self.released
    }

    /// Whether the step queues or runs under a ticket.
    pub(crate) fn has(&self, step: &str) -> bool {
        self.queued.contains(step) || self.running.contains(step)
    }

    /// Whether a step waits for a limit, with or without a ticket.
    pub(crate) fn has_waiting(&self) -> bool {
        !self.queued.is_empty() || !self.without_ticket.is_empty()
    }

    /// The step has no ticket, and wants none.
    pub(super) fn forget(&mut self, step: &str) {
        for steps in [&mut self.queued, &mut self.running, &mut self.released] {
            steps.remove(step);
        }
        self.without_ticket.retain(|own| own != step);
    }

    pub(crate) fn queue(&mut self, step: &str) {
        self.forget(step);
        self.queued.insert(step.to_owned());
    }

    pub(crate) fn run(&mut self, step: &str) {
        self.forget(step);
        self.running.insert(step.to_owned());
    }

    pub(crate) fn await_room(&mut self, step: &str) {
        if !self.without_ticket.iter().any(|own| own == step) {
            self.without_ticket.push_back(step.to_owned());
        }
    }

    pub(super) fn without_ticket(&self) -> impl Iterator<Item = &String> {
        self.without_ticket.iter()
    }

    /// The step may have a ticket although none is noted, because the transaction that has removed it was not committed.
    pub(super) fn release_unknown(&mut self, step: &str) {
        self.forget(step);
        self.released.insert(step.to_owned());
    }

    /// The step's try has ended, or the job no longer waits for it.
    pub(super) fn release(&mut self, step: &str) {
        if self.queued.remove(step) || self.running.remove(step) {
            self.released.insert(step.to_owned());
        }
        self.without_ticket.retain(|own| own != step);
    }
}
