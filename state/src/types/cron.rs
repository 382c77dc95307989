//! [`Cron`]: the times that a cron expression names in a time zone.
//!
//! The time zones are compiled in. So a machine needs no database of them, and a simulation does not depend on the machine.

use croner::parser::{CronParser, FixedTimeRule, Year};
use croner::{JobType, Weekday};
use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone, TimeZoneDatabase};

use crate::types::error::Error;
use crate::types::limits::{MAX_CRON_BYTES, MAX_CRON_YEARS};

/// Longer than the name of any time zone.
const MAX_ZONE_BYTES: usize = 64;

const DAY_S: i64 = 86_400;

pub(crate) struct Cron {
    pattern: croner::Cron,
    zone: TimeZone,
}

impl Cron {
    pub(crate) fn parse(expression: &str, zone: &str) -> Result<Self, Error> {
        let what = "the length of a cron expression in bytes";
        Error::check_size(what, expression.len(), MAX_CRON_BYTES)?;
        let what = "the length of a time zone's name in bytes";
        Error::check_size(what, zone.len(), MAX_ZONE_BYTES)?;
        let parser = CronParser::builder()
            .year(Year::Disallowed)
            .sloppy_ranges(true)
            .fixed_time_rule(FixedTimeRule::NoWildcard);
        let pattern = parser.build().parse(expression).map_err(|error| {
            Error::invalid(format!(
                "the cron expression {expression:?} cannot be read ({error}); write minute, hour, day, month and weekday, as in \"30 9 * * MON-FRI\""
            ))
        })?;
        let found = TimeZoneDatabase::bundled().get(zone).ok();
        let zone = found.filter(|zone| !zone.is_unknown()).ok_or_else(|| {
            Error::invalid(format!(
                "this build knows no time zone {zone:?}; use a name such as \"Europe/Berlin\" or \"UTC\""
            ))
        })?;
        Ok(Self { pattern, zone })
    }

    /// The zone's name as the database spells it.
    pub(crate) fn zone(&self) -> &str {
        self.zone.iana_name().unwrap_or("UTC")
    }

    /// Whether it names times of day, each of which occurs once a day however the clocks change.
    pub(crate) fn has_fixed_times(&self) -> bool {
        self.pattern.determine_job_type() == JobType::FixedTime
    }

    /// How far the zone is ahead of UTC at a time, in seconds.
    pub(crate) fn offset_s(&self, at_ms: u64) -> i32 {
        timestamp(at_ms).map_or(0, |at| self.zone.to_offset(at).seconds())
    }

    /// The first matching second of a day, from this one on.
    fn next_in_day(&self, from: u32) -> Option<u32> {
        let pattern = &self.pattern.pattern;
        let mut second = from;
        while i64::from(second) < DAY_S {
            let unit = if !pattern.hour_match(second / 3_600).ok()? {
                3_600
            } else if !pattern.minute_match(second / 60 % 60).ok()? {
                60
            } else if !pattern.second_match(second % 60).ok()? {
                1
            } else {
                return Some(second);
            };
            second = (second + 1).next_multiple_of(unit);
        }
        None
    }

    /// The first match in a range of local times, which count the seconds since 1970 as the zone's clocks show them.
    fn next_local(&self, mut from: i64, end: i64) -> Option<i64> {
        let pattern = &self.pattern.pattern;
        while from < end {
            let day = from.div_euclid(DAY_S);
            let date = Offset::UTC
                .to_datetime(Timestamp::from_second(from).ok()?)
                .date();
            if !pattern.month_match(date.month() as u32).ok()? {
                from = (day + i64::from(date.days_in_month() - date.day()) + 1) * DAY_S;
                continue;
            }
            // 1970 began on a Thursday.
            let weekday = Weekday::from_days_from_sunday((day + 4).rem_euclid(7) as _);
            if pattern
                .day_match(
                    date.year().into(),
                    date.month() as u32,
                    date.day() as u32,
                    weekday,
                )
                .ok()?
                && let Some(second) = self.next_in_day((from - day * DAY_S) as u32)
            {
                return Some(day * DAY_S + i64::from(second)).filter(|found| *found < end);
            }
            from = (day + 1) * DAY_S;
        }
        None
    }

    /// The first time after `after_ms`, unless there is none for [`MAX_CRON_YEARS`].
    ///
    /// It searches from one change of the clocks to the next, so it examines each day once. Croner's own search tries each second of a
    /// gap, and loses a time in a gap that ends at midnight.
    pub(crate) fn next_ms(&self, after_ms: u64) -> Option<u64> {
        let first = timestamp(after_ms)?.as_second() + 1;
        let last = first + i64::from(MAX_CRON_YEARS) * 366 * DAY_S;
        // It starts earlier, because `first` may be in a repeated hour.
        let earlier = Timestamp::from_second(first - 2 * DAY_S).ok()?;
        let mut changes = self
            .zone
            .following(earlier)
            .map(|change| change.timestamp().as_second());
        let mut start = earlier.as_second();
        let mut shown_before = None;
        while start < last {
            let end = changes.next().unwrap_or(last);
            let offset = i64::from(
                self.zone
                    .to_offset(Timestamp::from_second(start).ok()?)
                    .seconds(),
            );
            // Times of day continue where the clocks were before the change, so none is skipped or repeated.
            let mut from = shown_before
                .filter(|_| self.has_fixed_times())
                .unwrap_or(start + offset);
            if first > start {
                from = from.max(first + offset);
            }
            if let Some(local) = self.next_local(from, end + offset) {
                return u64::try_from((local - offset).max(start) * 1_000).ok();
            }
            shown_before = Some(end + offset);
            start = end;
        }
        None
    }
}

/// Rounds down to a second.
fn timestamp(ms: u64) -> Option<Timestamp> {
    Timestamp::from_second(i64::try_from(ms / 1_000).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The next times in Berlin, in UTC and without the year.
    fn times<const N: usize>(expression: &str, after: &str) -> [String; N] {
        let cron = Cron::parse(expression, "Europe/Berlin").unwrap();
        let mut ms = after.parse::<Timestamp>().unwrap().as_millisecond() as u64;
        [(); N].map(|()| {
            ms = cron.next_ms(ms).unwrap();
            assert_eq!(ms % 1_000, 0);
            timestamp(ms).unwrap().to_string()[5..16].to_owned()
        })
    }

    #[test]
    fn a_time_of_day_occurs_once_when_the_clocks_change() {
        // 02:30 is skipped on 30 March, and repeated on 26 October.
        assert_eq!(
            times("30 2 * * *", "2025-03-29T00:00:00.5Z"),
            ["03-29T01:30", "03-30T01:00", "03-31T00:30"]
        );
        assert_eq!(
            times("30 2,14 * * *", "2025-10-26T00:00:00Z"),
            ["10-26T00:30", "10-26T13:30", "10-27T01:30"]
        );
    }

    #[test]
    fn a_wildcard_keeps_its_pace_when_the_clocks_change() {
        assert_eq!(
            times("30 * * * *", "2025-03-30T00:00:00Z"),
            ["03-30T00:30", "03-30T01:30", "03-30T02:30"]
        );
        assert_eq!(
            times("30 * * * *", "2025-10-26T00:00:00Z"),
            ["10-26T00:30", "10-26T01:30", "10-26T02:30"]
        );
    }

    #[test]
    fn the_syntax_is_that_of_the_manual() {
        for (expression, next) in [
            ("30 9 * * MON-FRI", "01-06T08:30"),
            ("0 5/20 * * * *", "01-04T12:05"),
            ("@daily", "01-04T23:00"),
            ("0 9 L * *", "01-31T08:00"),
            ("0 9 * * FRI#2", "01-10T08:00"),
            ("0 9 20 * 7", "01-05T08:00"),
        ] {
            assert_eq!(times(expression, "2025-01-04T12:00:00Z"), [next]);
        }
    }

    #[test]
    fn a_search_is_bounded_but_finds_the_rarest_day() {
        let year_ms = |year: u64| (year - 1970) * 31_556_952_000;
        let leap_monday = Cron::parse("0 0 29 2 +MON", "UTC").unwrap();
        assert_eq!(
            leap_monday
                .next_ms(year_ms(2073))
                .map(|ms| ms / year_ms(1971) + 1970),
            Some(2112)
        );
        assert_eq!(leap_monday.next_ms(u64::MAX), None);
        for (expression, has_date) in [("0 0 1 * +FRI#2", false), ("0 0 8 * +FRI#2", true)] {
            assert_eq!(
                Cron::parse(expression, "UTC").unwrap().next_ms(0).is_some(),
                has_date
            );
        }
        let only_gaps = Cron::parse("* * 1-2 * 3 0L", "Antarctica/Troll").unwrap();
        assert_eq!(only_gaps.next_ms(year_ms(2025)), None);
    }

    #[test]
    fn a_time_in_a_gap_before_midnight_fires_at_midnight() {
        let ms = |time: &str| time.parse::<Timestamp>().unwrap().as_millisecond() as u64;
        let cron = Cron::parse("30 23 * * SAT", "America/Nuuk").unwrap();
        let gap = ms("2025-03-30T01:00:00Z");
        assert_eq!(
            [gap - 86_400_000, gap - 1].map(|ms| cron.next_ms(ms)),
            [Some(gap); 2]
        );
        assert_eq!(cron.next_ms(gap), Some(ms("2025-04-06T00:30:00Z")));
    }

    #[test]
    fn the_search_agrees_with_croner_through_a_year() {
        for zone in [
            "Europe/Berlin",
            "Australia/Lord_Howe",
            "America/New_York",
            "Asia/Kolkata",
        ] {
            for expression in [
                "15 1,2,3 * * *",
                "*/25 1-3 * * SUN",
                "7 0 9 L * *",
                "0 0 15W * *",
                "0 9 1 * SUN",
            ] {
                let cron = Cron::parse(expression, zone).unwrap();
                let mut time = "2025-01-01T00:00:00Z"
                    .parse::<Timestamp>()
                    .unwrap()
                    .to_zoned_datetime(cron.zone.clone());
                while time.year() < 2026 {
                    let ours = cron.next_ms(time.timestamp().as_millisecond() as u64);
                    time = cron.pattern.find_next_occurrence(&time, false).unwrap();
                    assert_eq!(
                        ours.and_then(timestamp),
                        Some(time.timestamp()),
                        "{expression} in {zone}"
                    );
                }
            }
        }
    }
}
