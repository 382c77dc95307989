//! Times and durations as people write them. No zone is ever assumed, because the operator's, the pod's and the log's often differ.

use std::time::Duration;

use funk::runtime::Environment;
use jiff::civil::{Date, DateTime, Time};
use jiff::fmt::temporal::DateTimeParser;
use jiff::tz::{AmbiguousOffset, TimeZone, TimeZoneDatabase};
use jiff::{Span, SpanRelativeTo, Timestamp};

const FORMS: &str = "write a time like '2027-01-05 14:06:30 +01:00', 'yesterday 14:06 Europe/Berlin', '10 minutes ago' or 'latest'";
const TIMES_OF_DAY: [&str; 4] = ["%H:%M:%S%.f", "%H:%M", "%I:%M:%S %p", "%I:%M %p"];
const ZONES: &str = "end it with UTC, an offset like +01:00, or a name like Europe/Berlin";

/// Milliseconds since 1970, or `None` for the latest time of the archive.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct At(pub(super) Option<u64>);

pub(super) fn now_ms() -> u64 {
    Environment::current().wall_nanos() / 1_000_000
}

pub(super) fn at(text: &str) -> Result<At, String> {
    match text {
        "latest" => Ok(At(None)),
        _ => time_ms(text).map(|time_ms| At(Some(time_ms))),
    }
}

pub(in crate::state) fn time_ms(text: &str) -> Result<u64, String> {
    let time = parse(text.trim(), Timestamp::now())?;
    u64::try_from(time.as_millisecond()).map_err(|_| "it is before 1970".to_owned())
}

/// A day has 24 hours.
pub(in crate::state) fn duration(text: &str) -> Result<Duration, String> {
    let span = text.trim().parse::<Span>().ok();
    let signed = span.and_then(|span| span.to_duration(SpanRelativeTo::days_are_24_hours()).ok());
    let duration = signed.and_then(|signed| Duration::try_from(signed).ok());
    let advice =
        "write a positive duration like 30d, 12h or '90 minutes'; weeks are the largest unit";
    let positive = duration.filter(|duration| !duration.is_zero());
    positive.ok_or_else(|| advice.to_owned())
}

/// A duration after which data is deleted. Other backup tools read `1m` as a month.
pub(super) fn retention(text: &str) -> Result<Duration, String> {
    let (keep, lower) = (duration(text)?, text.to_ascii_lowercase());
    let mut units = lower.split(|c: char| !c.is_ascii_alphabetic());
    // After hours, and in the `PT1M` of ISO 8601, it can only mean minutes.
    match units.find(|unit| *unit == "m" || unit.starts_with('h') || unit.ends_with('t')) {
        Some("m") => Err("`m` can mean minutes or months: write `min` for minutes, or days such as 30d for a month".to_owned()),
        _ => Ok(keep),
    }
}

/// In words, and without rounding.
pub(in crate::state) fn spelled_out(mut ms: u64) -> String {
    let units = [
        ("day", 86_400_000),
        ("hour", 3_600_000),
        ("minute", 60_000),
        ("second", 1_000),
        ("millisecond", 1),
    ];
    let mut words = Vec::new();
    for (unit, unit_ms) in units {
        match ms / unit_ms {
            0 => {}
            1 => words.push(format!("1 {unit}")),
            count => words.push(format!("{count} {unit}s")),
        }
        ms %= unit_ms;
    }
    words.join(" ")
}

fn parse(text: &str, now: Timestamp) -> Result<Timestamp, String> {
    let lower = text.to_ascii_lowercase();
    if lower == "now" {
        return Ok(now);
    }
    if let Some(amount) = lower.strip_suffix(" ago") {
        let amount = match amount.split_once(' ') {
            Some(("a" | "an", unit)) => duration(&format!("1 {unit}")),
            _ => duration(amount),
        };
        return now.checked_sub(amount?).map_err(|error| error.to_string());
    }
    let number = text.strip_prefix('@').unwrap_or(text);
    let exact = match number.parse::<f64>() {
        // Without the @, a date like 2027010514 could pass for seconds.
        Ok(seconds) if number != text && seconds.is_finite() => {
            Timestamp::from_millisecond((seconds * 1e3).round() as i64).ok()
        }
        Ok(ms) if (1e12..1e13).contains(&ms) => Timestamp::from_millisecond(ms as i64).ok(),
        Ok(_) => return Err(format!("{FORMS}; seconds since 1970 begin with @")),
        Err(_) => text.parse().ok(),
    };
    exact.map_or_else(|| with_zone(&normalised(text), now), Ok)
}

/// A date and a time of day. The date may be `today`, `yesterday` or left out.
fn civil(text: &str, now: DateTime) -> Option<DateTime> {
    if let Ok(whole) = text.parse() {
        return Some(whole);
    }
    let text = text.to_ascii_lowercase();
    let (date, time) = match text.split_once(' ') {
        Some(("today", time)) => (now.date(), time),
        Some(("yesterday", time)) => (now.date().yesterday().ok()?, time),
        Some((date, time)) if date.contains('-') => (date.parse().ok()?, time),
        _ => (now.date(), &*text),
    };
    let mut times = TIMES_OF_DAY
        .iter()
        .flat_map(|form| Time::strptime(form, time));
    times.next().map(|time| date.to_datetime(time))
}

/// Rewrites what `date` and `date -R` print, and a Z after a time of day, as a date, a time and a zone.
fn normalised(text: &str) -> String {
    let words = Vec::from_iter(text.split_whitespace());
    let (date, rest) = match &words[..] {
        [name, day, month, year, rest @ ..] if name.ends_with(',') => ([*year, month, day], rest),
        [_, month, day, rest @ .., year] => ([*year, month, day], rest),
        _ => Default::default(),
    };
    match (
        Date::strptime("%Y %b %d", date.join(" ")),
        text.strip_suffix('Z'),
    ) {
        (Ok(date), _) => format!("{date} {}", rest.join(" ")),
        (_, Some(local)) => format!("{local} Z"),
        _ => words.join(" "),
    }
}

fn zone(name: &str) -> Option<TimeZone> {
    match &*name.to_ascii_uppercase() {
        "UTC" | "GMT" | "Z" => Some(TimeZone::UTC),
        _ if name.starts_with(['+', '-']) => DateTimeParser::new().parse_time_zone(name).ok(),
        // An abbreviation like CST has several meanings.
        _ if name.contains('/') => TimeZoneDatabase::bundled().get(name).ok(),
        _ => None,
    }
}

fn with_zone(text: &str, now: Timestamp) -> Result<Timestamp, String> {
    let is_civil = |text| civil(text, TimeZone::UTC.to_datetime(now)).is_some();
    let split = text.trim_end_matches(']').rsplit_once([' ', '[']);
    let (local, name) = split.map_or(("", ""), |(local, name)| (local.trim(), name));
    let Some(zone) = zone(name) else {
        return Err(match is_civil(text) || is_civil(local) {
            true => format!("it has no clear time zone: {ZONES}"),
            false => FORMS.to_owned(),
        });
    };
    // The parser of civil times would ignore a second zone.
    let has_offset =
        (local.split_once(':')).is_some_and(|(_, rest)| rest.contains(['+', '-', '[']));
    let local = civil(local, zone.to_datetime(now)).filter(|_| !has_offset);
    let time = zone.to_ambiguous_timestamp(local.ok_or(FORMS)?);
    match time.offset() {
        AmbiguousOffset::Fold { before, after } => Err(format!(
            "it is ambiguous, because that hour occurs twice in {name}: write the offset instead, {before} for the first or {after} for the second"
        )),
        AmbiguousOffset::Gap { .. } => Err(format!(
            "it does not exist, because the clocks in {name} skip that hour"
        )),
        AmbiguousOffset::Unambiguous { .. } => {
            time.unambiguous().map_err(|error| error.to_string())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Result<String, String> {
        parse(text, "2027-01-05T14:06:30Z".parse().unwrap()).map(|time| time.to_string())
    }

    #[test]
    fn many_forms_name_the_same_time() {
        for text in [
            "2027-01-05 14:06:30 +01:00",
            "2027-01-05 08:06:30 -0500",
            "2027-01-05 14:06:30+01",
            "2027-01-05T13:06:30.000Z",
            "2027-01-05 13:06:30 utc",
            "2027-01-05 14:06:30 Europe/Berlin",
            "2027-01-05T14:06:30[Europe/Berlin]",
            "8:06:30 America/New_York",
            "today 13:06:30 UTC",
            "yesterday 23:06:30 +10:00",
            "today 13:06:30Z",
            "1:06:30 pm UTC",
            "Tue Jan  5 13:06:30 UTC 2027",
            "Tue Jan  5 01:06:30 PM UTC 2027",
            "Tue, 05 Jan 2027 14:06:30 +0100",
            "60 minutes ago",
            "59m 60s ago",
            "An hour ago",
            "@1799154390",
            "1799154390000",
        ] {
            assert_eq!(
                parsed(text).as_deref(),
                Ok("2027-01-05T13:06:30Z"),
                "{text}"
            );
        }
        assert_eq!(duration("30d"), Ok(Duration::from_secs(30 * 86_400)));
    }

    #[test]
    fn an_unclear_time_is_never_guessed() {
        for (text, reason) in [
            ("2027-01-05 14:06:30", "time zone"),
            ("2027-01-05", "time zone"),
            ("14:06", "time zone"),
            ("Tue Jan  5 13:06:30 CST 2027", "time zone"),
            ("2027-01-05 14:06 EST", "time zone"),
            ("2027-01-05 14:06 UTC+1", "time zone"),
            ("2026-10-25 02:30 Europe/Berlin", "+02 for the first or +01"),
            ("2026-10-25T02:30[Europe/Berlin]", "twice"),
            ("2027-03-28 02:30 Europe/Berlin", "skip"),
            ("2027-01-05 14:06+03:00 UTC", "write a time"),
            ("01/05/2027 14:06 UTC", "write a time"),
            ("10 minutes", "write a time"),
            ("2027010514", "begin with @"),
            ("1 month ago", "duration"),
            ("-5m ago", "duration"),
            ("", "write a time"),
        ] {
            let error = parsed(text).expect_err(text);
            assert!(error.contains(reason), "{text}: {error}");
        }
        assert!(duration("30").is_err() && duration("0s").is_err());
    }

    #[test]
    fn a_retention_that_could_mean_months_is_rejected() {
        for text in ["1m", "6 m", "1.5m", "1d 1m", "1m30s"] {
            assert!(retention(text).unwrap_err().contains("months"), "{text}");
        }
        for text in ["1M", "1mo", "P1M", "1y"] {
            assert!(retention(text).is_err(), "{text}");
        }
        for (text, understood) in [
            ("1min", "1 minute"),
            ("PT1M", "1 minute"),
            ("1h30m", "1 hour 30 minutes"),
            ("2w", "14 days"),
            ("1500ms", "1 second 500 milliseconds"),
        ] {
            let keep_ms = retention(text).unwrap().as_millis() as u64;
            assert_eq!(spelled_out(keep_ms), understood);
        }
    }
}
