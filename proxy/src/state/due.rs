//! Tells a job what is pending and should ask again.

use funk::runtime::Environment;
use funk_state::internal::blob::Due;
use serde_json::json;
use tokio::sync::mpsc;

use super::fault::Fault;
use super::operation::Operation;
use super::query::Query;
use super::reply::Reply;
use super::urls::{Call, call};
use super::waits::timeout;

/// `GET URL/due`: what is pending in the session's job and should ask again, as soon as there is any (rule W8).
pub(super) async fn due(session: &mpsc::Sender<Call>, query: &str) -> Result<Reply, Fault> {
    let mut query = Query::new(query)?;
    let timeout = timeout(&mut query)?;
    query.end()?;
    let reply = call(session, Operation::AwaitingDue).await;
    let Reply::Attempt(Some(attempt)) = reply.ok_or_else(Fault::gone)?? else {
        return Err(Fault::invalid("only a job has steps and waits"));
    };
    let environment = Environment::current();
    let Due { wait, steps } = tokio::select! {
        biased;
        () = session.closed() => return Err(Fault::gone()),
        due = environment.timeout(timeout, attempt.next_due()) => due.unwrap_or_default(),
    };
    Ok(Reply::Json(
        json!({"wait": wait, "steps": steps}).to_string(),
    ))
}
