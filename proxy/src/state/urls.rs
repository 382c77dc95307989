//! The state URLs that are in use, and the way from each to its session.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::time::Duration;

use axum::response::{IntoResponse, Response};
use funk::internal::lock;
use funk::runtime::Environment;
use funk_state::Entities;
use funk_state::internal::blob::KindName;
use http::{HeaderName, HeaderValue, StatusCode};
use sha2::{Digest, Sha256};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};

use super::fault::Fault;
use super::operation::Operation;
use super::protocol::Handlers;
use super::reply::Reply;
use super::waits::Outcomes;
use crate::error::StartError;
use crate::files::Files;

/// Request header: proves to the program that the request is from its proxy.
pub(super) const PROXY_TOKEN: HeaderName = HeaderName::from_static("funk-token");
/// Begins each token. The SDKs of 0.1.4 learn the protocol's version from it, and accept no other path than 32 hexadecimal digits.
const VERSION: u128 = 0xf000_0002;
const RANDOM_BITS: u32 = 96;
/// Connections that may wait to be accepted, if the system allows as many. All sockets of a room may save at once.
const BACKLOG: i32 = 4_096;

/// An operation on its way to the session of its URL.
pub(super) struct Call {
    pub(super) operation: Operation,
    pub(super) reply: oneshot::Sender<Result<Reply, Fault>>,
}

/// The URLs that are in use.
pub(super) struct Urls {
    /// What precedes the token in each URL.
    prefix: String,
    handlers: Handlers,
    /// The token of `--state-url-file`. Without that flag nobody learns it.
    pub(super) secret: u128,
    /// The value of [`PROXY_TOKEN`]: a URL that ends in the digest of the secret one, and reaches no state. So a program can check it
    /// with the file of `--state-url-file`, or else by [requesting it](Self::confirm).
    pub(super) proxy_token: HeaderValue,
    pub(super) files: Arc<Files>,
    /// Weak, because their handlers hold these URLs.
    entities: OnceLock<Weak<Entities>>,
    sessions: Mutex<Sessions>,
    pub(super) outcomes: Arc<Outcomes>,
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
        let _ = socket2::SockRef::from(&listener).listen(BACKLOG);
        let prefix = format!("http://{}/", listener.local_addr().map_err(failed)?);
        let secret = new_token();
        let urls = Self {
            proxy_token: proxy_token(&prefix, &url(&prefix, secret)),
            prefix,
            handlers,
            secret,
            files,
            entities: OnceLock::new(),
            sessions: Mutex::default(),
            outcomes: Arc::default(),
        };
        Ok((Arc::new(urls), listener))
    }

    fn sessions(&self) -> MutexGuard<'_, Sessions> {
        lock(&self.sessions)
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

    pub(super) fn url(&self, token: u128) -> HeaderValue {
        url(&self.prefix, token)
    }

    /// The response to a request for the proxy's token. Its header tells it from that of a server that accepts every path.
    pub(super) fn confirm(&self, path: &str) -> Option<Response> {
        let digest = &self.proxy_token.as_bytes()[self.prefix.len()..];
        (path.strip_prefix('/')?.as_bytes() == digest)
            .then(|| (StatusCode::NO_CONTENT, [(PROXY_TOKEN, "valid")]).into_response())
    }

    /// The session behind a token, and the handlers of its kind.
    pub(super) fn session(&self, token: u128) -> Option<(mpsc::Sender<Call>, Handlers)> {
        self.sessions().get(&token).cloned()
    }

    /// Makes [`now`](Self::now) follow the entities. Their node must have started.
    pub(super) fn follow_clock_of(&self, entities: &Arc<Entities>) {
        self.entities.get_or_init(|| Arc::downgrade(entities));
    }

    /// The time since 1970 from which delays count: that of the entities, which ignore a wrong wall clock (rule E20).
    pub(super) fn now(&self) -> Duration {
        match self.entities.get().and_then(Weak::upgrade) {
            Some(entities) => funk_state::internal::blob::now(&entities),
            None => Duration::from_nanos(Environment::current().wall_nanos()),
        }
    }
}

fn url(prefix: &str, token: u128) -> HeaderValue {
    HeaderValue::try_from(format!("{prefix}{token:032x}")).expect("an address and digits are valid")
}

fn proxy_token(prefix: &str, secret_url: &HeaderValue) -> HeaderValue {
    let digest = Sha256::digest(secret_url.as_bytes());
    let digits = String::from_iter(digest.iter().map(|byte| format!("{byte:02x}")));
    HeaderValue::try_from(format!("{prefix}{digits}")).expect("an address and digits are valid")
}

#[allow(
    clippy::disallowed_methods,
    reason = "a secret must not come from a seed"
)]
pub(super) fn new_token() -> u128 {
    (VERSION << RANDOM_BITS) | (rand::random::<u128>() >> (u128::BITS - RANDOM_BITS))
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
