//! Whether the store works, for requests that should fail quickly and for the log.

use std::time::Duration;

use funk::time::Time;

/// How long a request waits for a store that fails. Longer than an election, which the log store must ride out.
pub(crate) const OUTAGE_TIMEOUT: Duration = Duration::from_secs(2);
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(crate) struct Health {
    /// Since when every request has failed, and the last reason.
    failing: Option<(Time, String)>,
    /// Whether more than one has. A single timeout is no outage, however long it took.
    is_repeated: bool,
    /// When a single failure was last reported, and when an outage.
    reported_at: [Option<Time>; 2],
    /// Whether the current outage was reported.
    is_reported: bool,
}

/// What to log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Report {
    Failure,
    Outage,
}

impl Health {
    /// Returns whether this ends an outage that was reported.
    pub(crate) fn succeeded(&mut self) -> bool {
        self.failing = None;
        std::mem::take(&mut self.is_reported)
    }

    pub(crate) fn failed(&mut self, reason: String, begun: Time, now: Time) -> Option<Report> {
        let since = self.failing.as_ref().map_or(begun, |(since, _)| *since);
        self.is_repeated = self.failing.replace((since, reason)).is_some();
        let report = if now.since(since) >= OUTAGE_TIMEOUT {
            Report::Outage
        } else {
            Report::Failure
        };
        let reported_at = &mut self.reported_at[report as usize];
        if reported_at.is_some_and(|at| now.since(at) < WARNING_INTERVAL) {
            return None;
        }
        *reported_at = Some(now);
        self.is_reported |= report == Report::Outage;
        Some(report)
    }

    /// Why the last request failed, if it did.
    pub(crate) fn reason(&self) -> Option<&str> {
        self.failing.as_ref().map(|(_, reason)| reason.as_str())
    }

    /// The same, if the store has been failing for so long that requests should not wait.
    pub(crate) fn outage(&self, now: Time) -> Option<&str> {
        let (since, reason) = self.failing.as_ref()?;
        (self.is_repeated && now.since(*since) >= OUTAGE_TIMEOUT).then_some(reason)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_between_successes_are_reported_but_are_no_outage() {
        let (mut health, at) = (Health::default(), |s| {
            Time::default() + Duration::from_secs(s)
        });
        let fail = |health: &mut Health, s| health.failed("no".to_owned(), at(s), at(s));
        assert_eq!(fail(&mut health, 0), Some(Report::Failure));
        assert!(!health.succeeded());
        assert_eq!(fail(&mut health, 5), None);
        assert_eq!(health.outage(at(8)), None);
        assert_eq!(fail(&mut health, 8), Some(Report::Outage));
        assert_eq!(fail(&mut health, 9), None);
        assert_eq!(health.outage(at(9)), Some("no"));
        assert!(health.succeeded());
    }
}
