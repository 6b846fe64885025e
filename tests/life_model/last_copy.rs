//! The steps that endanger the last write or the last copy: a deletion beside a writer, and a disturbed recovery.

use super::check::{Rule, Violation};
use super::restores::Manifests;
use super::steps::Background;
use super::world::World;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use proto::mvccpb::event::EventType;
use quorate::planner::state::{Data, HealthStatus, Member, Process};
use quorate::planner::{BackgroundTask, Journal, Next, Step};

/// The fence and the wait for the archives, in milliseconds.
const DELETION_TIME_MAX: u64 = 300_000;

impl World {
    /// Deletes the cluster while a client writes, and applies its manifests again.
    pub fn delete_and_apply(&mut self) -> Result<(), Violation> {
        self.run_background(Background::RecordersAndOperator);
        let (start, journal) = (self.now, self.cluster.journal.clone());
        let deleted = k8s_openapi::jiff::Timestamp::from_millisecond(start.try_into().unwrap());
        self.cluster.object.metadata.deletion_timestamp = Some(Time(deleted.unwrap()));
        let (mut fenced, mut stopped) = (Vec::new(), Vec::new());
        loop {
            Rule::DeletionEnds.require(self.now < start + DELETION_TIME_MAX, || "it still waits".to_owned())?;
            let has_quorum = stopped.len() < 2;
            if has_quorum && fenced.len() + stopped.len() < 3 {
                self.write(0..1, EventType::Put, Background::Nothing);
            }
            self.now += 1000;
            let members = self.members_in_deletion(&fenced, &stopped);
            let plan = self.plan(&members);
            for task in &plan.background {
                if let BackgroundTask::Backup(request) = task {
                    self.take_requested(request);
                }
            }
            match plan.next {
                Next::Take { step, .. } => match step {
                    Step::FenceMember { member } => fenced.push(member.name),
                    Step::StopMember { member } => {
                        fenced.retain(|name| *name != member.name);
                        stopped.push(member.name);
                    }
                    Step::Release { .. } => break,
                    Step::Record { .. } => {}
                    other => panic!("{other} is not simulated"),
                },
                _ if has_quorum => {
                    self.now += 5000;
                    self.run_policies();
                }
                _ => {}
            }
        }

        let head = self.cluster.model.head().position;
        let is_stored = self.evidence().any(|object| object.position == head);
        Rule::NothingIsDiscarded.require(is_stored || !self.are_stores_up(), || {
            format!("no store has {head:?}, the last write before the deletion")
        })?;
        self.count("deletions beside a writer", 1);
        // The old cluster continues if the rebuild is not possible.
        (self.cluster.object.metadata.deletion_timestamp, self.cluster.journal) = (None, journal);
        self.may_have_forked |= !self.are_stores_up();
        self.rebuild(0, Manifests::Latest)
    }

    fn members_in_deletion(&self, fenced: &[String], stopped: &[String]) -> Vec<Member> {
        let mut members = self.healthy_members();
        for member in &mut members {
            member.is_fenced = fenced.contains(&member.name);
            if stopped.contains(&member.name) {
                (member.process, member.report) = (Process::Absent, None);
            }
            if stopped.contains(&member.name) || stopped.len() > 1 {
                member.health.status = HealthStatus::Unhealthy;
                member.report.iter_mut().for_each(|report| report.linearizable = false);
            }
        }
        members
    }

    /// After a recovery has changed the survivor, a user requests a rollback and withdraws it, and the survivor's volume is
    /// missing for a moment. The recovery must outlast both.
    pub fn disturb_recovery(&mut self, members: &[Member], survivor: usize) -> Result<(), Violation> {
        let hash = members[survivor].volume.recovered.clone();
        // The recovery may advance meanwhile, and is set aside if a store has later writes.
        let is_kept = |journal: &Journal| {
            let mut decisions = journal.recovery.iter().chain(&journal.set_aside);
            decisions.any(|decision| Some(&decision.hash) == hash.as_ref())
        };
        self.request_rollback(Some(format!("daily {} no-backup", self.now)));
        self.plan(members);
        self.request_rollback(None);
        Rule::RequestChangesNothing.require(is_kept(&self.cluster.journal), || {
            format!("recovery {hash:?} has become {:?}", self.cluster.journal.recovery)
        })?;

        let mut without_volume = members.to_vec();
        without_volume[survivor].data = Data::Lost;
        self.plan(&without_volume);
        self.plan(members);
        self.count("disturbed recoveries", 1);
        Rule::NothingIsDiscarded.require(is_kept(&self.cluster.journal), || {
            "the survivor is given up, although its volume is back".to_owned()
        })
    }
}
