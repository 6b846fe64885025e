//! Random runs of the model: every plan is checked, no acknowledged write is lost, and the cluster converges.

use std::time::Duration;

use super::{Faults, SimMember, World};
use crate::backups::backup;
use crate::prelude::*;
use crate::vocabulary::resources;
use crate::{Journal, Next, Reason, Step, plan};

/// `count` seeds starting at `first`; built with `QUORATE_SEEDS=20`, twenty times as many. (The variable is read at
/// compile time, because the planner and its tests do not read the environment.)
pub(super) fn seeds(first: u64, count: u64) -> std::ops::Range<u64> {
    let times = option_env!("QUORATE_SEEDS")
        .and_then(|text| text.parse::<u64>().ok())
        .unwrap_or(1);
    first * 1_000_000..first * 1_000_000 + count * times
}

fn run(seed: u64, replicas: u32, faults: usize, each: impl Fn(&mut World)) -> World {
    let mut world = World::new(seed, replicas);
    for round in 0..faults {
        world.tick();
        if round > 3 && world.random.one_in(4) {
            world.inject_fault();
        }
        each(&mut world);
        world.reconcile(Faults::World);
    }
    world.converge(900);
    world
}

#[test]
fn minority_faults_lose_no_writes() {
    for seed in seeds(0, 40) {
        let world = run(seed, [1, 3, 5][usize::try_from(seed % 3).unwrap_or(0)], 120, |_| {});
        assert!(
            !world.loss_accepted,
            "seed {seed}: recovered although a majority was available\n{}",
            world.trace.join("\n")
        );
    }
}

#[test]
fn losing_the_journal_loses_no_writes() {
    for seed in seeds(1000, 20) {
        let world = run(seed, 3, 120, |world| {
            if world.random.one_in(15) {
                world.journal = Journal::default();
                world.log("FAULT the journal is lost".into());
            }
        });
        assert!(
            !world.loss_accepted,
            "seed {seed}: recovered although a majority was available\n{}",
            world.trace.join("\n")
        );
    }
}

#[test]
fn majority_loss_recovers_from_the_longest_log() {
    for seed in seeds(2000, 20) {
        let mut world = run(seed, 3, 30, |_| {});
        world.spec.replicas = [3, 5][usize::try_from(seed % 2).unwrap_or(0)];
        world.converge(900);
        let victims = world.spec.replicas as usize / 2 + 1;
        for _ in 0..victims {
            let whole: Vec<usize> = (0..world.members.len())
                .filter(|i| world.members[*i].disk.is_some())
                .collect();
            let i = whole[world.random.below(whole.len())];
            world.members[i].disk = None;
            world.members[i].running = None;
            world.members[i].exited = Some((world.now, 0));
        }
        let longest = world
            .members
            .iter()
            .filter_map(|n| n.disk.as_ref())
            .map(|d| d.log_length)
            .max();
        world.log("FAULT a majority loses its disks".into());
        for _ in 0..400 {
            world.tick();
            let next = world.reconcile(Faults::Operator);
            let unattended = !matches!(
                &next,
                Next::Blocked {
                    reason: Reason::RecoveryRequired { .. }
                }
            );
            assert!(
                unattended,
                "seed {seed}: no automatic recovery although the loss is proven\n{}",
                world.trace.join("\n")
            );
        }
        world.converge(900);
        let leader = world.leader(false).and_then(|l| world.members[l].disk.clone());
        assert!(
            leader.map(|d| d.log_length) > longest,
            "seed {seed}: not the longest log\n{}",
            world.trace.join("\n")
        );
    }
}

#[test]
fn unreachable_members_never_trigger_a_recovery() {
    for seed in seeds(3000, 10) {
        let mut world = run(seed, 3, 20, |_| {});
        world.spec.replicas = 3;
        world.converge(900);
        // Two of three members are partitioned from the operator and keep running.
        for i in 0..2 {
            world.members[i].partitioned = true;
        }
        let before = world.acknowledged;
        for _ in 0..200 {
            world.tick();
            world.reconcile(Faults::Operator);
        }
        assert!(
            world.acknowledged > before + 100,
            "seed {seed}: the partitioned members stopped"
        );
        assert!(
            world.journal.recovery.is_none() && !world.recovered,
            "seed {seed}\n{}",
            world.trace.join("\n")
        );
        world.members.iter_mut().for_each(|n| n.partitioned = false);
        world.converge(900);
        assert!(!world.recovered, "seed {seed}");
    }
}

#[test]
fn total_loss_restores_a_backup_after_approval() {
    for seed in seeds(4000, 5) {
        let mut world = run(seed, 3, 20, |_| {});
        world.spec.replicas = 3;
        world.converge(900);
        for node in &mut world.members {
            node.disk = None;
            node.running = None;
            node.exited = Some((world.now, 0));
        }
        for _ in 0..40 {
            world.tick();
            let next = world.reconcile(Faults::None);
            assert!(
                !matches!(
                    next,
                    Next::Take {
                        step: Step::CreateMember { .. },
                        ..
                    }
                ),
                "seed {seed}"
            );
        }
        let next = world.reconcile(Faults::None);
        assert_eq!(
            next,
            Next::Blocked {
                reason: Reason::AllMembersLost { unusable: Vec::new() }
            },
            "seed {seed}"
        );
        world.backups.push(backup::Run {
            name: "nightly".into(),
            policy: None,
            scheduled: world.now,
            phase: backup::Phase::Completed,
            completed: Some(world.now),
            verified: true,
            stored: backup::Fingerprint {
                cluster_id: world.journal.cluster_id,
                revision: 1,
                ..Default::default()
            },
            ..Default::default()
        });
        let next = world.reconcile(Faults::None);
        assert!(
            matches!(
                next,
                Next::Blocked {
                    reason: Reason::RecoveryRequired { .. }
                }
            ),
            "seed {seed}: {next:?}"
        );
        world.converge(900);
    }
}

#[test]
fn stores_are_searched_although_a_learner_responds() {
    let mut world = World::new(1, 3);
    world.converge(300);
    world.stall_learners = true;
    world.members[0].disk = None;
    world.members[0].running = None;
    let is_learner = |node: &SimMember| node.running.is_some() && node.stalled;
    while !world.members.iter().any(is_learner) {
        world.tick();
        world.reconcile(Faults::None);
    }
    for node in world.members.iter_mut().filter(|node| !node.stalled) {
        (node.disk, node.running) = (None, None);
        node.exited = Some((world.now, 0));
    }
    for _ in 0..40 {
        world.tick();
        world.reconcile(Faults::None);
    }
    let mut state = world.observe();
    state.stores.known.push(Default::default());
    assert!(state.members.iter().any(|member| member.report.is_some()));
    assert!(!plan(&world.spec, &state, world.now).surveys.is_empty());
}

#[test]
fn hibernated_cluster_wakes_with_its_members() {
    for seed in seeds(5000, 5) {
        let mut world = run(seed, 3, 20, |_| {});
        world.spec.replicas = 3;
        world.converge(900);
        let names_used: Vec<String> = world.members.iter().map(|n| n.name.clone()).collect();
        world.spec.replicas = 0;
        for _ in 0..20 {
            world.tick();
            world.reconcile(Faults::Operator);
        }
        world.reconcile(Faults::None);
        world.reconcile(Faults::None);
        world.reconcile(Faults::None);
        assert!(
            world.members.iter().all(|n| n.running.is_none()),
            "seed {seed}\n{}",
            world.trace.join("\n")
        );
        world.now = world.now.plus(Duration::from_secs(86_400));
        world.spec.replicas = 3;
        world.converge(300);
        let after: Vec<String> = world.members.iter().map(|n| n.name.clone()).collect();
        assert_eq!(names_used, after, "seed {seed}\n{}", world.trace.join("\n"));
    }
}

#[test]
fn flag_change_rolls_out_one_member_at_a_time() {
    for seed in seeds(6000, 10) {
        let mut world = run(seed, 3, 20, |_| {});
        world.spec.replicas = 5;
        world.converge(900);
        world.spec.extra_args.insert("log-outputs".into(), "stderr".into());
        for _ in 0..60 {
            world.tick();
            world.reconcile(Faults::Operator);
            let down = world.members.iter().filter(|n| n.running.is_none()).count();
            assert!(down <= 1, "seed {seed}");
        }
        world.converge(900);
        let template = resources::template(&world.spec);
        assert!(
            world.members.iter().all(|n| n.template.as_ref() == Some(&template)),
            "seed {seed}"
        );
    }
}
