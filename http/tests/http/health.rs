//! Probes tell what a node knows of itself and of the cluster.

use std::time::Duration;

use axum::Router;
use axum::body::Body;
use funk::runtime::Environment;
use funk_http::health;
use http::{Request, StatusCode};
use http_body_util::BodyExt;
use tower::ServiceExt;

use crate::world::{World, simulate};

/// The status, and the reason.
async fn ask(routes: &Router, path: &str, host: &str) -> (StatusCode, String) {
    let request = Request::get(path).header("host", host).body(Body::empty());
    let asked = routes.clone().oneshot(request.unwrap()).await.unwrap();
    let status = asked.status();
    let body = asked.into_body().collect().await.unwrap().to_bytes();
    (status, String::from_utf8(body.to_vec()).unwrap())
}

/// Asks until the answer has this status.
async fn until(routes: &Router, path: &str, wanted: StatusCode) {
    while ask(routes, path, "127.0.0.1:9090").await.0 != wanted {
        Environment::current().sleep(Duration::from_millis(1)).await;
    }
}

#[test]
fn a_rollout_waits_until_a_dead_voter_is_replaced_and_the_shards_have_moved() {
    simulate(async {
        let mut world = World::start(Router::new).await;
        let routes = health::routes(world.nodes[0].cluster.clone(), &[]);
        until(&routes, "/settledz", StatusCode::OK).await;
        world.kill(2).await;
        until(&routes, "/settledz", StatusCode::SERVICE_UNAVAILABLE).await;
        // Simulated time, long enough for n3's shards to move.
        Environment::current().sleep(Duration::from_secs(10)).await;
        world.settled().await;
        let (status, reason) = ask(&routes, "/settledz", "[::1]").await;
        assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
        assert!(reason.contains("n3"), "{reason}");
        let _replacement = world.start_cluster(4).await;
        until(&routes, "/settledz", StatusCode::OK).await;
        assert_eq!(ask(&routes, "/readyz", "[::1]").await.0, StatusCode::OK);
        assert_eq!(
            ask(&routes, "/metrics", "[::1]").await.0,
            StatusCode::NOT_FOUND
        );
        let cluster = world.nodes[0].cluster.clone();
        let routes = health::routes_with_metrics(cluster, &[], || "up 1\n".to_owned());
        let (status, text) = ask(&routes, "/metrics", "[::1]").await;
        assert_eq!((status, text.as_str()), (StatusCode::OK, "up 1\n"));
    });
}

#[test]
fn a_node_that_lost_the_others_is_alive_and_not_ready() {
    simulate(async {
        let mut world = World::start(Router::new).await;
        let routes = health::routes(world.nodes[0].cluster.clone(), &["n1"]);
        until(&routes, "/readyz", StatusCode::OK).await;
        world.kill(2).await;
        world.kill(1).await;
        until(&routes, "/readyz", StatusCode::SERVICE_UNAVAILABLE).await;
        assert_eq!(ask(&routes, "/livez", "N1:80").await.0, StatusCode::OK);
        let (status, _) = ask(&routes, "/livez", "n2").await;
        assert_eq!(status, StatusCode::MISDIRECTED_REQUEST);
    });
}

#[test]
fn the_console_puts_what_nodes_say_there_as_text_and_answers_no_foreign_host() {
    simulate(async {
        let world = World::start(Router::new).await;
        let routes = health::routes(world.nodes[0].cluster.clone(), &[]);
        let foreign = ask(&routes, "/console/live", "example.com").await;
        assert_eq!(foreign.0, StatusCode::MISDIRECTED_REQUEST);
        let request = Request::get("/console").header("host", "localhost");
        let page = routes.clone().oneshot(request.body(Body::empty()).unwrap());
        let page = page.await.unwrap();
        let policy = &page.headers()["content-security-policy"];
        let policy = policy.to_str().unwrap();
        assert!(policy.contains("script-src 'self'"), "{policy}");
        let (_, script) = ask(&routes, "/console/page.js", "localhost").await;
        for markup in [
            "innerHTML",
            "outerHTML",
            "insertAdjacentHTML",
            "document.write",
        ] {
            assert!(!script.contains(markup), "{markup} makes markup of text");
        }
        // Buttons are for the demo.
        let request = Request::post("/console/act/n1/kill").header("host", "localhost");
        let request = request.header("x-funk-console", "1").body(Body::empty());
        let pressed = routes.clone().oneshot(request.unwrap()).await.unwrap();
        assert_eq!(pressed.status(), StatusCode::FORBIDDEN);
    });
}
