//! Hidden methods of [`Builder`].

use std::sync::Arc;

use crate::api::builder::Builder;
use crate::raft::extension_state::ExtensionState;
use crate::testing::observer::Observer;
use crate::types::conditions::{Condition, Effect};
use crate::types::ids::MemberKind;
use crate::types::versions::VersionRange;

#[doc(hidden)]
impl Builder {
    /// Whether the node has a replicated state or entities.
    pub fn has_state(&self) -> bool {
        self.parts.state.is_some() || self.parts.extension_state.is_some()
    }

    /// Whether the node has a log, and nothing says where to keep it.
    pub fn lacks_storage(&self) -> bool {
        self.parts.storage.is_none() && self.settings.kind != MemberKind::NonMember
    }

    /// Makes a node without a log stop when a cluster finds it (rule B5). For a node that was given no address, and so may have
    /// taken that of another service's node.
    pub fn joins_no_cluster(mut self) -> Self {
        self.settings.joins_no_cluster = true;
        self
    }

    /// Keeps shards away from the node until its services have been [ready](crate::Service::ready) once (rule M10a). For `funk proxy`.
    pub fn starts_unready(mut self) -> Self {
        self.settings.starts_unready = true;
        self
    }

    /// Starts the node with a condition, which lasts until [`Cluster::set_condition`] clears it. If it excludes shards, the node
    /// gets none until then, unless no other node works either (rule M12).
    pub fn condition(mut self, name: &'static str, effect: Effect, reason: &str) -> Self {
        self.settings.starts_impaired |= effect >= Effect::NoShards;
        self.parts
            .conditions
            .insert(name, Condition::new(name, effect, reason));
        self
    }

    /// Sets the state that applies the entries of [`Cluster::propose_extension`], beside the application's. For `funk-state`.
    pub fn extension_state(mut self, state: impl ExtensionState) -> Self {
        self.parts.extension_state = Some(Arc::new(state));
        self
    }

    /// Claims other protocol versions than this program speaks, like an earlier or a later release. For tests of
    /// upgrades: nothing but the numbers differs.
    pub fn versions(mut self, versions: VersionRange) -> Self {
        self.settings.versions = versions;
        self
    }

    /// Sets an observer that sees every step of the node's engine, for simulators and for debugging.
    pub fn observer(mut self, observer: Arc<dyn Observer>) -> Self {
        self.parts.observer = Some(observer);
        self
    }
}
