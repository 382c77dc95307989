//! [`EntityClient`], which sends typed messages to entities exactly once.

use std::fmt;
use std::future::IntoFuture;
use std::marker::PhantomData;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use funk::defaults::DEFAULT_DEADLINE;
use funk::internal::{Backoff, Form};
use funk::runtime::Environment;
use funk::transport::BoxFuture;
use funk::typed::Message;
use funk::{CallError, Client, Cluster, Request};
use xxhash_rust::xxh3::xxh3_64;

use crate::api::subscription::feed::Feeds;
use crate::format::record::{Fingerprint, RecordKey};
use crate::shell::Shell;
use crate::shell::execution::Execution;
use crate::shell::service::publishing::NEWS_TIMEOUT;
use crate::types::error::{Error, ErrorKind};
use crate::types::limits::MAX_DEADLINE;
use crate::wire::call_ids::CallIds;
use crate::wire::causes::{Cause, DerivedCall};
use crate::wire::message::{decode_reply, encode_message};
use crate::wire::{Call, FOLLOW_MESSAGE, Follow, Identity, SERVICE, decode_response, encode};

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(100));

tokio::task_local! {
    /// The running step, or the running request without a key.
    pub(crate) static CAUSE: Arc<Cause>;
    /// The running job, for its calls outside steps.
    pub(crate) static JOB_CAUSE: Arc<Cause>;
}

pub(super) fn task_cause() -> Option<Arc<Cause>> {
    let of_job = |_| JOB_CAUSE.try_with(Arc::clone);
    CAUSE.try_with(Arc::clone).or_else(of_job).ok()
}

/// Sends messages to entities, from a node ([`Cluster`]) or from outside the cluster ([`Client`]).
///
/// Create one and clone it: an entity keeps a receipt for each `EntityClient` that has changed it recently.
#[derive(Clone)]
pub struct EntityClient(Arc<Shared>);

/// Aligned, so that its reference count, which every call changes, has a cache line of its own.
#[repr(align(128))]
struct Shared {
    route: Route,
    call_ids: Arc<CallIds>,
    feeds: OnceLock<Box<Feeds>>,
}

enum Route {
    Cluster(Cluster),
    Client(Client),
    Shell(Arc<Shell>),
}

impl fmt::Debug for EntityClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("EntityClient")
    }
}

impl From<Cluster> for EntityClient {
    fn from(cluster: Cluster) -> Self {
        Self(Arc::new(Shared {
            call_ids: CallIds::new(cluster.environment()),
            route: Route::Cluster(cluster),
            feeds: OnceLock::new(),
        }))
    }
}

impl From<Client> for EntityClient {
    fn from(client: Client) -> Self {
        Self(Arc::new(Shared {
            call_ids: CallIds::new(&Environment::current()),
            route: Route::Client(client),
            feeds: OnceLock::new(),
        }))
    }
}

impl EntityClient {
    pub(crate) fn of_shell(shell: &Arc<Shell>) -> Self {
        Self(Arc::new(Shared {
            route: Route::Shell(shell.clone()),
            call_ids: shell.node.call_ids().clone(),
            feeds: OnceLock::new(),
        }))
    }

    /// Sends a message to the entity with this key, of the kind that [handles](crate::Kind::on) the message.
    ///
    /// The message takes effect once, even if the owner dies meanwhile. In a handler or a step that also holds if the caller runs
    /// again, as for [`Entity::ask`](crate::Entity::ask).
    ///
    /// # Errors
    ///
    /// See [`ErrorKind`]. The outcome is unknown only if the deadline passes after an owner has received the message.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the message may still take effect, at most once.
    pub fn ask<M: Message>(&self, key: impl Into<Bytes>, message: M) -> Ask<M> {
        let envelope = Envelope {
            client: self.clone(),
            key: key.into(),
            name: M::name(),
            message: encode_message(&message),
            form: Form::of(&message),
            deadline: DEFAULT_DEADLINE,
            idempotency_key: None,
            handler: Execution::current(),
            cause: task_cause(),
        };
        Ask(envelope, PhantomData)
    }

    /// Like [`ask`](Self::ask), with a borrowed key.
    pub fn ask_ref<M: Message>(&self, key: impl AsRef<[u8]>, message: M) -> Ask<M> {
        self.ask(Bytes::copy_from_slice(key.as_ref()), message)
    }

    /// Sends a request, and repeats it while its outcome is unknown. The library's own retries would hide that an attempt may have been
    /// committed, and a later error would then wrongly claim that nothing was.
    pub(crate) async fn send(
        &self,
        request: impl Fn() -> Request,
        timeout: Duration,
    ) -> Result<Bytes, Error> {
        let environment = Environment::current();
        let (begun, mut time_left) = (environment.now(), timeout);
        let (mut is_in_doubt, mut backoff) = (false, Duration::ZERO);
        let remaining = || timeout.saturating_sub(environment.now().since(begun));
        loop {
            let error = match self
                .attempt(
                    request()
                        .service(SERVICE)
                        .repeated_by_caller()
                        .deadline(time_left),
                )
                .await
            {
                Ok(reply) => return Ok(reply),
                Err(error) => error,
            };
            let is_ambiguous = error.kind() == ErrorKind::Ambiguous;
            is_in_doubt |= is_ambiguous;
            if !is_in_doubt {
                return Err(error);
            }
            let delay = environment.jittered(backoff);
            if !(is_ambiguous || error.is_retryable()) || remaining() <= delay {
                return Err(error.after_doubt());
            }
            environment.sleep(delay).await;
            time_left = remaining();
            backoff = BACKOFF.after(backoff);
        }
    }

    pub(crate) async fn attempt(&self, request: Request) -> Result<Bytes, Error> {
        let result = match &self.0.route {
            Route::Cluster(cluster) => cluster.call(request).await,
            // Boxed, because it is by far the largest of the three.
            Route::Client(client) => Box::pin(client.call(request)).await,
            Route::Shell(shell) => shell.node.cluster()?.call(request).await,
        };
        let error = match result {
            Ok(answer) => return decode_response(answer.body),
            Err(error) => error,
        };
        let kind = match &error {
            CallError::NoSuchService { node, .. } => {
                return Err(Error::invalid(format!(
                    "{node} has no entities; its program must call `Entities::install`"
                )));
            }
            CallError::Ambiguous(_) | CallError::Service(_) => ErrorKind::Ambiguous,
            CallError::Overloaded(_) => ErrorKind::Overloaded,
            CallError::TooLarge { .. } => ErrorKind::TooLarge,
            CallError::NoSuchShard { .. } => ErrorKind::Invalid,
            CallError::Deadline { .. } | CallError::Unreachable(_) | CallError::Stopped => {
                ErrorKind::Unavailable
            }
        };
        Err(Error::new(kind, error.to_string()))
    }
}

/// What subscriptions need.
impl EntityClient {
    pub(crate) fn feeds(&self) -> &Feeds {
        self.0.feeds.get_or_init(Box::default)
    }

    pub(crate) fn environment(&self) -> Environment {
        match &self.0.route {
            Route::Cluster(cluster) => cluster.environment().clone(),
            _ => Environment::current(),
        }
    }

    /// A shard of the client's own node, if it has one, for a call that any owner can answer.
    pub(crate) fn nearest_shard(&self) -> funk::ShardId {
        let own = |cluster: &Cluster| {
            let map = cluster.shard_map();
            let first = map.owned_by(cluster.instance()).next();
            first.map(|(shard, _)| shard)
        };
        let shard = match &self.0.route {
            Route::Cluster(cluster) => own(cluster),
            Route::Shell(shell) => shell.node.cluster().ok().as_ref().and_then(own),
            Route::Client(_) => None,
        };
        shard.unwrap_or(funk::ShardId(0))
    }

    /// Completes when the client's own node has left or stopped.
    pub(crate) async fn departed(&self) {
        match &self.0.route {
            Route::Cluster(cluster) => cluster.departed().await,
            _ => std::future::pending().await,
        }
    }

    /// Returns the response, and the bytes that follow it.
    pub(crate) async fn follow<T: serde::de::DeserializeOwned>(
        &self,
        key: &Bytes,
        call: &Follow,
    ) -> Result<(T, Bytes), Error> {
        let body = match &self.0.route {
            Route::Client(_) => encode(&Call::Ask {
                name: FOLLOW_MESSAGE,
                message: &encode(call),
                identity: Identity::None,
                chain: Vec::new(),
            }),
            _ => Call::Follow(call.clone()).encode(),
        };
        let request = Request::key(key.clone(), body)
            .service(SERVICE)
            .idempotent();
        let response = self
            .attempt(request.deadline(NEWS_TIMEOUT + DEFAULT_DEADLINE))
            .await?;
        let (value, rest) = postcard::take_from_bytes(&response)
            .map_err(|_| Error::invalid("the owner's response cannot be read"))?;
        Ok((value, response.slice_ref(rest)))
    }
}

/// A message that is sent when it is awaited. Made by [`EntityClient::ask`] and [`Entity::ask`](crate::Entity::ask).
#[must_use = "nothing is sent until this is awaited"]
pub struct Ask<M>(Envelope, PhantomData<fn(M)>);

struct Envelope {
    client: EntityClient,
    key: Bytes,
    name: &'static str,
    message: Result<Bytes, Error>,
    form: Form,
    deadline: Duration,
    idempotency_key: Option<Bytes>,
    /// Where the call was made. It may be awaited in another task.
    handler: Option<Arc<Execution>>,
    cause: Option<Arc<Cause>>,
}

impl<M> fmt::Debug for Ask<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Ask({} to {:?})", self.0.name, self.0.key)
    }
}

impl<M> Ask<M> {
    pub(super) fn made_by(mut self, handler: &Arc<Execution>) -> Self {
        self.0.handler = Some(handler.clone());
        self
    }

    /// Gives it a cause, unless its task has one. An error becomes that of the call.
    pub(super) fn or_caused_by(mut self, cause: Result<Option<Arc<Cause>>, Error>) -> Self {
        match cause {
            Ok(cause) => self.0.cause = self.0.cause.or(cause),
            Err(error) => self.0.message = Err(error),
        }
        self
    }

    /// Sets how long to wait for the reply: 5 s by default, an hour at most.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.0.deadline = deadline.min(MAX_DEADLINE);
        self
    }

    /// Names the message, so that your own retries take effect once too, from any client. The entity remembers the key for
    /// [ten minutes](crate::EntitiesBuilder::keep_idempotency_keys).
    pub fn idempotency_key(mut self, key: impl Into<Bytes>) -> Self {
        self.0.idempotency_key = Some(key.into());
        self
    }
}

impl Envelope {
    /// Rule E28.
    async fn cause(&self) -> Result<Option<Arc<Cause>>, Error> {
        let cause = match &self.handler {
            Some(handler) => Box::pin(handler.cause()).await?,
            None => None,
        };
        Ok(cause.or_else(|| self.cause.clone()))
    }

    async fn send(&self) -> Result<Bytes, Error> {
        let message = self.message.as_ref().map_err(Clone::clone)?;
        let cause = self.cause().await?;
        let with_key = |key, provenance| {
            let fingerprint = Fingerprint {
                head: xxh3_64(self.name.as_bytes()),
                body: Some(xxh3_64(message)),
            };
            Identity::with_key(key, fingerprint, provenance)
        };
        let (mut derived, mut call) = (None, None);
        if self.idempotency_key.is_none() {
            let derive =
                |cause: Arc<Cause>| cause.next_call(self.name, &self.key, self.name, message);
            derived = cause.clone().and_then(derive);
        }
        loop {
            let identity = match (&self.idempotency_key, &derived) {
                (Some(key), _) => with_key(
                    key.clone(),
                    cause.as_ref().and_then(|cause| cause.provenance()),
                ),
                (_, Some(derived)) => with_key(derived.idempotency_key(), derived.provenance()),
                _ => Identity::Call(
                    call.insert(CallIds::begin(&*self.client.0.call_ids, &self.key))
                        .id,
                ),
            };
            let reply = self.send_as(identity, message).await;
            if let (Err(error), Some(derived)) = (&reply, &mut derived)
                && error.kind() == ErrorKind::KeyReused
                && Box::pin(derived.change_ordinal(&error.to_string())).await
            {
                continue;
            }
            let error = reply.as_ref().err();
            if error.is_none_or(|error| error.kind() == ErrorKind::ReplyLost) {
                derived.into_iter().for_each(DerivedCall::answered);
            }
            return reply;
        }
    }

    async fn send_as(&self, identity: Identity, message: &[u8]) -> Result<Bytes, Error> {
        let (chain, _waiting) = match Execution::caller().await {
            None => (Vec::new(), None),
            Some(caller) => {
                let handler = caller.shell.kinds.handler(self.name);
                let target =
                    handler.and_then(|handler| RecordKey::entity(&handler.kind, &self.key));
                let (chain, waiting) = Box::pin(caller.begin_call(target.ok())).await?;
                (chain, Some(waiting))
            }
        };
        let body = Call::Ask {
            name: self.name,
            message,
            identity,
            chain,
        };
        // An owner of protocol version 8 ignores what follows the call.
        let body = (body, self.form.trailer());
        let request = || Request::key(self.key.clone(), encode(&body));
        self.client.send(request, self.deadline).await
    }
}

impl<M: Message> IntoFuture for Ask<M> {
    type Output = Result<M::Reply, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { decode_reply::<M>(&self.0.send().await?) })
    }
}
