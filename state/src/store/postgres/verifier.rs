//! Verifies the server's certificate.
//!
//! webpki builds the chain. It trusts a root whatever its certificate says, and ignores key usages, so these are checked here as
//! OpenSSL does for libpq.
//!
//! webpki rejects what the commands in PostgreSQL's manual produce: certificates of X.509 version 1, self-signed ones
//! that are marked as a CA, and hostnames in the common name. Those get a second check, only against the CAs of `sslrootcert`.

use std::cell::Cell;
use std::net::IpAddr;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, RootCertStore, SignatureScheme};
use webpki::{EndEntityCert, KeyUsage, VerifiedPath, anchor_from_trusted_cert};
use x509_parser::oid_registry::{OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA};
use x509_parser::prelude::{GeneralName, ParsedExtension, X509Certificate, X509Version};

/// As in webpki.
const MAX_INTERMEDIATES: u32 = 6;

/// The certificates of `sslrootcert`, or the system's.
#[derive(Debug)]
pub(super) struct Trust {
    /// The self-signed ones. Only these end a chain.
    roots: Vec<CertificateDer<'static>>,
    intermediates: Vec<CertificateDer<'static>>,
    is_system: bool,
}

impl Trust {
    /// `None` if there is no root.
    pub(super) fn new(certificates: Vec<CertificateDer<'static>>, is_system: bool) -> Option<Self> {
        let is_root = |certificate: &CertificateDer<'static>| {
            parse(certificate)
                .is_ok_and(|parsed| parsed.subject().as_raw() == parsed.issuer().as_raw())
        };
        let (roots, intermediates): (Vec<_>, Vec<_>) = certificates.into_iter().partition(is_root);
        (!roots.is_empty()).then_some(Self {
            roots,
            intermediates,
            is_system,
        })
    }

    /// Checks what webpki has left out in the CAs of a chain.
    fn check_issuers(
        &self,
        path: &VerifiedPath<'_>,
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        let mut depth = 0;
        for intermediate in path.intermediate_certificates() {
            let der = intermediate.der();
            let issuer = parse(&der)?;
            check_usable(&issuer, now)?;
            if !may_issue(&issuer, depth) {
                return Err(CertificateError::InvalidPurpose);
            }
            depth += 1;
        }
        // A root that was renewed with its key may be there twice.
        let mut result = Err(CertificateError::UnknownIssuer);
        for der in &self.roots {
            if result.is_err()
                && anchor_from_trusted_cert(der).is_ok_and(|anchor| anchor == *path.anchor())
            {
                let root = parse(der)?;
                result = match root_may_issue(&root, depth) {
                    true => check_usable(&root, now),
                    false => Err(CertificateError::InvalidPurpose),
                };
            }
        }
        result
    }

    /// Looks for a chain that satisfies both webpki and [`check_issuers`](Self::check_issuers).
    fn check_with_webpki(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        algorithms: WebPkiSupportedAlgorithms,
    ) -> Result<(), rustls::Error> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(self.roots.iter().cloned());
        // This call has the better error messages, but does not reveal the chain.
        let parsed = ParsedCertificate::try_from(certificate)?;
        verify_server_cert_signed_by_trust_anchor(
            &parsed,
            &roots,
            intermediates,
            now,
            algorithms.all,
        )?;
        let reason = Cell::new(CertificateError::UnknownIssuer);
        let check = |path: &VerifiedPath<'_>| {
            self.check_issuers(path, now).map_err(|error| {
                reason.set(error);
                webpki::Error::UnknownIssuer
            })
        };
        let leaf =
            EndEntityCert::try_from(certificate).map_err(|_| CertificateError::BadEncoding)?;
        let is_valid = leaf
            .verify_for_usage(
                algorithms.all,
                &roots.roots,
                intermediates,
                now,
                KeyUsage::server_auth(),
                None,
                Some(&check),
            )
            .is_ok();
        match is_valid {
            true => Ok(()),
            false => Err(reason.into_inner().into()),
        }
    }
}

#[derive(Debug)]
pub(super) struct Verifier {
    /// `None`: the connection is encrypted, and the server is not authenticated.
    pub(super) trust: Option<Trust>,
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

/// Checks the validity period and the extensions. The caller must evaluate name constraints.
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
            | ParsedExtension::CertificatePolicies(_)
            | ParsedExtension::InhibitAnyPolicy(_)
            | ParsedExtension::KeyUsage(_)
            | ParsedExtension::NameConstraints(_)
            | ParsedExtension::NSCertType(_)
            | ParsedExtension::PolicyConstraints(_)
            | ParsedExtension::PolicyMappings(_)
            | ParsedExtension::SubjectAlternativeName(_) => Ok(()),
            ParsedExtension::ParseError { .. } => Err(CertificateError::BadEncoding),
            _ if extension.critical => Err(CertificateError::UnhandledCriticalExtension),
            _ => Ok(()),
        })
}

/// Whether the key usage and the Netscape type allow a TLS server.
fn may_serve(leaf: &X509Certificate<'_>) -> bool {
    leaf.extensions()
        .iter()
        .all(|extension| match extension.parsed_extension() {
            ParsedExtension::KeyUsage(usage) => {
                usage.digital_signature() || usage.key_encipherment() || usage.key_agreement()
            }
            ParsedExtension::NSCertType(kind) => kind.ssl_server(),
            _ => true,
        })
}

/// Unlike an intermediate, a root needs no basic constraints if it is of version 1, or its key usage allows certificates.
fn root_may_issue(root: &X509Certificate<'_>, depth: u32) -> bool {
    let signs_certificates =
        matches!(root.key_usage(), Ok(Some(usage)) if usage.value.key_cert_sign());
    match root.basic_constraints() {
        Ok(None) => root.version() == X509Version::V1 || signs_certificates,
        _ => may_issue(root, depth),
    }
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

/// For the certificates that webpki rejects. Name constraints are not evaluated here, so they fail.
fn check_chain(
    leaf: &X509Certificate<'_>,
    intermediates: &[CertificateDer<'_>],
    roots: &[CertificateDer<'_>],
    now: UnixTime,
) -> Result<(), CertificateError> {
    let [intermediates, roots] = [intermediates, roots].map(|certificates| {
        let parsed = certificates.iter().flat_map(parse);
        parsed
            .filter(|issuer| {
                check_usable(issuer, now).is_ok() && matches!(issuer.name_constraints(), Ok(None))
            })
            .collect::<Vec<_>>()
    });
    let mut subject = leaf;
    for depth in 0..=MAX_INTERMEDIATES {
        if roots
            .iter()
            .any(|root| root_may_issue(root, depth) && has_signed(root, subject))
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
        let Some(trust) = &self.trust else {
            return Ok(ServerCertVerified::assertion());
        };
        let leaf = parse(certificate)?;
        check_usable(&leaf, now)?;
        if !may_serve(&leaf) {
            return Err(CertificateError::InvalidPurpose.into());
        }
        let named = match self.verifies_name {
            true => ParsedCertificate::try_from(certificate)
                .and_then(|parsed| verify_server_name(&parsed, name)),
            false => Ok(()),
        };
        if self.verifies_name && !has_name(&leaf, &name.to_str()) {
            // webpki's error lists the certificate's names.
            let listed = named.err().filter(|_| leaf.version() != X509Version::V1);
            return Err(listed.unwrap_or(CertificateError::NotValidForName.into()));
        }
        if !trust.is_system
            && trust
                .roots
                .iter()
                .any(|root| root.as_ref() == certificate.as_ref())
        {
            return Ok(ServerCertVerified::assertion());
        }
        let known = intermediates
            .iter()
            .map(|der| der.as_ref())
            .chain(trust.intermediates.iter().map(|der| der.as_ref()));
        let intermediates: Vec<CertificateDer<'_>> =
            known.map(|der: &[u8]| CertificateDer::from(der)).collect();
        let chained = trust.check_with_webpki(certificate, &intermediates, now, self.algorithms);
        match (chained, named) {
            (Ok(()), Ok(())) => {}
            (Err(error), _) | (_, Err(error)) if trust.is_system => return Err(error),
            (Err(error), _) if leaf.version() != X509Version::V1 && !leaf.is_ca() => {
                return Err(error);
            }
            _ => check_chain(&leaf, &intermediates, &trust.roots, now)?,
        }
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
