//! [`Standstill`]: why a node cannot start serving.

use std::fmt;
use std::net::SocketAddr;

use super::ids::NodeId;

/// Why a node cannot become operational. Its `Display` text includes a remedy.
#[doc(alias("Stall", "Stalled"))]
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Standstill {
    /// No other node responds.
    NobodyAnswers {
        /// The addresses that were tried.
        addresses: Vec<SocketAddr>,
    },
    /// None of the seed hostnames resolves.
    UnknownHosts {
        /// Their names.
        names: Vec<String>,
    },
    /// Too few nodes are present to form a cluster.
    FoundersMissing {
        /// The nodes that are present.
        here: Vec<NodeId>,
        /// How many are expected.
        expected: u16,
    },
    /// Other nodes respond, but there is no cluster, and none of them may form one.
    NoClusterToJoin {
        /// The nodes that respond.
        nodes: Vec<NodeId>,
    },
    /// Other nodes belong to a cluster that has not admitted this one.
    #[doc(alias = "NotAdmitted")]
    NotTakenIn {
        /// The nodes that respond.
        nodes: Vec<NodeId>,
    },
    /// Too few voters are available to elect a leader.
    #[doc(alias = "NoQuorum")]
    NoMajority {
        /// How many voters the cluster has.
        voters: usize,
        /// The voters that do not respond.
        gone: Vec<NodeId>,
        /// The voters that restarted without their data.
        emptied: Vec<NodeId>,
    },
    /// A majority of the voters responds, but there is no leader.
    NoLeader {
        /// How many voters the cluster has.
        voters: usize,
    },
    /// Other nodes report these as alive, but they do not respond to this one. The leader may be among them.
    Unreachable {
        /// Those nodes.
        nodes: Vec<NodeId>,
    },
    /// A majority of the voters that this node knows of responds, but elects no leader. The voters may have changed since this
    /// node stopped, so that one of the missing ones is needed.
    VotersMissing {
        /// The voters that do not respond.
        gone: Vec<NodeId>,
    },
    /// This node is a non-member, and no member reports a leader and a shard map to it.
    NoLeaderReported {
        /// The members that gossip sees.
        nodes: Vec<NodeId>,
    },
}

impl fmt::Display for Standstill {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NobodyAnswers { addresses } => write!(
                f,
                "no node answers at {}; check that nodes of this cluster run there, that UDP packets reach them, and \
                 whether the log reports refused connections",
                list(addresses)
            ),
            Self::UnknownHosts { names } => write!(
                f,
                "no address is known for {}; check the names, and that this machine can look them up",
                list(names)
            ),
            Self::FoundersMissing { here, expected } => write!(
                f,
                "{} of the {expected} nodes that are to form the cluster are here: {}; start the others",
                here.len(),
                list(here)
            ),
            Self::NoClusterToJoin { nodes } => write!(
                f,
                "there is no cluster to join: {} answer, and none of them may form one; start the first nodes with \
                 `--bootstrap-expect N` (`Builder::bootstrap_expect`), or after a recovery start the recovered node",
                list(nodes)
            ),
            Self::NotTakenIn { nodes } => write!(
                f,
                "the cluster has not admitted this node, or is still sending it the state; if no transfer is logged, perhaps it has \
                 no leader, or an operator has to admit the node with `funk ctl admit NAME`; look at the status of {}",
                list(nodes)
            ),
            Self::NoMajority {
                voters,
                gone,
                emptied,
            } => {
                write!(f, "no leader can be elected: of {voters} voters ")?;
                if !gone.is_empty() {
                    write!(f, "{} are gone", list(gone))?;
                }
                if !emptied.is_empty() {
                    let and = if gone.is_empty() { "" } else { ", and " };
                    write!(f, "{and}{} came back without their data", list(emptied))?;
                }
                f.write_str(
                    "; start them with the data that they had. If that is lost for good, make a new cluster from what \
                     another node still has: see `funk recover --help`",
                )
            }
            Self::Unreachable { nodes } => write!(
                f,
                "this node cannot reach {} directly, though other nodes can, and so hears no leader; check routes and \
                 firewalls for UDP between them, in both directions",
                list(nodes)
            ),
            Self::VotersMissing { gone } => write!(
                f,
                "no leader is elected without {}; start them with the data that they had. After nodes were stopped one at a \
                 time, the cluster needs the one that was stopped last",
                list(gone)
            ),
            Self::NoLeaderReported { nodes } => write!(
                f,
                "the members report no leader or no shard map; look at the status of {}. This node continues by itself once \
                 they serve",
                list(nodes)
            ),
            Self::NoLeader { voters } => write!(
                f,
                "no leader stays elected, though most of the {voters} voters answer; if another node knows a leader, check \
                 that this one receives UDP packets, and otherwise try a slower `Timing` on all nodes"
            ),
        }
    }
}

/// Joins the first few items, so that a message fits on one line.
pub(crate) fn list<T: fmt::Display>(all: &[T]) -> String {
    const SHOWN: usize = 5;
    let mut shown: Vec<String> = all.iter().take(SHOWN).map(T::to_string).collect();
    if all.len() > SHOWN {
        shown.push(format!("{} more", all.len() - SHOWN));
    }
    shown.join(", ")
}
