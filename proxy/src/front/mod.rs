//! The HTTP server for clients. It normalises each request, and passes it to a [`Handler`].

mod access_log;
mod connection;
mod exchange;
mod head;
mod interim;
mod socket;
mod stall;
mod tls;
mod trust;

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use funk_config::internal::{HostPort, host_port, seconds};
use funk_http::Body;
use funk_http::internal::proxy::Interim;
use http::Response;
use http::request::Parts;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::error::StartError;
use crate::files::Files;
use crate::headers::is_forwarding;
use crate::routing::Routes;
use crate::throttle::Throttle;
use access_log::AccessLog;
pub use access_log::{LineQueue, StartWriter};
use tls::Tls;
use trust::Network;

/// Backoff after the system failed to accept a connection.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// Connections that may wait to be accepted, if the system allows as many. Clients reconnect all at once after a node has failed.
const BACKLOG: i32 = 4_096;
/// After this idle time TCP probes the client, so that a WebSocket or stream whose client has vanished ends.
const TCP_KEEPALIVE: Duration = Duration::from_secs(60);

/// How `funk proxy` serves its clients.
#[derive(Args, Clone, Debug)]
pub(crate) struct FrontArgs {
    /// TCP address for HTTP clients
    #[arg(long, value_name = "ADDR", value_parser = host_port)]
    http: HostPort,
    /// Serve --http over TLS, with the certificate chain in this PEM file; it is reloaded when it changes
    #[arg(long, value_name = "FILE", requires = "http_key")]
    http_cert: Option<PathBuf>,
    /// PEM file with the private key of --http-cert
    #[arg(long, value_name = "FILE", requires = "http_cert")]
    http_key: Option<PathBuf>,
    /// How long a client may take to send the head of its next request, to accept more of a response, or to continue an upload
    /// after its response, in seconds
    #[arg(long, value_name = "SECONDS", default_value = "65", value_parser = timeout)]
    client_timeout: Duration,
    /// Addresses or ranges of the load balancers in front, such as 10.0.0.0/8. The Forwarded and X-Forwarded-* headers of all other
    /// clients are discarded. Can be repeated
    #[arg(long, value_name = "RANGE", value_parser = Network::parse, value_delimiter = ',')]
    trusted_proxies: Vec<Network>,
    /// Has no effect: this is the default
    #[arg(long, hide = true, conflicts_with = "trusted_proxies")]
    replace_forwarded: bool,
    /// Append one line of JSON for each request to this file, or to standard output with `-`
    #[arg(long, value_name = "FILE")]
    access_log: Option<PathBuf>,
}

impl FrontArgs {
    /// Rejects a key in a header that is discarded.
    pub(crate) fn check_keys(&self, routes: &Routes) -> Result<(), StartError> {
        let mut names = routes.key_headers();
        match names.find(|name| is_forwarding(name.as_bytes())) {
            Some(name) if self.trusted_proxies.is_empty() => Err(StartError::Setting(format!(
                "the key header:{name} is discarded, because any client could set it; name the load balancers that do with --trusted-proxies"
            ))),
            _ => Ok(()),
        }
    }

    pub(crate) fn verify(&self) -> Result<(), StartError> {
        if let Some((certificate, key)) = self.http_cert.clone().zip(self.http_key.clone()) {
            Tls::load(certificate, key)?;
        }
        let file = self
            .access_log
            .as_ref()
            .filter(|path| path.as_os_str() != "-");
        file.map_or(Ok(()), |path| {
            crate::output_path::check("--access-log", path)
        })
    }
}

fn timeout(text: &str) -> Result<Duration, String> {
    let timeout = seconds(text)?;
    match timeout.is_zero() {
        true => Err("expected more than 0 seconds, for example 65".to_owned()),
        false => Ok(timeout),
    }
}

/// What handles the requests of clients.
pub(crate) trait Handler: Clone + Send + Sync + 'static {
    /// `interim` is `None` if the client accepts no interim responses.
    fn handle(
        &self,
        head: &mut Parts,
        body: Body,
        interim: Option<Interim>,
    ) -> impl Future<Output = Response<Body>> + Send;
}

/// The settings that all connections share.
struct Settings {
    tls: Option<Tls>,
    client_timeout: Duration,
    trusted_proxies: Vec<Network>,
    access_log: Option<AccessLog>,
}

/// Listens for HTTP clients. `flag` names the address in errors.
async fn listen(flag: &str, host_port: &HostPort) -> Result<(TcpListener, SocketAddr), StartError> {
    let addresses = host_port.addresses(flag)?;
    let first = addresses[0];
    let failed = |error| StartError::Listen(format!("{flag}: cannot listen on {first}: {error}"));
    let listener = TcpListener::bind(&*addresses).await.map_err(failed)?;
    let address = listener.local_addr().map_err(failed)?;
    Ok((listener, address))
}

/// A port that is bound, and not served yet.
pub(crate) struct Front {
    listener: TcpListener,
    pub(crate) address: SocketAddr,
    files: Arc<Files>,
    settings: Arc<Settings>,
}

impl Front {
    pub(crate) async fn bind(
        arguments: FrontArgs,
        files: Arc<Files>,
        start_writer: StartWriter,
    ) -> Result<Self, StartError> {
        let tls = arguments.http_cert.zip(arguments.http_key);
        let tls = tls.map(|(certificate, key)| Tls::load(certificate, key));
        let open_log = |path| AccessLog::open(path, start_writer);
        let settings = Settings {
            tls: tls.transpose()?,
            client_timeout: arguments.client_timeout,
            trusted_proxies: arguments.trusted_proxies,
            access_log: arguments.access_log.map(open_log).transpose()?,
        };
        let (listener, address) = listen("--http", &arguments.http).await?;
        let socket = SockRef::from(&listener);
        // Accepted sockets inherit keep-alive. The port works without either option.
        let _ = socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(TCP_KEEPALIVE));
        let _ = socket.listen(BACKLOG);
        Ok(Self {
            listener,
            address,
            files,
            settings: Arc::new(settings),
        })
    }

    /// Serves clients until `shutdown` completes. Then closes the port, and returns when the requests in flight have completed.
    pub(crate) async fn serve(self, handler: impl Handler, shutdown: impl Future<Output = ()>) {
        let (stop, stopping) = watch::channel(());
        let reload = async {
            match &self.settings.tls {
                Some(tls) => tls.reload().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = self.accept(handler, stopping) => {}
            () = reload => {}
            () = shutdown => {}
        }
        drop(self.listener);
        stop.send_replace(());
        stop.closed().await;
    }

    async fn accept(&self, handler: impl Handler, stopping: watch::Receiver<()>) {
        let failures = Throttle::default();
        loop {
            let (stream, client) = match self.listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) if error.kind() == ErrorKind::ConnectionAborted => continue,
                Err(error) => {
                    if let Some(failures) = failures.count() {
                        tracing::warn!(%error, failures, "cannot accept HTTP clients");
                    }
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                    continue;
                }
            };
            let (permit, is_over_limit) = match self.files.for_client() {
                Some(permit) => (permit, false),
                None => (self.files.for_rejection().await, true),
            };
            let accepted = connection::Accepted {
                stream,
                client,
                permit,
                is_over_limit,
            };
            let settings = self.settings.clone();
            tokio::spawn(accepted.serve(settings, handler.clone(), stopping.clone()));
        }
    }
}
