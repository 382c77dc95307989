//! The lease as its holder sees it (rules L1, L3 and S6).

use crate::engine::io::LeaseView;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::LogIndex;
use crate::types::time::Time;

/// Maximum number of grants that wait for their map to be applied. Every ping brings a new one, so more are never useful.
const MAX_UNAPPLIED: usize = 16;

/// A grant that was accepted but has not taken effect.
#[derive(Debug)]
struct UnappliedGrant {
    until: Time,
    map: LogIndex,
}

/// This node's lease.
///
/// Invariant: `view.generation` increases whenever an expired lease is renewed.
#[derive(Debug, Default)]
pub(crate) struct Lease {
    view: LeaseView,
    unapplied: Vec<UnappliedGrant>,
}

impl Lease {
    pub(crate) fn view(&self) -> LeaseView {
        self.view
    }

    pub(crate) fn is_valid(&self, now: Time) -> bool {
        now < self.view.until
    }

    /// Accepts a grant that is valid until `until`. It takes effect once proposal `map` or a later one is applied (rule L1).
    pub(crate) fn grant(&mut self, now: Time, until: Time, map: LogIndex, applied: LogIndex) {
        if applied >= map || mutated(Mutant::GrantCountsAtOnce) {
            return self.extend(now, until);
        }
        if self.unapplied.len() == MAX_UNAPPLIED {
            self.unapplied.remove(0);
        }
        self.unapplied.push(UnappliedGrant { until, map });
    }

    /// A proposal was applied: the grants that waited for it take effect.
    pub(crate) fn applied(&mut self, now: Time, applied: LogIndex) {
        let counting = self
            .unapplied
            .iter()
            .filter(|grant| grant.map <= applied)
            .map(|grant| grant.until)
            .max();
        self.unapplied.retain(|grant| grant.map > applied);
        if let Some(until) = counting {
            self.extend(now, until);
        }
    }

    /// Extends the lease; never shortens it. Renewing an expired lease starts a new generation (rule S6).
    pub(crate) fn extend(&mut self, now: Time, until: Time) {
        if until <= self.view.until || until <= now {
            return;
        }
        if !self.is_valid(now) && !mutated(Mutant::RenewalRevivesLapsed) {
            self.view.generation += 1;
        }
        self.view.until = until;
    }

    /// Shortens the lease to at most `until`, and drops the grants that have not taken effect.
    pub(crate) fn cap(&mut self, until: Time) {
        self.view.until = self.view.until.min(until);
        if !mutated(Mutant::WaitingGrantsKept) {
            self.unapplied.clear();
        }
    }

    /// `applied` is the latest proposal that the node has applied.
    pub(crate) fn check_invariants(&self, applied: LogIndex) {
        assert!(
            self.view.generation > 0 || self.view.until == Time::default(),
            "S6: a lease has no generation"
        );
        assert!(
            self.unapplied.len() <= MAX_UNAPPLIED,
            "too many grants wait"
        );
        assert!(
            self.unapplied.iter().all(|grant| grant.map > applied),
            "L1: a grant waits for a map that is applied"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn l1_a_grant_counts_only_once_its_map_is_applied() {
        let mut lease = Lease::default();
        lease.grant(Time(10), Time(100), LogIndex(5), LogIndex(4));
        assert!(!lease.is_valid(Time(11)));
        lease.applied(Time(12), LogIndex(5));
        assert!(lease.is_valid(Time(99)));
        assert!(!lease.is_valid(Time(100)));
    }

    #[test]
    fn l1_an_earlier_grant_stands_while_a_later_one_waits() {
        let mut lease = Lease::default();
        lease.grant(Time(10), Time(100), LogIndex(0), LogIndex(4));
        lease.grant(Time(20), Time(200), LogIndex(9), LogIndex(4));
        assert_eq!(lease.view().until, Time(100));
    }

    #[test]
    fn s6_a_renewal_after_a_lapse_is_another_generation() {
        let mut lease = Lease::default();
        lease.extend(Time(0), Time(100));
        let before = lease.view().generation;
        lease.extend(Time(50), Time(150));
        assert_eq!(lease.view().generation, before, "renewed in time");
        lease.extend(Time(150), Time(250));
        assert_ne!(lease.view().generation, before, "lapsed between");
    }

    #[test]
    fn a_grant_that_has_run_out_is_worth_nothing() {
        let mut lease = Lease::default();
        lease.extend(Time(100), Time(100));
        assert!(!lease.is_valid(Time(99)));
    }
}
