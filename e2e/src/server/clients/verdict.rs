//! Compares the results of the servers, and prints them.

use super::cluster::Condition;
use super::library::{Library, Scenario};
use super::name;
use crate::harness::report::Report;
use std::collections::{BTreeMap, BTreeSet};

/// The name of the tested server.
pub const BUILD: &str = "build";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Check {
    Scenario(Scenario),
    InvalidTokens,
    ServerErrors,
}

impl Check {
    fn name(self) -> String {
        match self {
            Check::Scenario(scenario) => name(&scenario),
            Check::InvalidTokens => "no invalid tokens".to_owned(),
            Check::ServerErrors => "no server errors".to_owned(),
        }
    }
}

/// The results of a trial on one server.
#[derive(Debug, Default)]
pub struct Outcome {
    pub results: BTreeMap<Check, anyhow::Result<()>>,
    /// The members' responses by gRPC code.
    pub calls: String,
}

impl Outcome {
    fn passes(&self, check: Check) -> bool {
        matches!(self.results.get(&check), Some(Ok(())))
    }
}

/// The results of a trial on all selected servers.
pub struct Comparison {
    pub library: Library,
    pub condition: Condition,
    pub checks: Vec<Check>,
    /// With the name of each server.
    pub outcomes: Vec<(&'static str, Outcome)>,
}

impl Comparison {
    pub fn check(&self, report: &mut Report) {
        let failures: Vec<String> = self.checks.iter().filter_map(|check| self.failure(*check)).collect();
        let title = format!("{}, {}", name(&self.library), name(&self.condition));
        report.check_that(&title, failures.is_empty(), failures.join("; "));

        for (server, outcome) in &self.outcomes {
            report.figure(&format!("  calls of {server}"), &outcome.calls);
            for (check, result) in &outcome.results {
                if let Err(error) = result {
                    report.figure(&format!("  {server} fails {}", check.name()), format_args!("{error:#}"));
                }
            }
        }
    }

    /// Why a check fails the suite, if it does.
    fn failure(&self, check: Check) -> Option<String> {
        let passing = self.outcomes.iter().filter(|(_, outcome)| outcome.passes(check));
        let passing: Vec<&str> = passing.map(|(server, _)| *server).collect();
        let reason = match passing.as_slice() {
            servers if servers.contains(&BUILD) => return None,
            [] if self.outcomes.len() == 1 => "fails".to_owned(),
            [] => "fails on every server, so check the scenario".to_owned(),
            servers => format!("passes only on {}", servers.join(" and ")),
        };
        Some(format!("{}: {reason}", check.name()))
    }

    fn cell(&self, check: Check) -> String {
        let result = |(_, outcome): &(_, Outcome)| if outcome.passes(check) { "ok" } else { "FAIL" };
        self.outcomes.iter().map(result).collect::<Vec<_>>().join(" / ")
    }
}

/// A Markdown table with a row for each check of each library, and a column for each condition.
pub fn table(comparisons: &[Comparison]) -> String {
    let conditions: BTreeSet<Condition> = comparisons.iter().map(|comparison| comparison.condition).collect();
    let mut rows: BTreeMap<(Library, Check), BTreeMap<Condition, String>> = BTreeMap::new();
    for comparison in comparisons {
        for &check in &comparison.checks {
            let row = rows.entry((comparison.library, check)).or_default();
            row.insert(comparison.condition, comparison.cell(check));
        }
    }

    let outcomes = comparisons.first().into_iter().flat_map(|first| &first.outcomes);
    let servers: Vec<&str> = outcomes.map(|(server, _)| *server).collect();
    let mut table = line(&servers.join(" / "), conditions.iter().map(name));
    table += &line("---", conditions.iter().map(|_| "---".to_owned()));
    for ((library, check), cells) in rows {
        table += &line(&format!("{}: {}", name(&library), check.name()), cells.into_values());
    }
    table
}

fn line(title: &str, cells: impl Iterator<Item = String>) -> String {
    let cells: String = cells.map(|cell| format!(" {cell:<18} |")).collect();
    format!("| {title:<26} |{cells}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure(results: &[(&'static str, bool)]) -> Option<String> {
        let check = Check::Scenario(Scenario::Watch);
        let outcome = |passes: bool| Outcome {
            results: [(check, passes.then_some(()).ok_or(anyhow::anyhow!("no events")))].into(),
            calls: String::new(),
        };
        let comparison = Comparison {
            library: Library::Go,
            condition: Condition::Direct,
            checks: vec![check],
            outcomes: results
                .iter()
                .map(|&(server, passes)| (server, outcome(passes)))
                .collect(),
        };
        comparison.failure(check)
    }

    #[test]
    fn check_passes_only_if_the_build_passes() {
        assert_eq!(failure(&[("etcd", false), ("previous", false), (BUILD, true)]), None);
        assert_eq!(failure(&[(BUILD, false)]).as_deref(), Some("watch: fails"));
        assert_eq!(
            failure(&[("etcd", false), ("previous", true), (BUILD, false)]).as_deref(),
            Some("watch: passes only on previous")
        );
        assert_eq!(
            failure(&[("etcd", false), (BUILD, false)]).as_deref(),
            Some("watch: fails on every server, so check the scenario")
        );
    }
}
