//! Entities in HTTP handlers.

use std::collections::BTreeMap;
use std::convert::Infallible;

use axum::Router;
use axum::body::Body;
use axum::extract::Path;
use axum::http::{Request, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use funk::Cluster;
use funk::runtime::Environment;
use funk_http::{EXECUTED, ShardLayer, Sharded, key};
use funk_state::store::StoreFaults;
use funk_state::{Entities, Entity};
use futures_util::{StreamExt, stream};
use http_body_util::BodyExt;
use tower::ServiceExt;

use crate::counter::{Counter, sleep};
use crate::world::{Mishap, World, simulate};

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

pub(crate) fn application(cluster: Cluster, entities: &Entities) -> Sharded {
    let routes = Router::new()
        .route("/{key}/grpc", any(grpc))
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

fn serve(world: &World) -> BTreeMap<u16, Sharded> {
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
