//! All scenarios without a fault, a few faults of one, and regression scripts.
//!
//! `QUORATE_SIM_EVERY=100 cargo test -p simulator-operator` also runs every hundredth fault of every scenario. All of them
//! take hours: `make simulate-operator`.

use simulator_operator::campaign::{CampaignConfig, explore, load_scripts, scenarios};
use simulator_operator::faults::Fault;
use simulator_operator::parallel;
use simulator_operator::report::table;
use simulator_operator::run::{IdleCheck, Outcome, run};
use simulator_operator::script::Script;
use std::path::Path;
use std::time::Duration;

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

fn scenario(name: &str) -> Script {
    let scenario = scenarios().into_iter().find(|script| script.name == name);
    scenario.expect("the scenario exists")
}

fn assert_passed(name: &str, outcome: &Outcome) {
    let (violations, log) = (&outcome.violations, outcome.log.join("\n"));
    assert!(violations.is_empty(), "{name}: {violations:?}\n{log}");
}

#[test]
fn seed_determines_run() {
    let script = scenario("scale");
    let [a, b] = [(); 2].map(|()| run(&script, 3, Fault::CrashAfter(9), IdleCheck::Short));
    assert_eq!(a.log, b.log);
    assert_eq!(a.trace, b.trace);
    assert_ne!(a.trace, run(&script, 4, Fault::CrashAfter(9), IdleCheck::Short).trace);
}

#[test]
fn creates_cluster_despite_faults() {
    let script = scenario("create");
    for fault in [
        "crash before 9",
        "crash after 9",
        "lose-response 17",
        "refuse 20 0",
        "pause 14",
    ] {
        let outcome = run(
            &script,
            script.seed,
            fault.parse().expect("valid fault"),
            IdleCheck::Short,
        );
        assert!(outcome.fault_triggered, "{fault}");
        assert_passed(fault, &outcome);
    }
}

#[test]
fn main_scenarios_pass() {
    let names = [
        "scale",
        "volume-lost",
        "quorum-lost-proven",
        "recover-from-store",
        "nospace",
        "upgrade",
    ];
    assert_scenarios_pass(&names.map(scenario));
}

#[test]
#[ignore = "needs much CPU time"]
fn scenarios_pass() {
    assert_scenarios_pass(&scenarios());
}

fn assert_scenarios_pass(scripts: &[Script]) {
    let config = CampaignConfig {
        every: env_number("QUORATE_SIM_EVERY").unwrap_or(0),
        threads: parallel::default_threads(),
        limit: env_number("QUORATE_SIM_SECONDS").map(Duration::from_secs),
        filter: std::env::var("QUORATE_SIM_ONLY").ok(),
        mutant: None,
        max_failures: 20,
        order: 7,
        fault_kinds: String::new(),
    };
    let report = explore(scripts, &config, |_, _| {});
    let table = table(&report);
    println!("{table}");
    assert!(report.failures.is_empty(), "{table}");
}

/// The numbers of side effects change with the operator. `fault pause at 2 create pods` therefore selects the second side effect
/// of a run without faults whose description contains these words.
fn aimed_fault(script: &Script) -> Fault {
    let Some((kind, target)) = script.fault.split_once(" at ") else {
        return script.fault.parse().expect("valid fault");
    };
    let effects = run(script, script.seed, Fault::None, IdleCheck::Short).effects;
    let (ordinal, words) = target.split_once(' ').expect("an ordinal and words");
    let mut matching = (0..effects.len()).filter(|index| words.split(' ').all(|word| effects[*index].contains(word)));
    let index = matching.nth(ordinal.parse::<usize>().expect("an ordinal") - 1);
    let index = index.unwrap_or_else(|| panic!("{}: no side effect is {target}: {effects:#?}", script.name));
    // The caches stop at that side effect.
    let lag = if kind == "stale" { " 0" } else { "" };
    format!("{kind} {}{lag}", index + 1).parse().expect("valid fault")
}

#[test]
#[ignore = "needs much CPU time"]
fn regression_scripts_pass() {
    let scripts = load_scripts(&Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/regressions"));
    parallel::map(&scripts, parallel::default_threads(), |script| {
        let fault = aimed_fault(script);
        assert_passed(&script.name, &run(script, script.seed, fault, IdleCheck::Short));
    });
}
