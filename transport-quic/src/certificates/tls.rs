//! TLS configurations for mutual authentication: each side checks the name in the other's certificate.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use funk::NodeId;
use funk::transport::TransportError;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::server::NoServerSessionStorage;
use rustls::version::TLS13;

use crate::api::config::QuicConfig;
use crate::certificates::credentials::Credentials;

/// Application protocol with its version: peers that have none in common refuse each other in the handshake.
pub(crate) const PROTOCOL: &[u8] = b"funk/1";

/// Connection attempts that quinn holds for us, accepted or ignored later. It drops further ones before it does any cryptography.
pub(crate) const MAX_INCOMING: usize = 4_096;

/// Names the server whom we expect: `NAME.node`. A name of digits alone is no DNS name for rustls, so a label follows.
pub(crate) const EXPECTED_SUFFIX: &str = ".node";
/// Stands for the server's name when nobody in particular is expected.
const ANYBODY: &str = "any";

/// The provider of cryptography, passed to everything that needs one; the process's default is not touched.
pub(crate) fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// What the two ends of a connection are configured with, for one set of credentials.
pub(crate) struct Tls {
    pub(crate) credentials: Credentials,
    loopback: Ends,
    network: Ends,
}

struct Ends {
    server: Arc<quinn::ServerConfig>,
    client: quinn::ClientConfig,
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Tls")
    }
}

impl Tls {
    pub(crate) fn new(
        credentials: Credentials,
        config: &QuicConfig,
    ) -> Result<Self, TransportError> {
        let unusable = |error: &dyn fmt::Display| {
            TransportError::Credentials(format!(
                "the certificate and key cannot be used for TLS: {error}"
            ))
        };
        let provider = provider();
        let verifier = credentials.verifier.clone();

        let mut server = rustls::ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])
            .map_err(|error| unusable(&error))?
            .with_client_cert_verifier(verifier.clone())
            .with_single_cert(credentials.chain.clone(), credentials.key.clone_key())
            .map_err(|error| unusable(&error))?;
        server.alpn_protocols = vec![PROTOCOL.to_vec()];
        // Every connection proves its names anew, by the certificates and authorities of that moment.
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;

        let mut client = rustls::ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .map_err(|error| unusable(&error))?
            .dangerous()
            .with_custom_certificate_verifier(verifier)
            .with_client_auth_cert(credentials.chain.clone(), credentials.key.clone_key())
            .map_err(|error| unusable(&error))?;
        client.alpn_protocols = vec![PROTOCOL.to_vec()];
        client.resumption = Resumption::disabled();
        // Observers on the path need not learn the expected name.
        client.enable_sni = false;

        let server = QuicServerConfig::try_from(server).map_err(|error| unusable(&error))?;
        let client = QuicClientConfig::try_from(client).map_err(|error| unusable(&error))?;
        let mut server = quinn::ServerConfig::with_crypto(Arc::new(server));
        // A node's address is part of what its peers agree on; it does not change under a connection.
        server.migration(false);
        server.max_incoming(MAX_INCOMING);
        let client = quinn::ClientConfig::new(Arc::new(client));
        let [loopback, network] = [true, false].map(|is_loopback| {
            let (mut server, mut client) = (server.clone(), client.clone());
            let transport = config.transport(is_loopback);
            server.transport_config(transport.clone());
            client.transport_config(transport);
            let server = Arc::new(server);
            Ends { server, client }
        });
        Ok(Self {
            credentials,
            loopback,
            network,
        })
    }

    fn ends(&self, peer: SocketAddr) -> &Ends {
        match peer.ip().to_canonical().is_loopback() {
            true => &self.loopback,
            false => &self.network,
        }
    }

    /// The settings that apply before a connection is accepted.
    pub(crate) fn listener(&self) -> quinn::ServerConfig {
        (*self.network.server).clone()
    }

    pub(crate) fn server(&self, peer: SocketAddr) -> Arc<quinn::ServerConfig> {
        self.ends(peer).server.clone()
    }

    pub(crate) fn client(&self, peer: SocketAddr) -> quinn::ClientConfig {
        self.ends(peer).client.clone()
    }
}

/// The name to dial by, from which the verifier learns whom to expect.
pub(crate) fn server_name(expected: Option<&NodeId>) -> String {
    expected.map_or(ANYBODY.to_owned(), |node| {
        format!("{node}{EXPECTED_SUFFIX}")
    })
}
