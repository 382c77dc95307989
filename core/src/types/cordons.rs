//! The operator's cordons. The log replicates them, so they survive any change of leader and any restart (rule M9).

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::ids::NodeId;

/// Maximum number of cordoned nodes; further ones are rejected. As many as gossip tracks.
pub const MAX_CORDONS: usize = super::limits::MAX_KNOWN;

/// An operator's mark that keeps new shards off a node. See [`Cluster::cordon`](crate::Cluster::cordon) and
/// [`Cluster::drain`](crate::Cluster::drain).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Cordon {
    /// The node keeps the shards that it has.
    Cordoned,
    /// The shards that the node has move to other nodes.
    Drained,
}

/// One word in lower case, as in JSON.
impl fmt::Display for Cordon {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Cordoned => "cordoned",
            Self::Drained => "drained",
        })
    }
}

/// The cordoned nodes, by name. A cordon applies to every incarnation of a node.
pub type Cordons = BTreeMap<NodeId, Cordon>;

/// Sets or removes (`None`) a cordon. Returns `false` if [`MAX_CORDONS`] is reached.
pub(crate) fn set(cordons: &mut Cordons, node: &NodeId, cordon: Option<Cordon>) -> bool {
    match cordon {
        None => {
            cordons.remove(node);
        }
        Some(_) if cordons.len() >= MAX_CORDONS && !cordons.contains_key(node) => return false,
        Some(cordon) => {
            cordons.insert(node.clone(), cordon);
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_list_takes_no_more_and_still_changes() {
        let name = |n: usize| NodeId::new(&format!("n{n}")).unwrap();
        let mut cordons = Cordons::new();
        for n in 0..MAX_CORDONS {
            assert!(set(&mut cordons, &name(n), Some(Cordon::Cordoned)));
        }
        assert!(!set(
            &mut cordons,
            &name(MAX_CORDONS),
            Some(Cordon::Drained)
        ));
        assert!(set(&mut cordons, &name(0), Some(Cordon::Drained)));
        assert_eq!(cordons.get(&name(0)), Some(&Cordon::Drained));
        assert!(set(&mut cordons, &name(1), None));
        assert!(set(&mut cordons, &name(MAX_CORDONS), Some(Cordon::Drained)));
        assert_eq!(cordons.len(), MAX_CORDONS);
    }
}
