//! Forwards a request to the program with a state URL, and commits before the response leaves.

use std::pin::pin;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use funk::runtime::Environment;
use funk_http::internal::identity::{Buffering, CALL, at_once, boxed, either};
use funk_http::internal::proxy::{Interim, Lent, TryNextOwner, WebStatus, is_grpc, with_duplicate};
use funk_http::{Body, BoxError, EXECUTED, Shard, WHOLE_BYTES};
use funk_state::Entities;
use funk_state::internal::blob::{
    self, Admission, Admitted, BlobRef, Gathered, IdempotencyKey, KindName, Upload, Uploads,
    await_fingerprint, hash_body,
};
use futures_util::stream::try_unfold;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use tokio::sync::{mpsc, oneshot};

use super::causes::RouteCauses;
use super::closing::SocketGuards;
use super::detached::detached;
use super::fault::Fault;
use super::operation::Operation;
use super::session::{Phase, Session};
use super::slots::{Slot, Slots, slot_key};
use super::trace::trace_of;
use super::urls::{self, Call, PROXY_TOKEN, Urls};
use super::{CHANGES, STATE, VALUE};
use crate::headers::{CALLER, CAUSE};
use crate::reserved::HANDLERS;
use crate::routing::{Delivery, Routed, Routes, kinds};
use crate::upstream::extensions::{Begun, FromProxy, StateLifetime};
use crate::upstream::{Guard, Upstream};

/// How long a response of unknown length may take to end before it counts as a stream.
const BODY_END_TIMEOUT: Duration = Duration::from_millis(250);
/// A request with `funk-value` has a head of at most this size. Tomcat, Jetty and gRPC accept 8 KiB, and the proxy adds some more headers.
const MAX_INLINE_HEAD_BYTES: usize = 7 << 10;

pub(super) struct Program {
    pub(super) upstream: Upstream,
    pub(super) urls: Arc<Urls>,
    pub(super) uploads: Uploads,
    /// `--key-concurrency`. Timers take no slot: a key has one at a time, and later requests wait for it.
    pub(super) slots: Option<Arc<Slots>>,
    pub(super) timer_path: Option<String>,
    pub(super) inbox_path: Option<String>,
    pub(super) pipelined_inboxes: Vec<KindName>,
    pub(super) job_path: Option<String>,
    pub(super) routes: Arc<Routes>,
    pub(super) socket_guards: Arc<SocketGuards>,
    /// For calls. Weak, because it holds this.
    pub(super) routed: OnceLock<Weak<Routed>>,
    pub(super) route_causes: RouteCauses,
    pub(super) lock_timeout: Duration,
}

/// Request extension of a call. The first to decide wins: the call that has its lock, or the search that has found a cycle.
#[derive(Clone)]
pub(super) struct Locking(pub(super) mpsc::Sender<()>);

impl Locking {
    /// Locks the key, and fails if the caller has meanwhile been told that the call has not run.
    pub(super) async fn lock(self, session: &mut Session) -> Result<(), Fault> {
        session.prefetch(false).await;
        let is_wanted = self.0.try_send(());
        is_wanted.map_err(|_| Fault::lost("the call was given up"))
    }
}

/// A request that the program has responded to, with changes that are not committed yet.
pub(super) struct Attempt {
    pub(super) session: Session,
    pub(super) response: Response<Body>,
    is_grpc: bool,
    lifetime: StateLifetime,
    /// Completes when the last clone of `lifetime` is dropped.
    ended: oneshot::Receiver<()>,
    /// Set if the connection is upgraded.
    socket: Option<(Arc<SocketGuards>, super::closing::Use)>,
}

impl Program {
    pub(super) async fn forward(
        self: Arc<Self>,
        entities: &Entities,
        shard: Shard,
        kind: KindName,
        request: Request<Body>,
    ) -> Response<Body> {
        let (mut parts, body) = request.into_parts();
        let (mut body, is_grpc) = (at_once(body), is_grpc(&parts.headers));
        let body_hash = hash_body(&parts, &mut body);
        let upload = body
            .as_mut()
            .err()
            .and_then(|streamed| self.uploads.watch(&parts, streamed));
        if let Some(upload) = &upload {
            await_fingerprint(&parts, upload).await;
        }
        let idempotency_key =
            IdempotencyKey::of(entities, &parts, &body, upload.as_ref(), body_hash);
        let identity = parts.headers.remove(CALL);
        let identity = identity.as_ref().and_then(IdempotencyKey::of_identity);
        let is_repeatable = parts.method.is_idempotent() || idempotency_key.is_some();
        if let Some(upload) = upload {
            // A body without a length may be a two-way stream, so it is awaited only when it would block its key.
            if upload.has_length() || self.slots.is_some() {
                upload.read_ahead().await;
            } else {
                parts.extensions.insert(upload);
            }
        }
        let entity = BlobRef::new(entities, &shard).with_kind(kind.clone());
        let _timed = entity.count_request(parts.extensions.get::<Locking>().is_some());
        // Once the program has seen such a request, its client could not be told to retry.
        if !is_repeatable && let Err(error) = entity.check_writable() {
            return blob::respond(&error, is_grpc);
        }
        let admitted = entity.clone().admit(
            idempotency_key.as_ref().or(identity.as_ref()),
            self.has_timers(&kind),
        );
        let admission = match admitted.await {
            Ok(Admitted::New(admission)) => admission,
            Ok(Admitted::Replayed(response)) => return entity.grant(response, true).await,
            Err(error) => return blob::respond(&error, is_grpc),
        };
        let slot = match &self.slots {
            Some(slots) => match slots.acquire(&slot_key(&kind, shard.key())).await {
                Ok(slot) => Some(slot),
                Err(failure) => return failure.response(is_grpc),
            },
            None => None,
        };
        let (caller, delivery) = match parts.extensions.get::<Locking>() {
            Some(_) => ("call", Delivery::Inline),
            None => ("client", self.routes.delivery(&parts)),
        };
        parts.extensions.insert(delivery);
        parts
            .headers
            .insert(CALLER, HeaderValue::from_static(caller));
        let request = Request::from_parts(parts, either(body));
        let response = match idempotency_key {
            Some(key) => {
                self.forward_once(admission, shard, key, slot, request)
                    .await
            }
            None => {
                self.forward_plain(admission, shard, identity, request)
                    .await
            }
        };
        match response {
            Ok(response) => entity.grant(response, false).await,
            Err(fault) => fault.response(is_grpc, is_repeatable),
        }
    }

    /// Records the response even if the client has left, so that its retry does not reach the program.
    async fn forward_once(
        self: Arc<Self>,
        admission: Admission,
        shard: Shard,
        key: IdempotencyKey,
        slot: Option<Slot>,
        mut request: Request<Body>,
    ) -> Result<Response<Body>, Fault> {
        let begun = Begun::default();
        request.extensions_mut().insert(begun.clone());
        let (mut session, timeout) = (self.session(admission, shard.clone()), self.lock_timeout);
        // Boxed, or each future around it would hold a copy.
        let work = Box::pin(async move {
            let _slot = slot;
            if let Some(locking) = request.extensions_mut().remove::<Locking>() {
                Box::pin(locking.lock(&mut session)).await?;
            }
            self.attempt(session, request)
                .await
                .finish(Some(&key))
                .await
        });
        let response = detached(shard, timeout, begun, work).await;
        response.ok_or_else(Fault::interrupted)?
    }

    /// Forwards a request without a key. If it has an `Idempotency-Key`, the program gets a name for the cause of its calls.
    pub(super) async fn forward_keyless(
        &self,
        entities: &Entities,
        request: Lent<'_>,
    ) -> Response<Body> {
        let mut open = entities.cause_of_route(request.head).map(|cause| {
            let (name, open) = self.route_causes.open(cause);
            request.head.headers.insert(CAUSE, name);
            open
        });
        let response = self
            .upstream
            .forward_head(request.head, request.body, Guard::None, request.interim)
            .await;
        if let Some(open) = &mut open {
            open.has_responded = !response.headers().contains_key(EXECUTED);
        }
        response
    }

    /// Sends an idempotent request once more if the connection breaks before it has committed anything.
    async fn forward_plain(
        &self,
        admission: Admission,
        shard: Shard,
        identity: Option<IdempotencyKey>,
        request: Request<Body>,
    ) -> Result<Response<Body>, Fault> {
        let session = |admission| self.session(admission, shard.clone());
        let (head, body) = request.into_parts();
        let (body, duplicate) = with_duplicate(&head, body);
        let duplicate = duplicate.map(|body| Request::from_parts(head.clone(), body));
        let request = Request::from_parts(head, body);
        let mut attempt = self.attempt(session(admission), request).await;
        if let Some(request) = duplicate
            && attempt.is_lost()
        {
            let admission = attempt.session.into_admission();
            attempt = self.attempt(session(admission), request).await;
            // Even if the second attempt was not executed, the first may have been.
            if let Some(executed) = attempt.response.headers_mut().get_mut(EXECUTED) {
                *executed = HeaderValue::from_static("maybe");
                attempt.response.extensions_mut().remove::<TryNextOwner>();
            }
        }
        attempt.finish(identity.as_ref()).await
    }

    pub(super) fn session(&self, admission: Admission, shard: Shard) -> Session {
        let url = self.urls.create(admission.entity.kind());
        Session::new(url, admission, shard, self.lock_timeout)
    }

    pub(super) fn has_timers(&self, kind: &KindName) -> bool {
        self.timer_path.is_some() || kind.unless_default().is_some()
    }

    pub(super) async fn attempt(
        &self,
        mut session: Session,
        mut request: Request<Body>,
    ) -> Attempt {
        let (sender, ended) = oneshot::channel();
        let lifetime = StateLifetime {
            _sender: Arc::new(sender),
        };
        session.upload = request.extensions_mut().remove::<Upload>();
        request.headers_mut().insert(STATE, session.url.header());
        let token = self.urls.proxy_token.clone();
        request.headers_mut().insert(PROXY_TOKEN, token);
        request.extensions_mut().insert(lifetime.clone());
        session.trace = trace_of(request.headers()).unwrap_or_default();
        let is_for_sdk = request.uri().path() == HANDLERS;
        if request.extensions().get::<FromProxy>().is_some()
            && let Some(hash) = session.key_hash()
        {
            let hash = hash.try_into().expect("it is visible ASCII");
            request.headers_mut().insert(super::KEY_HASH, hash);
        }
        let is_grpc = is_grpc(request.headers());
        let begun = session.seen();
        let delivery: Delivery = request.extensions_mut().remove().unwrap_or_default();
        if delivery != Delivery::Url
            && let Some(value) = Box::pin(session.prefetch(delivery == Delivery::Pipelined)).await
        {
            add_value(&mut request, session.entity_key_bytes(), value);
        }
        if session.pending.is_some() {
            request.extensions_mut().remove::<Interim>();
        }
        let shard = request.extensions().get::<Shard>().cloned();
        let mut response = session
            .serve_until(pin!(self.upstream.forward(request)))
            .await;
        session.upload = None;
        kinds::bind_follower(&mut response, session.kind());
        let upgraded = shard.filter(|_| response.status() == StatusCode::SWITCHING_PROTOCOLS);
        let socket =
            upgraded.map(|shard| (self.socket_guards.clone(), self.socket_guards.open(&shard)));
        let changes: Vec<_> = response
            .headers()
            .get_all(CHANGES)
            .iter()
            .map(|json| session.url.batch(json.as_bytes()))
            .collect();
        // A route for all paths must not consume a message.
        if is_for_sdk && changes.is_empty() && response.status().as_u16() < 400 {
            session.abort(Fault::unhandled());
        }
        response.headers_mut().remove(CHANGES);
        for changes in changes {
            if let Some(Err(fault)) = Box::pin(session.run(changes, std::future::pending())).await {
                session.abort(fault);
                break;
            }
        }
        // After those changes, because they may create the entity.
        begun
            .with_empty_key(session.seen().has_empty_key())
            .stamp(response.headers_mut());
        Attempt {
            session,
            response,
            is_grpc,
            lifetime,
            ended,
            socket,
        }
    }
}

/// Does nothing if the head would become too large, by the count of HTTP/2 and with the key percent-encoded.
fn add_value(request: &mut Request<Body>, key_bytes: usize, value: Option<Bytes>) {
    let fields = request
        .headers()
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len() + 32);
    let head = fields.sum::<usize>()
        + request
            .uri()
            .path_and_query()
            .map_or(0, |target| target.as_str().len())
        + 3 * key_bytes;
    if head + value.as_ref().map_or(0, Bytes::len).div_ceil(3) * 4 <= MAX_INLINE_HEAD_BYTES {
        let text = value.map_or("none".to_owned(), |value| {
            format!(":{}:", BASE64_STANDARD.encode(value))
        });
        request
            .headers_mut()
            .insert(VALUE, text.try_into().expect("Base64 is valid in a header"));
    }
}

impl Attempt {
    /// Whether the connection to the program broke, and nothing of the request remains in the state.
    fn is_lost(&self) -> bool {
        self.response.status() == StatusCode::BAD_GATEWAY
            && self.response.headers().contains_key(EXECUTED)
            && !self.session.has_committed
            && self.session.check().is_ok()
    }

    /// Returns the response once all that it may reveal is durable. The next request gets the lock before that.
    async fn finish(self, key: Option<&IdempotencyKey>) -> Result<Response<Body>, Fault> {
        let pending = self.session.pending.clone();
        let response = self.commit(key).await;
        match pending {
            Some(pending) => {
                let durable = pending.await;
                response.and_then(|response| Ok(durable.map(|()| response)?))
            }
            None => response,
        }
    }

    /// Commits if the response reports success, and keeps the URL working if the response is a stream.
    async fn commit(self, key: Option<&IdempotencyKey>) -> Result<Response<Body>, Fault> {
        let mut session = self.session;
        if self.response.status().is_client_error() {
            session.accept_rejection();
        }
        session.check()?;
        let (head, body) = self.response.into_parts();
        let is_upgrade = head.status == StatusCode::SWITCHING_PROTOCOLS;
        let (mut body, mut call) = (Buffering::new(body), None);
        // The end of a short body decides the outcome too, and a receipt records it.
        if (session.is_locked() || key.is_some()) && !is_upgrade && may_be_short(&head.headers) {
            let is_announced = content_length(&head.headers).is_some();
            call = await_short_body(&mut session, &mut body, is_announced).await;
            session.check()?;
            if body.has_failed() {
                return Err(Fault::incomplete());
            }
        }
        let body: Gathered = body.end().or_else(at_once);
        let response = Response::from_parts(head, body);
        // A failure that the proxy has made says nothing about what the program did.
        let key = key.filter(|_| !response.headers().contains_key(EXECUTED));
        let recorded = key.and_then(|key| key.record(&response));
        if !blob::is_success(&response) {
            session.fail(recorded).await;
            return Ok(response.map(either));
        }
        session.succeed(recorded).await?;
        if response.body().is_ok() && !is_upgrade {
            return Ok(response.map(either));
        }
        let stream = Stream {
            // In gRPC the outcome follows the data.
            remaining: content_length(response.headers()).filter(|_| !self.is_grpc),
            web: WebStatus::of(response.headers()),
            session: Some((session.url.sender.clone(), self.lifetime)),
        };
        session.phase = Phase::Stream;
        let (guards, socket) = self.socket.unzip();
        session.socket_guards = guards;
        Environment::current().spawn(async move {
            if let Some(call) = call {
                session.serve(call).await;
            }
            session.serve_until(self.ended).await.ok();
            drop(socket);
            if is_upgrade {
                session.linger().await;
            }
        });
        Ok(response.map(|body| match body {
            Ok(empty) => empty.into(),
            Err(body) => stream.around(body),
        }))
    }
}

/// Waits for the end of a body that may be short. Returns early with an operation that makes the response a stream.
async fn await_short_body(
    session: &mut Session,
    body: &mut Buffering,
    is_announced: bool,
) -> Option<Call> {
    let environment = Environment::current();
    let mut until = environment.now() + BODY_END_TIMEOUT;
    let mut has_locked = session.is_locked();
    loop {
        let call = tokio::select! {
            biased;
            () = body.fill() => return None,
            () = environment.sleep_until(until), if !is_announced => return None,
            call = session.next() => call,
        };
        // A program may send its head first. A receipt without the changes that follow would block the retry after a failure.
        if !session.has_idempotency_key() {
            return Some(call);
        }
        Box::pin(session.serve(call)).await;
        // The wait for a busy key must not turn a short response into a stream.
        if !std::mem::replace(&mut has_locked, true) {
            until = environment.now() + BODY_END_TIMEOUT;
        }
    }
}

fn content_length(headers: &HeaderMap) -> Option<usize> {
    headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

fn may_be_short(headers: &HeaderMap) -> bool {
    let kind = headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes);
    !kind.is_some_and(|kind| kind.starts_with(b"text/event-stream"))
        && content_length(headers).is_none_or(|bytes| bytes <= WHOLE_BYTES)
}

/// Commits an open transaction before the successful end of a streamed response, and aborts the response if that fails.
struct Stream {
    /// The bytes after which the client has the whole response.
    remaining: Option<usize>,
    /// Set for gRPC-Web, whose outcome is in the data.
    web: Option<WebStatus>,
    /// `None` after the end.
    session: Option<(mpsc::Sender<Call>, StateLifetime)>,
}

impl Stream {
    fn around(self, body: Body) -> Body {
        let frames = try_unfold((self, body), |(mut stream, mut body)| async move {
            let frame = body.frame().await.transpose()?;
            stream.before(frame.as_ref()).await?;
            Ok::<_, BoxError>(frame.map(|frame| (frame, (stream, body))))
        });
        boxed(StreamBody::new(frames))
    }

    /// Called before each frame is passed on, and with `None` before the end.
    async fn before(&mut self, frame: Option<&Frame<Bytes>>) -> Result<(), BoxError> {
        let mut web_outcome = None;
        if let Some(data) = frame.and_then(Frame::data_ref) {
            web_outcome = self.web.as_mut().and_then(|web| web.read(data));
            self.remaining = self.remaining.map(|bytes| bytes.saturating_sub(data.len()));
            if self.remaining != Some(0) && web_outcome.is_none() {
                return Ok(());
            }
        }
        let trailers = frame.and_then(Frame::trailers_ref);
        let status = trailers.and_then(|trailers| trailers.get("grpc-status"));
        let session = self.session.take();
        let is_success = status.is_none_or(|code| code == "0") && web_outcome != Some(false);
        let Some((session, _lifetime)) = session.filter(|_| is_success) else {
            return Ok(());
        };
        let committed = urls::call(&session, Operation::Commit).await;
        match committed.ok_or("the node has stopped")? {
            Ok(_) => Ok(()),
            Err(fault) => Err(fault.text.into()),
        }
    }
}
