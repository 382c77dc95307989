//! The table of a job's states: "States" in `docs/internals/steps.md`.

use crate::mutants::{Mutant, mutated};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Phase {
    /// It has ended, or was never started.
    Absent,
    /// It runs or waits.
    Running,
    /// It has failed for good, and the handler of that failure has not ended.
    Compensating { has_successor: bool },
    /// It has failed for good, and its steps are kept (rule W14).
    Kept,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Order {
    Start {
        /// Whether a running job has stored something, and its kind has a handler of failures that may undo that.
        compensates: bool,
    },
    Ensure,
    Abort,
    Cancel,
    Resume,
    /// The job's current attempt starts it anew.
    OwnStart,
    /// The job's current attempt has succeeded, or has cancelled the job.
    OwnEnd {
        /// Whether the handler of its failure has asked to keep the steps, or has done nothing for a job whose policy has run out.
        keeps_steps: bool,
        /// Whether an event that came with `ensure_job` after its wait had timed out is unread (rule W15).
        has_late_event: bool,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Action {
    Nothing,
    /// Fails the transaction, because the job is kept.
    Refuse,
    /// Ends whatever has this name, and starts a new job.
    Replace,
    /// Makes the job fail for good, and queues a successor.
    Supersede,
    /// Starts the job anew, with its mailbox.
    Continue,
    /// Queues a successor, in place of an earlier one.
    QueueSuccessor,
    DropSuccessor,
    /// Ends the handler of the failure, and starts the successor.
    StartSuccessor,
    /// Makes the job's attempts go to the handler of its failure.
    Compensate,
    /// Ends the job, or discards its kept steps. It also drops a successor.
    End,
    /// Ends the handler of the failure, and keeps the steps. It also drops a successor.
    Keep,
    Resume,
}

impl Action {
    /// Whether it starts a job now, or once the handler of a failure has ended.
    pub(crate) fn starts_or_queues(self) -> bool {
        use Action::*;
        matches!(
            self,
            Replace | Supersede | Continue | QueueSuccessor | StartSuccessor
        )
    }
}

/// Who gets a signal or an event.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Recipient {
    Job,
    Successor,
}

impl Phase {
    pub(crate) fn on(self, order: Order) -> Action {
        use Order::*;
        match self {
            Self::Absent | Self::Kept => {
                debug_assert!(
                    !matches!(order, OwnStart | OwnEnd { .. }),
                    "E19: a job that has ended has no attempt"
                );
                match (self, order) {
                    (Self::Absent, Start { .. } | Ensure) => Action::Replace,
                    (Self::Absent, _) => Action::Nothing,
                    (_, Start { .. } | Ensure) if mutated(Mutant::StartDiscardsKeptJob) => {
                        Action::Replace
                    }
                    (_, Start { .. }) => Action::Refuse,
                    (_, Cancel) => Action::End,
                    (_, Resume) => Action::Resume,
                    _ => Action::Nothing,
                }
            }
            Self::Running => match order {
                Start { compensates: true } if !mutated(Mutant::ReplacedJobUncompensated) => {
                    Action::Supersede
                }
                Start { .. } => Action::Replace,
                Ensure | Resume => Action::Nothing,
                Abort => Action::Compensate,
                OwnStart => Action::Continue,
                OwnEnd { has_late_event, .. }
                    if has_late_event && !mutated(Mutant::LateEventStranded) =>
                {
                    Action::Continue
                }
                Cancel | OwnEnd { .. } => Action::End,
            },
            Self::Compensating { has_successor } => match order {
                Start { .. } if mutated(Mutant::StartDropsCompensation) => Action::Replace,
                Ensure if has_successor => Action::Nothing,
                Start { .. } | Ensure => Action::QueueSuccessor,
                Abort if has_successor => Action::DropSuccessor,
                Abort | Resume => Action::Nothing,
                OwnEnd { .. } if has_successor && mutated(Mutant::SuccessorDiscardsKeptJob) => {
                    Action::StartSuccessor
                }
                OwnEnd { keeps_steps, .. } if keeps_steps => Action::Keep,
                OwnStart | OwnEnd { .. } if has_successor => Action::StartSuccessor,
                OwnStart => Action::Continue,
                Cancel | OwnEnd { .. } => Action::End,
            },
        }
    }

    /// `is_awaited` says whether the job, or the handler of its failure, waits for this signal.
    pub(crate) fn recipient(self, is_awaited: bool) -> Option<Recipient> {
        match self {
            Self::Running => Some(Recipient::Job),
            Self::Compensating { .. } if is_awaited => Some(Recipient::Job),
            // Otherwise it was meant for the job itself, which will never see it.
            Self::Compensating { has_successor } => has_successor.then_some(Recipient::Successor),
            Self::Absent | Self::Kept => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn w14_only_a_cancellation_ends_a_compensation_from_outside() {
        for has_successor in [false, true] {
            let start = Order::Start { compensates: true };
            for order in [start, Order::Ensure, Order::Abort, Order::Resume] {
                let action = Phase::Compensating { has_successor }.on(order);
                let harmless = [
                    Action::Nothing,
                    Action::QueueSuccessor,
                    Action::DropSuccessor,
                ];
                assert!(harmless.contains(&action), "{order:?}: {action:?}");
            }
        }
    }
}
