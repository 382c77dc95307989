//! [`Landmarks`]: the parallel steps and waits that a replay must reach before a new one may begin (rule W31).

use std::collections::BTreeSet;

use crate::format::position::Branches;

/// The first half of these stays, and the second half has the latest ones.
const MAX_LANDMARKS: usize = 16;
/// How long the first attempt holds a call back. Each failure of the job doubles that.
const FIRST_HOLD_MS: u64 = 5_000;
const MAX_DOUBLINGS: u32 = 10;

impl Branches {
    /// Returns whether the name is new.
    pub(super) fn add(&mut self, name: &str) -> bool {
        if self.names.iter().any(|own| own == name) {
            return false;
        }
        if self.names.len() >= MAX_LANDMARKS {
            self.names.remove(MAX_LANDMARKS / 2);
            self.passed -= usize::from(self.passed > MAX_LANDMARKS / 2);
        }
        self.names.push(name.to_owned());
        true
    }

    /// Keeps only those that have come after the position. Returns whether there were others.
    pub(super) fn forget_passed(&mut self) -> bool {
        let passed = std::mem::take(&mut self.passed).min(self.names.len());
        self.names.drain(..passed).count() > 0
    }
}

#[derive(Default)]
pub(super) struct Landmarks {
    /// Those that the attempt has yet to reach: before the position, and after it.
    earlier: BTreeSet<String>,
    later: BTreeSet<String>,
    /// The calls that were told to ask again.
    held: BTreeSet<String>,
    /// The first such reply since the attempt has last reached a landmark.
    held_since_ms: Option<u64>,
    failures: u32,
}

impl Landmarks {
    pub(super) fn new(stored: &Branches, failures: u32) -> Self {
        let names = stored.names.iter().cloned();
        Self {
            earlier: names.clone().take(stored.passed).collect(),
            later: names.skip(stored.passed).collect(),
            failures,
            ..Self::default()
        }
    }

    pub(super) fn unreached(&self) -> impl Iterator<Item = &String> {
        self.later.iter().chain(&self.earlier)
    }

    pub(super) fn is_unreached(&self, name: &str) -> bool {
        self.later.contains(name) || self.earlier.contains(name)
    }

    /// Whether a new call must wait, although the position is reached.
    ///
    /// New code may have removed a step before the position. That matters only if a new call has come in its place.
    pub(super) fn lie_ahead(&self) -> bool {
        !self.later.is_empty() || !(self.held.is_empty() || self.earlier.is_empty())
    }

    pub(super) fn reach(&mut self, name: &str) {
        if self.later.remove(name) || self.earlier.remove(name) {
            self.held_since_ms = None;
        }
    }

    /// The attempt has reached something new, so nothing waits for the others.
    pub(super) fn abandon(&mut self) {
        self.earlier.clear();
        self.later.clear();
    }

    /// Returns `false` if calls have waited for too long.
    pub(super) fn hold(&mut self, name: &str, now_ms: u64) -> bool {
        self.held.insert(name.to_owned());
        let since_ms = *self.held_since_ms.get_or_insert(now_ms);
        now_ms.saturating_sub(since_ms) < FIRST_HOLD_MS << self.failures.min(MAX_DOUBLINGS)
    }

    pub(super) fn release(&mut self, name: &str) {
        self.held.remove(name);
    }

    pub(super) fn is_held(&self, name: &str) -> bool {
        self.held.contains(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn w31_the_first_and_the_latest_branches_are_kept() {
        let mut branches = Branches::default();
        for number in 0..100 {
            branches.add(&number.to_string());
            if number == 95 {
                branches.passed = branches.names.len();
            }
        }
        let expected = (0..8).chain(92..100).map(|number| number.to_string());
        assert_eq!(branches.names, Vec::from_iter(expected));
        assert!(branches.forget_passed());
        assert_eq!(branches.names, ["96", "97", "98", "99"]);
    }

    #[test]
    fn w31_a_slow_branch_gets_more_time_after_each_failure() {
        for (failures, has_time) in [(0, false), (1, false), (2, true)] {
            let mut landmarks = Landmarks::new(&Branches::default(), failures);
            assert!(landmarks.hold("new", 1_000));
            assert_eq!(landmarks.hold("new", 16_000), has_time);
        }
    }
}
