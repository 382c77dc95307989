//! Entities in handlers of axum, tonic and other tower services.

pub(crate) mod body_hash;
mod caller;
pub(crate) mod console;
pub(crate) mod fingerprint;
pub(crate) mod following;
pub(crate) mod read_ahead;
pub(crate) mod replay;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::Duration;

use axum_core::extract::FromRequestParts;
use axum_core::response::IntoResponse;
use bytes::Bytes;
use funk::OwnedShard;
use funk::runtime::Environment;
use funk::transport::BoxFuture;
use funk_history::trace::{Handler, Source, Stage, Trace};
use funk_http::internal::identity::{
    Buffered, CALL, REPEATED, at_once, boxed, either, error_response, is_grpc,
};
use funk_http::internal::proxy::{Holding, TryNextOwner, WebStatus, guard};
use funk_http::{Body, BoxError, Shard, ShardLayer, Sharded};
use http::request::Parts;
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use tower::util::BoxCloneSyncService;
use tower::{Layer, Service, ServiceExt};

use crate::api::client::CAUSE;
use crate::api::entities::{Entities, EntitiesBuilder};
use crate::api::entity::Entity;
use crate::api::kind::EntityState;
use crate::api::runs::RunError;
use crate::api::snapshot::Snapshot;
use crate::format::record::CallId;
use crate::mutants::{Mutant, mutated};
use crate::shell::execution::{self, Execution, Reply};
use crate::shell::records::locking::Outcome;
use crate::types::error::{Error, ErrorKind};
use crate::wire::Identity;
use crate::wire::call_ids::CallIds;
use caller::CredentialHeaders;
use fingerprint::{await_fingerprint, hash_body, idempotency_key};
use following::{Begun, grant};
use read_ahead::{Upload, Uploads};
use replay::{Caller, record, replay};

/// What all HTTP requests of one node share.
#[derive(Clone, Default)]
pub(crate) struct Shared {
    pub(crate) credentials: CredentialHeaders,
    uploads: Uploads,
}

impl EntitiesBuilder {
    /// Names the request headers that identify a caller, for clients that change another header in each retry.
    /// By default all headers count, except those that are known to change, such as `traceparent` and `X-Request-Id`.
    ///
    /// The response to a request with an `Idempotency-Key` is replayed only if these headers are equal. Any other repeat gets
    /// status 409, and does not run. With an empty list, anyone who knows the key gets the response. Give all nodes the same list.
    ///
    /// ```
    /// let entities = funk_state::Entities::builder().credential_headers(["authorization", "x-tenant"]);
    /// ```
    ///
    /// # Panics
    ///
    /// If a name is not a valid header name.
    pub fn credential_headers(mut self, names: impl IntoIterator<Item: AsRef<str>>) -> Self {
        let parse = |name: &str| {
            HeaderName::try_from(name).unwrap_or_else(|_| panic!("{name:?} is not a header name"))
        };
        let names = names.into_iter().map(|name| parse(name.as_ref()));
        self.http.credentials = CredentialHeaders::new(names);
        self
    }
}

impl Entities {
    /// Puts an application behind `layer`, such that its handlers can use the [`Entity`] of their request's key.
    ///
    /// A response with a status of 400 or more, or with a `grpc-status` other than 0, discards the handler's changes, unless it
    /// [keeps them](Entity::keep_changes). Any other response leaves once they are durable.
    ///
    /// A request whose owner dies is repeated on the next owner, and changes its entity once;
    /// with an `Idempotency-Key` header, so does a client's own retry. **Other effects of a handler may happen twice.**
    ///
    /// While the node's lease is out, a handler is not polled. It continues if the lease returns and its shard has stayed, unless it has
    /// taken its [`Shard`].
    ///
    /// Put middleware that adds request extensions, such as authentication, around `application`: see the
    /// [order of layers](ShardLayer#order-of-layers).
    ///
    /// An `Entity` argument [reads the request's body ahead](crate::limits::MAX_READ_AHEAD_BYTES) before it locks, so that a slow
    /// upload blocks no other request. [`Entity::current`] locks at once: use it for a two-way stream over HTTP/1.
    ///
    /// ```
    /// use axum::{Json, Router, routing::post};
    /// use funk_http::{ShardLayer, key};
    /// use funk_state::{Entities, Entity};
    ///
    /// async fn add(mut cart: Entity<Vec<String>>, item: String) -> Json<usize> {
    ///     cart.push(item);
    ///     Json(cart.len())
    /// }
    ///
    /// # fn example(cluster: funk::Cluster, entities: Entities) {
    /// let routes = Router::new().route("/carts/{user}", post(add));
    /// let service = entities.behind(ShardLayer::new(cluster, key::path_segment(1)), routes);
    /// # }
    /// ```
    ///
    /// # Panics
    ///
    /// If the node already has an application of the layer's name.
    pub fn behind<S, B>(&self, layer: ShardLayer, application: S) -> Sharded
    where
        S: Service<Request<Body>, Response = Response<B>> + Clone + Send + Sync + 'static,
        S::Error: Into<BoxError>,
        S::Future: Send,
        B: http_body::Body<Data = Bytes> + Send + 'static,
        B::Error: Into<BoxError>,
    {
        let application = application
            .map_response(|response| response.map(boxed))
            .map_err(Into::into);
        self.wrap(layer, BoxCloneSyncService::new(application))
    }

    // Not generic, so that it is compiled once.
    fn wrap(&self, layer: ShardLayer, application: Application) -> Sharded {
        let secrecy = &self.shell.node.traffic.has_secret_layer;
        secrecy.fetch_or(layer.has_secret_keys(), Relaxed);
        let layer = identify(layer, |_| true);
        self.serve_logs(layer)
            .try_next_owner()
            .hold_requests(Holding::UnlessGuardIsUsed)
            .layer(Transactional(Arc::new((self.clone(), application))))
    }
}

/// Makes the layer give an identity to each request with such a method.
pub fn identify(layer: ShardLayer, needs_identity: fn(&Method) -> bool) -> ShardLayer {
    let call_ids = CallIds::new(&Environment::current());
    let identify = move |key: &[u8], timeout| -> (_, Box<dyn Send>) {
        let call = CallIds::begin(call_ids.clone(), key);
        let CallId {
            caller,
            slot,
            number,
        } = call.id;
        let header = format!("{caller} {slot} {number} {}", crate::later(0, timeout));
        (
            HeaderValue::try_from(header).expect("digits and spaces are valid"),
            Box::new(call),
        )
    };
    layer.identify(Arc::new(identify), needs_identity)
}

/// The identity and the timeout in the header that the first node has added.
pub(crate) fn read_call(header: &HeaderValue) -> Option<(CallId, Duration)> {
    let mut numbers = header.to_str().ok()?.split(' ').map(str::parse::<u64>);
    let mut next = || numbers.next()?.ok();
    let call = CallId {
        caller: next()?,
        slot: next()?.try_into().ok()?,
        number: next()?,
    };
    Some((call, Duration::from_millis(next()?)))
}

type Application = BoxCloneSyncService<Request<Body>, Response<Body>, BoxError>;

/// Runs each request that has a key as a transaction.
#[derive(Clone)]
struct Transactional(Arc<(Entities, Application)>);

impl Service<Request<Body>> for Transactional {
    type Response = Response<Body>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Response<Body>, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let shared = self.0.clone();
        Box::pin(async move { serve(&shared.0, &shared.1, request).await })
    }
}

fn start(
    application: &Application,
    request: Request<Body>,
) -> BoxFuture<'static, Result<Response<Body>, BoxError>> {
    Box::pin(application.clone().oneshot(request))
}

async fn serve(
    entities: &Entities,
    application: &Application,
    mut request: Request<Body>,
) -> Result<Response<Body>, BoxError> {
    let (shell, shared) = (&entities.shell, &entities.http);
    let call = request
        .headers_mut()
        .remove(CALL)
        .as_ref()
        .and_then(read_call);
    request.headers_mut().remove(REPEATED);
    let shard = request.extensions().get::<Shard>().cloned();
    let trace = Trace::begin(|| {
        let name = format!("{} {}", request.method(), request.uri().path());
        Handler::new(Source::Route, "", name).on(shard.as_ref().map_or(&[], |shard| shard.key()), 1)
    });
    let Some(shard) = shard else {
        let (parts, body) = request.into_parts();
        let cause = entities.cause_of_route(&parts);
        let response = start(application, Request::from_parts(parts, body));
        let response = match cause {
            Some(cause) => CAUSE.scope(cause, response).await?,
            None => response.await?,
        };
        trace.note(|| Stage::Ended(format!("ends with {}", response.status())));
        return Ok(response);
    };
    let (mut parts, body) = request.into_parts();
    let (mut body, is_grpc) = (at_once(body), is_grpc(&parts.headers));
    // A node whose program has no entities yet sends no identity.
    let (identity, time_left) = call.map_or((Identity::None, Duration::ZERO), |(call, timeout)| {
        (Identity::Call(call), timeout)
    });
    let body_hash = hash_body(&parts, &mut body);
    let upload = body
        .as_mut()
        .err()
        .and_then(|streamed| shared.uploads.watch(&parts, streamed));
    if let Some(upload) = &upload {
        await_fingerprint(&parts, upload).await;
    }
    let identity = idempotency_key(&parts, &body, upload.as_ref()).unwrap_or(identity);
    let caller = matches!(identity, Identity::IdempotencyKey(..))
        .then(|| Caller::new(&shared.credentials, &parts.headers).of(&identity, body_hash));
    let caller = caller.as_ref();
    let identity = match caller {
        Some(caller) => caller.bind(identity),
        None => identity,
    };
    if let Some(upload) = upload {
        parts.extensions.insert(upload);
    }
    let owned = OwnedShard {
        shard: guard(&shard).shard(),
        epoch: guard(&shard).epoch(),
    };
    let request = execution::Request {
        owned,
        key: shard.key().clone(),
        identity,
        chain: Vec::new(),
        time_left,
        timer: None,
        duty: None,
    };
    let mut body = body.map_err(Some);
    let outcome = shell.execute(request, &trace, move || {
        // A streamed body can be read only once.
        let body = match &mut body {
            Ok(buffered) => buffered.clone().into(),
            Err(streamed) => streamed.take()?,
        };
        let begun = Begun::now(shell, owned);
        let response = start(application, Request::from_parts(parts.clone(), body));
        Some(async move {
            let mut response = response
                .await
                .map_err(|error| Error::invalid(format!("the application failed: {error}")))?;
            Execution::returned();
            begun
                .with_empty_key(Execution::leaves_key_empty())
                .stamp(response.headers_mut());
            let response = response.map(at_once);
            Ok(Responded { response, caller })
        })
    });
    let (response, is_replay) = match outcome.await {
        Ok(Outcome::New(handled)) => (handled.response.map(either), false),
        Ok(Outcome::Replayed(recorded)) => {
            let replayed = Box::pin(replay(&recorded, caller)).await;
            (
                replayed.unwrap_or_else(|error| respond(&error, is_grpc)),
                true,
            )
        }
        Err(error) => return Ok(respond(&error, is_grpc)),
    };
    Ok(grant(shell, owned, shard.key(), response, is_replay).await)
}

/// Whether a response reports success, as far as it has arrived.
pub fn is_success(response: &Response<Result<Buffered, Body>>) -> bool {
    let body = response.body().as_ref().ok();
    let trailers = body.and_then(|body| body.trailers.as_ref());
    let mut statuses = [response.headers()]
        .into_iter()
        .chain(trailers)
        .filter_map(|fields| fields.get("grpc-status"));
    let web = WebStatus::of(response.headers()).filter(|_| !mutated(Mutant::WebFailureCommits));
    let is_web_success = web
        .zip(body)
        .and_then(|(mut web, body)| web.read(&body.bytes));
    response.status().as_u16() < 400
        && statuses.all(|status| status == "0")
        && is_web_success != Some(false)
}

/// A handler's response, and the client to which its receipt is bound.
struct Responded<'a> {
    response: Response<Result<Buffered, Body>>,
    caller: Option<&'a Caller>,
}

impl Reply for Responded<'_> {
    fn is_success(&self) -> bool {
        is_success(&self.response)
    }

    fn record(&self) -> Option<Bytes> {
        record(&self.response, self.caller)
    }

    fn failure(&self) -> String {
        match self.response.headers().get("grpc-status") {
            Some(status) => format!("the gRPC status {status:?}"),
            None => self.response.status().to_string(),
        }
    }
}

/// The HTTP and gRPC status of an error: the table in `docs/building/entities.md`.
pub fn statuses(error: &Error) -> (StatusCode, u16) {
    match error.kind() {
        ErrorKind::Ambiguous => (StatusCode::BAD_GATEWAY, 2),
        ErrorKind::Unavailable | ErrorKind::Overloaded => (StatusCode::SERVICE_UNAVAILABLE, 14),
        ErrorKind::Full => (StatusCode::INSUFFICIENT_STORAGE, 8),
        ErrorKind::TooLarge => (StatusCode::PAYLOAD_TOO_LARGE, 8),
        ErrorKind::KeyReused => (StatusCode::UNPROCESSABLE_ENTITY, 3),
        ErrorKind::ReplyLost => (StatusCode::CONFLICT, 6),
        ErrorKind::Trimmed => (StatusCode::GONE, 11),
        ErrorKind::Cancelled => (StatusCode::CONFLICT, 10),
        ErrorKind::Cycle => (StatusCode::INTERNAL_SERVER_ERROR, 10),
        ErrorKind::Unreadable => (StatusCode::INTERNAL_SERVER_ERROR, 15),
        ErrorKind::Invalid if error.context == crate::types::error::Context::BadRequest => {
            (StatusCode::BAD_REQUEST, 3)
        }
        ErrorKind::Panicked | ErrorKind::Invalid => (StatusCode::INTERNAL_SERVER_ERROR, 13),
    }
}

/// The response for a request that has failed outside its handler.
pub fn respond(error: &Error, is_grpc: bool) -> Response<Body> {
    let (status, grpc) = statuses(error);
    let may_be_executed =
        error.may_be_executed() || error.context == crate::types::error::Context::AfterCall;
    let mut response = error_response(
        status,
        is_grpc.then_some(grpc),
        may_be_executed,
        error.to_string(),
    );
    if error.context == crate::types::error::Context::Moving {
        response.extensions_mut().insert(TryNextOwner);
    }
    response
}

/// Lets a handler pass on the error of an [`ask`](Entity::ask) with `?`. The response has `funk-executed: maybe`, because the error
/// says nothing about what the handler did before.
impl IntoResponse for Error {
    fn into_response(self) -> axum_core::response::Response {
        handler_error(statuses(&self).0, self.to_string())
    }
}

/// Lets a handler pass on the error of a run with `?`. The reason of a failure is only logged, because it may not be meant for clients.
impl IntoResponse for RunError {
    fn into_response(self) -> axum_core::response::Response {
        match self {
            Self::Failed(reason) => {
                tracing::warn!(%reason, "a route has awaited a run that has failed");
                let text = "the run has failed; the node's log has the reason";
                handler_error(StatusCode::INTERNAL_SERVER_ERROR, text.to_owned())
            }
            Self::Running(_) => handler_error(StatusCode::GATEWAY_TIMEOUT, self.to_string()),
            Self::NotFound => handler_error(StatusCode::NOT_FOUND, self.to_string()),
            Self::Call(error) => error.into_response(),
        }
    }
}

fn handler_error(status: StatusCode, text: String) -> axum_core::response::Response {
    if let Some(execution) = Execution::current() {
        execution.report_failure();
    }
    error_response(status, None, true, text).map(axum_core::body::Body::new)
}

impl<T: EntityState, S: Send + Sync> FromRequestParts<S> for Entity<T> {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Error> {
        // axum extracts the body last, so the handler cannot choose this order itself.
        if let Some(upload) = parts.extensions.remove::<Upload>() {
            upload.read_ahead().await;
        }
        Self::current().await
    }
}

impl<T: EntityState, S: Send + Sync> FromRequestParts<S> for Snapshot<T> {
    type Rejection = Error;

    async fn from_request_parts(_: &mut Parts, _: &S) -> Result<Self, Error> {
        Self::current().await
    }
}
