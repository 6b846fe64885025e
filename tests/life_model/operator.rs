//! Runs the real planner against simulated members and jobs. It decides on every bootstrap, rollback and recovery.

use super::check::{Rule, Violation};
use super::clocks;
use super::model::Position;
use super::restore::{self, Restored};
use super::world::{Bug, World};
use quorate::api::convert;
use quorate::backup::recovery::restore::provenance;
use quorate::operator::reconciler::data_dir::RevisionFloor;
use quorate::planner::backup::Provenance;
use quorate::planner::resolver::Inventory;
use quorate::planner::state::{Data, HealthStatus, ListedMember, LogEnd, Member, MemberReport, Origin, Process};
use quorate::planner::step::{CreateMode, RestoreData};
use quorate::planner::survey::{Intervals, Outcome, Progress, SurveyJob};
use quorate::planner::{
    BackgroundTask, ClusterId, ClusterState, MemberId, Next, Plan, Reason, Step, Timestamp, resources,
};
use std::time::Duration;

/// `spec.repair.after`, in milliseconds.
pub const REPAIR_AFTER: u64 = 60_000;
const TICK: u64 = 6_000;

/// The data with which a cluster continues.
pub struct Choice {
    pub restored: Restored,
    pub provenance: Option<Provenance>,
    pub start: i64,
    /// A user had to approve it.
    pub is_approved: bool,
    /// The milliseconds until the data was in place.
    pub waited: u64,
    /// The published plan, or the warning of a bootstrap.
    pub text: String,
}

/// What a user does about a plan that needs approval.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum User {
    ApprovesAtOnce,
    /// Approves only after the operator has had the time to act by itself.
    Waits,
}

impl World {
    /// Three members that serve the current state.
    pub fn healthy_members(&self) -> Vec<Member> {
        let ((id, revision), now) = (self.cluster.model.head().position, Timestamp(self.now));
        let name = |number: u64| format!("db-{id:x}-{number}");
        let list = Vec::from_iter((1..=3).map(|number| ListedMember {
            id: MemberId(id * 4 + number),
            name: name(number),
            peer_urls: vec![name(number)],
            learner: false,
        }));
        let template = resources::template(&self.cluster.spec(self.now));
        let member = |listed: &ListedMember| {
            let mut member = Member::new(&listed.name, &listed.name, &listed.name, Origin::Joiner, Timestamp(0));
            (member.volume.member_id, member.volume.cluster_id) = (Some(listed.id), Some(ClusterId(id)));
            member.volume.started = true;
            member.volume.provenance.clone_from(&self.cluster.provenance);
            (member.data, member.process) = (Data::Present, Process::Running { since: Timestamp(0) });
            (member.health.status, member.in_service) = (HealthStatus::Healthy, true);
            member.template = Some(template.clone());
            member.report = Some(MemberReport {
                frees_space: false,
                sickness: None,
                space: Default::default(),
                at: now,
                member_id: listed.id,
                cluster_id: ClusterId(id),
                leader: Some(list[0].id),
                learner: false,
                term: 1,
                index: 1,
                applied: 1,
                revision,
                db_bytes: 1,
                db_in_use_bytes: 1,
                quota_bytes: 0,
                version: "3.7.0".to_owned(),
                storage_version: String::new(),
                downgrade: None,
                scrubbed: None,
                alarms: Vec::new(),
                linearizable: true,
                write_error: None,
                members: list.clone(),
            });
            member
        };
        list.iter().map(member).collect()
    }

    /// The members after all volumes are lost, except for that of a survivor with this revision.
    pub fn members_after_loss(&self, survivor: Option<i64>) -> Vec<Member> {
        let mut members = self.healthy_members();
        for (index, member) in members.iter_mut().enumerate() {
            member.health.status = HealthStatus::Unhealthy;
            match (member.report.as_mut(), survivor) {
                // It reports less than its log has.
                (Some(report), Some(revision)) if index == 2 => {
                    (report.linearizable, report.leader, report.revision) = (false, None, revision - 1);
                }
                _ => (member.report, member.data, member.process) = (None, Data::Lost, Process::Absent),
            }
        }
        members
    }

    fn plan_once(&mut self, members: &[Member], progress: Vec<(String, Progress)>) -> Plan {
        let mut stores = self.stores().stores;
        let is_bootstrap = members.is_empty();
        let has_survivor = members.iter().any(|member| member.data == Data::Lost)
            && members.iter().any(|member| member.data != Data::Lost);
        if has_survivor && self.has(Bug::SurvivorIgnoresStores) {
            stores.known.clear();
        }
        if is_bootstrap && self.has(Bug::BootstrapIgnoresOwnStores) {
            stores.known.iter_mut().for_each(|store| store.is_own = false);
        }
        for store in &mut stores.known {
            store.version += &self.store_edits.to_string();
        }
        stores.progress = progress;
        stores.intervals = Intervals {
            retry: Duration::from_secs(1),
            routine: Duration::from_secs(1),
        };
        let state = ClusterState {
            members: members.to_vec(),
            fresh_names: (0..4).map(|number| format!("db-new-{number}")).collect(),
            journal: self.cluster.journal.clone(),
            backups: self.cluster.policies.iter().flat_map(|policy| policy.runs()).collect(),
            stores,
            ..ClusterState::default()
        };
        let mut spec = self.cluster.spec(self.now);
        if spec.deleting.is_some() && self.has(Bug::DeletionIgnoresArchive) {
            spec.backups.clear();
        }
        let plan = quorate::planner::plan(&spec, &state, Timestamp(self.now));
        self.cluster.journal = plan.journal.clone();
        if self.has(Bug::ForgetChangedSurvivor) {
            self.cluster.journal.set_aside = None;
        }
        plan
    }

    /// Lets the operator see the running cluster. No job runs.
    pub fn observe(&mut self) {
        self.plan_once(&self.healthy_members(), Vec::new());
    }

    /// Plans, runs the surveys that the plan asks for, and plans again.
    pub fn plan(&mut self, members: &[Member]) -> Plan {
        let plan = self.plan_once(members, Vec::new());
        if plan.surveys.is_empty() || matches!(plan.next, Next::Take { .. }) && plan.journal.recovery.is_some() {
            return plan;
        }
        let progress = plan
            .surveys
            .iter()
            .map(|job| (job.id.clone(), Progress::Ended(self.run_survey(job))))
            .collect();
        self.plan_once(members, progress)
    }

    fn run_survey(&mut self, job: &SurveyJob) -> Outcome {
        let stores = self.stores();
        if self.has_late_outage && stores.stores.known.last().is_some_and(|store| store.id == job.store) {
            return Outcome::Failed("it has gone down".to_owned());
        }
        let Some(access) = self.cloud.open(&stores.access(&job.store).unwrap().store) else {
            if self.has(Bug::UnreadableIsEmpty) {
                return Outcome::Read(Inventory::default());
            }
            return Outcome::Failed("it is down".to_owned());
        };
        let before = self
            .has(Bug::RestoreIsNotRecorded)
            .then(|| self.cloud.objects(&access).clone());
        if !self.has(Bug::NoParentLink) {
            restore::record_links(
                &mut self.cloud,
                &access,
                &job.question,
                self.clocks.read(clocks::Process::Survey, self.now),
            );
        }
        let outcome = Outcome::Read(restore::through_pod(
            self.inventory(&access, &job.question),
            &job.question,
        ));
        if let Some(before) = before {
            *self.cloud.objects_mut(&access) = before;
        }
        outcome
    }

    /// Keeps a new cluster from reading its stores for longer than `repair.after`, by a quota or by settings that are then corrected.
    /// Then one survey ends before the others.
    fn delay_surveys(&mut self) -> Result<(), Violation> {
        self.plan_once(&[], Vec::new());
        let mut jobs = self.plan_once(&[], Vec::new()).surveys;
        if jobs.len() < 2 {
            return Ok(());
        }
        if (self.now / 100).is_multiple_of(2) {
            self.now += 2 * REPAIR_AFTER;
            let blocked = jobs
                .iter()
                .map(|job| (job.id.clone(), Progress::Blocked("quota".to_owned())));
            self.plan_once(&[], blocked.collect());
        } else {
            let failure = Progress::Ended(Outcome::Failed("its Secret is wrong".to_owned()));
            self.plan_once(&[], vec![(jobs[0].id.clone(), failure)]);
            self.now += 2 * REPAIR_AFTER;
            self.store_edits += 1;
            jobs = self.plan_once(&[], Vec::new()).surveys;
        }
        let last = jobs.last().unwrap();
        self.now += 100;
        let ended = (last.id.clone(), Progress::Ended(self.run_survey(last)));
        let next = self.plan_once(&[], vec![ended]).next;
        Rule::UnreadableIsNotEmpty.require(matches!(next, Next::Wait { .. }), || {
            format!("the first store to respond has decided: {next:?}")
        })
    }

    /// Carries out the planner's steps until it has put data in place. `survivor` is the state in the log of the surviving member.
    pub fn choose(
        &mut self,
        mut members: Vec<Member>,
        survivor: Option<Position>,
        user: User,
    ) -> Result<Option<Choice>, Violation> {
        if members.is_empty() && self.are_all_stores_up() && (self.now / 100).is_multiple_of(3) {
            self.delay_surveys()?;
        }
        let (start, mut is_approved, mut text) = (self.now, false, String::new());
        let mut in_place: Option<(String, Restored, Option<Provenance>, i64)> = None;
        let mut needs_approval = false;
        while self.now < start + 3 * REPAIR_AFTER {
            self.now += 100;
            // A plan that needs approval still needs it if a store goes down while it waits.
            self.has_late_outage = needs_approval && !is_approved && self.now > start + REPAIR_AFTER;
            let plan = self.plan(&members);
            self.has_late_outage = false;
            needs_approval = matches!(
                plan.next,
                Next::Blocked {
                    reason: Reason::RecoveryRequired { .. }
                }
            );
            text = plan.status.recovery.map_or(text, |recovery| recovery.plan);
            for task in &plan.background {
                if let BackgroundTask::Backup(request) = task {
                    self.take_requested(request);
                }
            }
            let step = match plan.next {
                Next::Take { step, .. } => step,
                Next::Blocked {
                    reason: Reason::RecoveryRequired { hash, .. },
                } if user == User::ApprovesAtOnce || self.now > start + 2 * REPAIR_AFTER => {
                    self.cluster.object.spec.recovery.acknowledge = Some(hash);
                    is_approved = true;
                    continue;
                }
                Next::Blocked {
                    reason: Reason::RecoveryRequired { .. },
                }
                | Next::Wait { .. } => {
                    self.now += TICK;
                    continue;
                }
                Next::Blocked { reason } => {
                    self.refusal = reason.to_string();
                    return Ok(None);
                }
                Next::Settled => panic!("nothing is left to do"),
            };
            let index = |name: &str| members.iter().position(|member| member.name == name).unwrap();
            match step {
                Step::Record { .. } => {}
                Step::StopMember { member } => {
                    let index = index(&member.name);
                    (members[index].process, members[index].report) = (Process::Absent, None);
                    members[index].health.status = HealthStatus::Unhealthy;
                }
                Step::InspectLog { member } => {
                    let index = index(&member.name);
                    members[index].log = Some(LogEnd {
                        term: 1,
                        index: 1,
                        commit: 1,
                        revision: 0,
                    });
                }
                Step::RecoverQuorum {
                    survivor: member,
                    above_revision,
                    hash,
                    ..
                } => {
                    let (position, index) = (survivor.unwrap(), index(&member.name));
                    let floor = RevisionFloor {
                        above: Some(above_revision),
                        bump: None,
                    };
                    let start_revision = position.1 + floor.bump_from(position.1, None);
                    let provenance = Provenance {
                        cluster_id: Some(ClusterId(position.0).to_string()),
                        revision: position.1,
                        start_revision,
                        ..Provenance::default()
                    };
                    let volume = &mut members[index].volume;
                    (volume.recovering, volume.recovered) = (Some(hash.clone()), Some(hash));
                    (volume.member_id, volume.cluster_id, volume.provenance) = (None, None, Some(provenance.clone()));
                    let restored = Restored::unread(position, self.cluster.model.at(position).unwrap().data.clone());
                    in_place = Some((member.name, restored, Some(provenance), start_revision));
                    if self.disturbs_recovery {
                        self.disturb_recovery(&members, index)?;
                    }
                }
                Step::CreateMember { name, create } => {
                    let (restored, provenance, start_revision) = self.execute(&create)?;
                    text.extend(provenance.iter().filter_map(|provenance| provenance.warning.as_deref()));
                    let mut member = Member::new(&name, &name, &name, create.origin(), Timestamp(self.now));
                    (member.data, member.volume.started, member.volume.recovering) =
                        (Data::Present, true, create.recovery());
                    members.push(member);
                    in_place = Some((name, restored, provenance, start_revision));
                }
                Step::StartMember { member, .. } => {
                    let (name, restored, provenance, start_revision) = in_place.unwrap();
                    assert_eq!(name, member.name);
                    let waited = self.now - start;
                    return Ok(Some(Choice {
                        restored,
                        provenance,
                        start: start_revision,
                        is_approved,
                        waited,
                        text,
                    }));
                }
                other => panic!("{other} is not simulated"),
            }
        }
        self.refusal = "the operator keeps waiting".to_owned();
        Ok(None)
    }

    /// Does what a restore job does. Damage is known to the survey, so a plan must work.
    fn execute(&self, create: &CreateMode) -> Result<(Restored, Option<Provenance>, i64), Violation> {
        let CreateMode::Restored {
            data, above_revision, ..
        } = create
        else {
            panic!("{create:?} is not a restore");
        };
        let RestoreData::Backup(plan) = data else {
            return Ok((Restored::unread((0, 1), Default::default()), None, 1));
        };
        let failed = |why: String| Rule::AdvertisedPointRestores.broken(format!("{plan:?}: {why}"));
        let store = self
            .stores()
            .access_for(plan)
            .map_err(|error| failed(error.to_string()))?
            .store;
        let access = self
            .cloud
            .open(&store)
            .ok_or_else(|| failed("its store cannot be opened".to_owned()))?;
        let restored = restore::replay(&self.cloud, &access, plan).map_err(failed)?;
        let highest = Some(plan.highest_revision).filter(|_| !self.has(Bug::NoRevisionFloor));
        let floor = RevisionFloor {
            above: *above_revision,
            bump: None,
        };
        let start_revision = plan.route.revision + floor.bump_from(plan.route.revision, highest);
        let provenance = Provenance {
            start_revision,
            ..provenance(plan, "")
        };
        let age = Timestamp(self.now).since(plan.route.snapshot.taken);
        Ok((restored, Some(provenance), start_revision + floor.for_age(age)))
    }

    /// Requests a rollback, as the plugin does.
    pub fn request_rollback(&mut self, request: Option<String>) {
        let annotations = request.map(|request| [(convert::RESTORE_ANNOTATION.to_owned(), request)].into());
        self.cluster.object.metadata.annotations = annotations;
    }
}
