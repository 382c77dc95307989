//! The transactions behind one state URL, one after another. The first operation of each locks the key.

mod applying;
mod bases;
mod journals;
mod overwrites;
mod replays;
mod running;
mod serving;

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use funk::runtime::Environment;
use funk::time::Time;
use funk::transport::BoxFuture;
use funk_http::Shard;
use funk_state::internal::blob::TraceContext;
use funk_state::internal::blob::{Admission, Begun, Blob, KindName, Upload};
use futures_util::future::Shared;
use tokio::sync::oneshot;

use super::causes::Causes;
use super::closing::{SocketGuards, Use};
use super::fault::Fault;
use super::unsaved::Unsaved;
use super::urls::Url;
use crate::mutants::{Mutant, mutated};
use bases::Bases;
use journals::Journals;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// The response has not begun. A failed transaction fails the request.
    Request,
    /// The response has begun, or there is no client. After a failed transaction the program can begin another.
    Stream,
    /// A timer or a message has one transaction, which also removes it.
    Single,
}

enum Transaction {
    Idle,
    /// With the time at which the lock is taken away.
    Open(Box<Blob>, Time),
    /// Every error is final for its transaction, so that a program that ignores one cannot commit half of its changes.
    Failed(Fault),
}

pub(super) struct Session {
    pub(super) url: Url,
    pub(super) phase: Phase,
    /// Whether the program has asked for a commit, so that running it again would repeat a change.
    pub(super) has_committed: bool,
    /// Whether a job was told to wait, so that its success no longer means that it has ended (rule W2).
    pub(super) has_begun_wait: bool,
    /// Set for a WebSocket, and outside a request. Such transactions hold a hand-over, and share commits (rule E30).
    pub(super) socket_guards: Option<Arc<SocketGuards>>,
    /// Whether they may also read what is not durable yet.
    pub(super) is_pipelined: bool,
    /// When the program has last read its entity (rule E24).
    seen: Begun,
    is_outside: bool,
    /// Whether the replies to the present batch leave only after its commit, if at all.
    withholds_replies: bool,
    unsaved: Unsaved,
    /// Holds a hand-over during a WebSocket's transaction.
    saving: Option<Use>,
    causes: Causes,
    journals: Journals,
    bases: Bases,
    /// The request's body, if it is to be read ahead before the key is locked.
    pub(super) upload: Option<Upload>,
    /// Ends when the value that the program has got with a pipelined request is durable.
    pub(super) pending: Option<Shared<BoxFuture<'static, Result<(), funk_state::Error>>>>,
    pub(super) trace: TraceContext,
    /// Whether the program has announced changes that have not arrived (rule E22).
    expects_changes: bool,
    /// Tells the program that the next commit is durable.
    outcome: Option<oneshot::Sender<()>>,
    /// Set while that value is read.
    is_early: bool,
    admission: Admission,
    /// The request's guard, until it expires. Unlike a new one, it can be used while the shard drains.
    shard: Option<Shard>,
    /// The end of [`DRAIN_GRACE`], once it has begun.
    grace_until: Option<Time>,
    transaction: Transaction,
    /// A hash of the value as the program knows it. The start of a response ends a transaction between its read and its write.
    known: Option<Option<u128>>,
    /// The same for the single rows that it has read before the response, by a hash of their map and item.
    known_rows: BTreeMap<u64, u64>,
    /// Whether the program has asked for a commit or a rollback.
    has_ended: bool,
    lock_timeout: Duration,
    environment: Environment,
}

impl Session {
    pub(super) fn new(
        url: Url,
        admission: Admission,
        shard: Shard,
        lock_timeout: Duration,
    ) -> Self {
        Self {
            url,
            phase: Phase::Request,
            has_committed: false,
            has_begun_wait: false,
            socket_guards: None,
            is_pipelined: false,
            seen: admission.entity.begin(),
            is_outside: false,
            withholds_replies: false,
            unsaved: Unsaved::default(),
            saving: None,
            causes: Causes::default(),
            journals: Journals::default(),
            bases: Bases::default(),
            upload: None,
            pending: None,
            trace: TraceContext::default(),
            expects_changes: false,
            outcome: None,
            is_early: false,
            admission,
            shard: Some(shard),
            grace_until: None,
            transaction: Transaction::Idle,
            known: None,
            known_rows: BTreeMap::new(),
            has_ended: false,
            lock_timeout,
            environment: Environment::current(),
        }
    }

    /// Releases the lock, and ends the URL.
    pub(super) fn into_admission(self) -> Admission {
        self.admission
    }

    pub(super) fn kind(&self) -> &KindName {
        self.admission.entity.kind()
    }

    pub(super) fn key_hash(&self) -> Option<String> {
        self.admission.entity.key_hash()
    }

    pub(super) fn entity_key_bytes(&self) -> usize {
        self.admission.entity.key().len()
    }

    /// Fails the request with an error that the program cannot see.
    pub(super) fn abort(&mut self, fault: Fault) {
        self.transaction = Transaction::Failed(fault);
    }

    pub(super) fn is_locked(&self) -> bool {
        matches!(self.transaction, Transaction::Open(..))
    }

    /// Whether the response is still to be recorded for an idempotency key.
    pub(super) fn has_idempotency_key(&self) -> bool {
        self.admission.has_idempotency_key()
    }

    pub(super) fn check(&self) -> Result<(), Fault> {
        match &self.transaction {
            Transaction::Failed(fault) => Err(fault.clone()),
            _ => Ok(()),
        }
    }

    /// The program has rejected its client's request. If that request's input has failed the transaction, the client gets the rejection.
    pub(super) fn accept_rejection(&mut self) {
        if self.check().is_err_and(|fault| fault.is_bad_input) {
            self.transaction = Transaction::Idle;
        }
    }

    pub(super) async fn lock(&mut self) -> Result<&mut Blob, Fault> {
        if let Some(upload) = &self.upload {
            upload.read_ahead().await;
        }
        if !self.is_locked() {
            let shares_commits = self.socket_guards.is_some();
            let blob = self.admission.lock(self.is_early || shares_commits).await?;
            let blob = blob.ok_or_else(Fault::obsolete)?;
            if shares_commits {
                self.unsaved = Unsaved::under(&blob);
            }
            self.seen = self.admission.entity.begin().with_empty_key(!blob.exists());
            let until = self.environment.now() + self.lock_timeout;
            self.transaction = Transaction::Open(Box::new(blob), until);
        }
        match &mut self.transaction {
            Transaction::Open(blob, _) => Ok(blob),
            _ => unreachable!("it was just opened"),
        }
    }

    /// What the program knows of its entity, with the changes of the open transaction (rule E24).
    pub(super) fn seen(&self) -> Begun {
        match &self.transaction {
            Transaction::Open(blob, _) => self.seen.with_empty_key(!blob.exists()),
            _ => self.seen,
        }
    }

    /// Ends the transaction for a commit.
    fn end(&mut self) -> Result<Option<Blob>, Fault> {
        self.seen = self.seen();
        match std::mem::replace(&mut self.transaction, Transaction::Idle) {
            Transaction::Idle => Ok(None),
            Transaction::Open(blob, _) => Ok(Some(*blob)),
            Transaction::Failed(fault) => Err(fault),
        }
    }

    /// The program has responded with success. Commits, and waits until that is durable. `response` is recorded for an idempotency key.
    pub(super) async fn succeed(&mut self, response: Option<Bytes>) -> Result<(), Fault> {
        let blob = self.end()?;
        if self.expects_changes && !mutated(Mutant::PendingChangesIgnored) {
            return Err(Fault::unfinished());
        }
        // The program is about to be told that the commit is durable (rule E38).
        self.admission.shares_commit &=
            self.outcome.is_none() || mutated(Mutant::OutcomePrecedesCommit);
        self.admission.finish(blob, true, response).await?;
        self.report_outcome(true);
        Ok(())
    }

    /// Like [`succeed`](Self::succeed), for a job.
    ///
    /// The owner drops an attempt as soon as its job has ended. So a commit whose outcome the program awaits needs a task of its own.
    pub(super) async fn succeed_as_job(mut self) -> Result<(), Fault> {
        if self.outcome.is_none() {
            return self.succeed(None).await;
        }
        let environment = self.environment.clone();
        let committed = environment.spawn(async move { self.succeed(None).await });
        committed.await.map_err(|_| Fault::interrupted())?
    }

    fn report_outcome(&mut self, is_durable: bool) {
        if let Some(outcome) = self.outcome.take().filter(|_| is_durable) {
            _ = outcome.send(());
        }
    }

    /// The program has responded with a failure. Records that if the request has committed a change before (rule E12).
    pub(super) async fn fail(self, response: Option<Bytes>) {
        let mut admission = self.into_admission();
        // If this fails, the receipt of that commit still keeps a retry from running.
        let _ = admission.finish(None, false, response).await;
    }
}

async fn or_never(future: Option<impl Future<Output = ()>>) {
    match future {
        Some(future) => future.await,
        None => pending().await,
    }
}
