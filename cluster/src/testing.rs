//! An [`App`] in a test: one real node in memory, on tokio's clock.

use std::panic::{AssertUnwindSafe, resume_unwind};
use std::time::{Duration, SystemTime};

use axum::body::{Body, to_bytes};
use axum::http::{Request, Response};
use funk::runtime::Environment;
use funk::transport::memory::MemoryNetwork;
use funk::{Cluster, Timing};
use funk_history::panics::Recorder;
use funk_http::Sharded;
use funk_state::EntityClient;
use futures_util::FutureExt;
use tower::ServiceExt;

use crate::App;

const NODE: &str = "n1";
/// Few shards start quickly.
const SHARDS: u32 = 8;
/// On the test's clock.
const TIMEOUT: Duration = Duration::from_secs(60);
const MAX_TEXT_BYTES: usize = 64 << 20;
/// How much of an [`advance`](TestApp::advance) the node runs through. It looks for due timers several times in this span.
const MAX_RUN: Duration = Duration::from_secs(60);

/// A running [`App`] without ports, files or settings from the environment. Needs the feature `testing`.
///
/// Use it in a `#[tokio::test(start_paused = true)]`. Its methods panic on failure.
///
/// Any panic on the test's thread fails the test, even one that the node survives, as in a handler, a timer or a job. The next method
/// that waits reports it, or else the drop of this value. See [`allow_panics`](Self::allow_panics).
#[derive(Debug)]
pub struct TestApp {
    node: Node,
    cluster: Cluster,
    service: Sharded,
}

impl App {
    /// Starts the application as a cluster of one node in memory. Needs the feature `testing`.
    ///
    /// # Panics
    ///
    /// If the node does not start.
    pub async fn test(self) -> TestApp {
        let environment = Environment::simulated(0, 1.0, Duration::ZERO);
        environment.set_wall(Environment::system().wall_nanos());
        let node = Node {
            environment,
            panics: Recorder::new(|| Some(NODE.to_owned())),
        };
        let start = async {
            let (describe, service, _) = self.into_parts(|_| ());
            let node = Cluster::builder("test", NODE).transport(MemoryNetwork::new().transport());
            // Fewer heartbeats make simulated time cheaper.
            let node = describe(
                node.shards(SHARDS)
                    .storage(funk::Storage::memory())
                    .timing(Timing::wan()),
            );
            let cluster = node.start().await.expect("the node must start");
            let service = service(&cluster);
            assert!(
                cluster.operational(TIMEOUT).await,
                "the node does not serve"
            );
            (cluster, service)
        };
        let (cluster, service) = node.run(start).await;
        TestApp {
            node,
            cluster,
            service,
        }
    }
}

impl TestApp {
    /// Lets the test continue after panics whose message contains `text`.
    pub fn allow_panics(&self, text: &str) {
        self.node.panics.allow(text);
    }

    /// Sends a GET request, and reads the response as text.
    pub async fn get(&self, path: &str) -> Response<String> {
        self.send(Request::get(path).body("").expect("the path must be valid"))
            .await
    }

    /// Sends a POST request with the content type `application/json`, which only extractors such as `Json` look at.
    pub async fn post(&self, path: &str, body: impl Into<Body>) -> Response<String> {
        let request = Request::post(path).header("content-type", "application/json");
        self.send(request.body(body).expect("the path must be valid"))
            .await
    }

    /// Sends any request, and reads the response as text.
    pub async fn send(&self, request: Request<impl Into<Body>>) -> Response<String> {
        let (head, body) = self.stream(request).await.into_parts();
        let read = self
            .node
            .environment
            .timeout(TIMEOUT, to_bytes(body, MAX_TEXT_BYTES));
        let body = self
            .node
            .run(read)
            .await
            .expect("the body does not end: use `stream`");
        let text = String::from_utf8(body.expect("the body must be complete").into());
        Response::from_parts(head, text.expect("the body is not text: use `stream`"))
    }

    /// Sends any request, and returns once the response begins.
    pub async fn stream(&self, request: Request<impl Into<Body>>) -> Response<Body> {
        let request: Request<Body> = request.map(Into::into);
        let Ok(response) = self.node.run(self.service.clone().oneshot(request)).await;
        response.map(Body::new)
    }

    /// Advances the clock, and fires the timers that fall due.
    ///
    /// The node runs through the last minute. The time before that passes at once, as if the node had been down: timers that fell
    /// due in it fire late, so advance in steps to see each turn of a repeating timer.
    ///
    /// # Panics
    ///
    /// If tokio's clock is not paused.
    pub async fn advance(&self, duration: Duration) {
        // Panics on a running clock, on which the test would really wait.
        let paused = AssertUnwindSafe(tokio::time::advance(Duration::ZERO)).catch_unwind();
        paused
            .await
            .expect("use `#[tokio::test(start_paused = true)]`");
        let environment = &self.node.environment;
        let origin = Duration::from_nanos(environment.wall_nanos()) - environment.monotonic();
        let origin = origin + duration.saturating_sub(MAX_RUN);
        environment.set_wall(
            origin
                .as_nanos()
                .try_into()
                .expect("the clock ends in the year 2554"),
        );
        self.node
            .run(environment.sleep(duration.min(MAX_RUN)))
            .await;
    }

    /// The time by which timers fire. `SystemTime::now` does not follow [`advance`](Self::advance).
    pub fn now(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_nanos(self.node.environment.wall_nanos())
    }

    /// A client for typed messages.
    pub fn client(&self) -> EntityClient {
        self.cluster.clone().into()
    }
}

impl Drop for TestApp {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.node.check_panics();
        }
    }
}

/// The clock and the panics of the node.
#[derive(Debug)]
struct Node {
    environment: Environment,
    panics: Recorder,
}

impl Node {
    /// Runs a future on the node's clock. A simulated environment would only record a panic, and the test would hang or pass.
    async fn run<T>(&self, future: impl Future<Output = T>) -> T {
        let future = AssertUnwindSafe(future).catch_unwind();
        let output = self.environment.scope(future).await;
        let output = output.unwrap_or_else(|panic| resume_unwind(panic));
        self.check_panics();
        output
    }

    fn check_panics(&self) {
        for message in self.environment.take_panics() {
            self.panics.add(NODE, &message);
        }
        if let Some(panic) = self.panics.take() {
            let at = self.environment.monotonic();
            panic!(
                "within {at:?} on the node's clock, {panic}\nIf the test expects this, call `allow_panics`"
            );
        }
    }
}
