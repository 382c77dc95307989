//! Where the program listens, and how to connect to it.

use std::fmt;
use std::io;
use std::mem::MaybeUninit;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use funk_quic::internal::files;
use http::Uri;
use http::uri::{Authority, Scheme};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
use socket2::{SockRef, Socket};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::Protocol;
use crate::transport::{ALPN_HTTP1, ALPN_HTTP2, Stream, credentials_problem};

/// `--upstream`.
#[derive(Clone, Debug)]
pub(super) struct Address {
    pub(super) scheme: Scheme,
    /// The host of requests that name none.
    pub(super) authority: Authority,
    /// A unix socket, which is used instead of the authority.
    pub(super) socket: Option<PathBuf>,
}

impl Address {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let parsed = match text.strip_prefix("unix:") {
            Some(path) if cfg!(unix) => return Self::unix(path.strip_prefix("//").unwrap_or(path)),
            Some(_) => None,
            None => Self::tcp(text),
        };
        let allowed = "expected the address of an HTTP program without a path, for example http://127.0.0.1:3000, \
                       https://localhost:3443 or unix:/run/program.sock";
        parsed.ok_or_else(|| allowed.to_owned())
    }

    fn unix(path: &str) -> Result<Self, String> {
        if path.is_empty() || socket2::SockAddr::unix(path).is_err() {
            return Err(format!(
                "the socket's path has {} bytes; use one of 1 to 107, or at most 103 on macOS",
                path.len()
            ));
        }
        Ok(Self {
            scheme: Scheme::HTTP,
            authority: Authority::from_static("localhost"),
            socket: Some(path.into()),
        })
    }

    fn tcp(text: &str) -> Option<Self> {
        let uri: Uri = text.parse().ok()?;
        let (scheme, authority) = (uri.scheme()?.clone(), uri.authority()?.clone());
        let has_path = !matches!(uri.path(), "" | "/") || uri.query().is_some();
        // Anything besides the host is a valid port, and not a user name.
        let is_plain = authority == authority.host() || authority.port_u16().is_some();
        let is_plain = is_plain && !authority.host().is_empty() && !text.contains('@');
        let is_http = scheme == Scheme::HTTP || scheme == Scheme::HTTPS;
        (is_http && is_plain && !has_path).then_some(Self {
            scheme,
            authority,
            socket: None,
        })
    }

    fn host(&self) -> &str {
        self.authority.host().trim_matches(['[', ']'])
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.socket {
            Some(path) => write!(f, "unix:{}", path.display()),
            None => self.authority.fmt(f),
        }
    }
}

/// Opens connections to the program.
pub(super) struct Dialer {
    pub(super) address: Address,
    tls: Option<Tls>,
}

struct Tls {
    name: ServerName<'static>,
    http1: TlsConnector,
    http2: TlsConnector,
}

/// Asks the system whether the program has closed a connection. It knows before the task that reads the connection does.
pub(crate) struct Probe(Socket);

impl Probe {
    pub(crate) fn is_closed(&self) -> bool {
        match self.0.peek(&mut [MaybeUninit::uninit()]) {
            Ok(bytes) => bytes == 0,
            Err(error) => error.kind() != io::ErrorKind::WouldBlock,
        }
    }
}

impl Dialer {
    /// `ca` is `--upstream-ca`.
    pub(super) fn new(address: Address, ca: Option<&Path>) -> Result<Self, String> {
        let tls = match (address.scheme == Scheme::HTTPS, ca) {
            (true, _) => Some(Tls::new(address.host(), ca)?),
            (false, None) => None,
            (false, Some(_)) => {
                return Err("--upstream-ca needs an --upstream with https://".to_owned());
            }
        };
        Ok(Self { address, tls })
    }

    /// Connects. Fills `probe`, which takes another open file, if one is given.
    pub(super) async fn dial(
        &self,
        protocol: Protocol,
        probe: Option<&mut Option<Probe>>,
    ) -> io::Result<Box<dyn Stream>> {
        let duplicate = |socket: SockRef<'_>| -> io::Result<()> {
            if let Some(probe) = probe {
                *probe = Some(Probe(socket.try_clone()?));
            }
            Ok(())
        };
        #[cfg(unix)]
        if let Some(path) = &self.address.socket {
            let stream = connect_unix(path).await?;
            duplicate((&stream).into())?;
            return Ok(Box::new(stream));
        }
        let default_port = if self.tls.is_some() { 443 } else { 80 };
        let port = self.address.authority.port_u16().unwrap_or(default_port);
        let stream = TcpStream::connect((self.address.host(), port)).await?;
        stream.set_nodelay(true)?;
        duplicate((&stream).into())?;
        let Some(tls) = &self.tls else {
            return Ok(Box::new(stream));
        };
        let connector = match protocol {
            Protocol::Http1 => &tls.http1,
            Protocol::Http2 => &tls.http2,
        };
        Ok(Box::new(connector.connect(tls.name.clone(), stream).await?))
    }
}

/// Behaves as TCP does: it waits while the backlog is full, and the connection is refused if nothing listens.
#[cfg(unix)]
async fn connect_unix(path: &Path) -> io::Result<tokio::net::UnixStream> {
    const BACKOFF: std::time::Duration = std::time::Duration::from_millis(5);
    loop {
        match tokio::net::UnixStream::connect(path).await {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                tokio::time::sleep(BACKOFF).await
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(io::Error::new(io::ErrorKind::ConnectionRefused, error));
            }
            connected => return connected,
        }
    }
}

impl Tls {
    fn new(host: &str, ca: Option<&Path>) -> Result<Self, String> {
        let name = ServerName::try_from(host.to_owned());
        let name = name.map_err(|_| {
            format!("--upstream: no certificate can be valid for `{host}`; use a DNS name")
        })?;
        let certificates = match ca {
            Some(path) => files::read_certificates(path).map_err(credentials_problem),
            None => Ok(rustls_native_certs::load_native_certs().certs),
        };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(
            certificates.map_err(|reason| format!("--upstream-ca: {reason}"))?,
        );
        if roots.is_empty() {
            return Err(
                "found no usable CA certificate for --upstream; name a PEM file with --upstream-ca"
                    .to_owned(),
            );
        }
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder =
            ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let builder = builder.map_err(|error| error.to_string())?;
        let config = builder.with_root_certificates(roots).with_no_client_auth();
        let connector = |protocol: &[u8]| {
            let mut config = config.clone();
            config.alpn_protocols = vec![protocol.to_vec()];
            TlsConnector::from(Arc::new(config))
        };
        Ok(Self {
            name,
            http1: connector(ALPN_HTTP1),
            http2: connector(ALPN_HTTP2),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn small_writes_to_the_program_are_not_delayed() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = Address::parse(&format!("http://{}", listener.local_addr().unwrap()));
        let (dialer, mut probe) = (Dialer::new(address.unwrap(), None).unwrap(), None);
        let _stream = dialer
            .dial(Protocol::Http1, Some(&mut probe))
            .await
            .unwrap();
        assert!(probe.unwrap().0.tcp_nodelay().unwrap());
    }

    #[test]
    fn the_program_is_an_address_without_a_path() {
        for (valid, shown) in [
            ("http://127.0.0.1:3000", "127.0.0.1:3000"),
            ("http://localhost:3000/", "localhost:3000"),
            ("https://[::1]", "[::1]"),
            #[cfg(unix)]
            ("unix:///run/a.sock", "unix:/run/a.sock"),
            #[cfg(unix)]
            ("unix:a.sock", "unix:a.sock"),
        ] {
            assert_eq!(Address::parse(valid).unwrap().to_string(), shown);
        }
        for invalid in [
            "",
            "127.0.0.1:3000",
            "ftp://127.0.0.1",
            "http://host/api",
            "http://h/?a",
            "http://h:65536",
            "http://user:secret@h:1",
            "unix:",
        ] {
            assert!(Address::parse(invalid).is_err(), "{invalid}");
        }
        let too_long = Address::parse(&format!("unix:/{}", "a".repeat(200)));
        assert!(too_long.is_err_and(|error| error.contains("has 201 bytes")));
    }
}
