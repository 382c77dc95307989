//! What a run has shown about a service on the core: that it has done any work, and that it works after the faults.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::copies::Copies;
use super::recording::{warn, with};
use super::timeline::Topic;

/// A call that is cut off after this time, without a fault, has hung. A shorter one may only have had a short deadline.
const MIN_HANG: Duration = Duration::from_secs(1);
/// Fewer errors in a row may be what the test has asked for.
const MIN_ERRORS: u64 = 3;
/// Each may name another value.
const MAX_DEFECTS: usize = 1_000;

#[derive(Default)]
pub(crate) struct Evidence {
    /// Whether no fault is in force or may be aimed, and the cluster has recovered.
    pub(crate) is_calm: bool,
    /// The calls, as their owners have seen them.
    pub(crate) served: Outcomes,
    /// The calls that a `History` has recorded. It also knows the errors inside typed replies.
    pub(crate) recorded: Outcomes,
    /// Whether a proposal, or a write to the mock of a store, has succeeded.
    pub(super) has_written: bool,
    /// By key: the call that has hung without a fault, unless a later one has succeeded.
    hung: BTreeMap<String, String>,
    /// The errors that no fault can cause.
    defects: BTreeSet<String>,
    pub(crate) copies: Copies,
}

#[derive(Default)]
pub(crate) struct Outcomes {
    calls: u64,
    successes: u64,
    calm_successes: u64,
    calm_errors: u64,
    last_error: String,
}

impl Outcomes {
    /// `was_calm` says whether the call began after the recovery.
    pub(crate) fn add(&mut self, was_calm: bool, outcome: Result<(), String>) {
        self.calls += 1;
        match outcome {
            Ok(()) => {
                self.successes += 1;
                self.calm_successes += u64::from(was_calm);
            }
            Err(error) => {
                self.calm_errors += u64::from(was_calm);
                self.last_error = error;
            }
        }
    }

    fn problem(&self) -> Option<String> {
        let error = &self.last_error;
        if self.calls > 0 && self.successes == 0 {
            Some(format!(
                "the run has shown nothing, because no call has succeeded\nthe last one: {error}"
            ))
        } else if self.calm_errors >= MIN_ERRORS && self.calm_successes == 0 {
            Some(format!(
                "all calls fail after the faults have ended\nthe last one: {error}"
            ))
        } else {
            None
        }
    }
}

impl Evidence {
    pub(super) fn add_success(&mut self, was_calm: bool, key: &str) {
        self.served.add(was_calm, Ok(()));
        self.hung.remove(key);
    }

    pub(super) fn add_cut_off(&mut self, was_calm: bool, key: &str, label: &str, took: Duration) {
        if was_calm && took >= MIN_HANG {
            let text = format!(
                "a call hangs after the faults have ended\n{label} for {key:?} was cut off after {took:?}"
            );
            self.hung.insert(key.to_owned(), text);
        }
    }

    fn problems(&self) -> Vec<String> {
        let is_idle = self.served.calls + self.recorded.calls == 0 && !self.has_written;
        let idle = is_idle.then(|| {
            "the run has shown nothing, because no call has reached the service\ncall it until `is_healed`, and again after that".to_owned()
        });
        let failing = [&self.served, &self.recorded]
            .into_iter()
            .filter_map(Outcomes::problem);
        self.defects
            .iter()
            .chain(self.hung.values())
            .cloned()
            .chain(failing)
            .chain(idle)
            .collect()
    }
}

/// Records an error that no fault can cause. It fails the run.
pub(super) fn add_defect(text: String) {
    with(|run| {
        if !run.evidence.defects.contains(&text) && run.evidence.defects.len() < MAX_DEFECTS {
            let line = text.lines().take(2).collect::<Vec<_>>().join(": ");
            run.push(run.runtimes.running_node(), Topic::Fault, "", line);
            run.evidence.defects.insert(text);
        }
    });
}

/// Tells the run whether the cluster has recovered, and no further fault may come.
#[doc(hidden)]
pub fn set_calm(is_calm: bool) {
    with(|run| run.evidence.is_calm = is_calm);
}

/// The errors that no fault can cause, and for a service on the core the reasons why it has not been shown to work. Call it after the test.
pub(crate) fn problems(is_service: bool) -> Vec<String> {
    if !is_service {
        return with(|run| Vec::from_iter(run.evidence.defects.clone())).unwrap_or_default();
    }
    let is_untried = |served: &Outcomes| served.successes > 0 && served.calm_successes == 0;
    if with(|run| is_untried(&run.evidence.served)) == Some(true) {
        warn(
            "no call has succeeded after the faults, so the service may not recover from them; call it again once `is_healed` is true",
        );
    }
    with(|run| run.evidence.problems()).unwrap_or_default()
}
