//! The caller's side: find the owner, ask it, follow the shard where it goes, until the deadline.
//!
//! All copies of a call have one identity, and each is sent for one epoch of its shard. While that epoch stands, a lost
//! answer is asked for again; when it has passed, nothing that was sent for it is executed any more. "Calls" in
//! `docs/protocol.md` has the rules.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tracing::Instrument;

use super::call_ids::{CallId, CallSlot};
use super::clocks::latest_after;
use super::incoming::{ServiceCall, acquire_failure, execute, execute_once};
use super::links::{self, CHECK_AFTER};
use super::messages::{CallRequest, CallResponse, CallTicket};
use super::timeouts::SERVICE_REGISTRATION_TIMEOUT;
use crate::api::guard::ShardGuard;
use crate::node::Node;
use crate::runtime::SpawnOnDrop;
use crate::telemetry::spans::{self, CallStats};
use crate::testing::mutants::{Mutant, mutated};
use crate::types::call::{Answer, CallError, Request, Target};
use crate::types::context::{Caller, Context};
use crate::types::ids::{ClusterId, Epoch, Instance, LogIndex, NodeId, PeerAddr, ShardId};
use crate::types::key::shard_of;
use crate::types::time::Time;
use abandon::abandoned;
use exchange::Exchange;

mod abandon;
mod exchange;

/// First pause before the same owner is asked again; doubles up to [`MAX_BACKOFF`]. Any change of routes ends it.
const INITIAL_BACKOFF: Duration = Duration::from_millis(2);
/// Longest pause between two attempts.
const MAX_BACKOFF: Duration = Duration::from_millis(50);
/// The same while the shard is being handed over: the next map ends it. Thousands of calls may wait for that.
const HAND_OVER_BACKOFF: Duration = Duration::from_millis(500);

/// A call that this node delivers.
pub(super) struct Delivery<'a> {
    pub(super) request: &'a Request,
    pub(super) caller: Caller,
    /// When it ends, done or not, on this node's clock.
    pub(super) until: Time,
    /// A client's call: it comes with an identity, and is delivered for the epoch that the client names, or not at all.
    pub(super) client: Option<ClientCall>,
}

impl Delivery<'_> {
    fn context(&self) -> Context {
        Context {
            caller: self.caller.clone(),
            metadata: self.request.metadata.clone(),
        }
    }
}

/// What a client says of its call.
#[derive(Clone, Copy)]
pub(super) struct ClientCall {
    pub(super) id: CallId,
    pub(super) cluster: ClusterId,
    pub(super) epoch: Epoch,
    /// The map by which the client knows the epoch.
    pub(super) map: LogIndex,
    /// How long it waits yet at most.
    pub(super) left: Duration,
}

/// How far a call has come.
pub(super) struct Progress {
    pub(super) waited_for: Cow<'static, str>,
    /// Whether a copy is on its way or being executed, at this moment.
    pub(super) is_sent: bool,
    /// An earlier copy may have been executed.
    pub(super) maybe_executed: Option<MaybeExecuted>,
    /// Identity of a call that was sent to another node.
    slot: Option<CallSlot>,
    /// Once an owner had no service of this name: until when there may yet be one.
    service_until: Option<Time>,
    pub(super) stats: CallStats,
}

/// A copy that may have been executed.
#[derive(Clone, Debug)]
pub(super) struct MaybeExecuted {
    /// For which epoch it was sent: while that stands, the owner can still tell.
    pub(super) epoch: Epoch,
    pub(super) reason: String,
}

/// How a delivery ended.
pub(super) enum Delivered {
    Result(Result<Answer, CallError>),
    /// The shard has another epoch than the client's call was sent for.
    EpochPassed,
}

/// What one attempt led to.
enum Attempt {
    Done(Result<Answer, CallError>),
    /// Certainly not executed: wait for a change, then look again.
    Wait(Cow<'static, str>),
    /// Certainly not executed: the owner does not serve the shard now.
    NotServing,
    /// Certainly not executed: this run owns the shard by a newer map than ours.
    Redirect(Owner),
    /// Certainly not executed, and no copy of this identity will be under this epoch: the owner has no such service.
    NoSuchService(NodeId),
    /// It may have been executed, or be executed yet. The owner can tell as long as it has the shard.
    Lost(MaybeExecuted),
    /// It may have been executed, and has ended.
    Interrupted(MaybeExecuted),
    /// The client must send it anew.
    EpochPassed,
    /// This node has left, and hears of no other owner any more.
    Stopped,
}

impl Attempt {
    fn wait(reason: &'static str) -> Self {
        Self::Wait(reason.into())
    }
}

/// Whom to ask.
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
            slot: None,
            service_until: None,
            stats: CallStats::begin(now),
        }
    }

    /// The error of a call that was certainly not executed, unless an earlier copy may have been.
    fn final_error(self, error: CallError) -> CallError {
        match self.maybe_executed {
            Some(maybe_executed) => {
                CallError::Ambiguous(format!("{}; then: {error}", maybe_executed.reason))
            }
            None => error,
        }
    }

    /// Rule C6, for an owner that has no such service: whether the caller is to hear of it. Otherwise it is asked again, by a new
    /// call.
    fn record_missing_service(&mut self, delivery: &Delivery<'_>, now: Time) -> bool {
        self.slot = None;
        if !delivery.request.idempotent {
            // Had an earlier copy been executed, the owner would have given its answer.
            self.maybe_executed = None;
        }
        let timeout = match delivery.client {
            Some(_) => Duration::ZERO,
            None => SERVICE_REGISTRATION_TIMEOUT.min(delivery.until.since(now) / 2),
        };
        let until = *self.service_until.get_or_insert(now + timeout);
        now >= until && self.maybe_executed.is_none()
    }

    /// What the caller is told when its time is up.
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

/// Delivers the request to the owner of its shard and brings back the answer.
pub(crate) async fn call(
    node: &Arc<Node>,
    mut request: Request,
    parent: Option<&Context>,
) -> Result<Answer, CallError> {
    let caller = Caller::node(&node.instance.node);
    let span = spans::call(&caller.name, &mut request, parent);
    let (result, stats) = call_for(node, request, caller)
        .instrument(span.clone())
        .await;
    spans::record_outcome(&span, &result, stats);
    node.record_call(&result, &stats);
    result
}

/// The same for somebody else, with this node as the origin.
pub(super) async fn call_for(
    node: &Arc<Node>,
    request: Request,
    caller: Caller,
) -> (Result<Answer, CallError>, CallStats) {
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
    let delivered = deliver(node, &delivery, &mut progress);
    let delivered = node.environment.timeout(request.deadline, delivered).await;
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

/// Tries until there is a result. To be ended from outside when the call's time is up.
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
    let mut backoff = INITIAL_BACKOFF;
    let mut redirect = None;
    loop {
        if node.is_stopped() {
            return Delivered::Result(Err(CallError::Stopped));
        }
        changes.mark_unchanged();
        progress.is_sent = false;
        progress.stats.record_attempt(&node.environment);
        let attempt = attempt(node, delivery, progress, redirect.take()).await;
        progress.is_sent = false;
        progress.waited_for = match attempt {
            // A copy that may have been executed, or may be yet, is not given up for an obstacle in the way of another.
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
                "an owner that answers".into()
            }
            Attempt::Wait(reason) => reason,
            Attempt::NoSuchService(owner) => {
                let service = &delivery.request.service;
                if progress.record_missing_service(delivery, node.environment.now()) {
                    return Delivered::Result(Err(CallError::NoSuchService {
                        node: owner,
                        service: service.clone(),
                    }));
                }
                backoff = MAX_BACKOFF;
                format!("service {service:?} to be registered on {owner}").into()
            }
            Attempt::NotServing => {
                if node.routes.load().pending.is_some() {
                    backoff = HAND_OVER_BACKOFF;
                }
                "the shard to be served".into()
            }
        };
        if redirect.is_some() {
            // One hop more; a second redirect in a row waits like everything else.
            if std::mem::replace(&mut backoff, MAX_BACKOFF) != MAX_BACKOFF {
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
            INITIAL_BACKOFF
        } else {
            (backoff * 2).min(MAX_BACKOFF)
        };
    }
}

/// Looks up the owner and asks it, once.
async fn attempt(
    node: &Arc<Node>,
    delivery: &Delivery<'_>,
    progress: &mut Progress,
    redirect: Option<Owner>,
) -> Attempt {
    let routes = node.routes.load_full();
    let shards = routes.map.shards();
    if shards == 0 {
        return Attempt::wait("a shard map");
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
        return Attempt::wait("the address of the owner");
    };
    if routes.unreachable.contains(&owner.instance.node) {
        return Attempt::wait("an owner that is reachable");
    }
    call_remote(node, delivery, progress, &peer, owner, (shard, key)).await
}

/// Rule C3: whether the call may be sent for this epoch of its shard.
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
        // Nobody can tell any more, and nobody executes it any more.
        return Some(Attempt::Interrupted(maybe_executed.clone()));
    }
    match &delivery.client {
        Some(_) if mutated(Mutant::CallsForAnyEpoch) => None,
        Some(client) if client.epoch < epoch || is_other(client.cluster) => {
            Some(Attempt::EpochPassed)
        }
        Some(client) if client.epoch > epoch || client.map > map => {
            Some(Attempt::wait("the shard map that the client has"))
        }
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
            // Copies of it may come by way of other nodes, and ask for the answer when this one is given up.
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
        service: delivery.request.service.clone(),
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
        is_exact: true,
        is_sent: &mut progress.is_sent,
    };
    let result = tokio::select! {
        biased;
        result = exchange.run(node, delivery, peer, &owner, id, message) => result,
        reason = abandoned(node, shard, &owner, peer, delivery.request.idempotent) => Err(reason),
        () = links::rerouted(node, name, via.as_ref(), check_after) => {
            Err(format!("the route to {name} changed"))
        }
    };
    match (&result, &via) {
        (Ok(_), None) => {}
        (Ok(_), Some(_)) => {
            node.counters.add("calls sent through a relay");
        }
        (Err(_), _) => links::check(node, name),
    }
    let (is_exact, is_sent) = (exchange.is_exact, progress.is_sent);
    if result.is_err() && !is_sent && node.open_calls.are_closed() {
        // The owner has gone, too: a node that has left does not hear of that.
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
        Err(reason) => {
            let maybe_executed = MaybeExecuted {
                epoch: owner.epoch,
                reason,
            };
            match is_exact {
                true => Attempt::Lost(maybe_executed),
                false => Attempt::Interrupted(maybe_executed),
            }
        }
    }
}

/// What the owner's word means.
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
        // Its clock is a little ahead of what we know of it.
        CallResponse::Ended => Attempt::Done(Err(CallError::Deadline {
            waited_for: "the owner, until its time was up".to_owned(),
        })),
    }
}
