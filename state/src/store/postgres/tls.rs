//! libpq's TLS parameters and the files that they name.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, SupportedProtocolVersion};
use tokio_postgres::config::SslMode;
use tokio_postgres_rustls::MakeRustlsConnect;

use super::files;
use super::url::Parameters;
use super::verifier::{Trust, Verifier, public_key};
use crate::types::error::Error;

pub(super) struct Tls {
    pub(super) mode: SslMode,
    /// Whether neither `sslmode` nor `sslrootcert=system` has chosen the mode.
    is_default: bool,
    pub(super) verifies_chain: bool,
    pub(super) verifies_name: bool,
    /// `None`: the system's CAs.
    ca_file: Option<PathBuf>,
    /// The client's certificate and key.
    identity: Option<(PathBuf, PathBuf)>,
    versions: Vec<&'static SupportedProtocolVersion>,
    sends_name: bool,
}

impl Tls {
    pub(super) fn new(parameters: &Parameters, home: Option<&Path>) -> Result<Self, Error> {
        let default =
            |name| Some(home?.join(".postgresql").join(name)).filter(|path| path.exists());
        let file = |parameter, name| {
            parameters
                .text(parameter)
                .map(PathBuf::from)
                .or_else(|| default(name))
        };
        let ca_file = file("sslrootcert", "root.crt");
        let is_system = ca_file.as_deref() == Some(Path::new("system"));
        let level = parameters.choice(
            "sslmode",
            &[
                "disable",
                "allow",
                "prefer",
                "require",
                "verify-ca",
                "verify-full",
            ],
        )?;
        let is_default = level.is_none() && !is_system;
        let level = level.unwrap_or(if is_system { "verify-full" } else { "prefer" });
        let mode = match level {
            "disable" => SslMode::Disable,
            "allow" | "prefer" => SslMode::Prefer,
            _ => SslMode::Require,
        };
        if is_system && mode != SslMode::Require {
            return Err(parameters.invalid("sslmode", "verify-full with sslrootcert=system"));
        }
        // Anyone can get a certificate for some host from a public CA.
        if level == "verify-ca" && ca_file.is_none() {
            return Err(parameters.invalid(
                "sslrootcert",
                "a file with the server's CA, unless sslmode is verify-full",
            ));
        }
        let verifies_chain =
            level.starts_with("verify") || (ca_file.is_some() && mode != SslMode::Disable);
        if verifies_chain && let Some(list) = default("root.crl") {
            return Err(Error::invalid(format!(
                "certificate revocation lists are not supported; remove {}, or connect through a proxy that checks it",
                list.display()
            )));
        }
        let may_identify = parameters.choice("sslcertmode", &["disable", "allow"])?
            != Some("disable")
            && mode != SslMode::Disable;
        let certificate = file("sslcert", "postgresql.crt").filter(|_| may_identify);
        let key = file("sslkey", "postgresql.key");
        if certificate.is_some() && key.is_none() {
            return Err(
                parameters.invalid("sslkey", "the file with the key of the client certificate")
            );
        }
        Ok(Self {
            mode,
            is_default,
            verifies_chain,
            verifies_name: level == "verify-full" || is_system,
            ca_file: ca_file.filter(|_| !is_system),
            identity: certificate.zip(key),
            versions: versions(parameters)?,
            sends_name: parameters.choice("sslsni", &["0", "1"])? != Some("0"),
        })
    }

    /// Whether TLS is required only because this address is beyond this machine. libpq would fall back to plain text.
    pub(super) fn is_required_for(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        self.is_default && !address.is_loopback() && !address.is_unspecified()
    }

    /// Reads the files. Each connection does so again, because certificates are rotated.
    ///
    /// If TLS [`is_required`](Self::is_required_for) by default and there is no CA file, the system's CAs verify the server.
    pub(super) fn connector(&self, is_required: bool) -> Result<MakeRustlsConnect, Error> {
        let provider = Arc::new(ring::default_provider());
        let uses_system = is_required && self.ca_file.is_none();
        let verifier = Verifier {
            trust: (self.verifies_chain || uses_system)
                .then(|| trust(self.ca_file.as_deref()))
                .transpose()?,
            verifies_name: self.verifies_name || uses_system,
            algorithms: provider.signature_verification_algorithms,
        };
        let config = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&self.versions)
            .expect("ring supports both versions")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match &self.identity {
            Some((certificate, key)) => {
                config.with_client_cert_resolver(Arc::new(identity(certificate, key, &provider)?))
            }
            None => config.with_no_client_auth(),
        };
        config.enable_sni = self.sends_name;
        // The server requires it with `sslnegotiation=direct`.
        config.alpn_protocols = vec![b"postgresql".to_vec()];
        Ok(MakeRustlsConnect::new(config))
    }
}

fn versions(parameters: &Parameters) -> Result<Vec<&'static SupportedProtocolVersion>, Error> {
    let min = parameters.choice(
        "ssl_min_protocol_version",
        &["TLSv1", "TLSv1.1", "TLSv1.2", "TLSv1.3"],
    )?;
    let max = parameters.choice("ssl_max_protocol_version", &["TLSv1.2", "TLSv1.3"])?;
    match (min, max) {
        (Some("TLSv1.3"), Some("TLSv1.2")) => {
            Err(parameters.invalid("ssl_max_protocol_version", "at least the minimum"))
        }
        (Some("TLSv1.3"), _) => Ok(vec![&TLS13]),
        (_, Some("TLSv1.2")) => Ok(vec![&TLS12]),
        _ => Ok(vec![&TLS13, &TLS12]),
    }
}

/// Returns at least one.
fn certificates(parameter: &str, path: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    match CertificateDer::pem_slice_iter(&files::read(parameter, path)?)
        .collect::<Result<Vec<_>, _>>()
    {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        _ => Err(files::unreadable(
            parameter,
            path,
            &"it must hold certificates in PEM format",
        )),
    }
}

fn trust(ca_file: Option<&Path>) -> Result<Trust, Error> {
    let certificates = match ca_file {
        Some(path) => certificates("sslrootcert", path)?,
        None => rustls_native_certs::load_native_certs().certs,
    };
    Trust::new(certificates, ca_file.is_none()).ok_or_else(|| {
        Error::invalid("no root certificate was found; set sslrootcert to a PEM file with the self-signed CA of the server's chain")
    })
}

/// `with_client_auth_cert` would reject a certificate of X.509 version 1.
fn identity(
    certificate: &Path,
    key: &Path,
    provider: &CryptoProvider,
) -> Result<SingleCertAndKey, Error> {
    let (chain, bytes) = (
        certificates("sslcert", certificate)?,
        files::read("sslkey", key)?,
    );
    let parsed = PrivateKeyDer::from_pem_slice(&bytes)
        .ok()
        .or_else(|| PrivateKeyDer::try_from(bytes).ok());
    let Some(Ok(signer)) = parsed.map(|key| provider.key_provider.load_private_key(key)) else {
        let reason = "it must hold an RSA (2,048 to 4,096 bits), P-256, P-384 or Ed25519 key without a passphrase";
        return Err(files::unreadable("sslkey", key, &reason));
    };
    if signer.public_key() != public_key(&chain[0]).ok() {
        return Err(Error::invalid(format!(
            "sslkey {} is not the key of sslcert {}",
            key.display(),
            certificate.display()
        )));
    }
    Ok(CertifiedKey::new(chain, signer).into())
}
