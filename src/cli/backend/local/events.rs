//! Reads the event log of a local cluster.

use crate::api::schedule::parse_rfc3339;
use crate::cli::backend::ClusterEvent;
use crate::operator::runtime::local::records::Layout;
use crate::system::process;

/// Lines of the log that are read.
const EVENTS_MAX: usize = 100;

/// The recent events, the newest last.
pub fn list(layout: &Layout) -> Vec<ClusterEvent> {
    let lines = process::last_lines(&layout.file("events.log"), EVENTS_MAX);
    lines.iter().map(|line| parse(line)).collect()
}

/// A line such as `2026-01-01T00:00:00Z db Warning Blocked          quorum is lost`.
fn parse(line: &str) -> ClusterEvent {
    let mut rest = line;
    let mut word = || {
        let (word, after) = rest.split_once(' ').unwrap_or((rest, ""));
        rest = after.trim_start();
        word
    };
    let (time, _cluster, kind, _reason) = (word(), word(), word(), word());
    ClusterEvent {
        at: parse_rfc3339(time),
        warning: kind == "Warning",
        message: rest.to_owned(),
        line: line.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_local_log() {
        let event = parse("2026-01-01T00:00:01Z db Warning Blocked          quorum is lost: 1 of 2");
        assert_eq!(event.at, parse_rfc3339("2026-01-01T00:00:01Z"));
        assert!(event.warning);
        assert_eq!(event.message, "quorum is lost: 1 of 2");
        let event = parse("cut off");
        assert_eq!((event.at, event.message.as_str()), (None, ""));
    }
}
