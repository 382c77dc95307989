//! A client's retry loop: it tries one node after another until it has a response or the deadline passes.
//!
//! The client is the origin of its calls, as a node is of its own: it assigns the call id, and names the shard epoch that
//! each attempt is for. Rules C1 to C7 and C10 in `docs/internals/protocol.md` apply.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use super::Shared;
use super::servers::{Reach, Servers};
use crate::node::routing::clients::{
    ClientRequest, ClientResponse, ClientTicket, MAX_CALL_DURATION, TimedResponse,
};
use crate::node::routing::{
    CallId, RESPONSE_MARGIN, SERVICE_REGISTRATION_TIMEOUT, query_clock, replace_reason,
};
use crate::node::rpc::observe::KnownMap;
use crate::telemetry::spans::CallStats;
use crate::testing::mutants::{Mutant, mutated};
use crate::transport::TransportError;
use crate::types::backoff::Backoff;
use crate::types::call::{Answer, CallError, Request, Target};
use crate::types::ids::{ClusterId, Epoch, PeerAddr};
use crate::types::key::shard_of;
use crate::types::limits::MAX_FRAME_BYTES;
use crate::types::sync::lock;
use crate::types::time::Time;
use crate::wire::{
    self, Encoded, FrameError, NotSent, Permit, PooledStream, RpcError, StreamKind, encode,
};

/// Bounds of the initial timeout of one attempt, after which another node is tried.
const ATTEMPT_TIMEOUT_BOUNDS: (Duration, Duration) =
    (Duration::from_millis(250), Duration::from_millis(500));
/// An attempt with less time than this could not succeed.
const MIN_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(20);
/// Share of an attempt's timeout that the serving node gets, so that its response still arrives in time.
const SERVER_SHARE: f64 = 0.9;
/// The longest round trip decays by one part in this many with each sample, so that one slow response is forgotten.
const ROUND_TRIP_DECAY: u32 = 8;
/// The backoff after all nodes have failed.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(100));

/// The outcome of one attempt.
enum Attempt {
    Done(Result<Answer, CallError>),
    /// This attempt was certainly not executed.
    NotExecuted(String),
    /// Not executed, because the shard has another epoch than our map says. An earlier attempt may have been executed.
    EpochPassed(Option<MaybeExecuted>),
    /// Nothing was sent to the node.
    NotReached(NotSent),
    /// Nothing was sent, and the node at this other address responds.
    Elsewhere(SocketAddr),
    /// The owner has no such service, so no attempt with this call id is ever executed.
    NoSuchService(CallError),
    /// The attempt may have been executed, or may still be; the owner knows.
    Open(MaybeExecuted),
    /// Like `Open`, but the node did not respond.
    Lost(MaybeExecuted),
}

/// An attempt that may have been executed.
#[derive(Clone)]
struct MaybeExecuted {
    target_epoch: TargetEpoch,
    reason: String,
}

/// The cluster and shard epoch that an attempt was sent for. While that epoch lasts, the owner knows the attempt's outcome.
type TargetEpoch = (ClusterId, Epoch);

/// The state of one call across its attempts.
struct Delivery<'a> {
    request: &'a Request,
    id: CallId,
    until: Time,
    maybe_executed: Option<MaybeExecuted>,
    /// Some node has a newer map than ours.
    is_map_old: bool,
}

/// A stream on which the call can be sent, and what to send.
struct Prepared {
    line: PooledStream,
    message: Encoded,
    target_epoch: TargetEpoch,
    _permit: Permit,
}

/// Why an attempt ended before anything was sent.
enum Unprepared {
    NotReached(NotSent),
    Ended(Attempt),
}

impl From<NotSent> for Unprepared {
    fn from(reason: NotSent) -> Self {
        Self::NotReached(reason)
    }
}

impl From<RpcError> for Unprepared {
    fn from(error: RpcError) -> Self {
        // Only read-only queries were sent, so nothing was executed.
        match error {
            RpcError::NotSent(reason) => Self::NotReached(reason),
            RpcError::Lost(reason) => {
                let waited_for = format!("a node that responds ({reason})");
                Self::Ended(Attempt::NotExecuted(waited_for))
            }
        }
    }
}

impl Delivery<'_> {
    /// Rule C3: a request that may have been executed in an earlier epoch is sent again only if it is idempotent.
    fn may_be_sent_for(&self, target_epoch: TargetEpoch) -> Result<(), CallError> {
        match &self.maybe_executed {
            Some(maybe_executed)
                if !self.request.idempotent && maybe_executed.target_epoch != target_epoch =>
            {
                Err(CallError::Ambiguous(maybe_executed.reason.clone()))
            }
            _ => Ok(()),
        }
    }
}

impl Shared {
    /// Delivers the request. Owners remember a call for [`MAX_CALL_DURATION`], so a longer deadline is split into consecutive calls.
    pub(super) async fn call(
        self: &Arc<Self>,
        request: &Request,
        stats: &mut CallStats,
    ) -> Result<Answer, CallError> {
        let until = self.environment.now() + request.deadline;
        loop {
            let begun = self.environment.now();
            let timeout = until.since(begun).min(MAX_CALL_DURATION);
            let result = self.call_with_timeout(request, timeout, stats).await;
            let may_retry = match &result {
                Ok(_) => false,
                Err(CallError::Ambiguous(_)) => request.idempotent,
                Err(error) => error.is_retryable(),
            };
            let now = self.environment.now();
            if !may_retry || now < begun + timeout || now >= until {
                return result;
            }
        }
    }

    async fn call_with_timeout(
        self: &Arc<Self>,
        request: &Request,
        timeout: Duration,
        stats: &mut CallStats,
    ) -> Result<Answer, CallError> {
        request.check_size()?;
        let mut ticket = self.caller.begin();
        let mut service_until = None;
        let mut delivery = Delivery {
            request,
            id: ticket.id(),
            until: self.environment.now() + timeout,
            maybe_executed: None,
            is_map_old: false,
        };
        let count = self.servers().count() as u32;
        let mut slice =
            (timeout / (2 * count)).clamp(ATTEMPT_TIMEOUT_BOUNDS.0, ATTEMPT_TIMEOUT_BOUNDS.1);
        let mut backoff = BACKOFF.first;
        let mut waited_for = Cow::Borrowed("");
        let mut was_rejected = false;
        // By address: why the node was not reached, and the longest timeout that it was given.
        let mut obstacles: BTreeMap<SocketAddr, (NotSent, Duration)> = BTreeMap::new();
        let mut addr = self.first_for(&request.target);
        loop {
            let time_left = delivery.until.since(self.environment.now());
            if time_left.is_zero() {
                break;
            }
            if std::mem::take(&mut was_rejected) && time_left < self.time_for_rejection(timeout) {
                self.environment.sleep_until(delivery.until).await;
                break;
            }
            stats.record_attempt(&self.environment);
            // Never use nearly all the remaining time: the node may just have died, and another one can report the outcome.
            let share = slice
                .min((time_left / 2).max(MIN_ATTEMPT_TIMEOUT))
                .min(time_left);
            let attempt = self.attempt(addr, &mut delivery, share);
            match attempt.await {
                Attempt::Done(result) => {
                    self.servers().responded(addr, self.environment.now());
                    self.refresh_servers(addr);
                    return result;
                }
                Attempt::EpochPassed(maybe_executed) => {
                    self.servers().responded(addr, self.environment.now());
                    delivery.maybe_executed = maybe_executed.or(delivery.maybe_executed);
                    delivery.is_map_old = true;
                    was_rejected = delivery.maybe_executed.is_none();
                    replace_reason(&mut waited_for, "a newer shard map".into());
                    // The same node has the newer map.
                    self.backoff(&mut backoff, &delivery).await;
                    continue;
                }
                Attempt::Open(maybe_executed) => {
                    self.servers().responded(addr, self.environment.now());
                    delivery.maybe_executed = Some(maybe_executed);
                    // The same node can report the outcome as well as any other.
                    self.environment.sleep(BACKOFF.first).await;
                    continue;
                }
                Attempt::NotExecuted(reason) => {
                    obstacles.remove(&addr);
                    self.servers().responded(addr, self.environment.now());
                    self.servers().demote(addr);
                    was_rejected = delivery.maybe_executed.is_none();
                    replace_reason(&mut waited_for, reason.into());
                }
                Attempt::NotReached(reason) => {
                    let had = obstacles
                        .remove(&addr)
                        .map_or(share, |(_, had)| had.max(share));
                    obstacles.insert(addr, (reason, had));
                    self.servers().failed(addr, self.environment.now());
                    if obstacles.len() == self.servers().count()
                        && obstacles.values().all(|(reason, _)| is_refusal(reason))
                    {
                        break;
                    }
                }
                Attempt::NoSuchService(error) => {
                    let now = self.environment.now();
                    self.servers().responded(addr, now);
                    if !request.idempotent {
                        // Had an earlier attempt been executed, the owner would have returned its response.
                        delivery.maybe_executed = None;
                    }
                    let timeout = SERVICE_REGISTRATION_TIMEOUT.min(delivery.until.since(now) / 2);
                    if now >= *service_until.get_or_insert(now + timeout)
                        && delivery.maybe_executed.is_none()
                    {
                        return Err(error);
                    }
                    // Rule C6.
                    ticket = self.caller.begin();
                    delivery.id = ticket.id();
                    replace_reason(&mut waited_for, error.to_string().into());
                    self.environment.sleep(BACKOFF.max).await;
                    continue;
                }
                Attempt::Elsewhere(another) => {
                    self.servers().failed(addr, self.environment.now());
                    addr = another;
                    continue;
                }
                Attempt::Lost(maybe_executed) => {
                    self.servers().failed(addr, self.environment.now());
                    delivery.maybe_executed = Some(maybe_executed);
                }
            }
            addr = self.servers().after(addr, self.environment.now());
            if stats.attempts.is_multiple_of(count) {
                self.backoff(&mut backoff, &delivery).await;
                // The nodes may only be slow.
                slice = slice.saturating_mul(2).min(timeout);
            }
        }
        let reasons = obstacles.iter();
        let reasons: Vec<_> = reasons
            .map(|(&addr, (reason, had))| reason.describe(addr, *had))
            .collect();
        let waited_for = (!waited_for.is_empty()).then(|| waited_for.into_owned());
        Err(match (delivery.maybe_executed, waited_for) {
            (Some(maybe_executed), _) => CallError::Ambiguous(format!(
                "{}; no other attempt got a response before the deadline",
                maybe_executed.reason
            )),
            (None, Some(waited_for)) => CallError::Deadline { waited_for },
            (None, None) if reasons.is_empty() => CallError::Deadline {
                waited_for: "enough time for an attempt".to_owned(),
            },
            (None, None) => CallError::Unreachable(reasons.join("; ")),
        })
    }

    /// The node to try first: the shard's owner, if it is known and reachable. Any other node forwards the call.
    fn first_for(self: &Arc<Self>, target: &Target) -> SocketAddr {
        let known = self.map.load();
        let shard = match (target, known.map.shards()) {
            (_, 0) => None,
            (Target::Key(key), shards) => Some(shard_of(key, shards)),
            (Target::Shard(shard), shards) => (shard.0 < shards).then_some(*shard),
        };
        let shard = shard.filter(|_| self.calls_owners.load(Ordering::Relaxed));
        let owner = shard.and_then(|shard| known.map.owner(shard));
        let now = self.environment.now();
        let mut servers = self.servers();
        match owner.map(|owner| servers.reach(&owner.node, now)) {
            Some(Reach::Direct(addr)) => return addr,
            Some(Reach::Untried(addr)) => self.probe_in_background(addr),
            Some(Reach::Unavailable) | None => {}
        }
        servers.first(now)
    }

    fn round_trip(&self) -> Duration {
        Duration::from_micros(self.round_trip_us.load(Ordering::Relaxed))
    }

    /// Rule C10: the remaining time that another attempt needs, so that its rejection arrives even if it is forwarded.
    ///
    /// Both parts are capped by the call's `timeout`. Otherwise a short call would get no retry, and one slow measurement would end calls early.
    fn time_for_rejection(&self, timeout: Duration) -> Duration {
        match mutated(Mutant::LastAttemptUnanswered) {
            true => Duration::ZERO,
            false => {
                (3 * RESPONSE_MARGIN).min(timeout / 2) + (6 * self.round_trip()).min(timeout / 4)
            }
        }
    }

    /// How long to wait for the response to an attempt.
    fn response_timeout(&self, delivery: &Delivery<'_>, slice: Duration) -> Duration {
        if delivery.request.idempotent || mutated(Mutant::RoundTripIgnored) {
            return slice;
        }
        // The node may use nearly all of the slice. A response that is abandoned in flight cannot be fetched again if the
        // shard moves meanwhile (rule C7).
        let time_left = delivery.until.since(self.environment.now());
        (slice + self.round_trip()).min(time_left / 2).max(slice)
    }

    /// How long the node may take for an attempt. The rest of the response's timeout is for the way there and back (rule C10).
    fn node_timeout(&self, delivery: &Delivery<'_>, slice: Duration) -> Duration {
        let longest = slice.mul_f64(SERVER_SHARE);
        if mutated(Mutant::RoundTripIgnored) {
            return longest;
        }
        let way = self.round_trip() + RESPONSE_MARGIN;
        let timeout = self.response_timeout(delivery, slice).saturating_sub(way);
        timeout.clamp(slice / 2, longest)
    }

    async fn backoff(&self, backoff: &mut Duration, delivery: &Delivery<'_>) {
        let time_left = delivery.until.since(self.environment.now());
        let delay = self.environment.jittered(*backoff);
        self.environment.sleep(delay.min(time_left)).await;
        *backoff = BACKOFF.after(*backoff);
    }

    /// Makes one attempt through one node.
    async fn attempt(
        self: &Arc<Self>,
        addr: SocketAddr,
        delivery: &mut Delivery<'_>,
        slice: Duration,
    ) -> Attempt {
        let to = PeerAddr { node: None, addr };
        loop {
            if let Some(attempt) = self.attempt_once(&to, delivery, slice).await {
                return attempt;
            }
        }
    }

    /// Returns `None` if the pooled stream was already closed.
    async fn attempt_once(
        self: &Arc<Self>,
        to: &PeerAddr,
        delivery: &mut Delivery<'_>,
        slice: Duration,
    ) -> Option<Attempt> {
        let prepared = self.prepare(to, delivery, slice);
        let prepared = tokio::select! {
            biased;
            prepared = self.environment.timeout(slice, prepared) => prepared,
            another = self.responsive_alternative(to.addr) => return Some(Attempt::Elsewhere(another)),
        };
        let prepared = match prepared {
            Some(Ok(prepared)) => prepared,
            Some(Err(Unprepared::Ended(attempt))) => return Some(attempt),
            Some(Err(Unprepared::NotReached(reason))) => return Some(Attempt::NotReached(reason)),
            None => return Some(Attempt::NotReached(NotSent::Deadline)),
        };
        let target_epoch = prepared.target_epoch;
        let response_timeout = self.response_timeout(delivery, slice);
        let maybe_executed = |reason: String| MaybeExecuted {
            target_epoch,
            reason: format!("{}: {reason}", to.addr),
        };
        let mut is_sent = false;
        let exchange = self.exchange(to, prepared, &mut is_sent);
        Some(
            match self.environment.timeout(response_timeout, exchange).await {
                Some(Ok(None)) => return None,
                Some(Ok(Some(response))) => classify(response, target_epoch),
                Some(Err(RpcError::NotSent(reason))) => Attempt::NotReached(reason),
                Some(Err(RpcError::Lost(reason))) => Attempt::Lost(maybe_executed(format!(
                    "the request was sent, but {reason}"
                ))),
                None if is_sent => Attempt::Lost(maybe_executed(format!(
                    "no answer within {response_timeout:?}"
                ))),
                None => Attempt::NotReached(NotSent::Deadline),
            },
        )
    }

    /// Connects, and fetches what the call needs: the map, and a reading of the node's clock.
    async fn prepare(
        &self,
        to: &PeerAddr,
        delivery: &mut Delivery<'_>,
        slice: Duration,
    ) -> Result<Prepared, Unprepared> {
        let request = delivery.request;
        let permit = self.rpc.acquire(to, Some(&request.service)).await;
        loop {
            let line = self.calls.checkout(to).await?;
            let now = self.environment.now();
            let known = self.map.load_full();
            let Some(cluster) = known.cluster.filter(|_| !delivery.is_map_old) else {
                self.learn_map(to, &known).await?;
                delivery.is_map_old = false;
                self.calls.checkin(to, line);
                continue;
            };
            let instance = &line.peer.instance;
            let Some(until) = self.clocks.translate(instance, now, delivery.until) else {
                let (peer, stream) = self.rpc.connect(to).await?;
                let reading = query_clock(stream, &peer).await?;
                let heard = self.environment.now();
                self.clocks.record(&peer.instance, reading, heard);
                let earlier = self.round_trip();
                let longest = heard.since(now).max(earlier - earlier / ROUND_TRIP_DECAY);
                self.round_trip_us
                    .store(longest.as_micros() as u64, Ordering::Relaxed);
                // Otherwise the stream leads to an earlier incarnation.
                if line.peer.instance == peer.instance {
                    self.calls.checkin(to, line);
                }
                continue;
            };
            let shard = match &request.target {
                Target::Key(key) => shard_of(key, known.map.shards()),
                Target::Shard(shard) => *shard,
            };
            let epoch = known.map.epoch(shard);
            let target_epoch = (cluster, epoch);
            let checked = delivery.may_be_sent_for(target_epoch);
            checked.map_err(|error| Unprepared::Ended(Attempt::Done(Err(error))))?;
            let ticket = ClientTicket {
                id: delivery.id,
                cluster,
                epoch,
                map: known.map.index(),
                until,
                left_us: delivery.until.since(now).as_micros() as u64,
            };
            let timeout = self.node_timeout(delivery, slice);
            let message = (
                ClientRequest::new(request, timeout),
                ticket,
                &request.metadata,
            );
            return Ok(Prepared {
                line,
                message: Encoded::around(&message, Some(&request.body)),
                target_epoch,
                _permit: permit,
            });
        }
    }

    /// Adopts the node's map, unless ours is newer.
    async fn learn_map(&self, from: &PeerAddr, known: &KnownMap) -> Result<(), Unprepared> {
        let (peer, stream) = self.rpc.connect(from).await?;
        let (question, mut is_sent) = (encode(&known.query()), false);
        let (kind, version) = (StreamKind::Map, peer.version);
        let asked = wire::ask(
            stream,
            kind,
            version,
            &question,
            MAX_FRAME_BYTES,
            &mut is_sent,
        );
        let without = |what: &str| Unprepared::Ended(Attempt::NotExecuted(what.to_owned()));
        let updated = known.updated(&asked.await?);
        let updated = updated.ok_or_else(|| without("a node with a valid response"))?;
        if updated.cluster.is_none() {
            return Err(without("a shard map"));
        }
        let updated = Arc::new(updated);
        let before = self.map.rcu(|ours| {
            let is_newer = ours.map.index() > updated.map.index();
            match ours.cluster == updated.cluster && is_newer {
                true => ours.clone(),
                false => updated.clone(),
            }
        });
        let now = self.map.load();
        if before.map.index() != now.map.index() {
            self.servers().follow_map(&before.map, &now.map);
        }
        Ok(())
    }

    /// Returns `None` if the pooled stream was already closed, so that nothing was sent.
    async fn exchange(
        &self,
        to: &PeerAddr,
        prepared: Prepared,
        is_sent: &mut bool,
    ) -> Result<Option<ClientResponse>, RpcError> {
        let Prepared {
            mut line, message, ..
        } = prepared;
        let is_used = line.is_used();
        let response = match line.ask(message.content(), MAX_FRAME_BYTES, is_sent).await {
            Err(RpcError::NotSent(_)) if is_used => return Ok(None),
            response => response?,
        };
        let garbage = || RpcError::from(wire::Lost::Broken(FrameError::CutOff));
        let (reading, response): TimedResponse =
            wire::decode_shared(&response).ok_or_else(garbage)?;
        let heard = self.environment.now();
        self.clocks.record(&line.peer.instance, reading, heard);
        self.calls.checkin(to, line);
        Ok(Some(response))
    }

    pub(super) fn servers(&self) -> MutexGuard<'_, Servers> {
        lock(&self.servers)
    }
}

/// Whether the failure is permanent, so that retrying is pointless.
fn is_refusal(reason: &NotSent) -> bool {
    use TransportError::{Closed, Refused};
    matches!(reason, NotSent::Transport(Refused { .. } | Closed))
}

/// Classifies the response to an attempt.
fn classify(response: ClientResponse, target_epoch: TargetEpoch) -> Attempt {
    let maybe_executed = |reason| MaybeExecuted {
        target_epoch,
        reason,
    };
    match response {
        ClientResponse::Answer {
            owner,
            shard,
            epoch,
            body,
        } => Attempt::Done(Ok(Answer {
            body,
            owner,
            epoch,
            shard,
        })),
        ClientResponse::ServiceError(error) => Attempt::Done(Err(CallError::Service(error))),
        ClientResponse::NoSuchService { node, service } => {
            Attempt::NoSuchService(CallError::NoSuchService { node, service })
        }
        ClientResponse::NoSuchShard { shard, shards } => {
            Attempt::Done(Err(CallError::NoSuchShard { shard, shards }))
        }
        ClientResponse::NotExecuted(reason) => Attempt::NotExecuted(reason),
        ClientResponse::Ambiguous(reason) => Attempt::Done(Err(CallError::Ambiguous(reason))),
        ClientResponse::EpochPassed(reason) => Attempt::EpochPassed(reason.map(maybe_executed)),
        ClientResponse::Open(reason) => Attempt::Open(maybe_executed(reason)),
    }
}
