//! Where certificates and keys are in a directory.

use std::path::{Path, PathBuf};

use funk::NodeId;
use funk_quic::PeerName;

/// What the files are called that any node may use.
const ANY_NODE: &str = "nodes";

/// A directory as `funk ca` fills it and `--tls` takes it: `ca.pem`, `ca.key` (with the authority only), and for each
/// name `NAME.pem` and `NAME.key`.
pub struct Layout(PathBuf);

impl Layout {
    /// The files in `dir`.
    pub fn new(dir: &Path) -> Self {
        Self(dir.to_owned())
    }

    /// The authority's certificate.
    pub fn authority(&self) -> PathBuf {
        self.0.join("ca.pem")
    }

    /// The authority's private key.
    pub fn authority_key(&self) -> PathBuf {
        self.0.join("ca.key")
    }

    /// Certificate and key for a node or client. A node without files of its own uses those that are for all nodes.
    pub fn of(&self, name: &PeerName) -> (PathBuf, PathBuf) {
        let own = self.issued(name.name());
        let shared = ["pem", "key"].map(|ending| self.0.join(format!("{ANY_NODE}.{ending}")));
        match name {
            PeerName::Node(_) if !own.0.exists() && shared[0].exists() => shared.into(),
            _ => own,
        }
    }

    /// Certificate and key of a name.
    pub fn issued(&self, name: &NodeId) -> (PathBuf, PathBuf) {
        let path = |ending: &str| self.0.join(format!("{name}.{ending}"));
        (path("pem"), path("key"))
    }
}
