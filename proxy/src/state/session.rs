//! The transactions behind one state URL, one after another. The first operation of each locks the key.

use std::collections::BTreeMap;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use funk::runtime::Environment;
use funk::time::Time;
use funk::transport::BoxFuture;
use funk_http::Shard;
use funk_state::internal::blob::{Admission, Begun, Blob, Failed, KindName, Upload};
use futures_util::FutureExt;
use futures_util::future::Shared;
use http::StatusCode;
use tokio::sync::oneshot;

use super::causes::Causes;
use super::closing::{MAX_WAITING_SAVES, SocketGuards, Use};
use super::collections::{self, hash};
use super::fault::Fault;
use super::operation::{Change, Operation, Read, Step};
use super::protocol::version;
use super::reply::Reply;
use super::slots::slot_key;
use super::trace::{self, Trace};
use super::unsaved::Unsaved;
use super::urls::{Call, Url};
use crate::mutants::{Mutant, mutated};

/// How long a transaction outside a request keeps its guard without locking, once its shard drains.
const DRAIN_GRACE: Duration = Duration::from_millis(500);
/// How long the URL of a closed WebSocket waits for its next use.
const LINGER_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long after the close it accepts uses at most.
const MAX_LINGER: Duration = Duration::from_secs(30);
/// How much the operations of one batch may read.
const MAX_BATCH_REPLY_BYTES: usize = 16 << 20;
const MAX_KNOWN_ROWS: usize = 4_096;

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
    /// When the program has last seen its entity (rule E24).
    pub(super) seen: Begun,
    is_outside: bool,
    /// Whether the replies to the present batch leave only after its commit, if at all.
    withholds_replies: bool,
    unsaved: Unsaved,
    /// Holds a hand-over during a WebSocket's transaction.
    saving: Option<Use>,
    causes: Causes,
    /// The request's body, if it is to be read ahead before the key is locked.
    pub(super) upload: Option<Upload>,
    /// Ends when the value that the program has got with a pipelined request is durable.
    pub(super) pending: Option<Shared<BoxFuture<'static, Result<(), funk_state::Error>>>>,
    pub(super) trace: Trace,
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
            upload: None,
            pending: None,
            trace: Trace::default(),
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

    /// Serves the program's operations until `future` completes.
    pub(super) async fn serve_until<T>(&mut self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        loop {
            tokio::select! {
                biased;
                output = &mut future => return output,
                // Boxed, or a request that never uses its URL would move this large future too.
                call = self.next() => Box::pin(self.serve(call)).await,
            }
        }
    }

    /// Serves the program after its WebSocket has closed. Libraries reply to the close frame first, and only then run the handlers
    /// for the last messages and for the disconnect.
    pub(super) async fn linger(mut self) {
        let environment = self.environment.clone();
        let until = environment.now() + MAX_LINGER;
        let guards = self.socket_guards.clone();
        let awaits_saves = || guards.as_ref().is_some_and(|guards| guards.awaits_saves());
        while environment.now() < until || awaits_saves() {
            match environment.timeout(LINGER_IDLE_TIMEOUT, self.next()).await {
                Some(call) => self.serve(call).await,
                None if awaits_saves() => {}
                None => break,
            }
        }
        if self.is_locked() {
            tracing::warn!(
                shard = %self.admission.entity.shard(),
                key = %self.admission.entity.redacted_key(),
                "a closed WebSocket left a transaction open, and its changes are discarded; end each one with POST URL/commit"
            );
        }
    }

    /// Serves a URL that belongs to no request.
    pub(super) async fn serve_one_transaction(mut self) {
        (self.phase, self.is_outside) = (Phase::Stream, true);
        let environment = self.environment.clone();
        while !self.has_ended
            && let Some(call) = environment.timeout(self.lock_timeout, self.next()).await
        {
            self.serve(call).await;
        }
    }

    /// Locks the key and reads its value ahead of the program. `None` after an error, which the program meets only if it needs the state.
    pub(super) async fn prefetch(&mut self, is_early: bool) -> Option<Option<Bytes>> {
        self.is_early = is_early;
        let reply = self.guarded(Operation::Get).await;
        self.is_early = false;
        if let Transaction::Open(blob, _) = &self.transaction {
            self.pending = blob.pending().map(FutureExt::shared);
        }
        match reply {
            Ok(Reply::Value(value)) => Some(value),
            _ => None,
        }
    }

    /// Waits for an operation. Meanwhile it releases the lock and the guard when they expire. Cancel safe.
    pub(super) async fn next(&mut self) -> Call {
        loop {
            // An idle socket needs no guard of its own, which would wake it at each renewal of the lease.
            if self.socket_guards.is_some() && !self.is_outside && !self.is_locked() {
                (self.shard, self.saving) = (None, None);
            }
            let until = match &self.transaction {
                Transaction::Open(_, until) => Some(self.environment.sleep_until(*until)),
                _ => None,
            };
            let ended = self.shard.as_ref().map(|shard| shard.ended());
            let awaits_drain = self.is_outside && self.grace_until.is_none();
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
        if let Some(pending) = self.pending.clone()
            && let Err(error) = pending.await
        {
            self.abort(error.clone().into());
            return drop(reply.send(Err(error.into())));
        }
        if let Some(result) = self.run(operation, reply.closed()).await {
            _ = reply.send(result);
        }
    }

    /// `None` if it was `cancelled` before it had any effect.
    pub(super) async fn run(
        &mut self,
        operation: Operation,
        cancelled: impl Future<Output = ()>,
    ) -> Option<Result<Reply, Fault>> {
        self.withholds_replies = operation.withholds_replies();
        let operations = match operation {
            Operation::Following(kind, key) => {
                return Some(Ok(
                    match kind == *self.kind() && key == self.admission.entity.key() {
                        true => Reply::Seen(self.seen),
                        false => Reply::Done,
                    },
                ));
            }
            // Here, so that it does not fail the transaction.
            Operation::Calling(.., Some(step))
                if self.admission.job.is_some() && !self.causes.has_step(&step) =>
            {
                let text = "`funk-step` must be the id of a step that has begun at this URL";
                return Some(Err(Fault::invalid(text)));
            }
            // It can begin a transaction for any key, which only the secret URL allows.
            Operation::Submit(_) if !self.is_outside => {
                let text = "only a transaction outside a request can be submitted; use URL/commit";
                vec![Operation::Fail(Fault::invalid(text))]
            }
            Operation::Batch(operations) | Operation::Submit(operations) => operations,
            operation => return self.run_one(operation, Some(cancelled)).await,
        };
        let (mut replies, mut bytes, mut cancelled) = (Vec::new(), 0, Some(cancelled));
        for mut operation in operations {
            if bytes > MAX_BATCH_REPLY_BYTES {
                operation = Operation::Fail(Fault::too_large(bytes, MAX_BATCH_REPLY_BYTES));
            }
            match self.run_one(operation, cancelled.take()).await? {
                Ok(reply) => {
                    bytes += reply.bytes();
                    replies.push(reply);
                }
                failure => return Some(failure),
            }
        }
        Some(Ok(Reply::Batch(replies)))
    }

    async fn run_one(
        &mut self,
        operation: Operation,
        cancelled: Option<impl Future<Output = ()>>,
    ) -> Option<Result<Reply, Fault>> {
        let is_commit = match &operation {
            Operation::Step(step) => step.commits(),
            other => matches!(other, Operation::Commit),
        };
        let is_end = is_commit || matches!(operation, Operation::Rollback);
        // Writes wait only before they change anything, so cancelling them has no effect. The others release the lock.
        let is_cancellable = !is_end && !matches!(operation, Operation::Fail(_));
        let mut result = tokio::select! {
            biased;
            () = or_never(cancelled), if is_cancellable => return None,
            result = self.guarded(operation) => result,
        };
        // An error may reveal what was loaded. That of a commit has waited already, and may say that its outcome is unknown.
        if result.is_err()
            && !is_commit
            && self.socket_guards.is_some()
            && let Some(shard) = &self.shard
            && let Some(Err(lost)) = Box::pin(shard.run(self.unsaved.settle())).await
        {
            result = Err(lost.into());
        }
        if let Err(fault) = &result {
            self.transaction = match is_end && self.phase == Phase::Stream {
                true => Transaction::Idle,
                false => Transaction::Failed(fault.clone()),
            };
        }
        // A wait that has begun leaves its transaction to the response.
        if is_end && !self.is_locked() {
            (self.known, self.has_ended) = (None, true);
            self.known_rows.clear();
            self.unsaved = Unsaved::default();
            self.expects_changes = false;
            self.report_outcome(is_commit && result.is_ok());
        }
        Some(result)
    }

    /// Waits while the lease is out. A stream can outlast its guard: the lease may return late, under the same epoch.
    async fn guarded(&mut self, operation: Operation) -> Result<Reply, Fault> {
        match operation {
            Operation::Rollback if self.phase == Phase::Stream => {
                self.transaction = Transaction::Idle;
                return Ok(Reply::Done);
            }
            Operation::Commit
                if self.phase != Phase::Single && matches!(self.transaction, Transaction::Idle) =>
            {
                return Ok(Reply::Done);
            }
            _ => self.check()?,
        }
        let _turn = match &self.socket_guards {
            Some(guards) if !self.is_locked() && operation.needs_lock() => {
                let key = slot_key(self.kind(), self.admission.entity.key());
                let turn = Box::pin(guards.turns.acquire(&key)).await;
                Some(turn.map_err(|_| Fault::too_many_transactions(MAX_WAITING_SAVES))?)
            }
            _ => None,
        };
        let renewed = || {
            let guard = self.admission.entity.guard()?;
            Some(funk_http::internal::proxy::shard(
                guard,
                self.admission.entity.key().clone(),
            ))
        };
        let (entity, guards) = (&self.admission.entity, self.socket_guards.as_ref());
        let (borrowed, saving) = guards
            .and_then(|guards| guards.borrow(entity.shard()))
            .unzip();
        let borrowed = borrowed.filter(|shard| shard.epoch() == entity.epoch());
        let shard = self.shard.clone().or_else(renewed).or(borrowed);
        self.saving = saving.filter(|_| !self.is_outside);
        let shard = shard.ok_or_else(Fault::not_owner)?;
        self.shard = shard.resumed().await.then(|| shard.clone());
        if self.shard.is_none() {
            return Err(Fault::not_owner());
        }
        let result = shard.run(self.apply(operation)).await;
        if let (Some(Err(_)), Transaction::Open(blob, _)) = (&result, &self.transaction) {
            blob.check_expiry()?;
        }
        result.ok_or_else(Fault::interrupted)?
    }

    async fn apply(&mut self, operation: Operation) -> Result<Reply, Fault> {
        let may_be_unsaved =
            self.is_pipelined || self.withholds_replies || mutated(Mutant::SaveReadsUnsaved);
        if self.socket_guards.is_some() && operation.reveals_state() && !may_be_unsaved {
            self.lock().await?;
            if let Transaction::Open(blob, _) = &self.transaction {
                let entity = &self.admission.entity;
                Box::pin(self.unsaved.settle_for(&operation, entity, blob)).await?;
            }
        }
        match operation {
            Operation::Get => {
                let blob = self.lock().await?;
                let (value, hash) = (blob.value(), blob.value_hash());
                self.known = Some(hash);
                return Ok(Reply::Value(value));
            }
            Operation::GetTimer(name) => return Ok(seconds(self.lock().await?.timer(&name))),
            Operation::GetTerms(name) => {
                return Ok(super::indexes::terms(self.lock().await?, &name));
            }
            Operation::GetExpiry => return Ok(seconds(self.lock().await?.expiry())),
            Operation::GetJob(name) => {
                return Ok(Reply::Value(
                    self.lock().await?.has_job(&name).then(Bytes::new),
                ));
            }
            // Boxed, to keep the future of every request small.
            Operation::Read(read) => return Box::pin(self.read(read)).await,
            Operation::Change(change) => return Box::pin(self.change(change)).await,
            Operation::Step(step) => return Box::pin(self.step(step)).await,
            Operation::Job(job, order) => {
                let reply = Box::pin(order.apply(self.lock().await?, &job)).await;
                return Ok(reply.map_err(|error| self.admission.excuse(error))?);
            }
            Operation::Snapshot(read) => {
                self.seen = self.admission.entity.begin();
                let excuse = |error| self.admission.excuse(error);
                let snapshot = Box::pin(self.admission.entity.snapshot())
                    .await
                    .map_err(excuse)?;
                return Ok(match read {
                    Some(read) => Box::pin(collections::read(&snapshot, &read))
                        .await
                        .map_err(excuse)?,
                    None => Reply::Value(snapshot.value()),
                });
            }
            Operation::Batch(_) | Operation::Submit(_) | Operation::Following(..) => {
                unreachable!("no batch contains these")
            }
            Operation::Put(value) => self.write(Some(value)).await?,
            Operation::Delete => self.write(None).await?,
            Operation::SetTimer(name, due) => {
                let (trace, blob) = (self.trace.clone(), self.lock().await?);
                blob.set_timer(&name, due)?;
                trace.store(blob, &trace::timer(&name))?;
            }
            Operation::RepeatTimer(name, repeat) => {
                let blob = self.lock().await?;
                // It has no trace context, because that trace would never end.
                if blob.set_repeating_timer(&name, &repeat)? {
                    Trace::default().store(blob, &trace::timer(&name))?;
                }
            }
            Operation::CancelTimer(name) => {
                let blob = self.lock().await?;
                blob.cancel_timer(&name);
                Trace::default().store(blob, &trace::timer(&name))?;
            }
            Operation::Pending(is_pending) => self.expects_changes = is_pending,
            Operation::KeepOutcome => {
                self.outcome.get_or_insert_with(|| self.url.keep_outcome());
            }
            Operation::Calling(kind, key, step) => {
                self.unsaved.settle().await?;
                let cause = Box::pin(self.causes.of_call(&self.admission, step.as_deref())).await?;
                let waits = match &self.transaction {
                    Transaction::Open(blob, _) => Some(blob.begin_call(&kind, &key)?),
                    _ => None,
                };
                return Ok(Reply::Calling(
                    self.admission.entity.clone(),
                    self.trace.clone(),
                    waits,
                    cause,
                ));
            }
            Operation::Commit | Operation::Rollback if self.phase == Phase::Single => {
                return Err(Fault::invalid(
                    "the changes of a timer or a message are committed by its response",
                ));
            }
            Operation::Commit => {
                self.has_committed = true;
                if let Some(mut blob) = self.end()? {
                    if let Some(job) = &self.admission.job {
                        Box::pin(blob.store_errors(job))
                            .await
                            .map_err(|error| self.admission.excuse(error))?;
                    }
                    self.admission.commit(blob).await?;
                    // A transaction that has changed nothing has not waited for these.
                    self.unsaved.settle().await?;
                }
            }
            Operation::Rollback => self.transaction = Transaction::Idle,
            Operation::Fail(fault) => return Err(fault),
        }
        Ok(Reply::Done)
    }

    async fn read(&mut self, read: Read) -> Result<Reply, Fault> {
        let reply = collections::read(&*self.lock().await?, &read).await;
        let reply = reply.map_err(|error| self.admission.excuse(error))?;
        if let (Read::Row(map, item), Reply::Value(value)) = (&read, &reply) {
            self.known_rows.remove(&hash((map, item)));
            if self.phase == Phase::Request && self.known_rows.len() < MAX_KNOWN_ROWS {
                self.known_rows.insert(hash((map, item)), hash(value));
            }
        }
        Ok(reply)
    }

    async fn step(&mut self, step: Step) -> Result<Reply, Fault> {
        let job = self.admission.job.clone();
        let job = job.ok_or_else(|| {
            Fault::invalid("only a job has steps and waits, and can fail for good")
        })?;
        if matches!(step, Step::GiveUp(_)) && job.failure.is_some() {
            return Err(Fault::invalid(
                "the job has failed for good already; handle the header `funk-failure`, and respond with 2xx",
            ));
        }
        let finished = match &step {
            Step::Finish(name, _) => Some(name.clone()),
            _ => None,
        };
        // An error without a policy changes no row, so it leaves the transaction as it has found it.
        let commits = step.commits() || matches!(step, Step::Fail(..)) && !self.is_locked();
        let reply = step.apply(self.lock().await?, &job).await;
        let reply = reply.map_err(|error| self.admission.excuse(error))?;
        if let Reply::Status(StatusCode::CREATED, id) = &reply {
            self.causes.restart_step(id);
        }
        let begins_wait =
            matches!(reply, Reply::Status(StatusCode::ACCEPTED, _)) && !job.is_suspended();
        self.has_begun_wait |= begins_wait;
        // Committing a wait here would close the job's connection before the program has the reply.
        if commits
            && !begins_wait
            && let Some(blob) = self.end()?
            && let Err(error) = self.admission.commit(blob).await
        {
            finished.iter().for_each(|name| job.unmark(name));
            return Err(error.into());
        }
        if finished.is_some() {
            job.note_progress();
        }
        Ok(reply)
    }

    async fn change(&mut self, change: Change) -> Result<Reply, Fault> {
        if let Change::Row(map, item, value) = &change
            && let Some(known) = self.known_rows.get(&hash((map, item))).copied()
        {
            if self.phase == Phase::Stream
                && known
                    != hash(
                        collections::map(map)
                            .get(&*self.lock().await?, item)
                            .await?,
                    )
            {
                return Err(Fault::conflict());
            }
            self.known_rows.insert(hash((map, item)), hash(value));
        }
        if let Change::Terms(index, change) = &change {
            let prepared = change.prepare(&*self.lock().await?, index).await;
            prepared.map_err(|error| self.admission.excuse(error))?;
        }
        let trace = self.trace.clone();
        Ok(collections::change(self.lock().await?, change, &trace)?)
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
            self.seen = self.admission.entity.begin();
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
        // Rule E23.
        let versions = blob.value().zip(value.as_ref());
        let versions = versions.map(|(stored, written)| (version(&stored), version(written)));
        if let Some((stored, written)) = versions.filter(|(stored, written)| stored > written)
            && !mutated(Mutant::ValueVersionFalls)
        {
            self.admission
                .job
                .iter()
                .for_each(|job| job.fails(Failed::Excusably));
            return Err(Fault::newer(stored, written));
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
        let blob = self.end()?;
        if self.expects_changes && !mutated(Mutant::PendingChangesIgnored) {
            return Err(Fault::unfinished());
        }
        self.admission.finish(blob, true, response).await?;
        self.report_outcome(true);
        Ok(())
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

fn seconds(time: Option<Duration>) -> Reply {
    Reply::Value(time.map(|time| format!("{:.3}", time.as_secs_f64()).into()))
}

async fn or_never(future: Option<impl Future<Output = ()>>) {
    match future {
        Some(future) => future.await,
        None => pending().await,
    }
}
