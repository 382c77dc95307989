//! The record of a job: where it is kept, and how it counts attempts (rules W2 and W3 of `docs/internals/steps.md`).

use crate::engine::rows::ONLY;
use crate::engine::write::change;
use crate::engine::{Hold, Reset, Shard};
use crate::format::head::Head;
use crate::format::job_notes::MAX_NOTED_REASON_BYTES;
use crate::format::key_type::KeyType;
use crate::format::record::{Content, Record, RecordKey, Timer};
use crate::format::steps::{Begun, Progress};
use crate::format::tickets::Failures;
use crate::mutants::{Mutant, mutated};
use crate::store::batch::Change;
use crate::types::retry::RetryPolicy;

/// So many crashes delay nothing: a node usually dies for another reason than this job.
const FREE_CRASHES: u32 = 2;
/// The wait after the next crash. Each further one quadruples it.
const MIN_CRASH_DELAY_MS: u64 = 2_000;
const MAX_CRASH_DELAY_MS: u64 = 24 * 3_600_000;

/// How an attempt has failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[cfg_attr(not(feature = "http"), allow(unreachable_pub, dead_code))]
pub enum Failed {
    /// The job has reported an error.
    #[default]
    Retryably,
    /// The job has given up.
    ForGood,
    /// The last try of a step has failed, and the job has not handled that.
    Exhausted,
    /// The store or the program was not available, which is not the job's fault.
    Excusably,
    /// The program behind the proxy has dropped the connection.
    WithProgram,
    /// An earlier owner has begun the attempt, and never ended it.
    WithNode,
}

impl Failed {
    /// Whether it ends the job, whatever its policy allows.
    pub(crate) fn is_final(self) -> bool {
        matches!(self, Self::ForGood | Self::Exhausted)
    }
}

/// The record of a job, decoded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct JobRecord {
    pub(crate) timer: Timer,
    pub(crate) progress: Progress,
}

impl JobRecord {
    pub(crate) fn of(content: &Content) -> Self {
        Self {
            timer: content.timers.get(ONLY).copied().unwrap_or(Timer::at(0)),
            progress: Progress::of(content),
        }
    }

    /// The number of the attempt that runs, or is next.
    pub(crate) fn attempt(&self) -> u32 {
        let counted = self.timer.failures.saturating_sub(self.progress.excused);
        counted.saturating_add(1)
    }

    /// Rule W19: what outlasts a wait for a limit, if anything.
    pub(crate) fn failures(&self) -> Option<Failures> {
        let (count, mut progress) = (self.timer.failures, self.progress.clone());
        progress.running = None;
        if let Some(error) = &mut progress.error {
            error.truncate(error.floor_char_boundary(MAX_NOTED_REASON_BYTES));
        }
        let has_failed = count > 0 || progress.crashes > 0;
        (has_failed && !mutated(Mutant::QueueRenewsAttempts))
            .then_some(Failures { count, progress })
    }

    /// Rule W7: a stored result starts the attempts and the backoff again.
    pub(crate) fn forget_failures(&mut self) {
        self.timer.failures = 0;
        self.progress.excused = 0;
        self.progress.error = None;
    }

    /// Rule W7: the job waits for the retry of a step, which uses up none of its own attempts.
    pub(crate) fn await_retry(&mut self, step: String, begun: Begun) {
        self.timer.due_ms = begun.retry_ms;
        let counted = self.attempt() - 1;
        self.timer.failures = counted.saturating_add(begun.failures);
        self.progress.excused = begun.failures;
        self.progress.running = None;
        self.progress.step = Some(step);
        self.progress.error = begun.error;
    }

    /// Rule W3: counts a failure, and decides what follows and when.
    pub(crate) fn fail(&mut self, how: Failed, policy: RetryPolicy, random: u64, now_ms: u64) {
        let (is_last, progress) = (policy.is_last(self.attempt()), &mut self.progress);
        let mut delay_ms = match how {
            Failed::WithNode => 0,
            _ => policy.delay_ms(self.timer.failures),
        };
        if matches!(how, Failed::WithNode | Failed::WithProgram) {
            progress.crashes = progress.crashes.saturating_add(1);
            delay_ms = delay_ms.max(crash_delay_ms(progress.crashes));
        }
        progress.running = None;
        match how {
            Failed::Excusably => progress.excused = progress.excused.saturating_add(1),
            _ => progress.is_final = is_last || how.is_final(),
        }
        progress.is_exhausted =
            progress.is_final && (how != Failed::ForGood || mutated(Mutant::GivenUpJobKept));
        if progress.is_final {
            delay_ms = 0;
        }
        self.timer.due_ms = RetryPolicy::due_ms(now_ms, delay_ms, random);
        self.timer.failures = self.timer.failures.saturating_add(1);
    }
}

fn crash_delay_ms(crashes: u32) -> u64 {
    crashes.checked_sub(FREE_CRASHES + 1).map_or(0, |further| {
        let delay_ms = MIN_CRASH_DELAY_MS.saturating_mul(4_u64.saturating_pow(further));
        delay_ms.min(MAX_CRASH_DELAY_MS)
    })
}

/// Writes a record for each new id of a job, and deletes that of each id that has gone. A job gets a new id whenever it begins or
/// ends a wait, so a record never moves.
pub(in crate::engine) fn records(
    entity: &RecordKey,
    old: &Head,
    new: &Head,
    now_ms: u64,
) -> Vec<Change> {
    let mut changes = Vec::new();
    for (head, other, is_new) in [(old, new, false), (new, old, true)] {
        for (name, id) in &head.jobs {
            if other.jobs.get(name) == Some(id) {
                continue;
            }
            let wait = head.waits.get(name);
            let (key_type, due_ms) = wait.map_or((KeyType::Job, now_ms), |wait| {
                (KeyType::Waiting, wait.until_ms)
            });
            let mut record = Record::default();
            if is_new {
                let mut timer = Timer::at(due_ms);
                let mut tickets = head.tickets_of(name);
                if let Some(failures) = tickets.find_map(|(_, ticket)| ticket.failures.as_ref()) {
                    timer.failures = failures.count;
                    record.content.state = failures.progress.encode();
                }
                record.content.timers.insert(ONLY.to_owned(), timer);
            }
            changes.push(change(&entity.part(key_type, &id.0.to_be_bytes()), &record));
        }
    }
    changes
}

impl Shard {
    pub(crate) fn job(&mut self, hold: &Hold) -> Result<JobRecord, Reset> {
        Ok(JobRecord::of(&self.held(hold)?.record.content))
    }

    /// Replaces the record of a job, or deletes it. It needs no capacity, so it works in a full store.
    pub(crate) fn set_job(&mut self, hold: &Hold, job: Option<&JobRecord>) -> Result<(), Reset> {
        let slot = self.held(hold)?;
        slot.record.content = job.map_or_else(Content::default, |job| Content {
            state: job.progress.encode(),
            timers: [(ONLY.to_owned(), job.timer)].into(),
            ..Content::default()
        });
        let changes = slot.changes(&hold.key);
        self.append(changes);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// After each failure: the next attempt, and the wait in milliseconds unless the job has failed for good.
    fn after(failures: &[Failed], policy: RetryPolicy) -> Vec<(u32, Option<u64>)> {
        let mut job = JobRecord::of(&Content::default());
        let fail = |how: &Failed| {
            job.fail(*how, policy, 0, 0);
            let wait = (!job.progress.is_final).then_some(job.timer.due_ms);
            (job.attempt(), wait)
        };
        failures.iter().map(fail).collect()
    }

    #[test]
    fn w3_jobs_count_only_their_own_failures() {
        use Failed::*;
        let policy = RetryPolicy::default().attempts(3);
        assert_eq!(
            after(
                &[Retryably, Excusably, WithNode, Excusably, Retryably],
                policy
            ),
            [
                (2, Some(100)),
                (2, Some(200)),
                (3, Some(0)),
                (3, Some(800)),
                (4, None)
            ]
        );
        assert_eq!(after(&[ForGood], RetryPolicy::default()), [(2, None)]);
        let slowest = RetryPolicy::default().backoff(Duration::MAX);
        assert_eq!(
            after(&[Retryably; 70], slowest)[69].1,
            Some(i64::MAX as u64)
        );
    }

    #[test]
    fn w3_jobs_that_crash_wait_ever_longer_and_never_end() {
        let waits = after(&[Failed::WithNode; 100], RetryPolicy::default());
        let seconds = Vec::from_iter(waits.iter().map(|(_, wait)| wait.unwrap() / 1_000));
        assert_eq!(seconds[..6], [0, 0, 2, 8, 32, 128]);
        assert_eq!(seconds[10..], [86_400; 90]);
    }
}
