//! Runs an operation or a batch under the shard's guard, and decides what an error means for the transaction.

use bytes::Bytes;
use futures_util::FutureExt;

use super::{Phase, Session, Transaction, or_never};
use crate::state::closing::MAX_WAITING_SAVES;
use crate::state::fault::Fault;
use crate::state::operation::Operation;
use crate::state::reply::Reply;
use crate::state::slots::slot_key;
use crate::state::unsaved::Unsaved;

/// How much the operations of one batch may read.
const MAX_BATCH_REPLY_BYTES: usize = 16 << 20;

impl Session {
    /// Locks the key and reads its value ahead of the program. `None` after an error, which the program meets only if it needs the state.
    pub(in crate::state) async fn prefetch(&mut self, is_early: bool) -> Option<Option<Bytes>> {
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

    /// `None` if it was `cancelled` before it had any effect.
    pub(in crate::state) async fn run(
        &mut self,
        operation: Operation,
        cancelled: impl Future<Output = ()>,
    ) -> Option<Result<Reply, Fault>> {
        if let Operation::InStep(id, _) | Operation::Calling(.., Some(id)) = &operation {
            self.note_permitted(id);
        }
        let (branch, operation) = match operation {
            Operation::InStep(id, operation) => (self.journals.branch_of(id), *operation),
            operation => (Ok(None), operation),
        };
        self.journals.current = match branch {
            Ok(branch) => branch,
            Err(fault) => return Some(Err(fault)),
        };
        self.withholds_replies = operation.withholds_replies();
        let operations = match operation {
            Operation::AwaitingDue => return Some(Ok(Reply::Attempt(self.admission.job.clone()))),
            Operation::Following(kind, key) => {
                return Some(Ok(
                    match kind == *self.kind() && key == self.admission.entity.key() {
                        true => Reply::Seen(self.seen()),
                        false => Reply::Done,
                    },
                ));
            }
            // Here, so that it does not fail the transaction.
            Operation::Calling(.., Some(step))
                if self.admission.job.is_some() && !self.causes.has_step(&step) =>
            {
                return Some(Err(Fault::unknown_step()));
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
        let is_commit = operation.commits();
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
            match is_end {
                true => self.journals.clear(),
                false => self.journals.spoil(),
            }
        }
        let is_own = self.journals.current.is_none();
        // A try may still have the lock after a rollback of the job's own code.
        let has_ended = !self.is_locked() || self.journals.is_held_by_try();
        // A wait that has begun leaves its transaction to the response.
        if is_end && is_own && has_ended {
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
                self.roll_back_branch();
                return Ok(Reply::Done);
            }
            Operation::Commit
                if self.phase != Phase::Single
                    && matches!(self.transaction, Transaction::Idle)
                    && self.journals.is_empty() =>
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
        let result = shard.run(self.apply_in_branch(operation)).await;
        if let (Some(Err(_)), Transaction::Open(blob, _)) = (&result, &self.transaction) {
            blob.check_expiry()?;
        }
        result.ok_or_else(Fault::interrupted)?
    }
}
