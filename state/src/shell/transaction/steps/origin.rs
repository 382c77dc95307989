//! Where a program calls a step or a wait, and in which turn it gets the outcome.

use std::time::Duration;

use bytes::Bytes;

use crate::engine::jobs::attempt::Receiver;
use crate::wire::runs::Invocation;

/// Who begins a step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(not(feature = "http"), allow(unreachable_pub, dead_code))]
pub enum Caller {
    /// A program that reports no errors. It gets no stored error either, and never has to wait.
    Plain,
    /// A job's own code.
    Job,
    /// A job's own code, with Rust's `update_once`. A planned move does not hold it up.
    Update,
    /// A running try, which a planned move does not hold up either.
    Try,
}

/// The run that a step starts and awaits.
#[derive(Clone, Debug)]
#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
pub struct ChildCall {
    /// What runs, and where.
    pub invocation: Invocation,
    /// The child is aborted so long after its entity has got it.
    pub timeout: Option<Duration>,
    /// Whether it continues after its parent has ended or failed.
    pub is_detached: bool,
    /// Whether the step starts nothing, and waits for the end of the job that has the function's name (rule W36).
    pub only_watches: bool,
}

#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
impl ChildCall {
    /// Holds back the tries of a step until this job has ended.
    pub fn watching(kind: &str, key: Bytes, job: &str) -> Self {
        Self {
            invocation: Invocation {
                kind: kind.to_owned(),
                key,
                function: job.to_owned(),
                ..Invocation::default()
            },
            timeout: None,
            is_detached: false,
            only_watches: true,
        }
    }
}

/// Where the program calls a step or a wait.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
pub struct Origin<'a> {
    /// Who calls.
    pub caller: Caller,
    /// The race that has started the step (rule W8).
    pub race: Option<&'a str>,
    /// The calling code may know the outcomes of so many turns (rule W6). `None` if the program does not say.
    pub seen: Option<u32>,
    /// The child that the step runs (rule W35).
    pub child: Option<&'a ChildCall>,
}

impl Origin<'_> {
    /// `None` is the job's own code.
    pub(super) fn receiver(&self) -> Option<Receiver> {
        match (self.race, self.caller) {
            (Some(race), _) => Some(Receiver::Race(race.to_owned())),
            (None, Caller::Plain | Caller::Try) => Some(Receiver::Other),
            (None, Caller::Job | Caller::Update) => None,
        }
    }

    /// What the job's own code has seen, if that is the caller.
    pub(super) fn own_seen(&self) -> Option<u32> {
        self.seen.filter(|_| self.receiver().is_none())
    }
}

/// An outcome, with its turn if it has one (rule W30).
#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
pub type InTurn<T> = (T, Option<u32>);
