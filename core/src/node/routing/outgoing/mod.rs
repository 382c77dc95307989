//! The caller's side: finds the owner, sends the call, and retries as the shard moves, until the deadline.
//!
//! All attempts of a call share one id, and each is sent for one epoch of the shard. While that epoch is current, a retry
//! fetches a lost response. Once it has passed, no attempt sent for it can execute. See rules C1 to C7 and C10 in `docs/internals/protocol.md`.

use std::borrow::Cow;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tracing::Instrument;

use super::call_ids::{CallId, CallSlot};
use super::clocks::latest_after;
use super::incoming::{ServiceCall, acquire_failure, execute, execute_once, replace_reason};
use super::links::{self, CHECK_AFTER};
use super::messages::{CallRequest, CallResponse, CallTicket};
use super::timeouts::{RESPONSE_MARGIN, SERVICE_REGISTRATION_TIMEOUT};
use crate::api::guard::ShardGuard;
use crate::node::Node;
use crate::runtime::SpawnOnDrop;
use crate::telemetry::simulated;
use crate::telemetry::spans::{self, CallStats};
use crate::testing::mutants::{Mutant, mutated};
use crate::types::backoff::Backoff;
use crate::types::call::{Answer, CallError, Request, Target};
use crate::types::context::{Caller, Context};
use crate::types::ids::{ClusterId, Epoch, Instance, LogIndex, NodeId, PeerAddr, ShardId};
use crate::types::key::shard_of;
use crate::types::time::Time;
use abandon::abandoned;
use exchange::Exchange;

mod abandon;
mod exchange;

/// The backoff between attempts. Any change of routes cuts it short.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(50));
/// Backoff during a hand-over. Long, because thousands of calls may be waiting, and the next map wakes them anyway.
const HAND_OVER_BACKOFF: Duration = Duration::from_millis(500);
/// A rejection that took longer was held up by a pause or a cut, and says little about the next one (rule C10).
const MAX_REJECTION_TIME: Duration = Duration::from_millis(250);

/// A call that this node delivers.
pub(super) struct Delivery<'a> {
    pub(super) request: &'a Request,
    pub(super) caller: Caller,
    /// The deadline, on this node's clock.
    pub(super) until: Time,
    /// Set for a client's call, which has its own id and is delivered only for the epoch that the client names.
    pub(super) client: Option<ClientCall>,
}

impl Delivery<'_> {
    /// Rule C10: whether the response to another attempt might come too late, after a rejection that took `took`.
    fn is_too_late(&self, now: Time, took: Duration) -> bool {
        let took = took.min(MAX_REJECTION_TIME);
        let end = self.client.map_or(self.until, |client| client.respond_by);
        end.since(now) < took + RESPONSE_MARGIN.max(took / 4)
            && !mutated(Mutant::LastAttemptUnanswered)
    }

    fn context(&self) -> Context {
        Context {
            caller: self.caller.clone(),
            metadata: self.request.metadata.clone(),
        }
    }
}

/// The parameters that a client chose for its call.
#[derive(Clone, Copy)]
pub(super) struct ClientCall {
    pub(super) id: CallId,
    pub(super) cluster: ClusterId,
    pub(super) epoch: Epoch,
    /// The map from which the client took the epoch.
    pub(super) map: LogIndex,
    /// The time left until the client's deadline.
    pub(super) left: Duration,
    /// When this node responds at the latest. The client then tries another.
    pub(super) respond_by: Time,
}

/// The state of a call across its attempts.
pub(super) struct Progress {
    pub(super) waited_for: Cow<'static, str>,
    /// Whether an attempt is in flight or executing right now.
    pub(super) is_sent: bool,
    /// Set if an earlier attempt may have executed.
    pub(super) maybe_executed: Option<MaybeExecuted>,
    /// When the latest attempt began, or the one before it if that was redirected.
    attempt_begun: Time,
    /// The call's id, allocated when it is first sent to another node.
    slot: Option<CallSlot>,
    /// Until when to wait for the service to be registered. Set when an owner first reports it missing.
    service_until: Option<Time>,
    pub(super) stats: CallStats,
}

/// An attempt that may have executed.
#[derive(Clone, Debug)]
pub(super) struct MaybeExecuted {
    /// The epoch that it was sent for. While that epoch is current, the owner knows the outcome.
    pub(super) epoch: Epoch,
    pub(super) reason: String,
}

/// How a delivery ended.
pub(super) enum Delivered {
    Result(Result<Answer, CallError>),
    /// The shard's epoch differs from the one that the client named.
    EpochPassed,
}

/// The outcome of one attempt.
enum Attempt {
    Done(Result<Answer, CallError>),
    /// Not executed. Retry after a change or a backoff.
    Wait(Cow<'static, str>),
    /// Not executed: the owner does not serve the shard now.
    NotServing,
    /// Not executed: it arrived after the deadline that it named.
    Late,
    /// Not executed: a newer map than ours names this owner.
    Redirect(Owner),
    /// Not executed: the owner has no such service. No attempt with this id will execute under this epoch.
    NoSuchService(NodeId),
    /// May have executed, or may still execute. The owner knows the outcome for as long as it has the shard.
    Lost(MaybeExecuted),
    /// May have executed, and is no longer running.
    Interrupted(MaybeExecuted),
    /// The client must resend the call for the current epoch.
    EpochPassed,
    /// This node has left the cluster and will not learn of another owner.
    Stopped,
}

impl Attempt {
    fn wait(reason: &'static str) -> Self {
        Self::Wait(reason.into())
    }

    /// Waits for this node's routes to change, unless it has left and cannot expect that (rule M5).
    fn wait_for_routes(node: &Node, reason: &'static str) -> Self {
        match node.open_calls.are_closed() && !mutated(Mutant::LeftNodeAwaitsMap) {
            true => Self::Stopped,
            false => Self::wait(reason),
        }
    }
}

/// The target of an attempt.
#[derive(Clone)]
struct Owner {
    instance: Instance,
    epoch: Epoch,
    map: LogIndex,
}

impl Progress {
    pub(super) fn new(now: Time) -> Self {
        Self {
            waited_for: "a shard map".into(),
            is_sent: false,
            maybe_executed: None,
            attempt_begun: now,
            slot: None,
            service_until: None,
            stats: CallStats::begin(now),
        }
    }

    /// Returns `error`, which means "not executed", or an ambiguous error if an earlier attempt may have executed.
    fn final_error(self, error: CallError) -> CallError {
        match self.maybe_executed {
            Some(maybe_executed) => {
                CallError::Ambiguous(format!("{}; then: {error}", maybe_executed.reason))
            }
            None => error,
        }
    }

    /// Rule C6: handles an owner that has no such service. Returns whether to fail the call. Otherwise it is retried under a
    /// new id.
    fn record_missing_service(&mut self, delivery: &Delivery<'_>, now: Time) -> bool {
        self.slot = None;
        if !delivery.request.idempotent {
            // If an earlier attempt had executed, the owner would have returned its response.
            self.maybe_executed = None;
        }
        let timeout = match delivery.client {
            Some(_) => Duration::ZERO,
            None => SERVICE_REGISTRATION_TIMEOUT.min(delivery.until.since(now) / 2),
        };
        let until = *self.service_until.get_or_insert(now + timeout);
        now >= until && self.maybe_executed.is_none()
    }

    /// The error to return when the deadline has passed.
    pub(super) fn timed_out(mut self) -> CallError {
        if self.is_sent && self.maybe_executed.is_none() {
            return CallError::Ambiguous(
                "the deadline passed while the owner worked on it".to_owned(),
            );
        }
        let waited_for = std::mem::take(&mut self.waited_for).into_owned();
        self.final_error(CallError::Deadline { waited_for })
    }
}

/// Delivers the request to the owner of its shard and returns the response. `parent` is the call that the calling service is
/// serving, if any.
pub(crate) async fn call(
    node: &Arc<Node>,
    mut request: Request,
    parent: Option<&Context>,
) -> Result<Answer, CallError> {
    let caller = Caller::node(&node.instance.node);
    let span = spans::call(&caller.name, &mut request, parent);
    let reported = simulated::Call::begin(&request);
    // Pinned first, here and below: each wrapper would copy the future, which has kilobytes.
    let (result, stats) = {
        let call = pin!(call_for(node, request, caller));
        call.instrument(span.clone()).await
    };
    reported.end(&result);
    spans::record_outcome(&span, &result, stats);
    node.record_call(&result, &stats);
    result
}

/// Delivers a call of which this node is the origin.
async fn call_for(
    node: &Arc<Node>,
    request: Request,
    caller: Caller,
) -> (Result<Answer, CallError>, CallStats) {
    node.usage.record();
    let now = node.environment.now();
    let mut progress = Progress::new(now);
    if let Err(error) = request.check_size() {
        return (Err(error), progress.stats);
    }
    let delivery = Delivery {
        request: &request,
        caller,
        until: now + request.deadline,
        client: None,
    };
    let delivered = {
        let delivered = pin!(deliver(node, &delivery, &mut progress));
        node.environment.timeout(request.deadline, delivered).await
    };
    let stats = progress.stats;
    let result = match delivered {
        Some(Delivered::Result(Err(error))) if error.is_retryable() => {
            Err(progress.final_error(error))
        }
        Some(Delivered::Result(result)) => result,
        Some(Delivered::EpochPassed) | None => Err(progress.timed_out()),
    };
    (result, stats)
}

/// Retries until there is a result. The caller enforces the deadline by dropping the future.
pub(super) async fn deliver(
    node: &Arc<Node>,
    delivery: &Delivery<'_>,
    progress: &mut Progress,
) -> Delivered {
    let Some(_open) = node.open_calls.enter() else {
        return Delivered::Result(Err(CallError::Stopped));
    };
    let mut changes = node.changes.subscribe();
    let mut permit = None;
    let mut backoff = BACKOFF.first;
    let mut redirect = None;
    loop {
        if node.is_stopped() {
            return Delivered::Result(Err(CallError::Stopped));
        }
        changes.mark_unchanged();
        progress.is_sent = false;
        progress.stats.record_attempt(&node.environment);
        let attempt = attempt(node, delivery, progress, redirect.take()).await;
        let was_rejected = std::mem::take(&mut progress.is_sent)
            && matches!(attempt, Attempt::Wait(_) | Attempt::NotServing);
        let waits_for = match attempt {
            // While an earlier attempt's outcome is unknown, a retryable error must not end the call.
            Attempt::Done(Err(error))
                if progress.maybe_executed.is_some() && error.is_retryable() =>
            {
                format!("a node that can take it ({error})").into()
            }
            Attempt::Done(result) => return Delivered::Result(result),
            Attempt::EpochPassed => return Delivered::EpochPassed,
            Attempt::Stopped => return Delivered::Result(Err(CallError::Stopped)),
            Attempt::Redirect(owner) => {
                redirect = Some(owner);
                "the owner".into()
            }
            Attempt::Interrupted(maybe_executed) if !delivery.request.idempotent => {
                return Delivered::Result(Err(CallError::Ambiguous(maybe_executed.reason)));
            }
            Attempt::Interrupted(maybe_executed) | Attempt::Lost(maybe_executed) => {
                progress.maybe_executed = Some(maybe_executed);
                "an owner that responds".into()
            }
            Attempt::Wait(reason) => reason,
            Attempt::Late => "the owner, which received the call too late".into(),
            Attempt::NoSuchService(owner) => {
                let service = &delivery.request.service;
                if progress.record_missing_service(delivery, node.environment.now()) {
                    return Delivered::Result(Err(CallError::NoSuchService {
                        node: owner,
                        service: service.clone(),
                    }));
                }
                backoff = BACKOFF.max;
                format!("service {service:?} to be registered on {owner}").into()
            }
            Attempt::NotServing => {
                if node.routes.load().pending.is_some() {
                    backoff = HAND_OVER_BACKOFF;
                }
                "the shard to be served".into()
            }
        };
        replace_reason(&mut progress.waited_for, waits_for);
        let took = node.environment.now().since(progress.attempt_begun);
        if redirect.is_some() {
            // Follow one redirect at once. A second in a row backs off like any other retry.
            if std::mem::replace(&mut backoff, BACKOFF.max) != BACKOFF.max {
                continue;
            }
        }
        if permit.is_none() && progress.maybe_executed.is_none() {
            permit = node.waiting_calls.enter();
            if permit.is_none() {
                return Delivered::Result(Err(CallError::Overloaded(format!(
                    "{} calls are already waiting on this node",
                    crate::types::limits::MAX_WAITING_CALLS
                ))));
            }
        }
        let changed = node.environment.timeout(backoff, changes.changed()).await;
        backoff = if changed.is_some() {
            BACKOFF.first
        } else {
            BACKOFF.after(backoff)
        };
        progress.attempt_begun = node.environment.now();
        if was_rejected
            && progress.maybe_executed.is_none()
            && delivery.is_too_late(progress.attempt_begun, took)
        {
            if delivery.client.is_none() {
                node.environment.sleep_until(delivery.until).await;
            }
            let waited_for = progress.waited_for.to_string();
            return Delivered::Result(Err(CallError::Deadline { waited_for }));
        }
    }
}

/// Looks up the owner and makes one attempt.
async fn attempt(
    node: &Arc<Node>,
    delivery: &Delivery<'_>,
    progress: &mut Progress,
    redirect: Option<Owner>,
) -> Attempt {
    let routes = node.routes.load_full();
    let shards = routes.map.shards();
    if shards == 0 {
        return Attempt::wait_for_routes(node, "a shard map");
    }
    let (shard, key) = match &delivery.request.target {
        Target::Key(key) => (shard_of(key, shards), key.clone()),
        Target::Shard(shard) if shard.0 >= shards => {
            return Attempt::Done(Err(CallError::NoSuchShard {
                shard: *shard,
                shards,
            }));
        }
        Target::Shard(shard) => (*shard, Bytes::new()),
    };
    let known = routes.map.owner(shard).map(|instance| Owner {
        instance: instance.clone(),
        epoch: routes.map.epoch(shard),
        map: routes.map.index(),
    });
    let newer = redirect.filter(|owner| owner.map > routes.map.index());
    let owner = newer.or(known);
    let guard = ShardGuard::take(node, shard);
    let epoch = match (&guard, &owner) {
        (Some(guard), _) => guard.epoch(),
        (None, Some(owner)) => owner.epoch,
        (None, None) => routes.map.epoch(shard),
    };
    if let Some(stop) = check_epoch(node, delivery, progress, epoch, routes.map.index()) {
        return stop;
    }
    if let Some(guard) = guard {
        progress.stats.is_local = true;
        return call_local(node, delivery, progress, guard, key).await;
    }
    let is_reachable = |owner: &Owner| {
        let owner = &owner.instance.node;
        *owner != node.instance.node && !routes.unreachable.contains(owner)
    };
    if node.open_calls.are_closed() && !owner.as_ref().is_some_and(is_reachable) {
        return Attempt::Stopped;
    }
    let Some(owner) = owner else {
        return Attempt::wait("an owner of the shard");
    };
    if owner.instance.node == node.instance.node {
        let reason = acquire_failure(node, shard);
        return reason.map_or(Attempt::wait("the shard to be served here"), |reason| {
            Attempt::Wait(format!("{reason} ({})", node.instance.node).into())
        });
    }
    let Some(peer) = routes.addrs.get(&owner.instance.node).cloned() else {
        return Attempt::wait_for_routes(node, "the address of the owner");
    };
    if routes.unreachable.contains(&owner.instance.node) {
        return Attempt::wait("an owner that is reachable");
    }
    call_remote(node, delivery, progress, &peer, owner, (shard, key)).await
}

/// Rule C3: returns the attempt's outcome if the call must not be sent for this epoch.
fn check_epoch(
    node: &Node,
    delivery: &Delivery<'_>,
    progress: &Progress,
    epoch: Epoch,
    map: LogIndex,
) -> Option<Attempt> {
    let is_other = |cluster| {
        let ours = node.status.load().cluster;
        ours.is_some_and(|ours| ours != cluster)
    };
    if let Some(maybe_executed) = &progress.maybe_executed
        && maybe_executed.epoch < epoch
        && !delivery.request.idempotent
    {
        // The earlier attempt can no longer execute, and no node knows its outcome.
        return Some(Attempt::Interrupted(maybe_executed.clone()));
    }
    match &delivery.client {
        Some(_) if mutated(Mutant::CallsForAnyEpoch) => None,
        Some(client) if client.epoch < epoch || is_other(client.cluster) => {
            Some(Attempt::EpochPassed)
        }
        Some(client) if client.epoch > epoch || client.map > map => Some(Attempt::wait_for_routes(
            node,
            "the shard map that the client has",
        )),
        _ => None,
    }
}

async fn call_local(
    node: &Arc<Node>,
    delivery: &Delivery<'_>,
    progress: &mut Progress,
    guard: ShardGuard,
    key: Bytes,
) -> Attempt {
    let (shard, epoch) = (guard.shard(), guard.epoch());
    let call = ServiceCall {
        service: node.service(&delivery.request.service),
        key,
        body: delivery.request.body.clone(),
        from: node.instance.node.clone(),
        context: delivery.context(),
        until: delivery.until,
    };
    progress.is_sent = true;
    let response = match &delivery.client {
        Some(client) => {
            let ticket = CallTicket {
                id: client.id,
                epoch,
                until: delivery.until,
                idempotent: delivery.request.idempotent,
            };
            // Keep executing if this future is dropped: a duplicate may arrive through another node and need the response.
            let (node, own) = (node.clone(), node.clone());
            let retain_until = latest_after(node.environment.now(), client.left);
            let executed =
                async move { execute_once(&own, guard, call, &ticket, retain_until).await };
            SpawnOnDrop::new(node.environment.clone(), executed).await
        }
        None => execute(node, guard, call).await,
    };
    let owner = Owner {
        instance: node.instance.clone(),
        epoch,
        map: LogIndex(0),
    };
    interpret(owner, shard, response)
}

async fn call_remote(
    node: &Arc<Node>,
    delivery: &Delivery<'_>,
    progress: &mut Progress,
    peer: &PeerAddr,
    owner: Owner,
    (shard, key): (ShardId, Bytes),
) -> Attempt {
    let id = match &delivery.client {
        Some(client) => client.id,
        None => {
            let slot = progress.slot.get_or_insert_with(|| node.caller.begin());
            slot.id()
        }
    };
    let message = CallRequest {
        service: &delivery.request.service,
        shard,
        key,
        body: delivery.request.body.clone(),
        map: owner.map,
        // Set when it is sent.
        time_left_us: 0,
    };
    let name = &owner.instance.node;
    let via = node.calls.detours().relay(name);
    // A call with a short deadline must start the check, too: later ones benefit.
    let check_after = CHECK_AFTER.min(delivery.request.deadline / 2);
    let mut exchange = Exchange {
        via: via.as_ref(),
        is_sent: &mut progress.is_sent,
    };
    let result = {
        let rerouted = pin!(links::rerouted(node, name, via.as_ref(), check_after));
        let is_repeatable = delivery.request.idempotent
            || delivery.request.is_repeated_by_caller && !mutated(Mutant::RepeatableCallWaits);
        let abandoned = pin!(abandoned(node, shard, &owner, peer, is_repeatable));
        let exchanged = pin!(exchange.run(node, delivery, peer, &owner, id, message));
        tokio::select! {
            biased;
            result = exchanged => result,
            reason = abandoned => Err(reason),
            () = rerouted => Err(format!("the route to {name} changed")),
        }
    };
    match (&result, &via) {
        (Ok(_), None) => {}
        (Ok(_), Some(_)) => {
            node.counters.add("calls sent through a relay");
        }
        (Err(_), _) => links::check(node, name),
    }
    let is_sent = progress.is_sent;
    if result.is_err() && !is_sent && node.open_calls.are_closed() {
        // The owner is gone too, and a node that has left does not learn of its successor.
        return Attempt::Stopped;
    }
    match result {
        Ok(response) => interpret(owner, shard, response),
        Err(reason) if !is_sent => Attempt::Wait(
            format!(
                "an owner that is reachable ({}: {reason})",
                owner.instance.node
            )
            .into(),
        ),
        Err(reason) => Attempt::Lost(MaybeExecuted {
            epoch: owner.epoch,
            reason,
        }),
    }
}

/// Maps the owner's response to the attempt's outcome.
fn interpret(owner: Owner, shard: ShardId, response: CallResponse) -> Attempt {
    let node = owner.instance.node;
    match response {
        CallResponse::Answer { epoch, body } => Attempt::Done(Ok(Answer {
            body,
            owner: node,
            epoch,
            shard,
        })),
        CallResponse::ServiceError(error) => Attempt::Done(Err(CallError::Service(error))),
        CallResponse::NotOwner {
            owner: Some(instance),
            epoch,
            map,
        } if map > owner.map => Attempt::Redirect(Owner {
            instance,
            epoch,
            map,
        }),
        CallResponse::NotOwner { .. } => Attempt::wait("a newer shard map"),
        CallResponse::NotServing => Attempt::NotServing,
        CallResponse::NotYetServing(reason) => Attempt::Wait(format!("{reason} ({node})").into()),
        CallResponse::Overloaded => Attempt::Done(Err(CallError::Overloaded(format!(
            "too many calls are waiting on {node}"
        )))),
        CallResponse::NoSuchService => Attempt::NoSuchService(node),
        CallResponse::Interrupted(reason) => Attempt::Interrupted(MaybeExecuted {
            epoch: owner.epoch,
            reason,
        }),
        CallResponse::Failed(reason) => Attempt::Done(Err(CallError::Ambiguous(reason))),
        CallResponse::Ended if mutated(Mutant::LateAttemptEndsCall) => {
            let waited_for = "the owner".to_owned();
            Attempt::Done(Err(CallError::Deadline { waited_for }))
        }
        // Rule C4: our reading of the owner's clock may have been delayed, and this response has brought a new one.
        CallResponse::Ended => Attempt::Late,
    }
}
