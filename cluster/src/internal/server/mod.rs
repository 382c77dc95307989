//! The HTTP server behind the ports of an `App`, of probes and of consoles. It bounds their connections and their idle time.
//!
//! Connections share the process's open files with the store, so a node without such a bound stops when clients leak connections.

mod activity;
mod bodies;
mod socket;
#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::BoxError;
use axum::body::{Bytes, HttpBody};
use axum::extract::Request;
use axum::response::Response;
use axum::serve::Listener;
use funk::runtime::Environment;
use funk_http::internal::StreamTasks;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use hyper_util::server::conn::auto;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpListener;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tower::Service;

use super::open_files;
use activity::Activity;
pub use socket::Socket;

/// Longer than the 60 s after which load balancers usually close their idle connections.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(65);
/// The most connections of a port for probes or for a console.
const MAX_OPERATOR_CONNECTIONS: usize = 128;
/// The limit on open files where the system sets none, or a higher one.
const MAX_FILES: u64 = 1 << 24;
/// A connection that has been idle for less may be about to deliver a request.
const MIN_IDLE_TIME: Duration = Duration::from_secs(1);
/// A full port closes up to one in this many connections at once, so that it need not search for each new client.
const EVICTION_DIVISOR: usize = 16;
/// How often a full port looks for idle connections.
const EVICTION_INTERVAL: Duration = Duration::from_millis(100);
/// The shortest time between two warnings about a full port.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// After this idle time TCP probes the client, so that a WebSocket or stream whose client has vanished ends.
const TCP_KEEPALIVE: Duration = Duration::from_secs(60);

/// What one port allows.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    connections: usize,
    /// How long a connection may wait for its client.
    timeout: Duration,
    /// Whether a new connection may replace one that is in use.
    evicts_busy: bool,
}

impl Limits {
    fn with_share(share: impl FnOnce(usize) -> usize) -> Self {
        let files = open_files::limit().unwrap_or(MAX_FILES).min(MAX_FILES);
        Self {
            connections: share(files as usize).max(1),
            timeout: CLIENT_TIMEOUT,
            evicts_busy: false,
        }
    }

    /// For the routes of an `App`.
    pub fn of_routes() -> Self {
        Self::with_share(|files| files / 4 * 3)
    }

    /// For a port that opens a second connection for each client.
    pub fn of_relay() -> Self {
        Self::with_share(|files| files / 3)
    }

    /// For a console, whose actions must not be interrupted.
    pub fn of_console() -> Self {
        Self::with_share(|files| MAX_OPERATOR_CONNECTIONS.min(files / 16))
    }

    /// For probes. A new connection never waits, because a failed probe restarts the node.
    pub fn of_probes() -> Self {
        Self {
            evicts_busy: true,
            ..Self::of_console()
        }
    }
}

/// A listener with [`Limits`].
pub struct Port {
    listener: TcpListener,
    limits: Limits,
    environment: Environment,
    places: Arc<Semaphore>,
    /// The open connections, and some that have closed.
    connections: Vec<Weak<Activity>>,
    warned_at: Option<Duration>,
}

impl Port {
    /// Accepts nothing before [`accept`](Self::accept) or a method that serves is called.
    pub fn new(listener: TcpListener, limits: Limits) -> Self {
        // Accepted sockets inherit it. The port works without.
        let keepalive = TcpKeepalive::new().with_time(TCP_KEEPALIVE);
        let _ = SockRef::from(&listener).set_tcp_keepalive(&keepalive);
        Self {
            listener,
            limits,
            environment: Environment::current(),
            places: Arc::new(Semaphore::new(limits.connections)),
            connections: Vec::new(),
            warned_at: None,
        }
    }

    /// Waits for a client, and for a place for it. The caller must close the connection when it is idle.
    pub async fn accept(&mut self) -> Socket {
        // This method of axum retries after errors, with backoff.
        let (stream, _) = Listener::accept(&mut self.listener).await;
        let _ = stream.set_nodelay(true);
        let place = match self.places.clone().try_acquire_owned() {
            Ok(place) => place,
            Err(_) => self.make_room().await,
        };
        let activity = Activity::new(self.environment.clone(), self.limits.timeout);
        Socket::new(stream, activity, place)
    }

    /// Serves HTTP/1 and HTTP/2 until it is dropped.
    pub async fn serve<S, B>(self, service: S)
    where
        S: Service<Request, Response = Response<B>, Error = Infallible> + Clone + Send + 'static,
        S::Future: Send,
        B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Send + Unpin + 'static,
    {
        self.serve_until(service, std::future::pending()).await;
    }

    /// Serves until `shutdown` completes. Then closes the port, and returns when the requests in flight have completed.
    pub async fn serve_until<S, B>(mut self, service: S, shutdown: impl Future<Output = ()>)
    where
        S: Service<Request, Response = Response<B>, Error = Infallible> + Clone + Send + 'static,
        S::Future: Send,
        B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Send + Unpin + 'static,
    {
        let (stop, _) = watch::channel(());
        let mut shutdown = pin!(shutdown);
        loop {
            let socket = tokio::select! {
                socket = self.accept() => socket,
                () = &mut shutdown => break,
            };
            self.remember(&socket.activity);
            let connection = serve_connection(socket, service.clone(), stop.subscribe());
            self.environment.spawn(connection);
        }
        drop(self);
        stop.send_replace(());
        stop.closed().await;
    }

    fn remember(&mut self, activity: &Arc<Activity>) {
        let open = self.limits.connections - self.places.available_permits();
        if self.connections.len() > 2 * open {
            self.connections.retain(|known| known.strong_count() > 0);
        }
        self.connections.push(Arc::downgrade(activity));
    }

    async fn make_room(&mut self) -> OwnedSemaphorePermit {
        loop {
            self.warn();
            self.evict();
            let place = self.places.clone().acquire_owned();
            if let Some(place) = self.environment.timeout(EVICTION_INTERVAL, place).await {
                return place.expect("the semaphore is never closed");
            }
        }
    }

    /// Closes the connections that have been idle for longest.
    fn evict(&self) {
        let open = self.connections.iter().filter_map(Weak::upgrade);
        let evictable = open.filter(|connection| {
            let is_idle = |time| time >= MIN_IDLE_TIME;
            self.limits.evicts_busy || connection.idle_time().is_some_and(is_idle)
        });
        let mut evictable = Vec::from_iter(evictable);
        evictable.sort_by_cached_key(|connection| connection.last_active());
        let count = self.limits.connections.div_ceil(EVICTION_DIVISOR);
        for connection in evictable.iter().take(count) {
            connection.evicted.notify_one();
        }
    }

    fn warn(&mut self) {
        let now = self.environment.monotonic();
        if self.warned_at.is_none_or(|at| now >= at + WARNING_INTERVAL) {
            self.warned_at = Some(now);
            tracing::warn!(
                port = self
                    .listener
                    .local_addr()
                    .map_or(0, |address| address.port()),
                limit = self.limits.connections,
                "an HTTP port has too many connections, so idle ones are closed; look for a client that leaks them, or raise \
                 the hard limit on open files (`ulimit -Hn`, or `LimitNOFILE` of systemd)"
            );
        }
    }
}

/// Serves the connection until it closes or is upgraded. Closes it gracefully when it is idle, or `stopping` changes.
async fn serve_connection<S, B>(socket: Socket, service: S, mut stopping: watch::Receiver<()>)
where
    S: Service<Request, Response = Response<B>, Error = Infallible> + Clone + Send + 'static,
    S::Future: Send,
    B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Send + Unpin + 'static,
{
    let activity = socket.activity.clone();
    let shared = activity.clone();
    let service = service_fn(move |request| bodies::exchange(&shared, service.clone(), request));
    let mut builder = auto::Builder::new(StreamTasks(activity.timeout));
    // For WebSockets over HTTP/2.
    builder.http2().enable_connect_protocol();
    let mut connection =
        pin!(builder.serve_connection_with_upgrades(TokioIo::new(socket), service));
    tokio::select! {
        biased;
        _ = &mut connection => return,
        () = activity.evicted.notified() => return,
        () = activity.timed_out() => {}
        _ = stopping.changed() => {}
    }
    connection.as_mut().graceful_shutdown();
    // A client may never complete its request, or never confirm the shutdown of HTTP/2.
    tokio::select! {
        biased;
        _ = connection => {}
        () = activity.evicted.notified() => {}
        () = activity.timed_out() => {}
    }
}
