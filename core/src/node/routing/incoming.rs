//! The owner's side of a call: waits for the shard if it is about to be served, runs the service, and responds.

use std::borrow::Cow;
use std::future::{Future, poll_fn};
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use tracing::Instrument;

use super::clocks::latest_after;
use super::dedup::Arrival;
use super::messages::{CallRequest, CallResponse, CallTicket, TimedResponse};
use crate::api::guard::ShardGuard;
use crate::api::handle::Cluster;
use crate::api::service::{ErasedService, ServiceError, ServiceRequest};
use crate::node::Node;
use crate::node::rpc::proposals;
use crate::telemetry::spans;
use crate::testing::mutants::{Mutant, mutated};
use crate::transport::Peer;
use crate::types::context::Context;
use crate::types::ids::{Epoch, NodeId, ShardId};
use crate::types::limits::MAX_REQUEST_BYTES;
use crate::types::time::Time;
use crate::types::work::Worked;
use crate::wire::{Encoded, decode_shared};

/// How long a call waits for a shard that this node is about to serve. Short, because if this node dies meanwhile, the caller
/// cannot know that the call did not execute.
const SHARD_WAIT_TIMEOUT: Duration = Duration::from_millis(100);
/// That wait also takes at most one part in this many of the call's remaining time, so that the rejection arrives in time (rule C10).
const SHARD_WAIT_SHARE: u32 = 8;
/// Part of the reason of each call that waits for a shard whose `acquire` hook fails.
const ACQUIRE_FAILS: &str = "to be acquired, which fails";

/// Serves one call from a peer. Returns `None` if the request is malformed.
pub(crate) async fn serve(node: &Arc<Node>, from: &Peer, request: &Bytes) -> Option<Encoded> {
    let sender = &from.instance.node;
    let (request, ticket, context): (CallRequest, CallTicket, Context) = decode_shared(request)?;
    let response = respond(node, sender, request, context, &ticket).await;
    let response: TimedResponse = (node.clock_reading(), response);
    let body = match &response.1 {
        CallResponse::Answer { body, .. } => Some(body),
        _ => None,
    };
    Some(Encoded::around(&response, body))
}

async fn respond(
    node: &Arc<Node>,
    from: &NodeId,
    request: CallRequest<'_>,
    context: Context,
    ticket: &CallTicket,
) -> CallResponse {
    let (now, until) = (node.environment.now(), ticket.until);
    if now >= until && !mutated(Mutant::CallsWithoutEnd) {
        return CallResponse::Ended;
    }
    let retain_until = latest_after(now, Duration::from_micros(request.time_left_us));
    let guard = match enter(node, &request, ticket).await {
        Ok(guard) => guard,
        Err(rejection) => return rejection,
    };
    let call = ServiceCall {
        service: node.service(request.service),
        key: request.key,
        body: request.body,
        from: from.clone(),
        context,
        until,
    };
    execute_once(node, guard, call, ticket, retain_until).await
}

/// Takes a guard on the shard, waiting for it if this node is about to serve it.
async fn enter(
    node: &Arc<Node>,
    request: &CallRequest<'_>,
    ticket: &CallTicket,
) -> Result<ShardGuard, CallResponse> {
    // Rule C3. If the ticket names a later epoch than ours, this node is behind and will soon get the shard again.
    let take = || {
        let guard = ShardGuard::take(node, request.shard)?;
        (guard.epoch() == ticket.epoch || mutated(Mutant::CallsForAnyEpoch)).then_some(guard)
    };
    if let Some(guard) = take() {
        return Ok(guard);
    }
    let Some(_permit) = node.waiting_calls.enter() else {
        return Err(CallResponse::Overloaded);
    };
    let wait = async {
        let mut changes = node.changes.subscribe();
        loop {
            if let Some(guard) = take() {
                return Ok(guard);
            }
            let routes = node.routes.load_full();
            let (owner, epoch) = (
                routes.map.owner(request.shard),
                routes.map.epoch(request.shard),
            );
            let is_mine = owner == Some(&node.instance);
            if routes.map.index() >= request.map && !is_mine || ticket.epoch < epoch {
                return Err(CallResponse::NotOwner {
                    owner: owner.cloned(),
                    epoch,
                    map: routes.map.index(),
                });
            }
            if is_mine && routes.pending.is_some() && !node.table.load().is_open(request.shard) {
                // Most likely being handed over. The caller waits for the next map on its own node.
                return Err(CallResponse::NotServing);
            }
            if changes.changed().await.is_err() {
                return Err(CallResponse::NotServing);
            }
        }
    };
    let left = ticket.until.since(node.environment.now());
    let timeout = SHARD_WAIT_TIMEOUT.min(match mutated(Mutant::RejectionComesLate) {
        true => left,
        false => left / SHARD_WAIT_SHARE,
    });
    let waited = node.environment.timeout(timeout, wait).await;
    waited.unwrap_or_else(|| {
        let reason = acquire_failure(node, request.shard);
        Err(reason.map_or(CallResponse::NotServing, CallResponse::NotYetServing))
    })
}

/// Why this node cannot acquire the shard, worded as what the call is waiting for.
pub(super) fn acquire_failure(node: &Node, shard: ShardId) -> Option<String> {
    let reason = &node.unacquired.reason(shard)?.summary;
    Some(format!("shard {shard} {ACQUIRE_FAILS}: {reason}"))
}

/// Replaces what a call is waiting for. A hook's failure stays in the text, because it is usually the cause of the later waits.
pub(crate) fn replace_reason(reason: &mut Cow<'static, str>, next: Cow<'static, str>) {
    const EARLIER: &str = ", and earlier for ";
    *reason = if reason.contains(ACQUIRE_FAILS) && !next.contains(ACQUIRE_FAILS) {
        let failure = reason.split_once(EARLIER).map_or(&**reason, |(_, it)| it);
        format!("{next}{EARLIER}{failure}").into()
    } else {
        next
    };
}

/// A request for a service, local or remote.
pub(super) struct ServiceCall {
    /// `None` if this node has no service of that name.
    pub(super) service: Option<Arc<dyn ErasedService>>,
    pub(super) key: Bytes,
    pub(super) body: Bytes,
    pub(super) from: NodeId,
    pub(super) context: Context,
    /// The deadline, on this node's clock.
    pub(super) until: Time,
}

/// Runs the service for the first attempt of a call, and gives duplicates the same response (rule C2). No attempt of the call
/// has a deadline after `retain_until`.
pub(super) async fn execute_once(
    node: &Arc<Node>,
    guard: ShardGuard,
    call: ServiceCall,
    ticket: &CallTicket,
    retain_until: Time,
) -> CallResponse {
    let now = node.environment.now();
    match node.dedup.begin(ticket, now, retain_until) {
        Arrival::Respond(response) => response,
        Arrival::InFlight(waiting) => {
            // The executing attempt has its own guard.
            drop(guard);
            let left = call.until.since(node.environment.now());
            let response = node.environment.timeout(left, waiting.response()).await;
            response.unwrap_or(CallResponse::Ended)
        }
        Arrival::First(execution) => {
            let response = tokio::select! {
                biased;
                response = execute(node, guard, call) => response,
                () = execution.superseded() => CallResponse::Ended,
            };
            execution.complete(response.clone());
            response
        }
    }
}

/// Runs the service under the guard, until the guard ends or the call's deadline passes.
pub(super) async fn execute(
    node: &Arc<Node>,
    guard: ShardGuard,
    call: ServiceCall,
) -> CallResponse {
    let Some(service) = call.service else {
        return CallResponse::NoSuchService;
    };
    let (shard, epoch, until) = (guard.shard(), guard.epoch(), call.until);
    let guard = match service.resumes() {
        true => guard.resumable(until.since(node.environment.now())),
        false => guard,
    };
    let span = spans::serve(&node.instance.node, shard, epoch, &call.context);
    let serve = |guard| {
        service.call(ServiceRequest {
            guard,
            key: call.key,
            body: call.body,
            from: call.from,
            time_left: until.since(node.environment.now()),
            cluster: Cluster::for_call(node, call.context),
        })
    };
    match work(node, guard, until, serve).instrument(span).await {
        Worked::Done(Ok(body)) if body.len() > MAX_REQUEST_BYTES => too_large(&body, "answer"),
        Worked::Done(Ok(body)) => CallResponse::Answer { epoch, body },
        Worked::Done(Err(ServiceError(error))) if error.len() > MAX_REQUEST_BYTES => {
            too_large(&error, "error")
        }
        Worked::Done(Err(ServiceError(error))) => CallResponse::ServiceError(error),
        Worked::Panicked => panicked(node, shard, epoch),
        Worked::NotBegun => {
            let reason = "an earlier write on the shard, whose outcome is not known yet";
            CallResponse::NotYetServing(reason.to_owned())
        }
        Worked::TimeUp => {
            CallResponse::Failed("the deadline passed while the owner worked on it".to_owned())
        }
        Worked::ShardLost => CallResponse::Interrupted(
            "the owner lost the shard while it worked on the request".to_owned(),
        ),
    }
}

/// Runs the future that `begin` returns, until the guard ends or `until` passes. First settles the shard's open writes (rule
/// C5).
pub(crate) async fn work<F: Future>(
    node: &Arc<Node>,
    guard: ShardGuard,
    until: Time,
    begin: impl FnOnce(ShardGuard) -> F,
) -> Worked<F::Output> {
    let (shard, watch, environment) = (guard.shard(), guard.watch(), &node.environment);
    let settled = tokio::select! {
        biased;
        settled = proposals::settle(node, shard, until) => settled,
        () = watch.ended() => false,
    };
    if !settled {
        return Worked::NotBegun;
    }
    let started_at = node.metrics.begin(environment);
    // `begin` is called inside the future, so that a panic before the first await is caught too.
    let work = AssertUnwindSafe(async move { begin(guard).await }).catch_unwind();
    let mut work = pin!(work);
    // Checked before every poll: a suspended process may resume long after the deadline, and before its timers fire (rule C4).
    let is_expired = |now| now >= until && !mutated(Mutant::CallsWithoutEnd);
    let mut busy = Duration::ZERO;
    let ended = {
        let work = pin!(poll_fn(|cx| {
            let now = environment.now();
            if is_expired(now) {
                return Poll::Ready(None);
            }
            let polled = work.as_mut().poll(cx).map(Some);
            busy += environment.now().since(now);
            polled
        }));
        tokio::select! {
            biased;
            done = watch.run(work) => done.flatten(),
            () = environment.sleep_until(until), if !mutated(Mutant::CallsWithoutEnd) => None,
        }
    };
    let worked = match ended {
        Some(Ok(done)) => Worked::Done(done),
        Some(Err(_)) => Worked::Panicked,
        None if is_expired(environment.now()) => Worked::TimeUp,
        None => Worked::ShardLost,
    };
    watch.record_work(busy);
    node.traffic.record_served();
    node.supervisor.note_progress();
    node.metrics
        .record_request(environment, started_at, &worked);
    worked
}

fn too_large(body: &Bytes, what: &str) -> CallResponse {
    CallResponse::Failed(format!(
        "it was executed, but the service's {what} has {} bytes, and at most {MAX_REQUEST_BYTES} can be sent",
        body.len()
    ))
}

fn panicked(node: &Node, shard: ShardId, epoch: Epoch) -> CallResponse {
    node.counters.add("service panics");
    tracing::error!(node = %node.instance, %shard, %epoch, "the service panicked");
    CallResponse::Failed("the service panicked".to_owned())
}
