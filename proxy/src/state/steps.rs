//! Carries out the operations of a job on its steps and waits.

use funk_state::internal::blob::{self, Attempt, Blob, Waited};
use http::StatusCode;

use super::fault::Fault;
use super::operation::Step;
use super::reply::Reply;

impl Step {
    pub(super) async fn apply(self, blob: &mut Blob, job: &Attempt) -> Result<Reply, Fault> {
        let waited = match self {
            Self::Get(name) => return Ok(Reply::Value(blob.step_result(job, &name).await?)),
            Self::Begin(name) => {
                return Ok(match blob.begin_step(job, &name).await? {
                    blob::Step::Done(result) => Reply::Value(Some(result)),
                    blob::Step::New(id) => Reply::Status(StatusCode::CREATED, id),
                });
            }
            Self::Finish(name, result) => {
                blob.finish_step(job, &name, result).await?;
                return Ok(Reply::Done);
            }
            Self::GiveUp(_) if job.failure.is_some() => {
                return Err(Fault::invalid(
                    "the job has failed for good already; handle the header `funk-failure`, and respond with 2xx",
                ));
            }
            Self::GiveUp(reason) => {
                job.give_up(reason);
                return Ok(Reply::Done);
            }
            Self::Wait(name, until) => blob.wait(job, name, true, until).await?,
            Self::Sleep(name, until) => blob.wait(job, name, false, until).await?,
        };
        Ok(match waited {
            Waited::Signal(value) => Reply::Value(Some(value)),
            Waited::TimedOut => Reply::Done,
            Waited::Pending => Reply::Status(StatusCode::ACCEPTED, String::new()),
        })
    }
}
