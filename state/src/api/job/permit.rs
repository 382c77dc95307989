//! Begins a step without a transaction, if its job needs no marks (rule W18).

use std::time::Duration;

use funk::internal::lock;
use funk::time::Time;

use super::Run;
use crate::format::steps::{begun_row, step_row};
use crate::shell::transaction::steps::permits::IdPrefix;

/// An older permit is not used, because the job may have been cancelled since.
const MAX_AGE: Duration = Duration::from_millis(100);

/// The owner's consent that the job begins its next step by itself.
pub(super) struct Permit {
    pub(super) prefix: IdPrefix,
    pub(super) since: Time,
}

impl Run {
    /// The id of a step that may run at once. Any call of a step uses the permit up, and so does any transaction.
    pub(super) fn use_permit(&self, step: &str, has_options: bool) -> Option<String> {
        let Permit { prefix, since } = lock(&self.permit).take()?;
        let is_new = {
            let stored = lock(&self.attempt.stored);
            stored.lacks(&step_row(step)) && stored.lacks(&begun_row(step))
        };
        let is_usable = is_new
            && !has_options
            && self.shell.node.environment().now().since(since) <= MAX_AGE
            && self.attempt.check_unused(step).is_ok()
            && self.attempt.read(|state| state.errors.is_empty());
        is_usable.then(|| prefix.step_id(step))
    }
}
