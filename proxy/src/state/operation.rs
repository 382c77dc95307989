//! [`Operation`]: what a program can ask of its state.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use funk_state::internal::blob::KindName;
use funk_state::{Items, Repeat, RetryPolicy};

use super::fault::Fault;

#[derive(Debug)]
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
    SetTimer(String, Duration),
    RepeatTimer(String, Repeat),
    CancelTimer(String),
    Change(Change),
    Step(Step),
    /// To a job: its name, and the name and the value of the signal.
    Signal(String, String, Bytes),
    Commit,
    Rollback,
    /// Whether more changes are due before a success may commit.
    Pending(bool),
    /// The program will ask for the outcome of the next commit.
    KeepOutcome,
    /// The program is about to call this entity.
    Calling(KindName, Bytes),
    Batch(Vec<Operation>),
    /// The program's request was invalid.
    Fail(Fault),
}

/// Each with the name of its collection.
#[derive(Debug)]
pub(super) enum Read {
    Row(String, Vec<u8>),
    Rows(String, Items, usize),
    EntriesFrom(String, u64, usize),
    EntriesBefore(String, u64, usize),
}

/// What needs all nodes to have collections.
#[derive(Debug)]
pub(super) enum Change {
    Row(String, Vec<u8>, Option<Bytes>),
    ClearMap(String),
    Terms(String, TermChange),
    Append(String, Bytes),
    Trim(String, u64),
    KeepLast(String, u64),
    ClearLog(String),
    Send(KindName, Vec<u8>, Bytes, Duration),
    Expiry(Option<Duration>),
    StartJob(String, Option<RetryPolicy>),
    CancelJob(String),
}

#[derive(Debug)]
pub(super) enum TermChange {
    Add(Bytes),
    Remove(Bytes),
    Clear,
    /// All terms of a declared index, with its version.
    Derive(u32, BTreeSet<Bytes>),
}

/// What only a job can do, each with the name of its step or wait.
#[derive(Debug)]
pub(super) enum Step {
    Get(String),
    Begin(String),
    Finish(String, Bytes),
    /// Until a time since 1970.
    Wait(String, Duration),
    Sleep(String, Duration),
    /// With the reason.
    GiveUp(String),
}

impl Step {
    /// Whether it ends the transaction, unless it begins a wait.
    pub(super) fn commits(&self) -> bool {
        !matches!(self, Self::Get(_) | Self::GiveUp(_))
    }
}
