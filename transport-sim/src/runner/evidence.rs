//! What a run has shown about a service on the core: that it has done any work, and that it works after the faults.

use std::collections::BTreeMap;
use std::time::Duration;

use super::recording::{warn, with};

/// A call that is cut off after this time, without a fault, has hung. A shorter one may only have had a short deadline.
const MIN_HANG: Duration = Duration::from_secs(1);
/// Fewer errors in a row may be what the test has asked for.
const MIN_ERRORS: u64 = 3;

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
    pub(crate) fn add(&mut self, was_calm: bool, outcome: Result<(), &str>) {
        self.calls += 1;
        match outcome {
            Ok(()) => {
                self.successes += 1;
                self.calm_successes += u64::from(was_calm);
            }
            Err(error) => {
                self.calm_errors += u64::from(was_calm);
                error.clone_into(&mut self.last_error);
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
        self.hung
            .values()
            .cloned()
            .chain(failing)
            .chain(idle)
            .collect()
    }
}

/// Tells the run whether the cluster has recovered, and no further fault may come.
#[doc(hidden)]
pub fn set_calm(is_calm: bool) {
    with(|run| run.evidence.is_calm = is_calm);
}

/// The reasons why the run has not shown that its service works. Call it after the test.
#[doc(hidden)]
pub fn service_problems() -> Vec<String> {
    let is_untried = |served: &Outcomes| served.successes > 0 && served.calm_successes == 0;
    if with(|run| is_untried(&run.evidence.served)) == Some(true) {
        warn(
            "no call has succeeded after the faults, so the service may not recover from them; call it again after `heal`",
        );
    }
    with(|run| run.evidence.problems()).unwrap_or_default()
}
