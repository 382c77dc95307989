//! An HTTP client of a simulated cluster. Requests reach a node's service in memory, without HTTP's encoding.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::hash::{DefaultHasher, Hash};
use std::rc::Rc;
use std::time::Duration;

use axum::body::{Body, Bytes, to_bytes};
use axum::http::{Request, Response};
use funk::NodeId;
use funk::runtime::Environment;
use funk_http::{EXECUTED, Sharded};
use funk_sim::{CallFailure, Random};
use tokio::sync::{mpsc, oneshot};
use tower::ServiceExt;

/// The client polls for its response: the order in which a crash would wake its tasks differs between runs.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const FIRST_BACKOFF: Duration = Duration::from_millis(25);
const MAX_BACKOFF: Duration = Duration::from_secs(1);
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_BODY_BYTES: usize = 64 << 20;

type Exchange = (Request<Bytes>, oneshot::Sender<Response<String>>);

/// What the clients of one run share.
pub(super) struct Balancer {
    pub(super) servers: BTreeMap<NodeId, mpsc::UnboundedSender<Exchange>>,
    /// A hash of all responses, to compare runs.
    pub(super) responses: DefaultHasher,
    random: Random,
}

impl Balancer {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            servers: BTreeMap::new(),
            responses: DefaultHasher::new(),
            random: Random::new(!seed),
        }
    }

    /// Serves requests in tasks of the current node, so that they pause and crash with it.
    pub(super) fn serve(&mut self, node: NodeId, service: Sharded) {
        let (server, mut requests) = mpsc::unbounded_channel();
        self.servers.insert(node, server);
        Environment::current().spawn(async move {
            while let Some(exchange) = requests.recv().await {
                Environment::current().spawn(respond(service.clone(), exchange));
            }
        });
    }
}

async fn respond(service: Sharded, (request, mut client): Exchange) {
    let response = async {
        let Ok(response) = service.oneshot(request.map(Body::from)).await;
        let (head, body) = response.into_parts();
        let body = to_bytes(Body::new(body), MAX_BODY_BYTES).await.ok()?;
        Some(Response::from_parts(
            head,
            String::from_utf8_lossy(&body).into_owned(),
        ))
    };
    let response = tokio::select! {
        biased;
        // A server drops the handler of a client that has disconnected.
        () = client.closed() => None,
        response = response => response,
    };
    if let Some(response) = response {
        let _ = client.send(response);
    }
}

/// Sends each request to a random node, and reads the whole response as text.
///
/// It retries with backoff after a broken connection and after 502, 503 and 504. A request that may change something gets an
/// `Idempotency-Key`, unless it has one.
#[derive(Clone)]
pub struct HttpClient {
    balancer: Rc<RefCell<Balancer>>,
    timeout: Duration,
}

impl fmt::Debug for HttpClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("HttpClient").field(&self.timeout).finish()
    }
}

/// A request had no final response within the client's timeout.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct HttpError {
    /// Whether an attempt may have been executed.
    pub may_be_executed: bool,
}

impl fmt::Display for HttpError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the request timed out, after any retries")
    }
}

impl std::error::Error for HttpError {}

impl CallFailure for HttpError {
    fn may_have_taken_effect(&self) -> bool {
        self.may_be_executed
    }
}

impl HttpClient {
    pub(super) fn new(balancer: Rc<RefCell<Balancer>>) -> Self {
        Self {
            balancer,
            timeout: DEFAULT_TIMEOUT,
        }
    }

    /// Sets how long a request may take, with its retries: a minute by default.
    #[must_use]
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Sends a GET request. Panics if it times out.
    pub async fn get(&self, path: &str) -> Response<String> {
        let request = Request::get(path).body("");
        let response = self.send(request.expect("the path must be valid")).await;
        response.unwrap_or_else(|error| panic!("GET {path}: {error}"))
    }

    /// Sends a POST request with the content type `application/json`. Panics if it times out.
    pub async fn post(&self, path: &str, body: impl Into<Bytes>) -> Response<String> {
        let request = Request::post(path).header("content-type", "application/json");
        let response = self
            .send(request.body(body).expect("the path must be valid"))
            .await;
        response.unwrap_or_else(|error| panic!("POST {path}: {error}"))
    }

    /// Sends any request. A [`History`](funk_sim::History) can record this call.
    ///
    /// # Errors
    ///
    /// If it times out.
    pub async fn send(
        &self,
        request: Request<impl Into<Bytes>>,
    ) -> Result<Response<String>, HttpError> {
        let mut request: Request<Bytes> = request.map(Into::into);
        if !request.method().is_safe() {
            let key = self.balancer.borrow_mut().random.next();
            request
                .headers_mut()
                .entry("idempotency-key")
                .or_insert(key.into());
        }
        let environment = Environment::current();
        let deadline = environment.now() + self.timeout;
        let (mut backoff, mut may_be_executed) = (FIRST_BACKOFF, false);
        while environment.now() < deadline {
            let remaining = deadline.since(environment.now());
            let response = environment
                .timeout(remaining, self.attempt(request.clone()))
                .await;
            match response.flatten() {
                Some(response) if !matches!(response.status().as_u16(), 502..=504) => {
                    let responses = &mut self.balancer.borrow_mut().responses;
                    (response.status(), response.body()).hash(responses);
                    return Ok(response);
                }
                Some(response)
                    if response
                        .headers()
                        .get(EXECUTED)
                        .is_some_and(|is| is == "no") => {}
                _ => may_be_executed = true,
            }
            environment
                .sleep(backoff.min(deadline.since(environment.now())))
                .await;
            backoff = MAX_BACKOFF.min(backoff * 2);
        }
        Err(HttpError { may_be_executed })
    }

    /// Returns `None` if no node is up, or if the connection breaks.
    async fn attempt(&self, request: Request<Bytes>) -> Option<Response<String>> {
        let (node, server) = {
            let Balancer {
                servers, random, ..
            } = &mut *self.balancer.borrow_mut();
            let (node, server) = servers
                .iter()
                .nth(random.below(servers.len() as u64) as usize)?;
            (node.clone(), server.clone())
        };
        let (client, mut response) = oneshot::channel();
        server.send((request, client)).ok()?;
        loop {
            Environment::current().sleep(POLL_INTERVAL).await;
            // A response that is still in flight is lost with its node.
            self.balancer
                .borrow()
                .servers
                .get(&node)
                .filter(|now| now.same_channel(&server))?;
            match response.try_recv() {
                Err(oneshot::error::TryRecvError::Empty) => {}
                response => return response.ok(),
            }
        }
    }
}
