//! The printed tables of a campaign.

use crate::campaign::{CampaignReport, FailedRun, ScenarioStats};

pub const HEADER: &str = "\
# Each scenario without a fault, and with every possible fault, one at a time. Printed by `make simulate-operator`.
# effects    side effects of the operator: writes to the API server (without leases and events) and to members
# crashes    the operator crashes before, and after, each side effect
# stale      watches and caches lag by 1, 3, 10 or all revisions for 30 s, from each side effect on
# others     each side effect loses its response, fails (409, 429, 500, timeout) or arrives a minute late, when another
#            process leads; each watch event is lost; each call fails, or a sample of about 200
# triggered  runs in which the fault occurred          skipped    not run for lack of time
# hours      simulated time                            failed     runs that violated an invariant
# scenario                     effects calls events | crashes  stale others triggered skipped |   hours seconds failed
";

pub fn row(stats: &ScenarioStats) -> String {
    let others = stats.runs.saturating_sub(1 + stats.crashes + stats.stale);
    format!(
        "{:<30} {:>7} {:>5} {:>6} | {:>7} {:>6} {others:>6} {:>9} {:>7} | {:>7.1} {:>7.0} {:>6}\n",
        stats.name,
        stats.effects,
        stats.calls,
        stats.events,
        stats.crashes,
        stats.stale,
        stats.triggered,
        stats.skipped,
        stats.simulated.as_secs_f64() / 3600.0,
        stats.elapsed.as_secs_f64(),
        stats.failed
    )
}

/// The totals, and all failures.
pub fn footer(report: &CampaignReport) -> String {
    let scenarios = &report.scenarios;
    let complete = scenarios.iter().filter(|stats| stats.skipped == 0).count();
    let mut total = ScenarioStats {
        name: format!("# {complete} complete, of {}", scenarios.len()),
        ..ScenarioStats::default()
    };
    for stats in scenarios {
        total.effects += stats.effects;
        total.calls += stats.calls;
        total.events += stats.events;
        total.runs += stats.runs;
        total.crashes += stats.crashes;
        total.stale += stats.stale;
        total.triggered += stats.triggered;
        total.skipped += stats.skipped;
        total.simulated += stats.simulated;
        total.elapsed += stats.elapsed;
        total.failed += stats.failed;
    }
    // `row` subtracts one run without a fault, but each scenario has one.
    total.runs = (total.runs + 1).saturating_sub(scenarios.len());
    let failures: String = report.failures.iter().map(failure).collect();
    row(&total) + &failures
}

pub fn failure(failure: &FailedRun) -> String {
    let violations = failure.violations.iter().take(3);
    let violations: Vec<String> = violations.map(ToString::to_string).collect();
    let (name, fault) = (&failure.script.name, &failure.script.fault);
    format!("# FAILED {name} with fault {fault}: {}\n", violations.join("; "))
}

pub fn table(report: &CampaignReport) -> String {
    let rows: String = report.scenarios.iter().map(row).collect();
    format!("{HEADER}{rows}{}", footer(report))
}
