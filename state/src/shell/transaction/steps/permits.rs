//! Derives the ids of steps, and lets a job that needs no marks begin its next step by itself (rules W1 and W18).

use std::sync::Arc;

use bytes::Bytes;
use funk::internal::lock;
use sha2::{Digest, Sha256};

use super::{Steps, text};
use crate::format::causes::{Work, WorkItem};
use crate::format::record::RecordKey;
use crate::format::runs::Run;
use crate::format::steps::{HANDLER, RESUMED, SEED, UNMARKED, kept_map_of, map_of, step_row};
use crate::mutants::{Mutant, mutated};
use crate::shell::transaction::access::Reader;
use crate::shell::transaction::attempt::Attempt;
use crate::types::error::Error;
use crate::types::ids::JobId;
use crate::types::limits::MAX_STEPS;
use crate::wire::causes::Cause;
use crate::wire::encode;

/// What the ids of a job's steps are derived from, apart from their names.
pub(crate) struct IdPrefix(pub(crate) Bytes);

impl IdPrefix {
    pub(super) fn new(entity: &RecordKey, seed: &[u8]) -> Self {
        Self(encode(&(entity, seed)))
    }

    /// Outside services remember these ids, so the formula is part of the stored format.
    pub(crate) fn step_id(&self, name: &str) -> String {
        let digest = Sha256::new_with_prefix(&self.0).chain_update(encode(&name));
        let digest = digest.finalize();
        let half = digest.first_chunk().expect("a digest has 32 bytes");
        format!("{:032x}", u128::from_be_bytes(*half))
    }
}

/// The seed of a job that has stored none yet. A run has its own, because its id changes while it queues for a limit.
pub(crate) fn seed_of(id: JobId, run: Option<&Run>) -> Bytes {
    let run = run.filter(|_| !mutated(Mutant::RestoredChildGetsNewSeed));
    format!("{:016x}", run.map_or(id.0, |run| run.seed)).into()
}

/// Rule W24: the cause of the calls outside steps. The handler of a failure has another after each resumption, which `resumed` counts.
pub(crate) fn cause_of_job(
    entity: &RecordKey,
    job: &str,
    first_seed: Bytes,
    seed: Option<Bytes>,
    resumed: Option<u32>,
    is_upgraded: bool,
) -> Cause {
    let seed = seed.filter(|_| !mutated(Mutant::ReplayedCallRepeats));
    let item = WorkItem::Step {
        job: job.to_owned(),
        seed: seed.unwrap_or(first_seed).into(),
        step: None,
    };
    let entity = entity.clone();
    Cause::of_job(Work { entity, item }, resumed, is_upgraded)
}

impl Attempt {
    fn first_seed(&self) -> Bytes {
        seed_of(self.id, self.run.as_ref())
    }

    /// The cause of a call that names no step. There is none while a try runs, because the call may come from its action.
    ///
    /// Fails if the call is new, and the attempt has yet to reach its position (rule W32).
    pub(crate) fn cause_of_own_call(&self) -> Result<Option<Arc<Cause>>, Error> {
        let is_own = !self.read(|state| state.has_begun_tries());
        self.track(|tracker| tracker.call(is_own))?;
        if !is_own {
            return Ok(None);
        }
        self.update(|state| state.note_own_call());
        Ok(Some(self.cause.clone()))
    }

    /// The cause of the calls of a step that has begun. Without the step's `name`, their receipts last until the job ends.
    pub(crate) fn cause_of_step(
        &self,
        entity: Option<RecordKey>,
        id: &str,
        name: Option<&str>,
    ) -> Arc<Cause> {
        let seed = lock(&self.stored).seed.clone();
        let item = WorkItem::Step {
            job: self.name.clone(),
            seed: seed.unwrap_or_else(|| self.first_seed()).into(),
            step: name.map(str::to_owned),
        };
        let is_upgraded = self
            .node
            .cluster()
            .is_ok_and(|cluster| cluster.is_upgraded());
        Cause::of_step(id, entity.map(|entity| Work { entity, item }), is_upgraded)
    }
}

impl Reader<'_> {
    /// Rule E42: whether the job with this seed exists or is kept, and the step has no result.
    pub(crate) async fn can_step_run(
        &self,
        job: &str,
        seed: &[u8],
        step: Option<&str>,
    ) -> Result<bool, Error> {
        let kept = (!mutated(Mutant::KeptJobLosesReceipts)).then(|| kept_map_of(job));
        for map in [map_of(job)].into_iter().chain(kept) {
            let stored = self.one_row(&map, SEED).await?;
            if stored.is_some_and(|stored| stored.data == seed) {
                return Ok(match step {
                    Some(step) => self.one_row(&map, &step_row(step)).await?.is_none(),
                    None => true,
                });
            }
        }
        // A job that has only made calls outside steps stores its seed when it loses its first id.
        let Some(id) = self.head.jobs.get(job).filter(|_| step.is_none()) else {
            return Ok(false);
        };
        Ok(seed_of(*id, self.run(job).await?.as_ref()) == seed)
    }
}

impl Steps<'_> {
    /// Call it after the result of `step`. If it returns a prefix, the next step may run once this transaction is durable.
    pub(crate) async fn permit_next(
        &mut self,
        attempt: &Attempt,
        step: &str,
    ) -> Result<Option<IdPrefix>, Error> {
        let (job, records) = (&attempt.name, self.writer.records);
        let (knows_all_steps, is_unmarked) = {
            let stored = lock(&attempt.stored);
            let has_traces = stored.has_errors || stored.has_earlier_marks;
            (stored.unread.is_none() && !has_traces, stored.is_unmarked)
        };
        let permits = knows_all_steps
            // The program would take a step that no page has had for a new one.
            && attempt.has_used_withheld_steps()
            && attempt.failure.is_none()
            && self.id_of(job) == Some(attempt.id)
            && records.node.departure(self.owned).is_none()
            // For the next result, and for the row `unmarked`.
            && self.count_limited_rows(attempt) + 2 <= MAX_STEPS
            && attempt.update(|state| state.permit_after(step));
        if !permits {
            return Ok(None);
        }
        // A row that this transaction adds is not remembered, because the commit may fail.
        if !is_unmarked && !mutated(Mutant::UnmarkedStepUnknown) {
            match self.is_unmarked(job).await? {
                true => lock(&attempt.stored).is_unmarked = true,
                false => self.put(job, UNMARKED, text(""))?,
            }
        }
        let seed = self.seed(attempt).await?;
        Ok(Some(IdPrefix::new(self.writer.key, &seed)))
    }

    /// Rule W24: stores the seed if calls depend on it. Call it before the job gets a new id.
    pub(super) async fn keep_cause(&mut self, attempt: &Attempt) -> Result<(), Error> {
        if attempt.has_unstored_cause() && self.get(&attempt.name, SEED).await?.is_none() {
            self.put(&attempt.name, SEED, text(attempt.first_seed()))?;
        }
        Ok(())
    }

    /// A new seed is not remembered, because its transaction may fail.
    pub(super) async fn seed(&mut self, attempt: &Attempt) -> Result<Bytes, Error> {
        if let Some(seed) = lock(&attempt.stored).seed.clone() {
            return Ok(seed);
        }
        if let Some(seed) = self.get(&attempt.name, SEED).await? {
            return Ok(lock(&attempt.stored).seed.insert(seed.data).clone());
        }
        let seed = text(attempt.first_seed());
        self.put(&attempt.name, SEED, seed.clone())?;
        Ok(seed.data)
    }

    pub(super) async fn is_unmarked(&self, job: &str) -> Result<bool, Error> {
        Ok(self.get(job, UNMARKED).await?.is_some())
    }

    /// The handler of a failure gets new ids after each resumption, or an outside service would take its requests for repeats.
    pub(super) async fn id_of_step(
        &self,
        attempt: &Attempt,
        seed: Bytes,
        name: &str,
    ) -> Result<String, Error> {
        let (job, mut seed) = (&attempt.name, Vec::from(seed));
        if attempt.failure.is_some()
            && let Some(resumed) = self.get(job, RESUMED).await?
            && self.get(job, &[HANDLER, name].concat()).await?.is_some()
        {
            seed.extend(resumed.data);
        }
        Ok(IdPrefix::new(self.writer.key, &seed).step_id(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_id_of_a_step_of_jobs() {
        let prefix = IdPrefix::new(&RecordKey::entity("room", b"a").unwrap(), b"1");
        assert_eq!(prefix.step_id("s"), "6531d9ea549ea9fac28ca4476bc03ae5");
    }
}
