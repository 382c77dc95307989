//! An HTTP client of a simulated cluster.

use std::fmt;
use std::hash::Hash;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::header::RETRY_AFTER;
use axum::http::{HeaderMap, Request, Response};
use funk::internal::{Backoff, lock};
use funk::runtime::Environment;
use funk_http::EXECUTED;
use funk_sim::CallFailure;
use funk_sim::runner::note;
use http_body::Frame;

use super::EventSource;
use super::connection::{Balancer, Connection, Part};

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(25), Duration::from_secs(1));
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_TEXT_BYTES: usize = 64 << 20;

/// Sends each request to a random node.
///
/// It retries after a broken connection and after 502, 503 and 504, as the clients of the SDKs do: with a random backoff, and not
/// before the seconds of `Retry-After` have passed. A request that may change something gets an `Idempotency-Key`, unless it has one.
/// It also retries gRPC's `UNAVAILABLE`, and funk's own 507 while a simulated disk may be full.
///
/// It is a tower service, so it can be the channel of a generated gRPC client.
#[derive(Clone)]
pub struct HttpClient {
    balancer: Arc<Mutex<Balancer>>,
    environment: Environment,
    timeout: Duration,
}

impl fmt::Debug for HttpClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("HttpClient").field(&self.timeout).finish()
    }
}

/// A request had no final response within the client's timeout, or the connection of a [`BodyStream`] broke.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct HttpError {
    /// Whether an attempt may have been executed.
    pub may_be_executed: bool,
    reason: String,
}

impl fmt::Display for HttpError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)
    }
}

impl std::error::Error for HttpError {}

impl CallFailure for HttpError {
    fn may_have_taken_effect(&self) -> bool {
        self.may_be_executed
    }
}

impl HttpClient {
    pub(super) fn new(balancer: Arc<Mutex<Balancer>>, environment: Environment) -> Self {
        Self {
            balancer,
            environment,
            timeout: DEFAULT_TIMEOUT,
        }
    }

    /// Sets how long a request may take, with its retries: a minute by default.
    #[must_use]
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Sends a GET request, and reads the response as text. Panics if it times out.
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

    /// Sends any request, and reads the response as text. Its trailers are added to its headers. A [`History`](funk_sim::History) can record this call.
    ///
    /// # Errors
    ///
    /// If it times out. That includes a response that does not end, which needs [`stream`](Self::stream).
    ///
    /// # Panics
    ///
    /// If the body exceeds 64 MiB.
    pub async fn send(
        &self,
        request: Request<impl Into<Bytes>>,
    ) -> Result<Response<String>, HttpError> {
        self.retry(request.map(Into::into), read_text).await
    }

    /// Sends any request, and returns once its response begins. Nothing is retried after that.
    ///
    /// # Errors
    ///
    /// If it times out before.
    pub async fn stream(
        &self,
        request: Request<impl Into<Bytes>>,
    ) -> Result<Response<BodyStream>, HttpError> {
        self.retry(request.map(Into::into), unread).await
    }

    /// Follows the server-sent events at `path`, such as those of [`Log::follow`](crate::Log::follow).
    pub fn events(&self, path: &str) -> EventSource {
        EventSource::new(self.clone(), path)
    }

    /// For a body that can be read only once.
    pub(super) async fn stream_once(
        &self,
        request: Request<Body>,
    ) -> Result<Response<BodyStream>, HttpError> {
        let attempt = self.environment.timeout(self.timeout, self.open(request));
        attempt
            .await
            .unwrap_or(Err(Failed::IN_DOUBT))
            .map_err(|failed| HttpError {
                may_be_executed: failed.may_be_executed,
                reason: "a request with a streamed body got no response, and cannot be retried"
                    .to_owned(),
            })
    }

    /// `read` returns `None` if the connection breaks.
    async fn retry<T, F: Future<Output = Option<Response<T>>>>(
        &self,
        mut request: Request<Bytes>,
        read: fn(Response<BodyStream>) -> F,
    ) -> Result<Response<T>, HttpError> {
        if !request.method().is_safe() {
            let key = lock(&self.balancer).random.next();
            request
                .headers_mut()
                .entry("idempotency-key")
                .or_insert(key.into());
        }
        let environment = &self.environment;
        let deadline = environment.now() + self.timeout;
        let (mut backoff, mut may_be_executed) = (BACKOFF.first, false);
        let mut last_status = "none".to_owned();
        while environment.now() < deadline {
            let remaining = deadline.since(environment.now());
            let attempt = environment.timeout(remaining, async {
                let response = self.open(request.clone().map(Body::from)).await?;
                last_status = response.status().to_string();
                if self.is_retried(&response) {
                    return Err(Failed::from_headers(response.headers()));
                }
                read(response).await.ok_or(Failed::IN_DOUBT)
            });
            let failed = match attempt.await.unwrap_or(Err(Failed::IN_DOUBT)) {
                Ok(response) => return Ok(response),
                Err(failed) => failed,
            };
            may_be_executed |= failed.may_be_executed;
            let least = failed.retry_after.max(backoff / 2);
            let delay = lock(&self.balancer).random.span(least, least * 2);
            environment
                .sleep(delay.min(deadline.since(environment.now())))
                .await;
            backoff = BACKOFF.after(backoff);
        }
        Err(HttpError {
            may_be_executed,
            reason: format!(
                "the request timed out after {:?}; the last response was {last_status}",
                self.timeout
            ),
        })
    }

    fn is_retried(&self, response: &Response<BodyStream>) -> bool {
        let headers = response.headers();
        let grpc = headers
            .get("grpc-status")
            .and_then(|status| status.to_str().ok());
        let is_from_funk = headers.contains_key(EXECUTED);
        match (response.status().as_u16(), grpc) {
            (502..=504, _) | (_, Some("14")) => true,
            // `UNKNOWN` and `DEADLINE_EXCEEDED` stand for 502 and 504.
            (_, Some("2" | "4")) => is_from_funk,
            (507, _) | (_, Some("8")) => is_from_funk && lock(&self.balancer).may_have_full_disk,
            _ => false,
        }
    }

    async fn open(&self, request: Request<Body>) -> Result<Response<BodyStream>, Failed> {
        let (method, uri) = (request.method().clone(), request.uri().clone());
        let Some(mut connection) = Connection::open(&self.balancer, request) else {
            note(format_args!("{method} {uri}: no node is up"));
            return Err(Failed::NOT_SENT);
        };
        let node = connection.node.clone();
        note(format_args!("{method} {uri} to {node}"));
        let Some(Part::Head(head)) = connection.next().await else {
            note(format_args!(
                "{method} {uri}: the connection to {node} broke"
            ));
            return Err(Failed::IN_DOUBT);
        };
        note(format_args!("{method} {uri}: {} from {node}", head.status));
        head.status.hash(&mut lock(&self.balancer).responses);
        Ok(Response::from_parts(*head, BodyStream(Some(connection))))
    }
}

/// An attempt that is retried.
struct Failed {
    may_be_executed: bool,
    retry_after: Duration,
}

impl Failed {
    const NOT_SENT: Self = Self {
        may_be_executed: false,
        retry_after: Duration::ZERO,
    };
    const IN_DOUBT: Self = Self {
        may_be_executed: true,
        ..Self::NOT_SENT
    };

    fn from_headers(headers: &HeaderMap) -> Self {
        let retry_after = headers.get(RETRY_AFTER);
        let seconds = retry_after.and_then(|value| value.to_str().ok()?.parse::<u32>().ok());
        Self {
            may_be_executed: headers.get(EXECUTED).is_none_or(|value| value != "no"),
            retry_after: Duration::from_secs(seconds.unwrap_or(0).into()),
        }
    }
}

/// The body of a response, as it arrives. Dropping it closes the connection.
pub struct BodyStream(Option<Connection>);

impl fmt::Debug for BodyStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BodyStream")
    }
}

impl BodyStream {
    /// Waits for the next bytes, and returns `None` at the end of the body. Cancel safe.
    ///
    /// # Errors
    ///
    /// If the connection has broken, because its node has stopped or the body has failed.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, HttpError> {
        Ok(self.frame().await?.and_then(|frame| frame.into_data().ok()))
    }

    pub(super) async fn frame(&mut self) -> Result<Option<Frame<Bytes>>, HttpError> {
        let Some(connection) = &mut self.0 else {
            return Ok(None);
        };
        match connection.next().await {
            Some(Part::Frame(frame)) => Ok(Some(frame)),
            Some(Part::End) => {
                self.0 = None;
                Ok(None)
            }
            Some(Part::Head(_)) | None => {
                note(format_args!("the connection to {} broke", connection.node));
                Err(HttpError {
                    may_be_executed: true,
                    reason: "the connection broke during the response".to_owned(),
                })
            }
        }
    }
}

async fn unread(response: Response<BodyStream>) -> Option<Response<BodyStream>> {
    Some(response)
}

async fn read_text(response: Response<BodyStream>) -> Option<Response<String>> {
    let ((mut head, mut body), mut text) = (response.into_parts(), Vec::new());
    while let Some(frame) = body.frame().await.ok()? {
        match frame.into_data() {
            Ok(chunk) => text.extend_from_slice(&chunk),
            Err(frame) => head
                .headers
                .extend(frame.into_trailers().unwrap_or_default()),
        }
        assert!(
            text.len() <= MAX_TEXT_BYTES,
            "the body exceeds {MAX_TEXT_BYTES} bytes: use `stream`"
        );
    }
    Some(Response::from_parts(
        head,
        String::from_utf8_lossy(&text).into_owned(),
    ))
}
