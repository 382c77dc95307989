//! Rules E24 and E25: when an event stream ends, and what its client gets when it reconnects.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::extract::Path;
use axum::http::Request;
use funk_http::{Body, ShardLayer, Sharded, key};
use funk_state::backup::IfNotEmpty;
use funk_state::{ErrorKind, Follow, Start, Subscription};
use futures_util::StreamExt;
use futures_util::future::join_all;
use http_body_util::BodyExt;
use tower::ServiceExt;

use super::subscriptions::open;
use super::*;

const MAX_AGE: Duration = Duration::from_secs(90);
const MINUTE: Duration = Duration::from_secs(60);

async fn follow(Path((_, how)): Path<(String, String)>, room: Snapshot<Room>) -> Follow {
    match &*how {
        "live" => POSTS.follow(&room).last(0),
        "member" => POSTS.follow(&room).not_before(room.value),
        "brief" => POSTS.follow(&room).max_age(MAX_AGE),
        _ => POSTS.follow(&room),
    }
}

/// Leaves a second between its read and its response.
async fn follow_late(room: Snapshot<Room>) -> Follow {
    tokio::time::sleep(Duration::from_secs(1)).await;
    POSTS.follow(&room)
}

async fn create_and_follow(mut room: Entity<Room>) -> Follow {
    let follow = POSTS.follow(&room);
    POSTS.append(&mut room, &7);
    follow
}

/// Makes a change that creates no entity.
async fn cancel_and_follow(mut room: Entity<Room>) -> Follow {
    room.cancel_timer("close");
    POSTS.follow(&room)
}

/// Serves on all nodes, and returns the service of one that does not own the room "a".
fn serve(world: &World) -> Sharded {
    let routes = axum::Router::new()
        .route("/{room}/late", axum::routing::get(follow_late))
        .route("/{room}/create", axum::routing::any(create_and_follow))
        .route("/{room}/cancel", axum::routing::post(cancel_and_follow))
        .route("/{room}/{how}", axum::routing::get(follow));
    let serve = |node: &crate::world::Node| {
        let layer = ShardLayer::new(node.cluster.clone(), key::path_segment(0));
        node.entities.behind(layer, routes.clone())
    };
    let services: Vec<_> = world.nodes.values().map(serve).collect();
    services[usize::from(world.owner("a") % 3)].clone()
}

/// Unlike a client outside the cluster, it learns whether an entity exists or was deleted.
fn node_client(world: &World) -> funk_state::EntityClient {
    world.nodes[&1].cluster.clone().into()
}

/// `None` if the subscription is quiet.
async fn next_post(posts: &mut Subscription<u64>) -> Option<Result<u64, ErrorKind>> {
    let post = tokio::time::timeout(Duration::from_secs(3), posts.next()).await;
    Some(
        post.ok()?
            .unwrap()
            .map(|post| post.value)
            .map_err(|error| error.kind()),
    )
}

/// A client that keeps its last id, as a browser does.
struct Browser {
    service: Sharded,
    path: &'static str,
    id: String,
    body: Body,
}

impl Browser {
    async fn open(service: &Sharded, path: &'static str) -> Self {
        let mut browser = Self {
            service: service.clone(),
            path,
            id: String::new(),
            body: Body::default(),
        };
        browser.reconnect().await;
        browser
    }

    async fn reconnect(&mut self) {
        (_, self.id, self.body) = open(&self.service, self.path, &self.id).await;
    }

    /// The next entry, `trimmed` or `end`.
    async fn next(&mut self) -> String {
        loop {
            let Some(frame) = self.body.frame().await else {
                return "end".to_owned();
            };
            let text = String::from_utf8(frame.unwrap().into_data().unwrap().into()).unwrap();
            let field = |name| text.lines().find_map(|line| line.strip_prefix(name));
            if let Some(event) = field("event: ").or(field("data: ")) {
                self.id = field("id: ").unwrap().to_owned();
                return event.to_owned();
            }
        }
    }

    /// All that arrives until the stream is quiet, with spaces in between.
    async fn read(&mut self) -> String {
        let mut all = Vec::new();
        while all.last().is_none_or(|last| last != "end")
            && let Ok(event) = tokio::time::timeout(Duration::from_secs(3), self.next()).await
        {
            all.push(event);
        }
        all.join(" ")
    }
}

#[test]
fn e24_a_stream_ends_with_its_entity() {
    on_both_stores(async |world| {
        let service = serve(&world);
        for (has_log, ending) in [false, true]
            .into_iter()
            .flat_map(|log| [0, 1, 2].map(|ending| (log, ending)))
        {
            world.change("a", async |mut room| room.delete()).await;
            world.change("a", async |mut room| room.value = 1).await;
            world.post("a", 0..has_log.into()).await;
            let mut browser = Browser::open(&service, "/a/all").await;
            assert_eq!(browser.read().await, if has_log { "0" } else { "" });
            let end = move |mut room: Entity<Room>| async move {
                match ending {
                    0 => room.expire_after(Duration::from_secs(1)),
                    1 => room.delete(),
                    _ => {
                        room.delete();
                        room.value = 2;
                    }
                }
            };
            world.change("a", end).await;
            assert_eq!(browser.read().await, "end", "{has_log} {ending}");
        }
    });
}

#[test]
fn e24_a_reader_of_an_empty_key_is_authorised_again_for_its_entity() {
    on_both_stores(async |world| {
        let mut browser = Browser::open(&serve(&world), "/a/live").await;
        let client = node_client(&world);
        let tail = || client.tail("room", "a", &POSTS, Start::First);
        let mut readers = [
            tail(),
            tail().recheck(|| std::future::ready(false)),
            tail().recheck(|| std::future::ready(true)),
            client.subscribe("room", "a", &POSTS, Start::First),
        ];
        for reader in &mut readers {
            assert_eq!(next_post(reader).await, None);
        }
        world.post("a", 0..2).await;
        assert_eq!(browser.read().await, "end");
        browser.reconnect().await;
        assert_eq!(browser.read().await, "0 1");
        let ended = Err(ErrorKind::Cancelled);
        for (reader, expected) in readers.iter_mut().zip([ended, ended, Ok(0), Ok(0)]) {
            assert_eq!(next_post(reader).await, Some(expected));
        }
    });
}

#[test]
fn e24_an_entity_that_is_created_during_the_handler_is_not_authorised() {
    on_both_stores(async |world| {
        let service = serve(&world);
        let mut browser = Browser::open(&service, "/b/create").await;
        assert_eq!(browser.read().await, "7");

        let (mut browser, _) = tokio::join!(Browser::open(&service, "/a/late"), async {
            tokio::time::sleep(Duration::from_millis(500)).await;
            world.post("a", 0..2).await
        });
        assert_eq!(browser.read().await, "end");
        browser.reconnect().await;
        assert_eq!(browser.read().await, "0 1");
    });
}

#[test]
fn e24_a_replay_covers_only_an_entity_that_its_handler_has_created() {
    on_both_stores(async |world| {
        let service = serve(&world);
        for (key, route, expected) in [("b", "create", 200), ("a", "cancel", 409)] {
            let mut statuses = Vec::new();
            for _ in 0..2 {
                let request = Request::post(format!("/{key}/{route}"))
                    .header("accept", "text/event-stream")
                    .header("idempotency-key", "once");
                let request = request.body(Body::default()).unwrap();
                let Ok(response) = service.clone().oneshot(request).await;
                statuses.push(response.status().as_u16());
                world.post(key, 0..2).await;
            }
            assert_eq!(statuses, [200, expected], "{route}");
        }
    });
}

#[test]
fn e24_a_tail_rechecks_before_its_first_entry() {
    on_both_stores(async |world| {
        world.post("a", 0..1).await;
        for (has_access, expected) in [(false, Err(ErrorKind::Cancelled)), (true, Ok(0))] {
            let tail = node_client(&world).tail("room", "a", &POSTS, Start::First);
            let mut posts = tail.recheck(move || std::future::ready(has_access));
            assert_eq!(next_post(&mut posts).await, Some(expected));
        }
    });
}

#[test]
fn e24_a_subscription_ends_with_its_entity() {
    on_both_stores(async |world| {
        for has_log in [false, true] {
            world.change("a", async |mut room| room.delete()).await;
            world.change("a", async |mut room| room.value = 1).await;
            world.post("a", 0..has_log.into()).await;
            let mut posts = node_client(&world).subscribe("room", "a", &POSTS, Start::First);
            assert_eq!(next_post(&mut posts).await, has_log.then_some(Ok(0)));
            world.change("a", async |mut room| room.delete()).await;
            world.post("a", 5..6).await;
            assert_eq!(next_post(&mut posts).await, Some(Err(ErrorKind::Cancelled)));
        }
    });
}

#[test]
fn e24_a_stream_outlives_its_log_and_other_entities() {
    on_both_stores(async |world| {
        let service = serve(&world);
        world.change("a", async |mut room| room.value = 1).await;
        let mut browser = Browser::open(&service, "/a/all").await;
        let mut keys = "b c d e f g h i j k l m n o p q r s t u v w x y z".split(' ');
        let neighbour = keys.find(|key| shard_of(key) == shard_of("a")).unwrap();
        world.post(neighbour, 0..1).await;
        world
            .change(neighbour, async |mut room| room.delete())
            .await;
        world.post("a", 0..1).await;
        assert_eq!(browser.read().await, "0");
        world
            .change("a", async |mut room| POSTS.clear(&mut room))
            .await;
        world.post("a", 5..6).await;
        assert_eq!(browser.read().await, "trimmed 5");
    });
}

#[test]
fn e24_a_new_owner_cannot_vouch_for_an_entity_without_a_log() {
    on_both_stores(async |mut world| {
        let service = serve(&world);
        world.change("a", async |mut room| room.value = 1).await;
        let mut browser = Browser::open(&service, "/a/live").await;
        world.stop(world.owner("a")).await;
        world.post("a", 0..2).await;
        assert_eq!(browser.read().await, "end");
        browser.reconnect().await;
        assert_eq!(browser.read().await, "0 1");
    });
}

#[test]
fn e24_a_handler_limits_the_entries_and_the_age_of_a_stream() {
    on_both_stores(async |world| {
        let service = serve(&world);
        world.post("a", 0..2).await;
        let begun = tokio::time::Instant::now();
        let mut brief = Browser::open(&service, "/a/brief").await;
        assert_eq!(brief.read().await, "0 1");
        assert_eq!(brief.next().await, "end");
        assert_eq!(begun.elapsed().as_secs(), MAX_AGE.as_secs());

        world.change("a", async |mut room| room.value = 4).await;
        let mut member = Browser::open(&service, "/a/member").await;
        assert_eq!(member.read().await, "");
        world.post("a", 2..6).await;
        assert_eq!(member.read().await, "4 5");
        for (id, expected) in [(brief.id, "4 5"), ("1-0".to_owned(), "trimmed 4 5")] {
            member.id = id;
            member.reconnect().await;
            assert_eq!(member.read().await, expected);
        }
        world
            .change("a", async |mut room| POSTS.clear(&mut room))
            .await;
        assert_eq!(member.read().await, "end");
    });
}

#[test]
fn e24a_a_reader_is_authorised_again_within_a_minute() {
    simulate(async {
        let (world, _) = tapped().await;
        let service = serve(&world);
        world.post("a", 0..1).await;
        let begun = tokio::time::Instant::now();
        let ends = (0..8).map(async |_| {
            let mut browser = Browser::open(&service, "/a/all").await;
            assert_eq!(browser.next().await, "0");
            let end = tokio::time::timeout(MINUTE, browser.next()).await;
            assert_eq!(end.unwrap(), "end");
            (begun.elapsed().as_secs(), browser)
        });
        let (ages, browsers): (BTreeSet<_>, Vec<_>) = join_all(ends).await.into_iter().unzip();
        assert!(ages.len() > 2, "they reconnect together: {ages:?}");
        world.post("a", 1..3).await;
        for mut browser in browsers {
            browser.reconnect().await;
            assert_eq!(browser.read().await, "1 2");
        }

        let begun = tokio::time::Instant::now();
        let tail = || world.client.tail("room", "a", &POSTS, Start::First);
        let mut answers = [true, true, true, false].into_iter();
        let rechecked = tail().recheck(move || std::future::ready(answers.next().unwrap()));
        for (posts, minutes) in [(tail(), 1), (rechecked, 3)] {
            let read = posts.map(|post| post.map(|post| post.value).map_err(|error| error.kind()));
            let read = tokio::time::timeout(MINUTE * minutes, read.collect::<Vec<_>>());
            let expected = [Ok(0), Ok(1), Ok(2), Err(ErrorKind::Cancelled)];
            assert_eq!(read.await.unwrap(), expected);
        }
        assert!(
            begun.elapsed() > MINUTE * 3 / 2,
            "a recheck has had no effect"
        );
    });
}

#[test]
fn e18_a_reconnect_at_any_moment_misses_nothing_or_reports_the_gap() {
    on_both_stores(async |world| {
        let service = serve(&world);
        // Before the first entry of a stream, without and with a log.
        for (posts, expected) in [(0..2, "0 1"), (2..4, "2 3")] {
            let mut browser = Browser::open(&service, "/a/live").await;
            world.post("a", posts).await;
            browser.reconnect().await;
            assert_eq!(browser.read().await, expected);
        }
        // Directly after a gap.
        let mut browser = Browser::open(&service, "/a/live").await;
        world.post("a", 4..8).await;
        world
            .change("a", async |mut room| POSTS.trim(&mut room, 6))
            .await;
        browser.reconnect().await;
        assert_eq!(browser.next().await, "trimmed");
        browser.reconnect().await;
        assert_eq!(browser.read().await, "6 7");
    });
}

#[test]
fn e25_a_restore_reuses_no_position() {
    on_both_stores(async |world| {
        let service = serve(&world);
        let restore = async |file| world.restore(file, IfNotEmpty::Replace).await.unwrap();
        world.post("a", 0..2).await;
        let mut browser = Browser::open(&service, "/a/all").await;
        assert_eq!(browser.read().await, "0 1");
        world.client.suspend().await.unwrap();
        let file = world.back_up().await;
        // Nothing is lost by this one.
        restore(&file).await;
        world.post("a", 2..3).await;
        assert_eq!(browser.read().await, "2");
        for (posts, expected) in [
            (10..12, "trimmed 0 1 10 11"),
            (20..23, "trimmed 0 1 20 21 22"),
        ] {
            restore(&file).await;
            world.post("a", posts).await;
            assert_eq!(browser.read().await, "end");
            browser.reconnect().await;
            assert_eq!(browser.read().await, expected);
        }
    });
}
