//! The views of one entity.

use std::sync::Arc;

use axum::extract::State;
use funk_state::feed::FeedError;
use funk_state::internal::views;
use serde_json::json;
use tokio::time::Instant;

use super::http::{Parameters, Reply, respond};
use super::session::Session;
use crate::state::jobs::{Details, Job};

pub(super) async fn summary(State(session): State<Arc<Session>>, parameters: Parameters) -> Reply {
    let ((kind, key), (entities, shards)) = (parameters.entity()?, session.connect().await?);
    let mut summary = views::summary(&entities, kind, &key, shards).await?;
    let present = summary.present_jobs.drain(..).map(Details::Present);
    let kept = summary.kept_jobs.drain(..).map(Details::Failed);
    let unread = summary.unread_jobs.drain(..).map(Details::Unread);
    let jobs = Vec::from_iter(present.chain(kept).chain(unread).map(Job::from));
    let mut view = json!(summary);
    view["jobs"] = json!(jobs);
    Ok(respond(&view))
}

pub(super) async fn timeline(State(session): State<Arc<Session>>, parameters: Parameters) -> Reply {
    let ((kind, key), (entities, _)) = (parameters.entity()?, session.connect().await?);
    let timeline = views::timeline(&entities, kind, &key, parameters.required("job")?);
    Ok(respond(&timeline.await?))
}

/// The newest jobs that have ended, each with its last events.
pub(super) async fn finished(State(session): State<Arc<Session>>, parameters: Parameters) -> Reply {
    const MAX_JOBS: usize = 10;
    const MAX_EVENTS: usize = 200;
    let ((kind, key), (entities, _)) = (parameters.entity()?, session.connect().await?);
    let mut left = parameters.required("mebibytes")?.parse().unwrap_or(1u32);
    let deadline = Instant::now() + super::READ_TIMEOUT / 2;
    let goes_on = || {
        left = left.saturating_sub(1);
        left > 0 && Instant::now() < deadline
    };
    let mut past = match views::past_jobs(&entities, kind, &key, goes_on).await {
        Err(FeedError::Off) => return Ok(respond(&json!({"is_off": true}))),
        past => past?,
    };
    past.jobs.retain(|job| job.has_ended);
    let with_text = |event: &views::JobEvent| {
        let mut view = json!(event);
        view["text"] = event.to_string().into();
        view
    };
    let jobs = past.jobs.iter().rev().take(MAX_JOBS).map(|job| {
        let omitted = job.events.len().saturating_sub(MAX_EVENTS);
        let events = Vec::from_iter(job.events[omitted..].iter().map(with_text));
        json!({"job": job.job, "is_partial": job.is_partial, "events": events, "omitted": omitted})
    });
    Ok(respond(&json!({
        "jobs": Vec::from_iter(jobs),
        "omitted": past.jobs.len().saturating_sub(MAX_JOBS),
        "since_ms": past.since_ms,
        "is_complete": past.is_complete,
    })))
}

pub(super) async fn map(State(session): State<Arc<Session>>, parameters: Parameters) -> Reply {
    let ((kind, key), (entities, _)) = (parameters.entity()?, session.connect().await?);
    let name = parameters.required("name")?;
    let page = views::items(&entities, kind, &key, name, parameters.cursor());
    Ok(respond(&page.await?))
}

pub(super) async fn log(State(session): State<Arc<Session>>, parameters: Parameters) -> Reply {
    let ((kind, key), (entities, _)) = (parameters.entity()?, session.connect().await?);
    let name = parameters.required("name")?;
    let page = views::entries(&entities, kind, &key, name, parameters.cursor());
    Ok(respond(&page.await?))
}

pub(super) async fn messages(State(session): State<Arc<Session>>, parameters: Parameters) -> Reply {
    let ((kind, key), (entities, _)) = (parameters.entity()?, session.connect().await?);
    let page = views::messages(&entities, kind, &key, parameters.cursor());
    Ok(respond(&page.await?))
}

pub(super) async fn rejected(State(session): State<Arc<Session>>, parameters: Parameters) -> Reply {
    let ((kind, key), (entities, _)) = (parameters.entity()?, session.connect().await?);
    let page = views::rejected(&entities, kind, &key, parameters.cursor());
    Ok(respond(&page.await?))
}

pub(super) async fn history(State(session): State<Arc<Session>>, parameters: Parameters) -> Reply {
    let ((kind, key), (entities, _)) = (parameters.entity()?, session.connect().await?);
    match views::history(&entities, kind, &key, parameters.cursor()).await {
        Err(FeedError::Off) => Ok(respond(&json!({"items": [], "is_off": true}))),
        history => Ok(respond(&history?)),
    }
}
