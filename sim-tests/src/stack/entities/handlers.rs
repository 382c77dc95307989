//! The workload's entity. Typed messages, HTTP requests and timers all run the same handler, which reports to the ledger.

use std::convert::Infallible;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use funk::Cluster;
use funk::runtime::Environment;
use funk::typed::Message;
use funk_http::{Body, ShardLayer, Sharded};
use funk_sim::Random;
use funk_state::{Entities, Entity, Kind};
use http::{Response, StatusCode};
use http_body_util::Full;
use serde::{Deserialize, Serialize};

use super::{EntityPlan, Workload, callers, now};
use crate::invariants::entities::{Action, ExecutionId, Request, RequestId, Route};
use crate::stack::record::Shared;

/// The header in which a response names its execution.
pub(super) const EXECUTION: &str = "x-execution";
const LARGE_REPLY: &[u8] = &[b'x'; 4 << 10];
pub(super) const NESTED_DEADLINE: Duration = Duration::from_secs(1);
/// Hosts take turns within a step, so their readings of true time differ by up to a tick.
const TIME_MARGIN: Duration = Duration::from_millis(10);
/// Entities see whole milliseconds.
const CLOCK_ROUNDING: Duration = Duration::from_millis(1);
/// No simulated clock runs faster.
const MAX_CLOCK_RATE: f64 = 1.1;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Lineage {
    written_by: Option<ExecutionId>,
}

/// Runs the request that the ledger has under this number.
#[derive(Serialize, Deserialize)]
pub(super) struct Run(pub(super) RequestId);

/// The execution, and padding.
type Reply = (ExecutionId, Bytes);

impl Message for Run {
    type Reply = Result<Reply, Reply>;
}

#[derive(Clone)]
pub(super) struct Handlers {
    plan: EntityPlan,
    node: usize,
    shared: Shared,
}

fn since_1970(time: SystemTime) -> Duration {
    time.duration_since(UNIX_EPOCH).unwrap_or_default()
}

impl Handlers {
    pub(super) fn new(workload: &Workload, node: usize) -> Self {
        Self {
            plan: workload.plan,
            node,
            shared: workload.shared.clone(),
        }
    }

    pub(super) fn kind(self) -> Kind<Lineage> {
        let for_timers = self.clone();
        Kind::new("lineage")
            .on(move |entity, Run(id)| self.clone().run(entity, id))
            .on_timer(move |entity, name| {
                let handlers = for_timers.clone();
                async move {
                    handlers
                        .run(entity, name.parse()?)
                        .await
                        .map_err(|_| "on purpose")?;
                    Ok(())
                }
            })
    }

    /// Serves `/KEY?REQUEST`.
    pub(super) fn application(self, cluster: Cluster, entities: &Entities) -> Sharded {
        let layer =
            ShardLayer::new(cluster, funk_http::key::path_segment(0)).deadline(self.plan.deadline);
        let serve = move |request: http::Request<Body>| {
            let id = request.uri().query().and_then(|id| id.parse().ok());
            self.clone()
                .respond(id.expect("callers name their request"))
        };
        entities.behind(layer, tower::service_fn(serve))
    }

    async fn respond(self, id: RequestId) -> Result<Response<Full<Bytes>>, Infallible> {
        let mut response = Response::default();
        *response.status_mut() = StatusCode::FORBIDDEN;
        // After an error the client gets the right response in place of this one.
        if let Ok(entity) = Entity::current().await {
            let result = self.run(entity, id).await;
            if result.is_ok() {
                *response.status_mut() = StatusCode::OK;
            }
            let (Ok((execution, padding)) | Err((execution, padding))) = result;
            response.headers_mut().insert(EXECUTION, execution.into());
            *response.body_mut() = Full::new(padding);
        }
        Ok(response)
    }

    async fn run(self, mut entity: Entity<Lineage>, id: RequestId) -> Result<Reply, Reply> {
        let environment = Environment::current();
        let random = &mut Random::new(environment.next_seed());
        let (request, execution) = self.start(&entity, id);
        let padding = if request.has_large_reply {
            LARGE_REPLY
        } else {
            &[]
        };
        let reply = (execution, Bytes::from_static(padding));
        if request.action == Action::Read {
            return Ok(reply);
        }
        entity.written_by = Some(execution);
        if !self.shared.is_calm() && random.chance(0.3) {
            environment
                .sleep(random.span(Duration::ZERO, self.plan.longest_handler))
                .await;
        }
        let mut timer = None;
        match request.action {
            Action::Read | Action::Write => {}
            Action::SetTimer => {
                let due = entity.now()
                    + Duration::from_millis(
                        random.below(self.plan.longest_timer.as_millis() as u64),
                    );
                let action =
                    random.pick(&[Action::Write, Action::Write, Action::Fail, Action::Ask]);
                let id = self.add(request.key, action, Route::Timer(since_1970(due)));
                entity.set_timer_at(&id.to_string(), due);
                timer = Some(id);
            }
            Action::Ask => {
                let key = random.below(self.plan.keys);
                let id = self.add(
                    key,
                    random.pick(&[Action::Read, Action::Write, Action::Write, Action::Ask]),
                    Route::Nested(execution),
                );
                let ask = entity.ask(key.to_string(), Run(id));
                callers::send_typed(&self.shared, Some(self.node), id, ask, NESTED_DEADLINE).await;
            }
            Action::Fail => {
                let is_retry = self.shared.lock().entities.ledger.executions(id) > 1;
                if !(is_retry && matches!(request.route, Route::Timer(_))) {
                    return Err(reply);
                }
            }
            Action::FailAndKeep => entity.keep_changes(),
            // Unlike `panic!`, this bypasses the panic hook: it prints nothing, and does not fail the run.
            Action::Panic => std::panic::resume_unwind(Box::new("on purpose")),
        }
        self.shared.lock().entities.ledger.succeed(execution, timer);
        if request.action == Action::FailAndKeep {
            Err(reply)
        } else {
            Ok(reply)
        }
    }

    fn add(&self, key: u64, action: Action, route: Route) -> RequestId {
        self.shared
            .lock()
            .entities
            .ledger
            .add(Request::new(key, action, route, now()))
    }

    /// Records an execution, and checks the entity's timers (E7, E10).
    fn start(&self, entity: &Entity<Lineage>, id: RequestId) -> (Request, ExecutionId) {
        let record = &mut *self.shared.lock();
        // E20: the time of entities also steps when a node starts, changes or stops correcting its clock.
        let own = Duration::from_nanos(Environment::current().wall_nanos());
        let correction = own.abs_diff(since_1970(entity.now()));
        let before = record
            .entities
            .clock_corrections
            .insert(self.node, correction);
        if before.unwrap_or_default().abs_diff(correction) > CLOCK_ROUNDING {
            record.wall_stepped_at = Some(now());
        }
        let ledger = &mut record.entities.ledger;
        let (request, saw, wall) = (
            ledger.request(id),
            entity.written_by,
            since_1970(entity.now()),
        );
        let has_clock_stepped = record
            .wall_stepped_at
            .is_some_and(|at| at + TIME_MARGIN >= request.begun);
        let due = |timer: RequestId| entity.timer(&timer.to_string()).map(since_1970);
        let mut timers = ledger
            .timers(saw)
            .iter()
            .copied()
            .filter(|timer| *timer != id);
        let are_set = timers.clone().all(|timer| due(timer).is_some());
        let mut verdict = ledger.check(are_set, "E7", id, "misses a timer that has not fired");
        let mut overtook = None;
        if let Route::Timer(due) = request.route {
            verdict = verdict.and(ledger.check(
                wall >= due || has_clock_stepped,
                "E7",
                id,
                "fires early",
            ));
            record.tally.add("entity timers fired");
        } else if !has_clock_stepped {
            // By the owner's clock, the request cannot have arrived earlier.
            let sent = wall.saturating_sub(
                now().saturating_sub(request.begun).mul_f64(MAX_CLOCK_RATE) + TIME_MARGIN,
            );
            // A timer that has failed has another time than it was set for.
            overtook = timers.find(|&timer| {
                due(timer).is_some_and(|due| {
                    due <= sent && ledger.request(timer).route == Route::Timer(due)
                })
            });
        }
        if ledger.has_succeeded(id) {
            record.tally.add("entity changes discarded and made again");
        }
        let (execution, started) = ledger.start(id, saw, overtook);
        let Request {
            key, action, route, ..
        } = request;
        record.mark_entity(
            Some(self.node),
            format_args!("entity {key}: execution {execution} of request {id} ({action:?}, {route:?}) sees the state of {saw:?}"),
        );
        record.note(started.and(verdict));
        (request, execution)
    }
}
