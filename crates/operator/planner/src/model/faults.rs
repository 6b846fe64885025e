//! Faults of the model, and the convergence check after they stop.

use super::{Faults, World};
use crate::prelude::*;
use crate::vocabulary::state::ListedMember;
use crate::{Next, Reason};

impl World {
    /// Voters of the latest configuration without data, and the total number of voters.
    fn lost_voters(&self) -> (usize, usize) {
        let newest = self
            .members
            .iter()
            .filter_map(|m| m.disk.as_ref())
            .max_by_key(|d| (d.config_version, d.log_length));
        let Some(newest) = newest else { return (0, 0) };
        let voters: Vec<&ListedMember> = newest.config.iter().filter(|l| !l.learner).collect();
        let whole = |l: &&&ListedMember| {
            self.members.iter().any(|m| {
                m.disk
                    .as_ref()
                    .is_some_and(|d| d.id == l.id && d.cluster == newest.cluster)
            })
        };
        (voters.len() - voters.iter().filter(whole).count(), voters.len())
    }

    /// Injects a random fault. At most a minority loses its data or is partitioned.
    pub(super) fn inject_fault(&mut self) {
        if self.members.is_empty() {
            return;
        }
        let i = self.random.below(self.members.len());
        let name = self.members[i].name.clone();
        match self.random.below(10) {
            0..=3 => {
                if self.members[i].running.take().is_some() {
                    let restarts = u32::try_from(self.random.below(4)).unwrap_or(0);
                    self.members[i].exited = Some((self.now, restarts));
                    self.log(format!("FAULT {name} dies"));
                }
            }
            4..=5 => self.lose_disk(i),
            6 => {
                let before = self.members[i].partitioned;
                self.members[i].partitioned = true;
                let (missing, voters) = self.lost_voters();
                if missing * 2 >= voters {
                    self.members[i].partitioned = before;
                } else {
                    self.log(format!("FAULT {name} is partitioned"));
                }
            }
            7 => {
                self.members.iter_mut().for_each(|m| m.partitioned = false);
                self.log("FAULT the partition heals".into());
            }
            8 => {
                for member in &mut self.members {
                    if member.running.take().is_some() {
                        member.exited = Some((self.now, 0));
                    }
                }
                self.log("FAULT all members die".into());
            }
            _ => {
                let replicas = [1, 3, 5][self.random.below(3)];
                if self.journal.cluster_id.is_some() {
                    self.spec.replicas = replicas;
                    self.log(format!("SPEC {replicas} replicas"));
                }
            }
        }
    }

    /// Wipes the disk of a member, unless that would exceed a minority.
    fn lose_disk(&mut self, i: usize) {
        let saved = self.members[i].clone();
        if saved.disk.is_none() || self.journal.cluster_id.is_none() {
            return;
        }
        self.members[i].disk = None;
        if self.members[i].running.take().is_some() {
            self.members[i].exited = Some((self.now, 0));
        }
        let (lost, voters) = self.lost_voters();
        if lost * 2 >= voters || voters == 0 {
            self.members[i] = saved;
            return;
        }
        let name = saved.name;
        self.log(format!("FAULT {name} loses its disk"));
    }

    /// Runs without faults until the plan is settled. Proposed recoveries are acknowledged.
    pub(super) fn converge(&mut self, rounds: usize) {
        self.members.iter_mut().for_each(|m| m.partitioned = false);
        let mut settled = 0;
        for _ in 0..rounds {
            self.tick();
            let next = self.reconcile(Faults::None);
            if let Next::Blocked {
                reason: Reason::RecoveryRequired { hash, .. },
            } = &next
            {
                self.spec.recovery.acknowledged = vec![hash.clone()];
                self.log(format!("USER acknowledges {hash}"));
            }
            settled = if next == Next::Settled { settled + 1 } else { 0 };
            if settled > 5 {
                break;
            }
        }
        let leader = self.leader(false).and_then(|l| self.members[l].disk.clone());
        let voters = leader.map_or(0, |d| d.config.iter().filter(|l| !l.learner).count());
        let last = self.reconcile(Faults::None);
        assert!(
            settled > 5 && voters == self.spec.replicas as usize && self.members.len() == voters,
            "not converged: {voters} voters, {} volumes, {} replicas, next {last:#?}\n{}",
            self.members.len(),
            self.spec.replicas,
            self.trace.join("\n")
        );
    }
}
