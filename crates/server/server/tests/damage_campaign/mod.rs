//! Damages one database page of a real member per seed, and compares all of its responses with those of the intact
//! member.
//!
//! `QUORATE_DAMAGE_SEEDS` sets the number of seeds, and `--nocapture` shows their outcomes.

mod cases;
mod group;
mod pages;
mod queries;

use std::collections::BTreeMap;
use std::path::Path;

use crate::fixture::process::quorate;
use group::Group;
use pages::Damage;
use rand::SeedableRng;
use rand::rngs::StdRng;
use test_support::tool;

/// No seed depends on the scrub's timing: a response must be right before and after it.
const SCRUB: &[&str] = &["--scrub-interval=200ms"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Single,
    Leader,
    Follower,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    /// The member runs, and responds correctly.
    Harmless,
    /// The member has exited without a wrong response.
    Stopped,
    /// The member runs, but requests fail or hang.
    Failing,
    /// It has sent a complete snapshot with wrong or unreadable contents.
    WrongSnapshot,
    WrongResponse,
}

/// Member 0 is the one that is damaged.
async fn run_seed(group: &mut Group, seed: usize, role: Role) -> Outcome {
    let is_ours = group.program == quorate();
    let flags = if is_ours { SCRUB } else { &[] };
    let (is_running, damage) = (seed.is_multiple_of(2), Damage::ALL[(seed + seed / 12) / 2 % 4]);
    group.reset();
    if is_running {
        group.start(flags).await;
        group.move_leader(usize::from(role == Role::Follower)).await;
    }
    let place = pages::damage(
        &group.database(),
        &group.earlier,
        damage,
        &mut StdRng::seed_from_u64(seed as u64),
    );
    if !is_running {
        group.start(flags).await;
    }
    let mut outcome = group.compare(0).await;
    if is_ours {
        group.wait_for_scrub().await;
    }
    // The others continue, and the damage does not spread.
    if role != Role::Single {
        group.write(1).await;
        for n in 1..3 {
            assert_eq!(group.compare(n).await, Outcome::Harmless, "seed {seed}, member {n}");
        }
    }
    if outcome < Outcome::WrongSnapshot && group.has_exited(0) {
        outcome = Outcome::Stopped;
    }
    println!("seed {seed}: {role:?}, running: {is_running}, {damage:?} in {place}: {outcome:?}");
    if is_ours {
        assert!(outcome <= Outcome::Stopped);
        if outcome == Outcome::Stopped {
            assert_eq!(group.damaged_part(), "database");
        }
        // A running member may replace the page before anything reads it, or reuse a free page before it is damaged.
        assert!(is_running || (outcome == Outcome::Stopped) == place.is_in_tree());
    }
    outcome
}

async fn campaign(program: &Path, default_seeds: usize) -> BTreeMap<Outcome, usize> {
    let seeds = std::env::var("QUORATE_DAMAGE_SEEDS").map_or(default_seeds, |text| text.parse().unwrap());
    let (mut single, mut three) = (Group::record(program, 1).await, Group::record(program, 3).await);
    let mut counts = BTreeMap::new();
    for seed in 0..seeds {
        let role = [Role::Single, Role::Leader, Role::Follower][seed % 3];
        let group = if role == Role::Single { &mut single } else { &mut three };
        *counts.entry(run_seed(group, seed, role).await).or_default() += 1;
        group.kill();
    }
    println!("{}: {counts:?}", program.display());
    counts
}

#[tokio::test]
async fn damaged_member_never_responds_wrongly() {
    assert!(campaign(&quorate(), 8).await.contains_key(&Outcome::Stopped));
}

/// Provides the counts of etcd for the manual.
#[tokio::test]
#[ignore = "needs etcd"]
async fn damage_of_an_etcd_member_leaves_the_others_intact() {
    campaign(&tool("etcd"), 2).await;
}
