//! Reads the result of a run from its log. The suite's exit code does not tell a violation from a check that gave up.

use std::collections::BTreeSet;

/// A run is validated only if it has logged all of these.
const SUCCESSES: [&str; 3] = [
    "Linearization success",
    "Watch validation success",
    "Serializable validation success",
];
const VIOLATIONS: [&str; 6] = [
    "Linearization illegal",
    "Watch validation failed",
    "Serializable validation failed",
    "hash mismatch, node",
    "compactRevision mismatch",
    "mismatching entries on raft index",
];
const TIMED_OUT: &str = "the check of the history took too long";
/// The errors of the suite that are not the server's, with their meaning.
const UNDECIDED: [(&str, &str); 3] = [
    ("linearization: Timeout", TIMED_OUT),
    ("linearization: DeadlineExceeded", TIMED_OUT),
    ("Requiring minimal", "the machine was too slow for the traffic"),
];

#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    Validated,
    Undecided(&'static str),
    /// A guarantee was broken.
    Violation(String),
    /// The scenario did not complete, for example because a member did not start again.
    Failed(String),
}

#[derive(Debug)]
pub struct Outcome {
    pub verdict: Verdict,
    /// The fault that the suite has injected.
    pub fault: Option<String>,
    /// The failpoints that have fired in our members.
    pub fired: BTreeSet<String>,
    /// etcd has run as a member.
    pub is_mixed: bool,
}

impl Outcome {
    /// `has_passed` is `None` if the run was stopped at its time limit.
    pub fn read(log: &str, has_passed: Option<bool>) -> Outcome {
        let after = |marker: &'static str| log.lines().filter_map(move |line| Some(line.split_once(marker)?.1));
        let fault = after("Triggering failpoint").find_map(|fields| fields.split('"').nth(3));
        Outcome {
            verdict: verdict(log, has_passed),
            fault: fault.map(str::to_owned),
            fired: after("failpoint fired: ").map(|name| name.trim().to_owned()).collect(),
            is_mixed: log.contains("\"etcd-version\":\"3.6."),
        }
    }
}

fn verdict(log: &str, has_passed: Option<bool>) -> Verdict {
    if let Some(line) = log
        .lines()
        .find(|line| VIOLATIONS.iter().any(|text| line.contains(text)))
    {
        return Verdict::Violation(line.trim().to_owned());
    }

    if has_kept_up(log) {
        return Verdict::Undecided("the partitioned member kept up, so it needed no snapshot");
    }

    let mut undecided = None;
    for error in log.lines().filter_map(error_in) {
        match UNDECIDED.iter().find(|(text, _)| error.contains(text)) {
            Some((_, reason)) => undecided = Some(*reason),
            None => return Verdict::Failed(error.to_owned()),
        }
    }

    let is_checked = SUCCESSES.iter().all(|text| log.contains(text));
    let is_checking = log.contains("Validating linearizable operations");
    match (has_passed, undecided) {
        (_, Some(reason)) => Verdict::Undecided(reason),
        (Some(true), None) if is_checked => Verdict::Validated,
        (Some(true), None) if log.contains("gofail-enable") => {
            Verdict::Failed("the server has no failpoints: build it with --features failpoints".into())
        }
        (Some(true), None) => Verdict::Failed("the suite has skipped a check".into()),
        (Some(false), None) => Verdict::Failed("the suite has failed".into()),
        (None, None) if is_checking => Verdict::Undecided(TIMED_OUT),
        (None, None) => Verdict::Failed("the scenario did not end in time".into()),
    }
}

/// Whether the suite has waited in vain for a partitioned member to fall behind, while the cluster served writes.
fn has_kept_up(log: &str) -> bool {
    const WRITES_MIN: i64 = 500;
    let revision = |line: &str| {
        line.split_once("clusterRevision: ")?
            .1
            .split(',')
            .next()?
            .parse::<i64>()
            .ok()
    };
    let revisions: Vec<i64> = log.lines().filter_map(revision).collect();
    log.contains("failed triggering failpoint, err: context deadline exceeded")
        && matches!(revisions[..], [first, .., last] if last - first >= WRITES_MIN)
}

/// The suite reports errors from these two files and through assertions. Its other lines are information.
fn error_in(line: &str) -> Option<&str> {
    let line = line.trim();
    let is_error = ["main_test.go:", "traffic.go:", "Error:"]
        .iter()
        .any(|start| line.starts_with(start));
    // The text of a failed assertion follows on another line.
    (is_error && !line.ends_with(':')).then_some(line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_completely_checked_history_is_validated() {
        let checked = SUCCESSES.join("\n");
        assert_eq!(verdict(&checked, Some(true)), Verdict::Validated);
        assert!(matches!(verdict(SUCCESSES[0], Some(true)), Verdict::Failed(_)));
        assert!(matches!(verdict(&checked, Some(false)), Verdict::Failed(_)));
        assert!(matches!(verdict("", None), Verdict::Failed(_)));
        assert_eq!(
            verdict("Validating linearizable operations", None),
            Verdict::Undecided(TIMED_OUT)
        );
    }

    #[test]
    fn partition_without_effect_is_undecided_only_if_writes_continued() {
        let waited_until = |revision: i64| {
            let log = format!(
                "clusterRevision: 90, blackholed\nclusterRevision: {revision}, blackholed\n\
                 main_test.go:142: failed triggering failpoint, err: context deadline exceeded"
            );
            verdict(&log, Some(false))
        };
        assert!(matches!(waited_until(4000), Verdict::Undecided(_)));
        assert!(matches!(waited_until(95), Verdict::Failed(_)));
    }

    #[test]
    fn slow_machine_hides_no_other_error() {
        let slow = "    traffic.go:179: Requiring minimal 100 qps\n";
        let with = |line: &str| verdict(&format!("{slow}{line}"), Some(false));
        assert!(matches!(with(""), Verdict::Undecided(_)));
        assert!(matches!(with("ERROR Linearization illegal"), Verdict::Violation(_)));
        assert!(matches!(
            with("    main_test.go:135: failed triggering failpoint"),
            Verdict::Failed(_)
        ));
    }
}
