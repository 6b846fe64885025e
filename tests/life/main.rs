//! A seeded, model-based test of a cluster's whole life. After every step, what the store restores is compared with what was written.
//!
//! ```text
//! steps      the random steps              world      applies them
//! model      what was written, and when    store      buckets and Secrets in memory
//! policy     snapshots and retention       archiver   feeds a recorder, and maintains its archive
//! restore    follows the catalog           check      the rules
//! scale      the cost of a large store
//! ```
//! The recorder, the segment format, the planner's retention, `source::locate` and the catalog are the real ones. The asynchronous loops
//! around them, snapshot files and encryption are simulated. Damage is noticed at once.
//!
//! QUORATE_SEED sets the first seed, and QUORATE_SEEDS their number.

mod archiver;
mod check;
mod model;
mod policy;
mod restore;
mod scale;
mod steps;
mod store;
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
fn every_life_keeps_its_data_restorable() {
    let (first, count) = (setting("QUORATE_SEED", 0), setting("QUORATE_SEEDS", SAMPLE));
    let mut totals: BTreeMap<&str, u64> = BTreeMap::new();
    for seed in first..first + count {
        let steps = steps::generate(seed);
        let counts = run(&steps, None)
            .unwrap_or_else(|violation| panic!("QUORATE_SEED={seed} QUORATE_SEEDS=1\n{}", explain(steps, violation)));
        for (event, count) in counts {
            *totals.entry(event).or_default() += count;
        }
    }
    println!("{count} seeds from {first}: {totals:#?}");
    // A step that cannot be taken is skipped, so a broken simulation could pass without testing anything.
    for event in world::EVENTS.iter().filter(|_| count >= SAMPLE) {
        assert!(totals.contains_key(event), "no seed had {event}");
    }
}

fn assert_found(bug: Bug, rule: Rule) {
    let breaks_rule = |seed: &u64| run(&steps::generate(*seed), Some(bug)).is_err_and(|found| found.rule == rule);
    let seed = (0..SEARCH).find(breaks_rule);
    let seed = seed.unwrap_or_else(|| panic!("{bug:?} did not break {rule:?} in {SEARCH} seeds"));
    assert!(
        run(&steps::generate(seed), None).is_ok(),
        "seed {seed} fails without {bug:?} too"
    );
    println!("{bug:?} breaks {rule:?} with seed {seed}");
}

#[test]
fn finds_latest_that_ignores_a_rollback() {
    assert_found(Bug::IgnoreTimelineWithoutSnapshot, Rule::LatestIsCurrent);
}

#[test]
fn finds_rebuild_that_leaves_its_lineage() {
    assert_found(Bug::NoParentLink, Rule::LatestIsCurrent);
}

#[test]
fn finds_restore_without_revision_floor() {
    assert_found(Bug::NoRevisionFloor, Rule::NoRevisionIsReused);
}

#[test]
fn finds_archive_that_depends_on_another_policy() {
    assert_found(Bug::RelyOnOtherPolicy, Rule::NothingDisappears);
}

#[test]
fn finds_backup_with_outdated_key() {
    assert_found(Bug::OutdatedKey, Rule::OnlyCurrentKey);
}

#[test]
fn finds_restore_with_outdated_credentials() {
    assert_found(Bug::OutdatedCredentials, Rule::AdvertisedPointRestores);
}
