//! [`Cron`]: the times that a cron expression names in a time zone.
//!
//! The time zones are compiled in. So a machine needs no database of them, and a simulation does not depend on the machine.

use std::cmp::Ordering;

use croner::parser::{CronParser, FixedTimeRule, Year};
use croner::{CivilDateTime, CronDateTime, CronError, JobType, Resolution, Weekday};
use jiff::tz::{TimeZone, TimeZoneDatabase};
use jiff::{Timestamp, ZonedDateTime};

use crate::types::error::Error;
use crate::types::limits::{MAX_CRON_BYTES, MAX_CRON_YEARS};

/// Longer than the name of any time zone.
const MAX_ZONE_BYTES: usize = 64;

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

    /// Whether any date matches. Otherwise the library's search for a day would never reach [`Bounded`].
    fn has_date(&self) -> bool {
        let pattern = &self.pattern.pattern;
        // These 28 years have every calendar, and begin on a Saturday.
        let mut weekday = Weekday::from_days_from_sunday(6);
        for year in 2000..2028 {
            for (month, day) in (1..=12).flat_map(|month| (1..=31).map(move |day| (month, day))) {
                // It fails for a day that the month does not have.
                if let Ok(is_match) = pattern.day_match(year, month, day, weekday) {
                    if is_match && pattern.month_match(month).unwrap_or(false) {
                        return true;
                    }
                    weekday = weekday.shift(1);
                }
            }
        }
        false
    }

    /// The first time after `after_ms`, unless there is none for [`MAX_CRON_YEARS`].
    pub(crate) fn next_ms(&self, after_ms: u64) -> Option<u64> {
        if !self.has_date() {
            return None;
        }
        let time = timestamp(after_ms)?.to_zoned_datetime(self.zone.clone());
        let last_year = i32::from(time.year()) + i32::from(MAX_CRON_YEARS);
        let start = Bounded { time, last_year };
        let next = self.pattern.find_next_occurrence(&start, false).ok()?;
        u64::try_from(next.time.timestamp().as_millisecond()).ok()
    }
}

/// Rounds down to a second.
fn timestamp(ms: u64) -> Option<Timestamp> {
    Timestamp::from_second(i64::try_from(ms / 1_000).ok()?).ok()
}

/// Ends a search after a year. The library would search until the year 5000, which can block a thread for seconds.
#[derive(Clone)]
struct Bounded {
    time: ZonedDateTime,
    last_year: i32,
}

impl Bounded {
    fn at(&self, time: ZonedDateTime) -> Self {
        let last_year = self.last_year;
        Self { time, last_year }
    }
}

impl CronDateTime for Bounded {
    fn to_civil(&self) -> CivilDateTime {
        self.time.to_civil()
    }

    fn civil_weekday(&self) -> Weekday {
        self.time.civil_weekday()
    }

    fn resolve_civil(&self, civil: CivilDateTime) -> Result<Resolution<Self>, CronError> {
        if civil.year() > self.last_year {
            return Err(CronError::TimeSearchLimitExceeded);
        }
        Ok(match self.time.resolve_civil(civil)? {
            Resolution::Single(time) => Resolution::Single(self.at(time)),
            Resolution::Ambiguous(a, b) => Resolution::Ambiguous(self.at(a), self.at(b)),
            Resolution::Gap => Resolution::Gap,
        })
    }

    fn checked_add_seconds(&self, seconds: i64) -> Option<Self> {
        Some(self.at(self.time.checked_add_seconds(seconds)?))
    }

    fn cmp_instant(&self, other: &Self) -> Ordering {
        self.time.cmp_instant(&other.time)
    }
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
            assert_eq!(Cron::parse(expression, "UTC").unwrap().has_date(), has_date);
        }
        let start = Bounded {
            time: Timestamp::UNIX_EPOCH.to_zoned_datetime(TimeZone::UTC),
            last_year: 1987,
        };
        let next = leap_monday.pattern.find_next_occurrence(&start, false);
        assert!(next.is_err(), "it is in 1988");
    }
}
