//! The liveness mode: after the random phase only a majority is healed, and the faults of the other members never end.
//!
//! The majority must commit writes, catch up, expire abandoned leases, add a member and remove the faulty ones, each
//! within a bounded time, and the leadership must settle. These cases are excluded, because etcd's Raft does not handle them either:
//! - Clusters without pre-vote, in which a member with a one-way link can depose every leader.
//! - A member that has no link to a working leader. The others must still commit, and such a learner is replaced.
//! - A majority that cannot elect a leader because one of its members has missed a membership change.

use std::collections::{BTreeMap, BTreeSet};

use replica::state_machine::membership::Member as ClusterMember;

use super::member::Pauses;
use super::{Recovered, SECOND, Time, World};

/// The end of a permanent fault.
pub(super) const NEVER: Time = Time::MAX / 2;
/// How long clients keep sending requests. Unbounded queues need the longest time to exceed their limits.
const LOAD_TIMES: [Time; 5] = [0, SECOND / 2, SECOND, 2 * SECOND, 8 * SECOND];

#[derive(Debug, Clone, Copy)]
enum PermanentFault {
    HungDisk,
    HungLog,
    HungDatabase,
    FullDisk,
    Frozen,
    OneWayLinks,
    SlowDisk,
    SlowLinks,
    Starved,
}

/// Stays empty outside the liveness mode.
#[derive(Debug, Default)]
pub(crate) struct Liveness {
    /// Members that are never healed.
    pub faulty: BTreeSet<u64>,
    /// Members that the administrator removes.
    pub retired: BTreeSet<u64>,
    /// Members that the administrator adds to the configured number.
    pub extra_members: usize,
    pub load_until: Time,
    /// When leaders have handed over because of the figures since the faults stopped changing, by their terms.
    handovers: BTreeMap<u64, Time>,
}

impl World {
    pub(super) fn check_liveness(&mut self) -> Result<Recovered, String> {
        self.liveness.faulty = self.choose_minority();
        self.end_faults();
        for id in self.liveness.faulty.clone() {
            self.make_faults_permanent(id);
        }
        self.liveness.load_until = self.now + *self.random.pick(&LOAD_TIMES);
        self.run_until(self.liveness.load_until)?;
        if self.run_phase("serving")? == Recovered::Excluded {
            return Ok(Recovered::Excluded);
        }
        // Like the operator, the administrator adds a member before it removes one.
        self.liveness.extra_members = 1;
        if self.run_phase("adding a member")? == Recovered::Excluded {
            return Ok(Recovered::Excluded);
        }
        self.liveness.extra_members = 0;
        let members: BTreeSet<u64> = self.cluster_members().iter().map(|member| member.id).collect();
        self.liveness.retired = &members & &self.liveness.faulty;
        if self.liveness.retired.is_empty() {
            self.liveness.retired.extend(members.first());
        }
        self.run_phase("removing members")
    }

    /// Checks after each tick that the leadership settles, whatever faults remain. A second handover can follow the first
    /// at once, if the news of that one was lost.
    pub(super) fn check_handovers(&mut self, id: u64) {
        let (now, faults_over) = (self.now, self.faults_over);
        let Some(replica) = self.process(id).map(|process| &process.replica) else {
            return;
        };
        let (handover, pause) = (
            replica.condition().handover,
            25 * replica.config().report_period.as_micros() as Time,
        );
        if let Some((term, ..)) = handover.filter(|(term, ..)| faults_over && *term == replica.term()) {
            self.liveness.handovers.entry(term).or_insert(now);
            let recent = self.liveness.handovers.values().filter(|at| now < *at + pause);
            if recent.count() > 2 {
                self.fail("the leadership does not settle: three leaders have handed over in a row".into());
            }
        }
    }

    /// When a leader has last handed over because of the members' figures, since the faults have ended.
    pub(super) fn last_handover(&self) -> Time {
        self.liveness.handovers.values().copied().max().unwrap_or(0)
    }

    fn run_phase(&mut self, phase: &str) -> Result<Recovered, String> {
        self.trace.log(self.now, || format!("== {phase}"));
        self.resume_clients();
        self.wait_for_recovery().map_err(|reason| format!("{phase}: {reason}"))
    }

    /// Chooses as many voters as the cluster can spare.
    fn choose_minority(&mut self) -> BTreeSet<u64> {
        let voters = self.cluster_members().into_iter().filter(|member| !member.is_learner);
        let (damaged, mut intact): (Vec<u64>, Vec<u64>) = voters.map(|member| member.id).partition(|id| {
            let member = self.members.get(id);
            member.is_none_or(|member| member.lost || member.may_fail || member.may_lose_data || member.corrupted)
        });
        // An open change may still remove a healthy voter.
        let voters = (damaged.len() + intact.len()).saturating_sub(self.open_changes.len());
        let spare = (voters.saturating_sub(1) / 2).saturating_sub(damaged.len());
        let mut minority = BTreeSet::new();
        for _ in 0..spare {
            let leader = self
                .leader()
                .filter(|id| intact.contains(id) && self.random.chance(600));
            let id = leader.unwrap_or_else(|| *self.random.pick(&intact));
            intact.retain(|other| *other != id);
            minority.insert(id);
        }
        minority
    }

    /// Extends a member's current faults forever, and adds one or two more.
    fn make_faults_permanent(&mut self, id: u64) {
        use PermanentFault::{
            Frozen, FullDisk, HungDatabase, HungDisk, HungLog, OneWayLinks, SlowDisk, SlowLinks, Starved,
        };
        let Some(member) = self.members.get(&id) else { return };
        let current = [
            (HungLog, member.log_hangs_until),
            (HungDatabase, member.database_hangs_until),
            (Frozen, member.paused_until),
        ];
        for (fault, end) in current {
            if end > self.now {
                self.inject_permanently(fault, id);
            }
        }
        for _ in 0..self.random.within(1, 2) {
            let fault = *self.random.pick(&[
                HungDisk,
                HungLog,
                HungDatabase,
                FullDisk,
                Frozen,
                OneWayLinks,
                SlowDisk,
                SlowLinks,
                Starved,
            ]);
            self.inject_permanently(fault, id);
        }
    }

    fn inject_permanently(&mut self, fault: PermanentFault, id: u64) {
        let (name, ids) = (self.name(id), self.members.keys().copied().collect::<Vec<_>>());
        self.stats.count_fault(&format!("permanent {fault:?}"));
        self.trace.log(self.now, || format!("-- permanent {fault:?} ({name})"));
        let election = self.config.election_timeout();
        let Some(member) = self.members.get_mut(&id) else {
            return;
        };
        match fault {
            PermanentFault::HungDisk => (member.log_hangs_until, member.database_hangs_until) = (NEVER, NEVER),
            PermanentFault::HungLog => member.log_hangs_until = NEVER,
            PermanentFault::HungDatabase => member.database_hangs_until = NEVER,
            PermanentFault::FullDisk => {
                member.disk.set_capacity(Some(member.disk.used()));
                member.disk_limited = true;
            }
            PermanentFault::SlowDisk => member.disk_delay = election / 3,
            PermanentFault::SlowLinks => {
                for other in ids {
                    self.slow_down_link(id, other, election / 5);
                    self.slow_down_link(other, id, election / 5);
                }
            }
            PermanentFault::Starved => {
                let (length, period, next) = (election / 3, election / 2, self.now);
                member.pauses = Some(Pauses { length, period, next });
                self.pause_again(id);
            }
            PermanentFault::Frozen => member.paused_until = NEVER,
            PermanentFault::OneWayLinks => {
                for other in ids {
                    match self.random.below(4) {
                        0 => self.block_link(id, other),
                        1 => self.block_link(other, id),
                        _ => {}
                    }
                }
            }
        }
    }

    /// The members that clients use, and that must be up to date at the end.
    pub(crate) fn serving_members(&self) -> Vec<ClusterMember> {
        let mut members = self.cluster_members();
        members.retain(|member| !self.liveness.faulty.contains(&member.id) && !self.is_cut_off(member.id));
        members
    }

    /// Whether a link between a member and the leader is blocked forever.
    pub(super) fn is_cut_off(&self, id: u64) -> bool {
        let is_blocked =
            |leader| self.blocked_links.contains(&(leader, id)) || self.blocked_links.contains(&(id, leader));
        self.faults_over && self.leader().is_some_and(is_blocked)
    }

    pub(super) fn desired_members(&self) -> usize {
        let is_replacing = self.replacement.is_some_and(|it| it.needs_extra_member());
        self.config.members + self.liveness.extra_members + usize::from(is_replacing)
    }
}
