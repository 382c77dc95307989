//! The errors of commands, with their exit statuses.

use std::fmt;
use std::process::ExitCode;

use funk::StorageError;
use funk_config::{SetupError, SetupProblem};
use funk_proxy::StartError;

/// Something went wrong that has no status of its own.
pub(crate) const ERROR: u8 = 1;
/// Invalid arguments; clap uses the same status.
pub(crate) const BAD_ARGUMENTS: u8 = 2;
/// An address cannot be listened on.
pub(crate) const CANNOT_LISTEN: u8 = 4;
/// The data directory is unusable: corrupt, in use, another node's, or of another format version.
pub(crate) const DATA_DIRECTORY: u8 = 6;

/// A message for standard error, and the exit status. The message names the problem, the value and the remedy.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) status: u8,
    pub(crate) message: String,
}

impl Failure {
    pub(crate) fn new(status: u8, message: impl fmt::Display) -> Self {
        Self {
            status,
            message: message.to_string(),
        }
    }

    pub(crate) fn error(message: impl fmt::Display) -> Self {
        Self::new(ERROR, message)
    }

    pub(crate) fn bad_arguments(message: impl fmt::Display) -> Self {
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

impl From<StartError> for Failure {
    fn from(error: StartError) -> Self {
        match error {
            StartError::Setting(_) => Self::bad_arguments(error),
            StartError::Listen(_) => Self::new(CANNOT_LISTEN, error),
            StartError::Resolve(error) => error.into(),
            _ => Self::error(error),
        }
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

/// Says why a command failed, if it did.
pub(crate) fn finish(command: &str, result: Result<u8, Failure>) -> ExitCode {
    match result {
        Ok(status) => ExitCode::from(status),
        Err(failure) => {
            crate::output::errln!("funk {command}: {}", failure.message);
            ExitCode::from(failure.status)
        }
    }
}
