//! Requests as `funk proxy --state` serves them: in transactions that a program ends, and with no identity but an idempotency key.
//!
//! The value of a key lists the requests that have changed it. This checks rules E6 and S6b, and invariant I14.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use funk::runtime::Environment;
use funk::{Cluster, Epoch, ShardId};
use funk_http::internal::identity::{at_once, error_response};
use funk_http::internal::proxy::Holding;
use funk_http::{Body, EXECUTED, Shard, ShardLayer, Sharded};
use funk_sim::Random;
use funk_state::internal::blob::{self, Admission, Admitted, BlobRef, IdempotencyKey};
use funk_state::internal::rerun::{Discarded, with_reruns};
use funk_state::{Entities, Error, ErrorKind};
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt;
use tower::{Layer, Service};

use super::{EntityPlan, Store, now};
use crate::invariants::Violation;
use crate::stack::record::{Record, Shared};
use crate::stack::workload::{History, pause};

const KEYS: u64 = 8;
/// The mean time between the requests of each node.
const INTERVAL: Duration = Duration::from_millis(150);
const DEADLINE: Duration = Duration::from_secs(10);
/// How much earlier an owner may end a request: its clock is read late after a pause (rule C4).
const DEADLINE_MARGIN: Duration = Duration::from_millis(2_500);
/// How long a request waits for a store that fails, by the fastest clock.
const OUTAGE_TIMEOUT: Duration = Duration::from_millis(1_950);
/// The longest time that the program takes, before and after it has locked its key.
const LONGEST_STEP: Duration = Duration::from_millis(150);

type Id = u32;

/// This workload's part of the record.
#[derive(Debug, Default)]
pub(super) struct Observations {
    last_id: Id,
    /// The requests that have reached the program.
    executed: BTreeSet<Id>,
    /// For each key, the longest value that was revealed.
    values: BTreeMap<Bytes, Vec<Id>>,
    /// For each key, the requests whose clients have got 200.
    acknowledged: BTreeMap<Bytes, BTreeSet<Id>>,
    /// How often each shard was closed, on any node.
    closings: BTreeMap<ShardId, u64>,
    /// Operators and drills may now stop or replace the store.
    pub(super) is_over: bool,
}

impl Record {
    pub(in crate::stack) fn shards_closed(&mut self, shards: &[(ShardId, Epoch)]) {
        for (shard, _) in shards {
            *self.entities.proxied.closings.entry(*shard).or_default() += 1;
        }
    }

    fn require(&mut self, rule: &'static str, holds: bool, what: impl FnOnce() -> String) {
        if !holds && !self.entities.proxied.is_over {
            self.note(Err(Violation::new(rule, what())));
        }
    }

    /// Changes if the shard is closed, or has got a later epoch than this one.
    fn tenure(&self, shard: ShardId, epoch: Epoch) -> (Option<u64>, Epoch) {
        let latest = self.maps.last().map_or(epoch, |map| map.epoch(shard));
        let closings = self.entities.proxied.closings.get(&shard).copied();
        (closings, latest.max(epoch))
    }
}

/// One node's proxy, with its program and its clients.
#[derive(Clone)]
pub(super) struct Proxy {
    pub(super) plan: EntityPlan,
    pub(super) entities: Entities,
    pub(super) shared: Shared,
}

impl Proxy {
    /// Serves `/KEY?ID`, and sends such requests until the faults end.
    pub(super) async fn run(self, cluster: Cluster, history: History) {
        let layer = ShardLayer::new(cluster.clone(), funk_http::key::path_segment(0))
            .name("proxy")
            .deadline(DEADLINE)
            .try_next_owner()
            .hold_requests(Holding::Always);
        let (proxy, environment) = (Arc::new(self), Environment::current());
        let server = proxy.clone();
        let front = layer.layer(tower::service_fn(move |request: Request<Body>| {
            let proxy = server.clone();
            async move {
                let run = |request| proxy.forward(request);
                Ok::<_, Infallible>(with_reruns(&proxy.entities, request, run).await)
            }
        }));
        while pause(&environment, INTERVAL, &history).await && !proxy.shared.is_calm() {
            environment.spawn(proxy.clone().call(cluster.clone(), front.clone()));
        }
    }

    async fn call(self: Arc<Self>, cluster: Cluster, mut front: Sharded) {
        let random = &mut Random::new(cluster.environment().next_seed());
        let (key, has_key) = (format!("p{}", random.below(KEYS)), random.chance(0.5));
        let Some(shard) = cluster.shard_of(key.as_bytes()) else {
            return;
        };
        let id = {
            let observations = &mut self.shared.lock().entities.proxied;
            observations.last_id += 1;
            observations.last_id
        };
        for is_retry in [false, true] {
            let mut request = Request::post(format!("/{key}?{id}"));
            if has_key {
                request = request.header("idempotency-key", id);
            }
            let request = request.body(Body::default()).expect("it is well-formed");
            let (sent, epoch) = (now(), cluster.shard_map().epoch(shard));
            let (closings, _) = self.shared.lock().tenure(shard, epoch);
            let Ok(response) = front.call(request).await;
            let (head, body) = response.into_parts();
            let body = body.collect().await.map(|body| body.to_bytes());
            let (status, record) = (head.status, &mut *self.shared.lock());
            let failure = || format!("request {id} for {key}, sent at {sent:?}: {status} {body:?}");
            if status == StatusCode::OK {
                let acknowledged = &mut record.entities.proxied.acknowledged;
                let key = Bytes::from(key.clone());
                acknowledged.entry(key).or_default().insert(id);
                record.tally.add("proxied requests served");
            } else if head.headers.get(EXECUTED).is_some_and(|said| said == "no") {
                let is_true = is_retry || !record.entities.proxied.executed.contains(&id);
                record.require("E6", is_true, || format!("{}, but it ran", failure()));
            } else {
                let has_moved = record.tenure(shard, epoch) != (closings, epoch);
                // A store's random errors can, rarely, add up to an outage.
                let is_outage = matches!(self.plan.store, Store::External { errors, .. } if errors > 0.0)
                    && now() >= sent + OUTAGE_TIMEOUT
                    && body
                        .as_ref()
                        .is_ok_and(|body| body.starts_with(b"the store is unavailable"));
                let is_excused = !self.plan.has_only_pauses
                    || is_outage
                    || (has_moved && !has_key)
                    || status == StatusCode::TOO_MANY_REQUESTS
                    || now() + DEADLINE_MARGIN >= sent + DEADLINE;
                record.require("I14", is_excused, failure);
                record.tally.add("proxied requests left in doubt");
            }
            if !has_key || !random.chance(0.3) {
                break;
            }
        }
    }

    async fn forward(&self, request: Request<Body>) -> Response<Body> {
        let (head, body) = request.into_parts();
        let shard: Shard = head.extensions.get().cloned().expect("it has a key");
        let id = head.uri.query().and_then(|id| id.parse().ok());
        let key = IdempotencyKey::of(&self.entities, &head, &at_once(body), None, None);
        let admitted = BlobRef::new(&self.entities, &shard).admit(key.as_ref(), false);
        let admission = match admitted.await {
            Ok(Admitted::New(admission)) => admission,
            Ok(Admitted::Replayed(response)) => return response,
            Err(error) => return blob::respond(&error, false),
        };
        let recorded = key.and_then(|key| key.record(&Response::new(at_once(Body::default()))));
        let id = id.expect("clients name their request");
        let Err(error) = self.program(admission, &shard, id, recorded).await else {
            return Response::default();
        };
        let status = match error.kind() {
            // Some plans leave entities no memory.
            ErrorKind::Overloaded => StatusCode::TOO_MANY_REQUESTS,
            _ => StatusCode::BAD_GATEWAY,
        };
        let mut response = error_response(status, None, true, error.to_string());
        if let Some(discarded) = Discarded::of(&error) {
            response.extensions_mut().insert(discarded);
        }
        response
    }

    async fn program(
        &self,
        mut admission: Admission,
        shard: &Shard,
        id: Id,
        recorded: Option<Bytes>,
    ) -> Result<(), Error> {
        let (key, generation) = (shard.key(), shard.lease_generation());
        self.shared.lock().entities.proxied.executed.insert(id);
        self.work(shard).await;
        // What was acknowledged before the lock was requested must be in the value.
        let acknowledged = {
            let acknowledged = &self.shared.lock().entities.proxied.acknowledged;
            acknowledged.get(key).cloned().unwrap_or_default()
        };
        let mut blob = admission.lock(false).await?.expect("it is no timer");
        let stored = blob.value().unwrap_or_default();
        let (ids, _) = stored.as_chunks();
        let mut ids = Vec::from_iter(ids.iter().copied().map(Id::from_le_bytes));
        self.reveal(key, &ids);
        {
            let record = &mut *self.shared.lock();
            let has_all = acknowledged.iter().all(|id| ids.contains(id));
            record.require("I9", has_all, || format!("{key:?} has lost a request"));
            record.require("E6", !ids.contains(&id), || {
                format!("request {id} runs again after it has changed {key:?}")
            });
        }
        self.work(shard).await;
        ids.push(id);
        blob.put(ids.iter().flat_map(|id| id.to_le_bytes()).collect())?;
        admission.finish(Some(blob), true, recorded).await?;
        self.check_ownership(shard);
        self.reveal(key, &ids);
        if shard.lease_generation() != generation {
            let tally = &mut self.shared.lock().tally;
            tally.add("proxied requests that outlasted a lease");
        }
        Ok(())
    }

    async fn work(&self, shard: &Shard) {
        let environment = Environment::current();
        let duration = Random::new(environment.next_seed()).span(Duration::ZERO, LONGEST_STEP);
        environment.sleep(duration).await;
        self.check_ownership(shard);
    }

    fn check_ownership(&self, shard: &Shard) {
        let (is_valid, epoch) = (shard.is_valid(), shard.epoch());
        let record = &mut *self.shared.lock();
        let (_, latest) = record.tenure(shard.shard(), epoch);
        record.require("S6b", is_valid && latest == epoch, || {
            format!("a request runs under {shard:?}; valid: {is_valid}, latest epoch: {latest}")
        });
    }

    /// All durable values of a key lie on one history.
    fn reveal(&self, key: &Bytes, ids: &[Id]) {
        let record = &mut *self.shared.lock();
        let values = &mut record.entities.proxied.values;
        let known = values.entry(key.clone()).or_default();
        let is_consistent = known.starts_with(ids) || ids.starts_with(known);
        if ids.len() > known.len() {
            *known = ids.to_vec();
        }
        record.require("I9", is_consistent, || format!("{key:?} has two histories"));
    }
}
