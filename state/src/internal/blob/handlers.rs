//! Registers the proxy's handlers of timers, messages and jobs.

use std::sync::Arc;

use bytes::Bytes;
use funk::transport::BoxFuture;

use super::{Admission, Admitted, Attempt, BlobRef, KIND, KindName, Pace, check};
use crate::api::entities::EntitiesBuilder;
use crate::engine::Due;
use crate::engine::inbox::Duty;
use crate::format::record::{BYTES_VERSION, State};
use crate::format::steps::UNREAD_MESSAGE;
use crate::shell::execution::{Execution, Returned};
use crate::shell::registry::{Asked, Handle, Handled, Handler, OnRejected, Registered, Schema};
use crate::types::error::Error;

/// Gets the timer's name. It locks the entity and commits before it returns `Ok`, or the timer stays.
pub type OnTimer =
    dyn Fn(Admission, String) -> BoxFuture<'static, Result<(), String>> + Send + Sync;

/// Gets a durable message. Its first commit consumes it, so it calls [`Admission::finish`] before it returns `Ok`, or the message stays.
pub type OnMessage = dyn Fn(Admission, Bytes, Option<RejectedBy>) -> BoxFuture<'static, Result<(), Unhandled>>
    + Send
    + Sync;

/// Why a message has not taken effect.
pub enum Unhandled {
    /// It is retried.
    Failed(String),
    /// It is refused for good, with a status and a reason (rule E29).
    Rejected(u16, String),
}

/// Comes with a message that returns to its sender.
pub struct RejectedBy {
    /// The receiver's kind.
    pub kind: KindName,
    /// The receiver's key.
    pub key: Bytes,
    /// The status of its response.
    pub status: Option<u16>,
    /// The start of its response's body.
    pub reason: String,
}

/// Gets an attempt, which is also [in the admission](Admission::job).
pub type OnJob =
    dyn Fn(Admission, Arc<Attempt>) -> BoxFuture<'static, Result<(), String>> + Send + Sync;

/// The name of the messages of [`KIND`]. Part of the stored format.
pub(super) const MESSAGE: &str = "funk.bytes";

struct Inbox(Arc<OnMessage>);

impl Handle for Inbox {
    fn call<'a>(&'a self, _: Asked<'a>) -> BoxFuture<'a, Result<Returned, Error>> {
        Box::pin(async { Err(Error::invalid("only entities can send this message")) })
    }

    fn deliver<'a>(
        &'a self,
        _: &'a Schema,
        message: State,
    ) -> BoxFuture<'a, Result<Returned, Error>> {
        Box::pin(deliver(self.0.clone(), message, None))
    }
}

async fn deliver(
    on_message: Arc<OnMessage>,
    message: State,
    by: Option<RejectedBy>,
) -> Result<Returned, Error> {
    let execution = Execution::required()?;
    let entity = BlobRef::of(&execution, kind_of(&execution.request));
    let Admitted::New(mut admission) = entity.admit(None, true).await? else {
        unreachable!("there is no idempotency key");
    };
    admission.duty = execution.request.duty.clone();
    match on_message(admission, message.data, by).await {
        Ok(()) => Ok(Returned::Success(Bytes::new())),
        Err(Unhandled::Failed(reason)) => Ok(Returned::Failure(reason.into())),
        Err(Unhandled::Rejected(status, reason)) => Err(Error::rejected(Some(status), reason)),
    }
}

/// The kind of the entity whose message or job a request handles.
fn kind_of(request: &crate::shell::execution::Request) -> KindName {
    let Some(Duty::Message(hold, ..) | Duty::Job(hold)) = request.duty.as_deref() else {
        unreachable!("messages and jobs have a duty");
    };
    let kind = || hold.key.as_part()?.0.as_entity()?.0.parse().ok();
    kind().expect("the registry has checked the kind")
}

impl EntitiesBuilder {
    /// Lets entities of the kind [`KIND`] send each other messages.
    #[doc(hidden)]
    pub fn blob_inbox(mut self, on_message: Arc<OnMessage>) -> Self {
        let handler = Handler {
            kind: KIND.to_owned(),
            can_be_sent: true,
            schema: Schema::new(MESSAGE),
            handle: Box::new(Inbox(on_message.clone())),
        };
        self.kinds.handlers.insert(MESSAGE, handler);
        let inbox = on_message.clone();
        // It has the form of the SDKs' messages.
        let on_unread = move |job: String| -> Handled {
            let notice =
                serde_json::json!({"type": UNREAD_MESSAGE, "version": 1, "data": {"job": job}});
            let message = State {
                version: BYTES_VERSION,
                data: notice.to_string().into(),
            };
            Box::pin(deliver(inbox.clone(), message, None))
        };
        self.kinds
            .unread
            .insert(KIND.to_owned(), Box::new(on_unread));
        let on_rejected: Box<OnRejected> = Box::new(move |_, notice| {
            let (kind, key) = notice.receiver.as_entity().unwrap_or_default();
            let by = RejectedBy {
                kind: kind.parse().unwrap_or_default(),
                key,
                status: notice.status,
                reason: notice.reason,
            };
            Box::pin(deliver(on_message.clone(), notice.message.body, Some(by)))
        });
        self.kinds
            .rejections
            .insert(KIND.to_owned(), [(MESSAGE, on_rejected)].into());
        self
    }

    /// Runs the jobs of the kind [`KIND`]. The handler is dropped when the attempt ends.
    #[doc(hidden)]
    pub fn blob_jobs(mut self, on_job: Arc<OnJob>) -> Self {
        let run = move |shell, request: crate::shell::execution::Request, job: Arc<Attempt>| {
            let entity = BlobRef {
                shell,
                kind: kind_of(&request),
                owned: request.owned,
                key: request.key,
            };
            on_job(
                Admission {
                    duty: request.duty,
                    job: Some(job.clone()),
                    ..entity.into()
                },
                job,
            )
        };
        self.kinds.jobs.insert(KIND.to_owned(), Box::new(run));
        self
    }

    /// Makes timers, messages and jobs wait until the program has room for them.
    #[doc(hidden)]
    pub fn pace(mut self, pace: Box<Pace>) -> Self {
        self.kinds.pace = Some(pace);
        self
    }

    /// Names the kinds of the routes, so that operators can tell an empty kind from a mistyped one.
    #[doc(hidden)]
    pub fn blob_kinds(mut self, kinds: impl Fn() -> Vec<String> + Send + Sync + 'static) -> Self {
        self.kinds.routed_kinds = Some(Box::new(kinds));
        self
    }

    /// Adds the kind [`KIND`], whose handlers also serve every other [`KindName`].
    #[doc(hidden)]
    pub fn blobs(mut self, on_timer: Arc<OnTimer>) -> Self {
        let fire = move |kind: &str, due: Due| -> Handled {
            let on_timer = on_timer.clone();
            let kind = kind.parse().expect("the registry has checked the kind");
            Box::pin(async move {
                let timer = Execution::current().expect("timers fire in a transaction");
                let entity = BlobRef::of(&timer, kind);
                let name = due.name.clone();
                let handled = on_timer(
                    Admission {
                        timer: Some(due),
                        ..entity.into()
                    },
                    name,
                )
                .await;
                Ok(Returned::without_reply(handled))
            })
        };
        self.kinds.is_proxy = true;
        self.kinds.register(Registered {
            name: KIND.to_owned(),
            fire: Box::new(fire),
            check: Box::new(check),
        });
        self
    }
}
