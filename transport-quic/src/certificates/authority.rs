//! A certificate authority for a cluster: Ed25519 throughout.

use std::sync::Arc;

use funk::NodeId;
use funk::runtime::Environment;
use funk::transport::TransportError;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PublicKeyData, SerialNumber, date_time_ymd,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use x509_parser::prelude::{ASN1Time, FromDer, X509Certificate};

use crate::certificates::credentials::Credentials;
use crate::certificates::names::{DnsSuffixes, PeerName};
use crate::certificates::pem::Source;
use crate::certificates::tls;

/// The validity period of a certificate: from one day until another, both at midnight UTC, as (year, month, day).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Validity {
    from: (i32, u8, u8),
    until: (i32, u8, u8),
}

impl Validity {
    /// From 1975 to 4096: in practice it never expires.
    pub const UNLIMITED: Self = Self::days((1975, 1, 1), (4096, 1, 1));

    /// Valid from one day until another. If one of them does not exist, issuing the certificate fails.
    pub const fn days(from: (i32, u8, u8), until: (i32, u8, u8)) -> Self {
        Self { from, until }
    }

    /// From yesterday, to allow for clock skew, until at least this many days from now; at most for some 2,000 years.
    pub fn next_days(days: u32) -> Self {
        const DAY_SECONDS: i64 = 86_400;
        const MAX_DAYS: u32 = 2_000 * 365;
        let now = Environment::current().wall_nanos() / 1_000_000_000;
        let today = i64::try_from(now).unwrap_or_default() / DAY_SECONDS;
        let date = |day: i64| {
            let time = ASN1Time::from_timestamp(day * DAY_SECONDS);
            let time = time.expect("a year of four digits").to_datetime();
            (time.year(), u8::from(time.month()), time.day())
        };
        let end = today + i64::from(days.min(MAX_DAYS)) + 1;
        Self::days(date(today - 1), date(end))
    }

    fn apply(self, params: &mut CertificateParams) -> Result<(), TransportError> {
        for (year, month, day) in [self.from, self.until] {
            let days = match month {
                2 if year % 4 == 0 && (year % 100 != 0 || year % 400 == 0) => 29,
                2 => 28,
                4 | 6 | 9 | 11 => 30,
                1..=12 => 31,
                _ => 0,
            };
            if !(1..=days).contains(&day) || !(1950..=9999).contains(&year) {
                return Err(TransportError::Credentials(format!(
                    "{year:04}-{month:02}-{day:02} is no valid day for a certificate; use one that exists, from 1950 on"
                )));
            }
        }
        params.not_before = date_time_ymd(self.from.0, self.from.1, self.from.2);
        params.not_after = date_time_ymd(self.until.0, self.until.1, self.until.2);
        Ok(())
    }
}

/// A certificate and its private key, as PEM texts.
#[derive(Clone)]
pub struct Issued {
    /// The certificate.
    pub certificate_pem: String,
    /// Its private key (PKCS #8), which must be kept secret.
    pub key_pem: String,
}

impl std::fmt::Debug for Issued {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Issued")
            .field("certificate_pem", &self.certificate_pem)
            .finish_non_exhaustive()
    }
}

/// A certificate authority (CA), which issues the certificates of a cluster. Anyone who has its key can impersonate any node.
#[doc(alias("CA", "CertificateAuthority"))]
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    certificate_pem: String,
    names: DnsSuffixes,
}

impl std::fmt::Debug for Authority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Authority")
            .field("certificate_pem", &self.certificate_pem)
            .finish_non_exhaustive()
    }
}

/// Bytes in a serial number: the most that there may be (RFC 5280, 4.1.2.2).
const SERIAL_BYTES: usize = 20;

/// A number that follows from the key, and so is new with every certificate. Always of the same length, so that
/// certificates for one name are, too: a leading zero would not be written, a leading one bit would take a byte more.
fn serial_number(key: &KeyPair) -> SerialNumber {
    let mut serial: Vec<u8> = key.der_bytes().iter().copied().take(SERIAL_BYTES).collect();
    serial[0] = serial[0] & 0x7f | 0x40;
    serial.into()
}

/// What comes before the 32 bytes of a private Ed25519 key in PKCS #8, version 1 (RFC 8410, 7).
const PKCS8_OF_ED25519: [u8; 16] =
    *b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// A new key in the format that every tool reads. Ring writes version 2, which OpenSSL rejects.
fn new_key() -> Result<KeyPair, TransportError> {
    let mut secret = [0; 32];
    let filled = tls::provider().secure_random.fill(&mut secret);
    filled.map_err(|_| {
        TransportError::Credentials("the system gave no random numbers for a key".to_owned())
    })?;
    let key = [&PKCS8_OF_ED25519[..], &secret].concat();
    KeyPair::try_from(key).map_err(failed("cannot make a key"))
}

fn failed(what: &str) -> impl Fn(rcgen::Error) -> TransportError + '_ {
    move |error| TransportError::Credentials(format!("{what}: {error}"))
}

impl Authority {
    /// Creates an authority with a new key. Its certificate does not expire.
    pub fn new() -> Result<Self, TransportError> {
        Self::with_validity(Validity::UNLIMITED)
    }

    /// Opens the authority that all processes of this user on this machine share, and creates it if there is none: for
    /// development and tests. The program `funk` uses it, too, when it is given no certificates.
    ///
    /// It is in `funk/dev-ca` in `$XDG_DATA_HOME` or `~/.local/share`. Anyone who can read that directory can impersonate any
    /// node that uses it, so let such nodes listen on loopback addresses only, and create an authority of your own for
    /// several machines.
    pub fn for_development() -> Result<Self, TransportError> {
        crate::certificates::development::open()
    }

    /// Creates an authority with a new key, whose certificate is valid for the given time.
    pub fn with_validity(validity: Validity) -> Result<Self, TransportError> {
        Self::named("funk certificate authority", validity)
    }

    pub(crate) fn named(name: &str, validity: Validity) -> Result<Self, TransportError> {
        let wrong = failed("cannot create the authority");
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        // Path length 0: it issues certificates of nodes, not of other authorities.
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        validity.apply(&mut params)?;
        let key = new_key()?;
        params.serial_number = Some(serial_number(&key));
        let key_pem = key.serialize_pem();
        let certificate_pem = CertifiedIssuer::self_signed(params, key)
            .map_err(&wrong)?
            .pem();
        Self::from_pem(&certificate_pem, &key_pem)
    }

    /// Reads an authority that was created earlier, from its certificate and its private key. If there are several
    /// certificates, as while one authority takes the place of another, the one that belongs to the key issues, and nodes
    /// trust all of them.
    pub fn from_pem(certificate_pem: &str, key_pem: &str) -> Result<Self, TransportError> {
        let source = Source::new("the authority's key", key_pem);
        let key = KeyPair::try_from(&source.private_key()?).map_err(|error| {
            source.wrong(
                &format!("cannot be used: {error}"),
                "write it as PKCS #8 with `openssl pkey -in FILE -out NEW_FILE`",
            )
        })?;
        let source = Source::new("the authority's certificate", certificate_pem);
        let certificates = source.certificates()?;
        let belongs = |certificate: &&CertificateDer<'_>| {
            let parsed = X509Certificate::from_der(certificate);
            parsed.is_ok_and(|(_, parsed)| {
                *parsed.public_key().subject_public_key.data == *key.der_bytes()
            })
        };
        let certificate = certificates.iter().find(belongs).ok_or_else(|| {
            source.wrong(
                "does not belong to the authority's key",
                "pass the two that were created together",
            )
        })?;
        let issuer = Issuer::from_ca_cert_der(certificate, key)
            .map_err(failed("the authority's certificate cannot be read"))?;
        Ok(Self {
            issuer,
            certificate_pem: certificate_pem.to_owned(),
            names: DnsSuffixes::default(),
        })
    }

    /// Issues certificates with other DNS suffixes than [`DnsSuffixes::default`].
    pub fn with_names(mut self, names: DnsSuffixes) -> Self {
        self.names = names;
        self
    }

    /// The authority's certificate (PEM), which every node and client needs.
    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// The authority's private key (PKCS #8, PEM). Keep it secret, and away from the nodes.
    pub fn key_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// Issues a certificate for a node. It does not expire.
    pub fn issue_node(&self, node: &NodeId) -> Result<Issued, TransportError> {
        self.issue(&PeerName::Node(node.clone()), Validity::UNLIMITED)
    }

    /// Issues a certificate for a client. It does not expire.
    pub fn issue_client(&self, client: &NodeId) -> Result<Issued, TransportError> {
        self.issue(&PeerName::Client(client.clone()), Validity::UNLIMITED)
    }

    /// Issues a certificate for a node or client, valid for the given time.
    pub fn issue(&self, name: &PeerName, validity: Validity) -> Result<Issued, TransportError> {
        self.issue_for(vec![self.names.dns_name(name)], validity)
    }

    /// Issues a certificate for a client that may also give an operator's [orders](funk::Order), valid for the given time.
    pub fn issue_operator(
        &self,
        client: &NodeId,
        validity: Validity,
    ) -> Result<Issued, TransportError> {
        let name = self.names.dns_name(&PeerName::Client(client.clone()));
        self.issue_for(vec![name, self.names.operator_name(client)], validity)
    }

    /// Issues a wildcard certificate that any node can use, valid for the given time: for nodes whose names are not known in
    /// advance.
    pub fn issue_any_node(&self, validity: Validity) -> Result<Issued, TransportError> {
        self.issue_for(vec![format!("*.{}", self.names.node)], validity)
    }

    /// The first name is also the certificate's own.
    fn issue_for(
        &self,
        dns_names: Vec<String>,
        validity: Validity,
    ) -> Result<Issued, TransportError> {
        let wrong = failed("cannot issue the certificate");
        let common_name = dns_names[0].clone();
        let mut params = CertificateParams::new(dns_names).map_err(&wrong)?;
        params
            .distinguished_name
            .push(DnType::CommonName, common_name);
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        validity.apply(&mut params)?;
        let key = new_key()?;
        params.serial_number = Some(serial_number(&key));
        let certificate = params.signed_by(&key, &self.issuer).map_err(&wrong)?;
        Ok(Issued {
            certificate_pem: certificate.pem(),
            key_pem: key.serialize_pem(),
        })
    }

    /// Issues a certificate for a node and returns it as [`Credentials`].
    pub fn node_credentials(&self, node: &NodeId) -> Result<Credentials, TransportError> {
        self.credentials(self.issue_node(node)?)
    }

    /// Issues a certificate for a client and returns it as [`Credentials`].
    pub fn client_credentials(&self, client: &NodeId) -> Result<Credentials, TransportError> {
        self.credentials(self.issue_client(client)?)
    }

    /// Issues a certificate for a client that may also give an operator's orders, and returns it as [`Credentials`].
    pub fn operator_credentials(&self, client: &NodeId) -> Result<Credentials, TransportError> {
        self.credentials(self.issue_operator(client, Validity::UNLIMITED)?)
    }

    fn credentials(&self, issued: Issued) -> Result<Credentials, TransportError> {
        let mut credentials = Credentials::from_pem_with_names(
            &self.certificate_pem,
            &issued.certificate_pem,
            &issued.key_pem,
            Arc::new(self.names.clone()),
        )?;
        // The next incarnation gets another key, but its stateless resets must still be recognised.
        let own = self.issuer.key().serialize_der();
        let own = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(own));
        credentials.lasting = Arc::new(own);
        Ok(credentials)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_authority_read_back_issues_for_the_same_cluster() {
        let n1 = NodeId::new("n1").unwrap();
        let first = Authority::new().unwrap();
        let again = Authority::from_pem(first.certificate_pem(), &first.key_pem()).unwrap();
        let issued = again.issue_node(&n1).unwrap();
        let credentials = Credentials::from_pem(
            first.certificate_pem(),
            &issued.certificate_pem,
            &issued.key_pem,
        )
        .unwrap();
        assert_eq!(*credentials.name(), PeerName::Node(n1));
    }

    #[test]
    fn serial_numbers_differ_but_not_in_their_length() {
        let mut seen = std::collections::BTreeSet::new();
        for _ in 0..100 {
            let key = new_key().unwrap();
            let serial = serial_number(&key).to_bytes();
            assert_eq!(serial.len(), SERIAL_BYTES);
            assert!((0x40..0x80).contains(&serial[0]), "{serial:?}");
            assert!(seen.insert(serial));
        }
    }

    #[test]
    fn days_that_do_not_exist_are_refused() {
        let authority = Authority::new().unwrap();
        let n1 = PeerName::Node(NodeId::new("n1").unwrap());
        for day in [(2025, 2, 29), (2025, 13, 1), (2025, 4, 31), (2025, 1, 0)] {
            assert!(
                authority
                    .issue(&n1, Validity::days((2024, 2, 29), day))
                    .is_err()
            );
        }
    }

    #[test]
    fn other_suffixes_are_used_on_both_ways() {
        let names = DnsSuffixes {
            node: "db.example.com".to_owned(),
            client: "app.example.com".to_owned(),
        };
        let n1 = NodeId::new("n1").unwrap();
        let authority = Authority::new().unwrap().with_names(names);
        let credentials = authority.node_credentials(&n1).unwrap();
        assert_eq!(*credentials.name(), PeerName::Node(n1));
    }
}
