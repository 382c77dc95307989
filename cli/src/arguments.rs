//! Argument parsers and defaults that several commands share.

use funk::NodeId;
use funk::ids::ClusterName;
pub(crate) use funk_config::internal::{HostPort, host_port, host_port_or_port, seconds};

/// The cluster's name, if none is given.
pub(crate) const CLUSTER: &str = "funk";
/// The client's name, if none is given.
pub(crate) const CLIENT: &str = "cli";

pub(crate) fn node_name(text: &str) -> Result<NodeId, String> {
    NodeId::new(text).map_err(|error| error.to_string())
}

pub(crate) fn cluster_name(text: &str) -> Result<ClusterName, String> {
    ClusterName::new(text).map_err(|error| error.to_string())
}
