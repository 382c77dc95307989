//! The last step of a request on the owner of its shard: the call of the program.

pub(crate) mod acquired;
pub(crate) mod client;
pub(crate) mod extensions;
pub(crate) mod health;
pub(crate) mod own_headers;
pub(crate) mod workers;

use std::sync::{Arc, Weak};
use std::time::Instant;
use std::{fmt, io};

use funk_http::internal::proxy::{
    Failure, Interim, TryNextOwner, error_response, is_grpc, remove_hops, with_duplicate,
};
use funk_http::{Body, Shard};
use http::header::UPGRADE;
use http::request::Parts;
use http::{Request, Response, StatusCode};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::headers::remove_signature;
use crate::reserved::{Reserved, decline_upgrade_to_http};
use crate::throttle::Throttle;
use crate::transport::Stream;
use acquired::Acquired;
use client::{Client, Extras, HookConnection, SendError};
use extensions::{Begun, FromProxy, SendOnce, StateLifetime};
use health::Health;
use own_headers::ShardHeaders;
use workers::Workers;

/// How much is read from a connection without a request. HTTP/2 servers send their settings.
const MAX_GREETING_BYTES: u64 = 4 << 10;

#[derive(Clone)]
pub(crate) struct Upstream {
    pub(crate) client: Arc<Client>,
    pub(crate) health: Arc<Health>,
    pub(crate) acquired: Arc<Acquired>,
    pub(crate) workers: Arc<Workers>,
    reserved: Arc<Reserved>,
    failures: Arc<Throttle>,
}

/// The guard under which a request is forwarded.
#[derive(Clone, Copy)]
pub(crate) enum Guard<'a> {
    /// The request has no key.
    None,
    Held(&'a Shard),
    /// The caller may drop it. Then no new attempt begins, but a response is still awaited.
    Weak(&'a Weak<Shard>),
}

impl<'a> Guard<'a> {
    pub(crate) fn held(shard: Option<&'a Shard>) -> Self {
        shard.map_or(Self::None, Self::Held)
    }

    fn shard(self) -> Option<Shard> {
        match self {
            Self::None => None,
            Self::Held(shard) => Some(shard.clone()),
            Self::Weak(shard) => shard.upgrade().map(Arc::unwrap_or_clone),
        }
    }
}

impl fmt::Display for Upstream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.client.fmt(f)
    }
}

impl Upstream {
    pub(crate) fn new(client: Arc<Client>, acquired: Acquired, reserved: Reserved) -> Self {
        Self {
            client,
            health: Arc::new(Health::new()),
            acquired: Arc::new(acquired),
            workers: Arc::new(Workers::new()),
            reserved: Arc::new(reserved),
            failures: Arc::default(),
        }
    }

    /// Forwards a request to the program, under the shard among its extensions.
    pub(crate) async fn forward(&self, mut request: Request<Body>) -> Response<Body> {
        let shard = request.extensions_mut().remove::<Shard>();
        self.forward_under(Guard::held(shard.as_ref()), request)
            .await
    }

    pub(crate) async fn forward_under(
        &self,
        guard: Guard<'_>,
        request: Request<Body>,
    ) -> Response<Body> {
        let (mut head, body) = request.into_parts();
        let interim = head.extensions.remove::<Interim>();
        self.forward_head(&mut head, body, guard, interim.as_ref())
            .await
    }

    /// Afterwards `head` can be forwarded again, here or on another node.
    pub(crate) async fn forward_head(
        &self,
        head: &mut Parts,
        body: Body,
        guard: Guard<'_>,
        interim: Option<&Interim>,
    ) -> Response<Body> {
        let is_grpc = is_grpc(&head.headers);
        // Here, and not where the request arrives: that proxy may have been started with other paths.
        if self.reserved.contains(head.uri.path()) && head.extensions.get::<FromProxy>().is_none() {
            let reason = "this path is reserved for the proxy".to_owned();
            return Failure::Forbidden(reason).response(is_grpc);
        }
        let headers = &mut head.headers;
        if headers.contains_key(UPGRADE) {
            decline_upgrade_to_http(headers);
            let offers: Vec<_> = headers.get_all(UPGRADE).iter().cloned().collect();
            remove_hops(headers);
            headers.extend(offers.into_iter().map(|offer| (UPGRADE, offer)));
        } else {
            remove_hops(headers);
        }
        let shard = guard.shard().map(|shard| ShardHeaders::of(&shard));
        let is_shard_lost = || matches!(guard, Guard::Weak(shard) if shard.strong_count() == 0);
        let extras = Extras {
            is_shard_lost: Some(&is_shard_lost),
            shard: shard.as_ref(),
            interim,
        };
        let (body, duplicate) = match head.extensions.get::<StateLifetime>() {
            None => with_duplicate(head, body),
            Some(_) => (body, None),
        };
        let mut sent = self.send(head, body, guard, extras).await;
        // A restarting program closes connections that have requests in flight.
        let is_broken = match sent {
            Err(SendError::NotSent(_)) => true,
            Err(SendError::Lost(_)) => head.extensions.get::<SendOnce>().is_none(),
            _ => false,
        };
        if let Some(duplicate) = duplicate.filter(|_| is_broken) {
            // The first error stands if this fails too: it tells whether that attempt may have been executed.
            sent = match (
                sent,
                Box::pin(self.send(head, duplicate, guard, extras)).await,
            ) {
                (Err(lost @ SendError::Lost(_)), Err(_)) => Err(lost),
                (_, second) => second,
            };
        }
        let error = match sent {
            Ok(mut response) => {
                remove_signature(response.headers_mut());
                return response;
            }
            Err(error) => error,
        };
        let tries_next_owner = match (&error, guard.shard()) {
            (SendError::Connect(_) | SendError::NotSent(_), Some(shard)) => {
                Box::pin(self.health.is_giving_up(&shard)).await
            }
            _ => false,
        };
        let mut response = self.failure(error, is_grpc);
        if tries_next_owner {
            response.extensions_mut().insert(TryNextOwner);
        }
        response
    }

    async fn send(
        &self,
        head: &mut Parts,
        body: Body,
        guard: Guard<'_>,
        extras: Extras<'_>,
    ) -> Result<Response<Body>, SendError> {
        let unavailable = |reason| SendError::Connect(io::Error::other(reason));
        if !matches!(guard, Guard::None) {
            self.acquired
                .comes_up_to_date(self)
                .await
                .map_err(unavailable)?;
            extras.check_shard()?;
        }
        self.health.begin_request().map_err(unavailable)?;
        if let Some(begun) = head.extensions.get::<Begun>() {
            begun.set();
        }
        let sent_at = Instant::now();
        let sent = self.client.send(head, body, extras).await;
        match &sent {
            Ok(_) | Err(SendError::Lost(_) | SendError::NotSent(_)) => {
                self.health.end_request(sent_at)
            }
            Err(SendError::Connect(error)) => self.watch_refusal(error),
            Err(SendError::Overloaded | SendError::Upload) => {}
        }
        sent
    }

    fn failure(&self, error: SendError, is_grpc: bool) -> Response<Body> {
        let failure = match error {
            SendError::Upload => {
                const CANCELLED: u16 = 1;
                let grpc = is_grpc.then_some(CANCELLED);
                return error_response(StatusCode::BAD_REQUEST, grpc, true, error.to_string());
            }
            SendError::Overloaded => {
                return Failure::NotExecuted(error.to_string()).response(is_grpc);
            }
            SendError::Connect(_) | SendError::NotSent(_) => Failure::NotExecuted,
            SendError::Lost(_) => Failure::Lost,
        };
        let upstream = &self.client;
        if let Some(requests) = self.failures.count() {
            let (upstream, reason) = (self.clone(), error.to_string());
            tokio::spawn(async move {
                if !upstream.health.explains_failure().await {
                    tracing::warn!(%upstream, reason, requests, "the program did not answer a request");
                }
            });
        }
        failure(format!("the program at {upstream} did not answer: {error}")).response(is_grpc)
    }

    /// Opens a connection for a probe.
    pub(crate) async fn connect(&self) -> io::Result<Box<dyn Stream>> {
        self.client
            .connect()
            .await
            .inspect_err(|error| self.watch_refusal(error))
    }

    /// Connects and closes the sending side. A server of any protocol closes its own side once it has a free worker. Connecting
    /// alone shows nothing: the system accepts connections even for a process that is suspended.
    pub(crate) async fn closes_connection(&self) -> io::Result<()> {
        await_close(self.connect().await?).await;
        self.health.record_close();
        Ok(())
    }

    /// Opens a connection for calls of one hook.
    pub(crate) async fn open(&self, hook: &str) -> io::Result<HookConnection> {
        let opened = HookConnection::open(self.client.clone(), hook).await;
        opened.inspect_err(|error| self.watch_refusal(error))
    }

    /// A refused connection means that the program has exited.
    fn watch_refusal(&self, error: &io::Error) {
        if error.kind() == io::ErrorKind::ConnectionRefused {
            self.acquired.has_ended();
            self.workers.forget();
            self.health.record_refusal();
        }
    }

    /// Calls a hook of the program on a new connection, and checks that it succeeds.
    pub(crate) async fn ask(&self, hook: &str, content: Option<String>) -> Result<(), String> {
        self.ask_with(hook, || content).await
    }

    /// The same with content that is made once the connection is open, when it is known which process gets it.
    pub(crate) async fn ask_with(
        &self,
        hook: &str,
        content: impl FnOnce() -> Option<String>,
    ) -> Result<(), String> {
        let called = async {
            let mut connection = self.open(hook).await.map_err(|error| error.to_string())?;
            connection.call(content()).await?.result
        };
        let called = called.await;
        called.map_err(|reason| format!("the program at {}: {reason}", self.client))
    }
}

/// Closes the sending side, and waits until the program has closed or reset the connection.
async fn await_close(mut stream: Box<dyn Stream>) {
    let _ = stream.shutdown().await;
    let _ = stream
        .take(MAX_GREETING_BYTES)
        .read_to_end(&mut Vec::new())
        .await;
}
