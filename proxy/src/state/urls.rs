//! The loopback listener for state URLs. It turns the program's requests into operations of their sessions.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::response::{IntoResponse, Response};
use axum::serve::Listener;
use funk::runtime::Environment;
use funk_state::limits::MAX_STATE_BYTES;
use futures_util::FutureExt;
use http::{HeaderValue, Method, Request, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};

use super::fault::Fault;
use super::session::{Call, Operation, Reply};
use crate::error::StartError;
use crate::files::Files;

/// How long a connection beyond the budget of files may take to send its request and get the error.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(5);
const USAGE: &str = "expected GET, PUT or DELETE on the URL or on URL/timers/NAME, or POST on URL/commit or URL/rollback";
const TIMER_USAGE: &str =
    "set a timer with ?after=SECONDS or ?at=SECONDS since 1970, and without a body";

/// The URLs that are in use.
pub(super) struct Urls {
    address: SocketAddr,
    has_timers: bool,
    files: Arc<Files>,
    sessions: Mutex<BTreeMap<u128, mpsc::Sender<Call>>>,
}

/// A state URL. It works until this is dropped.
pub(super) struct Url {
    urls: Arc<Urls>,
    token: u128,
    pub(super) sender: mpsc::Sender<Call>,
    pub(super) calls: mpsc::Receiver<Call>,
}

impl Url {
    pub(super) fn header(&self) -> HeaderValue {
        let url = format!("http://{}/{:032x}", self.urls.address, self.token);
        HeaderValue::try_from(url).expect("an address and digits are valid")
    }
}

impl Drop for Url {
    fn drop(&mut self) {
        self.urls.sessions().remove(&self.token);
    }
}

impl Urls {
    pub(super) async fn bind(
        has_timers: bool,
        files: Arc<Files>,
    ) -> Result<(Arc<Self>, TcpListener), StartError> {
        let failed = |error| {
            let text = format!("--state: cannot listen on 127.0.0.1: {error}");
            StartError::Listen(text)
        };
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await;
        let listener = listener.map_err(failed)?;
        let urls = Self {
            address: listener.local_addr().map_err(failed)?,
            has_timers,
            files,
            sessions: Mutex::default(),
        };
        Ok((Arc::new(urls), listener))
    }

    fn sessions(&self) -> MutexGuard<'_, BTreeMap<u128, mpsc::Sender<Call>>> {
        self.sessions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn create(self: &Arc<Self>) -> Url {
        #[allow(
            clippy::disallowed_methods,
            reason = "a secret must not come from a seed"
        )]
        let token = rand::random();
        let (sender, calls) = mpsc::channel(1);
        self.sessions().insert(token, sender.clone());
        Url {
            urls: self.clone(),
            token,
            sender,
            calls,
        }
    }

    pub(super) async fn serve(self: Arc<Self>, mut listener: TcpListener) {
        loop {
            // This method of axum retries after errors, with backoff.
            let (stream, _) = Listener::accept(&mut listener).await;
            // Closing it would not fail its transaction: only the request names that.
            let (permit, is_over_limit) = match self.files.for_program() {
                Some(permit) => (permit, false),
                None => (self.files.for_rejection().await, true),
            };
            let _ = stream.set_nodelay(true);
            let urls = self.clone();
            Environment::current().spawn(async move {
                let _permit = permit;
                let service = service_fn(|request| {
                    respond(&urls, request, is_over_limit).map(Ok::<_, Infallible>)
                });
                let connection = http1::Builder::new()
                    .keep_alive(!is_over_limit)
                    .serve_connection(TokioIo::new(stream), service);
                let environment = Environment::current();
                let served = match is_over_limit {
                    true => environment.timeout(REJECTION_TIMEOUT, connection).await,
                    false => Some(connection.await),
                };
                if let Some(Err(error)) = served {
                    tracing::debug!(%error, "a connection to a state URL broke");
                }
            });
        }
    }

    fn operation(
        &self,
        method: &Method,
        path: &str,
        query: Option<&str>,
        body: Vec<u8>,
    ) -> Result<Operation, Fault> {
        let timer = path.strip_prefix("timers/").filter(|name| !name.is_empty());
        Ok(match (method.as_str(), path, timer.map(str::to_owned)) {
            ("GET" | "HEAD", "", _) => Operation::Get,
            ("PUT", "", _) => Operation::Put(body),
            ("DELETE", "", _) => Operation::Delete,
            ("POST", "commit", _) => Operation::Commit,
            ("POST", "rollback", _) => Operation::Rollback,
            ("GET" | "HEAD", _, Some(name)) => Operation::GetTimer(name),
            ("DELETE", _, Some(name)) => Operation::CancelTimer(name),
            ("PUT", _, Some(_)) if !self.has_timers => {
                return Err(Fault::invalid("timers need `funk proxy --timer PATH`"));
            }
            ("PUT", _, Some(name)) => {
                let now = Duration::from_nanos(Environment::current().wall_nanos());
                let due = query.filter(|_| body.is_empty());
                let due = due.and_then(|query| due_time(query, now));
                Operation::SetTimer(name, due.ok_or_else(|| Fault::invalid(TIMER_USAGE))?)
            }
            _ => return Err(Fault::invalid(USAGE)),
        })
    }
}

/// The time since 1970 that a query names. A negative delay, as from a subtraction of times, is due at once.
fn due_time(query: &str, now: Duration) -> Option<Duration> {
    let (name, seconds) = query.split_once('=')?;
    let seconds = seconds.parse().ok().filter(|s: &f64| s.is_finite())?;
    let duration = Duration::try_from_secs_f64(seconds.max(0.0)).ok()?;
    match name {
        "after" => now.checked_add(duration),
        "at" => Some(duration),
        _ => None,
    }
}

async fn respond(urls: &Urls, request: Request<Incoming>, is_over_limit: bool) -> Response {
    let (parts, body) = request.into_parts();
    let path = parts.uri.path().trim_start_matches('/');
    let (token, path) = path.split_once('/').unwrap_or((path, ""));
    let token = u128::from_str_radix(token, 16).ok();
    let session = token.and_then(|token| urls.sessions().get(&token).cloned());
    let Some(session) = session else {
        return gone();
    };
    let body = read(body).await;
    let operation = match is_over_limit {
        true => Err(Fault::no_files()),
        false => body.and_then(|body| urls.operation(&parts.method, path, parts.uri.query(), body)),
    };
    match call(&session, operation.unwrap_or_else(Operation::Fail)).await {
        Some(Ok(Reply::Done)) => StatusCode::NO_CONTENT.into_response(),
        Some(Ok(Reply::Value(Some(value)))) => value.into_response(),
        Some(Ok(Reply::Value(None))) => StatusCode::NOT_FOUND.into_response(),
        Some(Err(fault)) => (fault.status, fault.text + "\n").into_response(),
        None => gone(),
    }
}

/// Not 404, which the program would take for a key without a value.
fn gone() -> Response {
    let text = "this state URL has expired: its request is over\n";
    (StatusCode::GONE, text).into_response()
}

/// `None`: the session has ended.
pub(super) async fn call(
    session: &mpsc::Sender<Call>,
    operation: Operation,
) -> Option<Result<Reply, Fault>> {
    let (reply, replied) = oneshot::channel();
    session.send(Call { operation, reply }).await.ok()?;
    replied.await.ok()
}

/// Reads an oversized body to its end too: a client that is still sending would not see the error.
async fn read(mut body: Incoming) -> Result<Vec<u8>, Fault> {
    let (mut value, mut bytes) = (Vec::new(), 0);
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|_| Fault::invalid("the body is incomplete"))?;
        let data = frame.into_data().unwrap_or_default();
        bytes += data.len();
        if bytes <= MAX_STATE_BYTES {
            value.extend_from_slice(&data);
        }
    }
    match bytes <= MAX_STATE_BYTES {
        true => Ok(value),
        false => Err(Fault::too_large(bytes)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timer_is_due_after_a_delay_or_at_a_time() {
        let due = |query| due_time(query, Duration::from_secs(100)).map(|due| due.as_millis());
        assert_eq!(due("after=1.5"), Some(101_500));
        assert_eq!(due("after=-3"), Some(100_000));
        assert_eq!(due("at=7"), Some(7_000));
        for wrong in [
            "",
            "after",
            "after=",
            "after=NaN",
            "at=1e99",
            "in=3",
            "after=1&at=2",
        ] {
            assert_eq!(due(wrong), None, "{wrong}");
        }
    }
}
