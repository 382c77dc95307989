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

use super::call_ids::{CallId, Ticket};
use super::clocks::latest_after;
use super::incoming::{ServiceCall, execute, execute_once, why_not_acquired};
use super::links::{self, CHECK_AFTER};
use super::messages::{CallRequest, CallResponse, CallTicket};
use crate::api::guard::ShardGuard;
use crate::node::{Node, OpenCalls};
use crate::runtime::GoesOn;
use crate::telemetry::spans::{self, Effort};
use crate::testing::mutants::{Mutant, mutated};
use crate::types::call::{Answer, CallError, Request, Target};
use crate::types::context::{Caller, Context};
use crate::types::ids::{ClusterId, Epoch, Instance, LogIndex, NodeId, PeerAddr, ShardId};
use crate::types::key::shard_of;
use crate::types::time::Time;
use abandon::given_up;
use exchange::Exchange;

mod abandon;
mod exchange;

/// First pause before the same owner is asked again; doubles up to [`PAUSE_MAX`]. Any change of routes ends it.
const PAUSE: Duration = Duration::from_millis(2);
/// Longest pause between two attempts.
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// The same while the shard is being handed over: the next map ends it. Thousands of calls may wait for that.
const PAUSE_IN_HAND_OVER: Duration = Duration::from_millis(500);
/// How long an owner that has no service of the call's name is asked again: after a restart its program may register it a little
/// later than its node serves shards (rule C6).
pub(crate) const SERVICE_WITHIN: Duration = Duration::from_secs(1);
/// How long an owner may take to say what its clock shows, before it is asked again.
const CLOCK_WITHIN: Duration = Duration::from_millis(500);
/// How long the answer of a former owner is waited for. It has drained before the shard got another epoch: if it lives, its
/// answer is on its way. The same goes for a node that got another address: what it had sent from the former one is on its way.
pub(crate) const LAST_WORD_WITHIN: Duration = Duration::from_millis(100);

/// A call that this node delivers.
pub(super) struct Delivery<'a> {
    pub(super) request: &'a Request,
    pub(super) caller: Caller,
    /// When it ends, done or not, on this node's clock.
    pub(super) until: Time,
    /// A client's call: it comes with an identity, and is delivered for the epoch that the client names, or not at all.
    pub(super) client: Option<ClientAim>,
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
pub(super) struct ClientAim {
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
    pub(super) perhaps: Option<Perhaps>,
    /// Identity of a call that was sent to another node.
    ticket: Option<Ticket>,
    /// Once an owner had no service of this name: until when there may yet be one.
    service_until: Option<Time>,
    pub(super) effort: Effort,
}

/// A copy that may have been executed.
#[derive(Clone, Debug)]
pub(super) struct Perhaps {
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
    Lost(Perhaps),
    /// It may have been executed, and has ended.
    Interrupted(Perhaps),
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
            perhaps: None,
            ticket: None,
            service_until: None,
            effort: Effort::begin(now),
        }
    }

    /// The error of a call that was certainly not executed, unless an earlier copy may have been.
    fn ended(self, error: CallError) -> CallError {
        match self.perhaps {
            Some(perhaps) => CallError::Ambiguous(format!("{}; then: {error}", perhaps.reason)),
            None => error,
        }
    }

    /// Rule C6, for an owner that has no such service: whether the caller is to hear of it. Otherwise it is asked again, by a new
    /// call.
    fn note_no_service(&mut self, delivery: &Delivery<'_>, now: Time) -> bool {
        self.ticket = None;
        if !delivery.request.idempotent {
            // Had an earlier copy been executed, the owner would have given its answer.
            self.perhaps = None;
        }
        let patience = match delivery.client {
            Some(_) => Duration::ZERO,
            None => SERVICE_WITHIN.min(delivery.until.since(now) / 2),
        };
        let until = *self.service_until.get_or_insert(now + patience);
        now >= until && self.perhaps.is_none()
    }

    /// What the caller is told when its time is up.
    pub(super) fn timed_out(mut self) -> CallError {
        if self.is_sent && self.perhaps.is_none() {
            return CallError::Ambiguous(
                "the deadline passed while the owner worked on it".to_owned(),
            );
        }
        let waited_for = std::mem::take(&mut self.waited_for).into_owned();
        self.ended(CallError::Deadline { waited_for })
    }
}

/// Delivers the request to the owner of its shard and brings back the answer.
pub(crate) async fn call(
    node: &Arc<Node>,
    mut request: Request,
    made_for: Option<&Context>,
) -> Result<Answer, CallError> {
    let caller = Caller::node(&node.instance.node);
    let span = spans::call(&caller.name, &mut request, made_for);
    let (result, effort) = call_for(node, request, caller)
        .instrument(span.clone())
        .await;
    spans::ended(&span, &result, effort);
    node.called(&result, &effort);
    result
}

/// The same for somebody else, with this node as the origin.
pub(super) async fn call_for(
    node: &Arc<Node>,
    request: Request,
    caller: Caller,
) -> (Result<Answer, CallError>, Effort) {
    let now = node.environment.now();
    let mut progress = Progress::new(now);
    if let Err(error) = request.check_size() {
        return (Err(error), progress.effort);
    }
    let delivery = Delivery {
        request: &request,
        caller,
        until: now + request.deadline,
        client: None,
    };
    let delivered = deliver(node, &delivery, &mut progress);
    let delivered = node.environment.timeout(request.deadline, delivered).await;
    let effort = progress.effort;
    let result = match delivered {
        Some(Delivered::Result(Err(error))) if error.is_retryable() => Err(progress.ended(error)),
        Some(Delivered::Result(result)) => result,
        Some(Delivered::EpochPassed) | None => Err(progress.timed_out()),
    };
    (result, effort)
}

/// Tries until there is a result. To be ended from outside when the call's time is up.
pub(super) async fn deliver(
    node: &Arc<Node>,
    delivery: &Delivery<'_>,
    progress: &mut Progress,
) -> Delivered {
    let Some(_open) = OpenCalls::enter(node) else {
        return Delivered::Result(Err(CallError::Stopped));
    };
    let mut changes = node.changes.subscribe();
    let mut place = None;
    let mut pause = PAUSE;
    let mut redirect = None;
    loop {
        if node.is_stopped() {
            return Delivered::Result(Err(CallError::Stopped));
        }
        changes.mark_unchanged();
        progress.is_sent = false;
        progress.effort.attempt(&node.environment);
        let attempt = attempt(node, delivery, progress, redirect.take()).await;
        progress.is_sent = false;
        progress.waited_for = match attempt {
            // A copy that may have been executed, or may be yet, is not given up for an obstacle in the way of another.
            Attempt::Done(Err(error)) if progress.perhaps.is_some() && error.is_retryable() => {
                format!("a node that can take it ({error})").into()
            }
            Attempt::Done(result) => return Delivered::Result(result),
            Attempt::EpochPassed => return Delivered::EpochPassed,
            Attempt::Stopped => return Delivered::Result(Err(CallError::Stopped)),
            Attempt::Redirect(owner) => {
                redirect = Some(owner);
                "the owner".into()
            }
            Attempt::Interrupted(perhaps) if !delivery.request.idempotent => {
                return Delivered::Result(Err(CallError::Ambiguous(perhaps.reason)));
            }
            Attempt::Interrupted(perhaps) | Attempt::Lost(perhaps) => {
                progress.perhaps = Some(perhaps);
                "an owner that answers".into()
            }
            Attempt::Wait(reason) => reason,
            Attempt::NoSuchService(owner) => {
                let service = &delivery.request.service;
                if progress.note_no_service(delivery, node.environment.now()) {
                    return Delivered::Result(Err(CallError::NoSuchService {
                        node: owner,
                        service: service.clone(),
                    }));
                }
                pause = PAUSE_MAX;
                format!("service {service:?} to be registered on {owner}").into()
            }
            Attempt::NotServing => {
                if node.routes.load().pending.is_some() {
                    pause = PAUSE_IN_HAND_OVER;
                }
                "the shard to be served".into()
            }
        };
        if redirect.is_some() {
            // One hop more; a second redirect in a row waits like everything else.
            if std::mem::replace(&mut pause, PAUSE_MAX) != PAUSE_MAX {
                continue;
            }
        }
        if place.is_none() && progress.perhaps.is_none() {
            place = node.waiting_calls.enter();
            if place.is_none() {
                return Delivered::Result(Err(CallError::Overloaded(format!(
                    "{} calls are already waiting on this node",
                    crate::types::limits::MAX_WAITING_CALLS
                ))));
            }
        }
        let changed = node.environment.timeout(pause, changes.changed()).await;
        pause = if changed.is_some() {
            PAUSE
        } else {
            (pause * 2).min(PAUSE_MAX)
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
        progress.effort.is_local = true;
        return locally(node, delivery, progress, guard, key).await;
    }
    let is_there = |owner: &Owner| {
        let owner = &owner.instance.node;
        *owner != node.instance.node && !routes.unreachable.contains(owner)
    };
    if node.open_calls.are_closed() && !owner.as_ref().is_some_and(is_there) {
        return Attempt::Stopped;
    }
    let Some(owner) = owner else {
        return Attempt::wait("an owner of the shard");
    };
    if owner.instance.node == node.instance.node {
        let reason = why_not_acquired(node, shard);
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
    remotely(node, delivery, progress, &peer, owner, (shard, key)).await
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
    if let Some(perhaps) = &progress.perhaps
        && perhaps.epoch < epoch
        && !delivery.request.idempotent
    {
        // Nobody can tell any more, and nobody executes it any more.
        return Some(Attempt::Interrupted(perhaps.clone()));
    }
    match &delivery.client {
        Some(_) if mutated(Mutant::CallsForAnyEpoch) => None,
        Some(aim) if aim.epoch < epoch || is_other(aim.cluster) => Some(Attempt::EpochPassed),
        Some(aim) if aim.epoch > epoch || aim.map > map => {
            Some(Attempt::wait("the shard map that the client has"))
        }
        _ => None,
    }
}

async fn locally(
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
        Some(aim) => {
            let ticket = CallTicket {
                id: aim.id,
                epoch,
                until: delivery.until,
                idempotent: delivery.request.idempotent,
            };
            // Copies of it may come by way of other nodes, and ask for the answer when this one is given up.
            let (node, own) = (node.clone(), node.clone());
            let last_end = latest_after(node.environment.now(), aim.left);
            let executed = async move { execute_once(&own, guard, call, &ticket, last_end).await };
            GoesOn::new(node.environment.clone(), executed).await
        }
        None => execute(node, guard, call).await,
    };
    let owner = Owner {
        instance: node.instance.clone(),
        epoch,
        map: LogIndex(0),
    };
    understand(owner, shard, response)
}

async fn remotely(
    node: &Arc<Node>,
    delivery: &Delivery<'_>,
    progress: &mut Progress,
    peer: &PeerAddr,
    owner: Owner,
    (shard, key): (ShardId, Bytes),
) -> Attempt {
    let id = match &delivery.client {
        Some(aim) => aim.id,
        None => {
            let ticket = progress.ticket.get_or_insert_with(|| node.caller.begin());
            ticket.id()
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
        reason = given_up(node, shard, &owner, peer, delivery.request.idempotent) => Err(reason),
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
        Ok(response) => understand(owner, shard, response),
        Err(reason) if !is_sent => Attempt::Wait(
            format!(
                "an owner that is reachable ({}: {reason})",
                owner.instance.node
            )
            .into(),
        ),
        Err(reason) => {
            let perhaps = Perhaps {
                epoch: owner.epoch,
                reason,
            };
            match is_exact {
                true => Attempt::Lost(perhaps),
                false => Attempt::Interrupted(perhaps),
            }
        }
    }
}

/// What the owner's word means.
fn understand(owner: Owner, shard: ShardId, response: CallResponse) -> Attempt {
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
        CallResponse::Interrupted(reason) => Attempt::Interrupted(Perhaps {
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
