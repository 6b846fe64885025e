//! Simulates some seeds at every test run; `QUORATE_SIM_SEEDS` sets their number.

use std::path::Path;

use simulator::campaign::Campaign;
use simulator::config::Mode;
use simulator::script::Script;
use simulator::world;

fn seeds() -> u64 {
    std::env::var("QUORATE_SIM_SEEDS")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(24)
}

#[test]
fn random_seeds_hold_invariants() {
    let campaign = Campaign {
        script: None,
        mode: Mode::Recovery,
        first_seed: 1,
        seeds: seeds(),
        jobs: std::thread::available_parallelism().map_or(1, |n| n.get()),
        time_limit: None,
        recheck_per_mille: 0,
        verbose: false,
        failures_max: 5,
    };
    let report = campaign.run();
    println!("{}", report.to_table());
    assert!(report.failures.is_empty(), "{:#?}", report.failures);
    assert!(report.stats.checked > 0 && report.stats.entries > 0);
}

#[test]
fn seeds_are_deterministic() {
    for seed in [3, 4, 5] {
        let (first, second) = (
            world::run(seed, Mode::Recovery, false),
            world::run(seed, Mode::Recovery, true),
        );
        assert_eq!(first.hash, second.hash, "seed {seed}");
        assert_eq!(first.failure, second.failure);
        assert!(first.log.is_empty() && !second.log.is_empty());
    }
    assert_ne!(
        world::run(3, Mode::Recovery, false).hash,
        world::run(4, Mode::Recovery, false).hash
    );
}

#[test]
fn scripts_reproduce_their_seed() {
    for (seed, mode) in [(3, Mode::Recovery), (4, Mode::Recovery), (5, Mode::Liveness)] {
        let first = world::run(seed, mode, false);
        let script = Script::parse(&first.script.to_yaml()).unwrap();
        assert!(!script.faults.is_empty());
        assert_eq!(world::replay(&script, seed, false).hash, first.hash, "seed {seed}");
        assert_ne!(world::replay(&script, seed + 1, false).hash, first.hash);
    }
    let error = Script::parse("seed: 1\nfaults: [12 PowerCut m1]").unwrap_err();
    assert!(error.contains("MICROSECONDS FAULT MEMBER SEED"), "{error}");
}

/// Runs the scripts in testdata/regressions, which once failed, with several seeds each: random events have changed since.
#[test]
fn regression_scripts_pass() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/regressions");
    let mut failures = Vec::new();
    for file in std::fs::read_dir(directory).unwrap() {
        let path = file.unwrap().path();
        let script = Script::parse(&std::fs::read_to_string(&path).unwrap()).unwrap();
        for seed in script.seed..script.seed + 10 {
            if let Some(reason) = world::replay(&script, seed, false).failure {
                failures.push(format!("{}, seed {seed}: {reason}", path.display()));
            }
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}
