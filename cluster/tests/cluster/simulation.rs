//! `sim::check` and its clients, under faults that each test names.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, Request, StatusCode};
use axum::middleware::map_response;
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Router, http::HeaderValue};
use funk_cluster::node::runtime::Environment;
use funk_cluster::sim::models::{Counter, CounterOperation::Increment};
use funk_cluster::sim::{Check, Faults, History, Report, TestCluster};
use funk_cluster::{App, BoxError, Entity, Kind, Log, Message, Snapshot, key};
use futures_util::stream::{self, StreamExt};

const POSTS: Log<u64> = Log::new("posts");
const LATENCY: Duration = Duration::from_millis(100);
const KILL_ALL: &str = "kill n1,n2,n3 at 350ms for 300ms";

/// The simulated times at which a route was called.
type Attempts = Arc<Mutex<Vec<Duration>>>;

/// Adds a post, and returns its number.
#[derive(serde::Serialize, serde::Deserialize)]
struct Post;

impl Message for Post {
    type Reply = u64;
}

fn append(room: &mut Entity<u64>) -> u64 {
    let number = **room + 1;
    **room = number;
    POSTS.append(room, &number);
    number
}

async fn slow_append(mut room: Entity<u64>) -> u64 {
    tracing::info!(target: "rooms", "a post arrives");
    Environment::current().sleep(LATENCY).await;
    append(&mut room)
}

fn rooms(_: &()) -> App {
    let stamp = async |mut response: Response| {
        let seen = HeaderValue::from_static("yes");
        response.headers_mut().insert("middleware", seen);
        response
    };
    let post_now = async |room: Entity<u64>| slow_append(room).await.to_string();
    let post_later = async |mut room: Entity<u64>| room.set_timer("post", LATENCY * 4);
    let on_timer = async |mut room: Entity<u64>, _| {
        append(&mut room);
        Ok::<_, BoxError>(())
    };
    let events = async |room: Snapshot<u64>| POSTS.follow(&room);
    let chunks = || stream::iter(["a", "b"].map(Ok::<_, BoxError>));
    let finite = async move || Body::from_stream(chunks());
    let endless = async move || Body::from_stream(chunks().chain(stream::pending()));
    let routes = Router::new()
        .route("/rooms/{room}", post(post_now))
        .route("/rooms/{room}/later", post(post_later))
        .route("/rooms/{room}/events", get(events))
        .route("/finite", get(finite))
        .route("/endless", get(endless))
        .layer(map_response(stamp));
    let kind = Kind::new("room").on_timer(on_timer);
    App::new(key::path_segment(1), routes).kind(kind.on(async |room, Post| slow_append(room).await))
}

fn run(
    faults: &str,
    test: impl AsyncFn(&TestCluster, &()) + Send + Sync + 'static,
) -> Result<(), Box<Report>> {
    let check = Check::new(0..1).fault_duration(Duration::from_secs(1));
    check
        .faults(faults.parse().unwrap())
        .run(|| (), rooms, test)
        .map(drop)
}

fn request(method: &str, path: &str) -> Request<&'static str> {
    Request::builder()
        .method(method)
        .uri(path)
        .body("")
        .unwrap()
}

#[test]
fn a_request_is_retried_until_the_nodes_are_back_and_takes_effect_once() {
    run(KILL_ALL, async |cluster, _| {
        let history = History::default();
        for number in 1..=6 {
            let call = cluster.http().send(request("POST", "/rooms/a"));
            let call = history.record("a", call, |response| {
                Increment(response.map(|response| response.body().parse().unwrap()))
            });
            let response = call.await.unwrap();
            assert_eq!(*response.body(), number.to_string());
            assert_eq!(response.headers()["middleware"], "yes");
        }
        assert_eq!(history.len(), 6);
        history.check(&Counter).unwrap();
    })
    .unwrap();
}

/// The waits between the attempts of one request, to a route that always responds with 503.
async fn waits(cluster: &TestCluster, attempts: &Attempts, retry_after: &str) -> Vec<Duration> {
    let http = cluster.http().clone().timeout(Duration::from_secs(12));
    let request = Request::get("/").header("wait", retry_after).body("");
    http.send(request.unwrap()).await.unwrap_err();
    let times = std::mem::take(&mut *attempts.lock().unwrap());
    times.windows(2).map(|pair| pair[1] - pair[0]).collect()
}

#[test]
fn retries_have_jitter_and_wait_for_retry_after() {
    let app = |attempts: &Attempts| {
        let attempts = attempts.clone();
        let busy = move |headers: HeaderMap| async move {
            let now = Duration::from_nanos(Environment::current().wall_nanos());
            attempts.lock().unwrap().push(now);
            let retry_after = [("retry-after", headers["wait"].clone())];
            (StatusCode::SERVICE_UNAVAILABLE, retry_after)
        };
        App::new(key::path_segment(1), Router::new().route("/", get(busy)))
    };
    let test = async |cluster: &TestCluster, attempts: &Attempts| {
        let asked = waits(cluster, attempts, "2").await;
        assert!(asked.len() >= 2, "{asked:?}");
        assert!(asked.iter().all(|wait| wait.as_secs() >= 2), "{asked:?}");
        // From the seventh retry on, the backoff is at its limit.
        let own = &waits(cluster, attempts, "malformed").await[6..];
        let spread = *own.iter().max().unwrap() - *own.iter().min().unwrap();
        assert!(spread > LATENCY, "{own:?}");
        assert!(waits(cluster, attempts, "4294967295").await.is_empty());
    };
    let check = Check::new(0..1).faults(Faults::default());
    check.run(Attempts::default, app, test).unwrap();
}

#[test]
fn a_history_leaves_out_a_request_that_reached_no_node() {
    run(KILL_ALL, async |cluster, _| {
        let (history, http) = (History::default(), cluster.http().clone().timeout(LATENCY));
        cluster.sleep(Duration::from_millis(300)).await;
        for is_in_doubt in [true, false] {
            let call = http.send(request("POST", "/rooms/a"));
            let error = history.record("a", call, |_| Increment(None)).await;
            assert_eq!(error.unwrap_err().may_be_executed, is_in_doubt);
            assert_eq!(history.len(), 1);
        }
    })
    .unwrap();
}

#[test]
fn a_subscriber_gets_each_entry_once_through_a_restart_of_all_nodes() {
    run(KILL_ALL, async |cluster, _| {
        let mut events = cluster.http().events("/rooms/a/events");
        cluster.http().post("/rooms/a", "").await;
        assert_eq!(events.next().await.data, "1");
        // The timer falls due while all nodes are down.
        cluster.http().post("/rooms/a/later", "").await;
        assert_eq!(events.next().await.data, "2");
        cluster.http().post("/rooms/a", "").await;
        assert_eq!(events.next().await.data, "3");
    })
    .unwrap();
}

#[test]
fn a_streamed_body_ends_or_breaks_with_its_node() {
    run(KILL_ALL, async |cluster, _| {
        for (path, ends) in [("/finite", true), ("/endless", false)] {
            let response = cluster.http().stream(request("GET", path)).await;
            let mut body = response.unwrap().into_body();
            assert_eq!(body.chunk().await.unwrap().unwrap(), "a");
            assert_eq!(body.chunk().await.unwrap().unwrap(), "b");
            assert_eq!(body.chunk().await.ok(), ends.then_some(None));
        }
    })
    .unwrap();
}

#[test]
fn the_timeline_has_faults_requests_and_the_logs_of_the_program() {
    let report = run("pause n2 at 50ms for 20ms", async |cluster, _| {
        cluster.http().post("/rooms/a", "").await;
        panic!("as planned");
    });
    let timeline = std::fs::read_to_string(report.unwrap_err().timeline.unwrap()).unwrap();
    let mut rest = &*timeline;
    for expected in [
        "s n1     starts",
        "s n2     leader is now n",
        "s client POST /rooms/a to n",
        "s -      FAULT pause n2 at 50ms for 20ms",
        "s client POST /rooms/a: 200 OK from n",
        "a task of client panicked: as planned",
    ] {
        let found = rest.split_once(expected);
        (_, rest) = found.unwrap_or_else(|| panic!("no {expected:?} in turn in:\n{timeline}"));
    }
    assert!(
        timeline.contains(" INFO rooms: a post arrives"),
        "{timeline}"
    );
    let logs = timeline
        .lines()
        .filter(|line| line.contains("INFO") || line.contains("WARN"));
    assert_eq!(logs.count(), 1, "the library is quiet:\n{timeline}");
}

#[test]
fn a_fault_of_an_unknown_node_is_rejected() {
    let report = run("kill n4 at 50ms for 100ms", async |_, _| ()).unwrap_err();
    assert!(report.failure.reason.contains("no node n4"), "{report}");
}

#[test]
fn a_run_that_does_not_repeat_fails() {
    static VISITS: AtomicU64 = AtomicU64::new(0);
    let visit = async || VISITS.fetch_add(1, Ordering::Relaxed).to_string();
    let app = move |_: &()| App::new(key::path_segment(1), Router::new().route("/", post(visit)));
    let report = Check::new(0..1).run(
        || (),
        app,
        async |cluster, _| drop(cluster.http().post("/", "").await),
    );
    let reason = report.unwrap_err().failure.reason;
    assert!(
        reason.contains("HashMap") && reason.contains("POST /: \""),
        "{reason}"
    );
}

#[test]
fn a_history_records_calls_of_entities() {
    run(KILL_ALL, async |cluster, _| {
        let history = History::default();
        let before_the_kill = Environment::current().sleep(Duration::from_millis(300));
        let post = async |deadline| {
            let call = cluster.client().ask("a", Post).deadline(deadline);
            let call = history.record("a", call, |number| Increment(number.copied()));
            call.await.map_err(|error| error.may_be_executed())
        };
        assert_eq!(post(LATENCY * 10).await, Ok(1));
        assert_eq!(post(Duration::ZERO).await, Err(false));
        assert_eq!(history.len(), 1, "a call without effect is left out");
        before_the_kill.await;
        assert_eq!(post(LATENCY * 2).await, Err(true));
        assert_eq!(history.len(), 2, "a call in doubt is recorded");
        cluster.heal().await;
        post(LATENCY * 50).await.unwrap();
        history.check(&Counter).unwrap();
    })
    .unwrap();
}

#[test]
fn a_history_allows_for_a_call_that_is_in_flight_or_was_dropped() {
    run("", async |cluster, _| {
        let history = History::default();
        let post = || cluster.client().ask("a", Post);
        let increment = |number: Option<&u64>| Increment(number.copied());
        let unanswered = async { post().await.and(std::future::pending().await) };
        let mut unanswered = Box::pin(history.record("a", unanswered, increment));
        tokio::time::timeout(LATENCY * 5, &mut unanswered)
            .await
            .unwrap_err();
        assert_eq!(history.record("a", post(), increment).await.unwrap(), 2);
        history.check(&Counter).unwrap();
        drop(unanswered);
        history.check(&Counter).unwrap();
        // A call that was never recorded explains nothing.
        post().await.unwrap();
        history.record("a", post(), increment).await.unwrap();
        history.check(&Counter).unwrap_err();
    })
    .unwrap();
}

#[test]
fn the_client_is_a_service_that_keeps_trailers_and_retries_unavailable() {
    use http_body_util::BodyExt;
    use tower::ServiceExt;

    let app = |calls: &Arc<AtomicU64>| {
        let calls = calls.clone();
        let echo = async move |body: Body| {
            let status =
                |code: u16| HeaderMap::from_iter([("grpc-status".parse().unwrap(), code.into())]);
            match calls.fetch_add(1, Ordering::Relaxed) {
                0 => (status(14), Body::empty()),
                _ => (
                    HeaderMap::new(),
                    Body::new(body.with_trailers(std::future::ready(Some(Ok(status(0)))))),
                ),
            }
        };
        App::new(
            key::path_segment(0),
            Router::new().route("/{key}", post(echo)),
        )
    };
    let outcome = crate::verdicts::calm().run(Arc::default, app, async |cluster, _| {
        let slow = stream::iter(["a", "b"]).then(|part| {
            futures_util::FutureExt::map(tokio::time::sleep(LATENCY), move |()| {
                Ok::<_, BoxError>(part)
            })
        });
        for body in [Body::from("ab"), Body::from_stream(slow)] {
            let call = cluster
                .http()
                .clone()
                .oneshot(Request::post("/k").body(body).unwrap());
            let body = tokio::spawn(call)
                .await
                .unwrap()
                .unwrap()
                .collect()
                .await
                .unwrap();
            assert_eq!(body.trailers().unwrap()["grpc-status"], "0");
            assert_eq!(body.to_bytes(), "ab");
        }
        let http = cluster.http().clone();
        let response = tokio::spawn(async move { http.post("/k", "ab").await });
        assert_eq!(response.await.unwrap().headers()["grpc-status"], "0");
    });
    outcome.unwrap();
}
