//! [`Operation`]: what a program can ask of its state.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use funk_state::internal::blob::{
    Awaited, JobChange, KindName, Plan, Signal, StoredError, TraceContext,
};
use funk_state::{Items, Limit, Repeat};

use super::fault::Fault;

/// The trace context that the program has given to an operation. Without one, the work gets that of the request.
pub(super) type OwnTrace = Option<Box<TraceContext>>;

#[derive(Clone, Debug)]
pub(super) enum Operation {
    Get,
    Put(Vec<u8>),
    Delete,
    GetTimer(String),
    GetExpiry,
    GetTerms(String),
    GetJob(String),
    Read(Read),
    /// Without the lock. `None` reads the value.
    Snapshot(Option<Read>),
    SetTimer(String, Duration, OwnTrace),
    RepeatTimer(String, Repeat),
    CancelTimer(String),
    Change(Change),
    Step(Step),
    /// With the name of the job.
    Job(String, JobOrder),
    Commit,
    Rollback,
    /// Whether more changes are due before a success may commit.
    Pending(bool),
    /// The program will ask for the outcome of the next commit.
    KeepOutcome,
    /// The program is about to call this entity, perhaps in the step with this id.
    Calling(KindName, Bytes, Option<String>),
    /// The program is about to follow a log of this entity.
    Following(KindName, Bytes),
    /// The program is about to wait until something of its job is due.
    AwaitingDue,
    /// An operation or a batch of the try of the step with this id.
    InStep(String, Box<Operation>),
    Batch(Vec<Operation>),
    /// A batch whose replies the program does not get.
    Submit(Vec<Operation>),
    /// The program's request was invalid.
    Fail(Fault),
}

impl Operation {
    /// Whether the program gets no reply to these operations before their transaction is durable.
    pub(super) fn withholds_replies(&self) -> bool {
        match self {
            Self::Batch(all) => {
                matches!(all.last(), Some(Self::Commit))
                    && !all.iter().any(|one| matches!(one, Self::Rollback))
            }
            other => matches!(other, Self::Submit(_)),
        }
    }

    pub(super) fn needs_lock(&self) -> bool {
        use Operation::*;
        self.reveals_state()
            || matches!(
                self,
                Put(_) | Delete | SetTimer(..) | RepeatTimer(..) | CancelTimer(_) | Change(_)
            )
    }

    /// Whether its reply shows something of the locked entity (rule E30).
    pub(super) fn reveals_state(&self) -> bool {
        use Operation::*;
        match self {
            Get | GetTimer(_) | GetExpiry | GetTerms(_) | GetJob(_) | Read(_) | Step(_)
            | Job(..) => true,
            Change(change) => matches!(change, self::Change::Append(..)),
            Put(_) | Delete | SetTimer(..) | RepeatTimer(..) | CancelTimer(_) | Snapshot(_)
            | Commit | Rollback | Pending(_) | KeepOutcome | Calling(..) | Following(..)
            | AwaitingDue | InStep(..) | Batch(_) | Submit(_) | Fail(_) => false,
        }
    }

    /// Whether it ends the transaction with a commit, unless it leaves a wait to the job's response.
    pub(super) fn commits(&self) -> bool {
        match self {
            Self::Step(step) => step.commits(),
            other => matches!(other, Self::Commit),
        }
    }

    /// Whether it reads, changes or commits the transaction.
    pub(super) fn uses_transaction(&self) -> bool {
        match self {
            Self::Step(step) => step.needs_lock(),
            other => other.needs_lock() || other.commits(),
        }
    }

    /// Whether it only reads or changes the transaction, so that a journal can repeat it (rule W13).
    pub(super) fn is_repeatable(&self) -> bool {
        match self {
            Self::Step(step) => self.is_change() || matches!(step, Step::Get(_) | Step::GetId(_)),
            other => other.needs_lock(),
        }
    }

    pub(super) fn is_change(&self) -> bool {
        use Operation::*;
        match self {
            Step(step) => matches!(step, self::Step::SetResult(_) | self::Step::Keep { .. }),
            Put(_) | Delete | SetTimer(..) | RepeatTimer(..) | CancelTimer(_) | Change(_)
            | Job(..) => true,
            _ => false,
        }
    }

    /// About the size of the values that it has.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Put(value) => value.len(),
            Self::Change(Change::Row(_, item, value)) => {
                item.len() + value.as_ref().map_or(0, Bytes::len)
            }
            Self::Change(Change::Terms(_, TermChange::Derive(_, Ok(terms)))) => {
                terms.iter().map(Bytes::len).sum()
            }
            Self::Read(Read::Row(_, item)) => item.len(),
            Self::Change(Change::Append(_, value) | Change::Send { message: value, .. })
            | Self::Job(_, JobOrder::Signal(Signal { value, .. }))
            | Self::Step(Step::SetResult(value)) => value.len(),
            _ => 0,
        }
    }
}

/// Each with the name of its collection.
#[derive(Clone, Debug)]
pub(super) enum Read {
    Row(String, Vec<u8>),
    Rows(String, Items, usize),
    EntriesFrom(String, u64, usize),
    EntriesBefore(String, u64, usize),
}

/// What needs all nodes to have collections.
#[derive(Clone, Debug)]
pub(super) enum Change {
    Row(String, Vec<u8>, Option<Bytes>),
    ClearMap(String),
    Terms(String, TermChange),
    Append(String, Bytes),
    Trim(String, u64),
    KeepLast(String, u64),
    ClearLog(String),
    Send {
        kind: KindName,
        key: Vec<u8>,
        message: Bytes,
        delay: Duration,
        /// Whether the sender is told of a rejection.
        notifies: bool,
        trace: OwnTrace,
    },
    Expiry(Option<Duration>),
    Job(String, JobChange, OwnTrace),
}

#[derive(Clone, Debug)]
pub(super) enum TermChange {
    Add(Bytes),
    Remove(Bytes),
    Clear,
    /// All terms of a declared index, or why they cannot be derived, with its version.
    Derive(u32, Result<BTreeSet<Bytes>, String>),
}

/// What any transaction can ask of a job, with a reply.
#[derive(Clone, Debug)]
pub(super) enum JobOrder {
    Signal(Signal<Bytes>),
    TakeUnread {
        /// Whether it comes from the handler of unread signals.
        only_next: bool,
    },
    Resume,
    /// With the reason.
    Abort(String),
    /// With the name of the wait or step, if it must be that one.
    SkipWait(Option<String>),
}

/// What only a job can do, most with the name of a step.
#[derive(Clone, Debug)]
pub(super) enum Step {
    Get(String),
    GetId(String),
    /// Asks for the next page of stored outcomes.
    Replay,
    Begin {
        name: String,
        reports_errors: bool,
        /// Whether the program wants the number of the try, and a transaction for it.
        has_tries: bool,
        limit: Option<Box<Limit>>,
        child: Option<Box<funk_state::internal::blob::ChildCall>>,
        /// The race that has started it.
        race: Option<Box<str>>,
        /// The calling code may know the outcomes of so many turns.
        seen: Option<u32>,
    },
    Finish {
        name: String,
        result: Bytes,
        /// Whether the program wants to begin the next step by itself.
        wants_permit: bool,
    },
    Fail(String, Option<StoredError>, Option<Plan>),
    /// The step's error ends the attempt.
    Unhandled(String),
    /// A limited step is left without an outcome.
    LeavePlace(String),
    Wait {
        name: String,
        awaited: Awaited,
        /// Since 1970.
        until: Duration,
        /// Whether the attempt continues while the wait is pending.
        is_polled: bool,
        /// How many waits for this event have ended, if the program has replayed some.
        skipped: Option<u32>,
        seen: Option<u32>,
    },
    /// Without a name, all pending waits.
    AbandonWait(Option<String>),
    /// Commits what the job has changed beside a pending step or wait.
    Flush,
    Suspend,
    SetResult(Bytes),
    Keep {
        if_exhausted: bool,
    },
    /// The version in which the program has this job.
    Version(u32),
    GiveUp {
        reason: String,
        /// Whether it counts as a policy that has run out.
        keeps: bool,
    },
}

impl Step {
    pub(super) fn needs_lock(&self) -> bool {
        !matches!(self, Self::Version(_) | Self::LeavePlace(_))
    }

    /// Whether it ends the transaction, unless it leaves a wait to the job's response.
    pub(super) fn commits(&self) -> bool {
        matches!(
            self,
            Self::Begin { .. }
                | Self::Finish { .. }
                | Self::Fail(_, _, Some(_))
                | Self::Wait { .. }
                | Self::Replay
                | Self::Flush
                | Self::Suspend
        )
    }
}
