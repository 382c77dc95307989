//! TLS towards clients, with a certificate that is reloaded when its files change.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use funk::internal::lock;
use funk::transport::TransportError;
use funk_quic::internal::files;
use rustls::ServerConfig;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::TlsAcceptor;

use crate::error::StartError;
use crate::transport::{ALPN_HTTP1, ALPN_HTTP2, credentials_problem};

/// How often the files are read.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Tls {
    paths: Paths,
    /// The identity in use, and the configuration made from it.
    current: Mutex<(Identity, Arc<ServerConfig>)>,
}

#[derive(Clone)]
struct Paths {
    certificate: PathBuf,
    key: PathBuf,
}

#[derive(PartialEq)]
struct Identity {
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

impl Paths {
    fn read(&self) -> Result<Identity, String> {
        let read = || -> Result<_, TransportError> {
            Ok(Identity {
                chain: files::read_certificates(&self.certificate)?,
                key: files::read_private_key(&self.key)?,
            })
        };
        read().map_err(credentials_problem)
    }

    fn configure(&self, identity: &Identity) -> Result<Arc<ServerConfig>, String> {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder =
            ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let config = builder.and_then(|builder| {
            let builder = builder.with_no_client_auth();
            builder.with_single_cert(identity.chain.clone(), identity.key.clone_key())
        });
        let mut config = config.map_err(|error| {
            format!(
                "{} cannot be used with {}: {error}; the file must begin with the certificate of that key",
                self.certificate.display(),
                self.key.display()
            )
        })?;
        config.alpn_protocols = vec![
            ALPN_HTTP2.to_vec(),
            ALPN_HTTP1.to_vec(),
            b"http/1.0".to_vec(),
        ];
        Ok(Arc::new(config))
    }
}

impl Tls {
    pub(super) fn load(certificate: PathBuf, key: PathBuf) -> Result<Self, StartError> {
        let paths = Paths { certificate, key };
        let invalid = |reason| StartError::Setting(format!("--http-cert and --http-key: {reason}"));
        let identity = paths.read().map_err(invalid)?;
        let config = paths.configure(&identity).map_err(invalid)?;
        let current = Mutex::new((identity, config));
        Ok(Self { paths, current })
    }

    fn current(&self) -> MutexGuard<'_, (Identity, Arc<ServerConfig>)> {
        lock(&self.current)
    }

    pub(super) fn acceptor(&self) -> TlsAcceptor {
        self.current().1.clone().into()
    }

    /// Uses changed files for new connections. Unusable files change nothing, and are logged once. Never returns.
    pub(super) async fn reload(&self) {
        let (mut previous, mut logged) = (None, None);
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let paths = self.paths.clone();
            let Ok(found) = tokio::task::spawn_blocking(move || paths.read()).await else {
                continue;
            };
            // The files are replaced one after the other and may be half-written, so two consecutive polls must agree.
            let Some(found) = previous
                .replace(found)
                .filter(|before| Some(before) == previous.as_ref())
            else {
                continue;
            };
            let problem = found.and_then(|identity| self.replace(identity)).err();
            if let Some(reason) = problem.as_ref().filter(|_| problem != logged) {
                tracing::warn!(
                    reason,
                    "the new files of --http-cert are not used; keeping the old ones"
                );
            }
            logged = problem;
        }
    }

    fn replace(&self, identity: Identity) -> Result<(), String> {
        if self.current().0 != identity {
            let config = self.paths.configure(&identity)?;
            *self.current() = (identity, config);
            tracing::info!("the new files of --http-cert are in use");
        }
        Ok(())
    }
}
