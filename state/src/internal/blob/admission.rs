//! A request on its way through the program: its idempotency key, its wait for timers, its locks and its commits.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use funk_http::Body;
use http::request::Parts;
use http::{HeaderValue, Response};

use super::{Attempt, Blob, BlobRef, BodyHash, Gathered, Upload, check};
use crate::api::entities::Entities;
use crate::engine::inbox::Duty;
use crate::engine::{Abort, Access, Due};
use crate::format::record::{RecordKey, Subject};
use crate::http::fingerprint::idempotency_key;
use crate::http::read_call;
use crate::http::replay::{Caller, record, replay};
use crate::mutants::{Mutant, mutated};
use crate::shell::records::locking::Outcome;
use crate::shell::records::receipts::ReceiptLocks;
use crate::shell::transaction::{Commit, Receipt, Transaction};
use crate::types::error::{Context, Error, ErrorKind};
use crate::wire::Identity;
use crate::wire::causes::Cause;

/// What a request's repeats are known by: its `Idempotency-Key` with its fingerprint, or the identity that a proxy has given it.
pub struct IdempotencyKey {
    identity: Identity,
    /// `None` for such an identity, which no other request can have.
    caller: Option<Caller>,
    /// How long that proxy may repeat the request.
    time_left: Duration,
}

impl IdempotencyKey {
    /// `None` if the request has no such header, or a safe method. Call [`await_fingerprint`](super::await_fingerprint) first if there is an `upload`.
    pub fn of(
        entities: &Entities,
        parts: &Parts,
        body: &Gathered,
        upload: Option<&Upload>,
        body_hash: Option<BodyHash>,
    ) -> Option<Self> {
        let identity = idempotency_key(parts, body, upload)?;
        let caller = Caller::new(&entities.http.credentials, &parts.headers);
        let identity = caller.bind(identity);
        Some(Self {
            caller: Some(caller.of(&identity, body_hash)),
            identity,
            time_left: Duration::ZERO,
        })
    }

    /// From the header that [`identify`](super::identify) adds (rule E6b).
    pub fn of_identity(header: &HeaderValue) -> Option<Self> {
        let (call, time_left) = read_call(header).filter(|_| !mutated(Mutant::PutRunsAgain))?;
        Some(Self {
            identity: Identity::Call(call),
            caller: None,
            time_left,
        })
    }

    /// The response as the receipt stores it, bound to the caller. `None` if it is streamed.
    pub fn record(&self, response: &Response<Gathered>) -> Option<Bytes> {
        record(response, self.caller.as_ref())
    }

    /// The entity's own record cannot have the receipt, because the program locks that only later.
    fn record_key(&self, entity: &RecordKey) -> Result<Option<RecordKey>, Error> {
        match self.identity {
            Identity::Call(call) => Ok(Some(entity.with_reply_to(call))),
            _ => self.identity.own_record(entity),
        }
    }
}

/// The result of [`BlobRef::admit`].
pub enum Admitted {
    /// The request may go to the program.
    New(Admission),
    /// The recorded response for the idempotency key.
    Replayed(Response<Body>),
}

impl BlobRef {
    /// Waits until a request may go to the program: until its duplicates have ended (rule E6) and, if the program `has_timers`, those
    /// that are due (rule E10). Both may need the worker that the request would occupy. The caller holds a guard.
    pub async fn admit(
        self,
        idempotency_key: Option<&IdempotencyKey>,
        has_timers: bool,
    ) -> Result<Admitted, Error> {
        let (key, mut receipt, mut arrival) = (self.record_key(), None, None);
        // A key that is too long fails only a request that uses its state, unless that has an `Idempotency-Key`.
        if let Some(once) = idempotency_key.filter(|once| key.is_ok() || once.caller.is_some())
            && let entity = key.clone()?
            && let Some(record) = once.record_key(&entity)?
            && let Some(subject) = once.identity.subject()
        {
            let records = &self.shell.records;
            match records
                .lock_receipt(self.owned, &entity, &record, &once.identity)
                .await?
            {
                Outcome::New(locks) => receipt = Some((Arc::new(locks), subject, once.time_left)),
                Outcome::Replayed(recorded) => {
                    let replayed = Box::pin(replay(&recorded, once.caller.as_ref())).await;
                    return replayed.map(Admitted::Replayed);
                }
            }
        }
        if has_timers && let Ok(key) = key {
            let at_ms = self.shell.node.now_ms();
            let held = match self.shell.gateway.awaits_members() {
                // Rule V2: a store that has never opened has no timers.
                true => Ok(None),
                false => self
                    .shell
                    .records
                    .hold(self.owned, &key, Access::AfterTimers)
                    .await
                    .map(Some),
            };
            let generation = match held {
                Ok(held) => held.map(|held| held.hold.generation),
                // The request may not need the store at all.
                Err(error)
                    if error.kind() == ErrorKind::Unavailable
                        && error.context != Context::Moving =>
                {
                    None
                }
                Err(error) => return Err(error),
            };
            arrival = Some(Arrival { at_ms, generation });
        }
        Ok(Admitted::New(Admission {
            receipt,
            arrival,
            identity: idempotency_key.map(|key| Box::new(key.identity.clone())),
            ..self.into()
        }))
    }
}

#[derive(Clone, Copy)]
pub(super) struct Arrival {
    at_ms: u64,
    /// The shard's generation in which the request has waited for its timers, if it has.
    generation: Option<u64>,
}

/// A request or timer that is in the program. Its transactions lock the entity one after another. It holds no lock in between.
pub struct Admission {
    /// Its entity.
    pub entity: BlobRef,
    /// The attempt, if it is a job.
    pub job: Option<Arc<Attempt>>,
    /// Whether the commit of its message is only queued, so that the next message can share it (rule E38).
    pub shares_commit: bool,
    /// The lock of its idempotency key, until it [finishes](Self::finish).
    pub(super) receipt: Option<(Arc<ReceiptLocks>, Subject, Duration)>,
    pub(super) identity: Option<Box<Identity>>,
    pub(super) arrival: Option<Arrival>,
    pub(super) timer: Option<Due>,
    pub(super) duty: Option<Box<Duty>>,
}

impl From<BlobRef> for Admission {
    fn from(entity: BlobRef) -> Self {
        Self {
            entity,
            job: None,
            shares_commit: false,
            receipt: None,
            identity: None,
            arrival: None,
            timer: None,
            duty: None,
        }
    }
}

impl Admission {
    /// Whether its response is still to be recorded for an idempotency key.
    pub fn has_idempotency_key(&self) -> bool {
        self.receipt.is_some()
    }

    /// The attempt of its timer, message or job, from 1.
    pub fn attempt(&self) -> Option<u32> {
        let timer = self.timer.as_ref().map(Due::attempt);
        let job = self.job.as_ref().map(|job| job.number);
        timer
            .or(job)
            .or_else(|| self.duty.as_ref()?.message_attempt())
    }

    /// Begins a run of the program, from which the keys of its calls are derived (rule E28). `None` if nothing identifies it.
    pub async fn cause(&self) -> Result<Option<Arc<Cause>>, Error> {
        let (entity, duty) = (self.entity.record_key()?, self.duty.as_deref());
        let records = &self.entity.shell.records;
        records.await_position(self.entity.owned, duty).await?;
        let is_upgraded = self.entity.shell.gateway.is_upgraded();
        Ok(match (&self.timer, &self.identity) {
            (Some(due), _) => Some(Cause::of_timer(&entity, due, is_upgraded)),
            (_, Some(identity)) => Cause::of_request(&entity.0, identity, is_upgraded),
            _ => match &self.job {
                Some(job) => job.cause_of_own_call()?,
                None => duty.and_then(|duty| Cause::of_duty(duty, is_upgraded)),
            },
        })
    }

    /// The same for a step of its job. A step that has begun with a permit has no `name` yet.
    pub fn cause_of_step(&self, id: &str, name: Option<&str>) -> Option<Arc<Cause>> {
        let entity = self.entity.record_key().ok();
        Some(self.job.as_ref()?.cause_of_step(entity, id, name))
    }

    /// The time since 1970 for which its timer fires.
    pub fn planned_time(&self) -> Option<Duration> {
        Some(Duration::from_millis(self.timer.as_ref()?.planned_ms()))
    }

    /// Locks and loads the entity. `None`: the timer was cancelled or moved on its way to the program, or the message is consumed.
    /// If it `is_early`, the content may not be durable yet, and the caller must await [`Blob::pending`]. Cancel safe.
    pub async fn lock(&mut self, is_early: bool) -> Result<Option<Blob>, Error> {
        let (shell, key) = (&self.entity.shell, self.entity.record_key()?);
        let records = &shell.records;
        let mut transaction = loop {
            let locked = Transaction::lock(records, self.entity.owned, &key).await;
            let mut transaction = locked.map_err(|error| self.excuse(error))?;
            transaction.held.delay_expiry();
            let loaded = transaction.load(records, None);
            // What another process reads has left the node, so it must be durable (rule E2).
            if !matches!(loaded, Err(Abort::Reset(_)))
                && (is_early || transaction.held.sync().await.is_ok())
            {
                loaded.map_err(|abort| self.excuse(records.error_of(abort)))?;
                break transaction;
            }
        };
        let stored = transaction.draft().content.clone();
        let is_pending = is_early && !transaction.is_durable();
        check(&key, &stored).map_err(|error| self.excuse(error))?;
        // The store has failed since the request arrived. It cannot wait for a timer now, since it has a worker.
        if let Some(Arrival { at_ms, generation }) = self.arrival
            && generation != Some(transaction.held.hold.generation)
            && stored.timers.values().any(|timer| timer.precedes(at_ms))
        {
            return Err(shell.custody.unavailable());
        }
        self.arrival = None;
        let draft = transaction.draft_mut();
        draft.is_own = false;
        draft.changes.attempt = self.job.as_ref().map(|job| job.id);
        let is_set = match &self.timer {
            Some(due) => draft.writer(&shell.records).take_timer(due)?,
            None => true,
        };
        let is_current = is_set
            && self
                .duty
                .as_ref()
                .is_none_or(|duty| transaction.held.allows(duty));
        Ok(is_current.then_some(Blob {
            entity: self.entity.clone(),
            transaction,
            stored,
            derived: BTreeSet::new(),
            is_merged: false,
            is_pending,
            is_written: false,
        }))
    }

    /// Commits a transaction before the response, and waits until it is durable.
    pub async fn commit(&self, blob: Blob) -> Result<(), Error> {
        let written = self.write(Some(blob), false, None).await;
        written.map_err(|error| self.excuse(error))
    }

    /// Passes on an error of its entity. If that is no fault of its job, it uses up no attempt.
    pub fn excuse(&self, error: Error) -> Error {
        match &self.job {
            Some(job) => job.excuse(error),
            None => error,
        }
    }

    /// Commits the last transaction, if there is one, with the [recorded](IdempotencyKey::record) response. Duplicates then proceed.
    pub async fn finish(
        &mut self,
        blob: Option<Blob>,
        is_success: bool,
        response: Option<Bytes>,
    ) -> Result<(), Error> {
        let blob = match blob {
            None if is_success && self.duty.is_some() => Box::pin(self.lock(false)).await?,
            blob => blob,
        };
        let result = self.write(blob, is_success, response).await;
        self.receipt = None;
        result.map_err(|error| self.excuse(error))
    }

    /// Unlike a handler, the program runs again after a failed commit only for an idempotency key (rule E6a).
    async fn write(
        &self,
        blob: Option<Blob>,
        is_success: bool,
        response: Option<Bytes>,
    ) -> Result<(), Error> {
        let records = &self.entity.shell.records;
        let duty = self.duty.as_deref();
        let receipt = self.receipt.as_ref();
        // Such a call gets no receipt for its success alone (rule E28).
        let only_reads = self.identity.as_deref().is_some_and(Identity::is_derived)
            && !blob
                .as_ref()
                .is_some_and(|blob| blob.is_written || blob.is_changed());
        let commit = Commit {
            idempotency_key: receipt.map(|(locks, ..)| locks.clone()),
            receipt: receipt.map(|&(_, subject, time_left)| Receipt {
                subject,
                time_left,
                is_success: is_success && !only_reads,
                reply: response,
            }),
            // The program learns of the outcome, also for a message.
            awaits_shard: duty.is_some() && !self.shares_commit,
            ..Commit::for_duty(duty)
        };
        let Some(mut blob) = blob.filter(|blob| blob.is_changed() || duty.is_some()) else {
            return commit.without_entity(records).await;
        };
        blob.check_expiry()?;
        blob.discard_outdated_terms();
        blob.transaction.commit(records, commit).await
    }
}
