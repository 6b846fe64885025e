//! Cron schedules with five fields and a time zone, evaluated to ticks for the planner.
//!
//! Invariant: the ticks depend only on schedule, time zone and the given time; no clock is read.

use croner::Cron;
use croner::parser::{CronParser, Seconds, Year};
use jiff::Zoned;
use jiff::tz::TimeZone;

use planner::Timestamp;
use std::time::Duration;

/// What the API server can check of a schedule.
pub const SCHEDULE_RULE: &str =
    "self.matches('^(@(yearly|annually|monthly|weekly|daily|midnight|hourly)|(\\\\S+ +){4}\\\\S+)$')";
pub const SCHEDULE_MESSAGE: &str = "schedule must have five fields: minute hour day month weekday, e.g. \"30 3 * * \
    *\"; or use @daily, @hourly, @weekly";

#[derive(Clone, Debug)]
pub struct Schedule {
    cron: Cron,
    zone: TimeZone,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ScheduleError {
    #[error("{text:?} is not a schedule ({why}): use five fields, minute hour day month weekday, e.g. \"30 3 * * *\"")]
    Cron { text: String, why: String },
    /// For example the 30th of February.
    #[error("{0:?} never occurs: no month has that day")]
    Never(String),
    #[error("{0:?} is not a time zone: use an IANA name, e.g. Europe/Berlin, or omit it for UTC")]
    Zone(String),
}

impl Schedule {
    /// Parses a schedule; the time zone defaults to UTC.
    pub fn parse(text: &str, zone: Option<&str>) -> Result<Schedule, ScheduleError> {
        let bad = |why: String| ScheduleError::Cron {
            text: text.to_string(),
            why,
        };

        let fields = text.split_whitespace().count();
        if text.starts_with("TZ=") || text.starts_with("CRON_TZ=") {
            return Err(bad("the time zone belongs in the field timeZone".into()));
        }
        if text.starts_with("@every") {
            return Err(bad("@every has no time of day".into()));
        }
        if fields != 5 && !text.starts_with('@') {
            return Err(bad(format!("it has {fields} instead of 5 fields")));
        }

        // CronJobs accept @midnight, which the parser does not know.
        let pattern = if text == "@midnight" { "@daily" } else { text };
        let parser = CronParser::builder()
            .seconds(Seconds::Disallowed)
            .year(Year::Disallowed)
            // CronJobs accept 0/15 for 0-59/15.
            .sloppy_ranges(true)
            .build();
        let cron = parser.parse(pattern).map_err(|error| bad(error.to_string()))?;
        let zone = match zone {
            None => TimeZone::UTC,
            Some(name) => TimeZone::get(name).map_err(|_| ScheduleError::Zone(name.to_string()))?,
        };

        let schedule = Schedule { cron, zone };
        match schedule.next(Timestamp::default()) {
            Some(_) => Ok(schedule),
            None => Err(ScheduleError::Never(text.to_string())),
        }
    }

    /// The latest tick that is not after `now`.
    pub fn last(&self, now: Timestamp) -> Option<Timestamp> {
        self.cron
            .find_previous_occurrence(&self.zoned(now)?, true)
            .ok()
            .and_then(timestamp)
    }

    /// The first tick after `now`.
    pub fn next(&self, now: Timestamp) -> Option<Timestamp> {
        self.cron
            .find_next_occurrence(&self.zoned(now)?, false)
            .ok()
            .and_then(timestamp)
    }

    /// The mean time between the ticks of the next seven days, or between the next two ticks if there are fewer.
    pub fn mean_interval(&self, now: Timestamp) -> Option<Duration> {
        const WEEK: Duration = Duration::from_secs(7 * 24 * 3600);
        /// A day of the most frequent schedule. More would take long, and hardly change the result.
        const SAMPLES_MAX: u32 = 1440;

        let first = self.next(now)?;
        let (mut last, mut count) = (first, 0);
        while last.since(first) < WEEK && count < SAMPLES_MAX {
            (last, count) = (self.next(last)?, count + 1);
        }
        Some(last.since(first) / count)
    }

    fn zoned(&self, moment: Timestamp) -> Option<Zoned> {
        let millis = i64::try_from(moment.0).ok()?;
        Some(
            jiff::Timestamp::from_millisecond(millis)
                .ok()?
                .to_zoned(self.zone.clone()),
        )
    }
}

fn timestamp(moment: Zoned) -> Option<Timestamp> {
    u64::try_from(moment.timestamp().as_millisecond()).ok().map(Timestamp)
}

/// RFC 3339 in UTC with seconds, as in Kubernetes.
pub fn rfc3339(moment: Timestamp) -> String {
    let seconds = i64::try_from(moment.0 / 1000).unwrap_or(i64::MAX);
    // Certificates without an expiry end on 9999-12-31, a day after the last time that jiff knows.
    let time = jiff::Timestamp::from_second(seconds).unwrap_or(jiff::Timestamp::MAX);
    time.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

/// Parses RFC 3339 to the millisecond.
pub fn parse_rfc3339(text: &str) -> Option<Timestamp> {
    let moment: jiff::Timestamp = text.parse().ok()?;
    u64::try_from(moment.as_millisecond()).ok().map(Timestamp)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_time_is_formatted_as_rfc_3339() {
        assert_eq!(rfc3339(Timestamp(1999)), "1970-01-01T00:00:01Z");
        assert_eq!(rfc3339(Timestamp(u64::MAX)), "9999-12-30T22:00:00Z");
    }

    fn at(text: &str) -> Timestamp {
        parse_rfc3339(text).expect("a moment")
    }

    #[test]
    fn ticks_use_the_time_zone() {
        let berlin = Schedule::parse("30 3 * * *", Some("Europe/Berlin")).expect("a schedule");
        let now = at("2026-01-15T12:00:00Z");
        assert_eq!(berlin.last(now), Some(at("2026-01-15T02:30:00Z")));
        assert_eq!(berlin.next(now), Some(at("2026-01-16T02:30:00Z")));
        let summer = at("2026-07-15T12:00:00Z");
        assert_eq!(berlin.last(summer), Some(at("2026-07-15T01:30:00Z")));
    }

    #[test]
    fn tick_at_now_is_last_not_next() {
        let hourly = Schedule::parse("0 * * * *", None).expect("a schedule");
        let now = at("2026-01-15T12:00:00Z");
        assert_eq!(
            (hourly.last(now), hourly.next(now)),
            (Some(now), Some(at("2026-01-15T13:00:00Z")))
        );
    }

    #[test]
    fn accepts_the_usual_nicknames() {
        let daily = Schedule::parse("@daily", None).expect("a schedule");
        assert_eq!(daily.next(at("2026-01-15T12:00:00Z")), Some(at("2026-01-16T00:00:00Z")));
        let midnight = Schedule::parse("@midnight", None).expect("a schedule");
        assert_eq!(midnight.next(Timestamp::default()), daily.next(Timestamp::default()));
        let stepped = Schedule::parse("5/15 * * * *", None).expect("a schedule");
        assert_eq!(
            stepped.next(at("2026-01-15T12:06:00Z")),
            Some(at("2026-01-15T12:20:00Z"))
        );
        assert!(Schedule::parse("@sometimes", None).is_err());
        let zoned = Schedule::parse("TZ=Europe/Berlin 0 3 * * *", None).expect_err("another field");
        assert!(zoned.to_string().contains("timeZone"), "{zoned}");
    }

    #[test]
    fn rejects_malformed_schedules_with_an_example() {
        for bad in ["", "* * * *", "0 0 3 * * *", "60 * * * *", "a b c d e", "0 0 30 2 *"] {
            assert!(Schedule::parse(bad, None).is_err(), "{bad:?}");
        }
        let error = Schedule::parse("0 3 * * *", Some("Mars/Olympus")).expect_err("no such zone");
        assert_eq!(error, ScheduleError::Zone("Mars/Olympus".into()));
        assert!(
            Schedule::parse("0 25 * * *", None)
                .expect_err("hour 25")
                .to_string()
                .contains("30 3 * * *")
        );
    }
}
