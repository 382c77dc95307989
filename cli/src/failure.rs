//! The errors of commands, with their exit statuses.

use std::process::ExitCode;

pub(crate) use funk_cluster::internal::failure::*;
use funk_config::internal::hide_passwords;
use funk_proxy::StartError;

pub(crate) fn from_proxy(error: StartError) -> Failure {
    match error {
        StartError::Setting(_) => Failure::bad_arguments(error),
        StartError::Listen(_) => Failure::new(CANNOT_LISTEN, error),
        StartError::Resolve(error) => error.into(),
        _ => Failure::error(error),
    }
}

/// Says why a command failed, if it did.
pub(crate) fn finish(command: &str, result: Result<u8, Failure>) -> ExitCode {
    match result {
        Ok(status) => ExitCode::from(status),
        Err(failure) => {
            // A message may quote an argument or a variable.
            crate::output::errln!("funk {command}: {}", hide_passwords(&failure.message));
            ExitCode::from(failure.status)
        }
    }
}
