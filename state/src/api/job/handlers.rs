//! The handlers of a kind's jobs, and how an attempt of one ends.

use std::collections::{BTreeMap, BTreeSet};
use std::marker::PhantomData;
use std::sync::Arc;

use funk::internal::lock;
use funk::transport::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::errors::{ErrorTypes, Raised, address_of, causes, reason_to_give_up};
use super::{Job, Run, VERSION};
use crate::api::client::JOB_CAUSE;
use crate::api::collections::to_json;
use crate::api::kind::{BoxError, EntityState};
use crate::engine::jobs::record::Failed;
use crate::format::runs::plain_name;
use crate::shell::registry::RunJob;
use crate::types::error::{Error, ErrorKind};
use crate::types::retry::{GiveUp, shortened};

type Running = BoxFuture<'static, Result<(), BoxError>>;
type Handler<T> = Box<dyn Fn(Job<T>) -> Running + Send + Sync>;

pub(in crate::api) struct Jobs<T> {
    pub(in crate::api) named: BTreeMap<String, Handler<T>>,
    pub(in crate::api) others: Option<Handler<T>>,
    pub(in crate::api) failed: Option<Handler<T>>,
    pub(in crate::api) error_types: ErrorTypes,
    /// By the names of jobs. The default is 1.
    pub(in crate::api) versions: BTreeMap<String, u32>,
    pub(in crate::api) is_strict: bool,
    /// The names of the jobs whose steps need no marks.
    pub(in crate::api) unmarked: BTreeSet<String>,
}

impl<T: EntityState> Jobs<T> {
    pub(in crate::api) fn new() -> Self {
        Self {
            named: BTreeMap::new(),
            others: None,
            failed: None,
            error_types: ErrorTypes::new(),
            versions: BTreeMap::new(),
            is_strict: false,
            unmarked: BTreeSet::new(),
        }
    }

    pub(in crate::api) fn erase(self, kind: String) -> Box<RunJob> {
        let error_types = Arc::new(self.error_types);
        Box::new(move |shell, request, attempt| {
            let name = plain_name(&attempt.name);
            // Rule W3: a later version of the program may know the job, and how to compensate for it.
            let Some(own) = self.named.get(name).or(self.others.as_ref()) else {
                attempt.fails(Failed::Excusably);
                let reason = "its kind has no `on_job` handler, and no `job` of its name";
                return Box::pin(std::future::ready(Err(reason.to_owned())));
            };
            let version = self.versions.get(name).copied().unwrap_or(1);
            if let Some(begun) = attempt.version.filter(|begun| *begun > version) {
                attempt.fails(Failed::Excusably);
                let reason = format!(
                    "it began under version {begun}, and this program has version {version}"
                );
                return Box::pin(std::future::ready(Err(reason)));
            }
            attempt.declare_version(version);
            attempt.rely_on_reports();
            let handler = match &attempt.failure {
                None => Some(own),
                Some(_) => self.failed.as_ref(),
            };
            // Only the handler of a failure needs marks (rule W18).
            let marks_steps = self.failed.is_some() && !self.unmarked.contains(name);
            let run = Arc::new(Run {
                shell,
                request,
                attempt,
                kind: kind.clone(),
                branches: Default::default(),
                error_types: error_types.clone(),
                version,
                marks_steps,
                permit: Default::default(),
                replay: Default::default(),
                raised: Default::default(),
                turns: Default::default(),
            });
            let job = Job {
                run: run.clone(),
                state: PhantomData,
            };
            let running = match handler {
                Some(handler) => handler(job),
                // Nobody compensates, so the owner keeps a job whose policy has run out (rule W14).
                None => Box::pin(std::future::ready(Ok(()))),
            };
            Box::pin(run.supervise(running))
        })
    }
}

/// Makes a job's handler of a function: it gets the argument, and its return value becomes the result.
pub(in crate::api) fn of_function<T, A, R, F>(
    handler: impl Fn(Job<T>, A) -> F + Send + Sync + 'static,
) -> impl Fn(Job<T>) -> Running + Send + Sync + 'static
where
    T: EntityState,
    A: DeserializeOwned,
    R: Serialize + DeserializeOwned,
    F: Future<Output = Result<R, BoxError>> + Send + 'static,
{
    move |job| {
        let attempt = job.run.attempt.clone();
        let running = job.argument().map(|argument| handler(job, argument));
        Box::pin(async move {
            // A job that has begun could read its argument once, so it waits for a program that can.
            let running = running.map_err(|error| match attempt.version {
                None => GiveUp::new(format!("its argument cannot be read: {error}")).into(),
                Some(_) => BoxError::from(error),
            })?;
            let result = to_json(&running.await?, VERSION);
            let result = result.map_err(|error| attempt.cannot_store(None, error))?;
            attempt.check_result(&result)?;
            _ = attempt.returned.set(result);
            Ok(())
        })
    }
}

impl Run {
    async fn supervise(self: Arc<Self>, mut handler: Running) -> Result<(), String> {
        let running = async {
            Box::pin(self.load_replay()).await;
            let cause = self.attempt.cause.clone();
            JOB_CAUSE.scope(cause, &mut handler).await
        };
        let result = tokio::select! {
            biased;
            result = running => result,
            // Before the handler is dropped, which would abandon its wait.
            stopped = self.branches.stopped() => return stopped.and_then(|()| self.attempt.suspend().map_err(|error| error.to_string())),
        };
        drop(handler);
        self.branches.drained().await;
        result.map_err(|error| self.classify(&error))
    }

    /// Notes what the error means for the job, and returns its text.
    fn classify(&self, error: &BoxError) -> String {
        if let Some(reason) = reason_to_give_up(error) {
            self.attempt.give_up(reason);
        }
        // The job may have rebuilt the error. It is then taken for the latest one of a step with the same text.
        let texts = Vec::from_iter(causes(error).map(|cause| shortened(&cause.to_string())));
        let is_timeout = causes(error).any(|cause| cause.is::<tokio::time::error::Elapsed>());
        let raised = lock(&self.raised);
        let has_text = |own: &&Raised| {
            own.text
                .as_ref()
                .map_or(is_timeout, |it| texts.contains(it))
        };
        let is_same = |own: &&Raised| causes(error).any(|cause| address_of(cause) == own.address);
        let mut candidates = raised.iter().filter(has_text);
        let same = candidates.clone().rfind(is_same);
        if let Some(own) = same.or(candidates.next_back()) {
            self.attempt.note_unhandled(&own.step);
        }
        // Such as a row of a map that another version of the program has written.
        if error
            .downcast_ref::<Error>()
            .is_some_and(|error| error.kind() == ErrorKind::Unreadable)
        {
            self.attempt.fails(Failed::Excusably);
        }
        error.to_string()
    }
}
