//! From the names in a certificate to the name of a node.

use std::fmt;

use funk::NodeId;
use funk::transport::PeerKind;

/// The node or client that a certificate was issued to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PeerName {
    /// A node of the cluster.
    Node(NodeId),
    /// A client or tool. It cannot act as a node, even if a node has the same name.
    Client(NodeId),
}

impl PeerName {
    /// The name itself.
    pub fn name(&self) -> &NodeId {
        match self {
            Self::Node(name) | Self::Client(name) => name,
        }
    }

    /// Whether it is the name of a node or of a client.
    pub fn kind(&self) -> PeerKind {
        match self {
            Self::Node(_) => PeerKind::Node,
            Self::Client(_) => PeerKind::Client,
        }
    }
}

impl fmt::Display for PeerName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(name) => write!(f, "node `{name}`"),
            Self::Client(name) => write!(f, "client `{name}`"),
        }
    }
}

/// A mapping from the DNS names in a certificate (its subject alternative names) to nodes and clients.
///
/// A wildcard such as `*.node.funk` stands for all names that the mapping finds when they replace the `*`.
///
/// All nodes and clients of a cluster must use the same mapping.
pub trait NameMapping: Send + Sync + fmt::Debug {
    /// The node or client that this DNS name stands for. `None` if there is none; another name in the certificate may have one.
    fn peer_name(&self, dns_name: &str) -> Option<PeerName>;

    /// Whether this DNS name marks the certificate of a client as one of an operator, who may give
    /// [orders](funk::Order). `false` by default.
    fn is_operator(&self, _dns_name: &str) -> bool {
        false
    }

    /// The form of DNS name that is expected, for error messages.
    fn expectation(&self) -> String;
}

/// The default mapping: `NAME.SUFFIX`, with one suffix for nodes and one for clients.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DnsSuffixes {
    /// Suffix of nodes, without the dot before it.
    pub node: String,
    /// Suffix of clients, without the dot before it.
    pub client: String,
}

impl Default for DnsSuffixes {
    /// `NAME.node.funk` and `NAME.client.funk`.
    fn default() -> Self {
        Self {
            node: "node.funk".to_owned(),
            client: "client.funk".to_owned(),
        }
    }
}

impl DnsSuffixes {
    /// The DNS name of a node or client.
    pub fn dns_name(&self, name: &PeerName) -> String {
        match name {
            PeerName::Node(name) => format!("{name}.{}", self.node),
            PeerName::Client(name) => format!("{name}.{}", self.client),
        }
    }

    /// The DNS name that an operator's certificate has besides that of the client.
    pub fn operator_name(&self, name: &NodeId) -> String {
        format!("{name}.{OPERATOR}.{}", self.client)
    }
}

/// Between the name and the suffix of clients.
const OPERATOR: &str = "operator";

impl NameMapping for DnsSuffixes {
    fn peer_name(&self, dns_name: &str) -> Option<PeerName> {
        let label = |suffix: &str| {
            let name = dns_name.strip_suffix(suffix)?.strip_suffix('.')?;
            NodeId::new(name).ok()
        };
        let node = label(&self.node).map(PeerName::Node);
        node.or_else(|| label(&self.client).map(PeerName::Client))
    }

    fn is_operator(&self, dns_name: &str) -> bool {
        let name = dns_name.strip_suffix(&self.client);
        let name = name.and_then(|rest| rest.strip_suffix('.')?.strip_suffix(OPERATOR));
        let name = name.and_then(|rest| rest.strip_suffix('.'));
        name.is_some_and(|name| name == "*" || NodeId::new(name).is_ok())
    }

    fn expectation(&self) -> String {
        format!("NAME.{} or NAME.{}", self.node, self.client)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_mapped_by_their_suffix_and_only_whole_labels_count() {
        let names = DnsSuffixes::default();
        let node = |name| Some(PeerName::Node(NodeId::new(name).unwrap()));
        assert_eq!(names.peer_name("n1.node.funk"), node("n1"));
        assert_eq!(
            names.peer_name("n1.client.funk"),
            Some(PeerName::Client(NodeId::new("n1").unwrap()))
        );
        for wrong in [
            "n1.node.funk.example.com",
            "n1node.funk",
            ".node.funk",
            "node.funk",
            "a.b.node.funk",
            "*.node.funk",
            "N1.node.funk",
            "",
        ] {
            assert_eq!(names.peer_name(wrong), None, "{wrong}");
        }
        for name in [
            node("n7").unwrap(),
            PeerName::Client(NodeId::new("n7").unwrap()),
        ] {
            assert_eq!(names.peer_name(&names.dns_name(&name)), Some(name));
        }
        let operator = names.operator_name(&NodeId::new("ops").unwrap());
        assert_eq!(operator, "ops.operator.client.funk");
        assert!(names.is_operator(&operator) && names.peer_name(&operator).is_none());
        for other in [
            "operator.client.funk",
            "xoperator.client.funk",
            "a.b.operator.client.funk",
            "ops.operator.node.funk",
        ] {
            assert!(!names.is_operator(other), "{other}");
        }
    }
}
