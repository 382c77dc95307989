//! The origin's side: forwards a request to the owner of its shard, and returns the response.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use funk::runtime::Task;
use funk::time::Time;
use funk::transport::Stream;
use funk::{Answer, CallError, Cluster};
use http::header::{CONTENT_LENGTH, UPGRADE};
use http::{HeaderMap, HeaderName, Request, Response, StatusCode, Version};
use hyper::body::{Body as _, Incoming};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::sync::OwnedSemaphorePermit;

use crate::body::{Body, Buffered, Buffering, WHOLE_BYTES, boxed, empty};
use crate::exchange::Exchange;
use crate::head::{RequestContent, ResponseContent, read_response, write_request};
use crate::identity::CALL;
use crate::layer::Shared;
use crate::outcome::{Failure, sign};
use crate::trace::trace_of;
use crate::tunnel::{BodySender, accept_bodies, accept_upgrade};

/// By this header a client says that a request may be sent again.
const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
/// How long to wait for the end of a body of unknown length. That of a single gRPC message arrives at once.
const BODY_END_TIMEOUT: Duration = Duration::from_millis(1);
/// The same for a retryable request, whose body must be buffered. Headers and body may arrive in different packets, or a busy
/// machine may read them far apart. An idempotent stream begins this much later.
const IDEMPOTENT_BODY_END_TIMEOUT: Duration = Duration::from_millis(250);
/// It waits for at most a quarter of its deadline.
const END_WAIT_DIVISOR: u32 = 4;
/// How often to retry an owner that does not run the application yet.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The fraction of a request's time by which the owner may time it out earlier than this node: clocks drift, and the owner's
/// reading of this node's clock is not fresh (rule C4 of the protocol).
const ENDS_EARLY: u32 = 8;
/// Where requests within a tunnel go: they need some address.
const IN_TUNNEL: &str = "http://tunnel/";

/// What the owner fetches.
enum Upload {
    /// Nothing: the body travels with the request.
    Nothing,
    Body(Body),
    Request(Request<Body>),
    /// An owner has it.
    Gone,
}

/// Whether a request asks for a protocol upgrade. HTTP/2 does not count: a client that offers it also accepts HTTP/1.
pub(crate) fn is_upgrade(request: &Request<Body>) -> bool {
    let protocol = request.headers().get(UPGRADE);
    request.version() == Version::HTTP_11 && protocol.is_some_and(|protocol| protocol != "h2c")
}

/// Whether a request that may have been executed can be sent again.
pub(crate) fn is_idempotent(request: &Request<Body>) -> bool {
    let has = |name| request.headers().contains_key(name);
    request.method().is_idempotent() || has(IDEMPOTENCY_KEY) || has(CALL)
}

struct Forward<'a> {
    cluster: &'a Cluster,
    exchange: Exchange,
    upload: Upload,
    tunnels: Vec<(u64, BodySender)>,
    upgraded: Option<Task<hyper::Result<Response<Incoming>>>>,
}

/// Brings the request to the owner of the key, and the response back. Sets `was_begun` if it repeats a request with an identity.
pub(crate) async fn forward(
    shared: &Shared,
    key: Bytes,
    mut request: Request<Body>,
    within: Duration,
    was_begun: &mut bool,
) -> Result<Response<Body>, Failure> {
    let has_identity = request.headers().contains_key(CALL);
    let environment = shared.cluster.environment();
    let until = environment.now() + within;
    let is_idempotent = is_idempotent(&request);
    let trace = trace_of(request.headers());
    let mut forward = Forward {
        cluster: &shared.cluster,
        exchange: shared.exchanges.begin(),
        upload: Upload::Nothing,
        tunnels: Vec::new(),
        upgraded: None,
    };
    let id = forward.exchange.id;
    // Buffered bodies count against the limit until their requests complete.
    let mut _room = None;
    let (mut outer, message, content) = if is_upgrade(&request) {
        let outer = hyper::upgrade::on(&mut request);
        let (parts, body) = request.into_parts();
        let (content, whole) = (RequestContent::Upgrade, Buffered::default());
        let message = write_request(&parts, &whole, content, id);
        forward.upload = Upload::Request(Request::from_parts(parts, body));
        (Some(outer), message, content)
    } else {
        let (parts, body) = request.into_parts();
        let gathered = shared.buffer(&parts.headers, body, within, is_idempotent);
        let (gathered, room) = gathered.await?;
        _room = room;
        let (whole, content) = match gathered {
            Ok(whole) => (whole, RequestContent::Buffered),
            Err(body) => {
                forward.upload = Upload::Body(body);
                (Buffered::default(), RequestContent::Streamed)
            }
        };
        (None, write_request(&parts, &whole, content, id), content)
    };
    loop {
        let left = until.since(environment.now());
        let mut call = funk::Request::key(key.clone(), message.clone())
            .service(&shared.name)
            .deadline(left);
        let is_repeatable = is_idempotent && content == RequestContent::Buffered;
        // One with an identity is repeated here: the call's own retries would hide that an attempt may have been executed.
        if is_repeatable && !has_identity {
            call = call.idempotent();
        }
        for (name, value) in trace.iter() {
            call = call.metadata(name, value.clone());
        }
        let error = match forward.call(call).await {
            Ok(answer) => return forward.respond(answer, until, outer.take()).await,
            Err(error) => error,
        };
        let left = until.since(environment.now());
        if is_repeatable
            && has_identity
            && matches!(error, CallError::Ambiguous(_))
            && left > within / ENDS_EARLY
        {
            if std::mem::replace(was_begun, true) {
                environment.sleep(RETRY_INTERVAL).await;
            }
            continue;
        }
        if !matches!(error, CallError::NoSuchService { .. }) || left.is_zero() {
            return Err(Failure::of(error, left <= within / ENDS_EARLY));
        }
        environment.sleep(RETRY_INTERVAL).await;
    }
}

fn length(headers: &HeaderMap) -> Option<u64> {
    headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

impl Shared {
    /// Buffers the body if it is small and arrives in time, and returns it with its permit; otherwise returns it unchanged.
    pub(crate) async fn buffer(
        &self,
        headers: &HeaderMap,
        body: Body,
        within: Duration,
        is_idempotent: bool,
    ) -> Result<(Result<Buffered, Body>, Option<OwnedSemaphorePermit>), Failure> {
        if body.is_end_stream() {
            return Ok((Ok(Buffered::default()), self.permit_for(Some(0))));
        }
        let length = length(headers);
        let Some(room) = self.permit_for(length) else {
            return Ok((Err(body), None));
        };
        let mut gathering = Buffering::new(body);
        let patience = match length {
            Some(_) => within,
            None if is_idempotent => IDEMPOTENT_BODY_END_TIMEOUT.min(within / END_WAIT_DIVISOR),
            None => BODY_END_TIMEOUT,
        };
        let environment = self.cluster.environment();
        let filled = environment.timeout(patience, gathering.fill()).await;
        if filled.is_none() && length.is_some() {
            return Err(Failure::SlowRequest(within));
        }
        Ok((gathering.end(), Some(room)))
    }

    /// A permit for buffering a body. `None` if it is too large, or too many bytes are buffered already.
    fn permit_for(&self, length: Option<u64>) -> Option<OwnedSemaphorePermit> {
        let length = length.unwrap_or(WHOLE_BYTES as u64);
        let bytes = u32::try_from(length).ok()?;
        let is_small = bytes as usize <= WHOLE_BYTES;
        let room = self.room.clone();
        is_small
            .then(|| room.try_acquire_many_owned(bytes).ok())
            .flatten()
    }
}

impl Forward<'_> {
    /// Makes the call, and gives the owner what it fetches meanwhile.
    async fn call(&mut self, request: funk::Request) -> Result<Answer, CallError> {
        let mut call = pin!(self.cluster.call(request));
        loop {
            let (tunnel, stream) = tokio::select! {
                biased;
                result = &mut call => return result,
                arrival = self.exchange.arrival() => arrival,
            };
            self.accept(tunnel, stream).await;
        }
    }

    /// Dropping the stream tells the owner that there is nothing to fetch.
    async fn accept(&mut self, tunnel: u64, stream: Stream) {
        let environment = self.cluster.environment();
        let upload = match std::mem::replace(&mut self.upload, Upload::Gone) {
            Upload::Gone => return,
            Upload::Request(request) => {
                let response = accept_upgrade(environment.clone(), stream, request);
                self.upgraded = Some(environment.spawn(response));
                return;
            }
            Upload::Body(body) => Some(body),
            Upload::Nothing => {
                self.upload = Upload::Nothing;
                None
            }
        };
        let Ok(mut sender) = accept_bodies(environment, stream).await else {
            return;
        };
        if let Some(body) = upload {
            let request = Request::post(IN_TUNNEL).body(body);
            let sent = sender.send_request(request.expect("the address is valid"));
            environment.spawn(sent);
        }
        self.tunnels.push((tunnel, sender));
    }

    async fn respond(
        mut self,
        answer: Answer,
        until: Time,
        outer: Option<OnUpgrade>,
    ) -> Result<Response<Body>, Failure> {
        let unreadable = "the owner's response cannot be read: do all nodes run the same release?";
        let read = read_response(&answer.body);
        let (mut response, content) = read.ok_or(Failure::Lost(unreadable.to_owned()))?;
        let environment = self.cluster.environment();
        let left = until.since(environment.now());
        let lost = |what: &str| Failure::Lost(format!("{} has {what}", answer.owner));
        match content {
            ResponseContent::Buffered => {}
            ResponseContent::Lost => return Err(lost("answered, but cannot reach this node")),
            ResponseContent::Streamed(tunnel) => {
                let fetched = environment.timeout(left, self.fetch(tunnel)).await;
                let body = fetched.flatten();
                let body =
                    body.ok_or_else(|| lost("answered, but its response was interrupted"))?;
                response = response.map(|_| body);
            }
            ResponseContent::Upgrade => {
                let upgraded = self.upgraded.take();
                let upgraded = upgraded.ok_or_else(|| lost("answered without a connection"))?;
                let upgraded = environment.timeout(left, upgraded).await;
                let Some(Ok(Ok(mut inner))) = upgraded else {
                    return Err(lost("answered, but its response was interrupted"));
                };
                if inner.status() == StatusCode::SWITCHING_PROTOCOLS
                    && let Some(outer) = outer
                {
                    let inner = hyper::upgrade::on(&mut inner);
                    environment.spawn(splice(outer, inner));
                }
                response = inner.map(boxed);
            }
        }
        sign(&mut response, &answer.owner, answer.shard, answer.epoch);
        Ok(response)
    }

    /// The body of the response that the owner has for us.
    async fn fetch(&mut self, wanted: u64) -> Option<Body> {
        let mut sender = loop {
            let known = self.tunnels.iter().position(|(id, _)| *id == wanted);
            if let Some(at) = known {
                break self.tunnels.swap_remove(at).1;
            }
            let (tunnel, stream) = self.exchange.arrival().await;
            self.accept(tunnel, stream).await;
        };
        let request = Request::get(IN_TUNNEL).body(empty()).ok()?;
        let response = sender.send_request(request).await.ok()?;
        Some(boxed(response.into_body()))
    }
}

/// Connects both sides once they speak the new protocol.
pub async fn splice(outer: OnUpgrade, inner: OnUpgrade) {
    if let Ok((outer, inner)) = tokio::try_join!(outer, inner) {
        let (mut outer, mut inner) = (TokioIo::new(outer), TokioIo::new(inner));
        // Errors of the upgraded protocol do not concern the layer.
        let _ = tokio::io::copy_bidirectional(&mut outer, &mut inner).await;
    }
}
