//! Parses the target of a restore as people type it.
//!
//! Invariant: a text that can mean two times is refused.

use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use planner::Timestamp;
use planner::continuous::Target;
use quorate_adapters::system::environment::{Environment, SystemEnvironment};

const FORMS: &str = "use a revision (1234), a time with its zone (2026-03-01T14:30:00Z), a time ago (10m), or latest";

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidTarget {
    #[error("{} is in the future: check its time zone", .0.exact())]
    Future(Timestamp),
    #[error("it has no time zone: {FORMS}")]
    NoZone,
    #[error("it needs a date, and a time zone in which it is unambiguous: {FORMS}")]
    NoDateOrZone,
    #[error("{FORMS}")]
    UnknownForm,
}

/// Parses a revision, a time with its zone, or a duration before now, such as `10m` or `2d ago`.
pub fn parse_when(text: &str) -> Result<Target, InvalidTarget> {
    parse(text.trim(), SystemEnvironment.timestamp(), &TimeZone::system())
}

fn parse(text: &str, now: Timestamp, local: &TimeZone) -> Result<Target, InvalidTarget> {
    let target = match text.to_ascii_lowercase().as_str() {
        "now" | "latest" => Some(Target::Latest),
        _ => Target::decode(text)
            .or_else(|| with_named_zone(text, local))
            .or_else(|| ago(text, now)),
    };
    match target {
        Some(Target::Time(time)) if time.0 > now.0 + 60_000 => Err(InvalidTarget::Future(time)),
        Some(target @ (Target::Latest | Target::Revision(1..) | Target::Time(_))) => Ok(target),
        _ if text.parse::<DateTime>().is_ok() => Err(InvalidTarget::NoZone),
        _ if text.contains(':') => Err(InvalidTarget::NoDateOrZone),
        _ => Err(InvalidTarget::UnknownForm),
    }
}

/// The output of `date` in the C, American and British locales, and of `date -R`, without the zone.
const DATE_FORMATS: [&str; 5] = [
    "%a %b %d %H:%M:%S %Y",
    "%a %b %d %I:%M:%S %p %Y",
    "%a %d %b %Y %I:%M:%S %p",
    "%a %d %b %H:%M:%S %Y",
    "%a, %d %b %Y %H:%M:%S",
];

/// A time in which one word is a zone: `2026-03-01 14:30 Europe/Berlin`, or `Sun Mar  1 14:30:00 UTC 2026`.
fn with_named_zone(text: &str, local: &TimeZone) -> Option<Target> {
    let mut words: Vec<&str> = text.split_whitespace().collect();
    // Go prints an offset and an abbreviation.
    if words.len() > 2 && words[words.len() - 2].starts_with(['+', '-']) {
        words.pop_if(|last| last.chars().all(char::is_alphabetic));
    }
    let time = (1..words.len()).rev().take(2).find_map(|index| {
        let rest = [&words[..index], &words[index + 1..]].concat().join(" ");
        let mut formats = DATE_FORMATS.iter();
        let civil = if rest.contains(':') { rest.parse().ok() } else { None };
        let civil = civil.or_else(|| formats.find_map(|format| DateTime::strptime(format, &rest).ok()))?;
        in_zone(civil, words[index], local)
    })?;
    Some(Target::Time(Timestamp(time.as_millisecond().try_into().ok()?)))
}

/// An abbreviation such as CST stands for several zones, so it counts only if this machine's zone has it at that time.
fn in_zone(civil: DateTime, zone: &str, local: &TimeZone) -> Option<jiff::Timestamp> {
    if ["UTC", "GMT", "Z"].contains(&zone.to_ascii_uppercase().as_str()) {
        return TimeZone::UTC.to_timestamp(civil).ok();
    }
    if zone.starts_with(['+', '-']) {
        return format!("{civil}{zone}").parse().ok();
    }
    if zone.contains('/') {
        // A change of daylight saving time repeats or skips an hour.
        return TimeZone::get(zone)
            .ok()?
            .to_ambiguous_timestamp(civil)
            .unambiguous()
            .ok();
    }
    let candidates = local.to_ambiguous_timestamp(civil);
    let matching = [candidates.earlier().ok()?, candidates.later().ok()?].map(|time| {
        let is_named = local.to_offset_info(time).abbreviation() == zone && local.to_datetime(time) == civil;
        is_named.then_some(time)
    });
    match matching {
        [Some(earlier), Some(later)] if earlier != later => None,
        [earlier, later] => earlier.or(later),
    }
}

fn ago(text: &str, now: Timestamp) -> Option<Target> {
    // The parser of spans also accepts a time of day.
    let text = Some(text.trim_end_matches("ago").trim()).filter(|text| !text.contains(':'))?;
    let span: jiff::Span = text.parse().ok()?;
    let duration = span.to_duration(jiff::SpanRelativeTo::days_are_24_hours()).ok()?;
    let time = now.0.checked_sub(u64::try_from(duration.as_millis()).ok()?)?;
    Some(Target::Time(Timestamp(time)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_what_people_type_and_refuses_what_is_ambiguous() {
        let Some(Target::Time(now)) = Target::decode("2026-03-02T14:30:00Z") else {
            panic!("not a time")
        };
        let berlin = TimeZone::get("Europe/Berlin").unwrap();
        let parsed = |text| parse(text, now, &berlin).map(Target::encode);
        for text in [
            "2026-03-01T14:30:00Z",
            "2026-03-01 14:30 UTC",
            "2026-03-01 14:30:00 utc",
            "2026-03-01 15:30 +01:00",
            "2026-03-01 14:30:00 +0000 UTC",
            "2026-03-01 15:30:00 +0100 CET",
            "2026-03-01 09:30 America/New_York",
            "2026-03-01 15:30 CET",
            "Sun Mar  1 14:30:00 UTC 2026",
            "Sun Mar  1 15:30:00 CET 2026",
            "Sun Mar  1 11:30:00 -03 2026",
            "Sun Mar  1 03:30:00 PM CET 2026",
            "Sun 01 Mar 2026 02:30:00 PM UTC",
            "Sun  1 Mar 14:30:00 GMT 2026",
            "Sun, 01 Mar 2026 15:30:00 +0100",
            "1d",
            "24h ago",
        ] {
            assert_eq!(parsed(text).as_deref(), Ok("2026-03-01T14:30:00Z"), "{text}");
        }
        assert_eq!(
            ["now", "Latest", "12"].map(|text| parsed(text).unwrap()),
            ["latest", "latest", "12"]
        );
        assert_eq!(parsed("10m").as_deref(), Ok("2026-03-02T14:20:00Z"));
        for (text, why) in [
            ("09:44:16", "needs a date"),
            ("14:30 UTC", "needs a date"),
            ("2026-03-01 14:30 CST", "time zone"),
            ("2026-03-01 14:30 CEST", "time zone"),
            ("2025-10-26 02:30 Europe/Berlin", "unambiguous"),
            ("2026-03-01 14:30", "no time zone"),
            ("2026-03-01", "no time zone"),
            ("2026-03-03T00:00:00Z", "in the future"),
            ("0", "use a revision"),
            ("", "use a revision"),
            ("-10m", "use a revision"),
            ("1 month ago", "use a revision"),
        ] {
            let error = parsed(text).unwrap_err().to_string();
            assert!(error.contains(why), "{text}: {error}");
        }
    }
}
