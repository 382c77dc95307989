//! The changes that the page can make: to one entity, to a limit, and to all jobs that match a filter.

use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use bytes::Bytes;
use funk_state::{EntityClient, LimitNumbers};
use futures_util::TryStreamExt;
use serde_json::json;
use tokio::time::Instant;

use super::http::{Parameters, Rejection, Reply, respond};
use super::session::Session;
use crate::state::job_repairs::{ABORT_REASON, Repair};
use crate::state::jobs::{Filter, Job};
use crate::state::limits;
use crate::state::shards::Shards;

/// The page shows what so many of a plan's jobs are.
const SHOWN_JOBS: usize = 1_000;
/// After a longer pause, too many of a plan's jobs may be in another state.
const PLAN_LIFETIME: Duration = Duration::from_secs(300);

/// The fields `key` and `key_hex` of a job.
type Key = (Option<String>, Option<String>);

/// The jobs that an operator has been asked about. Only these are changed, whatever matches the filter later.
pub(super) struct Plan {
    id: u32,
    repair: Repair,
    jobs: Vec<Job>,
    used_at: Instant,
}

fn conflict(why: &str) -> Rejection {
    Rejection(StatusCode::CONFLICT, why.to_owned())
}

/// Applies an `action` to one entity. Responds with 409 if its subject is no longer there.
pub(super) async fn repair(State(session): State<Arc<Session>>, parameters: Parameters) -> Reply {
    let ((kind, key), (entities, _)) = (parameters.entity()?, session.connect().await?);
    let job = || parameters.required("job");
    let was_found = match parameters.required("action")? {
        "retry-job" => entities.retry_job(kind, key, job()?).await?,
        "cancel-job" => entities.cancel_job(kind, key, job()?).await?,
        "compensate-job" => entities.abort_job(kind, key, job()?, ABORT_REASON).await?,
        "resume-kept-job" => end_failure(&entities, &parameters, true).await?,
        "discard-kept-job" => end_failure(&entities, &parameters, false).await?,
        "retry-message" => entities.retry_message(kind, key).await?,
        "discard-message" => {
            let position = parameters.parsed("position")?;
            entities.discard_message(kind, key, position).await?
        }
        "resend-rejected" => {
            let id = parameters.parsed("id")?;
            entities.resend_rejected(kind, key, id).await?
        }
        "discard-rejected" => {
            let id = parameters.parsed("id")?;
            entities.discard_rejected(kind, key, id).await?
        }
        _ => return Err(Rejection::invalid("the parameter `action` is invalid")),
    };
    match was_found {
        true => Ok(StatusCode::NO_CONTENT.into_response()),
        false => Err(conflict(
            "nothing was changed, because this is no longer as the page has shown it",
        )),
    }
}

/// Affects only the failure at `failed_ms`, so a page that is out of date cannot cancel a job that someone has resumed.
async fn end_failure(
    entities: &EntityClient,
    parameters: &Parameters,
    resumes: bool,
) -> Result<bool, Rejection> {
    let (kind, key) = parameters.entity()?;
    let shown = (parameters.required("job")?, parameters.parsed("failed_ms")?);
    let (kept, _) = entities.ended_jobs_of(kind, key).await?;
    let found = kept.iter().find(|it| (&*it.job, it.failed_ms) == shown);
    Ok(match found {
        Some(failed) if resumes => entities.resume_failed_job(failed).await?,
        Some(failed) => entities.discard_failed_job(failed).await?,
        None => false,
    })
}

/// Takes the numbers under the names of the flags of `funk state limits --set`.
pub(super) async fn set_limit(
    State(session): State<Arc<Session>>,
    parameters: Parameters,
) -> Reply {
    let number = |name| parameters.optional(name).map(|_| parameters.parsed(name));
    let mut numbers = LimitNumbers::default();
    numbers.concurrency = number("concurrency").transpose()?;
    numbers.per_key = number("per-key").transpose()?;
    let given_rate = parameters.optional("rate").map(limits::rate).transpose();
    numbers.rate = given_rate.map_err(Rejection::invalid)?;
    if numbers == LimitNumbers::default() {
        return Err(Rejection::invalid("give at least one number"));
    }
    let ((entities, _), name) = (session.connect().await?, parameters.required("name")?);
    entities.override_limit(name, numbers).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

pub(super) async fn unset_limit(
    State(session): State<Arc<Session>>,
    parameters: Parameters,
) -> Reply {
    let (entities, _) = session.connect().await?;
    entities.reset_limit(parameters.required("name")?).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// Lists the jobs for a repair and a filter, as a dry run does, and keeps them in place of any earlier plan.
///
/// A filter cannot tell all groups of the page apart, so the request may also name the keys of a group.
pub(super) async fn plan(State(session): State<Arc<Session>>, body: Bytes) -> Reply {
    let (repair, filter, keys): (Repair, Filter, Option<BTreeSet<Key>>) =
        serde_json::from_slice(&body).map_err(Rejection::invalid)?;
    let checked = repair.check(filter.state());
    checked.map_err(|failure| Rejection::invalid(failure.message))?;
    let (entities, count) = session.connect().await?;
    let entities = &entities;
    let selected = filter.select(Shards { entities, count });
    let mut jobs: Vec<Job> = selected.try_collect().await?;
    if let Some(keys) = keys {
        jobs.retain(|job| {
            let (entity, _) = job.subject();
            keys.contains(&(entity.key.clone(), entity.key_hex.clone()))
        });
    }
    let (id, shown) = (rand::random(), &jobs[..jobs.len().min(SHOWN_JOBS)]);
    let response = respond(&json!({"id": id, "count": jobs.len(), "items": shown}));
    session.memory().plan = Some(Plan {
        id,
        repair,
        jobs,
        used_at: Instant::now(),
    });
    Ok(response)
}

/// Changes the next `rate` jobs of the plan `id`, which takes a second. The page repeats this, so closing it stops the repair.
pub(super) async fn continue_plan(
    State(session): State<Arc<Session>>,
    parameters: Parameters,
) -> Reply {
    let (id, rate): (u32, NonZeroU32) = (parameters.parsed("id")?, parameters.parsed("rate")?);
    let (entities, _) = session.connect().await?;
    let is_meant = |plan: &mut Plan| plan.id == id && plan.used_at.elapsed() < PLAN_LIFETIME;
    let plan = session.memory().plan.take_if(is_meant);
    let mut plan = plan.ok_or_else(|| conflict("the list of jobs is out of date; begin again"))?;
    let (begun, count) = (Instant::now(), plan.jobs.len().min(rate.get() as usize));
    let batch = Vec::from_iter(plan.jobs.drain(..count));
    let results = plan.repair.apply_all(&entities, &batch, rate);
    let found: Vec<bool> = results.try_collect().await?;
    let (changed, left) = (
        found.iter().filter(|found| **found).count(),
        plan.jobs.len(),
    );
    if left > 0 {
        tokio::time::sleep_until(begun + Duration::from_secs(1)).await;
        plan.used_at = Instant::now();
        session.memory().plan.get_or_insert(plan);
    }
    let counts = json!({"changed": changed, "skipped": count - changed, "left": left});
    Ok(respond(&counts))
}
