//! Why a session's program runs, for the idempotency keys of its calls (rule E28).

use std::collections::BTreeMap;
use std::sync::Arc;

use funk_state::internal::blob::{Admission, Cause};

use super::fault::Fault;

#[derive(Default)]
pub(super) struct Causes {
    /// That of the request, timer or message, from its first call on.
    own: Option<Arc<Cause>>,
    /// Those of the steps that have begun, by their ids.
    steps: BTreeMap<String, Arc<Cause>>,
}

impl Causes {
    /// A step that begins again makes its calls from the start.
    pub(super) fn restart_step(&mut self, id: &str) {
        self.steps.insert(id.to_owned(), Cause::of_step(id));
    }

    pub(super) fn has_step(&self, id: &str) -> bool {
        self.steps.contains_key(id)
    }

    pub(super) async fn of_call(
        &mut self,
        admission: &Admission,
        step: Option<&str>,
    ) -> Result<Option<Arc<Cause>>, Fault> {
        if let Some(cause) = step.and_then(|id| self.steps.get(id)) {
            return Ok(Some(cause.clone()));
        }
        if self.own.is_none() {
            self.own = admission.cause().await?;
        }
        Ok(self.own.clone())
    }
}
