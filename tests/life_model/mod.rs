//! A seeded, model-based test of a cluster's whole life. After every step, what the store restores is compared with what was written.
//!
//! ```text
//! steps      the random steps              world      applies them
//! model      what was written, and when    store      buckets and Secrets in memory
//! policy     snapshots and retention       archiver   feeds a recorder, and maintains its archive
//! operator   runs the real planner         restores   rollbacks, recoveries, rebuilds and drills
//! restore    the jobs that read a store    check      the rules after every step
//! scale      the cost of a large store     clocks     a clock for each process
//! ageing     lifecycle rules and deletion  times      examples with wrong clocks
//! last_copy  deletions beside a writer, and disturbed recoveries
//! ```
//! The planner with its resolver, the catalog, the recorder and the segment format are the real ones. Members, the asynchronous loops,
//! snapshot files and encryption are simulated. Damage is noticed at once.
//!
//! QUORATE_SEED sets the first seed, and QUORATE_SEEDS their number.

mod ageing;
mod archiver;
mod check;
mod clocks;
mod last_copy;
mod model;
mod operator;
mod policy;
mod restore;
mod restores;
mod scale;
mod steps;
mod store;
mod times;
mod world;

use check::{Rule, Violation};
use std::collections::BTreeMap;
use steps::Step;
use world::{Bug, World};

const SAMPLE: u64 = 30;
/// A planted bug must be found within this many seeds.
const SEARCH: u64 = 200;

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect(name))
}

/// Returns how often each notable event happened.
fn run(steps: &[Step], bug: Option<Bug>) -> Result<BTreeMap<&'static str, u64>, Violation> {
    let mut world = World::new(bug);
    for step in steps {
        world.apply(*step)?;
    }
    Ok(world.counts)
}

/// Removes the steps that a violation does not need, and describes the rest.
fn explain(mut steps: Vec<Step>, mut violation: Violation) -> String {
    for index in (0..steps.len()).rev() {
        let mut fewer = steps.clone();
        fewer.remove(index);
        if let Some(same) = run(&fewer, None).err().filter(|found| found.rule == violation.rule) {
            (steps, violation) = (fewer, same);
        }
    }
    let steps: String = steps.iter().map(|step| format!("  {step:?}\n")).collect();
    format!(
        "{:?}: {}\nafter these steps:\n{steps}",
        violation.rule, violation.detail
    )
}

#[test]
#[ignore = "needs much CPU time"]
fn every_life_keeps_its_data_restorable() {
    let (first, count) = (setting("QUORATE_SEED", 0), setting("QUORATE_SEEDS", SAMPLE));
    let mut totals: BTreeMap<&str, u64> = BTreeMap::new();
    let mut failures = Vec::new();
    for seed in first..first + count {
        match run(&steps::generate(seed), None) {
            Ok(counts) => {
                for (event, count) in counts {
                    *totals.entry(event).or_default() += count;
                }
            }
            Err(violation) => {
                println!("seed {seed}: {:?}: {}", violation.rule, violation.detail);
                failures.push((seed, violation));
            }
        }
    }
    let failed = failures.len();
    if let Some((seed, violation)) = failures.into_iter().next() {
        let explanation = explain(steps::generate(seed), violation);
        panic!("{failed} of {count} seeds failed. The first: QUORATE_SEED={seed} QUORATE_SEEDS=1\n{explanation}");
    }
    println!("{count} seeds from {first}: {totals:#?}");
    // A step that cannot be taken is skipped, so a broken simulation could pass without testing anything.
    for event in world::EVENTS.iter().filter(|_| count >= SAMPLE) {
        assert!(totals.contains_key(event), "no seed had {event}");
    }
}

/// In these lives, a wrong clock makes a cluster seem to have kept running after it was restored elsewhere.
#[test]
#[ignore = "needs much CPU time"]
fn wrong_clock_does_not_make_an_advertised_point_ambiguous() {
    for seed in [8_200_292, 8_401_965, 9_000_205, 9_100_010] {
        let violation = run(&steps::generate(seed), None).err();
        assert_eq!(violation.map(|violation| violation.detail), None, "seed {seed}");
    }
}

/// One store has nothing of a parent, and the other one only its segments.
#[test]
fn leftover_segments_do_not_hide_an_advertised_point() {
    run(&steps::generate(8_500_521), None).unwrap();
}

/// `first` is a seed that has found the bug before, which saves time.
fn assert_found(bug: Bug, rule: Rule, first: u64) {
    // Wrong clocks and lifecycle rules excuse some refusals, so the other bugs are found sooner without them.
    let generate = match bug {
        Bug::OrderByTime | Bug::IgnoreHidden | Bug::DeletionIgnoresArchive | Bug::ForgetChangedSurvivor => {
            steps::generate
        }
        _ => steps::generate_plain,
    };
    let breaks_rule = |seed: &u64| run(&generate(*seed), Some(bug)).is_err_and(|found| found.rule == rule);
    let seed = (first..first + SEARCH).find(breaks_rule);
    let seed = seed.unwrap_or_else(|| panic!("{bug:?} did not break {rule:?} in {SEARCH} seeds"));
    assert!(
        run(&generate(seed), None).is_ok(),
        "seed {seed} fails without {bug:?} too"
    );
    println!("{bug:?} breaks {rule:?} with seed {seed}");
}

#[test]
#[ignore = "needs much CPU time"]
fn finds_latest_that_ignores_a_rollback() {
    assert_found(Bug::IgnoreTimelineWithoutSnapshot, Rule::LatestIsCurrent, 1);
}

#[test]
#[ignore = "needs much CPU time"]
fn finds_rebuild_that_leaves_its_lineage() {
    assert_found(Bug::NoParentLink, Rule::LatestIsCurrent, 3);
}

#[test]
#[ignore = "needs much CPU time"]
fn finds_restore_without_revision_floor() {
    assert_found(Bug::NoRevisionFloor, Rule::NoRevisionIsReused, 177);
}

#[test]
#[ignore = "needs much CPU time"]
fn finds_archive_that_depends_on_another_policy() {
    assert_found(Bug::RelyOnOtherPolicy, Rule::NothingDisappears, 69);
}

#[test]
#[ignore = "needs much CPU time"]
fn finds_backup_with_outdated_key() {
    assert_found(Bug::OutdatedKey, Rule::OnlyCurrentKey, 4);
}

#[test]
#[ignore = "needs much CPU time"]
fn finds_restore_with_outdated_credentials() {
    assert_found(Bug::OutdatedCredentials, Rule::AdvertisedPointRestores, 0);
}

#[test]
#[ignore = "needs much CPU time"]
fn finds_ownership_by_name() {
    assert_found(Bug::NameMeansOwnership, Rule::OnlyOwnData, 188);
}

#[test]
#[ignore = "needs much CPU time"]
fn finds_survivor_that_wins_over_the_archive() {
    assert_found(Bug::SurvivorIgnoresStores, Rule::NothingIsDiscarded, 0);
}

#[test]
#[ignore = "needs much CPU time"]
fn finds_unreadable_store_that_counts_as_empty() {
    assert_found(Bug::UnreadableIsEmpty, Rule::UnreadableIsNotEmpty, 0);
}

#[test]
#[ignore = "needs much CPU time"]
fn finds_restore_that_is_reported_but_not_recorded() {
    assert_found(Bug::RestoreIsNotRecorded, Rule::RestoreIsRecorded, 11);
}

#[test]
#[ignore = "needs much CPU time"]
fn finds_manifest_that_goes_back_silently() {
    assert_found(Bug::BootstrapIgnoresOwnStores, Rule::NoSilentReturn, 8);
}

#[test]
#[ignore = "needs much CPU time"]
fn finds_snapshots_that_are_ordered_by_time() {
    assert_found(Bug::OrderByTime, Rule::LatestIsCurrent, 0);
}

#[test]
#[ignore = "needs much CPU time"]
fn finds_rebuild_that_ignores_hidden_versions() {
    assert_found(Bug::IgnoreHidden, Rule::LatestIsCurrent, 3);
}

#[test]
#[ignore = "needs much CPU time"]
fn finds_deletion_that_loses_the_last_writes() {
    assert_found(Bug::DeletionIgnoresArchive, Rule::NothingIsDiscarded, 0);
}

#[test]
#[ignore = "needs much CPU time"]
fn finds_recovery_that_gives_up_its_survivor() {
    assert_found(Bug::ForgetChangedSurvivor, Rule::NothingIsDiscarded, 0);
}
