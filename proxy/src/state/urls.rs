//! The state URLs that are in use, and the way from each to its session.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Duration;

use funk::runtime::Environment;
use funk_state::Entities;
use funk_state::internal::blob::KindName;
use http::HeaderValue;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};

use super::fault::Fault;
use super::operation::Operation;
use super::protocol::Handlers;
use super::reply::Reply;
use super::waits::Outcomes;
use crate::error::StartError;
use crate::files::Files;

/// Begins each token. An earlier release passes on a client's headers, so the SDKs could not trust one that named the version. The
/// released SDKs for Python and TypeScript together accept no other path than 32 hexadecimal digits.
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
        let urls = Self {
            prefix: format!("http://{}/", listener.local_addr().map_err(failed)?),
            handlers,
            secret: new_token(),
            files,
            entities: OnceLock::new(),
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

    pub(super) fn url(&self, token: u128) -> HeaderValue {
        HeaderValue::try_from(format!("{}{token:032x}", self.prefix))
            .expect("an address and digits are valid")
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
