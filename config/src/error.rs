//! Why a node cannot be set up.

use std::fmt;

/// What kind of error it is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum SetupProblem {
    /// A setting is invalid, or conflicts with another.
    Setting,
    /// The node cannot listen on its address.
    Address,
    /// The data directory cannot be used.
    DataDirectory,
    /// Anything else: certificates, for example.
    Other,
}

/// Why a node cannot be set up, with what to do about it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SetupError {
    /// What kind of error it is, for an exit status.
    pub problem: SetupProblem,
    /// What is wrong, with which value, and what is allowed. If several settings are wrong, a line for each.
    pub message: String,
}

impl SetupError {
    pub(crate) fn new(problem: SetupProblem, message: impl fmt::Display) -> Self {
        Self {
            problem,
            message: message.to_string(),
        }
    }

    pub(crate) fn setting(message: impl fmt::Display) -> Self {
        Self::new(SetupProblem::Setting, message)
    }

    pub(crate) fn other(message: impl fmt::Display) -> Self {
        Self::new(SetupProblem::Other, message)
    }
}

impl fmt::Display for SetupError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for SetupError {}
