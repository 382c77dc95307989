//! An HTTP client of a simulated cluster.

use std::cell::RefCell;
use std::fmt;
use std::hash::Hash;
use std::rc::Rc;
use std::time::Duration;

use axum::body::Bytes;
use axum::http::header::RETRY_AFTER;
use axum::http::{HeaderMap, Request, Response};
use funk::runtime::Environment;
use funk_http::EXECUTED;
use funk_sim::CallFailure;
use funk_sim::runner::note;

use super::EventSource;
use super::connection::{Balancer, Connection, Part};

const FIRST_BACKOFF: Duration = Duration::from_millis(25);
const MAX_BACKOFF: Duration = Duration::from_secs(1);
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_TEXT_BYTES: usize = 64 << 20;

/// Sends each request to a random node.
///
/// It retries after a broken connection and after 502, 503 and 504, as the clients of the SDKs do: with a random backoff, and not
/// before the seconds of `Retry-After` have passed. A request that may change something gets an `Idempotency-Key`, unless it has one.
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

/// A request had no final response within the client's timeout, or the connection of a [`BodyStream`] broke.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct HttpError {
    /// Whether an attempt may have been executed.
    pub may_be_executed: bool,
    reason: &'static str,
}

impl fmt::Display for HttpError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.reason)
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

    /// Sends any request, and reads the response as text. A [`History`](funk_sim::History) can record this call.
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
        self.retry(request.map(Into::into), BodyStream::text).await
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
        let unread = async |body| Some(body);
        self.retry(request.map(Into::into), unread).await
    }

    /// Follows the server-sent events at `path`, such as those of [`Log::follow`](crate::Log::follow).
    pub fn events(&self, path: &str) -> EventSource {
        EventSource::new(self.clone(), path)
    }

    /// `read` returns `None` if the connection breaks.
    async fn retry<T>(
        &self,
        mut request: Request<Bytes>,
        read: impl AsyncFn(BodyStream) -> Option<T>,
    ) -> Result<Response<T>, HttpError> {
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
            let attempt = environment.timeout(remaining, self.attempt(&request, &read));
            let failed = match attempt.await.unwrap_or(Err(Failed::IN_DOUBT)) {
                Ok(response) => return Ok(response),
                Err(failed) => failed,
            };
            may_be_executed |= failed.may_be_executed;
            let least = failed.retry_after.max(backoff / 2);
            let delay = self.balancer.borrow_mut().random.span(least, least * 2);
            environment
                .sleep(delay.min(deadline.since(environment.now())))
                .await;
            backoff = MAX_BACKOFF.min(backoff * 2);
        }
        Err(HttpError {
            may_be_executed,
            reason: "the request timed out, after any retries",
        })
    }

    async fn attempt<T>(
        &self,
        request: &Request<Bytes>,
        read: &impl AsyncFn(BodyStream) -> Option<T>,
    ) -> Result<Response<T>, Failed> {
        let (method, uri) = (request.method(), request.uri());
        let Some(mut connection) = Connection::open(&self.balancer, request.clone()) else {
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
        if matches!(head.status.as_u16(), 502..=504) {
            return Err(Failed::from_headers(&head.headers));
        }
        head.status.hash(&mut self.balancer.borrow_mut().responses);
        let body = read(BodyStream(Some(connection))).await;
        Ok(Response::from_parts(*head, body.ok_or(Failed::IN_DOUBT)?))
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
        let Some(connection) = &mut self.0 else {
            return Ok(None);
        };
        match connection.next().await {
            Some(Part::Data(bytes)) => Ok(Some(bytes)),
            Some(Part::End) => {
                self.0 = None;
                Ok(None)
            }
            Some(Part::Head(_)) | None => {
                note(format_args!("the connection to {} broke", connection.node));
                Err(HttpError {
                    may_be_executed: true,
                    reason: "the connection broke during the response",
                })
            }
        }
    }

    async fn text(mut self) -> Option<String> {
        let mut text = Vec::new();
        while let Some(chunk) = self.chunk().await.ok()? {
            text.extend_from_slice(&chunk);
            assert!(
                text.len() <= MAX_TEXT_BYTES,
                "the body exceeds {MAX_TEXT_BYTES} bytes: use `stream`"
            );
        }
        Some(String::from_utf8_lossy(&text).into_owned())
    }
}
