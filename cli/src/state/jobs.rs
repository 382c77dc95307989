//! The lines of `funk state jobs`.

use funk::runtime::Environment;
use funk_state::internal::{FailedJob, UnreadSignals};
use funk_state::{Exported, JobStatus, LimitedStep};
use serde::Serialize;

use super::job_selection::State;
use super::kind_and_key;
use super::shards::Item;

/// The end of a wait without a timeout.
const NEVER_MS: u64 = i64::MAX as u64;

#[derive(Serialize)]
#[serde(untagged)]
pub(super) enum Details {
    Present(JobStatus),
    Failed(FailedJob),
    Unread(UnreadSignals),
}

/// A line of the listing.
#[derive(Serialize)]
pub(super) struct Job {
    #[serde(flatten)]
    pub(super) details: Details,
    pub(super) state: State,
}

impl From<Details> for Job {
    fn from(details: Details) -> Self {
        let state = match &details {
            Details::Failed(_) => State::Failed,
            Details::Unread(_) => State::Unread,
            Details::Present(job) if job.failure.is_some() => State::Compensating,
            Details::Present(job) if job.failures > 0 => State::Failing,
            Details::Present(job) if job.signal.is_some() || job.sleep.is_some() => State::Waiting,
            Details::Present(job) if !job.running && queued_step(job).is_some() => State::Waiting,
            Details::Present(job) if !job.running && job.open_children > 0 => State::Waiting,
            Details::Present(_) => State::Running,
        };
        Self { details, state }
    }
}

impl Job {
    /// Its entity and its name.
    fn subject(&self) -> (&Exported, &str) {
        match &self.details {
            Details::Present(job) => (&job.entity, &job.job),
            Details::Failed(job) => (&job.entity, &job.job),
            Details::Unread(job) => (&job.entity, &job.job),
        }
    }
}

pub(super) fn now_ms() -> u64 {
    Environment::current().wall_nanos() / 1_000_000
}

/// The step that has been queued for the longest time.
fn queued_step(job: &JobStatus) -> Option<&LimitedStep> {
    let queued = job.limits.iter().filter(|step| !step.is_admitted);
    queued.min_by_key(|step| step.since_ms)
}

fn describe_queued(queued: &LimitedStep) -> String {
    let LimitedStep { step, limit, .. } = queued;
    let key = match &*queued.key {
        "" => String::new(),
        key => format!(" with the key {key:?}"),
    };
    let seconds = now_ms().saturating_sub(queued.since_ms) / 1_000;
    format!("waits for the limit {limit:?}{key} in the step {step:?} (for {seconds} s)")
}

fn describe_related(related: &funk_state::RelatedJob) -> String {
    format!("{} {:?}", kind_and_key(&related.entity), related.job)
}

fn describe_children(job: &JobStatus) -> Option<String> {
    let first = describe_related(job.children.first()?);
    Some(match job.open_children {
        1 => format!("waits for its child {first}"),
        count => format!("waits for {count} children, such as {first}"),
    })
}

fn describe(job: &JobStatus) -> String {
    let mut text = String::new();
    if let Some(reason) = &job.failure {
        text += &format!("has failed for good with {reason:?}, and its handler ");
    }
    let mut queued = queued_step(job).map(describe_queued);
    let mut children = describe_children(job);
    text += &match (&job.signal, &job.sleep, &job.step) {
        (Some(signal), ..) => format!("waits for the signal {signal:?}"),
        (_, Some(sleep), _) => format!("sleeps in {sleep:?}"),
        (.., Some(step)) if job.running => format!("runs the step {step:?}"),
        (.., Some(step)) => format!("waits to retry the step {step:?}"),
        _ if job.running => "runs".to_owned(),
        _ => (queued.take().or_else(|| children.take())).unwrap_or_else(|| "waits".to_owned()),
    };
    let now_ms = now_ms();
    if (now_ms + 1_000..NEVER_MS).contains(&job.due_ms) && !job.running {
        text += &format!(" ({} s left)", (job.due_ms - now_ms) / 1_000);
    }
    let parent = job.parent.as_ref();
    let parent = parent.map(|parent| format!("is a child of {}", describe_related(parent)));
    for further in [queued, children, parent].into_iter().flatten() {
        text += &format!(", and {further}");
    }
    if job.failures == 0 && job.last_error.is_none() {
        return text;
    }
    let error = job.last_error.as_deref();
    let error = error.unwrap_or(super::failing::UNKNOWN_ERROR);
    let is_beside_wait = job.signal.is_some() || job.sleep.is_some();
    let step = job.step.as_ref().filter(|_| is_beside_wait);
    let subject = step.map_or_else(String::new, |step| format!("its step {step:?} "));
    format!(
        "{text}, and {subject}has failed {} times: {error}",
        job.failures
    )
}

impl Item for Job {
    fn text(&self) -> String {
        let seconds_since = |ms| now_ms().saturating_sub(ms) / 1_000;
        let text = match &self.details {
            Details::Present(job) => describe(job),
            Details::Failed(job) => {
                let step = job.step.as_ref();
                let step = step.map_or_else(String::new, |step| format!(" in the step {step:?}"));
                let seconds = seconds_since(job.failed_ms);
                let parent = job.parent.as_deref().map(describe_related);
                let parent = parent.map_or_else(String::new, |it| format!("is a child of {it}, "));
                format!(
                    "{parent}has failed for good{step} ({seconds} s ago), and can be resumed: {}",
                    job.failure
                )
            }
            Details::Unread(job) => {
                let seconds = seconds_since(job.since_ms);
                format!("has ended with unread signals or events ({seconds} s ago)")
            }
        };
        let (entity, job) = self.subject();
        format!("{} {job:?} {text}", kind_and_key(entity))
    }
}
