//! A node's certificate and key, and the CAs that it trusts.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use funk::NodeId;
use funk::transport::{PeerKind, TransportError};
use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::sign::CertifiedKey;

use crate::certificates::holder::Holder;
use crate::certificates::names::{DnsSuffixes, NameMapping, PeerName};
use crate::certificates::pem::Source;
use crate::certificates::tls;
use crate::certificates::validity::ValidityPeriod;
use crate::certificates::verifier::{End, Verifier};

/// The credentials of a node or client: a certificate chain, its private key, and the CAs that it trusts.
#[derive(Clone)]
pub struct Credentials {
    /// Verifies certificates against the trusted CAs.
    pub(crate) verifier: Arc<Verifier>,
    pub(crate) chain: Vec<CertificateDer<'static>>,
    pub(crate) key: Arc<PrivateKeyDer<'static>>,
    /// A secret that the next incarnation will also have: the private key, unless each incarnation gets a new one.
    pub(crate) lasting: Arc<PrivateKeyDer<'static>>,
    /// The validity periods of the chain's certificates and of its CA.
    pub(crate) periods: Vec<ValidityPeriod>,
    holder: Holder,
    name: PeerName,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("holder", &self.holder)
            .finish_non_exhaustive()
    }
}

impl Credentials {
    /// Reads PEM texts: the certificates of the trusted authorities, the certificate of this node or client (followed by any
    /// intermediate ones), and its private key. The names in certificates are read by [`DnsSuffixes::default`].
    pub fn from_pem(
        authorities: &str,
        certificate: &str,
        key: &str,
    ) -> Result<Self, TransportError> {
        Self::from_pem_with_names(
            authorities,
            certificate,
            key,
            Arc::new(DnsSuffixes::default()),
        )
    }

    /// Like [`from_pem`](Self::from_pem), with another mapping from the names in certificates to nodes and clients.
    pub fn from_pem_with_names(
        authorities: &str,
        certificate: &str,
        key: &str,
        mapping: Arc<dyn NameMapping>,
    ) -> Result<Self, TransportError> {
        Self::from_sources(
            Source::new("the authority's certificate", authorities),
            Source::new("the certificate", certificate),
            Source::new("the private key", key),
            mapping,
        )
    }

    /// Like [`from_pem`](Self::from_pem), from files.
    pub fn from_pem_files(
        authorities: impl AsRef<Path>,
        certificate: impl AsRef<Path>,
        key: impl AsRef<Path>,
    ) -> Result<Self, TransportError> {
        Self::from_pem_files_with_names(
            authorities,
            certificate,
            key,
            Arc::new(DnsSuffixes::default()),
        )
    }

    /// Like [`from_pem_with_names`](Self::from_pem_with_names), from files.
    pub fn from_pem_files_with_names(
        authorities: impl AsRef<Path>,
        certificate: impl AsRef<Path>,
        key: impl AsRef<Path>,
        mapping: Arc<dyn NameMapping>,
    ) -> Result<Self, TransportError> {
        Self::from_sources(
            Source::read(authorities.as_ref())?,
            Source::read(certificate.as_ref())?,
            Source::read(key.as_ref())?,
            mapping,
        )
    }

    /// The node or client that the certificate was issued to. The first one, if it names several; `any`, if it only has a
    /// wildcard such as `*.node.funk`.
    pub fn name(&self) -> &PeerName {
        &self.name
    }

    /// Whether a node or client of this name can use them: a certificate may name several, or have a wildcard.
    pub fn covers(&self, name: &PeerName) -> bool {
        self.holder.kind() == name.kind()
            && self.holder.covers(name.name(), &*self.verifier.mapping)
    }

    /// Checks that a node or client of this name can use them.
    pub(crate) fn check(&self, kind: PeerKind, name: &NodeId) -> Result<(), TransportError> {
        if self.holder.kind() == kind && self.holder.covers(name, &*self.verifier.mapping) {
            return Ok(());
        }
        Err(TransportError::Credentials(format!(
            "the certificate belongs to {}, but this is {kind} `{name}`; \
             use the certificate of this {kind}, or start it under the certificate's name",
            self.holder
        )))
    }

    /// Checks that a node, or a client, can use them under some name.
    pub(crate) fn check_kind(&self, kind: PeerKind) -> Result<(), TransportError> {
        if self.holder.kind() == kind {
            return Ok(());
        }
        Err(TransportError::Credentials(format!(
            "the certificate belongs to {}, but this is a {kind}; use the certificate of a {kind}",
            self.holder
        )))
    }

    fn from_sources(
        authorities: Source,
        certificate: Source,
        key: Source,
        mapping: Arc<dyn NameMapping>,
    ) -> Result<Self, TransportError> {
        let roots = authorities.certificates()?;
        let trusting = |roots: &[CertificateDer<'static>]| {
            let mut store = RootCertStore::empty();
            for root in roots {
                store.add(root.clone()).map_err(|error| error.to_string())?;
            }
            Verifier::new(Arc::new(store), mapping.clone())
        };
        let verifier = trusting(&roots).map_err(|error| {
            authorities.wrong(&format!("cannot be used as an authority: {error}"), "")
        })?;
        let chain = certificate.certificates()?;
        let private = key.private_key()?;
        CertifiedKey::from_der(chain.clone(), private.clone_key(), &tls::provider()).map_err(
            |error| {
                key.wrong(
                    &format!("does not fit {}: {error}", certificate.called),
                    "pass the key that was issued with it",
                )
            },
        )?;
        let holder = Holder::of(&chain[0], &*mapping)
            .map_err(|reason| certificate.wrong(&format!("cannot be used: {reason}"), ""))?;
        // A node is at either end of its connections.
        let ends = match holder.kind() {
            PeerKind::Node => &[End::Dials, End::Accepts][..],
            PeerKind::Client => &[End::Dials],
        };
        let now = UnixTime::now();
        for end in ends {
            verifier.verify(*end, &chain, now).map_err(|problem| {
                let next = match problem.is_foreign {
                    true => format!("issue one with the authority in {}", authorities.called),
                    false => problem.next.to_owned(),
                };
                let what = format!("would be rejected by other nodes: {}", problem.what);
                certificate.wrong(&what, &next)
            })?;
        }
        let issued = |root: &&CertificateDer<'static>| {
            let verifier = trusting(std::slice::from_ref(root));
            verifier.is_ok_and(|verifier| verifier.verify(End::Dials, &chain, now).is_ok())
        };
        let authority = roots.iter().filter(issued);
        let authority = authority.filter_map(|root| ValidityPeriod::of(root, &*mapping));
        let authority = authority.max_by_key(ValidityPeriod::until);
        // Some tools put the authority's certificate into the chain, too.
        let own = chain.iter().filter(|one| !roots.contains(one));
        let periods = own.filter_map(|one| ValidityPeriod::of(one, &*mapping));
        let private = Arc::new(private);
        Ok(Self {
            periods: periods.chain(authority).collect(),
            name: holder.first(),
            verifier: Arc::new(verifier),
            chain,
            lasting: private.clone(),
            key: private,
            holder,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Authority, Validity};

    fn message(result: Result<Credentials, TransportError>) -> String {
        result.unwrap_err().to_string()
    }

    #[test]
    fn what_is_wrong_with_credentials_is_said_with_the_next_step() {
        let (ours, other) = (Authority::new().unwrap(), Authority::new().unwrap());
        let n1 = ours.issue_node(&NodeId::new("n1").unwrap()).unwrap();
        let n2 = ours.issue_node(&NodeId::new("n2").unwrap()).unwrap();
        let ca = ours.certificate_pem();

        let good = Credentials::from_pem(ca, &n1.certificate_pem, &n1.key_pem).unwrap();
        assert_eq!(*good.name(), PeerName::Node(NodeId::new("n1").unwrap()));
        let text = format!("{good:?}");
        assert!(!text.contains("PRIVATE") && text.contains("n1"), "{text}");
        assert!(
            good.check(PeerKind::Node, &NodeId::new("n2").unwrap())
                .is_err()
        );

        let text = message(Credentials::from_pem(ca, &n1.certificate_pem, &n2.key_pem));
        assert!(text.contains("does not fit"), "{text}");
        let text = message(Credentials::from_pem(
            other.certificate_pem(),
            &n1.certificate_pem,
            &n1.key_pem,
        ));
        assert!(text.contains("issue one with the authority"), "{text}");
        let text = message(Credentials::from_pem(ca, "garbage", &n1.key_pem));
        assert!(
            text.contains("the certificate holds no CERTIFICATE"),
            "{text}"
        );
        let text = message(Credentials::from_pem(ca, &n1.certificate_pem, ""));
        assert!(
            text.contains("the private key holds no PRIVATE KEY"),
            "{text}"
        );
        let expired = ours
            .issue(
                &PeerName::Node(NodeId::new("n1").unwrap()),
                Validity::days((2001, 1, 1), (2002, 1, 1)),
            )
            .unwrap();
        let text = message(Credentials::from_pem(
            ca,
            &expired.certificate_pem,
            &expired.key_pem,
        ));
        for part in [
            "node `n1` expired on 2002-01-01",
            "issue a new one with `funk ca",
        ] {
            assert!(text.contains(part), "{text}");
        }
    }

    #[test]
    fn files_are_named_when_they_cannot_be_read() {
        let text = message(Credentials::from_pem_files(
            "/nonexistent/ca.pem",
            "n1.pem",
            "n1.key",
        ));
        assert!(
            text.contains("/nonexistent/ca.pem cannot be read"),
            "{text}"
        );
    }

    #[test]
    fn a_client_is_no_node() {
        let authority = Authority::new().unwrap();
        let n1 = NodeId::new("n1").unwrap();
        let issued = authority.issue_client(&n1).unwrap();
        let credentials = Credentials::from_pem(
            authority.certificate_pem(),
            &issued.certificate_pem,
            &issued.key_pem,
        )
        .unwrap();
        assert_eq!(*credentials.name(), PeerName::Client(n1.clone()));
        let text = credentials
            .check(PeerKind::Node, &n1)
            .unwrap_err()
            .to_string();
        assert!(text.contains("client `n1`"), "{text}");
    }
}
