//! Sends requests to entities from nodes and clients, repeats those with an idempotency key, and reports each outcome to the ledger.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use funk::internal::lock;
use funk::runtime::Environment;
use funk::{Client, Cluster};
use funk_http::{EXECUTED, Sharded};
use funk_sim::Random;
use funk_state::{Ask, EntityClient, ErrorKind};
use http::Method;
use http::header::AUTHORIZATION;
use http_body_util::{BodyExt, Empty};
use tower::ServiceExt;

use super::handlers::{EXECUTION, Handlers, Run};
use super::proxied::Proxy;
use super::rooms::Checks;
use super::{Workload, now};
use crate::invariants::entities::{Action, Attempt, Outcome, Request, RequestId, Route};
use crate::stack::record::Shared;
use crate::stack::workload::{History, pause};

/// Bounds the requests with an idempotency key, and those with a large reply, so that their receipts fit the small log.
const MAX_RECEIPTS: usize = 300;
/// A repeat is of one of so many latest requests, which may still be in flight.
const REPEAT_WINDOW: usize = 20;
/// The load is this many times lighter after the faults, to save processor time.
pub(super) const CALM_DIVISOR: u32 = 3;

impl Workload {
    /// Serves HTTP on a node, and sends requests of both kinds from it.
    pub(in crate::stack) async fn call_from_node(
        self: Arc<Self>,
        cluster: Cluster,
        node: usize,
        history: History,
    ) {
        let entities = lock(&self.installed)[node]
            .clone()
            .expect("the node has started");
        let application = Handlers::new(&self, node).application(cluster.clone(), &entities);
        if self.plan.has_proxy {
            let proxy = Proxy {
                plan: self.plan,
                entities,
                shared: self.shared.clone(),
            };
            Environment::current().spawn(proxy.run(cluster.clone(), history.clone()));
        }
        if let Some(shop) = self.shop.clone() {
            Environment::current().spawn(shop.call(cluster.clone().into(), history.clone()));
        }
        self.call(cluster.into(), Some((node, application)), history)
            .await;
    }

    pub(in crate::stack) async fn call_from_client(
        self: Arc<Self>,
        client: Client,
        history: History,
    ) {
        self.call(client.into(), None, history).await;
    }

    pub(in crate::stack) async fn call_from_gateway(
        self: Arc<Self>,
        gateway: Cluster,
        history: History,
    ) {
        self.call(gateway.into(), None, history).await;
    }

    async fn call(&self, client: EntityClient, host: Option<(usize, Sharded)>, history: History) {
        let (environment, deadline) = (Environment::current(), self.plan.deadline);
        let random = &mut Random::new(environment.next_seed());
        let (node, application) = host.unzip();
        if self.plan.has_rooms {
            environment.spawn(Checks(self.shared.clone()).call(
                client.clone(),
                node,
                history.clone(),
            ));
        }
        let every = || {
            self.plan.every
                * if self.shared.is_calm() {
                    CALM_DIVISOR
                } else {
                    1
                }
        };
        while pause(&environment, every(), &history).await {
            let (id, request) = self.next_request(application.is_some(), random);
            let (shared, token) = (self.shared.clone(), Arc::new(()));
            shared
                .lock()
                .entities
                .in_flight
                .push((id, node, Arc::downgrade(&token)));
            if let (Route::Http, Some(application)) = (request.route, application.clone()) {
                let is_stranger =
                    shared.lock().entities.ledger.is_applied(id) && random.chance(0.3);
                environment.spawn(async move {
                    let (attempt, sent) =
                        (shared.lock().entities.ledger.send(id, is_stranger), now());
                    let outcome = send_http(application, request, attempt).await;
                    receive(&shared, node, attempt, sent, &outcome);
                    drop(token);
                });
            } else {
                let mut ask = client.ask(request.key.to_string(), Run(id));
                if request.is_repeatable {
                    ask = ask.idempotency_key(id.to_string());
                }
                environment.spawn(async move {
                    send_typed(&shared, node, id, ask, deadline).await;
                    drop(token);
                });
            }
        }
        // The node serves HTTP for as long as the application exists.
        std::future::pending().await
    }

    /// A new request, or one that any caller has sent before.
    fn next_request(&self, has_http: bool, random: &mut Random) -> (RequestId, Request) {
        let record = &mut self.shared.lock().entities;
        let latest = &record.repeatable[record.repeatable.len().saturating_sub(REPEAT_WINDOW)..];
        if !latest.is_empty() && random.chance(0.25) {
            let id = random.pick(latest);
            let request = record.ledger.request(id);
            if has_http || request.route == Route::Typed {
                return (id, request);
            }
        }
        let action = match random.below(20) {
            0..5 => Action::Read,
            5..7 => Action::Fail,
            7 => Action::FailAndKeep,
            8 if random.chance(0.3) => Action::Panic,
            _ if random.chance(self.plan.timers) => Action::SetTimer,
            _ if random.chance(self.plan.nested) => Action::Ask,
            _ => Action::Write,
        };
        let route = if has_http && random.chance(self.plan.http) {
            Route::Http
        } else {
            Route::Typed
        };
        let request = Request {
            is_repeatable: action != Action::Read
                && record.repeatable.len() < MAX_RECEIPTS
                && random.chance(0.5),
            has_large_reply: action != Action::Read
                && record.large_replies < MAX_RECEIPTS
                && random.chance(self.plan.large_replies),
            ..Request::new(random.below(self.plan.keys), action, route, now())
        };
        let id = record.ledger.add(request);
        record
            .repeatable
            .extend(request.is_repeatable.then_some(id));
        record.large_replies += usize::from(request.has_large_reply);
        (id, request)
    }
}

pub(super) async fn send_typed(
    shared: &Shared,
    node: Option<usize>,
    id: RequestId,
    ask: Ask<Run>,
    deadline: Duration,
) -> Outcome {
    let (attempt, sent) = (shared.lock().entities.ledger.send(id, false), now());
    let request = shared.lock().entities.ledger.request(id);
    // Rule E6: a call is repeated until its deadline, unless a repeat panics or closes a cycle.
    let must_repeat = request.route == Route::Typed && request.action != Action::Panic;
    let outcome = match ask.deadline(deadline).await {
        Ok(Ok((execution, _)) | Err((execution, _))) => Outcome::Reply(execution),
        Err(error) => match error.kind() {
            ErrorKind::ReplyLost => Outcome::ReplyLost,
            ErrorKind::Panicked => Outcome::Panicked,
            ErrorKind::Cycle => Outcome::Cycle,
            ErrorKind::KeyReused => Outcome::Differs,
            ErrorKind::Full => Outcome::Full,
            ErrorKind::Ambiguous if !must_repeat || now() >= sent + deadline * 3 / 4 => {
                Outcome::Ambiguous(error.to_string())
            }
            _ if error.is_retryable() => Outcome::Unavailable(error.to_string()),
            kind => Outcome::Unexpected(format!("{kind:?} after {:?}: {error}", now() - sent)),
        },
    };
    receive(shared, node, attempt, sent, &outcome);
    outcome
}

async fn send_http(application: Sharded, request: Request, attempt: Attempt) -> Outcome {
    let mut head = http::Request::builder()
        .method(if request.action == Action::Read {
            Method::GET
        } else {
            Method::POST
        })
        .uri(format!("/{}?{}", request.key, attempt.request))
        .header(
            AUTHORIZATION,
            if attempt.is_stranger {
                "Bearer bob"
            } else {
                "Bearer ann"
            },
        );
    if request.is_repeatable {
        head = head.header("idempotency-key", attempt.request);
    }
    let message = head
        .body(Empty::<Bytes>::new())
        .expect("numbers are valid in a URI and a header");
    let Ok(response) = application.oneshot(message).await;
    let (head, body) = response.into_parts();
    let header = |name: &str| head.headers.get(name).and_then(|value| value.to_str().ok());
    if let Some(execution) = header(EXECUTION).and_then(|execution| execution.parse().ok()) {
        return Outcome::Reply(execution);
    }
    let body = body
        .collect()
        .await
        .map(|body| body.to_bytes())
        .unwrap_or_default();
    let text = format!("{}: {}", head.status, String::from_utf8_lossy(&body).trim());
    match (
        head.status.as_u16(),
        header(EXECUTED.as_str()) == Some("no"),
    ) {
        (409, false) => Outcome::ReplyLost,
        (500, true) => Outcome::Panicked,
        // An earlier attempt was cut off.
        (500, false) if request.action == Action::Panic => Outcome::Ambiguous(text),
        (507, _) => Outcome::Full,
        (502..=504, true) => Outcome::Unavailable(text),
        (502..=504, false) => Outcome::Ambiguous(text),
        _ => Outcome::Unexpected(text),
    }
}

fn receive(
    shared: &Shared,
    node: Option<usize>,
    attempt: Attempt,
    sent: Duration,
    outcome: &Outcome,
) {
    let (record, id) = (&mut *shared.lock(), attempt.request);
    let Request { key, route, .. } = record.entities.ledger.request(id);
    record.mark_entity(
        node,
        format_args!("entity {key}: request {id}, sent at {sent:?}, gets {outcome:?}"),
    );
    record.tally.add(match outcome {
        Outcome::Reply(execution) if *execution < attempt.first_execution => {
            "entity replies replayed"
        }
        Outcome::Reply(_) if route == Route::Http => "entity replies over HTTP",
        Outcome::Reply(_) if route == Route::Typed => "entity replies to typed messages",
        Outcome::Reply(_) => "entity replies to nested calls",
        Outcome::ReplyLost if attempt.is_stranger => "entity replies withheld from other callers",
        Outcome::ReplyLost => "entity replies dropped by the budget",
        Outcome::Cycle => "entity cycles detected",
        Outcome::Differs => "entity calls that differed in a rerun",
        Outcome::Panicked => "entity handlers that panicked",
        Outcome::Ambiguous(_) => "entity requests left in doubt",
        Outcome::Full | Outcome::Unavailable(_) | Outcome::Unexpected(_) => {
            "entity requests rejected"
        }
    });
    let ledger = &mut record.entities.ledger;
    let mut verdict = ledger.receive(attempt, outcome);
    if let Outcome::Unavailable(error) | Outcome::Ambiguous(error) = outcome {
        let is_excused = record.entities.well_since.is_none_or(|since| sent < since);
        verdict = verdict.and(ledger.check(
            is_excused,
            "I8",
            id,
            &format!("failed although all was well: {error}"),
        ));
    }
    record.note(verdict);
}
