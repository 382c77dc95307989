//! The origin's side: forwards a request to the owner of its shard, and returns the response.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use funk::internal::Backoff;
use funk::runtime::Task;
use funk::transport::Stream;
use funk::{Answer, CallError, Cluster, Metadata, NodeId};
use http::header::UPGRADE;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, Version};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;

use crate::internal::identity::{CALL, REPEATED};
use crate::layer::Shared;
use crate::message::body::{Body, Buffered, boxed, empty};
use crate::message::outcome::{Failure, is_grpc, sign};
use crate::message::trace::trace_of;
use crate::origin::exchange::Exchange;
use crate::origin::expiry::Expiry;
use crate::origin::lasting::rejection;
use crate::owner::application::{Lent, take};
use crate::streams::{Protocol, Takeover, is_event_source};
use crate::wire::head::{
    Accepts, RequestContent, ResponseContent, read_response, write_request, write_resume,
};
use crate::wire::signal::{self, Signal};
use crate::wire::tunnel::{BodySender, accept_bodies, accept_upgrade};

/// By this header a client says that a request may be sent again.
const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
/// How often to retry an owner that does not run the application yet.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The backoff after an owner has declined a request.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), RETRY_INTERVAL);
/// The fraction of a request's time by which the owner may time it out earlier than this node: clocks drift, and the owner's
/// reading of this node's clock is not fresh (rule C4 of the protocol).
const ENDS_EARLY: u32 = 8;
/// With less time left than this, a request is not suspended again.
const LAST_CALL: Duration = Duration::from_millis(500);
/// Where requests within a tunnel go: they need some address.
const IN_TUNNEL: &str = "http://tunnel/";

/// What the owner fetches.
enum Upload {
    /// Nothing: the body travels with the request.
    Nothing,
    Body(Body),
    Request(Box<Request<Body>>),
    /// An owner has it.
    Gone,
}

/// Whether a request asks for a protocol upgrade. HTTP/2 does not count: a client that offers it also accepts HTTP/1.
pub(crate) fn is_upgrade(head: &Parts) -> bool {
    let protocol = head.headers.get(UPGRADE);
    head.version == Version::HTTP_11 && protocol.is_some_and(|protocol| protocol != "h2c")
}

/// Whether a request that may have been executed can be sent again.
pub(crate) fn is_idempotent(method: &Method, headers: &HeaderMap) -> bool {
    let has = |name| headers.get(name).is_some_and(|value| !value.is_empty());
    method.is_idempotent() || has(IDEMPOTENCY_KEY) || has(CALL)
}

struct Forward<'a> {
    shared: &'a Shared,
    cluster: &'a Cluster,
    key: Bytes,
    trace: Metadata,
    accepts: Accepts,
    expiry: Expiry,
    exchange: Exchange,
    upload: Upload,
    tunnels: Vec<(u64, BodySender)>,
    upgraded: Option<Task<hyper::Result<Response<Incoming>>>>,
    /// An owner may be handling the request.
    is_in_flight: bool,
    /// The request is sent again if its outcome is unknown.
    is_repeatable: bool,
    is_event_source: bool,
}

/// An owner's response, decoded.
struct Reply {
    answer: Answer,
    response: Response<Body>,
    content: ResponseContent,
}

/// Brings the request to the owner of the key, and the response back. Sets `was_begun` if it repeats a request that may have been
/// executed.
pub(crate) async fn forward(
    shared: &Shared,
    key: Bytes,
    Lent {
        head,
        body,
        interim,
        ..
    }: Lent<'_>,
    expiry: Expiry,
    was_begun: &mut bool,
) -> Result<Response<Body>, Failure> {
    let has_identity = head.headers.contains_key(CALL);
    let environment = shared.cluster.environment();
    let is_idempotent = is_idempotent(&head.method, &head.headers);
    let (is_safe, is_grpc) = (head.method.is_safe(), is_grpc(&head.headers));
    let mut forward = Forward {
        shared,
        cluster: &shared.cluster,
        key,
        trace: trace_of(&head.headers),
        accepts: Accepts {
            interim: interim.is_some(),
            ..Accepts::default()
        },
        expiry,
        exchange: shared.exchanges.begin(interim.cloned()),
        upload: Upload::Nothing,
        tunnels: Vec::new(),
        upgraded: None,
        is_in_flight: false,
        is_repeatable: false,
        is_event_source: is_event_source(head),
    };
    let id = forward.exchange.id;
    // Buffered bodies count against the limit until their requests complete.
    let mut _permit = None;
    // The body, for as long as the request may have to be marked as repeated.
    let mut unmarked = None;
    let (outer, mut message, content) = if is_upgrade(head) {
        let (content, whole) = (RequestContent::Upgrade, Buffered::default());
        let message = write_request(head, &whole, content, id);
        let mut request = Request::from_parts(take(head), body);
        let outer = hyper::upgrade::on(&mut request);
        forward.upload = Upload::Request(Box::new(request));
        forward.accepts.credit = true;
        (Some(outer), message, content)
    } else {
        let buffered = shared
            .buffers
            .fill(&head.headers, body, &mut forward.expiry, is_idempotent);
        let (buffered, permit) = buffered.await?;
        _permit = permit;
        let (whole, content) = match buffered {
            Ok(whole) => (whole, RequestContent::Buffered),
            Err(body) => {
                forward.upload = Upload::Body(body);
                (Buffered::default(), RequestContent::Streamed)
            }
        };
        let message = write_request(head, &whole, content, id);
        unmarked = (is_idempotent && !is_safe).then_some(whole);
        (None, message, content)
    };
    forward.accepts.declining = shared.tries_next_owner && content == RequestContent::Buffered;
    let is_repeatable = is_idempotent && content == RequestContent::Buffered;
    forward.is_repeatable = is_repeatable;
    let is_lasting = is_grpc || content == RequestContent::Streamed;
    let _lasting = match is_lasting.then(|| forward.owner()).flatten() {
        Some(owner) => {
            let admitted = forward
                .expiry
                .limit_start(shared.lasting.admit(&shared.cluster, &owner))
                .await;
            Some(admitted.ok_or_else(|| rejection(&owner))??)
        }
        None => None,
    };
    let mut backoff = BACKOFF.first;
    loop {
        if let Some(whole) = unmarked.take_if(|_| *was_begun) {
            head.headers
                .insert(REPEATED, HeaderValue::from_static("true"));
            message = write_request(head, &whole, content, id);
        }
        // The call's own retries are quicker, but hide that an attempt may have been executed. So they are used only if that
        // does not matter, or is known already.
        let call_retries = is_repeatable && !has_identity && (is_safe || *was_begun);
        let attempt = forward.attempt(message.clone(), call_retries).await;
        let left = forward.expiry.left_to_start();
        let is_late = left <= forward.expiry.timeout / ENDS_EARLY;
        match attempt {
            Ok(reply) if reply.content == ResponseContent::Declined && !is_late => {
                if outer.is_some() {
                    forward
                        .await_next_owner(&reply.answer.owner, left / 2)
                        .await;
                }
                environment.sleep(backoff).await;
                backoff = BACKOFF.after(backoff);
            }
            Ok(reply) => return forward.respond(reply, outer).await,
            Err(CallError::Ambiguous(_)) if is_repeatable && !call_retries && !is_late => {
                if std::mem::replace(was_begun, true) {
                    environment.sleep(RETRY_INTERVAL).await;
                }
            }
            Err(CallError::NoSuchService { .. }) if !left.is_zero() => {
                environment.sleep(RETRY_INTERVAL).await
            }
            Err(error) => {
                let is_late = forward.expiry.left() <= forward.expiry.timeout / ENDS_EARLY;
                return Err(Failure::of(error, is_late));
            }
        }
    }
}

/// Tells the owner if the client has left.
impl Drop for Forward<'_> {
    fn drop(&mut self) {
        if !self.is_in_flight || tokio::runtime::Handle::try_current().is_err() {
            return;
        }
        let Some(owner) = self.owner() else { return };
        let cluster = self.cluster.clone();
        let (name, exchange) = (self.shared.name.clone(), self.exchange.id);
        let cancel =
            async move { signal::send(&cluster, &owner, &name, exchange, Signal::Cancel).await };
        self.cluster.environment().spawn(cancel);
    }
}

impl Forward<'_> {
    /// The key's owner by this node's map.
    fn owner(&self) -> Option<NodeId> {
        let shard = self.cluster.shard_of(&self.key)?;
        Some(self.cluster.shard_map().owner(shard)?.node.clone())
    }

    /// Thousands of sockets may reconnect while their owner still saves, and their attempts would slow that down.
    async fn await_next_owner(&mut self, former: &NodeId, timeout: Duration) {
        const POLL_INTERVAL: Duration = Duration::from_millis(200);
        const MAX_WAIT: Duration = Duration::from_secs(4);
        let environment = self.cluster.environment();
        let until = environment.now() + timeout.min(MAX_WAIT);
        while environment.now() + POLL_INTERVAL < until && self.owner().as_ref() == Some(former) {
            environment.sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends the request, and resumes it for as long as its owner suspends it.
    async fn attempt(&mut self, message: Bytes, is_idempotent: bool) -> Result<Reply, CallError> {
        self.accepts.suspension = self.expiry.is_renewable();
        self.is_in_flight = true;
        let mut reply = self
            .send(message, self.expiry.left_to_start(), is_idempotent)
            .await;
        while reply
            .as_ref()
            .is_ok_and(|reply| reply.content == ResponseContent::Suspended)
        {
            let left = self.expiry.left();
            // The last call runs to the deadline, so that the owner ends the handler before the client learns of the timeout.
            self.accepts.suspension = left > LAST_CALL.min(self.expiry.timeout / ENDS_EARLY);
            let resumed = self.send(write_resume(self.exchange.id), left, true).await;
            reply = resumed.map_err(|error| match error {
                CallError::Ambiguous(_) => error,
                error => CallError::Ambiguous(format!(
                    "the request could not be resumed on its owner: {error}"
                )),
            });
        }
        self.is_in_flight = false;
        reply
    }

    async fn send(
        &mut self,
        message: Bytes,
        timeout: Duration,
        is_idempotent: bool,
    ) -> Result<Reply, CallError> {
        let call = funk::Request::key(self.key.clone(), message).service(&self.shared.name);
        let mut call = self.accepts.add_to(call.deadline(timeout));
        if is_idempotent {
            call = call.idempotent();
        } else if self.is_repeatable {
            call = call.repeated_by_caller();
        }
        for (name, value) in self.trace.iter() {
            call = call.metadata(name, value.clone());
        }
        let answer = self.call(call).await?;
        let reason = match read_response(&answer.body) {
            None => "the owner's response cannot be read: do all nodes run the same release?",
            Some((_, ResponseContent::Gone)) => {
                "the owner was lost, or lost the shard, while it worked on the request"
            }
            Some((response, content)) => {
                return Ok(Reply {
                    answer,
                    response,
                    content,
                });
            }
        };
        Err(CallError::Ambiguous(reason.to_owned()))
    }

    /// Makes the call, and gives the owner what it fetches meanwhile.
    async fn call(&mut self, request: funk::Request) -> Result<Answer, CallError> {
        let mut call = pin!(self.cluster.call(request));
        loop {
            let (tunnel, stream) = tokio::select! {
                biased;
                result = &mut call => return result,
                arrival = self.exchange.arrival() => arrival,
            };
            Box::pin(self.accept(tunnel, stream)).await;
        }
    }

    /// Dropping the stream tells the owner that there is nothing to fetch.
    async fn accept(&mut self, tunnel: u64, stream: Stream) {
        let environment = self.cluster.environment();
        let upload = match std::mem::replace(&mut self.upload, Upload::Gone) {
            Upload::Gone => return,
            Upload::Request(request) => {
                let response = accept_upgrade(environment.clone(), stream, *request);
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
        Reply {
            answer,
            mut response,
            content,
        }: Reply,
        outer: Option<OnUpgrade>,
    ) -> Result<Response<Body>, Failure> {
        let environment = self.cluster.environment();
        let (left, streams) = (self.expiry.left(), &self.shared.streams);
        let lost = |what: &str| Failure::Lost(format!("{} has {what}", answer.owner));
        match content {
            ResponseContent::Buffered | ResponseContent::Declined => {}
            ResponseContent::Suspended | ResponseContent::Gone => {
                return Err(lost("not responded"));
            }
            ResponseContent::Lost => return Err(lost("answered, but cannot reach this node")),
            ResponseContent::Streamed(tunnel) => {
                let mut takeover = Takeover::of(&answer, self.cluster);
                let fetch = Box::pin(takeover.limit(self.fetch(tunnel)));
                let body = environment.timeout(left, fetch).await.flatten().flatten();
                let body =
                    body.ok_or_else(|| lost("answered, but its response was interrupted"))?;
                response = response.map(|_| body);
                response = streams.forward_response(response, self.is_event_source, takeover);
            }
            ResponseContent::Upgrade => {
                let upgraded = self.upgraded.take();
                let upgraded = upgraded.ok_or_else(|| lost("answered without a connection"))?;
                let mut takeover = Takeover::of(&answer, self.cluster);
                let upgraded = environment.timeout(left, takeover.limit(upgraded)).await;
                let Some(Ok(Ok(mut inner))) = upgraded.flatten() else {
                    return Err(lost("answered, but its response was interrupted"));
                };
                if let Some((protocol, outer)) = Protocol::of(&inner, false).zip(outer) {
                    let tunnel = hyper::upgrade::on(&mut inner);
                    // The owner closes its own when the shard moves.
                    if answer.owner == *self.cluster.node_id() {
                        environment.spawn(splice(outer, tunnel));
                    } else {
                        let streams = streams.clone();
                        environment
                            .spawn(streams.forward_socket(outer, tunnel, protocol, takeover));
                    }
                    response = inner.map(boxed);
                } else {
                    response = streams.forward_response(inner.map(boxed), false, takeover);
                }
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
async fn splice(outer: OnUpgrade, inner: OnUpgrade) {
    if let Ok((outer, inner)) = tokio::try_join!(outer, inner) {
        let (mut outer, mut inner) = (TokioIo::new(outer), TokioIo::new(inner));
        // Errors of the upgraded protocol do not concern the layer.
        let _ = tokio::io::copy_bidirectional(&mut outer, &mut inner).await;
    }
}
