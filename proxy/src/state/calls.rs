//! `URL/call`: one entity calls another, on whichever node. A cycle of calls fails before it closes (rule E8).
//!
//! A call travels like a client's request for [`HANDLERS`], and is marked as one for a kind. Only proxies that reject that path
//! from their clients set the mark, so no client can make a call.

use std::pin::pin;
use std::sync::Arc;

use axum::response::{IntoResponse, Response as AxumResponse};
use bytes::Bytes;
use funk_http::internal::identity::boxed;
use funk_http::internal::proxy::{HasKind, error_response};
use funk_http::{Body, EXECUTED, Shard};
use funk_state::internal::blob::{
    self, BlobRef, Calling, Cause, DerivedCall, KindName, Provenance, RunRequest, TraceContext,
    held_by_caller,
};
use funk_state::{Entities, EntityClient, ErrorKind};
use http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use percent_encoding::{percent_decode_str, percent_encode};
use tokio::sync::mpsc;

use super::fault::Fault;
use super::job_protocol::invocation;
use super::operation::Operation;
use super::query::Query;
use super::reply::{Reply, outcome_json};
use super::request::{Locking, Program};
use super::trace::{add_trace, trace_of};
use super::urls::{self, Call};
use crate::headers::{CAUSE, KIND};
use crate::reserved::HANDLERS;
use crate::routing::kinds;
use crate::upstream::extensions::FromProxy;
use crate::upstream::own_headers::ESCAPED;

/// Between proxies: `KIND/KEY` of the entity whose lock the caller holds.
const HELD: HeaderName = HeaderName::from_static("funk-held");
const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
/// Request header: a derived key is to replace the `Idempotency-Key`, if there is one to derive (rule E28).
const DERIVE: HeaderName = HeaderName::from_static("funk-derive");
/// Request header: the id of the step that makes the call.
const STEP: HeaderName = HeaderName::from_static("funk-step");
/// Response header: this is the response of the target's handler, which a retry would run again.
const HANDLED: HeaderName = HeaderName::from_static("funk-handled");

/// On the owner: whether a request is a call.
pub(super) fn is_call(head: &Parts) -> bool {
    head.extensions.get::<HasKind>().is_some() && head.uri.path() == HANDLERS
}

/// The request's own idempotency key, and whether a derived one is to replace it.
fn identity(headers: &HeaderMap) -> (Option<&HeaderValue>, bool) {
    let key = headers.get(IDEMPOTENCY_KEY).filter(|key| !key.is_empty());
    let derives = key.is_none() || headers.get(DERIVE).is_some_and(|value| value == "true");
    (key, derives)
}

/// Who makes a call or starts a run.
struct Caller {
    /// The entity that it has locked, with the mark that it waits.
    held: Option<(BlobRef, Calling)>,
    trace: TraceContext,
    cause: Option<Arc<Cause>>,
}

impl Program {
    async fn caller(
        &self,
        session: Option<mpsc::Sender<Call>>,
        headers: &HeaderMap,
        kind: &KindName,
        key: &Bytes,
    ) -> Result<Caller, Fault> {
        let mut caller = Caller {
            held: None,
            trace: TraceContext::default(),
            cause: None,
        };
        if let Some(session) = session {
            let step = headers
                .get(STEP)
                .map(|id| String::from_utf8_lossy(id.as_bytes()).into_owned());
            let calling = Operation::Calling(kind.clone(), key.clone(), step);
            let reply = urls::call(&session, calling).await;
            if let Reply::Calling(entity, trace, waits, cause) = reply.ok_or_else(Fault::gone)?? {
                let held = waits.map(|waits| (entity, waits));
                caller = Caller { held, trace, cause };
            }
        }
        // The program's own span is a closer parent than that of its request.
        caller.trace = trace_of(headers).unwrap_or(caller.trace);
        if let Some(name) = headers.get(CAUSE).filter(|_| caller.cause.is_none()) {
            caller.cause = self.route_causes.find(name)?;
        }
        Ok(caller)
    }

    /// `POST URL/run`: starts a run unless it exists, and waits for its end (rule W34).
    pub(super) async fn run(
        &self,
        client: &EntityClient,
        session: Option<mpsc::Sender<Call>>,
        query: &str,
        headers: &HeaderMap,
        body: Vec<u8>,
    ) -> Result<AxumResponse, Fault> {
        let mut query = Query::new(query)?;
        let mut invocation = invocation(query.raw("job").unwrap_or_default(), &mut query, body)?;
        let waits = query.parse("wait")? != Some(false);
        let timeout = Some(super::waits::timeout(&mut query)?).filter(|_| waits);
        query.end()?;
        let kind = invocation.kind.parse().expect("the query has checked it");
        let caller = self
            .caller(session, headers, &kind, &invocation.key)
            .await?;
        let is_target = |held: &BlobRef| *held.kind() == kind && *held.key() == invocation.key;
        if caller
            .held
            .as_ref()
            .is_some_and(|(held, _)| is_target(held))
        {
            return Err(held_by_caller().into());
        }
        if invocation.trace == TraceContext::default() {
            invocation.trace = caller.trace;
        }
        let (idempotency_key, derives) = identity(headers);
        let request = RunRequest {
            invocation,
            idempotency_key: idempotency_key.map(|key| Bytes::copy_from_slice(key.as_bytes())),
            cause: caller.cause,
            derives,
            timeout,
        };
        let (job, outcome) = match blob::run(client, request).await {
            // It has waited for room until its timeout, so it must not get the 503 after which programs repeat a request.
            Err(error) if error.kind() == ErrorKind::Overloaded => {
                return Ok((StatusCode::TOO_MANY_REQUESTS, format!("{error}\n")).into_response());
            }
            started => started?,
        };
        let mut outcome = outcome_json(outcome);
        outcome["id"] = job.into();
        Ok(Reply::Json(outcome.to_string()).into_response())
    }

    /// On the caller's node. `session` is that of the URL, unless it is the secret one.
    pub(super) async fn call(
        &self,
        session: Option<mpsc::Sender<Call>>,
        query: &str,
        headers: &HeaderMap,
        body: Vec<u8>,
    ) -> Result<AxumResponse, Fault> {
        let mut query = Query::new(query)?;
        let (kind, key) = (query.kind()?, Bytes::from(query.key()?));
        query.end()?;
        let (idempotency_key, derives) = identity(headers);
        // With one, the layer repeats the call on the next owner.
        let idempotency_key = idempotency_key.cloned().unwrap_or_else(|| {
            let random = format!("{:032x}", urls::new_token());
            random.try_into().expect("digits are valid in a header")
        });
        let mut carried = HeaderMap::new();
        carried.insert(IDEMPOTENCY_KEY, idempotency_key);
        carried.insert(CONTENT_LENGTH, body.len().into());
        kinds::add_header(&mut carried, &kind);
        let caller = self.caller(session, headers, &kind, &key).await?;
        carried.extend(caller.held.as_ref().map(|(entity, _)| (HELD, held(entity))));
        add_trace(&caller.trace, &mut carried);
        let cause = caller.cause;
        let body = Bytes::from(body);
        let mut derived = cause
            .clone()
            .filter(|_| derives)
            .and_then(|cause| cause.next_call(kind.as_str(), &key, &message_type(&body), &body));
        let response = loop {
            let provenance = match &derived {
                Some(call) => {
                    let value = HeaderValue::from_maybe_shared(call.idempotency_key());
                    carried.insert(IDEMPOTENCY_KEY, value.expect("it is visible ASCII"));
                    call.provenance()
                }
                None => cause.as_ref().and_then(|cause| cause.provenance()),
            };
            carried.extend(provenance.map(|provenance| (CAUSE, provenance.to_header())));
            let response = self.send_call(&key, carried.clone(), &body).await?;
            let is_refused = response.status() == StatusCode::UNPROCESSABLE_ENTITY
                && response.headers().contains_key(EXECUTED);
            let Some(call) = derived.as_mut().filter(|_| is_refused) else {
                break response;
            };
            let (head, text) = response.into_parts();
            let text = text
                .collect()
                .await
                .map_err(|_| Fault::interrupted())?
                .to_bytes();
            if !call.change_ordinal(&String::from_utf8_lossy(&text)).await {
                break Response::from_parts(head, boxed(Full::new(text)));
            }
        };
        let (head, body) = response.into_parts();
        let mut response = AxumResponse::new(axum::body::Body::new(body));
        *response.status_mut() = head.status;
        let content_type = head.headers.get(CONTENT_TYPE).cloned();
        let headers = response.headers_mut();
        headers.extend(content_type.map(|value| (CONTENT_TYPE, value)));
        let is_handled = !head.headers.contains_key(EXECUTED);
        headers.extend(is_handled.then_some((HANDLED, HeaderValue::from_static("true"))));
        // The proxy's own 409 is for a call whose reply is lost.
        if is_handled || head.status == StatusCode::CONFLICT {
            derived.into_iter().for_each(DerivedCall::answered);
        }
        Ok(response)
    }

    async fn send_call(
        &self,
        key: &Bytes,
        headers: HeaderMap,
        body: &Bytes,
    ) -> Result<Response<Body>, Fault> {
        let request = Request::post(HANDLERS).extension(HasKind);
        let (mut head, ()) = request.body(()).expect("it is valid").into_parts();
        head.headers = headers;
        let routed = self.routed.get().and_then(std::sync::Weak::upgrade);
        let routed = routed.ok_or_else(Fault::not_owner)?;
        let body = boxed(Full::new(body.clone()));
        Ok(routed
            .call(key.clone(), &mut head, body, self.lock_timeout)
            .await)
    }

    /// On the owner.
    pub(super) async fn serve_call(
        self: Arc<Self>,
        entities: &Entities,
        shard: Shard,
        mut request: Request<Body>,
    ) -> Response<Body> {
        let kind = request.headers().get(KIND);
        let kind = kind.map_or(Some(KindName::default()), |kind| {
            kind.to_str().ok()?.parse().ok()
        });
        let Some(kind) = kind else {
            return Fault::invalid("the kind of the call").response(false, true);
        };
        let caller = request.headers_mut().remove(HELD);
        let provenance = request.headers_mut().remove(CAUSE);
        if let Some(provenance) = provenance.as_ref().and_then(Provenance::from_header) {
            request.extensions_mut().insert(provenance);
        }
        let entity = BlobRef::new(entities, &shard).with_kind(kind.clone());
        let cycle = async {
            match caller.as_ref().and_then(parse_held) {
                Some((kind, key)) => entity.find_cycle(&kind, &key).await,
                None => std::future::pending().await,
            }
        };
        let (sender, mut locked) = mpsc::channel(1);
        request.extensions_mut().insert(Locking(sender));
        request.extensions_mut().insert(FromProxy);
        let mut response = pin!(self.forward(entities, shard, kind, request));
        let error = tokio::select! {
            biased;
            response = &mut response => return response,
            _ = locked.recv() => None,
            error = cycle => Some(error),
        };
        locked.close();
        match error.filter(|_| locked.try_recv().is_err()) {
            Some(error) => {
                error_response(StatusCode::LOOP_DETECTED, None, false, error.to_string())
            }
            None => response.await,
        }
    }
}

/// The field `type` of a JSON object, as the SDKs send it. All other messages count as one type.
fn message_type(body: &[u8]) -> String {
    #[derive(Default, serde::Deserialize)]
    struct Envelope {
        r#type: String,
    }
    serde_json::from_slice::<Envelope>(body)
        .unwrap_or_default()
        .r#type
}

fn held(entity: &BlobRef) -> HeaderValue {
    let (kind, key) = (entity.kind().as_str(), entity.key());
    let text = format!("{kind}/{}", percent_encode(key, ESCAPED));
    text.try_into().expect("it is percent-encoded")
}

fn parse_held(value: &HeaderValue) -> Option<(KindName, Vec<u8>)> {
    let (kind, key) = value.to_str().ok()?.split_once('/')?;
    Some((kind.parse().ok()?, percent_decode_str(key).collect()))
}
