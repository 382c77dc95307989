//! What a run has shown about a service on the core: that it has done any work, and that it works after the faults.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::recording::{warn, with};

/// A call that is cut off after this time, without a fault, has hung. A shorter one may only have had a short deadline.
const MIN_HANG: Duration = Duration::from_secs(1);
/// Fewer errors in a row may be what the test has asked for.
const MIN_ERRORS: u64 = 3;
/// The copies of a replicated state are compared for so many of the latest entries.
const MAX_COPIES: usize = 1_000;
/// How much of each copy a report shows.
const MAX_SHOWN_BYTES: usize = 200;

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
    /// By the index of an entry: the first node that has applied it, and that node's snapshot afterwards.
    copies: BTreeMap<u64, (String, Vec<u8>)>,
    have_copies_differed: bool,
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

    /// Describes the first difference between two copies.
    fn compare(&mut self, node: String, index: u64, snapshot: Vec<u8>) -> Option<String> {
        let Some((other, expected)) = self.copies.get(&index) else {
            self.copies.insert(index, (node, snapshot));
            if self.copies.len() > MAX_COPIES {
                self.copies.pop_first();
            }
            return None;
        };
        if have_same_bytes(expected, &snapshot)
            || std::mem::replace(&mut self.have_copies_differed, true)
        {
            return None;
        }
        let shown = |bytes: &[u8]| {
            bytes[..bytes.len().min(MAX_SHOWN_BYTES)]
                .escape_ascii()
                .to_string()
        };
        Some(format!(
            "the copies of the replicated state differ\nafter entry {index}, {other} had \"{}\" and {node} has \"{}\"\n`apply` must depend \
             only on the entries, and `restore` must replace the whole state",
            shown(expected),
            shown(&snapshot)
        ))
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

/// The order does not count, because that of a hash table differs between nodes.
fn have_same_bytes(one: &[u8], other: &[u8]) -> bool {
    let counts = |bytes: &[u8]| {
        let mut counts = [0_u32; 256];
        bytes
            .iter()
            .for_each(|byte| counts[usize::from(*byte)] += 1);
        counts
    };
    one == other || counts(one) == counts(other)
}

/// Records an error that no fault can cause. It fails the check of a service, and is a warning in any other test.
pub(super) fn add_defect(text: String) {
    warn(&text.replace('\n', "; "));
    with(|run| run.evidence.defects.insert(text));
}

pub(super) fn add_copy(index: u64, snapshot: Vec<u8>) {
    let difference = with(|run| {
        run.evidence
            .compare(run.runtimes.running_node()?, index, snapshot)
    });
    difference.flatten().into_iter().for_each(add_defect);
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
