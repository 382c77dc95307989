//! The changes that the page can make to one entity, and to a limit.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use funk_state::LimitNumbers;

use super::http::{Parameters, Rejection, Reply};
use super::session::Session;
use crate::state::job_repairs::{NO_REVISION, Repair};
use crate::state::limits;

/// Applies an `action` to one entity. Responds with 409 if its subject is no longer there.
pub(super) async fn repair(State(session): State<Arc<Session>>, parameters: Parameters) -> Reply {
    let ((kind, key), (entities, _)) = (parameters.entity()?, session.connect().await?);
    let was_found = match parameters.required("action")? {
        "job" => {
            let repair: Repair = parameters.json("repair")?;
            let revision = parameters.optional("revision");
            let revision = revision.ok_or_else(|| Rejection::unavailable(NO_REVISION))?;
            let job = (kind, key, parameters.required("job")?);
            repair.apply(&entities, job, revision).await?
        }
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
        false => Err(Rejection(
            StatusCode::CONFLICT,
            "nothing was changed, because this is no longer as the page has shown it".to_owned(),
        )),
    }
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

pub(super) async fn resume_limit(
    State(session): State<Arc<Session>>,
    parameters: Parameters,
) -> Reply {
    let (entities, _) = session.connect().await?;
    entities.resume_limit(parameters.required("name")?).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}
