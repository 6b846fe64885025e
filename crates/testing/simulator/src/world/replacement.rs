//! Replaces a voter while another one, the bystander, is cut off, and lets the bystander catch up under a further fault.
//!
//! The steps depend on each other, so independent random faults hardly ever produce them. Other faults continue
//! meanwhile, and may change the outcome of any step.

use super::faults::Recovery;
use super::{Event, SECOND, Time, World};

/// A bystander returns after this time, even if the replacement has not finished.
const ABSENCE_MAX: Time = 3 * SECOND;
/// Entries after the last change. They fill several sectors, and make a short log drop the changes.
const LATER_ENTRIES: u64 = 40;

/// What hinders the bystander when it catches up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Hindrance {
    /// The power fails while it writes the entries that it has missed.
    TornWrite,
    /// Its database hangs, so the addition of the new member still waits to be applied.
    SlowApply,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Waits until the bystander applies no more entries.
    Stalling,
    Adding,
    Promoting,
    Removing,
    /// The cluster writes further entries before the bystander returns.
    Writing,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Replacement {
    pub bystander: u64,
    hindrance: Hindrance,
    stage: Stage,
}

impl Replacement {
    /// Whether the cluster should have one member more than usual.
    pub fn needs_extra_member(&self) -> bool {
        matches!(self.stage, Stage::Adding | Stage::Promoting)
    }
}

impl World {
    /// Returns whether the cluster can do without the bystander.
    pub(super) fn start_replacement(&mut self, bystander: u64, hindrance: Hindrance) -> bool {
        if self.replacement.is_some() || !self.may_break_disk(bystander) {
            return false;
        }
        let stage = match (hindrance, self.members.get_mut(&bystander)) {
            (Hindrance::SlowApply, Some(member)) => {
                member.database_hangs_until = self.now + ABSENCE_MAX;
                Stage::Stalling
            }
            _ => Stage::Adding,
        };
        self.replacement = Some(Replacement {
            bystander,
            hindrance,
            stage,
        });
        true
    }

    /// Runs before each action of the administrator, who makes the changes.
    pub(super) fn continue_replacement(&mut self) {
        let Some(mut replacement) = self.replacement.take() else {
            return;
        };
        let members = self.cluster_members();
        let has_learner = members.iter().any(|member| member.is_learner);
        let has_extra_member = members.len() > self.config.members;
        let Some(bystander) = self.members.get_mut(&replacement.bystander) else {
            return;
        };
        let Some(process) = &bystander.process else { return };

        replacement.stage = match replacement.stage {
            Stage::Stalling if bystander.database_hangs_until <= self.now => return,
            Stage::Stalling if process.replica.state().backend().is_full() => Stage::Adding,
            Stage::Adding if has_extra_member && process.replica.node().committed() >= self.membership.0 => {
                self.isolate(replacement.bystander);
                self.schedule(ABSENCE_MAX, Event::Recover(Recovery::Links));
                Stage::Promoting
            }
            Stage::Promoting if !has_learner => Stage::Removing,
            Stage::Removing if !has_extra_member => {
                if let Some(leader) = self.leader() {
                    self.propose_burst(leader, LATER_ENTRIES);
                }
                Stage::Writing
            }
            Stage::Writing => {
                bystander.power_cut_at_entries = replacement.hindrance == Hindrance::TornWrite;
                return self.restore_links();
            }
            stage => stage,
        };
        self.replacement = Some(replacement);
    }

    /// Cuts the power during the write to the log that is about to start, if the member is due for that. It is then cut
    /// off for long enough to campaign with what is left of the write.
    pub(super) fn tear_write_if_due(&mut self, id: u64) {
        let Some(member) = self.members.get_mut(&id) else {
            return;
        };
        let jobs = member.process.iter().flat_map(|process| &process.log_jobs);
        if !member.power_cut_at_entries || jobs.map(|job| job.size()).sum::<usize>() == 0 {
            return;
        }
        member.power_cut_at_entries = false;
        member.disk.tear_write_at(member.disk.operations());
        self.isolate(id);
        self.schedule(5 * self.config.election_timeout(), Event::Recover(Recovery::Links));
    }
}
