//! Entities in HTTP handlers.

use std::collections::BTreeMap;
use std::convert::Infallible;

use axum::Router;
use axum::body::Body;
use axum::extract::Path;
use axum::http::{Request, StatusCode, Version};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::any;
use funk::Cluster;
use funk::runtime::Environment;
use funk_http::{EXECUTED, ShardLayer, Sharded, key};
use funk_state::limits::READ_AHEAD_IDLE_TIMEOUT;
use funk_state::store::StoreFaults;
use funk_state::{Entities, Entity, EntityClient};
use futures_util::{FutureExt, StreamExt, stream};
use http_body_util::BodyExt;
use tower::ServiceExt;

use crate::counter::{Counter, Run, Step, sleep};
use crate::world::{Mishap, World, counters, simulate};

async fn count(
    mut counter: Entity<Counter>,
    Path((_, action)): Path<(String, String)>,
) -> Response {
    if action != "get" {
        counter.value += 1;
    }
    let value = counter.value.to_string();
    match &*action {
        "fail" => (StatusCode::CONFLICT, value).into_response(),
        "keep" => {
            counter.keep_changes();
            (StatusCode::UNAUTHORIZED, value).into_response()
        }
        "watch" => {
            let ask = counter.ask(counter.key().clone(), Run(vec![]));
            Body::from_stream(stream::once(async {
                ask.await.map(|seen| seen.unwrap().value.to_string())
            }))
            .into_response()
        }
        "cycle" | "overflow" => {
            counter
                .ask("other", Run(vec![Step::Add]))
                .await
                .unwrap()
                .unwrap();
            counter.padding = "x".repeat(funk_state::limits::MAX_STATE_BYTES);
            let cycle = counter.ask(counter.key().clone(), Run(vec![])).await;
            cycle
                .err()
                .filter(|_| action == "cycle")
                .map_or(Ok(()), Err)
                .into_response()
        }
        "panic" => panic!("as the test asked"),
        "stream" => {
            let chunks = stream::iter([value]).then(async |chunk| {
                sleep(10).await;
                Ok::<_, Infallible>(chunk)
            });
            Body::from_stream(chunks).into_response()
        }
        _ => value.into_response(),
    }
}

/// As a tonic handler does: any error becomes a status of its own, and the response has status 200.
async fn grpc(status: String) -> Response {
    let Ok(mut counter) = Entity::<Counter>::current().await else {
        return [("grpc-status", "2")].into_response();
    };
    counter.value += 1;
    let trailers = [("grpc-status".parse().unwrap(), status.parse().unwrap())]
        .into_iter()
        .collect();
    Body::new(Body::from(counter.value.to_string()).with_trailers(async { Some(Ok(trailers)) }))
        .into_response()
}

async fn upload(mut counter: Entity<Counter>, body: String) -> String {
    counter.value += body.len() as u64;
    counter.value.to_string()
}

pub(crate) fn application(cluster: Cluster, entities: &Entities) -> Sharded {
    let routes = Router::new()
        .route("/{key}/grpc", any(grpc))
        .route("/{key}/upload", any(upload))
        .route(
            "/{key}/echo",
            any(async |_: Entity<Counter>, body: Body| body),
        )
        .route("/{key}/stateless-echo", any(async |body: Body| body))
        .route("/{key}/{action}", any(count));
    entities.behind(ShardLayer::new(cluster, key::path_segment(0)), routes)
}

/// The status, the body, and the header `funk-executed`.
pub(crate) type Reply = (u16, String, Option<String>);

pub(crate) fn post(
    node: &Sharded,
    path: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> impl Future<Output = Reply> + Send + use<> {
    let request = headers
        .iter()
        .fold(Request::post(path), |request, (name, value)| {
            request.header(*name, *value)
        });
    let response = node
        .clone()
        .oneshot(request.body(Body::from(body.to_owned())).unwrap());
    async move {
        let (head, body) = response.await.unwrap().into_parts();
        let executed = head
            .headers
            .get(EXECUTED)
            .map(|value| value.to_str().unwrap().to_owned());
        let body = body.collect().await.unwrap().to_bytes();
        (
            head.status.as_u16(),
            String::from_utf8_lossy(&body).into_owned(),
            executed,
        )
    }
}

pub(crate) fn serve(world: &World) -> BTreeMap<u16, Sharded> {
    let nodes = world.nodes.iter();
    nodes
        .map(|(n, node)| (*n, application(node.cluster.clone(), &node.entities)))
        .collect()
}

fn ok(value: u64) -> Reply {
    (200, value.to_string(), None)
}

#[test]
fn only_a_successful_response_commits() {
    simulate(async {
        let (world, _) = World::tapped().await;
        for (node, before) in serve(&world).values().zip([0, 2, 4]) {
            assert_eq!(post(node, "/k/add", &[], "").await, ok(before + 1));
            assert_eq!(post(node, "/k/fail", &[], "").await.0, 409);
            assert_eq!(post(node, "/k/panic", &[], "").await.0, 500);
            assert_eq!(post(node, "/k/grpc", &[], "9").await, ok(before + 2));
            assert_eq!(post(node, "/k/grpc", &[], "0").await, ok(before + 2));
        }
        assert_eq!(
            world.get("k").await.value,
            6,
            "typed messages reach the same entity"
        );
    });
}

#[test]
fn a_post_whose_owner_dies_is_repeated_once() {
    for mishap in [Mishap::Unacknowledged, Mishap::Delayed] {
        simulate(async {
            let (mut world, tap) = World::tapped().await;
            let (nodes, owner) = (serve(&world), world.owner("k"));
            tap.plan(mishap);
            let request =
                Environment::current().spawn(post(&nodes[&(owner % 3 + 1)], "/k/grpc", &[], "0"));
            tap.has_struck().await;
            world.stop(owner).await;
            assert_eq!(request.await.unwrap(), ok(1));
            assert_eq!(world.get("k").await.value, 1);
        });
    }
}

#[test]
fn an_idempotency_key_works_through_any_node() {
    simulate(async {
        let (world, _) = World::tapped().await;
        let nodes = serve(&world);
        let key = |key| [("idempotency-key", key)];
        for node in nodes.values() {
            assert_eq!(post(node, "/k/add", &key("a"), "body").await, ok(1));
            assert_eq!(post(node, "/k/add", &key("a"), "other").await.0, 422);
            assert_eq!(post(node, "/k/add?x", &key("a"), "body").await.0, 422);
        }
        assert_eq!(post(&nodes[&1], "/k/fail", &key("b"), "").await.0, 409);
        assert_eq!(
            post(&nodes[&1], "/k/stream", &key("b"), "").await,
            ok(2),
            "a failure does not use the key up"
        );
        let (status, text, executed) = post(&nodes[&2], "/k/stream", &key("b"), "").await;
        assert_eq!(
            (status, executed.as_deref()),
            (409, Some("maybe")),
            "{text}"
        );
        assert_eq!(
            post(&nodes[&1], "/k/add", &key(&"x".repeat(256)), "")
                .await
                .0,
            413
        );
        // A client cannot choose the identity that nodes use among themselves.
        for value in [3, 4] {
            assert_eq!(
                post(&nodes[&1], "/k/add", &[("funk-call", "1 1 1 9000")], "").await,
                ok(value)
            );
        }
    });
}

#[test]
fn an_outage_says_whether_the_request_may_have_been_executed() {
    simulate(async {
        let (mut world, tap) = World::tapped().await;
        let (nodes, owner) = (serve(&world), world.owner("k"));
        let entry = &nodes[&(owner % 3 + 1)];
        tap.plan(Mishap::Unacknowledged);
        let first = Environment::current().spawn(post(entry, "/k/add", &[], ""));
        tap.has_struck().await;
        tap.store.set_faults(StoreFaults::down());
        world.stop(owner).await;
        for ((status, text, executed), expected) in [
            (first.await.unwrap(), "maybe"),
            (post(entry, "/k/add", &[], "").await, "no"),
        ] {
            let expected = (if expected == "no" { 503 } else { 502 }, Some(expected));
            assert_eq!((status, executed.as_deref()), expected, "{text}");
        }
    });
}

#[test]
fn e6_bodies_are_compared_however_they_arrive() {
    /// Sends the body without a length, after a pause. Returns the status.
    async fn late(node: &Sharded, key: &str, body: &str, pause_ms: u64) -> u16 {
        let chunks = stream::iter([body.to_owned()]).then(move |chunk| async move {
            sleep(pause_ms).await;
            Ok::<_, Infallible>(chunk)
        });
        let request = Request::post("/k/upload").header("idempotency-key", key);
        let request = request.body(Body::from_stream(chunks)).unwrap();
        node.clone()
            .oneshot(request)
            .await
            .unwrap()
            .status()
            .as_u16()
    }
    simulate(async {
        let world = World::with(counters).await;
        let long = "x".repeat(100_000);
        let other = format!("{}y", &long[1..]);
        for (n, node) in serve(&world) {
            // The first attempt, and its repeats with their statuses. After 8 s a body counts as a stream.
            let cases: [(_, &[_]); 4] = [
                (
                    ("a", 0),
                    &[("a", 1_000, 200), ("b", 1_000, 422), ("b", 8_000, 409)],
                ),
                (
                    ("a", 1_000),
                    &[("a", 0, 200), ("b", 0, 422), (&*long, 0, 422)],
                ),
                (
                    (&*long, 0),
                    &[
                        (&*long, 1_000, 200),
                        (&long[1..], 0, 422),
                        (&*other, 0, 422),
                        ("a", 0, 422),
                    ],
                ),
                (("a", 8_000), &[("b", 0, 409), ("b", 8_000, 409)]),
            ];
            for (case, ((body, pause_ms), repeats)) in cases.into_iter().enumerate() {
                let key = format!("{n} {case}");
                assert_eq!(late(&node, &key, body, pause_ms).await, 200);
                for &(body, pause_ms, status) in repeats {
                    assert_eq!(
                        late(&node, &key, body, pause_ms).await,
                        status,
                        "{key}: {pause_ms} ms"
                    );
                }
            }
        }
        assert_eq!(world.get("k").await.value, 3 * 100_003);
    });
}

#[test]
fn e13_a_response_is_replayed_only_to_its_caller() {
    simulate(async {
        let world = World::with(counters).await;
        let names = ["authorization", "cookie", "x-forwarded-user"];
        for ((node, name), value) in serve(&world).values().zip(names).zip(1..) {
            let from = |user| [("idempotency-key", name), (name, user)];
            assert_eq!(post(node, "/k/add", &from("ann"), "").await, ok(value));
            for other in [&from("bob")[..], &from("")[..1]] {
                let (status, text, executed) = post(node, "/k/add", other, "").await;
                assert_eq!(
                    (status, executed.as_deref()),
                    (409, Some("maybe")),
                    "{text}"
                );
            }
            assert_eq!(post(node, "/k/add", &from("ann"), "").await, ok(value));
        }
        assert_eq!(world.get("k").await.value, 3);
    });
}

#[test]
fn a_setting_replaces_the_credential_headers() {
    simulate(async {
        let world = World::with(|| counters().credential_headers(["X-User"])).await;
        let nodes = serve(&world);
        for (user, cookie, status) in [("ann", "a", 200), ("ann", "b", 200), ("bob", "a", 409)] {
            let headers = [
                ("idempotency-key", "1"),
                ("x-user", user),
                ("cookie", cookie),
            ];
            assert_eq!(post(&nodes[&1], "/k/add", &headers, "").await.0, status);
        }
        assert_eq!(world.get("k").await.value, 1);
    });
}

#[test]
fn a_slow_upload_does_not_hold_the_lock() {
    simulate(async {
        let world = World::with(counters).await;
        let mut value = 0;
        for node in serve(&world).values() {
            for (header, pause_ms) in [("content-length", 11_000), ("x-no-length", 2_000)] {
                let chunks = stream::iter(0..2).then(move |_| async move {
                    sleep(pause_ms).await;
                    Ok::<_, Infallible>("x".repeat(50_000))
                });
                let request = Request::post("/k/upload").header(header, 100_000);
                let request = request.body(Body::from_stream(chunks)).unwrap();
                let upload = Environment::current().spawn(node.clone().oneshot(request));
                sleep(pause_ms * 3 / 2).await;
                assert_eq!(post(node, "/k/add", &[], "").await, ok(value + 1));
                value += 100_001;
                let body = upload.await.unwrap().unwrap().collect().await.unwrap();
                assert_eq!(body.to_bytes(), value.to_string());
            }
        }
    });
}

#[test]
fn a_two_way_stream_gets_its_response_before_its_request_ends() {
    simulate(async {
        let (world, environment) = (World::with(counters).await, Environment::current());
        for node in serve(&world).values() {
            for (path, version, kind, is_delayed) in [
                ("/k/echo", Version::HTTP_2, "application/grpc", false),
                ("/k/echo", Version::HTTP_2, "text/plain", false),
                ("/k/stateless-echo", Version::HTTP_11, "text/plain", false),
                ("/k/echo", Version::HTTP_11, "text/plain", true),
            ] {
                let chunks = stream::iter([Ok::<_, Infallible>("ping")]).chain(stream::pending());
                let request = Request::post(path)
                    .version(version)
                    .header("content-type", kind);
                let request = request.body(Body::from_stream(chunks)).unwrap();
                let began = environment.now();
                let mut response = node.clone().oneshot(request).await.unwrap();
                let frame = response.frame().await.unwrap().unwrap();
                assert_eq!(frame.into_data().unwrap(), "ping");
                let waited = environment.now().since(began);
                assert_eq!(
                    waited >= READ_AHEAD_IDLE_TIMEOUT,
                    is_delayed,
                    "{path} {kind}"
                );
            }
        }
    });
}

#[test]
fn a_failure_that_keeps_its_changes_counts_once() {
    simulate(async {
        let (world, _) = World::tapped().await;
        for node in serve(&world).values() {
            assert_eq!(
                post(node, "/k/keep", &[("idempotency-key", "a")], "").await,
                (401, "1".to_owned(), None)
            );
        }
        assert_eq!(world.get("k").await.value, 1);
    });
}

#[test]
fn a_response_stream_may_ask_its_own_entity() {
    simulate(async {
        let (world, _) = World::tapped().await;
        for (node, value) in serve(&world).values().zip(1..) {
            assert_eq!(post(node, "/k/watch", &[], "").await, ok(value));
        }
    });
}

#[test]
fn no_failure_denies_a_nested_call() {
    simulate(async {
        let (world, _) = World::tapped().await;
        let nodes = serve(&world);
        for (path, expected) in [("/k/cycle", 500), ("/k/overflow", 413)] {
            let (status, _, executed) = post(&nodes[&1], path, &[], "").await;
            assert_eq!((status, executed.as_deref()), (expected, Some("maybe")));
        }
        assert_eq!(world.get("other").await.value, 2);
    });
}

#[test]
fn e28_a_retry_with_an_idempotency_key_does_not_repeat_a_nested_call() {
    simulate(async {
        let (world, _) = World::tapped().await;
        let nodes = serve(&world);
        for (node, key, calls) in [(1, "a", 1), (2, "a", 1), (3, "b", 2)] {
            let headers = [("idempotency-key", key)];
            assert_eq!(
                post(&nodes[&node], "/k/overflow", &headers, "").await.0,
                413
            );
            assert_eq!(world.get("other").await.value, calls);
        }
    });
}

#[test]
fn e28_the_reply_of_a_call_is_replayed_only_for_the_caller_of_its_request() {
    async fn charge(counter: Entity<Counter>) -> Result<StatusCode, funk_state::Error> {
        counter.ask("other", Run(vec![Step::Add])).await?.unwrap();
        Ok(StatusCode::CONFLICT)
    }
    simulate(async {
        let world = World::with(counters).await;
        let node = &world.nodes[&world.owner("k")];
        let routes = Router::new().route("/{key}/charge", any(charge));
        let layer = ShardLayer::new(node.cluster.clone(), key::path_segment(0));
        let service = node.entities.behind(layer, routes);
        for (user, status) in [("ann", 409), ("bob", 422), ("ann", 409)] {
            let headers = [("idempotency-key", "1"), ("x-user", user)];
            assert_eq!(post(&service, "/k/charge", &headers, "").await.0, status);
            assert_eq!(world.get("other").await.value, 1);
        }
    });
}

#[test]
fn e1_requests_through_all_nodes_take_turns_and_read_current_state() {
    simulate(async {
        let (world, _) = World::tapped().await;
        let nodes = serve(&world);
        let requests = nodes
            .values()
            .cycle()
            .take(9)
            .map(|node| post(node, "/k/add", &[], ""));
        let mut replies = futures_util::future::join_all(requests).await;
        replies.sort();
        assert_eq!(replies, Vec::from_iter((1..=9).map(ok)));
        for node in nodes.values() {
            assert_eq!(post(node, "/k/get", &[], "").await, ok(9));
        }
    });
}

#[test]
fn e28_a_route_without_a_key_calls_once_for_its_idempotency_key_and_its_caller() {
    simulate(async {
        let world = World::with(counters).await;
        let node = &world.nodes[&1];
        let client = EntityClient::from(node.cluster.clone());
        let pay = async move || {
            let counter = client.ask("k", Run(vec![Step::Add])).await?;
            Ok::<_, funk_state::Error>(counter.unwrap().value.to_string())
        };
        let layer = ShardLayer::new(node.cluster.clone(), key::path_segment(1));
        let routes = Router::new().route("/pay", any(pay));
        let service = node.entities.behind(layer, routes);
        let from = |key, user| {
            post(
                &service,
                "/pay",
                &[("idempotency-key", key), ("x-user", user)],
                "",
            )
        };
        for (key, value) in [("1", 1), ("1", 1), ("2", 2)] {
            assert_eq!(from(key, "ann").await, ok(value));
        }
        assert_eq!(from("1", "bob").await.0, 422);
        assert_eq!(world.get("k").await.value, 2);
    });
}

#[test]
fn e3_a_panic_or_an_error_discards_the_changes_although_middleware_redirects() {
    async fn redirect(request: Request<Body>, next: axum::middleware::Next) -> Redirect {
        _ = std::panic::AssertUnwindSafe(next.run(request))
            .catch_unwind()
            .await;
        Redirect::to("/sorry")
    }
    async fn fail(mut counter: Entity<Counter>) -> Result<(), funk_state::Error> {
        counter.value += 1;
        counter
            .ask(counter.key().clone(), Run(vec![]))
            .await
            .map(drop)
    }
    simulate(async {
        let world = World::with(counters).await;
        let node = &world.nodes[&world.owner("k")];
        let routes = Router::new()
            .route("/{key}/error", any(fail))
            .route("/{key}/{action}", any(count))
            .layer(axum::middleware::from_fn(redirect));
        let layer = ShardLayer::new(node.cluster.clone(), key::path_segment(0));
        let service = node.entities.behind(layer, routes);
        for (action, status, value) in [("panic", 500, 0), ("error", 303, 0), ("add", 303, 1)] {
            assert_eq!(
                post(&service, &format!("/k/{action}"), &[], "").await.0,
                status
            );
            assert_eq!(world.get("k").await.value, value, "{action}");
        }
    });
}
