//! Subscriptions, as streams and as server-sent events.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use axum::http::Request;
use funk_http::{Body, ShardLayer, Sharded, key};
use funk_state::{EntityClient, ErrorKind, Start, Subscription};
use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt};
use http_body_util::BodyExt;
use tower::ServiceExt;

use super::*;
use crate::world::Mishap;

async fn take(subscription: &mut Subscription<u64>, count: usize) -> Vec<u64> {
    values(
        tokio::time::timeout(TIMEOUT, subscription.take(count).try_collect())
            .await
            .unwrap()
            .unwrap(),
    )
}

async fn is_quiet(subscription: &mut Subscription<u64>) -> bool {
    tokio::time::timeout(Duration::from_millis(500), subscription.next())
        .await
        .is_err()
}

async fn error(subscription: &mut Subscription<u64>) -> ErrorKind {
    subscription.next().await.unwrap().unwrap_err().kind()
}

#[test]
fn e18_a_subscription_outlives_the_owner() {
    on_both_stores(async |mut world| {
        let (owner, other) = (world.owner("a"), world.owner(world.key_apart_from("a")));
        let clients = [
            world.client.clone(),
            world.nodes[&other].cluster.clone().into(),
        ];
        let mut all =
            clients.map(|client: EntityClient| client.subscribe("room", "a", &POSTS, Start::First));
        assert!(is_quiet(&mut all[0]).await);
        world.post("a", 0..600).await;
        assert_eq!(take(&mut all[0], 1).await, [0]);
        world.stop(owner).await;
        world.post("a", 600..602).await;
        assert_eq!(take(&mut all[0], 601).await, Vec::from_iter(1..602));
        assert_eq!(take(&mut all[1], 602).await, Vec::from_iter(0..602));
        world.stop(other).await;
        assert_eq!(error(&mut all[1]).await, ErrorKind::Unavailable);
        assert!(all[1].next().await.is_none());
    });
}

#[test]
fn e18_an_entry_in_doubt_is_published_once_it_is_settled() {
    simulate(async {
        let (world, tap) = tapped().await;
        let mut posts = world.client.subscribe("room", "a", &POSTS, Start::First);
        assert!(is_quiet(&mut posts).await);
        let overtaken = [false, true].map(|is_applied| Mishap::Overtaken { is_applied });
        let mishaps = [Mishap::Delayed, Mishap::Unacknowledged];
        for (number, mishap) in (0..).zip([mishaps, overtaken].concat()) {
            tap.plan(mishap);
            assert!(tokio::join!(is_quiet(&mut posts), world.post("a", number..number + 1)).0);
            assert_eq!(take(&mut posts, 1).await, [number]);
        }
    });
}

#[test]
fn e18_subscribers_share_each_entry() {
    simulate(async {
        let (world, tap) = tapped().await;
        world.post("a", 0..5).await;
        let mut all: Vec<_> = (0..200)
            .map(|_| world.client.subscribe("room", "a", &POSTS, Start::Last(2)))
            .collect();
        assert_eq!(
            join_all(all.iter_mut().map(|posts| take(posts, 2))).await,
            [[3, 4]; 200]
        );
        world.post("a", 5..7).await;
        assert_eq!(
            join_all(all.iter_mut().map(|posts| take(posts, 2))).await,
            [[5, 6]; 200]
        );
        assert_eq!(tap.rows_read.load(Relaxed), 4);
    });
}

#[test]
fn e18_a_position_that_is_gone_is_reported() {
    on_both_stores(async |world| {
        let subscribe = |start| world.client.subscribe("room", "a", &POSTS, start);
        world.post("a", 0..4).await;
        let first = subscribe(Start::First)
            .next()
            .await
            .unwrap()
            .unwrap()
            .position;
        assert_eq!(take(&mut subscribe(Start::After(first)), 1).await, [1]);
        world
            .change("a", async |mut room| POSTS.trim(&mut room, 2))
            .await;
        let mut posts = subscribe(Start::After(first));
        assert_eq!(error(&mut posts).await, ErrorKind::Trimmed);
        assert_eq!(take(&mut posts, 2).await, [2, 3]);
        world.change("a", async |mut room| room.delete()).await;
        world.post("a", 10..20).await;
        let mut posts = subscribe(Start::After(first));
        assert_eq!(error(&mut posts).await, ErrorKind::Trimmed);
        assert_eq!(take(&mut posts, 1).await, [10]);
        let mut private =
            world
                .client
                .subscribe("room", "a", &POSTS.named("private"), Start::First);
        assert_eq!(error(&mut private).await, ErrorKind::Invalid);
    });
}

const LINES: Log<Bytes> = Log::bytes("lines");

/// Returns the status, the id with which to reconnect, and the rest of the stream.
pub(super) async fn open(
    service: &Sharded,
    path: &str,
    last_event_id: &str,
) -> (u16, String, Body) {
    let request = Request::get(path)
        .header("accept", "text/event-stream")
        .header("last-event-id", last_event_id);
    let Ok(response) = service
        .clone()
        .oneshot(request.body(Body::default()).unwrap())
        .await;
    let (head, mut body) = response.into_parts();
    let mut id = last_event_id.to_owned();
    if head.status == 200 {
        assert_eq!(head.headers["content-type"], "text/event-stream");
        let first = event(&mut body).await;
        let rest = first.strip_prefix("retry: 500\n").unwrap();
        if let Some(start) = rest.strip_prefix("id: ") {
            start.trim_end().clone_into(&mut id);
        }
    }
    (head.status.as_u16(), id, body)
}

async fn event(body: &mut Body) -> String {
    String::from_utf8(
        body.frame()
            .await
            .unwrap()
            .unwrap()
            .into_data()
            .unwrap()
            .into(),
    )
    .unwrap()
}

#[test]
fn e18_server_sent_events_stay_open_and_never_get_a_503() {
    simulate(async {
        let (mut world, tap) = tapped().await;
        let routes = axum::Router::new().route(
            "/{room}",
            axum::routing::get(async |room: Snapshot<Room>| LINES.follow(&room)),
        );
        let serve = |node: &crate::world::Node| {
            node.entities.behind(
                ShardLayer::new(node.cluster.clone(), key::path_segment(0)),
                routes.clone(),
            )
        };
        let services: Vec<_> = world.nodes.values().map(serve).collect();
        let service = &services[usize::from(world.owner("a") % 3)];
        world.change("a", async |mut room| room.value = 1).await;
        let (_, _, mut events) = open(service, "/a", "").await;
        world
            .change("a", async |mut room| {
                _ = LINES.append(&mut room, &"one\r\n\nid: 7\rtwo".into())
            })
            .await;
        let first = event(&mut events).await;
        let (id, data) = first["id: ".len()..].split_once('\n').unwrap();
        assert_eq!(data, "data: one\ndata: \ndata: id: 7\ndata: two\n\n");
        world.stop(world.owner("a")).await;
        world
            .change("a", async |mut room| {
                _ = LINES.append(&mut room, &vec![0xff].into())
            })
            .await;
        let second = event(&mut events).await;
        assert!(
            second.ends_with("-1\nevent: base64\ndata: /w==\n\n"),
            "{second}"
        );
        assert_eq!(event(&mut open(service, "/a", id).await.2).await, second);
        assert!(
            event(&mut open(service, "/a", "0-0").await.2)
                .await
                .starts_with("event: trimmed\n")
        );
        assert_eq!(open(service, "/a", "seven").await.0, 400);
        tap.store.set_faults(StoreFaults::down());
        let (status, _, mut retry) = open(service, "/unloaded", "").await;
        assert!(status == 200 && retry.frame().await.is_none());
    });
}

#[test]
fn e24_a_tail_outlives_the_owner_and_its_log_but_not_its_entity() {
    on_both_stores(async |mut world| {
        world.change("a", async |mut room| room.value = 1).await;
        world.post("a", 0..1).await;
        let other = &world.nodes[&world.owner(world.key_apart_from("a"))];
        let client = EntityClient::from(other.cluster.clone());
        let mut posts = client.tail("room", "a", &POSTS, Start::First);
        assert_eq!(take(&mut posts, 1).await, [0]);
        world.stop(world.owner("a")).await;
        world.post("a", 1..2).await;
        assert_eq!(take(&mut posts, 1).await, [1]);
        world
            .change("a", async |mut room| POSTS.clear(&mut room))
            .await;
        assert_eq!(error(&mut posts).await, ErrorKind::Trimmed);
        world.change("a", async |mut room| room.delete()).await;
        world.post("a", 2..3).await;
        assert_eq!(error(&mut posts).await, ErrorKind::Cancelled);
        assert!(posts.next().await.is_none());
    });
}
