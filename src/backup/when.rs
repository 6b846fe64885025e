//! Parses the target of a restore as people type it.
//!
//! Invariant: a text that can mean two times is refused.

use crate::planner::Timestamp;
use crate::planner::continuous::Target;
use crate::system::environment::{Environment, SystemEnvironment};

const FORMS: &str = "use a revision (1234), a time with its zone (2026-03-01T14:30:00Z), a time ago (10m), or latest";

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidTarget {
    #[error("{} is in the future: check its time zone", .0.exact())]
    Future(Timestamp),
    #[error("it has no time zone: {FORMS}")]
    NoZone,
    #[error("it needs a date and a time zone: {FORMS}")]
    NoDateOrZone,
    #[error("{FORMS}")]
    UnknownForm,
}

/// Parses a revision, a time with its zone, or a duration before now, such as `10m` or `2d ago`.
pub fn parse_when(text: &str) -> Result<Target, InvalidTarget> {
    parse(text.trim(), SystemEnvironment.timestamp())
}

fn parse(text: &str, now: Timestamp) -> Result<Target, InvalidTarget> {
    let target = match text.to_ascii_lowercase().as_str() {
        "now" | "latest" => Some(Target::Latest),
        _ => Target::decode(text)
            .or_else(|| with_named_zone(text))
            .or_else(|| ago(text, now)),
    };
    match target {
        Some(Target::Time(time)) if time.0 > now.0 + 60_000 => Err(InvalidTarget::Future(time)),
        Some(target @ (Target::Latest | Target::Revision(1..) | Target::Time(_))) => Ok(target),
        _ if text.parse::<jiff::civil::DateTime>().is_ok() => Err(InvalidTarget::NoZone),
        _ if text.contains(':') => Err(InvalidTarget::NoDateOrZone),
        _ => Err(InvalidTarget::UnknownForm),
    }
}

/// `2026-03-01 14:30 UTC`, or with an offset as the last word. Other abbreviations, such as CST, stand for several zones.
fn with_named_zone(text: &str) -> Option<Target> {
    let (time, zone) = text
        .trim_end_matches(" UTC")
        .rsplit_once(' ')
        .filter(|(_, zone)| zone.starts_with(['+', '-']))
        .or_else(|| {
            let (time, zone) = text.rsplit_once(' ')?;
            ["UTC", "GMT", "Z"]
                .contains(&zone.to_ascii_uppercase().as_str())
                .then_some((time, "Z"))
        })?;
    Target::decode(&format!("{}{zone}", time.trim_end())).filter(|target| matches!(target, Target::Time(_)))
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
        let parsed = |text| parse(text, now).map(Target::encode);
        for text in [
            "2026-03-01T14:30:00Z",
            "2026-03-01 14:30 UTC",
            "2026-03-01 14:30:00 utc",
            "2026-03-01 15:30 +01:00",
            "2026-03-01 14:30:00 +0000 UTC",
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
