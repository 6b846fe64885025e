//! Damage that a member does not notice, as with upstream etcd. A new member inherits that of the leader.

use std::collections::BTreeMap;

use super::{Faults, World};
use crate::prelude::*;
use crate::vocabulary::verification::Comparison;
use crate::{BackgroundTask, Next, Plan, Reason, Step};

impl World {
    /// The result of the comparison that a plan starts.
    pub(super) fn compare(&self, plan: &Plan) -> Option<Comparison> {
        let Some(BackgroundTask::Compare { members }) = plan.background.last() else {
            return None;
        };
        let mut groups: BTreeMap<u64, Vec<_>> = BTreeMap::new();
        for (name, id) in members {
            let member = self.members.iter().find(|member| member.name == *name)?;
            groups.entry(member.damage).or_default().push(*id);
        }
        Some(Comparison {
            generation: self.spec.generation,
            // The correct data comes last, so that the order does not help the planner.
            groups: groups.into_values().rev().collect(),
            ..Comparison::default()
        })
    }

    pub(super) fn flip_bit(&mut self, member: usize) {
        self.counter += 1;
        self.members[member].damage = self.counter;
        self.log(format!("FAULT a bit flips on {}", self.members[member].name));
    }

    pub(super) fn trust(&mut self, member: usize) {
        let difference = self.journal.verification.difference.as_ref().expect("members differ");
        self.spec.trust = Some(format!("{}@{}", self.members[member].name, difference.since.0 / 1000));
        self.log(format!("USER trusts {}", self.members[member].name));
    }
}

#[test]
fn damage_with_a_second_fault_never_replaces_the_correct_data() {
    let mut decided_by_user = 0;
    for seed in super::seeds::seeds(7000, 40) {
        let mut world = World::new(seed, [3, 3, 5][usize::try_from(seed % 3).unwrap()]);
        world.converge(300);
        let count = world.members.len();
        let damaged = world.random.below(count);
        let other = (damaged + 1 + world.random.below(count - 1)) % count;
        world.flip_bit(damaged);
        world.spec.generation += 1;
        match world.random.below(6) {
            0 => (world.members[other].disk, world.members[other].running) = (None, None),
            1 => world.spec.replace_member = Some(world.members[other].name.clone()),
            2 => world.spec.replicas -= 2,
            3 => world.spec.replicas += 2,
            4 => world.members[other].partitioned = true,
            _ => {
                world.flip_bit(other);
                world.now = world.now.plus(world.spec.maintenance.compare_interval.unwrap());
            }
        }
        for _ in 0..150 {
            world.tick();
            let next = world.reconcile(Faults::Operator);
            let intact = world
                .members
                .iter()
                .position(|m| m.damage == 0 && m.running.is_some() && !m.partitioned);
            let intact = intact.unwrap_or_else(|| panic!("seed {seed}: the data is lost\n{}", world.trace.join("\n")));
            match next {
                Next::Take {
                    step: Step::Promote { member },
                    ..
                } => {
                    let is_damaged = world.members.iter().any(|m| m.name == member.name && m.damage != 0);
                    assert!(!is_damaged, "seed {seed}\n{}", world.trace.join("\n"));
                }
                Next::Blocked {
                    reason: Reason::MembersDisagree { .. },
                } if world.journal.verification.is_undecided() => {
                    assert_eq!(count, 3, "seed {seed}: five members have enough witnesses");
                    decided_by_user += 1;
                    world.trust(intact);
                }
                _ => {}
            }
        }
        world.converge(900);
        assert!(
            world.members.iter().all(|m| m.damage == 0),
            "seed {seed}\n{}",
            world.trace.join("\n")
        );
    }
    assert!(decided_by_user > 0);
}

#[test]
fn voter_without_room_for_its_snapshot_does_not_block_a_recovery() {
    let mut world = World::new(1, 3);
    world.converge(300);
    (world.members[2].disk, world.members[2].running) = (None, None);
    let mut state = world.observe();
    for (member, index) in state.members.iter_mut().zip([20_000, 10_000]) {
        let report = member.report.as_mut().unwrap();
        (report.index, report.linearizable, report.leader) = (index, false, None);
        member.health = crate::state::Health::unhealthy("it has no leader".into(), world.now);
    }
    let mut plan_after = |spec: &crate::ClusterSpec, seconds| {
        let plan = crate::plan(spec, &state, world.now.plus(core::time::Duration::from_secs(seconds)));
        state.journal = plan.journal.clone();
        plan
    };

    assert_eq!(plan_after(&world.spec, 0).status.recovery, None);
    let offer = plan_after(&world.spec, 400).status.recovery.unwrap();
    assert!(
        !offer.acting && offer.plan.contains("no room for a snapshot"),
        "{offer:?}"
    );
    assert!(
        offer
            .plan
            .starts_with(&format!("continue with {}", world.members[0].name)),
        "{offer:?}"
    );

    world.spec.recovery.acknowledged.push(offer.hash);
    plan_after(&world.spec, 401);
    let next = plan_after(&world.spec, 402).next;
    assert!(
        matches!(
            next,
            Next::Take {
                step: Step::StopMember { .. },
                ..
            }
        ),
        "{next:?}"
    );
}
