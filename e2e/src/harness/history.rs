//! Checks acknowledged writes against the cluster's history.
//!
//! Invariants:
//! 1. A write without a response may have been applied once or never, and at any later time.
//! 2. Every value is sent only once, so that an event identifies its write.

use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// Acknowledged at this revision.
    Acked(i64),
    /// An error or a timeout: perhaps applied, perhaps later.
    Unknown,
}

/// A put that was sent.
#[derive(Debug, Clone)]
pub struct Attempt {
    pub key: String,
    pub value: String,
    /// The highest revision in any response received before it was sent.
    pub known_revision: i64,
    pub outcome: Outcome,
}

/// A put in the cluster's history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    pub revision: i64,
    pub key: String,
    pub value: String,
}

#[derive(Debug, Default)]
pub struct HistoryReport {
    pub acked: usize,
    pub unknown: usize,
    /// Writes of unknown outcome that were applied.
    pub unknown_applied: usize,
    /// Acknowledged writes that are missing, or changed.
    pub lost: Vec<String>,
    /// Writes acknowledged at a revision that was known before.
    pub regressions: Vec<String>,
    /// Events that were never sent, or occur twice.
    pub unexpected: Vec<String>,
}

impl HistoryReport {
    pub fn passed(&self) -> bool {
        self.lost.is_empty() && self.regressions.is_empty() && self.unexpected.is_empty()
    }

    /// One line, with the first problem of each kind.
    pub fn summary(&self) -> String {
        let first = |kind: &str, problems: &[String]| {
            let first = problems.first();
            first.map_or(String::new(), |first| {
                format!("; {} {kind}, first: {first}", problems.len())
            })
        };
        format!(
            "{} acknowledged, {} unknown ({} applied), {} lost, {} regressions{}{}{}",
            self.acked,
            self.unknown,
            self.unknown_applied,
            self.lost.len(),
            self.regressions.len(),
            first("lost", &self.lost),
            first("regressions", &self.regressions),
            first("unexpected", &self.unexpected),
        )
    }
}

/// Compares writes with the history after revision `compacted`.
pub fn check_history(attempts: &[Attempt], history: &[Event], compacted: i64) -> HistoryReport {
    let mut report = HistoryReport::default();
    let by_revision: BTreeMap<i64, &Event> = history.iter().map(|event| (event.revision, event)).collect();
    let by_value: BTreeMap<&str, &Attempt> = attempts
        .iter()
        .map(|attempt| (attempt.value.as_str(), attempt))
        .collect();
    for attempt in attempts {
        let Outcome::Acked(revision) = attempt.outcome else {
            report.unknown += 1;
            continue;
        };
        report.acked += 1;
        let (key, value, known) = (&attempt.key, &attempt.value, attempt.known_revision);
        if revision <= known {
            let problem = format!("{value} at revision {revision}, sent when {known} was known");
            report.regressions.push(problem);
        }
        let event = by_revision.get(&revision);
        let found = event.is_some_and(|event| event.key == *key && event.value == *value);
        if revision > compacted && !found {
            let event = event.map_or("nothing".to_owned(), |event| format!("{} = {}", event.key, event.value));
            let problem = format!("{key} = {value} at revision {revision}, which has {event}");
            report.lost.push(problem);
        }
    }
    let mut seen = BTreeSet::new();
    for event in history {
        let Some(attempt) = by_value.get(event.value.as_str()) else {
            report.unexpected.push(format!("{event:?} was never sent"));
            continue;
        };
        if attempt.key != event.key || !seen.insert(event.value.as_str()) {
            report
                .unexpected
                .push(format!("{event:?} is a duplicate or has another key"));
        }
        if attempt.outcome == Outcome::Unknown {
            report.unknown_applied += 1;
        }
    }
    report
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attempt(value: &str, known_revision: i64, outcome: Outcome) -> Attempt {
        Attempt {
            key: "k".into(),
            value: value.into(),
            known_revision,
            outcome,
        }
    }

    fn event(revision: i64, value: &str) -> Event {
        Event {
            revision,
            key: "k".into(),
            value: value.into(),
        }
    }

    #[test]
    fn accepts_late_writes_of_unknown_outcome() {
        let attempts = [
            attempt("a", 1, Outcome::Acked(2)),
            attempt("b", 2, Outcome::Unknown),
            attempt("c", 2, Outcome::Acked(3)),
            attempt("d", 3, Outcome::Unknown),
        ];
        let report = check_history(&attempts, &[event(2, "a"), event(3, "c"), event(4, "b")], 0);
        assert!(report.passed(), "{}", report.summary());
        assert_eq!((report.acked, report.unknown, report.unknown_applied), (2, 2, 1));
    }

    #[test]
    fn detects_lost_writes() {
        let attempts = [attempt("a", 1, Outcome::Acked(2)), attempt("b", 2, Outcome::Acked(3))];
        let report = check_history(&attempts, &[event(2, "a")], 0);
        assert_eq!(report.lost.len(), 1);
        assert!(!report.passed());
        let swapped = [event(2, "b"), event(3, "a")];
        assert_eq!(check_history(&attempts, &swapped, 0).lost.len(), 2);
        // Compacted revisions are not in the history.
        assert!(check_history(&attempts, &[event(3, "b")], 2).passed());
    }

    #[test]
    fn detects_reused_revisions() {
        let attempts = [attempt("a", 5, Outcome::Acked(5))];
        assert_eq!(check_history(&attempts, &[event(5, "a")], 0).regressions.len(), 1);
    }

    #[test]
    fn detects_unsent_and_duplicate_events() {
        let attempts = [attempt("a", 1, Outcome::Unknown)];
        let history = [event(2, "a"), event(3, "a"), event(4, "x")];
        assert_eq!(check_history(&attempts, &history, 0).unexpected.len(), 2);
    }
}
