//! Notices steps of the cluster's clock: rule A8.

use std::fmt;

use funk::time::Time;

use super::format_time;
use crate::later;
use crate::mutants::{Mutant, mutated};

/// Times that disagree by more than this show a step. Two nodes may be 20 s apart (rule E20), and a commit takes some time.
const MAX_SKEW_MS: u64 = 30_000;

/// What the cluster's clock has shown.
#[derive(Clone, Copy)]
pub(super) struct Reading {
    pub(super) time_ms: u64,
    /// When the archiver asked for it, by the archiver's clock that never steps.
    pub(super) asked_at: Time,
}

/// The clock has shown one time instead of another.
#[derive(Clone, Copy)]
pub(super) struct Step {
    pub(super) from_ms: u64,
    pub(super) to_ms: u64,
}

impl Step {
    /// The step back, if the archive is too far ahead of a time.
    pub(super) fn back(archived_ms: u64, time_ms: u64) -> Option<Self> {
        let is_step = archived_ms.saturating_sub(time_ms) > MAX_SKEW_MS;
        (is_step && !mutated(Mutant::ClockSetBackUnnoticed)).then_some(Self {
            from_ms: archived_ms,
            to_ms: time_ms,
        })
    }

    pub(super) fn is_back(self) -> bool {
        self.to_ms < self.from_ms
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [from, to] = [self.from_ms, self.to_ms].map(format_time);
        let verb = match self.is_back() {
            true => "gone back",
            false => "jumped ahead",
        };
        write!(f, "the cluster's clock has {verb} from {from} to {to}")
    }
}

impl Reading {
    /// The latest time that the cluster's clock can show by `now`, unless it has stepped.
    fn latest_ms(self, now: Time) -> u64 {
        later(self.time_ms, now.since(self.asked_at))
    }

    fn jump(self, now: Time, time_ms: u64) -> Option<Step> {
        let from_ms = self.latest_ms(now);
        let is_step = time_ms.saturating_sub(from_ms) > MAX_SKEW_MS;
        (is_step && !mutated(Mutant::ClockJumpUnnoticed)).then_some(Step {
            from_ms,
            to_ms: time_ms,
        })
    }

    /// Checks the next reading, which has arrived by `now`. `archived_ms` is the latest time in the archive.
    pub(super) fn check_next(self, now: Time, archived_ms: u64, time_ms: u64) -> Result<(), Step> {
        let step = self.jump(now, time_ms).or(Step::back(archived_ms, time_ms));
        step.map_or(Ok(()), Err)
    }

    /// The same for the time of a commit.
    pub(super) fn check_commit(
        self,
        now: Time,
        archived_ms: u64,
        time_ms: u64,
    ) -> Result<(), Step> {
        // While the archive is current, an old time means a slow commit. The next reading would show a step.
        match self.latest_ms(now).saturating_sub(archived_ms) > MAX_SKEW_MS {
            true => self.check_next(now, archived_ms, time_ms),
            false => self.jump(now, time_ms).map_or(Ok(()), Err),
        }
    }
}

/// The time with which a chain begins. It precedes the end of the last chain only if the clock has gone back.
pub(super) fn start_ms(archived_ms: u64, now_ms: u64, step: Option<Step>) -> u64 {
    let back = step.filter(|step| step.is_back());
    match back.or(Step::back(archived_ms, now_ms)) {
        Some(step) => step.to_ms.min(now_ms),
        None => archived_ms.max(now_ms),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 10_000_000;
    const NOW: Time = Time(0);
    const READING: Reading = Reading {
        time_ms: NOW_MS,
        asked_at: NOW,
    };

    #[test]
    fn a8_an_old_commit_shows_a_step_only_if_no_archiver_has_watched_the_clock() {
        assert!(READING.check_commit(NOW, NOW_MS, NOW_MS - 90_000).is_ok());
        let archived_ms = NOW_MS - 600_000;
        let step = READING.check_commit(NOW, archived_ms, archived_ms - 90_000);
        let start = start_ms(archived_ms, NOW_MS, step.err());
        assert_eq!(start, archived_ms - 90_000);
    }

    #[test]
    fn a8_the_skew_between_nodes_is_no_step() {
        for time_ms in [NOW_MS - 20_000, NOW_MS + 20_000] {
            assert!(READING.check_next(NOW, NOW_MS, time_ms).is_ok());
            assert_eq!(start_ms(NOW_MS, time_ms, None), NOW_MS.max(time_ms));
        }
    }
}
