//! The loopback listener for state URLs. It turns the program's requests into operations of their sessions.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Duration;

use axum::response::{IntoResponse, Response};
use axum::serve::Listener;
use funk::runtime::Environment;
use funk_state::internal::blob::KindName;
use funk_state::limits::MAX_STATE_BYTES;
use futures_util::FutureExt;
use http::{HeaderValue, Method, Request};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};

use super::fault::Fault;
use super::outside::Outside;
use super::protocol::{Handlers, MAX_BATCH_BYTES, Operation, Reply};
use super::session::Call;
use super::waits::{self, Outcomes};
use crate::error::StartError;
use crate::files::Files;

/// How long a connection beyond the budget of files may take to send its request and get the error.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// Begins each token. An earlier release passes on a client's headers, so the SDKs could not trust one that named the version. The
/// released SDKs for Python and TypeScript together accept no other path than 32 hexadecimal digits.
const VERSION: u128 = 0xf000_0002;
const RANDOM_BITS: u32 = 96;

/// The URLs that are in use.
pub(super) struct Urls {
    /// What precedes the token in each URL.
    prefix: String,
    handlers: Handlers,
    /// The token of `--state-url-file`. Without that flag nobody learns it.
    pub(super) secret: u128,
    files: Arc<Files>,
    /// Weak, because it holds these URLs.
    outside: OnceLock<Weak<Outside>>,
    sessions: Mutex<Sessions>,
    outcomes: Arc<Outcomes>,
}

type Sessions = BTreeMap<u128, (mpsc::Sender<Call>, Handlers)>;

/// A state URL. It works until this is dropped.
pub(super) struct Url {
    urls: Arc<Urls>,
    token: u128,
    handlers: Handlers,
    pub(super) sender: mpsc::Sender<Call>,
    pub(super) calls: mpsc::Receiver<Call>,
}

impl Url {
    pub(super) fn header(&self) -> HeaderValue {
        self.urls.url(self.token)
    }

    pub(super) fn batch(&self, json: &[u8]) -> Operation {
        let batch = self.handlers.batch(json, self.urls.now());
        batch.unwrap_or_else(Operation::Fail)
    }

    pub(super) fn keep_outcome(&self) -> oneshot::Sender<()> {
        self.urls.outcomes.keep(self.token)
    }
}

impl Drop for Url {
    fn drop(&mut self) {
        self.urls.sessions().remove(&self.token);
    }
}

impl Urls {
    pub(super) async fn bind(
        handlers: Handlers,
        files: Arc<Files>,
    ) -> Result<(Arc<Self>, TcpListener), StartError> {
        let failed = |error| {
            let text = format!("--state: cannot listen on 127.0.0.1: {error}");
            StartError::Listen(text)
        };
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await;
        let listener = listener.map_err(failed)?;
        let urls = Self {
            prefix: format!("http://{}/", listener.local_addr().map_err(failed)?),
            handlers,
            secret: new_token(),
            files,
            outside: OnceLock::new(),
            sessions: Mutex::default(),
            outcomes: Arc::default(),
        };
        Ok((Arc::new(urls), listener))
    }

    fn sessions(&self) -> MutexGuard<'_, Sessions> {
        self.sessions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn create(self: &Arc<Self>, kind: &KindName) -> Url {
        let (token, handlers) = (new_token(), self.handlers.of(kind));
        let (sender, calls) = mpsc::channel(1);
        self.sessions().insert(token, (sender.clone(), handlers));
        Url {
            urls: self.clone(),
            token,
            handlers,
            sender,
            calls,
        }
    }

    pub(super) async fn serve(self: Arc<Self>, mut listener: TcpListener, outside: Arc<Outside>) {
        self.outside.get_or_init(|| Arc::downgrade(&outside));
        loop {
            // This method of axum retries after errors, with backoff.
            let (stream, _) = Listener::accept(&mut listener).await;
            // Closing it would not fail its transaction: only the request names that.
            let (permit, is_over_limit) = match self.files.for_program() {
                Some(permit) => (permit, false),
                None => (self.files.for_rejection().await, true),
            };
            let _ = stream.set_nodelay(true);
            let (urls, outside) = (self.clone(), outside.clone());
            Environment::current().spawn(async move {
                let _permit = permit;
                let service = service_fn(|request| {
                    respond(&urls, &outside, request, is_over_limit).map(Ok::<_, Infallible>)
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

    pub(super) fn url(&self, token: u128) -> HeaderValue {
        HeaderValue::try_from(format!("{}{token:032x}", self.prefix))
            .expect("an address and digits are valid")
    }

    /// The time since 1970 from which delays count: that of the entities, which ignore a wrong wall clock (rule E20).
    fn now(&self) -> Duration {
        match self.outside.get().and_then(Weak::upgrade) {
            Some(outside) => funk_state::internal::blob::now(&outside.entities),
            None => Duration::from_nanos(Environment::current().wall_nanos()),
        }
    }
}

#[allow(
    clippy::disallowed_methods,
    reason = "a secret must not come from a seed"
)]
pub(super) fn new_token() -> u128 {
    (VERSION << RANDOM_BITS) | (rand::random::<u128>() >> (u128::BITS - RANDOM_BITS))
}

async fn respond(
    urls: &Urls,
    outside: &Outside,
    request: Request<Incoming>,
    is_over_limit: bool,
) -> Response {
    let (parts, body) = request.into_parts();
    let target = parts
        .uri
        .path_and_query()
        .map_or("", |target| target.as_str())
        .trim_start_matches('/');
    let (token, target) = target.split_at(target.find(['/', '?']).unwrap_or(target.len()));
    let (token, is_post) = (
        u128::from_str_radix(token, 16).ok(),
        parts.method == Method::POST,
    );
    let failure = |fault: Fault| (fault.status, fault.text + "\n").into_response();
    let gone = || failure(Fault::gone());
    let session = token.and_then(|token| urls.sessions().get(&token).cloned());
    let is_secret = token == Some(urls.secret);
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    // These are no part of a transaction, and do not hold up its operations.
    match (parts.method.as_str(), path, token) {
        ("GET", "/outcome" | "/wait" | "/find" | "/end", _) | ("POST", "/call", _)
            if is_over_limit =>
        {
            return failure(Fault::no_files());
        }
        ("GET", "/outcome", Some(token)) => {
            let outcome = urls.outcomes.wait(token).await;
            return outcome.map_or_else(failure, Reply::into_response);
        }
        _ if session.is_none() && !is_secret => return gone(),
        ("GET", "/find", _) => {
            let page = Box::pin(super::indexes::find(&outside.client, query)).await;
            return page.map_or_else(failure, Reply::into_response);
        }
        ("GET", "/wait", _) => {
            let entries = Box::pin(waits::entries(&outside.client, query)).await;
            return entries.map_or_else(failure, Reply::into_response);
        }
        ("POST", "/call", _) => {
            let session = session.map(|(session, _)| session);
            let called = async {
                let body = read(body, MAX_STATE_BYTES).await?;
                outside
                    .program
                    .call(session, query, &parts.headers, body)
                    .await
            };
            return Box::pin(called).await.unwrap_or_else(failure);
        }
        _ => {}
    }
    let Some((session, handlers)) = session else {
        return match target.strip_prefix('?').filter(|_| is_post) {
            _ if is_over_limit => failure(Fault::no_files()),
            Some(query) => Box::pin(outside.begin(query)).await.unwrap_or_else(failure),
            None => failure(Fault::invalid("begin a transaction with POST URL?key=KEY")),
        };
    };
    if parts.method == Method::GET && target == "/end" {
        session.closed().await;
        return gone();
    }
    let is_batch = is_post && target == "/batch";
    let operation = match read(
        body,
        if is_batch {
            MAX_BATCH_BYTES
        } else {
            MAX_STATE_BYTES
        },
    )
    .await
    {
        _ if is_over_limit => Err(Fault::no_files()),
        Ok(body) if is_batch => handlers.batch(&body, urls.now()),
        body => body
            .and_then(|body| handlers.operation(parts.method.as_str(), target, body, urls.now())),
    };
    let result = call(&session, operation.unwrap_or_else(Operation::Fail)).await;
    result.map_or_else(gone, |result| {
        result.map_or_else(failure, Reply::into_response)
    })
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
async fn read(mut body: Incoming, max: usize) -> Result<Vec<u8>, Fault> {
    let (mut value, mut bytes) = (Vec::new(), 0);
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|_| Fault::invalid("the body is incomplete"))?;
        let data = frame.into_data().unwrap_or_default();
        bytes += data.len();
        if bytes <= max {
            value.extend_from_slice(&data);
        }
    }
    match bytes <= max {
        true => Ok(value),
        false => Err(Fault::too_large(bytes, max)),
    }
}
