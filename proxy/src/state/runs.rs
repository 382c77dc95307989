//! The syntax of runs and children, and the outcomes that the program gets for them (rules W34 and W35).

use bytes::Bytes;
use funk_state::JobOutcome;
use funk_state::internal::blob::{ChildCall, Invocation};
use serde_json::{Value, json};

use super::fault::Fault;
use super::job_protocol::retry_policy;
use super::query::{Query, duration, name};
use super::reply::with_body;

/// The function of the entity that the query names, with the body as its argument.
pub(super) fn invocation(
    function: &str,
    query: &mut Query<'_>,
    body: Vec<u8>,
) -> Result<Invocation, Fault> {
    Ok(Invocation {
        kind: query.kind()?.as_str().to_owned(),
        key: query.key()?.into(),
        function: name(function)?,
        argument: body.into(),
        policy: retry_policy(query)?,
        trace: Bytes::new(),
    })
}

pub(super) fn child(
    function: &str,
    query: &mut Query<'_>,
    body: Vec<u8>,
) -> Result<ChildCall, Fault> {
    let seconds = |text| duration(text).ok_or_else(|| Fault::invalid("`timeout` must be seconds"));
    Ok(ChildCall {
        invocation: invocation(function, query, body)?,
        timeout: query.raw("timeout").map(seconds).transpose()?,
        is_detached: query.parse("detach")? == Some(true),
    })
}

/// A job that has `ended` without a result was cancelled, has set none, or does not exist. A run has one unless it does not exist.
pub(super) fn outcome_json(outcome: JobOutcome<Bytes>) -> Value {
    match outcome {
        JobOutcome::Succeeded(result) => with_body(json!({"state": "ended"}), &result),
        JobOutcome::Failed(reason) => json!({"state": "failed", "reason": reason}),
        JobOutcome::NoResult => json!({"state": "ended"}),
        _ => json!({"state": "running"}),
    }
}
