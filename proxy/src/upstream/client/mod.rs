//! The HTTP client for the program: connections, their reuse, and the two HTTP versions.

mod address;
mod hook;
mod http1;
mod http2;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use clap::Args;
use funk_config::internal::seconds;
use funk_http::Body;
use funk_http::internal::proxy::{Interim, is_grpc};
use http::header::UPGRADE;
use http::request::Parts;
use http::{Request, Response};

use crate::error::StartError;
use crate::files::{FilePermit, Files};
use crate::headers::RequestFilter;
use crate::transport::Stream;
use crate::upstream::own_headers::ShardHeaders;
pub(crate) use address::Probe;
use address::{Address, Dialer};
pub(crate) use hook::{HookConnection, hook_path, parse_hook, parse_path, parse_ready};

/// Timeout for a new connection, including the handshakes of TLS and HTTP/2.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How often connections that are no longer needed are closed.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);

/// How `funk proxy` reaches its program.
#[derive(Args, Clone, Debug)]
pub(crate) struct ClientArgs {
    /// The program that handles the requests for this node's shards: http://HOST:PORT, https://HOST:PORT or unix:PATH. Required,
    /// except with --non-member: such a gateway forwards every request
    #[arg(long, value_name = "URL", value_parser = Address::parse)]
    upstream: Option<Address>,
    /// PEM file with the CAs that may have issued the certificate of an https:// program (default: those of the system)
    #[arg(long, value_name = "FILE")]
    upstream_ca: Option<PathBuf>,
    /// Use HTTP/2 for all requests and hooks except WebSockets (default: only for gRPC)
    #[arg(long)]
    upstream_http2: bool,
    /// How long an idle HTTP/1 connection to the program is reused, in seconds; keep it below the program's keep-alive timeout
    #[arg(long, value_name = "SECONDS", default_value = "1", value_parser = seconds)]
    upstream_keep_alive: Duration,
    /// Has no effect: this is the default
    #[arg(long, hide = true)]
    drop_underscore_headers: bool,
}

impl ClientArgs {
    pub(crate) fn has_upstream(&self) -> bool {
        self.upstream.is_some()
    }

    pub(crate) fn verify(&self) -> Result<(), StartError> {
        self.dialer().map(drop)
    }

    fn dialer(&self) -> Result<Dialer, StartError> {
        let address = self
            .upstream
            .clone()
            .ok_or_else(|| "--upstream is required".to_owned());
        address
            .and_then(|address| Dialer::new(address, self.upstream_ca.as_deref()))
            .map_err(StartError::Setting)
    }

    /// The host of `--upstream`, unless that is a unix socket.
    pub(crate) fn host(&self) -> Option<&str> {
        let address = self.upstream.as_ref()?;
        address.socket.is_none().then(|| address.authority.host())
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Protocol {
    Http1,
    Http2,
}

/// Why a request has no response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SendError {
    /// There is no connection, so the request was not executed.
    #[error("{0}")]
    Connect(io::Error),
    /// A limit of this proxy is reached. The request was not executed.
    #[error("this proxy has too many connections; retry later")]
    Overloaded,
    /// The program did not accept the request, and has not executed it.
    #[error("{0}")]
    NotSent(String),
    /// The request may have been executed.
    #[error("{0}")]
    Lost(String),
    /// The request's own body failed, through no fault of the program. The request may have been executed.
    #[error("the body of the request was interrupted or is malformed")]
    Upload,
}

/// What belongs to a request besides its head, which stays as it is for a retry.
#[derive(Clone, Copy, Default)]
pub(crate) struct Extras<'a> {
    pub(crate) shard: Option<&'a ShardHeaders>,
    pub(crate) interim: Option<&'a Interim>,
    /// For a request that is not cancelled when its shard is lost.
    pub(crate) is_shard_lost: Option<&'a (dyn Fn() -> bool + Sync)>,
}

impl Extras<'_> {
    /// Fails if the request may not begin any more. Nothing may be awaited between the last check and the sending.
    pub(crate) fn check_shard(self) -> Result<(), SendError> {
        match self.is_shard_lost.is_some_and(|is_lost| is_lost()) {
            true => Err(SendError::Connect(io::Error::other("the shard was lost"))),
            false => Ok(()),
        }
    }

    /// The request for one attempt.
    fn request(self, head: &Parts, body: Body) -> Request<Body> {
        let mut request = Request::from_parts(head.clone(), body);
        if let Some(shard) = self.shard {
            shard.add_to(request.headers_mut());
        }
        request
    }
}

pub(crate) struct Client {
    dialer: Dialer,
    pub(crate) filter: Arc<RequestFilter>,
    /// For everything but gRPC and upgrades.
    protocol: Protocol,
    files: Arc<Files>,
    http1: Arc<http1::Pool>,
    http2: http2::Pool,
}

impl fmt::Display for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.dialer.address.fmt(f)
    }
}

impl Client {
    pub(crate) fn new(
        arguments: ClientArgs,
        filter: Arc<RequestFilter>,
        files: Arc<Files>,
    ) -> Result<Arc<Self>, StartError> {
        let client = Arc::new(Self {
            dialer: arguments.dialer()?,
            filter,
            protocol: match arguments.upstream_http2 {
                true => Protocol::Http2,
                false => Protocol::Http1,
            },
            http1: Arc::new(http1::Pool::new(arguments.upstream_keep_alive)),
            http2: http2::Pool::new(files.budget),
            files,
        });
        let weak = Arc::downgrade(&client);
        tokio::spawn(async move {
            while let Some(client) = weak.upgrade() {
                client.http1.sweep();
                client.http2.sweep();
                drop(client);
                tokio::time::sleep(SWEEP_INTERVAL).await;
            }
        });
        Ok(client)
    }

    /// Sends a request whose target is a path, and which has no hop-by-hop headers except `Upgrade` and `TE`.
    ///
    /// After a 101 the two connections are spliced,
    /// and the request's [`StateLifetime`](crate::upstream::extensions::StateLifetime) lasts as long as they do.
    /// Dropping the future, or the body of the response, cancels the request. After an error `head` can be sent again.
    pub(crate) async fn send(
        &self,
        head: &mut Parts,
        body: Body,
        extras: Extras<'_>,
    ) -> Result<Response<Body>, SendError> {
        let headers = &head.headers;
        let wants_http2 = self.protocol == Protocol::Http2 || is_grpc(headers);
        match wants_http2 && !headers.contains_key(UPGRADE) {
            // Boxed, or every HTTP/1 request would move this far larger future.
            true => {
                let mut request = extras.request(head, body);
                if let Some(interim) = extras.interim {
                    request.extensions_mut().insert(interim.clone());
                }
                Box::pin(self.http2.send(self, request, extras)).await
            }
            false => self.http1.send(self, head, body, extras).await,
        }
    }

    /// The host of `--upstream`, unless that is a unix socket.
    pub(crate) fn host(&self) -> Option<&str> {
        let address = &self.dialer.address;
        address.socket.is_none().then(|| address.authority.host())
    }

    /// The `Host` of requests that name none.
    fn authority(&self) -> &str {
        self.dialer.address.authority.as_str()
    }

    /// A connection for a probe, from the reserve of open files.
    pub(crate) async fn connect(&self) -> io::Result<Box<dyn Stream>> {
        in_time(self.dialer.dial(self.protocol, None)).await
    }

    /// A connection for requests of clients, which counts against the budget of files.
    async fn dial(&self, protocol: Protocol) -> Result<(Box<dyn Stream>, FilePermit), SendError> {
        let permit = self.files.for_program().ok_or(SendError::Overloaded)?;
        let stream = in_time(self.dialer.dial(protocol, None)).await;
        Ok((stream.map_err(SendError::Connect)?, permit))
    }
}

/// Applies [`CONNECT_TIMEOUT`]. Boxes the future, which is large and rarely needed.
fn in_time<T>(connect: impl Future<Output = io::Result<T>>) -> impl Future<Output = io::Result<T>> {
    let limited = Box::pin(tokio::time::timeout(CONNECT_TIMEOUT, connect));
    async move {
        let late = |_| {
            let reason = format!("no connection within {CONNECT_TIMEOUT:?}");
            io::Error::new(io::ErrorKind::TimedOut, reason)
        };
        limited.await.map_err(late)?
    }
}
