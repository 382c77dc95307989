//! What the layer does for `funk proxy` alone. Node 0 owns the key; node 1 forwards.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::response::IntoResponse;
use axum::routing::any;
use axum::{Extension, Router};
use funk_http::internal::proxy::{Chosen, Failure, Interim, TryNextOwner};
use funk_http::{EXECUTED, OWNER};
use http::{Request, Response, StatusCode};
use tower::ServiceExt;

use crate::world::{PATIENCE, World, body, header, simulate, text};

#[test]
fn interim_responses_arrive_in_order_before_the_final_one() {
    simulate(async {
        let handler = async |Extension(interim): Extension<Interim>| {
            for link in ["a", "b", "c"] {
                interim.0(
                    Response::builder()
                        .status(103)
                        .header("link", link)
                        .body(())
                        .unwrap(),
                );
            }
        };
        let world = World::start(|| Router::new().route("/page/{key}", any(handler))).await;
        let key = world.key_of(0);
        for asked in &world.nodes[..2] {
            let links = Arc::new(Mutex::new(Vec::new()));
            let seen = links.clone();
            let record = move |response: Response<()>| {
                seen.lock()
                    .unwrap()
                    .push(response.headers()["link"].clone())
            };
            let interim = Some(Interim(Arc::new(record)));
            let chosen = Chosen::new(Some(key.clone().into()), PATIENCE, interim);
            let response = asked.ask_with(&format!("/page/{key}"), chosen).await;
            assert_eq!(response.status(), 200);
            assert_eq!(*links.lock().unwrap(), ["a", "b", "c"]);
        }
    });
}

/// The application of node 0 declines every request.
async fn declining() -> World {
    let started = AtomicUsize::new(0);
    let app = || {
        let declines = started.fetch_add(1, Ordering::SeqCst) == 0;
        let handler = async move |text: String| match declines {
            true => (
                StatusCode::SERVICE_UNAVAILABLE,
                Extension(TryNextOwner),
                "down",
            )
                .into_response(),
            false => text.into_response(),
        };
        Router::new().route("/echo/{key}", any(handler))
    };
    World::start_with(app, |layer| {
        layer.deadline(Duration::from_secs(3)).try_next_owner()
    })
    .await
}

#[test]
fn a_declined_request_goes_to_the_next_owner() {
    simulate(async {
        let world = declining().await;
        let key = world.key_of(0);
        let calls = [0, 1].map(|asked| {
            let request = Request::post(format!("/echo/{key}"))
                .body(body("once"))
                .unwrap();
            tokio::spawn(world.nodes[asked].app.clone().oneshot(request))
        });
        tokio::time::sleep(Duration::from_millis(300)).await;
        let cluster = &world.nodes[0].cluster;
        tokio::time::timeout(PATIENCE, cluster.drain(cluster.node_id()))
            .await
            .unwrap()
            .unwrap();
        for call in calls {
            let response = call.await.unwrap().unwrap();
            assert_ne!(header(&response, &OWNER), "n1");
            assert_eq!(text(response).await, "once");
        }
    });
}

#[test]
fn without_a_next_owner_the_client_gets_the_response() {
    simulate(async {
        let world = declining().await;
        let key = world.key_of(0);
        for asked in &world.nodes[..2] {
            assert_eq!(text(asked.get(&format!("/echo/{key}")).await).await, "down");
        }
    });
}

#[test]
fn a_next_owner_that_does_not_execute_a_request_does_not_speak_for_the_first() {
    simulate(async {
        let (started, hanging) = (AtomicUsize::new(0), Arc::new(AtomicUsize::new(0)));
        let mut world = World::start(|| {
            let (hangs, hanging) = (started.fetch_add(1, Ordering::SeqCst) == 0, hanging.clone());
            let handler = async move |method: http::Method| {
                if hangs {
                    hanging.fetch_add(1, Ordering::SeqCst);
                    std::future::pending::<()>().await;
                }
                assert_eq!(method, "PUT", "it was repeated");
                Failure::NotExecuted("down".to_owned()).response(false)
            };
            Router::new().route("/carts/{key}", any(handler))
        })
        .await;
        let path = format!("/carts/{}", world.key_of(0));
        // An empty key identifies nothing, so that POST must not be repeated.
        let calls = [
            Request::put(&path),
            Request::post(&path).header("idempotency-key", ""),
        ]
        .map(|request| {
            tokio::spawn(
                world.nodes[1]
                    .app
                    .clone()
                    .oneshot(request.body(body("x")).unwrap()),
            )
        });
        while hanging.load(Ordering::SeqCst) < 2 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        world.kill(0).await;
        for call in calls {
            let response = call.await.unwrap().unwrap();
            assert_eq!(response.status(), StatusCode::BAD_GATEWAY);
            assert_eq!(header(&response, &EXECUTED), "maybe");
        }
    });
}
