//! The errors of a process, with their exit statuses.

use std::fmt;

use funk::{Cluster, StorageError};
use funk_config::{SetupError, SetupProblem};

/// Something went wrong that has no status of its own.
pub const ERROR: u8 = 1;
/// Invalid arguments; clap uses the same status.
pub const BAD_ARGUMENTS: u8 = 2;
/// The node did not leave, because the shutdown timeout expired or a second signal arrived.
pub const NOT_LEFT: u8 = 3;
/// An address cannot be listened on.
pub const CANNOT_LISTEN: u8 = 4;
/// A newer incarnation of this node is in the cluster.
pub const SUPERSEDED: u8 = 5;
/// The data directory is unusable: corrupt, in use, another node's, or of another format version.
pub const DATA_DIRECTORY: u8 = 6;

/// A message for standard error, and the exit status. The message names the problem, the value and the remedy.
#[derive(Debug)]
pub struct Failure {
    pub status: u8,
    pub message: String,
}

impl Failure {
    pub fn new(status: u8, message: impl fmt::Display) -> Self {
        Self {
            status,
            message: message.to_string(),
        }
    }

    pub fn error(message: impl fmt::Display) -> Self {
        Self::new(ERROR, message)
    }

    pub fn superseded(cluster: &Cluster) -> Self {
        Self::new(
            SUPERSEDED,
            format!(
                "stopped, because a newer process runs as node `{}` in cluster `{}`: give each process a --name \
                 of its own. If there is no other process, this machine's clock went back: correct it and start the \
                 node again",
                cluster.node_id(),
                cluster.name(),
            ),
        )
    }

    pub fn bad_arguments(message: impl fmt::Display) -> Self {
        Self::new(BAD_ARGUMENTS, message)
    }
}

impl From<SetupError> for Failure {
    fn from(error: SetupError) -> Self {
        let status = match error.problem {
            SetupProblem::Setting => BAD_ARGUMENTS,
            SetupProblem::Address => CANNOT_LISTEN,
            SetupProblem::DataDirectory => DATA_DIRECTORY,
            _ => ERROR,
        };
        Self::new(status, error)
    }
}

impl From<StorageError> for Failure {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::Io { .. } | StorageError::Empty { .. } => Self::error(error),
            error => Self::new(DATA_DIRECTORY, error),
        }
    }
}
