//! The credentials of a node or client: the files in `--tls DIR`, or a development certificate for this machine only.

mod layout;
mod renewal;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use funk::NodeId;
use funk::runtime::Environment;
use funk::transport::TransportError;
use funk_quic::internal::files;
use funk_quic::{Authority, Credentials, PeerName, QuicConfig, QuicTransport};

use crate::error::SetupError;
pub use layout::Layout;
use renewal::{Files, Followed};

/// An address, and the flag that gave it.
pub type Named<'a> = (&'a str, SocketAddr);

/// The credentials of a node or client, and the files that they came from.
pub struct Identity {
    credentials: Credentials,
    files: Option<Followed>,
}

impl Identity {
    /// Loads the identity of a node or client that uses these addresses.
    pub fn load(
        name: &PeerName,
        tls: Option<&PathBuf>,
        addresses: &[Named<'_>],
    ) -> Result<Self, SetupError> {
        let Some(dir) = tls else {
            return Ok(Self {
                credentials: for_this_machine(name, addresses)?,
                files: None,
            });
        };
        let (credentials, files) = Followed::load(Files {
            name: name.clone(),
            dir: dir.clone(),
        })?;
        Ok(Self {
            credentials,
            files: Some(files),
        })
    }

    /// Binds a transport, which reloads the files whenever they change.
    pub fn bind(
        self,
        listen: SocketAddr,
        config: QuicConfig,
    ) -> Result<Arc<QuicTransport>, TransportError> {
        self.bind_first([listen], config)
    }

    /// Listens at the first of these addresses that is free; there is at least one.
    pub(crate) fn bind_first(
        self,
        addresses: impl IntoIterator<Item = SocketAddr>,
        config: QuicConfig,
    ) -> Result<Arc<QuicTransport>, TransportError> {
        let bind = |addr| QuicTransport::bind(addr, self.credentials.clone(), config.clone());
        let mut bound = Err(TransportError::Closed);
        for addr in addresses {
            bound = bind(addr);
            if !matches!(bound, Err(TransportError::Bind { .. })) {
                break;
            }
        }
        let transport = bound?;
        if let Some(files) = self.files {
            Environment::current().spawn(files.follow(Arc::downgrade(&transport)));
        }
        Ok(transport)
    }
}

fn from_files(name: &PeerName, dir: &Path) -> Result<Credentials, SetupError> {
    let layout = Layout::new(dir);
    let (certificate, key) = layout.of(name);
    let (next, role) = match name {
        PeerName::Node(name) => (format!("funk ca issue DIR {name}"), ""),
        PeerName::Client(name) => (
            format!("funk ca issue DIR {name} --client"),
            " (for an operator, --operator in place of --client)",
        ),
    };
    let authority = layout.authority();
    let missing = [&authority, &certificate, &key]
        .into_iter()
        .find(|path| !path.exists());
    if let Some(missing) = missing {
        return Err(SetupError::other(format!(
            "--tls {}: {} does not exist; issue it with `{next}`{role}, where DIR is the directory of the authority, and copy \
             ca.pem, {name}.pem and {name}.key from there",
            dir.display(),
            missing.display(),
            name = name.name(),
        )));
    }
    files::check_secret(&key).map_err(SetupError::other)?;
    let credentials = Credentials::from_pem_files(&authority, &certificate, &key)
        .map_err(|error| SetupError::other(format!("--tls {}: {error}", dir.display())))?;
    if !credentials.covers(name) {
        return Err(SetupError::other(format!(
            "--tls {}: {} is the certificate of {}, but {name} is needed; issue one with `{next} --force`{role}",
            dir.display(),
            certificate.display(),
            credentials.name(),
        )));
    }
    Ok(credentials)
}

/// Checks that all addresses are loopback addresses, as development certificates require.
pub fn check_loopback(name: &PeerName, addresses: &[Named<'_>]) -> Result<(), SetupError> {
    let elsewhere = |(_, addr): &&Named<'_>| !addr.ip().to_canonical().is_loopback();
    if let Some((argument, addr)) = addresses.iter().find(elsewhere) {
        let client = matches!(name, PeerName::Client(_));
        return Err(SetupError::setting(format!(
            "{argument} {addr} is not a loopback address, and without --tls there are certificates for this machine \
             only: create an authority with `funk ca init DIR`, issue a certificate with `funk ca issue DIR {}{}`, \
             and pass `--tls DIR`",
            name.name(),
            if client { " --client" } else { "" },
        )));
    }
    Ok(())
}

fn for_this_machine(name: &PeerName, addresses: &[Named<'_>]) -> Result<Credentials, SetupError> {
    check_loopback(name, addresses)?;
    let authority = Authority::for_development().map_err(SetupError::other)?;
    let credentials = match name {
        PeerName::Node(name) => authority.node_credentials(name),
        // A user who can read the CA's key could issue an operator's certificate anyway.
        PeerName::Client(name) => authority.operator_credentials(name),
    };
    credentials.map_err(SetupError::other)
}

/// How a node is called in a certificate.
pub fn node(name: &NodeId) -> PeerName {
    PeerName::Node(name.clone())
}

/// How a client is called in a certificate.
pub fn client(name: &NodeId) -> PeerName {
    PeerName::Client(name.clone())
}
