//! Begins and finishes steps (rules W1 and W10).

use bytes::Bytes;
use sha2::{Digest, Sha256};

use super::{FEATURE, Steps, json, parse, text};
use crate::format::record::{RecordKey, State};
use crate::format::steps::{Begun, SEED, StoredError, begun_row, map_of, step_row};
use crate::lock;
use crate::mutants::{Mutant, mutated};
use crate::shell::node::counters::Count;
use crate::shell::transaction::access::check_row;
use crate::shell::transaction::attempt::Attempt;
use crate::types::error::Error;
use crate::wire::encode;

/// The beginning of a step.
#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
pub enum Step<T> {
    /// It has run before, with this result.
    Done(T),
    /// It is to run, with this id.
    New(String),
    /// It has failed before, and the job has gone on.
    Failed(StoredError),
    /// It waits for its retry.
    Pending,
}

impl Steps<'_> {
    /// Begins a step of a program that reports the errors of its steps.
    pub(crate) async fn begin_or_replay(
        &mut self,
        attempt: &Attempt,
        name: &str,
    ) -> Result<Step<State>, Error> {
        self.check_usable(attempt, name)?;
        lock(&attempt.notes).losers.remove(name);
        // Asking again whether a retry is due does not mean that the job has gone on.
        let was_pending = lock(&attempt.notes).backoffs.remove(name).is_some();
        if !was_pending {
            self.store_errors(attempt, Some(name)).await?;
        }
        if let Some(error) = self.stored_error(attempt, name).await? {
            let mut notes = lock(&attempt.notes);
            *notes.error_counts.entry(name.to_owned()).or_default() += 1;
            notes.replayed = Some(name.to_owned());
            return Ok(Step::Failed(error));
        }
        self.begin_step(attempt, name, true).await
    }

    /// A new step may run once the transaction is durable, because that stores its mark, and what its id is derived from.
    pub(crate) async fn begin_step(
        &mut self,
        attempt: &Attempt,
        name: &str,
        awaits_retry: bool,
    ) -> Result<Step<State>, Error> {
        self.check_usable(attempt, name)?;
        let job = &attempt.name;
        if let Some(result) = self.get_own(attempt, &step_row(name)).await?
            && !mutated(Mutant::StepRunsAgain)
        {
            attempt.mark_used(name);
            return Ok(Step::Done(result));
        }
        let mark = self.get_own(attempt, &begun_row(name)).await?;
        match mark.map(parse::<Begun>).transpose()? {
            Some(begun)
                if awaits_retry
                    && begun.retry_ms > self.writer.records.node.now_ms()
                    && !mutated(Mutant::StepIgnoresBackoff) =>
            {
                lock(&attempt.notes).backoffs.insert(name.to_owned(), begun);
                return Ok(Step::Pending);
            }
            Some(_) => {}
            None => {
                self.check_room(job, attempt.failure.is_some())?;
                if !mutated(Mutant::BegunStepUnmarked) {
                    self.put_own(attempt, &begun_row(name), json(&Begun::default()))?;
                }
            }
        }
        let mut seed = self.seed(attempt).await?;
        if mutated(Mutant::StepIdChanges) {
            seed = encode(&(seed, attempt.number));
        }
        lock(&attempt.notes).step = Some(name.to_owned());
        Ok(Step::New(step_id(self.writer.key, &seed, name)))
    }

    /// A new seed is not remembered, because its transaction may fail.
    async fn seed(&mut self, attempt: &Attempt) -> Result<Bytes, Error> {
        if let Some(seed) = lock(&attempt.stored).seed.clone() {
            return Ok(seed);
        }
        if let Some(seed) = self.get(&attempt.name, SEED).await? {
            return Ok(lock(&attempt.stored).seed.insert(seed.data).clone());
        }
        let seed = text(format!("{:016x}", attempt.id.0));
        self.put(&attempt.name, SEED, seed.clone())?;
        Ok(seed.data)
    }

    /// Records the result of a step, unless this transaction has ended the job.
    pub(crate) async fn finish_step(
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
            if self.get_own(attempt, &step_row(name)).await?.is_some()
                && !mutated(Mutant::StepRunsAgain)
            {
                return Err(Error::invalid(format!(
                    "the step {name:?} has a result already; begin a step before you run it"
                )));
            }
            check_row(&result).map_err(|error| attempt.cannot_store(name, error))?;
            // The result takes the place of the mark, so the limit cannot reject an action that has run.
            match self.get(job, &begun_row(name)).await? {
                Some(_) => self
                    .writer
                    .put(&map_of(job), begun_row(name).as_bytes(), None),
                None => self.check_room(job, attempt.failure.is_some())?,
            }
            self.put_own(attempt, &step_row(name), result)?;
            lock(&attempt.notes)
                .unstored
                .retain(|(step, _), _| step != name);
            attempt.mark_used(name);
            self.count(Count::StepStored);
        }
        Ok(())
    }

    /// The id of a step that has begun, with or without a result.
    pub(crate) async fn begun_id(&self, job: &str, name: &str) -> Result<Option<String>, Error> {
        self.writer.records.gateway.check_workflows()?;
        if self.get(job, &begun_row(name)).await?.is_none()
            && self.get(job, &step_row(name)).await?.is_none()
        {
            return Ok(None);
        }
        Ok(self
            .get(job, SEED)
            .await?
            .map(|seed| step_id(self.writer.key, &seed.data, name)))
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
