//! Steps, waits and signals: the rows of a job's map, read and changed under its entity's lock (`docs/internals/steps.md`).

use bytes::Bytes;
use funk::OwnedShard;
use serde::Serialize;
use serde::de::DeserializeOwned;
use sha2::{Digest, Sha256};

use super::access::{ReadObserver, Reader, Writer};
use super::attempt::{Attempt, check_name};
use crate::engine::Hold;
use crate::format::keys::successor;
use crate::format::record::{BYTES_VERSION, RecordKey, State};
use crate::format::steps::{
    Deadline, FAILURE, RETRY, SEED, Wait, map_of, signal_row, step_row, wait_row,
};
use crate::lock;
use crate::mutants::{Mutant, mutated};
use crate::shell::node::counters::Count;
use crate::types::error::{Error, ErrorKind};
use crate::types::ids::JobId;
use crate::types::items::Items;
use crate::types::limits::MAX_STEPS;
use crate::types::retry::RetryPolicy;
use crate::wire::encode;

/// What needs all nodes to be upgraded.
pub(crate) const FEATURE: &str = "steps, signals and retry policies";

/// The beginning of a step.
#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
pub enum Step<T> {
    /// It has run before, with this result.
    Done(T),
    /// It is to run, with this id.
    New(String),
}

/// The outcome of a wait or a sleep, once its transaction is committed.
#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
pub enum Waited<T> {
    /// The value of the signal.
    Signal(T),
    /// The time has come first.
    TimedOut,
    /// Neither has come, so the commit ends the attempt.
    Pending,
}

fn text(data: impl Into<Bytes>) -> State {
    State {
        version: BYTES_VERSION,
        data: data.into(),
    }
}

fn json(value: &impl Serialize) -> State {
    text(serde_json::to_vec(value).expect("plain data always encodes"))
}

fn parse<T: DeserializeOwned>(row: State) -> Result<T, Error> {
    serde_json::from_slice(&row.data)
        .map_err(|_| Error::new(ErrorKind::Unreadable, "a row of the job is corrupt"))
}

impl Reader<'_> {
    pub(crate) async fn job_row(&self, job: &str, item: &str) -> Result<Option<State>, Error> {
        let items = Items::all().from(item).before(successor(item.as_bytes()));
        let rows = self.items(&map_of(job), &items, 1).await?;
        rows.first().map(|(_, row)| State::of_row(row)).transpose()
    }

    /// Why a job has failed for good, if it has.
    pub(crate) async fn failure(&self, job: &str) -> Result<Option<String>, Error> {
        let row = self.job_row(job, FAILURE).await?;
        Ok(row.map(|row| String::from_utf8_lossy(&row.data).into_owned()))
    }

    /// One that cannot be read counts as the default, which gives nothing up.
    pub(crate) async fn retry_policy(&self, job: &str) -> Result<RetryPolicy, Error> {
        let row = self.job_row(job, RETRY).await?;
        Ok(row.and_then(|row| parse(row).ok()).unwrap_or_default())
    }
}

impl Writer<'_> {
    /// Starts a job, in place of one with that name.
    pub(crate) fn start_job(&mut self, job: &str, policy: Option<RetryPolicy>) {
        self.end_job(job);
        self.renew_job(job, None);
        if let Some(policy) = policy {
            let checked = self.records.gateway.check_sections(FEATURE);
            let row = checked.map(|()| json(&policy));
            self.put(&map_of(job), RETRY.as_bytes(), Some(row));
        }
    }

    /// Removes a job with its steps (rule W5). Returns whether there was one.
    pub(crate) fn end_job(&mut self, job: &str) -> bool {
        if !mutated(Mutant::StepsOutliveJob) {
            self.clear(|head| head.maps.remove(&map_of(job)));
        }
        self.content.edit_head(|head| {
            head.waits.remove(job);
            head.jobs.remove(job).is_some()
        })
    }

    /// Gives a job a new id. That ends its attempt (rule E19), and replaces its record by one that waits, or is due at once.
    pub(crate) fn renew_job(&mut self, job: &str, wait: Option<Wait>) {
        let id = JobId(self.records.node.new_id());
        self.content.edit_head(|head| {
            head.jobs.insert(job.to_owned(), id);
            match wait {
                Some(wait) => head.waits.insert(job.to_owned(), wait),
                None => head.waits.remove(job),
            }
        });
    }

    /// Rule W4: from now on the job's attempts go to the handler of its failure.
    pub(crate) fn fail_job(&mut self, job: &str, reason: String) {
        debug_assert!(
            self.content.head().jobs.contains_key(job),
            "W4: a failure would revive a job that has ended"
        );
        self.put(&map_of(job), FAILURE.as_bytes(), Some(Ok(text(reason))));
        self.renew_job(job, None);
        if mutated(Mutant::FailureUnreported) {
            self.end_job(job);
        }
    }
}

/// A transaction's access to the steps of its entity's jobs.
pub(crate) struct Steps<'a> {
    pub(crate) writer: Writer<'a>,
    pub(crate) owned: OwnedShard,
    pub(crate) lock: &'a Hold,
    pub(crate) observer: Option<&'a dyn ReadObserver>,
}

impl Steps<'_> {
    async fn get(&self, job: &str, item: &str) -> Result<Option<State>, Error> {
        let writer = &self.writer;
        let reader = Reader {
            locked: Some((self.lock, &*writer.changes)),
            observer: self.observer,
            ..Reader::unlocked(writer.records, self.owned, writer.key, writer.content)
        };
        reader.job_row(job, item).await
    }

    fn put(&mut self, job: &str, item: &str, value: State) -> Result<(), Error> {
        self.writer
            .put(&map_of(job), item.as_bytes(), Some(Ok(value)));
        self.writer.changes.check()
    }

    fn id_of(&self, job: &str) -> Option<JobId> {
        self.writer.content.head().jobs.get(job).copied()
    }

    /// The handler of a failure gets as much again, because the job may have failed at this limit.
    fn check_room(&self, job: &str, has_failed: bool) -> Result<(), Error> {
        let map = self.writer.content.head().steps(job);
        let rows = map.map_or(0, |map| map.len() as usize);
        let what = "the number of steps, waits and signals of one job";
        let limit = if has_failed { 2 * MAX_STEPS } else { MAX_STEPS };
        Error::check_size(what, rows + 1, limit).map_err(|error| {
            error.map_message(|text| text + "; let an endless job start itself anew")
        })
    }

    fn check_usable(&self, attempt: &Attempt, name: &str) -> Result<(), Error> {
        self.writer.records.gateway.check_sections(FEATURE)?;
        if self.id_of(&attempt.name) != Some(attempt.id) {
            let reason = "this attempt of the job has ended, or has begun to wait";
            return Err(Error::new(ErrorKind::Cancelled, reason));
        }
        attempt.check_unused(name)
    }

    fn count(&self, what: Count) {
        self.writer.records.node.counters().count(what);
    }

    /// Rule W1. A new step may run once the transaction is durable, because that stores what its id is derived from.
    pub(crate) async fn begin(
        &mut self,
        attempt: &Attempt,
        name: &str,
    ) -> Result<Step<State>, Error> {
        self.check_usable(attempt, name)?;
        let job = &attempt.name;
        if let Some(result) = self.get(job, &step_row(name)).await?
            && !mutated(Mutant::StepRunsAgain)
        {
            attempt.mark_used(name);
            return Ok(Step::Done(result));
        }
        self.check_room(job, attempt.failure.is_some())?;
        let mut seed = match self.get(job, SEED).await? {
            Some(seed) => seed.data,
            None => {
                let seed = text(format!("{:016x}", attempt.id.0));
                self.put(job, SEED, seed.clone())?;
                seed.data
            }
        };
        if mutated(Mutant::StepIdChanges) {
            seed = encode(&(seed, attempt.number));
        }
        lock(&attempt.notes).step = Some(name.to_owned());
        Ok(Step::New(step_id(self.writer.key, &seed, name)))
    }

    /// Records the result of a step, unless this transaction has ended the job.
    pub(crate) async fn finish(
        &mut self,
        attempt: &Attempt,
        name: &str,
        result: State,
    ) -> Result<(), Error> {
        self.writer.records.gateway.check_sections(FEATURE)?;
        attempt.check_unused(name)?;
        let job = &attempt.name;
        let waits = self.writer.content.head().waits.contains_key(job);
        if waits || self.id_of(job) == Some(attempt.id) {
            if self.get(job, &step_row(name)).await?.is_some() && !mutated(Mutant::StepRunsAgain) {
                return Err(Error::invalid(format!(
                    "the step {name:?} has a result already; begin a step before you run it"
                )));
            }
            self.check_room(job, attempt.failure.is_some())?;
            self.put(job, &step_row(name), result)?;
            attempt.mark_used(name);
            self.count(Count::StepStored);
        }
        Ok(())
    }

    /// Rule W2. Only the first attempt that gets here sets the deadline.
    pub(crate) async fn wait(
        &mut self,
        attempt: &Attempt,
        mut wait: Wait,
    ) -> Result<Waited<State>, Error> {
        self.check_usable(attempt, &wait.name)?;
        let (job, row) = (&attempt.name, wait_row(&wait.name));
        if wait.takes_signal
            && let Some(value) = self.get(job, &signal_row(&wait.name)).await?
        {
            attempt.mark_used(&wait.name);
            return Ok(Waited::Signal(value));
        }
        let stored: Option<Deadline> = self.get(job, &row).await?.map(parse).transpose()?;
        match stored {
            Some(stored) => wait.until_ms = crate::later(stored.until_ms, Default::default()),
            None => self.check_room(job, attempt.failure.is_some())?,
        }
        let deadline = Deadline {
            until_ms: wait.until_ms,
            timed_out: stored.is_some_and(|stored| stored.timed_out)
                || wait.until_ms <= self.writer.records.node.now_ms(),
        };
        if stored != Some(deadline) {
            self.put(job, &row, json(&deadline))?;
        }
        if deadline.timed_out {
            attempt.mark_used(&wait.name);
            return Ok(Waited::TimedOut);
        }
        self.writer.renew_job(job, Some(wait));
        self.count(Count::WaitBegun);
        Ok(Waited::Pending)
    }

    /// Rule W2. Returns whether the job's wait of that name yields this value.
    pub(crate) async fn signal(
        &mut self,
        job: &str,
        name: &str,
        value: State,
    ) -> Result<bool, Error> {
        self.writer.records.gateway.check_sections(FEATURE)?;
        check_name(name)?;
        let row = signal_row(name);
        let wait = self.writer.content.head().waits.get(job);
        let is_awaited = wait.is_some_and(|wait| wait.takes_signal && wait.name == name);
        // After a failure, any other signal was meant for the job itself, which will never see it.
        if self.id_of(job).is_none()
            || (!is_awaited && self.get(job, FAILURE).await?.is_some())
            || self.get(job, &row).await?.is_some()
        {
            return Ok(false);
        }
        let deadline = self.get(job, &wait_row(name)).await?;
        match deadline.map(parse::<Deadline>).transpose()? {
            Some(deadline) if deadline.timed_out && !mutated(Mutant::LateSignalAccepted) => {
                return Ok(false);
            }
            // A job that is full must still be able to end its wait.
            Some(_) => {}
            None => self.check_room(job, false)?,
        }
        if is_awaited || !mutated(Mutant::EarlySignalLost) {
            self.put(job, &row, value)?;
        }
        if is_awaited && !mutated(Mutant::SignalLeavesJobAsleep) {
            self.writer.renew_job(job, None);
        }
        Ok(true)
    }
}

/// Outside services remember these ids, so the formula is part of the stored format.
fn step_id(entity: &RecordKey, seed: &[u8], name: &str) -> String {
    let digest = Sha256::digest(encode(&(entity, seed, name)));
    let half = digest.first_chunk().expect("a digest has 32 bytes");
    format!("{:032x}", u128::from_be_bytes(*half))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_id_of_a_step_of_jobs() {
        let entity = RecordKey::entity("room", b"a").unwrap();
        assert_eq!(
            step_id(&entity, b"1", "s"),
            "6531d9ea549ea9fac28ca4476bc03ae5"
        );
    }
}
