//! Conditions: everything that is wrong with a node, each with its effect (rule M19).

use serde::{Deserialize, Serialize};

/// The name of the condition that shows the progress of the members that lag (rule M24).
pub(crate) const CATCHING_UP: &str = "catching-up";

/// Something that keeps a node from a part of its work, or that an operator should fix.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Condition {
    /// What is affected, such as `disk` or `store`. `docs/operating/health.md` lists the names.
    pub name: String,
    /// What follows from it.
    pub effect: Effect,
    /// The cause and, if there is one, the remedy.
    pub reason: String,
}

impl Condition {
    pub(crate) fn new(name: &str, effect: Effect, reason: impl Into<String>) -> Self {
        Self {
            name: name.to_owned(),
            effect,
            reason: reason.into(),
        }
    }
}

/// What follows from a [`Condition`], from the mildest to the most severe.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Effect {
    /// The reason is among the node's warnings.
    Warning,
    /// The node does not report the cluster as settled. This is usual during a restart, so it is no warning.
    Unsettled,
    /// Both of those, and the node holds no shards that other nodes could serve. It still forwards requests.
    NoShards,
    /// In addition, the node is not ready for requests.
    NotReady,
    /// In addition, the node does not count as a working voter, and does not lead.
    NoVote,
}

impl Effect {
    /// The value of the tag by which a node announces this effect, if other nodes need to know it.
    pub(crate) fn tag(self) -> Option<&'static str> {
        match self {
            Self::Warning | Self::Unsettled => None,
            Self::NoShards => Some("no-shards"),
            Self::NotReady => Some("not-ready"),
            Self::NoVote => Some("no-vote"),
        }
    }
}
