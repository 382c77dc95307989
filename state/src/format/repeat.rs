//! [`Repetition`]: how a timer repeats, and when it is due next (rule E27).

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::format::record::{Content, Timer};
use crate::later;
use crate::mutants::{Mutant, mutated};
use crate::types::cron::Cron;
use crate::types::error::Error;
use crate::types::limits::{MAX_CRON_YEARS, MIN_TIMER_INTERVAL};

/// The start of 2025. Whether an expression ever matches is tested from here, which needs no clock.
const REFERENCE_MS: u64 = 1_735_689_600_000;

/// Encoded by position: append only.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Rule {
    Every { interval_ms: u64 },
    Cron { expression: String, zone: String },
}

fn never_matches(expression: &str) -> Error {
    Error::invalid(format!(
        "the cron expression {expression:?} matches no time in {MAX_CRON_YEARS} years; check its day and month"
    ))
}

impl Rule {
    /// Checks an expression. Its white space and the case of the zone's name make no other rule.
    pub(crate) fn cron(expression: &str, zone: &str) -> Result<Self, Error> {
        let cron = Cron::parse(expression, zone)?;
        cron.next_ms(REFERENCE_MS)
            .ok_or_else(|| never_matches(expression))?;
        Ok(Self::Cron {
            expression: Vec::from_iter(expression.split_whitespace()).join(" "),
            zone: cron.zone().to_owned(),
        })
    }

    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Every { .. } => 0,
            Self::Cron { expression, zone } => expression.len() + zone.len(),
        }
    }
}

fn check_interval(interval_ms: u64) -> Result<(), Error> {
    if Duration::from_millis(interval_ms) >= MIN_TIMER_INTERVAL {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "a timer's interval is {interval_ms} ms; it must be at least {MIN_TIMER_INTERVAL:?}"
    )))
}

/// Invariant: the record has a timer of the same name.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Repetition {
    pub(crate) rule: Rule,
    /// When the timer is due, or was before it failed.
    pub(crate) planned_ms: u64,
    /// The zone's offset from UTC at that time, according to the node that planned it. 0 for an interval.
    pub(crate) offset_s: i32,
}

impl Repetition {
    pub(crate) fn at(rule: Rule, planned_ms: u64) -> Result<Self, Error> {
        let offset_s = match &rule {
            Rule::Every { interval_ms } => check_interval(*interval_ms).map(|()| 0)?,
            Rule::Cron { expression, zone } => Cron::parse(expression, zone)?.offset_s(planned_ms),
        };
        Ok(Self {
            rule,
            planned_ms,
            offset_s,
        })
    }

    /// The first time that follows both this one and `now_ms`, if there is one. Fails if this build cannot read the rule.
    fn next(&self, now_ms: u64) -> Result<Option<Self>, Error> {
        let mut after_ms = match mutated(Mutant::MissedTimesAllFire) {
            true => self.planned_ms,
            false => self.planned_ms.max(now_ms),
        };
        let next = match &self.rule {
            Rule::Every { interval_ms } => {
                check_interval(*interval_ms)?;
                let last_ms = after_ms - (after_ms - self.planned_ms) % interval_ms;
                Some((later(last_ms, Duration::from_millis(*interval_ms)), 0))
            }
            Rule::Cron { expression, zone } => {
                let cron = Cron::parse(expression, zone)?;
                if cron.has_fixed_times() && !mutated(Mutant::ChangedZoneFiresTwice) {
                    // By this node's time zones, the time of day that has just fired may still be ahead.
                    let shift_s =
                        i64::from(self.offset_s) - i64::from(cron.offset_s(self.planned_ms));
                    after_ms = after_ms.max(self.planned_ms.saturating_add_signed(shift_s * 1_000));
                }
                cron.next_ms(after_ms).map(|ms| (ms, cron.offset_s(ms)))
            }
        };
        Ok(next.map(|(planned_ms, offset_s)| Self {
            rule: self.rule.clone(),
            planned_ms,
            offset_s,
        }))
    }
}

impl Content {
    /// Sets a timer that fires once.
    pub(crate) fn set_timer(&mut self, name: &str, due_ms: u64) {
        self.cancel_timer(name);
        self.timers.insert(name.to_owned(), Timer::at(due_ms));
    }

    /// Returns whether it was set.
    pub(crate) fn cancel_timer(&mut self, name: &str) -> bool {
        if self.head().repeats.contains_key(name) {
            self.edit_head(|head| head.repeats.remove(name));
        }
        self.set_firing(name, None);
        self.timers.remove(name).is_some()
    }

    /// Sets or removes what identifies the next firing of a timer (rule E28).
    pub(crate) fn set_firing(&mut self, name: &str, firing: Option<u64>) {
        if self.head().firings.get(name) != firing.as_ref() && !mutated(Mutant::FiringUnnamed) {
            self.edit_head(|head| match firing {
                Some(firing) => head.firings.insert(name.to_owned(), firing),
                None => head.firings.remove(name),
            });
        }
    }

    /// Sets a timer that repeats. Returns `false` and changes nothing if it has this rule already.
    pub(crate) fn repeat_timer(
        &mut self,
        name: &str,
        rule: &Rule,
        now_ms: u64,
    ) -> Result<bool, Error> {
        let old = self.head().repeats.get(name);
        if old.is_some_and(|old| old.rule == *rule) && !mutated(Mutant::SameRulePostpones) {
            return Ok(false);
        }
        let first = Repetition::at(rule.clone(), now_ms)?.next(now_ms)?;
        let ended = || {
            Error::invalid("the cron expression matches no future time; check its day and month")
        };
        self.plan(name, first.ok_or_else(ended)?);
        Ok(true)
    }

    /// Removes a timer that fires, or sets it for its next time.
    pub(crate) fn advance_timer(&mut self, name: &str, now_ms: u64) -> Result<(), Error> {
        let repetition = self.head().repeats.get(name);
        let next = repetition.map_or(Ok(None), |repetition| repetition.next(now_ms))?;
        match next.filter(|_| !mutated(Mutant::RepeatingTimerEnds)) {
            Some(next) => self.plan(name, next),
            None => _ = self.cancel_timer(name),
        }
        Ok(())
    }

    fn plan(&mut self, name: &str, repetition: Repetition) {
        let timer = Timer::at(repetition.planned_ms);
        self.set_firing(name, None);
        self.timers.insert(name.to_owned(), timer);
        self.edit_head(|head| head.repeats.insert(name.to_owned(), repetition));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::record::Record;
    use crate::types::error::ErrorKind;

    const HOUR_MS: u64 = 3_600_000;

    fn fire(content: &mut Content, now_ms: u64) -> u64 {
        content.advance_timer("t", now_ms).unwrap();
        content.timers["t"].due_ms
    }

    #[test]
    fn golden_bytes() {
        let mut record = Record::default();
        let every = Rule::Every { interval_ms: 20 };
        let cron = Rule::cron(" 0  1 * * * ", "etc/gmt-1").unwrap();
        record.content.repeat_timer("a", &every, 5).unwrap();
        record.content.repeat_timer("b", &cron, 5).unwrap();
        let golden = b"\x01\0\x02\x01a\x19\0\x01b\x80\xb8\x99\x29\0\0\x01\0\0\0\0\
            \x14\x24\x02\x01a\0\x14\x19\0\x01b\x01\x090 1 * * *\x09Etc/GMT-1\x80\xb8\x99\x29\xa0\x38";
        assert_eq!(record.encode().unwrap(), &golden[..]);
        assert_eq!(Record::decode(golden), Ok(record));
    }

    #[test]
    fn e27_an_interval_keeps_its_phase_and_never_goes_back() {
        let mut content = Content::default();
        let rule = Rule::Every { interval_ms: 100 };
        content.repeat_timer("t", &rule, 7).unwrap();
        let nows = [107, 250, 1_007, 0];
        assert_eq!(
            nows.map(|now| fire(&mut content, now)),
            [207, 307, 1_107, 1_207]
        );
        content.set_timer("t", 5);
        content.advance_timer("t", 5).unwrap();
        assert!(content.is_empty());
    }

    /// The node that planned 09:00 had Lagos an hour further east or west than this one has.
    #[test]
    fn e27_a_time_of_day_fires_once_although_nodes_disagree_about_its_zone() {
        for offset_h in [0, 1, 2] {
            let mut content = Content::default();
            let planned_ms = REFERENCE_MS + (9 - offset_h) * HOUR_MS;
            let repetition = Repetition {
                rule: Rule::cron("0 9 * * *", "Africa/Lagos").unwrap(),
                planned_ms,
                offset_s: offset_h as i32 * 3_600,
            };
            content.plan("t", repetition);
            assert_eq!(
                fire(&mut content, planned_ms),
                REFERENCE_MS + (24 + 8) * HOUR_MS
            );
        }
    }

    #[test]
    fn e27_a_timer_whose_rule_this_node_cannot_read_fails_and_stays() {
        let unknown = Rule::Cron {
            expression: "@daily".to_owned(),
            zone: "Mars/Olympus".to_owned(),
        };
        for rule in [unknown, Rule::Every { interval_ms: 0 }] {
            let mut content = Content::default();
            let repetition = Repetition {
                rule,
                planned_ms: 1,
                offset_s: 0,
            };
            content.plan("t", repetition);
            let before = content.clone();
            assert!(content.advance_timer("t", 1).is_err());
            assert_eq!(content, before);
        }
    }

    #[test]
    fn a_wrong_expression_or_zone_is_rejected() {
        for (expression, zone, text) in [
            ("", "UTC", "cannot be read"),
            ("* * * *", "UTC", "cannot be read"),
            ("60 * * * *", "UTC", "cannot be read"),
            ("*/0 * * * *", "UTC", "cannot be read"),
            ("0 0 0 1 1 * 2030", "UTC", "cannot be read"),
            ("@reboot", "UTC", "cannot be read"),
            ("0 0 30 2 *", "UTC", "matches no time"),
            // Always in the hour that is skipped.
            ("*/5 2 * 3 SUN#2", "America/New_York", "matches no time"),
            ("@daily", "", "no time zone"),
            ("@daily", "+02:00", "no time zone"),
            ("@daily", "Etc/Unknown", "no time zone"),
        ] {
            let error = Rule::cron(expression, zone).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Invalid);
            assert!(error.to_string().contains(text), "{error}");
        }
        let long = format!("{}0 * * * *", "0,".repeat(200));
        assert_eq!(
            Rule::cron(&long, "UTC").unwrap_err().kind(),
            ErrorKind::TooLarge
        );
    }
}
