//! Checks the invariants of a plan independently of the deciders: from the observed state, without their helpers.

use crate::prelude::*;
use crate::vocabulary::journal::{Journal, RecoverySource};
use crate::vocabulary::spec::{ClusterSpec, Engine};
use crate::vocabulary::state::{AlarmKind, ClusterState, Data, ListedMember, Member, MemberReport, Origin, Process};
use crate::vocabulary::step::{CreateMode, MemberRef, StartMode, Step};
use crate::vocabulary::values::{ConditionStatus, ConditionType};
use crate::{BackgroundTask, MemberId, Next, Plan};

/// All violated invariants; empty if the plan is safe.
pub fn check(spec: &ClusterSpec, state: &ClusterState, plan: &Plan) -> Vec<String> {
    let facts = Facts::new(spec, state);
    let mut wrong = Vec::new();
    facts.journal(plan, &mut wrong);
    facts.status(plan, &mut wrong);
    for task in &plan.background {
        if let BackgroundTask::PurgeVolume { name, .. } = task
            && !facts.all_healthy()
            && !state
                .retired
                .iter()
                .any(|volume| volume.name == *name && volume.data == Data::Fresh)
        {
            wrong.push(format!(
                "the retired volume of {name} is purged while the cluster is not healthy"
            ));
        }
    }
    if let Next::Take { step, .. } = &plan.next {
        let hands_off = spec.paused && spec.deleting.is_none();
        if hands_off {
            wrong.push(format!("{step}: the cluster is paused"));
        }
        facts.step(step, &mut wrong);
    }
    wrong
}

struct Facts<'a> {
    spec: &'a ClusterSpec,
    state: &'a ClusterState,
    /// The report with the confirmed member list.
    confirmed: Option<&'a MemberReport>,
}

impl<'a> Facts<'a> {
    fn new(spec: &'a ClusterSpec, state: &'a ClusterState) -> Facts<'a> {
        let reports = || state.members.iter().filter_map(|m| m.report.as_ref());
        let confirmed = reports().filter(|a| a.linearizable).max_by_key(|a| (a.term, a.index));
        Facts { spec, state, confirmed }
    }

    fn voters(&self) -> impl Iterator<Item = &'a ListedMember> {
        self.confirmed
            .into_iter()
            .flat_map(|a| a.members.iter())
            .filter(|l| !l.learner)
    }

    fn healthy(&self, listed: &ListedMember) -> bool {
        self.state.members.iter().any(|m| {
            let same = m.id() == Some(listed.id) || (m.id().is_none() && listed.peer_urls.contains(&m.peer_url));
            same && m.healthy()
        })
    }

    fn listed(&self, member: &Member) -> Option<&'a ListedMember> {
        self.confirmed
            .into_iter()
            .flat_map(|a| a.members.iter())
            .find(|l| match member.id() {
                Some(id) => l.id == id,
                None => l.peer_urls.contains(&member.peer_url),
            })
    }

    fn member(&self, reference: &MemberRef) -> Option<&'a Member> {
        self.state
            .members
            .iter()
            .find(|m| m.name == reference.name && m.volume.uid == reference.volume)
    }

    fn all_healthy(&self) -> bool {
        self.confirmed.is_some()
            && self.voters().count() == self.spec.replicas as usize
            && self.voters().all(|l| self.healthy(l))
    }

    fn journal(&self, plan: &Plan, wrong: &mut Vec<String>) {
        let (before, after) = (&self.state.journal, &plan.journal);
        // The data of a restore is added to the decision later.
        let decided = |journal: &crate::Journal| journal.bootstrap.clone().map(|b| (b.members, b.token, b.at));
        if before.bootstrap.is_some() && decided(before) != decided(after) {
            wrong.push("the bootstrap decision changed".into());
        }
        let latched_changed = before.cluster_id.is_some() && before.cluster_id != after.cluster_id;
        if latched_changed && before.recovery.is_none() && !self.spec.is_external() {
            wrong.push("the cluster id changed without a recovery".into());
        }
        if after.revision_high_water < before.revision_high_water {
            wrong.push("the revision's high-water mark decreased".into());
        }
        let decided = |j: &Journal| (j.bootstrap.clone(), j.recovery.clone());
        let (b, r) = decided(before);
        let news = (after.bootstrap.is_some() && b.is_none() && self.state.members.is_empty())
            || (after.recovery.is_some() && after.recovery != r);
        if news
            && !matches!(
                plan.next,
                Next::Take {
                    step: Step::Record { .. },
                    ..
                }
            )
        {
            wrong.push("a decision is acted on before it was read back".into());
        }
    }

    fn status(&self, plan: &Plan, wrong: &mut Vec<String>) {
        let available = plan
            .status
            .conditions
            .iter()
            .any(|c| c.kind == ConditionType::Available && c.status == ConditionStatus::True);
        if available && self.confirmed.is_none() {
            wrong.push("status is Available although no quorum confirmed a read".into());
        }
        if plan.status.observed_generation != self.spec.generation {
            wrong.push("status is for another generation".into());
        }
    }

    fn step(&self, step: &Step, wrong: &mut Vec<String>) {
        let mut must = |holds: bool, reason: &str| {
            if !holds {
                wrong.push(format!("{step}: {reason}"));
            }
        };
        let quorate = self.confirmed.is_some();
        let going_down = self.spec.replicas == 0 || self.spec.deleting.is_some();
        let recovering = self.state.journal.recovery.is_some();
        let external = self.spec.is_external();
        let api_only = matches!(
            step,
            Step::Compact { .. }
                | Step::Defragment { .. }
                | Step::DisarmAlarm { .. }
                | Step::MoveLeader { .. }
                | Step::Release { delete_data: false, .. }
        );
        must(!external || api_only, "the members are external");
        let is_adopting = self.spec.adopts() && !self.state.journal.adopted;
        must(
            !is_adopting || !matches!(step, Step::Compact { .. }),
            "the history belongs to the old cluster",
        );
        match step {
            Step::Record { .. } => {}
            Step::CreateMember { name, create } => {
                let known = self.state.members.iter().any(|m| m.name == *name);
                let retired = self.state.retired.iter().any(|r| r.name == *name);
                must(!known && !retired, "the name was used before");
                match create {
                    CreateMode::Initial { cluster, .. } => {
                        must(self.decided(), "no bootstrap decision was read back");
                        must(cluster.contains(name), "the member is not one of the initial members");
                        must(
                            self.state.journal.cluster_id.is_none() && !quorate,
                            "the cluster already exists",
                        );
                        must(
                            !self.state.members.iter().any(|m| m.volume.started),
                            "an initial member is already running",
                        );
                    }
                    CreateMode::Joiner => {
                        must(quorate, "no quorum confirms the member list");
                        must(
                            self.state.members.iter().all(|m| self.listed(m).is_some()),
                            "another volume is waiting to be added",
                        );
                        must(self.learners() == 0, "there is already a learner");
                    }
                    CreateMode::Restored { .. } => {
                        let first = self.state.journal.bootstrap.is_some() && self.state.members.is_empty();
                        must(first || recovering, "neither a bootstrap nor a recovery needs it");
                        must(!quorate || self.spec.restore.is_some(), "the cluster has quorum");
                    }
                }
            }
            Step::StartMember { member, start } => {
                let Some(m) = self.member(member) else {
                    return must(false, "there is no such member");
                };
                must(!matches!(m.process, Process::Running { .. }), "it is running");
                must(!m.volume.deleted, "its volume is deleted");
                match start {
                    StartMode::New { initial_cluster, .. } => {
                        must(m.data == Data::Fresh, "its data is not fresh");
                        must(
                            !quorate && self.state.journal.cluster_id.is_none(),
                            "a cluster already exists",
                        );
                        let decided = self.state.journal.bootstrap.as_ref().map(|b| b.members.clone());
                        let mut names: Vec<String> = initial_cluster.iter().map(|(n, _)| n.clone()).collect();
                        let mut decided = decided.unwrap_or_else(|| names.clone());
                        names.sort();
                        decided.sort();
                        must(names == decided, "the list differs from the decision");
                    }
                    StartMode::Join { .. } => {
                        must(m.data == Data::Fresh, "its data is not fresh");
                        must(self.listed(m).is_some(), "it is not in the confirmed list");
                    }
                    StartMode::Resume | StartMode::Fenced => must(m.data == Data::Present, "it has no data of its own"),
                }
            }
            Step::FenceMember { member } => {
                must(self.spec.deleting.is_some(), "the cluster is not being deleted");
                must(
                    !self.spec.has_external_members(&self.state.journal),
                    "external members keep their clients",
                );
                must(
                    self.member(member).is_some_and(|m| !m.volume.deleted),
                    "its volume would be gone",
                );
            }
            Step::StopMember { member } | Step::SuspendMember { member } | Step::RestartMember { member, .. } => {
                let Some(m) = self.member(member) else {
                    return must(false, "there is no such member");
                };
                if let Some(RecoverySource::Replacement(new)) =
                    self.state.journal.recovery.as_ref().map(|decision| &decision.from)
                {
                    must(
                        going_down || self.state.members.iter().any(|m| m.name == new.member),
                        "its replacement is not restored yet",
                    );
                }
                if m.healthy() && !going_down && !recovering && self.voters().count() > 1 {
                    must(self.quorum_without(m), "too few healthy voters would remain");
                }
            }
            Step::AddLearner { member, .. } => {
                must(quorate, "no quorum confirms the member list");
                must(self.learners() == 0, "there is already a learner");
                let Some(m) = self.member(member) else {
                    return must(false, "there is no such member");
                };
                must(m.data == Data::Fresh && m.id().is_none(), "it is not a new member");
            }
            Step::Promote { member } => {
                let Some(m) = self.member(member) else {
                    return must(false, "there is no such member");
                };
                must(
                    quorate && self.listed(m).is_some_and(|l| l.learner),
                    "it is not a learner",
                );
                must(m.healthy(), "it is not healthy");
                let healthy = self.voters().filter(|l| self.healthy(l)).count() + 1;
                must(
                    healthy > self.voters().count().div_ceil(2),
                    "the healthy voters would not be a quorum",
                );
            }
            Step::MoveLeader { from, to } => {
                must(
                    self.confirmed.is_some_and(|a| a.leader == Some(*from)),
                    "another member leads",
                );
                must(
                    self.member(to).is_some_and(|m| m.healthy()),
                    "the target is not healthy",
                );
                must(self.voters().any(|l| Some(l.id) == to.id), "the target is not a voter");
            }
            Step::RemoveMember { id, learner, .. } => self.removal(*id, *learner, &mut must),
            Step::RetireMember { member } => {
                let Some(m) = self.member(member) else {
                    return must(false, "there is no such member");
                };
                let has_started = self.state.members.iter().any(|member| member.volume.started);
                must(quorate || !has_started, "no quorum confirms the member list");
                must(self.listed(m).is_none(), "it is in the member list");
            }
            Step::InspectLog { member } => {
                let Some(m) = self.member(member) else {
                    return must(false, "there is no such member");
                };
                must(!m.may_run(), "its process may be running");
                must(recovering, "no recovery was read back");
            }
            Step::InspectDamage { member } => must(
                self.member(member)
                    .is_some_and(|m| matches!(m.data, Data::Corrupt { .. })),
                "it is not damaged",
            ),
            Step::RecoverQuorum { survivor, .. } => {
                let Some(m) = self.member(survivor) else {
                    return must(false, "there is no such member");
                };
                must(recovering && !quorate, "no recovery is needed");
                must(m.data == Data::Present && m.log.is_some(), "its log was not read first");
                let visible = |m: &&Member| {
                    m.external_url.is_none() && m.may_run() && !matches!(m.process, Process::Unknown { .. })
                };
                must(
                    !self.state.members.iter().any(|m| visible(&m)),
                    "a process of the cluster may be running",
                );
            }
            // A member that joins may need the end of the downgrade.
            Step::Compact { .. }
            | Step::DisarmAlarm { .. }
            | Step::CancelDowngrade { .. }
            | Step::RevokeCredentials { .. } => must(quorate, "no quorum"),
            Step::Defragment { member, .. } => {
                // Our server keeps serving meanwhile, and writes are refused until it is done.
                let mut alarms = self.confirmed.iter().flat_map(|report| &report.alarms);
                let is_urgent = self.spec.engine == Engine::Quorate && alarms.any(|one| one.kind == AlarmKind::NoSpace);
                must(
                    is_urgent || self.voters().all(|l| self.healthy(l)),
                    "a voter is not healthy",
                );
                let is_joining = |m: &Member| self.listed(m).is_some_and(|l| l.learner) && m.healthy();
                must(!self.state.members.iter().any(is_joining), "a member is joining");
                must(self.member(member).is_some(), "there is no such member");
            }
            Step::PointService { to_new_members, .. } => {
                let is_own_voter = |m: &Member| m.external_url.is_none() && self.listed(m).is_some_and(|l| !l.learner);
                let has_voters = self.state.members.iter().any(is_own_voter) || self.state.journal.adopted;
                must(!to_new_members || has_voters, "no new member is a voter");
            }
            Step::EnableDowngrade { .. } => {
                must(quorate, "no quorum");
                must(self.learners() == 0, "a member is joining");
            }
            Step::ExpandVolume { member, bytes } => {
                must(
                    self.member(member).is_some_and(|m| m.volume.size_bytes < *bytes),
                    "it would not grow",
                );
            }
            Step::Release { .. } => {
                must(self.spec.deleting.is_some(), "the cluster is not being deleted");
                // Processes on unreachable nodes cannot be confirmed stopped, and external members keep running.
                let visible = |m: &Member| {
                    m.external_url.is_none() && m.may_run() && !matches!(m.process, Process::Unknown { .. })
                };
                must(
                    external || !self.state.members.iter().any(visible),
                    "a process may be running",
                );
            }
        }
    }

    /// The bootstrap decision was read back, from the journal or from the volumes of the initial members.
    fn decided(&self) -> bool {
        let written = |m: &Member| matches!(m.volume.origin, Origin::Initial { .. });
        self.state.journal.bootstrap.is_some() || self.state.members.iter().any(written)
    }

    fn learners(&self) -> usize {
        self.confirmed
            .map_or(0, |a| a.members.iter().filter(|l| l.learner).count())
    }

    /// The healthy voters other than `member` are a quorum.
    fn quorum_without(&self, member: &Member) -> bool {
        let voters = self.voters().count();
        let others = self
            .voters()
            .filter(|l| self.healthy(l) && self.listed(member).is_none_or(|m| m.id != l.id));
        others.count() > voters / 2
    }

    fn removal(&self, id: MemberId, learner: bool, must: &mut impl FnMut(bool, &str)) {
        let Some(report) = self.confirmed else {
            return must(false, "no quorum confirms the member list");
        };
        let Some(listed) = report.members.iter().find(|l| l.id == id) else {
            return must(false, "it is not in the list");
        };
        must(listed.learner == learner, "its role differs");
        if listed.learner {
            return;
        }
        must(report.leader != Some(id), "it leads");
        let rest = self.voters().filter(|l| l.id != id);
        let (all, healthy) = rest.fold((0, 0), |(all, healthy), l| {
            (all + 1, healthy + usize::from(self.healthy(l)))
        });
        must(
            all > 0 && healthy > all / 2,
            "the remaining healthy voters would not be a quorum",
        );
    }
}
