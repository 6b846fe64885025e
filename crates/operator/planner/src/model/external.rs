//! An external cluster: its members fail and return without the operator, which may only use etcd's API.
//!
//! Invariant: no pod or volume is created for it, and no member is changed.

use super::{Database, Disk, Faults, World};
use crate::prelude::*;
use crate::vocabulary::spec::{
    AutoCompaction, Bootstrap, Engine, External, Goal, Migration, MinorVersion, Mode, Program,
};
use crate::vocabulary::state::{Alarm, AlarmKind, ListedMember};
use crate::vocabulary::step::CreateMode;
use crate::{Journal, MemberId};

impl World {
    /// From now on, the members are external. The operator sees them for the first time.
    fn forget_members(&mut self) {
        self.journal = Journal::default();
        self.members.iter_mut().for_each(|member| member.external = true);
    }

    /// The operator is about to take over the cluster.
    pub(super) fn adopt(&mut self, goal: Goal) {
        self.forget_members();
        self.spec.bootstrap = Bootstrap::Adopt;
        self.spec.tls.peer = None;
        let from = Some(External {
            endpoints: vec!["http://a:2379".into()],
            secret: None,
            login: None,
        });
        let stage = |version: &str| Program {
            engine: Engine::Etcd,
            version: Some(version.into()),
            image: Some(format!("etcd:v{version}")),
        };
        let via = vec![stage("3.5.3"), stage("3.6.3")];
        self.spec.mode = Mode::Migrating(Migration {
            via,
            ..Migration::new(goal, from)
        });
    }

    pub(super) fn adopt_goal(&mut self, goal: Goal) {
        if let Mode::Migrating(migration) = &mut self.spec.mode {
            migration.goal = goal;
        }
    }

    /// The operator only looks after the cluster.
    pub(super) fn give_away(&mut self) {
        self.forget_members();
        self.spec.engine = Engine::Etcd;
        self.spec.options.auto_compaction = AutoCompaction::Off;
        self.spec.maintenance.corrupt_replace = false;
        self.spec.mode = Mode::External(External {
            endpoints: vec!["http://a:2379".into()],
            secret: None,
            login: None,
        });
    }

    /// Somebody else adds a learner, which starts as soon as etcd lets its version join. A known one gets another
    /// version.
    pub(super) fn join_external(&mut self, name: &str, version: MinorVersion) -> Result<(), String> {
        if let Some(known) = self.members.iter_mut().find(|member| member.name == name) {
            known.server_version = version;
            return Ok(());
        }
        self.create(name, &CreateMode::Joiner);
        self.counter += 1;
        let id = MemberId(1000 + self.counter);
        let added = ListedMember {
            id,
            name: String::new(),
            peer_urls: vec![format!("http://{name}:2380")],
            learner: true,
        };
        self.change_membership(|config| {
            config.push(added);
            Ok(())
        })?;
        let member = self.members.iter_mut().find(|member| member.name == name);
        let member = member.expect("it was created above");
        member.external = true;
        member.server_version = version;
        member.volume.member_id = Some(id);
        Ok(())
    }

    /// The owner of the external members removes one of the operator's.
    pub(super) fn expel(&mut self, index: usize) {
        let id = self.members[index].disk.as_ref().map(|disk| disk.id);
        let removed = self.change_membership(|config| {
            config.retain(|listed| Some(listed.id) != id);
            Ok(())
        });
        removed.expect("there is a leader");
    }

    pub(super) fn start_joining_members(&mut self) {
        let Some(leader) = self.leader(false) else { return };
        let cluster = self.members[leader].disk.as_ref().expect("a leader has data").cluster;
        for i in 0..self.members.len() {
            let member = &self.members[i];
            if !member.external || member.wrote || member.disk.is_some() || !self.admits(member.server_version) {
                continue;
            }
            let (now, member) = (self.now, &mut self.members[i]);
            member.running = Some(now);
            member.wrote = true;
            member.disk = member.volume.member_id.map(|id| Disk {
                id,
                cluster,
                log_length: 0,
                config: Vec::new(),
                config_version: 0,
            });
        }
    }

    /// The owner restarts all members and ends all partitions.
    fn owner_repairs(&mut self) {
        let now = self.now;
        for member in self.members.iter_mut().filter(|member| member.external) {
            member.partitioned = false;
            member.exited = None;
            member.running.get_or_insert(now);
        }
    }
}

/// Every plan is checked by `reconcile`: whatever happens, nothing but etcd's API is used.
#[test]
fn no_step_needs_a_process_or_a_volume() {
    for seed in 7_000_000..7_000_040 {
        let mut world = World::new(seed, 3);
        world.converge(300);
        world.give_away();
        let full = Database {
            size: 7900 << 20,
            used: 7900 << 20,
            live: 10 << 20,
            frees_space: false,
            space: Default::default(),
        };
        for _ in 0..150 {
            world.tick();
            let i = world.random.below(world.members.len());
            match world.random.below(12) {
                0 => world.members[i].exited = world.members[i].running.take().map(|_| (world.now, 0)),
                1 => world.members[i].partitioned = true,
                2 => world.owner_repairs(),
                3 => {
                    world.members[i].database = full;
                    let member = world.members[i].disk.as_ref().expect("it has data").id;
                    let kind = AlarmKind::NoSpace;
                    world.alarms.push(Alarm { member, kind });
                }
                _ => {}
            }
            world.reconcile(Faults::Operator);
        }
        world.owner_repairs();
        for _ in 0..1500 {
            world.tick();
            world.reconcile(Faults::None);
        }
        assert!(
            world.alarms.is_empty(),
            "seed {seed}: not cured\n{}",
            world.trace.join("\n")
        );
    }
}

/// Members of both sides fail, and the operator crashes. No acknowledged write is lost, and in the end only the side
/// remains that was asked for.
#[test]
fn adoption_survives_failures() {
    for seed in 8_000_000..8_000_040 {
        let mut world = World::new(seed, 3);
        world.converge(300);
        let old: Vec<String> = world.members.iter().map(|member| member.name.clone()).collect();
        let goal = if seed % 4 == 0 { Goal::Leave } else { Goal::Replace };
        world.adopt(Goal::Join);
        for round in 0..160 {
            world.tick();
            if round == 80 {
                world.adopt_goal(goal);
            }
            match world.random.below(10) {
                0 => {
                    let i = world.random.below(world.members.len());
                    world.members[i].exited = world.members[i].running.take().map(|_| (world.now, 0));
                }
                1 | 2 => world.owner_repairs(),
                _ => {}
            }
            world.reconcile(Faults::Operator);
        }
        for _ in 0..900 {
            world.tick();
            world.owner_repairs();
            world.reconcile(Faults::None);
        }
        let leader = world.leader(false).expect("a leader");
        let config = &world.members[leader].disk.as_ref().expect("a leader has data").config;
        let names: Vec<&String> = config.iter().map(|listed| &listed.name).collect();
        let is_old = |member: &&super::SimMember| {
            let id = member.disk.as_ref().map(|disk| disk.id);
            config.iter().any(|listed| Some(listed.id) == id) && old.contains(&member.name)
        };
        let (total, old_left) = (config.len(), world.members.iter().filter(is_old).count());
        let expected = if goal == Goal::Leave { 3 } else { 0 };
        assert!(
            total == 3 && old_left == expected,
            "seed {seed}, {goal:?}: {old_left} old of {total} members {names:?}\n{}",
            world.trace.join("\n")
        );
    }
}
