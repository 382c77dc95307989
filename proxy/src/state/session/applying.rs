//! What each operation does to the entity.

use std::time::Duration;

use bytes::Bytes;
use funk_state::internal::blob::{Failed, TraceContext};
use http::StatusCode;

use super::{Phase, Session, Transaction};
use crate::mutants::{Mutant, mutated};
use crate::state::collections::{self, hash};
use crate::state::fault::Fault;
use crate::state::indexes;
use crate::state::operation::{Change, Operation, OwnTrace, Read, Step};
use crate::state::protocol::version;
use crate::state::reply::Reply;

const MAX_KNOWN_ROWS: usize = 4_096;

impl Session {
    pub(super) async fn apply(&mut self, operation: Operation) -> Result<Reply, Fault> {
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
                return Ok(indexes::terms(self.lock().await?, &name));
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
                self.seen = self.seen.with_empty_key(!snapshot.exists());
                return Ok(match read {
                    Some(read) => Box::pin(collections::read(&snapshot, &read))
                        .await
                        .map_err(excuse)?,
                    None => Reply::Value(snapshot.value()),
                });
            }
            Operation::Batch(_)
            | Operation::Submit(_)
            | Operation::Following(..)
            | Operation::AwaitingDue
            | Operation::InStep(..) => {
                unreachable!("no batch contains these")
            }
            Operation::Put(value) => self.write(Some(value)).await?,
            Operation::Delete => self.write(None).await?,
            Operation::SetTimer(name, due, own) => {
                let trace = self.trace_or(own);
                self.lock().await?.set_timer(&name, due, &trace)?;
            }
            Operation::RepeatTimer(name, repeat) => {
                self.lock().await?.set_repeating_timer(&name, &repeat)?;
            }
            Operation::CancelTimer(name) => self.lock().await?.cancel_timer(&name),
            // A response commits no try, so it needs no such mark.
            Operation::Pending(_) if self.journals.current.is_some() => {}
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
                        Box::pin(blob.store_notes(job, self.journals.current.is_none()))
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

    fn trace_or(&self, own: OwnTrace) -> TraceContext {
        own.map_or_else(|| self.trace.clone(), |own| *own)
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

    /// A limited step that is admitted at once is not reported as pending (rule W19).
    async fn step(&mut self, mut step: Step) -> Result<Reply, Fault> {
        if let Step::Begin {
            child: Some(child), ..
        } = &mut step
            && child.invocation.trace == TraceContext::default()
        {
            child.invocation.trace = self.trace.clone();
        }
        let Step::Begin {
            name,
            limit: Some(limit),
            ..
        } = &step
        else {
            return self.apply_step(step).await;
        };
        let reply = self.apply_step(step.clone()).await?;
        if matches!(reply, Reply::Status(StatusCode::RESET_CONTENT, _))
            && let Some(job) = &self.admission.job
            && job.await_admission(name, limit).await
        {
            return self.apply_step(step).await;
        }
        Ok(reply)
    }

    async fn apply_step(&mut self, step: Step) -> Result<Reply, Fault> {
        let job = self.admission.job.clone();
        let job = job.ok_or_else(|| {
            Fault::invalid("only a job has steps and waits, and can fail for good")
        })?;
        if matches!(step, Step::GiveUp { .. }) && job.failure.is_some() {
            return Err(Fault::invalid(
                "the job has failed for good already; handle the header `funk-failure`, and respond with 2xx",
            ));
        }
        if let Step::Version(version) = step {
            job.declare_version(version);
            return Ok(Reply::Done);
        }
        if let Step::LeavePlace(name) = &step {
            job.leave_place(name);
            return Ok(Reply::Done);
        }
        let begun = match &step {
            Step::Begin { name, .. } => Some(name.clone()),
            _ => None,
        };
        if let Step::Begin { reports_errors, .. } = &step {
            self.causes.has_plain_steps |= !reports_errors;
        }
        let finished = match &step {
            Step::Finish { name, .. } => Some(name.clone()),
            _ => None,
        };
        // An error without a policy changes no row, so it leaves the transaction as it has found it.
        let commits = step.commits() || matches!(step, Step::Fail(..)) && !self.is_locked();
        let is_in_try = self.journals.current.is_some();
        let reply = step.apply(self.lock().await?, &job, is_in_try).await;
        let (reply, turn) = reply.map_err(|error| self.admission.excuse(error))?;
        if let Reply::Status(StatusCode::CREATED, text) = &reply {
            // The number of the try follows the id, if the program has asked for tries.
            let id = text.split_once(' ').map(|(id, _)| id);
            id.into_iter().for_each(|id| self.begin_try(id));
            self.causes
                .restart_step(&self.admission, id.unwrap_or(text), begun.as_deref());
        }
        self.journals.permits +=
            usize::from(finished.is_some() && matches!(reply, Reply::Value(_)));
        let begins_wait =
            matches!(reply, Reply::Status(StatusCode::ACCEPTED, _)) && !job.is_suspended();
        self.has_begun_wait |= begins_wait;
        // Committing a wait here would close the job's connection before the program has the reply.
        if commits
            && !begins_wait
            && let Some(blob) = self.end()?
            && let Err(error) = self.admission.commit(blob).await
        {
            finished.iter().for_each(|name| job.reopen_step(name));
            return Err(error.into());
        }
        finished.iter().for_each(|name| job.note_progress(name));
        Ok(match turn {
            Some(turn) => Reply::InTurn(Box::new(reply), turn),
            None => reply,
        })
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
        if let Change::Job(job, change, own) = change {
            let (trace, blob) = (self.trace_or(own), self.lock().await?);
            let changed = blob.change_job(&job, change, trace).await;
            let reply = changed.and_then(|()| blob.check()).map(|()| Reply::Done);
            return Ok(reply.map_err(|error| self.admission.excuse(error))?);
        }
        let trace = self.trace.clone();
        Ok(collections::change(self.lock().await?, change, &trace)?)
    }

    async fn write(&mut self, value: Option<Vec<u8>>) -> Result<(), Fault> {
        // Such a write is never committed (rule W25).
        let (known, is_replayed) = (self.known, self.journals.deferred().is_some());
        let blob = self.lock().await?;
        if known.is_some_and(|known| known != blob.value_hash()) {
            return Err(Fault::conflict());
        }
        // Rule E23.
        let versions = blob.value().zip(value.as_ref());
        let versions = versions.map(|(stored, written)| (version(&stored), version(written)));
        if let Some((stored, written)) = versions.filter(|(stored, written)| stored > written)
            && !is_replayed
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
}

fn seconds(time: Option<Duration>) -> Reply {
    Reply::Value(time.map(|time| format!("{:.3}", time.as_secs_f64()).into()))
}
