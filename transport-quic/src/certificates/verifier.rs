//! Certificate verification: accepts certificates of the cluster's CAs that name a node or a client.

use std::fmt;
use std::sync::Arc;

use funk::NodeId;
use funk::transport::PeerKind;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore,
    SignatureScheme,
};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::certificates::holder::Holder;
use crate::certificates::names::NameMapping;
use crate::certificates::tls::{EXPECTED_SUFFIX, provider};
use crate::certificates::validity::{ValidityPeriod, common_name};

/// Which end of a connection shows a certificate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum End {
    Accepts,
    Dials,
}

/// What is wrong with a certificate, in words, and what helps.
#[derive(Debug)]
pub(crate) struct Problem {
    pub(crate) what: String,
    /// Empty if the first part says it.
    pub(crate) next: &'static str,
    /// Whether it was issued by an authority that is not trusted.
    pub(crate) is_foreign: bool,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.next.is_empty() { "" } else { "; " };
        write!(f, "{}{separator}{}", self.what, self.next)
    }
}

impl From<String> for Problem {
    fn from(what: String) -> Self {
        Self {
            what,
            next: "",
            is_foreign: false,
        }
    }
}

/// Accepts certificates of the given CAs that name a peer. The accepting side must be a node; the dialling side may be a client.
#[derive(Debug)]
pub(crate) struct Verifier {
    roots: Arc<RootCertStore>,
    pub(crate) mapping: Arc<dyn NameMapping>,
    dialling: Arc<dyn ClientCertVerifier>,
    provider: Arc<CryptoProvider>,
}

impl Verifier {
    pub(crate) fn new(
        roots: Arc<RootCertStore>,
        mapping: Arc<dyn NameMapping>,
    ) -> Result<Self, String> {
        let provider = provider();
        let dialling =
            WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone()).build();
        Ok(Self {
            roots,
            mapping,
            dialling: dialling.map_err(|error| error.to_string())?,
            provider,
        })
    }

    /// Checks a chain, the certificate of the peer first, and says whose it is.
    pub(crate) fn verify(
        &self,
        end: End,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<Holder, Problem> {
        let Some((certificate, intermediates)) = chain.split_first() else {
            return Err("no certificate was presented".to_owned().into());
        };
        let verified = match end {
            End::Accepts => ParsedCertificate::try_from(certificate).and_then(|parsed| {
                let algorithms = self.provider.signature_verification_algorithms.all;
                verify_server_cert_signed_by_trust_anchor(
                    &parsed,
                    &self.roots,
                    intermediates,
                    now,
                    algorithms,
                )
            }),
            End::Dials => {
                let verified = self
                    .dialling
                    .verify_client_cert(certificate, intermediates, now);
                verified.map(|_| ())
            }
        };
        verified.map_err(|error| self.problem(&error, chain, now))?;
        Ok(Holder::of(certificate, &*self.mapping)?)
    }

    fn problem(&self, error: &Error, chain: &[CertificateDer<'_>], now: UnixTime) -> Problem {
        let Error::InvalidCertificate(error) = error else {
            return error.to_string().into();
        };
        let whose = Holder::of(&chain[0], &*self.mapping);
        let whose = whose.map_or_else(|_| String::new(), |holder| format!(" of {holder}"));
        match error {
            CertificateError::Expired
            | CertificateError::ExpiredContext { .. }
            | CertificateError::NotValidYet
            | CertificateError::NotValidYetContext { .. } => {
                let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
                let periods = chain
                    .iter()
                    .filter_map(|certificate| ValidityPeriod::of(certificate, &*self.mapping));
                let wrong = periods.filter_map(|period| period.wrong_at(now)).next();
                wrong.unwrap_or_else(|| error.to_string()).into()
            }
            CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                let last = chain.last().unwrap_or(&chain[0]);
                let issuer = X509Certificate::from_der(last);
                let issuer = issuer.map_or_else(
                    |_| String::new(),
                    |(_, parsed)| format!(", `{}`", common_name(parsed.issuer())),
                );
                Problem {
                    what: format!("the certificate{whose} was issued by another authority{issuer}"),
                    next: "issue certificates for all nodes with the authority of the cluster",
                    is_foreign: true,
                }
            }
            CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
                Problem {
                    what: format!(
                        "the certificate{whose} is for another purpose by its extended key usage"
                    ),
                    next: "issue one with serverAuth and clientAuth for a node, or with clientAuth for a client",
                    is_foreign: false,
                }
            }
            other => Error::InvalidCertificate(other.clone()).to_string().into(),
        }
    }
}

/// A reason of ours, carried through rustls. Shown plainly even by `Debug`, which rustls prints.
struct Reason(String);

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Reason {}

fn refuse(reason: impl fmt::Display) -> Error {
    let reason = Reason(reason.to_string());
    Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(reason))))
}

/// The peer's certificate, and those between it and an authority.
fn chain<'a>(
    end_entity: &CertificateDer<'a>,
    intermediates: &[CertificateDer<'a>],
) -> Vec<CertificateDer<'a>> {
    [std::slice::from_ref(end_entity), intermediates].concat()
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let chain = chain(end_entity, intermediates);
        let holder = self.verify(End::Accepts, &chain, now).map_err(refuse)?;
        if holder.kind() == PeerKind::Client {
            return Err(refuse(format!(
                "the certificate belongs to {holder}, but only nodes accept connections: use the certificate of a node"
            )));
        }
        let name = server_name.to_str();
        if let Some(expected) = name.strip_suffix(EXPECTED_SUFFIX) {
            let is_expected = NodeId::new(expected)
                .is_ok_and(|expected| holder.covers(&expected, &*self.mapping));
            if !is_expected {
                return Err(refuse(format!(
                    "node `{expected}` was expected at this address, but {holder} answered"
                )));
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, cert, dss, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, cert, dss, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        // Every node has one certificate: hints would only make the handshake longer.
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let chain = chain(end_entity, intermediates);
        self.verify(End::Dials, &chain, now).map_err(refuse)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.dialling.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.dialling.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.dialling.supported_verify_schemes()
    }
}
