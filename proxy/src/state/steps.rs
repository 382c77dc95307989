//! Carries out the operations on jobs, and those of a job on its steps and waits.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use funk_state::internal::blob::{
    self, Attempt, Awaited, Blob, Caller, InTurn, Origin, Outcomes, Waited,
};
use funk_state::{Error, JobOutcome};
use http::StatusCode;
use serde_json::{Value, json};

use super::operation::{JobOrder, Step};
use super::reply::{Reply, outcome_json, with_body};

/// The step or the wait has no outcome yet: the program asks again, or suspends the attempt.
const PENDING: Reply = Reply::Status(StatusCode::RESET_CONTENT, String::new());
/// The step has lost its race, and nothing of it is stored.
pub(super) const LOST: Reply = Reply::Status(StatusCode::PARTIAL_CONTENT, String::new());
/// The program must ask again in a moment, and let its other branches run meanwhile (rule W31).
const EARLY: Reply = Reply::Status(StatusCode::MULTI_STATUS, String::new());
/// The program must respond at once.
const SUSPENDED: Reply = Reply::Status(StatusCode::ACCEPTED, String::new());

/// Lists of pairs, which are quicker to write and to parse than an object for each of thousands of outcomes.
fn page(outcomes: &Outcomes<Bytes>, job: &Attempt) -> Reply {
    let (mut texts, mut others, mut turns) = (Vec::new(), Vec::new(), BTreeMap::new());
    for (item, value) in &outcomes.rows {
        turns.extend(job.turn_of(item).map(|turn| (item, turn)));
        match str::from_utf8(value) {
            Ok(text) => texts.push((item, text)),
            Err(_) => others.push((item, BASE64_STANDARD.encode(value))),
        }
    }
    let texts = serde_json::to_string(&texts).expect("strings always encode");
    let turns = serde_json::to_string(&turns).expect("strings always encode");
    Reply::Json(format!(
        r#"{{"text":{texts},"base64":{},"turns":{turns},"more":{}}}"#,
        json!(others),
        outcomes.has_more
    ))
}

impl JobOrder {
    pub(super) async fn apply(self, blob: &mut Blob, job: &str) -> Result<Reply, Error> {
        let is_accepted = match self {
            Self::Signal(signal) => blob.signal(job, signal).await?,
            Self::Resume => blob.resume_job(job).await?,
            Self::Abort(reason) => blob.abort_job(job, &reason).await?,
            Self::SkipWait(name) => blob.skip_wait(job, name.as_deref()).await?,
            Self::TakeUnread { only_next } => {
                let taken = blob.take_unread(job, only_next).await?;
                let signals = taken
                    .iter()
                    .map(|(name, value)| with_body(json!({"name": name}), value));
                return Ok(Reply::Json(
                    json!({"signals": Value::from_iter(signals)}).to_string(),
                ));
            }
        };
        Ok(if is_accepted {
            Reply::Done
        } else {
            Reply::Value(None)
        })
    }
}

pub(super) fn caller(reports_errors: bool, is_in_try: bool) -> Caller {
    match (reports_errors, is_in_try) {
        (false, _) => Caller::Plain,
        (true, false) => Caller::Job,
        (true, true) => Caller::Try,
    }
}

impl Step {
    /// `is_in_try` says whether it comes from the running try of a step.
    pub(super) async fn apply(
        self,
        blob: &mut Blob,
        job: &Attempt,
        is_in_try: bool,
    ) -> Result<InTurn<Reply>, Error> {
        let without_turn = |reply| Ok((reply, None));
        match self {
            Self::Get(name) => {
                return without_turn(Reply::Value(blob.step_result(job, &name).await?));
            }
            Self::GetId(name) => {
                let id = blob.begun_id(job, &name).await?;
                return without_turn(Reply::Value(id.map(Into::into)));
            }
            Self::Replay => return without_turn(page(&blob.next_outcomes(job).await?, job)),
            Self::Begin {
                name,
                reports_errors,
                has_tries,
                limit,
                child,
                race,
                seen,
            } => {
                let (caller, race) = (caller(reports_errors, is_in_try), race.as_deref());
                let child = child.as_deref();
                let origin = Origin {
                    caller,
                    race,
                    seen,
                    child,
                };
                let begun = blob.begin_step(job, &name, origin, limit.as_deref());
                let (step, turn) = begun.await?;
                let reply = match step {
                    blob::Step::Done(result) => Reply::Value(Some(result)),
                    blob::Step::New(id, number) if has_tries => {
                        let outcome = child.and_then(|_| job.child_outcome(&name));
                        let outcome = outcome
                            .map(|it| it.map_or_else(JobOutcome::Failed, JobOutcome::Succeeded));
                        let line = outcome.map(|it| format!("\n{}", outcome_json(it)));
                        Reply::Status(
                            StatusCode::CREATED,
                            format!("{id} {number}{}", line.unwrap_or_default()),
                        )
                    }
                    blob::Step::New(id, _) => Reply::Status(StatusCode::CREATED, id),
                    blob::Step::Failed(error) => {
                        Reply::Status(StatusCode::NON_AUTHORITATIVE_INFORMATION, error.data)
                    }
                    blob::Step::Pending => PENDING,
                    blob::Step::Lost => LOST,
                    blob::Step::Early => EARLY,
                };
                return Ok((reply, turn));
            }
            Self::Finish {
                name,
                result,
                wants_permit,
            } => {
                let turn = blob.finish_step(job, &name, result).await?;
                if wants_permit && let Some(prefix) = blob.permit_next(job, &name).await? {
                    let hex = String::from_iter(prefix.iter().map(|byte| format!("{byte:02x}")));
                    return Ok((Reply::Value(Some(hex.into())), turn));
                }
                return Ok((Reply::Done, turn));
            }
            Self::Fail(name, error, plan) => {
                let (is_retried, turn) = blob.fail_step(job, &name, error, plan).await?;
                return Ok((if is_retried { PENDING } else { Reply::Done }, turn));
            }
            Self::Unhandled(name) => job.note_unhandled(&name),
            Self::Wait {
                name,
                awaited,
                until,
                is_polled,
                seen,
                ..
            } => {
                let is_race = matches!(awaited, Awaited::Race(_));
                let (caller, race) = (caller(is_polled, is_in_try), None);
                let origin = Origin {
                    caller,
                    race,
                    seen,
                    child: None,
                };
                let (waited, turn) = blob.poll_wait(job, &name, awaited, until, origin).await?;
                let reply = match waited {
                    Waited::Received(source, value) if is_race => Reply::Json(
                        with_body(
                            json!({"type": source.label(), "name": source.name()}),
                            &value,
                        )
                        .to_string(),
                    ),
                    Waited::Received(_, value) => Reply::Value(Some(value)),
                    Waited::Step(name) => {
                        Reply::Json(json!({"type": "step", "name": name}).to_string())
                    }
                    Waited::TimedOut => Reply::Done,
                    Waited::Early => EARLY,
                    Waited::Pending if is_polled => PENDING,
                    Waited::Pending => blob.begin_waiting(job).await.map(|()| SUSPENDED)?,
                };
                return Ok((reply, turn));
            }
            Self::AbandonWait(name) => job.abandon_wait(name.as_deref()),
            Self::Flush => blob.store_notes(job, false).await?,
            Self::Suspend => return job.suspend().map(|()| (SUSPENDED, None)),
            Self::SetResult(result) => blob.set_result(job, result).await?,
            // The owner keeps such a job unasked.
            Self::Keep { if_exhausted: true } => {}
            Self::Keep { .. } => blob.keep_steps(job)?,
            Self::Version(_) | Self::LeavePlace(_) => unreachable!("these take no lock"),
            Self::GiveUp {
                reason,
                keeps: true,
            } => job.exhaust(None, reason),
            Self::GiveUp { reason, .. } => job.give_up(reason),
        }
        without_turn(Reply::Done)
    }
}
