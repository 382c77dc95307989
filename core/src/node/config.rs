//! A node's validated configuration, and the errors of validation and startup.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use super::moves::Mover;
use crate::api::service::ErasedService;
use crate::raft::extension_state::ExtensionState;
use crate::storage::{Storage, StorageError};
use crate::testing::observer::Observer;
use crate::transport::{Transport, TransportError};
use crate::types::conditions::Condition;
use crate::types::ids::{BootId, ClusterName, NodeId};
use crate::types::settings::Settings;
use crate::types::state::ReplicatedState;
use crate::types::tags::Tags;

/// An invalid configuration value.
#[derive(Clone, PartialEq, Debug)]
pub struct ConfigError {
    /// The setting: a method of the builder, a field of [`Timing`](crate::Timing), or an argument.
    pub key: &'static str,
    /// The value that was given.
    pub value: String,
    /// What is allowed, and how to fix it.
    pub allowed: String,
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} is {}: {}", self.key, self.value, self.allowed)
    }
}

/// Why a node did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configuration is invalid. All errors are listed.
    #[error("{}", list(.0))]
    Config(Vec<ConfigError>),
    /// The transport did not start.
    #[error(transparent)]
    Transport(#[from] TransportError),
    /// The data directory cannot be used.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The replicated log or the application's state could not be set up. The text says why.
    #[error("{0}")]
    Raft(String),
    /// `start` was called outside a tokio runtime.
    #[error("no tokio runtime: call `start` inside one that has its timer enabled")]
    NoRuntime,
}

fn list(errors: &[ConfigError]) -> String {
    let lines: Vec<String> = errors.iter().map(ConfigError::to_string).collect();
    lines.join("; ")
}

type StartHook = Box<dyn FnOnce(&crate::api::handle::Cluster) + Send + Sync>;

/// The parts of a node's configuration that are not plain values.
#[derive(Default)]
pub(crate) struct Parts {
    pub(crate) services: BTreeMap<String, Arc<dyn ErasedService>>,
    /// Those of the services that prepare or transfer shards.
    pub(crate) movers: BTreeMap<String, Mover>,
    pub(crate) state: Option<Box<dyn ReplicatedState>>,
    pub(crate) extension_state: Option<Arc<dyn ExtensionState>>,
    /// `None` if the program has not chosen one.
    pub(crate) storage: Option<Storage>,
    pub(crate) on_start: Vec<StartHook>,
    /// The conditions with which the node starts.
    pub(crate) conditions: BTreeMap<&'static str, Condition>,
    pub(crate) boot: Option<BootId>,
    pub(crate) observer: Option<Arc<dyn Observer>>,
}

/// A configuration that passed all checks.
pub(crate) struct Checked {
    pub(crate) cluster: ClusterName,
    pub(crate) node: NodeId,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) tags: Tags,
    pub(crate) settings: Settings,
    pub(crate) parts: Parts,
}
