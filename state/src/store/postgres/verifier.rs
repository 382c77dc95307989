//! Verifies the server's certificate.
//!
//! webpki decides first. It rejects what the commands in PostgreSQL's manual produce: certificates of X.509 version 1, self-signed ones
//! that are marked as a CA, and hostnames in the common name. Those get a second check, only against the CAs of `sslrootcert`.

use std::net::IpAddr;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, RootCertStore, SignatureScheme};
use x509_parser::oid_registry::{OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA};
use x509_parser::prelude::{GeneralName, ParsedExtension, X509Certificate, X509Version};

/// As in webpki.
const MAX_INTERMEDIATES: u32 = 6;

#[derive(Debug)]
pub(super) struct Verifier {
    /// `None`: the connection is encrypted, and the server is not authenticated.
    pub(super) roots: Option<RootCertStore>,
    /// The same roots, unless they are the system's.
    pub(super) private_roots: Vec<CertificateDer<'static>>,
    pub(super) verifies_name: bool,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, CertificateError> {
    match x509_parser::parse_x509_certificate(certificate) {
        Ok(([], parsed)) => Ok(parsed),
        _ => Err(CertificateError::BadEncoding),
    }
}

pub(super) fn public_key<'a>(
    certificate: &'a CertificateDer<'_>,
) -> Result<SubjectPublicKeyInfoDer<'a>, CertificateError> {
    Ok(parse(certificate)?.tbs_certificate.subject_pki.raw.into())
}

/// Checks the validity period and the extensions. Name constraints are not evaluated here, so they fail.
fn check_usable(certificate: &X509Certificate<'_>, now: UnixTime) -> Result<(), CertificateError> {
    let (now, validity) = (now.as_secs() as i64, certificate.validity());
    if now < validity.not_before.timestamp() {
        return Err(CertificateError::NotValidYet);
    }
    if now > validity.not_after.timestamp() {
        return Err(CertificateError::Expired);
    }
    certificate
        .extensions()
        .iter()
        .try_for_each(|extension| match extension.parsed_extension() {
            ParsedExtension::ExtendedKeyUsage(usage) if !usage.server_auth => {
                Err(CertificateError::InvalidPurpose)
            }
            ParsedExtension::ExtendedKeyUsage(_)
            | ParsedExtension::BasicConstraints(_)
            | ParsedExtension::KeyUsage(_)
            | ParsedExtension::SubjectAlternativeName(_) => Ok(()),
            ParsedExtension::ParseError { .. } => Err(CertificateError::BadEncoding),
            other if extension.critical || matches!(other, ParsedExtension::NameConstraints(_)) => {
                Err(CertificateError::UnhandledCriticalExtension)
            }
            _ => Ok(()),
        })
}

/// Whether this is a CA that may have `depth` intermediates below it.
fn may_issue(issuer: &X509Certificate<'_>, depth: u32) -> bool {
    let Ok(Some(constraints)) = issuer.basic_constraints() else {
        return false;
    };
    constraints.value.ca
        && constraints
            .value
            .path_len_constraint
            .is_none_or(|limit| depth <= limit)
        && issuer
            .key_usage()
            .is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign()))
}

fn has_signed(issuer: &X509Certificate<'_>, subject: &X509Certificate<'_>) -> bool {
    issuer.subject().as_raw() == subject.issuer().as_raw()
        && ![OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA]
            .contains(&subject.signature_algorithm.algorithm)
        && subject.verify_signature(Some(issuer.public_key())).is_ok()
}

fn check_chain(
    leaf: &X509Certificate<'_>,
    intermediates: &[CertificateDer<'_>],
    roots: &[CertificateDer<'_>],
    now: UnixTime,
) -> Result<(), CertificateError> {
    check_usable(leaf, now)?;
    if roots.iter().any(|root| root.as_ref() == leaf.as_raw()) {
        return Ok(());
    }
    let [intermediates, roots] = [intermediates, roots].map(|certificates| {
        let parsed = certificates.iter().flat_map(parse);
        parsed
            .filter(|issuer| check_usable(issuer, now).is_ok())
            .collect::<Vec<_>>()
    });
    let mut subject = leaf;
    for depth in 0..=MAX_INTERMEDIATES {
        // A root of version 1 cannot be marked as a CA.
        let is_ca = |root: &X509Certificate<'_>| {
            may_issue(root, depth)
                || (root.version() == X509Version::V1 && root.subject() == root.issuer())
        };
        if roots
            .iter()
            .any(|root| is_ca(root) && has_signed(root, subject))
        {
            return Ok(());
        }
        let issuer = intermediates
            .iter()
            .find(|issuer| may_issue(issuer, depth) && has_signed(issuer, subject));
        subject = issuer.ok_or(CertificateError::UnknownIssuer)?;
    }
    Err(CertificateError::UnknownIssuer)
}

/// libpq's rule: the common name counts unless there is an alternative name of the host's type.
fn has_name(certificate: &X509Certificate<'_>, host: &str) -> bool {
    let address = host.parse().ok().map(|address| match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    });
    let matches = |pattern: &str| match (pattern.strip_prefix("*."), host.split_once('.')) {
        (Some(domain), Some((_, rest))) => {
            address.is_none() && !domain.is_empty() && domain.eq_ignore_ascii_case(rest)
        }
        _ => pattern.eq_ignore_ascii_case(host),
    };
    let Ok(alternatives) = certificate.subject_alternative_name() else {
        return false;
    };
    let mut uses_common_name = true;
    for name in alternatives
        .iter()
        .flat_map(|names| &names.value.general_names)
    {
        match name {
            GeneralName::DNSName(pattern) if matches(pattern) => return true,
            GeneralName::IPAddress(octets) if address.as_deref() == Some(*octets) => return true,
            GeneralName::DNSName(_) => uses_common_name &= address.is_some(),
            GeneralName::IPAddress(_) => uses_common_name &= address.is_none(),
            GeneralName::Invalid(..) => uses_common_name = false,
            _ => {}
        }
    }
    let common_name = certificate.subject().iter_common_name().next();
    uses_common_name && common_name.is_some_and(|name| name.as_str().is_ok_and(matches))
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Some(roots) = &self.roots else {
            return Ok(ServerCertVerified::assertion());
        };
        let chained = ParsedCertificate::try_from(certificate).and_then(|parsed| {
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                roots,
                intermediates,
                now,
                self.algorithms.all,
            )
            .map(|()| parsed)
        });
        let leaf = parse(certificate)?;
        let wrong_name = match chained.map(|parsed| verify_server_name(&parsed, name)) {
            Ok(Err(error)) if self.verifies_name => error,
            Ok(_) => return Ok(ServerCertVerified::assertion()),
            Err(_) if leaf.version() == X509Version::V1 || leaf.is_ca() => {
                CertificateError::NotValidForName.into()
            }
            Err(error) => return Err(error),
        };
        if self.verifies_name && !has_name(&leaf, &name.to_str()) {
            return Err(wrong_name);
        }
        check_chain(&leaf, intermediates, &self.private_roots, now)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let key = public_key(certificate)?;
        let key = webpki::RawPublicKeyEntity::try_from(&key)
            .map_err(|_| CertificateError::BadEncoding)?;
        // In TLS 1.2 a scheme does not determine the curve.
        let schemes = self
            .algorithms
            .mapping
            .iter()
            .filter(|(scheme, _)| *scheme == signature.scheme);
        schemes
            .flat_map(|(_, algorithms)| *algorithms)
            .any(|algorithm| {
                key.verify_signature(*algorithm, message, signature.signature())
                    .is_ok()
            })
            .then(HandshakeSignatureValid::assertion)
            .ok_or(CertificateError::BadSignature.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature_with_raw_key(
            message,
            &public_key(certificate)?,
            signature,
            &self.algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
