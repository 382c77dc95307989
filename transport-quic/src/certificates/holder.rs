//! The nodes or clients that a certificate names.

use std::fmt;

use funk::NodeId;
use funk::transport::PeerKind;
use rustls::pki_types::CertificateDer;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::certificates::names::{NameMapping, PeerName};

/// Names looked at in one certificate; more are a sign of a certificate that is not meant for a node.
const MAX_NAMES: usize = 64;
/// A sample name, to test whether a wildcard matches any peer.
const ANYBODY: &str = "any";

/// The node or client that a certificate was issued to, or several of them. Never both nodes and clients: the certificate
/// alone says which of the two a peer is.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Holder {
    kind: PeerKind,
    names: Vec<NodeId>,
    /// DNS names such as `*.node.funk`.
    wildcards: Vec<String>,
    /// Whether one of the names is the mark of an operator.
    is_operator: bool,
}

impl Holder {
    /// Reads the names in a certificate, or says what is wrong with them.
    pub(crate) fn of(
        certificate: &CertificateDer<'_>,
        mapping: &dyn NameMapping,
    ) -> Result<Self, String> {
        let (_, parsed) = X509Certificate::from_der(certificate)
            .map_err(|error| format!("the certificate cannot be parsed: {error}"))?;
        let alternatives = parsed.subject_alternative_name().map_err(|error| {
            format!("the certificate's alternative names cannot be parsed: {error}")
        })?;
        let names = alternatives.map_or(&[][..], |extension| &extension.value.general_names);
        let mut holder: Option<Self> = None;
        let mut is_operator = false;
        for name in names.iter().take(MAX_NAMES) {
            let GeneralName::DNSName(dns_name) = name else {
                continue;
            };
            is_operator |= mapping.is_operator(dns_name);
            let (peer, wildcard) = match mapping.peer_name(dns_name) {
                Some(peer) => (peer, None),
                None => match by_wildcard(dns_name, ANYBODY, mapping) {
                    Some(peer) => (peer, Some((*dns_name).to_owned())),
                    None => continue,
                },
            };
            let holder = holder.get_or_insert_with(|| Self {
                kind: peer.kind(),
                names: Vec::new(),
                wildcards: Vec::new(),
                is_operator: false,
            });
            if holder.kind != peer.kind() {
                return Err(format!(
                    "the certificate belongs to both {holder} and {peer}; issue one for each"
                ));
            }
            match wildcard {
                Some(wildcard) => holder.wildcards.push(wildcard),
                None if holder.names.contains(peer.name()) => {}
                None => holder.names.push(peer.name().clone()),
            }
        }
        let holder = holder.map(|holder| Self {
            is_operator,
            ..holder
        });
        holder.ok_or_else(|| {
            format!(
                "the certificate names no node or client; issue one with a DNS name such as {}",
                mapping.expectation()
            )
        })
    }

    /// Whether it is for nodes or for clients.
    pub(crate) fn kind(&self) -> PeerKind {
        self.kind
    }

    /// Whether it is a client that may give an operator's orders.
    pub(crate) fn may_operate(&self) -> bool {
        self.kind == PeerKind::Client && self.is_operator
    }

    /// Whether a peer with this certificate may go by this name.
    pub(crate) fn covers(&self, name: &NodeId, mapping: &dyn NameMapping) -> bool {
        let by_wildcard = |wildcard: &String| {
            let peer = by_wildcard(wildcard, name.as_str(), mapping);
            peer.is_some_and(|peer| peer.kind() == self.kind)
        };
        self.names.contains(name) || self.wildcards.iter().any(by_wildcard)
    }

    /// The only one that it stands for.
    pub(crate) fn single(&self) -> Option<PeerName> {
        let is_single = self.names.len() == 1 && self.wildcards.is_empty();
        is_single.then(|| self.first())
    }

    /// The first of those that it stands for; [`ANYBODY`] if there are only wildcards.
    pub(crate) fn first(&self) -> PeerName {
        let anybody = || NodeId::new(ANYBODY).expect("a valid name");
        let name = self.names.first().cloned().unwrap_or_else(anybody);
        match self.kind {
            PeerKind::Node => PeerName::Node(name),
            PeerKind::Client => PeerName::Client(name),
        }
    }
}

/// The peer of this name, if a DNS name such as `*.node.funk` stands for it.
fn by_wildcard(dns_name: &str, name: &str, mapping: &dyn NameMapping) -> Option<PeerName> {
    let suffix = dns_name.strip_prefix("*.")?;
    let peer = mapping.peer_name(&format!("{name}.{suffix}"))?;
    (peer.name().as_str() == name).then_some(peer)
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = self.names.iter().map(NodeId::as_str);
        let all: Vec<_> = names
            .chain(self.wildcards.iter().map(String::as_str))
            .map(|name| format!("`{name}`"))
            .collect();
        let plural = if all.len() > 1 { "s" } else { "" };
        write!(f, "{}{plural} {}", self.kind, all.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::DnsSuffixes;

    fn holder(dns_names: &[&str]) -> Result<Holder, String> {
        let names: Vec<_> = dns_names.iter().map(|name| (*name).to_owned()).collect();
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = rcgen::CertificateParams::new(names).unwrap();
        let certificate = certificate.self_signed(&key).unwrap();
        Holder::of(certificate.der(), &DnsSuffixes::default())
    }

    fn covers(holder: &Holder, name: &str) -> bool {
        holder.covers(&NodeId::new(name).unwrap(), &DnsSuffixes::default())
    }

    #[test]
    fn a_certificate_covers_the_names_in_it_and_no_others() {
        let one = holder(&["example.com", "n1.node.funk", "n1.node.funk"]).unwrap();
        assert!(covers(&one, "n1") && !covers(&one, "n2"));
        assert_eq!(one.single(), Some(one.first()));
        assert_eq!(one.to_string(), "node `n1`");

        let two = holder(&["n1.node.funk", "n2.node.funk"]).unwrap();
        assert!(covers(&two, "n1") && covers(&two, "n2") && !covers(&two, "n3"));
        assert_eq!(two.single(), None);
        assert_eq!(two.to_string(), "nodes `n1`, `n2`");

        let all = holder(&["*.node.funk"]).unwrap();
        assert!(covers(&all, "n1") && covers(&all, "any"));
        assert_eq!((all.kind(), all.single()), (PeerKind::Node, None));
        assert_eq!(all.to_string(), "node `*.node.funk`");
        assert_eq!(holder(&["*.client.funk"]).unwrap().kind(), PeerKind::Client);
    }

    #[test]
    fn only_clients_with_the_mark_may_operate() {
        let mark = "ops.operator.client.funk";
        assert!(holder(&["ops.client.funk", mark]).unwrap().may_operate());
        assert!(!holder(&["ops.client.funk"]).unwrap().may_operate());
        assert!(!holder(&["n1.node.funk", mark]).unwrap().may_operate());
        assert!(holder(&[mark]).is_err(), "it names nobody");
    }

    #[test]
    fn what_names_nobody_or_nodes_and_clients_at_once_is_refused() {
        for wrong in [
            "*.funk",
            "*.example.com",
            "*",
            "n*.node.funk",
            "*.n1.node.funk",
        ] {
            let reason = holder(&[wrong]).unwrap_err();
            assert!(reason.contains("names no node or client"), "{reason}");
        }
        for client in ["n1.client.funk", "*.client.funk"] {
            let reason = holder(&["n1.node.funk", client]).unwrap_err();
            assert!(reason.contains("both node `n1` and client"), "{reason}");
        }
    }
}
