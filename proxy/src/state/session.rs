//! The transactions behind one state URL, one after another. The first operation of each locks the key.

use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use funk::runtime::Environment;
use funk::time::Time;
use funk_http::Shard;
use funk_state::blob::{Admission, Blob, Upload};
use tokio::sync::oneshot;

use super::fault::Fault;
use super::urls::Url;

/// How long the program of a WebSocket can still begin transactions once its shard drains.
const DRAIN_GRACE: Duration = Duration::from_millis(500);
/// How long the URL of a closed WebSocket waits for its next use.
const LINGER_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long after the close it accepts uses at most.
const MAX_LINGER: Duration = Duration::from_secs(30);

pub(super) enum Operation {
    Get,
    Put(Vec<u8>),
    Delete,
    GetTimer(String),
    SetTimer(String, Duration),
    CancelTimer(String),
    Commit,
    Rollback,
    /// The program's request was invalid.
    Fail(Fault),
}

pub(super) enum Reply {
    Done,
    Value(Option<Bytes>),
}

pub(super) struct Call {
    pub(super) operation: Operation,
    pub(super) reply: oneshot::Sender<Result<Reply, Fault>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// The response has not begun. A failed transaction fails the request.
    Request,
    /// The response has begun. After a failed transaction the program can begin another.
    Stream,
    /// A timer has one transaction, which also removes the timer.
    Timer,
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
    /// An upgraded connection keeps its session until the program closes it, which a hand-over must not wait for.
    pub(super) is_upgraded: bool,
    /// The request's body, if it is to be read ahead before the key is locked.
    pub(super) upload: Option<Upload>,
    admission: Admission,
    /// The request's guard, until it expires. Unlike a new one, it can be used while the shard drains.
    shard: Option<Shard>,
    /// The end of [`DRAIN_GRACE`], once it has begun.
    grace_until: Option<Time>,
    transaction: Transaction,
    /// A hash of the value as the program knows it. The start of a response ends a transaction between its read and its write.
    known: Option<Option<u128>>,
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
            is_upgraded: false,
            upload: None,
            admission,
            shard: Some(shard),
            grace_until: None,
            transaction: Transaction::Idle,
            known: None,
            lock_timeout,
            environment: Environment::current(),
        }
    }

    /// Releases the lock, and ends the URL.
    pub(super) fn into_admission(self) -> Admission {
        self.admission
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

    /// Serves the program's operations until `future` completes.
    pub(super) async fn serve_until<T>(&mut self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        loop {
            tokio::select! {
                biased;
                output = &mut future => return output,
                call = self.next() => self.serve(call).await,
            }
        }
    }

    /// Serves the program after its WebSocket has closed. Libraries reply to the close frame first, and only then run the handlers
    /// for the last messages and for the disconnect.
    pub(super) async fn linger(mut self) {
        let environment = self.environment.clone();
        let until = environment.now() + MAX_LINGER;
        while environment.now() < until
            && let Some(call) = environment.timeout(LINGER_IDLE_TIMEOUT, self.next()).await
        {
            self.serve(call).await;
        }
        if self.is_locked() {
            tracing::warn!(
                shard = %self.admission.entity.shard(),
                key = %self.admission.entity.redacted_key(),
                "a closed WebSocket left a transaction open, and its changes are discarded; end each one with POST URL/commit"
            );
        }
    }

    /// Waits for an operation. Meanwhile it releases the lock and the guard when they expire. Cancel safe.
    pub(super) async fn next(&mut self) -> Call {
        loop {
            let until = match &self.transaction {
                Transaction::Open(_, until) => Some(self.environment.sleep_until(*until)),
                _ => None,
            };
            let ended = self.shard.as_ref().map(|shard| shard.ended());
            let awaits_drain = self.is_upgraded && self.grace_until.is_none();
            let draining = self.shard.as_ref().filter(|_| awaits_drain);
            let grace = self.grace_until.filter(|_| !self.is_locked());
            let grace = grace.map(|until| self.environment.sleep_until(until));
            tokio::select! {
                biased;
                () = or_never(ended) => (self.shard, self.grace_until) = (None, None),
                () = or_never(grace) => (self.shard, self.grace_until) = (None, None),
                () = or_never(draining.map(|shard| shard.draining())) => {
                    self.grace_until = Some(self.environment.now() + DRAIN_GRACE);
                }
                () = or_never(until) => {
                    tracing::warn!(
                        shard = %self.admission.entity.shard(),
                        key = %self.admission.entity.redacted_key(),
                        "a key was locked for longer than --lock-timeout; its changes are discarded"
                    );
                    self.transaction = Transaction::Failed(Fault::lock_timeout());
                }
                call = self.url.calls.recv() => return call.expect("the URL keeps a sender"),
            }
        }
    }

    pub(super) async fn serve(
        &mut self,
        Call {
            operation,
            mut reply,
        }: Call,
    ) {
        let is_end = matches!(operation, Operation::Commit | Operation::Rollback);
        // Reads and writes wait only before they have the lock, so cancelling them has no effect. The others release it.
        let is_cancellable = !is_end && !matches!(operation, Operation::Fail(_));
        let result = tokio::select! {
            biased;
            () = reply.closed(), if is_cancellable => return,
            result = self.guarded(operation) => result,
        };
        if let Err(fault) = &result {
            self.transaction = match is_end && self.phase == Phase::Stream {
                true => Transaction::Idle,
                false => Transaction::Failed(fault.clone()),
            };
        }
        if is_end {
            self.known = None;
        }
        let _ = reply.send(result);
    }

    /// A stream can outlast its guard: the lease may return under the same epoch.
    async fn guarded(&mut self, operation: Operation) -> Result<Reply, Fault> {
        match operation {
            Operation::Rollback if self.phase == Phase::Stream => {
                self.transaction = Transaction::Idle;
                return Ok(Reply::Done);
            }
            Operation::Commit
                if self.phase != Phase::Timer && matches!(self.transaction, Transaction::Idle) =>
            {
                return Ok(Reply::Done);
            }
            _ => self.check()?,
        }
        let renewed = || {
            let guard = self.admission.entity.guard()?;
            Some(funk_http::proxy::shard(
                guard,
                self.admission.entity.key().clone(),
            ))
        };
        let shard = self.shard.clone().filter(|shard| shard.is_valid());
        let shard = shard.or_else(renewed).ok_or_else(Fault::not_owner)?;
        self.shard = Some(shard.clone());
        tokio::select! {
            biased;
            () = shard.ended() => Err(Fault::interrupted()),
            result = self.apply(operation) => result,
        }
    }

    async fn apply(&mut self, operation: Operation) -> Result<Reply, Fault> {
        match operation {
            Operation::Get => {
                let blob = self.lock().await?;
                let (value, hash) = (blob.value(), blob.value_hash());
                self.known = Some(hash);
                return Ok(Reply::Value(value));
            }
            Operation::GetTimer(name) => {
                let due = self.lock().await?.timer(&name);
                let seconds = due.map(|due| format!("{:.3}", due.as_secs_f64()).into());
                return Ok(Reply::Value(seconds));
            }
            Operation::Put(value) => self.write(Some(value)).await?,
            Operation::Delete => self.write(None).await?,
            Operation::SetTimer(name, due) => self.lock().await?.set_timer(&name, due)?,
            Operation::CancelTimer(name) => self.lock().await?.cancel_timer(&name),
            Operation::Commit | Operation::Rollback if self.phase == Phase::Timer => {
                return Err(Fault::invalid(
                    "a timer's changes are committed by its response",
                ));
            }
            Operation::Commit => {
                self.has_committed = true;
                if let Some(blob) = self.end()? {
                    self.admission.commit(blob).await?;
                }
            }
            Operation::Rollback => self.transaction = Transaction::Idle,
            Operation::Fail(fault) => return Err(fault),
        }
        Ok(Reply::Done)
    }

    async fn lock(&mut self) -> Result<&mut Blob, Fault> {
        if let Some(upload) = &self.upload {
            upload.read_ahead().await;
        }
        if !self.is_locked() {
            let blob = self
                .admission
                .lock()
                .await?
                .ok_or_else(Fault::obsolete_timer)?;
            let until = self.environment.now() + self.lock_timeout;
            self.transaction = Transaction::Open(Box::new(blob), until);
        }
        match &mut self.transaction {
            Transaction::Open(blob, _) => Ok(blob),
            _ => unreachable!("it was just opened"),
        }
    }

    async fn write(&mut self, value: Option<Vec<u8>>) -> Result<(), Fault> {
        let known = self.known;
        let blob = self.lock().await?;
        if known.is_some_and(|known| known != blob.value_hash()) {
            return Err(Fault::conflict());
        }
        match value {
            Some(value) => blob.put(value)?,
            None => blob.delete(),
        }
        self.known = known.map(|_| blob.value_hash());
        Ok(())
    }

    fn end(&mut self) -> Result<Option<Blob>, Fault> {
        match std::mem::replace(&mut self.transaction, Transaction::Idle) {
            Transaction::Idle => Ok(None),
            Transaction::Open(blob, _) => Ok(Some(*blob)),
            Transaction::Failed(fault) => Err(fault),
        }
    }

    /// The program has responded with success. Commits, and waits until that is durable. `response` is recorded for an idempotency key.
    pub(super) async fn succeed(&mut self, response: Option<Bytes>) -> Result<(), Fault> {
        if self.phase == Phase::Timer {
            // Locking removes the timer.
            self.check()?;
            self.lock().await?;
        }
        let blob = self.end()?;
        Ok(self.admission.finish(blob, true, response).await?)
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
