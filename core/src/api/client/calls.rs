//! A client's call on its way: through one node after another, until it has an answer or its time is up.
//!
//! The client is the origin of its calls, as a node is of its own: it gives them their identity, and names the epoch of
//! the shard that each copy is for. "Calls" in `docs/protocol.md` has the rules.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;

use super::Shared;
use super::servers::{Reach, Servers};
use crate::node::routing::clients::{
    ClientRequest, ClientResponse, ClientTicket, MAX_CALL_DURATION, TimedResponse,
};
use crate::node::routing::{
    CallId, EXACT_CALLS_VERSION, SERVICE_REGISTRATION_TIMEOUT, query_clock,
};
use crate::node::rpc::observe::KnownMap;
use crate::telemetry::spans::CallStats;
use crate::testing::mutants::{Mutant, mutated};
use crate::transport::TransportError;
use crate::types::call::{Answer, CallError, Request, Target};
use crate::types::ids::{ClusterId, Epoch, PeerAddr};
use crate::types::key::shard_of;
use crate::types::limits::MAX_FRAME_BYTES;
use crate::types::time::Time;
use crate::wire::{
    self, FrameError, NotSent, Permit, PooledStream, RpcError, StreamKind, decode, encode,
};

/// Shortest and longest time in which an attempt must come to something before another node is asked.
const SLICE: (Duration, Duration) = (Duration::from_millis(250), Duration::from_millis(500));
/// Less than this is no attempt.
const LEAST: Duration = Duration::from_millis(20);
/// The serving node is given this part of an attempt's time, so that its word still arrives in time.
const SERVER_PART: f64 = 0.9;
/// The longest round trip shrinks by one part in this many with each new reading, so that one slow answer is forgotten.
const ROUND_TRIP_DECAY: u32 = 8;
/// Pause after all nodes were asked in vain; doubles up to the longest.
const PAUSE: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// What one attempt led to.
enum Attempt {
    Done(Result<Answer, CallError>),
    /// Certainly not executed for this copy.
    NotExecuted(String),
    /// As before: the shard has another epoch than our map says. An earlier copy may have been executed.
    EpochPassed(Option<Perhaps>),
    /// Nothing was asked of the node.
    NotReached(NotSent),
    /// The same, and this one answers.
    Elsewhere(SocketAddr),
    /// Certainly not executed, nor will a copy of this identity be: the owner has no such service.
    NoSuchService(CallError),
    /// It may have been executed, or be executed yet; the owner can tell.
    Open(Perhaps),
    /// As before, and the node that was asked says nothing.
    Lost(Perhaps),
}

/// A copy that may have been executed.
#[derive(Clone)]
struct Perhaps {
    aim: Option<Aim>,
    reason: String,
}

/// For which epoch of its shard, in which cluster, a copy was sent: while that stands, the owner can tell what became of it.
/// Without one nobody can, since a node of protocol version 1 has delivered it.
type Aim = (ClusterId, Epoch);

/// One call, for all attempts.
struct Delivery<'a> {
    request: &'a Request,
    id: CallId,
    until: Time,
    perhaps: Option<Perhaps>,
    /// Some node has a newer map than ours.
    is_map_old: bool,
}

/// A stream on which the call can be sent, and what to send.
struct Prepared {
    line: PooledStream,
    message: Bytes,
    aim: Option<Aim>,
    _place: Permit,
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
        // Only questions have been asked: nothing was executed.
        match error {
            RpcError::NotSent(reason) => Self::NotReached(reason),
            RpcError::Lost(reason) => {
                let waited_for = format!("a node that answers ({reason})");
                Self::Ended(Attempt::NotExecuted(waited_for))
            }
        }
    }
}

impl Delivery<'_> {
    /// Rule C3: what may have been executed for an epoch that has passed is sent again only if it is idempotent.
    fn may_be_sent_for(&self, aim: Option<Aim>) -> Result<(), CallError> {
        match &self.perhaps {
            Some(perhaps) if !self.request.idempotent && perhaps.aim != aim => {
                Err(CallError::Ambiguous(perhaps.reason.clone()))
            }
            _ => Ok(()),
        }
    }
}

impl Shared {
    /// Delivers the request. Owners remember a call for [`MAX_CALL_DURATION`]: one that waits longer is several, one after the other.
    pub(super) async fn call(
        self: &Arc<Self>,
        request: &Request,
        stats: &mut CallStats,
    ) -> Result<Answer, CallError> {
        let until = self.environment.now() + request.deadline;
        loop {
            let begun = self.environment.now();
            let within = until.since(begun).min(MAX_CALL_DURATION);
            let result = self.call_within(request, within, stats).await;
            let may_go_on = match &result {
                Ok(_) => false,
                Err(CallError::Ambiguous(_)) => request.idempotent,
                Err(error) => error.is_retryable(),
            };
            let now = self.environment.now();
            if !may_go_on || now < begun + within || now >= until {
                return result;
            }
        }
    }

    async fn call_within(
        self: &Arc<Self>,
        request: &Request,
        within: Duration,
        stats: &mut CallStats,
    ) -> Result<Answer, CallError> {
        request.check_size()?;
        let mut ticket = self.caller.begin();
        let mut service_until = None;
        let mut delivery = Delivery {
            request,
            id: ticket.id(),
            until: self.environment.now() + within,
            perhaps: None,
            is_map_old: false,
        };
        let count = self.servers().count() as u32;
        let mut slice = (within / (2 * count)).clamp(SLICE.0, SLICE.1);
        let mut pause = PAUSE;
        let mut waited_for = None;
        // By address: why it could not be asked, and the longest time that it had for an answer.
        let mut obstacles: BTreeMap<SocketAddr, (NotSent, Duration)> = BTreeMap::new();
        let mut addr = self.first_for(&request.target);
        loop {
            let time_left = delivery.until.since(self.environment.now());
            if time_left.is_zero() {
                break;
            }
            stats.record_attempt(&self.environment);
            // Never all that is left, or nearly so: the node may just have gone, and another one can tell.
            let share = slice.min((time_left / 2).max(LEAST)).min(time_left);
            let attempt = self.attempt(addr, &mut delivery, share);
            match attempt.await {
                Attempt::Done(result) => {
                    self.servers().answered(addr, self.environment.now());
                    self.learn_servers(addr);
                    return result;
                }
                Attempt::EpochPassed(perhaps) => {
                    self.servers().answered(addr, self.environment.now());
                    delivery.perhaps = perhaps.or(delivery.perhaps);
                    delivery.is_map_old = true;
                    waited_for = Some("a newer shard map".to_owned());
                    // The same node has the newer map.
                    self.pause(&mut pause, &delivery).await;
                    continue;
                }
                Attempt::Open(perhaps) => {
                    self.servers().answered(addr, self.environment.now());
                    let is_exact = perhaps.aim.is_some();
                    if !request.idempotent && !is_exact {
                        return Err(CallError::Ambiguous(perhaps.reason));
                    }
                    delivery.perhaps = Some(perhaps);
                    if is_exact {
                        // The same node can tell as well as any other.
                        self.environment.sleep(PAUSE).await;
                        continue;
                    }
                    self.servers().pass_over(addr);
                }
                Attempt::NotExecuted(reason) => {
                    obstacles.remove(&addr);
                    self.servers().answered(addr, self.environment.now());
                    self.servers().pass_over(addr);
                    waited_for = Some(reason);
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
                    self.servers().answered(addr, now);
                    if !request.idempotent {
                        // Had an earlier copy been executed, the owner would have given its answer.
                        delivery.perhaps = None;
                    }
                    let patience = SERVICE_REGISTRATION_TIMEOUT.min(delivery.until.since(now) / 2);
                    if now >= *service_until.get_or_insert(now + patience)
                        && delivery.perhaps.is_none()
                    {
                        return Err(error);
                    }
                    // Rule C6.
                    ticket = self.caller.begin();
                    delivery.id = ticket.id();
                    waited_for = Some(error.to_string());
                    self.environment.sleep(PAUSE_MAX).await;
                    continue;
                }
                Attempt::Elsewhere(another) => {
                    self.servers().failed(addr, self.environment.now());
                    addr = another;
                    continue;
                }
                Attempt::Lost(perhaps) => {
                    self.servers().failed(addr, self.environment.now());
                    if !request.idempotent && perhaps.aim.is_none() {
                        return Err(CallError::Ambiguous(perhaps.reason));
                    }
                    delivery.perhaps = Some(perhaps);
                }
            }
            addr = self.servers().after(addr, self.environment.now());
            if stats.attempts.is_multiple_of(count) {
                self.pause(&mut pause, &delivery).await;
                // Perhaps everything is only slow.
                slice = slice.saturating_mul(2).min(within);
            }
        }
        let reasons = obstacles.iter();
        let reasons: Vec<_> = reasons
            .map(|(&addr, (reason, had))| reason.describe(addr, *had))
            .collect();
        Err(match (delivery.perhaps, waited_for) {
            (Some(perhaps), _) => CallError::Ambiguous(format!(
                "{}; no other attempt was answered before the deadline",
                perhaps.reason
            )),
            (None, Some(waited_for)) => CallError::Deadline { waited_for },
            (None, None) if reasons.is_empty() => CallError::Deadline {
                waited_for: "enough time for an attempt".to_owned(),
            },
            (None, None) => CallError::Unreachable(reasons.join("; ")),
        })
    }

    /// Whom to ask first: the owner of the shard, as far as it is known and within reach. Any other node passes the call on.
    fn first_for(self: &Arc<Self>, target: &Target) -> SocketAddr {
        let known = self.map.load();
        let shard = match (target, known.map.shards()) {
            (_, 0) => None,
            (Target::Key(key), shards) => Some(shard_of(key, shards)),
            (Target::Shard(shard), shards) => (shard.0 < shards).then_some(*shard),
        };
        let shard = shard.filter(|_| self.asks_owners.load(Ordering::Relaxed));
        let owner = shard.and_then(|shard| known.map.owner(shard));
        let now = self.environment.now();
        let mut servers = self.servers();
        match owner.map(|owner| servers.reach(&owner.node, now)) {
            Some(Reach::Within(addr)) => return addr,
            Some(Reach::Untried(addr)) => self.try_out(addr),
            Some(Reach::Out) | None => {}
        }
        servers.first(now)
    }

    fn round_trip(&self) -> Duration {
        Duration::from_micros(self.round_trip_us.load(Ordering::Relaxed))
    }

    async fn pause(&self, pause: &mut Duration, delivery: &Delivery<'_>) {
        let time_left = delivery.until.since(self.environment.now());
        self.environment.sleep((*pause).min(time_left)).await;
        *pause = (*pause * 2).min(PAUSE_MAX);
    }

    /// Asks one node, once.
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

    /// `None`: the stream had ended before.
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
            another = self.another_than(to.addr) => return Some(Attempt::Elsewhere(another)),
        };
        let prepared = match prepared {
            Some(Ok(prepared)) => prepared,
            Some(Err(Unprepared::Ended(attempt))) => return Some(attempt),
            Some(Err(Unprepared::NotReached(reason))) => return Some(Attempt::NotReached(reason)),
            None => return Some(Attempt::NotReached(NotSent::Deadline)),
        };
        let aim = prepared.aim;
        let time_left = delivery.until.since(self.environment.now());
        let answer_within = match aim {
            _ if delivery.request.idempotent => slice,
            None => time_left,
            Some(_) if mutated(Mutant::RoundTripIgnored) => slice,
            // The node may use nearly all of the slice. An answer that is given up on its way cannot be had again if the
            // shard moves meanwhile (rule C7).
            Some(_) => (slice + self.round_trip()).min(time_left / 2).max(slice),
        };
        let perhaps = |reason: String| Perhaps {
            aim,
            reason: format!("{}: {reason}", to.addr),
        };
        let mut is_sent = false;
        let exchange = self.exchange(to, prepared, &mut is_sent);
        Some(
            match self.environment.timeout(answer_within, exchange).await {
                Some(Ok(None)) => return None,
                Some(Ok(Some(response))) => understand(response, aim),
                Some(Err(RpcError::NotSent(reason))) => Attempt::NotReached(reason),
                Some(Err(RpcError::Lost(reason))) => {
                    Attempt::Lost(perhaps(format!("the request was sent, but {reason}")))
                }
                None if is_sent => {
                    Attempt::Lost(perhaps(format!("no answer within {answer_within:?}")))
                }
                None => Attempt::NotReached(NotSent::Deadline),
            },
        )
    }

    /// Connects, and learns what must be known before the call can be sent: the map, and the node's clock.
    async fn prepare(
        &self,
        to: &PeerAddr,
        delivery: &mut Delivery<'_>,
        slice: Duration,
    ) -> Result<Prepared, Unprepared> {
        let request = delivery.request;
        let place = self.rpc.acquire(to, Some(&request.service)).await;
        loop {
            let line = self.calls.checkout(to).await?;
            let (version, now) = (line.peer.version, self.environment.now());
            if version < EXACT_CALLS_VERSION {
                self.check(delivery, None)?;
                let patience = match request.idempotent {
                    true => slice,
                    false => delivery.until.since(now),
                };
                return Ok(Prepared {
                    line,
                    message: encode(&ClientRequest::new(request, patience.mul_f64(SERVER_PART))),
                    aim: None,
                    _place: place,
                });
            }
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
                // Otherwise it leads to a run that has gone.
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
            let aim = Some((cluster, epoch));
            self.check(delivery, aim)?;
            let ticket = ClientTicket {
                id: delivery.id,
                cluster,
                epoch,
                map: known.map.index(),
                until,
                left_us: delivery.until.since(now).as_micros() as u64,
            };
            let patience = slice.mul_f64(SERVER_PART);
            return Ok(Prepared {
                line,
                message: encode(&(
                    ClientRequest::new(request, patience),
                    ticket,
                    &request.metadata,
                )),
                aim,
                _place: place,
            });
        }
    }

    fn check(&self, delivery: &Delivery<'_>, aim: Option<Aim>) -> Result<(), Unprepared> {
        let checked = delivery.may_be_sent_for(aim);
        checked.map_err(|error| Unprepared::Ended(Attempt::Done(Err(error))))
    }

    /// Takes the node's map, unless ours is as new.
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
        let updated = updated.ok_or_else(|| without("a node with an answer that can be read"))?;
        if updated.cluster.is_none() {
            return Err(without("a shard map"));
        }
        let updated = Arc::new(updated);
        self.map.rcu(|ours| {
            let is_newer = ours.map.index() > updated.map.index();
            match ours.cluster == updated.cluster && is_newer {
                true => ours.clone(),
                false => updated.clone(),
            }
        });
        Ok(())
    }

    /// `None`: the stream had ended before, and nothing was sent.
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
        let response = match line.ask(&message, MAX_FRAME_BYTES, is_sent).await {
            Err(RpcError::NotSent(_)) if is_used => return Ok(None),
            response => response?,
        };
        let understood = if line.peer.version < EXACT_CALLS_VERSION {
            decode(&response)
        } else {
            wire::decode_shared(&response).map(|(reading, response): TimedResponse| {
                let heard = self.environment.now();
                self.clocks.record(&line.peer.instance, reading, heard);
                self.calls.checkin(to, line);
                response
            })
        };
        let garbage = || wire::Lost::Broken(FrameError::CutOff).into();
        understood.map(Some).ok_or_else(garbage)
    }

    pub(super) fn servers(&self) -> MutexGuard<'_, Servers> {
        self.servers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whether waiting changes nothing about it.
fn is_refusal(reason: &NotSent) -> bool {
    use TransportError::{Closed, Refused};
    matches!(reason, NotSent::Transport(Refused { .. } | Closed))
}

/// What the node says, of a copy that was sent for `aim`, or by version 1 of the protocol.
fn understand(response: ClientResponse, aim: Option<Aim>) -> Attempt {
    let perhaps = |reason| Perhaps { aim, reason };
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
        ClientResponse::Ambiguous(reason) if aim.is_some() => {
            Attempt::Done(Err(CallError::Ambiguous(reason)))
        }
        ClientResponse::Ambiguous(reason) => Attempt::Open(perhaps(reason)),
        ClientResponse::EpochPassed(reason) => Attempt::EpochPassed(reason.map(perhaps)),
        ClientResponse::Open(reason) => Attempt::Open(perhaps(reason)),
    }
}
