//! Why a program runs, for the idempotency keys of its calls (rule E28).

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};

use funk::internal::lock;
use funk_state::internal::blob::{Admission, Cause};
use http::HeaderValue;

use super::fault::Fault;
use super::urls;

/// A program may work on after its response, or after its client has left. The causes of so many requests of each sort are kept.
const MAX_ENDED_ROUTES: usize = 4_096;

/// Those of one session.
#[derive(Default)]
pub(super) struct Causes {
    /// That of the request, timer or message, from its first call on.
    own: Option<Arc<Cause>>,
    /// Those of the steps that have begun, by their ids.
    steps: BTreeMap<String, Arc<Cause>>,
    /// Whether the program has begun a step without reporting its errors. The owner then cannot tell when an action runs.
    pub(super) has_plain_steps: bool,
}

impl Causes {
    /// A step that begins again makes its calls from the start.
    pub(super) fn restart_step(&mut self, admission: &Admission, id: &str, name: Option<&str>) {
        let cause = admission.cause_of_step(id, name);
        self.steps.extend(cause.map(|cause| (id.to_owned(), cause)));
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
        if admission.job.is_some() {
            return Ok(admission.cause().await?.filter(|_| !self.has_plain_steps));
        }
        if self.own.is_none() {
            self.own = admission.cause().await?;
        }
        Ok(self.own.clone())
    }
}

/// Those of the requests without a key, which have no session. The program names one by its `funk-cause`.
pub(super) struct RouteCauses {
    /// Begins each name, and differs after a restart.
    prefix: String,
    state: Mutex<Routes>,
}

#[derive(Default)]
struct Routes {
    next: u64,
    causes: BTreeMap<u64, Arc<Cause>>,
    /// Oldest first. Apart, because the client of an abandoned request is likely to retry while the program still works.
    responded: VecDeque<u64>,
    abandoned: VecDeque<u64>,
}

/// A request that the program is working on.
pub(super) struct OpenRoute<'a> {
    causes: &'a RouteCauses,
    number: u64,
    pub(super) has_responded: bool,
}

impl Default for RouteCauses {
    fn default() -> Self {
        Self {
            prefix: format!("{:032x}-", urls::new_token()),
            state: Mutex::default(),
        }
    }
}

impl RouteCauses {
    fn state(&self) -> MutexGuard<'_, Routes> {
        lock(&self.state)
    }

    pub(super) fn open(&self, cause: Arc<Cause>) -> (HeaderValue, OpenRoute<'_>) {
        let mut state = self.state();
        let number = state.next;
        state.next += 1;
        state.causes.insert(number, cause);
        let name = format!("{}{number}", self.prefix).try_into();
        let open = OpenRoute {
            causes: self,
            number,
            has_responded: false,
        };
        (name.expect("digits are valid in a header"), open)
    }

    /// `None` if its request ended long ago. Fails after a restart, which has lost the count of the request's calls.
    pub(super) fn find(&self, name: &HeaderValue) -> Result<Option<Arc<Cause>>, Fault> {
        let number = || name.to_str().ok()?.strip_prefix(&self.prefix)?.parse().ok();
        let number: u64 = number().ok_or_else(Fault::unknown_cause)?;
        Ok(self.state().causes.get(&number).cloned())
    }
}

impl Drop for OpenRoute<'_> {
    fn drop(&mut self) {
        let state = &mut *self.causes.state();
        let ended = match self.has_responded {
            true => &mut state.responded,
            false => &mut state.abandoned,
        };
        ended.push_back(self.number);
        if ended.len() > MAX_ENDED_ROUTES
            && let Some(oldest) = ended.pop_front()
        {
            state.causes.remove(&oldest);
        }
    }
}
