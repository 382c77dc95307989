//! Posts timers, messages, jobs and requests for terms to the program. After an error each is posted again.

use std::sync::Arc;

use crate::upstream::own_headers::ESCAPED;
use bytes::Bytes;
use funk::runtime::Environment;
use funk_http::EXECUTED;
use funk_http::internal::identity::boxed;
use funk_state::internal::blob::{Admission, Attempt, Failed, RejectedBy, RunningTrace, Unhandled};
use http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use http::{HeaderValue, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use percent_encoding::utf8_percent_encode;

use super::fault::Fault;
use super::rejections::{is_rejection, notice};
use super::request::Program;
use super::session::Phase;
use super::trace::add_trace;
use super::{
    ATTEMPT, FAILURE, JOB, JOB_VERSION, PLANNED, REPLAY, RUN, STEPS, TIMER, TRACE_LINK, TRIES,
};
use crate::headers::CALLER;
use crate::reserved::HANDLERS;
use crate::routing::Delivery;
use crate::upstream::extensions::FromProxy;

/// How much of the program's reason for a failure is kept.
const MAX_REASON_BYTES: usize = 1 << 10;
const LOST_WAIT: &str = "its wait was discarded by a rollback or an error; finish all steps before a wait, and respond at once after 202";

pub(super) enum Work {
    Timer(String),
    Message(Bytes, Option<RejectedBy>),
    Job(Arc<Attempt>),
}

impl Work {
    /// The value of `funk-caller`.
    fn caller(&self) -> &'static str {
        match self {
            Self::Timer(_) => "timer",
            Self::Message(..) => "message",
            Self::Job(_) => "job",
        }
    }
}

/// How an attempt has failed, if the program does not know the job, or the proxy has responded in its place (rule W3).
fn failure_of<B>(response: &Response<B>) -> Option<Failed> {
    if response.status() == StatusCode::NOT_IMPLEMENTED {
        return Some(Failed::Excusably);
    }
    match (
        response.headers().get(EXECUTED)?.as_bytes(),
        response.status(),
    ) {
        (b"no", _) => Some(Failed::Excusably),
        (_, StatusCode::BAD_GATEWAY) => Some(Failed::WithProgram),
        _ => None,
    }
}

impl Program {
    pub(super) async fn post(
        self: Arc<Self>,
        admission: Admission,
        work: Work,
    ) -> Result<(), String> {
        self.post_work(admission, work).await.map(drop)
    }

    pub(super) async fn post_message(
        self: Arc<Self>,
        mut admission: Admission,
        body: Bytes,
        by: Option<RejectedBy>,
    ) -> Result<(), Unhandled> {
        admission.shares_commit = self.pipelined_inboxes.contains(admission.entity.kind());
        let posted = self.post_work(admission, Work::Message(body, by)).await;
        posted.map_err(Unhandled::Failed)?.map_or(Ok(()), Err)
    }

    /// `Some` if the program has rejected a message.
    async fn post_work(
        &self,
        admission: Admission,
        work: Work,
    ) -> Result<Option<Unhandled>, String> {
        let job = admission.job.clone();
        let fails = |how| job.iter().for_each(|job| job.fails(how));
        let (flag, path, (header, value), body) = match &work {
            Work::Timer(name) => (
                "--timer",
                &self.timer_path,
                (TIMER, name.as_str()),
                Bytes::new(),
            ),
            Work::Message(body, by) => (
                "--inbox",
                &self.inbox_path,
                (CONTENT_TYPE, "application/octet-stream"),
                by.as_ref().map_or(body.clone(), |by| notice(by, body)),
            ),
            Work::Job(job) => (
                "--job",
                &self.job_path,
                (JOB, job.name.as_str()),
                job.argument().unwrap_or_default(),
            ),
        };
        let entity = &admission.entity;
        let path = path
            .as_deref()
            .or(entity.kind().unless_default().map(|_| HANDLERS))
            .ok_or_else(|| format!("this proxy was started without {flag}"))
            .inspect_err(|_| fails(Failed::Excusably))?;
        let Some(guard) = admission.entity.guard() else {
            fails(Failed::Excusably);
            return Err("the shard is moving".to_owned());
        };
        let shard = funk_http::internal::proxy::shard(guard, admission.entity.key().clone());
        let request = Request::post(path)
            .header(CALLER, work.caller())
            .header(header, value)
            .header(CONTENT_LENGTH, body.len())
            .extension(shard.clone())
            .extension(FromProxy);
        let mut request = request
            .body(boxed(Full::new(body)))
            .map_err(|error| error.to_string())?;
        crate::routing::kinds::add_header(request.headers_mut(), admission.entity.kind());
        let trace = RunningTrace::current();
        add_trace(&trace.context, request.headers_mut());
        if trace.is_old {
            let headers = request.headers_mut();
            headers.insert(TRACE_LINK, HeaderValue::from_static("true"));
        }
        if let Some(attempt) = admission.attempt() {
            request.headers_mut().insert(ATTEMPT, attempt.into());
        }
        if let Some(planned) = admission.planned_time() {
            let seconds = format!("{:.3}", planned.as_secs_f64());
            request
                .headers_mut()
                .insert(PLANNED, seconds.parse().expect("it is a number"));
        }
        if job.is_some() {
            let headers = request.headers_mut();
            headers.insert(STEPS, 2.into());
            headers.insert(TRIES, HeaderValue::from_static("true"));
        }
        if job.as_ref().is_some_and(|job| job.argument().is_some()) {
            let headers = request.headers_mut();
            headers.insert(RUN, HeaderValue::from_static("true"));
        }
        if let Some(version) = job.as_ref().and_then(|job| job.version) {
            request.headers_mut().insert(JOB_VERSION, version.into());
        }
        if job.as_ref().is_some_and(|job| job.has_replay()) {
            request
                .headers_mut()
                .insert(REPLAY, HeaderValue::from_static("true"));
        }
        if admission.shares_commit {
            request.extensions_mut().insert(Delivery::Pipelined);
        } else if matches!(work, Work::Message(..))
            && self.routes.is_inline(admission.entity.kind())
        {
            request.extensions_mut().insert(Delivery::Inline);
        }
        if let Some(reason) = job.as_ref().and_then(|job| job.failure.as_ref()) {
            let reason = utf8_percent_encode(reason, ESCAPED).to_string();
            let reason = reason.parse().expect("it is percent-encoded");
            request.headers_mut().insert(FAILURE, reason);
        }
        let (mut session, is_job) = (self.session(admission, shard), matches!(work, Work::Job(_)));
        session.phase = if is_job { Phase::Stream } else { Phase::Single };
        // It reads a successful response to its end, because the program may send the head before it does its work.
        let attempt = async {
            let attempt = self.attempt(session, request).await;
            let (mut session, status) = (attempt.session, attempt.response.status());
            failure_of(&attempt.response).into_iter().for_each(fails);
            let content_type = attempt.response.headers().get(CONTENT_TYPE);
            let is_text =
                content_type.is_some_and(|name| name.as_bytes().starts_with(b"text/plain"));
            let is_rejected = matches!(work, Work::Message(..)) && is_rejection(&attempt.response);
            let mut body = attempt.response.into_body();
            while status.is_success()
                && let Some(frame) = session.serve_until(body.frame()).await
            {
                let frame = frame.inspect_err(|_| fails(Failed::WithProgram));
                frame.map_err(|_| Fault::incomplete())?;
            }
            let mut reason = String::new();
            if !status.is_success()
                && (path == HANDLERS || is_rejected || is_text)
                && let Some(Ok(frame)) = session.serve_until(body.frame()).await
            {
                let mut text = frame.into_data().unwrap_or_default();
                text.truncate(MAX_REASON_BYTES);
                reason = String::from_utf8_lossy(&text).trim().to_owned();
            }
            if is_rejected {
                session.accept_rejection();
            }
            session
                .check()
                .map(|()| (session, status, reason, is_rejected))
        };
        // Requests wait for a timer, and later messages for this one, even if it has not locked the key.
        let attempt = match is_job {
            true => attempt.await,
            false => Environment::current()
                .timeout(self.lock_timeout, attempt)
                .await
                .ok_or("the program did not respond within --lock-timeout")?,
        };
        if let Some(reason) = job.as_ref().and_then(|job| job.given_up()) {
            return Err(reason);
        }
        let (mut session, status, reason, is_rejected) = attempt.map_err(|fault| fault.text)?;
        if is_rejected {
            return Ok(Some(Unhandled::Rejected(status.as_u16(), reason)));
        }
        if !status.is_success() {
            // An SDK sends the job's own error, which needs no word about the protocol.
            if is_job && path == HANDLERS && !reason.is_empty() {
                return Err(reason);
            }
            let colon = if reason.is_empty() { "" } else { ": " };
            return Err(format!("POST {path} failed with {status}{colon}{reason}"));
        }
        if job.as_ref().is_some_and(|job| job.is_suspended()) {
            return Ok(None);
        }
        // Locking removes a timer, and any commit consumes a message.
        let has_begun_wait = session.has_begun_wait;
        if is_job {
            let held = session.hold_own_branch().await;
            held.map_err(|fault| fault.text)?;
        }
        let blob = session.lock().await.map_err(|fault| fault.text)?;
        if let Some(job) = job.as_ref().filter(|job| !blob.has_changed_job(&job.name)) {
            if has_begun_wait {
                fails(Failed::Excusably);
                return Err(LOST_WAIT.to_owned());
            }
            let ended = blob.finish_job(job).await;
            ended.map_err(|error| job.excuse(error).to_string())?;
        } else if let Some(job) = &job {
            let ended = blob.finish_ended_job(job).await;
            ended.map_err(|error| job.excuse(error).to_string())?;
        }
        let committed = match is_job {
            true => session.succeed_as_job().await,
            false => session.succeed(None).await,
        };
        committed.map(|()| None).map_err(|fault| fault.text)
    }

    /// Posts an entity whose terms are not known. The program's response commits them.
    pub(super) async fn ask_for_terms(self: Arc<Self>, admission: Admission) -> Result<(), String> {
        let guard = admission.entity.guard().ok_or("the shard is moving")?;
        let shard = funk_http::internal::proxy::shard(guard, admission.entity.key().clone());
        let request = Request::post(HANDLERS)
            .header(CALLER, "index")
            .header(CONTENT_LENGTH, 0)
            .extension(shard.clone())
            .extension(FromProxy);
        let mut request = request
            .body(boxed(Full::new(Bytes::new())))
            .map_err(|error| error.to_string())?;
        crate::routing::kinds::add_header(request.headers_mut(), admission.entity.kind());
        let mut session = self.session(admission, shard);
        session.phase = Phase::Single;
        let attempt = async {
            let attempt = self.attempt(session, request).await;
            let (mut session, status) = (attempt.session, attempt.response.status());
            if !status.is_success() {
                return Err(format!(
                    "POST {HANDLERS} for its terms failed with {status}"
                ));
            }
            let mut body = attempt.response.into_body();
            while let Some(frame) = session.serve_until(body.frame()).await {
                frame.map_err(|_| Fault::incomplete().text)?;
            }
            session.succeed(None).await.map_err(|fault| fault.text)
        };
        let ended = Environment::current()
            .timeout(self.lock_timeout, attempt)
            .await;
        ended.ok_or("the program did not respond within --lock-timeout")?
    }
}
