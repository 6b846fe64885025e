//! Forecasts all steps until the cluster is settled, assuming that each one succeeds.
//!
//! The planner itself decides: the expected effect of its step is applied to the observed state, and the result is
//! planned again. Members that do not respond now are not expected to recover by themselves.

pub mod estimate;

use core::time::Duration;

use crate::backups::backup::{Fingerprint, Phase, Request, Run};
use crate::members::bootstrap;
use crate::members::migration::MigrationStatus;
use crate::prelude::*;
use crate::vocabulary::credentials::RevokedCas;
use crate::vocabulary::resources;
use crate::vocabulary::spec::{ClusterSpec, Goal, MinorVersion, Mode, Program};
use crate::vocabulary::state::{
    Alarm, ClusterState, Data, Health, HealthStatus, ListedMember, Member, MemberReport, Process, RetiredVolume, Route,
};
use crate::vocabulary::step::{CreateMode, MemberRef, StartMode, Step};
use crate::vocabulary::survey::{Outcome, Progress, SurveyJob};
use crate::vocabulary::verification::Comparison;
use crate::{BackgroundTask, ClusterId, ClusterView, MemberId, Next, Reason, Timestamp, plan};

/// A process that has been running for less than this is expected to become healthy.
const STARTUP: Duration = Duration::from_secs(60);
/// Beyond this, the result of a wait is not forecast.
const LONGEST_WAIT: Duration = Duration::from_secs(24 * 3600);
const STEPS_MAX: usize = 500;

#[derive(Clone, Debug, PartialEq)]
pub struct Forecast {
    pub steps: Vec<ExpectedStep>,
    pub end: End,
    /// The steps of an adoption that follow once its goal is `Replace`.
    pub once_replacing: Vec<ExpectedStep>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct ExpectedStep {
    pub step: Step,
    pub reason: Reason,
    /// Includes the wait before it.
    pub duration: Duration,
}

impl ExpectedStep {
    /// Human-readable description of the step, with its duration if that matters.
    pub fn text(&self) -> String {
        if self.duration < Duration::from_secs(5) {
            self.step.to_string()
        } else {
            format!("{} ({})", self.step, estimate::about(self.duration))
        }
    }
}

/// What follows the last step.
#[derive(Clone, Debug, PartialEq)]
pub enum End {
    /// The cluster is up to date, or deleted.
    Settled,
    /// Somebody has to act.
    Blocked(Reason),
    /// The cluster waits for something that no step brings about.
    Waiting(Reason),
    /// The result of the last step decides.
    Open,
}

/// The steps to the desired state. New members are called `new-1`, `new-2` and so on.
pub fn forecast(spec: &ClusterSpec, state: &ClusterState, now: Timestamp) -> Forecast {
    let mut expected = Expected::new(spec, state, now);
    let (steps, end) = expected.carry_out_all();
    let next = if matches!(end, End::Settled | End::Waiting(_)) {
        replacing(spec)
    } else {
        None
    };
    let once_replacing = next.map_or_else(Vec::new, |spec| {
        let mut expected = Expected {
            spec: &spec,
            ..expected
        };
        expected.carry_out_all().0
    });
    Forecast {
        steps,
        end,
        once_replacing,
    }
}

/// The spec of an adoption whose members have joined, with the next goal.
fn replacing(spec: &ClusterSpec) -> Option<ClusterSpec> {
    let mut spec = spec.clone();
    let Mode::Migrating(migration) = &mut spec.mode else {
        return None;
    };
    let is_next = migration.from.is_some() && migration.goal == Goal::Join;
    migration.goal = Goal::Replace;
    is_next.then_some(spec)
}

/// Adds all steps, their duration and what clients notice to the status of a migration.
pub fn describe_migration(status: &mut MigrationStatus, spec: &ClusterSpec, state: &ClusterState, now: Timestamp) {
    let mut spec = spec.clone();
    spec.paused = false;
    let Forecast {
        steps: first,
        once_replacing: later,
        ..
    } = forecast(&spec, state, now);
    if first.is_empty() && later.is_empty() {
        return;
    }
    let all = || first.iter().chain(&later);
    let wait = (!later.is_empty()).then(|| "wait until bootstrap.adopt.goal is Replace".to_owned());
    status.expected_duration = Some(estimate::about(all().map(|expected| expected.duration).sum()));
    status.notes = estimate::migration_notes(&spec, state, !later.is_empty());
    status.notes.extend(estimate::effects(all()));
    let text = ExpectedStep::text;
    status.steps = first
        .iter()
        .map(text)
        .chain(wait)
        .chain(later.iter().map(text))
        .collect();
}

/// The cluster as it will be.
struct Expected<'a> {
    spec: &'a ClusterSpec,
    state: ClusterState,
    now: Timestamp,
    /// The member list that a quorum will confirm.
    list: Vec<ListedMember>,
    leader: Option<MemberId>,
    cluster: ClusterId,
    created: u64,
    /// The server that members are started with.
    program: Program,
    /// Hash of the settings that members are started with.
    template: String,
}

impl Expected<'_> {
    fn new<'a>(spec: &'a ClusterSpec, state: &ClusterState, now: Timestamp) -> Expected<'a> {
        let view = ClusterView::new(spec, state, now);
        let (list, leader, cluster) = (view.list.clone(), view.leader, view.cluster_id());
        let mut state = state.clone();
        state.operator = None;
        state.is_comparing = false;
        state.fresh_names = (1..=64).map(|number| format!("new-{number}")).collect();
        Expected {
            spec,
            state,
            now,
            list,
            leader,
            cluster: cluster.unwrap_or(ClusterId(1)),
            created: 0,
            program: spec.program(),
            template: resources::template(spec),
        }
    }

    /// Plans and carries out steps for as long as the result is certain.
    fn carry_out_all(&mut self) -> (Vec<ExpectedStep>, End) {
        let mut steps = Vec::new();
        let mut waited = Duration::ZERO;
        while steps.len() < STEPS_MAX {
            let plan = plan(self.spec, &self.state, self.now);
            self.state.journal = plan.journal;
            self.program = plan.settings.program;
            self.template = plan.settings.template;
            self.take_backups(&plan.background);
            self.answer(&plan.surveys);
            self.state.comparison = self.comparison(&plan.background);

            match plan.next {
                Next::Settled => return (steps, End::Settled),
                Next::Blocked { reason } => return (steps, End::Blocked(reason)),
                Next::Wait { reason, requeue_after } => {
                    // Long waits are forecast in few rounds.
                    let pause = requeue_after.max(Duration::from_secs(1)).max(waited / 8);
                    waited += pause;
                    if waited > LONGEST_WAIT {
                        return (steps, End::Waiting(reason));
                    }
                    self.advance(pause);
                }
                Next::Take { step, reason } => {
                    let end = match step {
                        Step::Release { .. } => Some(End::Settled),
                        // What is found or freed cannot be known before.
                        Step::InspectLog { .. } | Step::InspectDamage { .. } | Step::Compact { .. } => Some(End::Open),
                        _ => None,
                    };
                    let duration = waited + estimate::duration(&step, &self.state);
                    self.carry_out(&step);
                    steps.push(ExpectedStep { step, reason, duration });
                    if let Some(end) = end {
                        return (steps, end);
                    }
                    waited = Duration::ZERO;
                    self.advance(Duration::from_secs(1));
                }
            }
        }
        (steps, End::Open)
    }

    /// Applies the expected effect of a successful step to the simulated state and to `list`, the etcd member list.
    fn carry_out(&mut self, step: &Step) {
        let now = self.now;
        match step {
            Step::Record { .. }
            | Step::Release { .. }
            | Step::InspectLog { .. }
            | Step::InspectDamage { .. }
            | Step::Compact { .. } => {}
            Step::CreateMember { name, create } => self.create(name, create),
            Step::StartMember { member, start } => self.start(member, start),
            Step::FenceMember { member } => self.change(member, |fenced| {
                run(fenced, now);
                fenced.is_fenced = true;
            }),
            Step::StopMember { member } | Step::SuspendMember { member } => self.change(member, |stopped| {
                (stopped.is_fenced, stopped.is_suspended) = (false, matches!(step, Step::SuspendMember { .. }));
                stopped.process = Process::Absent;
                stopped.report = None;
                stopped.health = Health::unhealthy("stopped".into(), now);
            }),
            Step::RestartMember { member, template, .. } => {
                let version = version(&self.program);
                self.change(member, |restarted| {
                    run(restarted, now);
                    restarted.template = Some(template.clone());
                    if let Some(report) = &mut restarted.report {
                        report.version = version;
                    }
                });
            }
            Step::AddLearner { member, peer_url } => {
                let id = self.new_id();
                self.list.push(ListedMember {
                    id,
                    name: String::new(),
                    peer_urls: vec![peer_url.clone()],
                    learner: true,
                });
                self.change(member, |added| added.volume.member_id = Some(id));
            }
            Step::Promote { member } => {
                for listed in self.list.iter_mut().filter(|listed| Some(listed.id) == member.id) {
                    listed.learner = false;
                }
            }
            Step::MoveLeader { to, .. } => self.leader = to.id,
            Step::RemoveMember { id, .. } => {
                self.list.retain(|listed| listed.id != *id);
                // An external member is known only through the member list. The operator's own remain until they are
                // retired.
                let is_gone = |m: &Member| m.external_url.is_some() && m.id() == Some(*id);
                self.state.members.retain(|m| !is_gone(m));
            }
            Step::RetireMember { member } => self.retire(member),
            Step::RecoverQuorum { survivor, hash, .. } => {
                // The recovered cluster has a new id.
                self.cluster = ClusterId(self.cluster.0 ^ 1);
                self.list.retain(|listed| Some(listed.id) == survivor.id);
                self.list.iter_mut().for_each(|listed| listed.learner = false);
                let cluster = self.cluster;
                self.change(survivor, |recovered| {
                    recovered.volume.cluster_id = Some(cluster);
                    recovered.volume.recovered = Some(hash.clone());
                });
            }
            Step::Defragment { member, .. } => self.change(member, |member| {
                if let Some(report) = &mut member.report {
                    report.db_bytes = report.db_in_use_bytes;
                }
            }),
            Step::DisarmAlarm { member, kind } => {
                let disarmed = Alarm {
                    member: *member,
                    kind: *kind,
                };
                for report in self.state.members.iter_mut().filter_map(|m| m.report.as_mut()) {
                    report.alarms.retain(|alarm| *alarm != disarmed);
                }
            }
            Step::EnableDowngrade { to } => {
                for report in self.state.members.iter_mut().filter_map(|m| m.report.as_mut()) {
                    report.storage_version = to.to_string();
                    report.downgrade = Some(to.to_string());
                }
            }
            Step::RevokeCredentials { .. } => self.state.credentials.revoked_cas = Some(RevokedCas::Gone),
            Step::CancelDowngrade { .. } => self.end_downgrade(),
            Step::PointService { name, to_new_members } => {
                for service in self.state.services.iter_mut().filter(|service| service.name == *name) {
                    service.route = if *to_new_members {
                        Route::NewMembers
                    } else {
                        Route::OldMembers
                    };
                }
            }
            Step::ExpandVolume { member, bytes } => self.change(member, |member| {
                member.disk_full = false;
                member.volume.requested_bytes = *bytes;
                member.volume.size_bytes = *bytes;
            }),
        }
        self.state.journal.note_done(step, now);
    }

    fn change(&mut self, member: &MemberRef, change: impl FnOnce(&mut Member)) {
        if let Some(member) = self.state.members.iter_mut().find(|m| m.name == member.name) {
            change(member);
        }
    }

    /// Backups that are due complete at once.
    fn take_backups(&mut self, tasks: &[BackgroundTask]) {
        for task in tasks {
            let BackgroundTask::Backup(Request {
                policy,
                name,
                scheduled,
            }) = task
            else {
                continue;
            };
            self.state.backups.push(Run {
                name: name.clone(),
                policy: Some(policy.clone()),
                scheduled: *scheduled,
                phase: Phase::Completed,
                completed: Some(self.now),
                verifies: true,
                verified: true,
                stored: Fingerprint {
                    revision: self.state.journal.revision_high_water,
                    ..Fingerprint::default()
                },
                ..Run::default()
            });
        }
    }

    /// Stores are expected to hold what the status of their backups claims.
    fn answer(&mut self, surveys: &[SurveyJob]) {
        let stores = &mut self.state.stores;
        let answer = |job: &SurveyJob| {
            let store = stores.known.iter().find(|store| store.id == job.store)?;
            let outcome = Outcome::Read(store.claims(&job.question.request));
            Some((job.id.clone(), Progress::Ended(outcome)))
        };
        stores.progress = surveys.iter().filter_map(answer).collect();
        if self.state.journal.cluster_id.is_none() && !surveys.is_empty() {
            let mut journal = self.state.journal.clone();
            bootstrap::restore::assume(&ClusterView::new(self.spec, &self.state, self.now), &mut journal);
            self.state.journal = journal;
        }
    }

    /// A comparison is expected to find no new difference.
    fn comparison(&self, tasks: &[BackgroundTask]) -> Option<Comparison> {
        let members = tasks.iter().find_map(|task| match task {
            BackgroundTask::Compare { members } => Some(members),
            BackgroundTask::Backup(_) | BackgroundTask::PurgeVolume { .. } => None,
        })?;
        let known = &self.state.journal.verification;
        let intact = members.iter().map(|(_, id)| *id).filter(|id| !known.is_damaged(*id));
        (!known.is_undecided()).then(|| Comparison {
            generation: self.spec.generation,
            groups: vec![intact.collect()],
            ..Comparison::default()
        })
    }

    fn end_downgrade(&mut self) {
        for report in self.state.members.iter_mut().filter_map(|m| m.report.as_mut()) {
            report.downgrade = None;
        }
    }

    fn new_id(&mut self) -> MemberId {
        self.created += 1;
        MemberId(u64::MAX - self.created)
    }

    fn create(&mut self, name: &str, create: &CreateMode) {
        self.state.fresh_names.retain(|fresh| fresh != name);
        let mut member = Member::new(name, name, name, create.origin(), self.now);
        if let CreateMode::Restored { .. } = create {
            let id = self.new_id();
            self.cluster = ClusterId(self.cluster.0 ^ 1);
            member.data = Data::Present;
            member.volume.member_id = Some(id);
            member.volume.cluster_id = Some(self.cluster);
            self.list = vec![voter(id, name, name)];
        }
        self.state.members.push(member);
        self.state.members.sort_by(|a, b| a.name.cmp(&b.name));
    }

    /// Simulates the start of a member: it runs with the current pod template, and its volume belongs to the cluster.
    fn start(&mut self, member: &MemberRef, start: &StartMode) {
        // The first member of a new cluster creates the member list. The others find it complete, and keep its ids.
        if let StartMode::New { initial_cluster, .. } = start
            && self.list.len() < initial_cluster.len()
        {
            self.list = initial_cluster
                .iter()
                .map(|(name, url)| voter(self.new_id(), name, url))
                .collect();
        }
        let id = self.list.iter().find(|l| l.name == member.name).map(|l| l.id);

        // Only a move sets `apart_from`, the members whose nodes must be avoided. Its new member is expected to be
        // scheduled on a node that satisfies this.
        if let StartMode::Join { placement, .. } = start
            && !placement.apart_from.is_empty()
        {
            let members = || self.state.members.iter().map(|other| (&other.name, &other.node));
            let mut nodes = self.state.eligible_nodes.iter().flatten();
            let node = nodes
                .find(|node| node.is_usable() && placement.allows(node, members()))
                .cloned();
            self.change(member, |started| started.node = node.unwrap_or_default());
        }

        let (now, cluster, template) = (self.now, self.cluster, self.template.clone());
        self.change(member, |started| {
            run(started, now);
            (started.is_fenced, started.is_suspended) = (*start == StartMode::Fenced, false);
            started.data = Data::Present;
            started.volume.started = true;
            started.volume.member_id = started.volume.member_id.or(id);
            started.volume.cluster_id = Some(cluster);
            started.template = Some(template);
        });
    }

    fn retire(&mut self, member: &MemberRef) {
        self.state.members.retain(|m| m.name != member.name);
        self.state.retired.push(RetiredVolume {
            name: member.name.clone(),
            volume: member.volume.clone(),
            member_id: member.id,
            cluster_id: self.state.journal.cluster_id,
            data: Data::Present,
            at: self.now,
        });
    }

    /// Lets time pass: with a quorum, all running members become healthy and catch up.
    fn advance(&mut self, pause: Duration) {
        self.now = self.now.plus(pause);
        let now = self.now;
        let alive: Vec<MemberId> = (self.state.members.iter())
            .filter(|m| will_respond(m, now))
            .filter_map(Member::id)
            .collect();
        let voters: Vec<MemberId> = self.list.iter().filter(|l| !l.learner).map(|l| l.id).collect();
        let healthy_voters = || voters.iter().filter(|id| alive.contains(id));
        let quorate = healthy_voters().count() > voters.len() / 2;
        let has_leader = healthy_voters().any(|id| Some(*id) == self.leader);
        if !quorate || !has_leader {
            self.leader = if quorate {
                healthy_voters().next().copied()
            } else {
                None
            };
        }

        let newest = self.state.reports().max_by_key(|report| report.index).cloned();
        self.update_storage_versions();

        for member in &mut self.state.members {
            member.health.at = now;
            let own = member.report.take();
            let id = own.as_ref().map(|report| report.member_id).or(member.volume.member_id);
            let listed = self.list.iter().find(|listed| Some(listed.id) == id);
            let Some(listed) = listed.filter(|listed| quorate && alive.contains(&listed.id)) else {
                continue;
            };

            let own_version = own.as_ref().map(|report| report.version.clone());
            // A member without a report of its own is expected to have a copy of the most advanced member's database.
            let known = own.or_else(|| newest.clone());
            let index = newest.as_ref().map_or(1, |report| report.index);
            member.report = Some(MemberReport {
                at: now,
                member_id: listed.id,
                cluster_id: self.cluster,
                leader: self.leader,
                learner: listed.learner,
                term: newest.as_ref().map_or(1, |report| report.term),
                index,
                applied: index,
                revision: newest.as_ref().map_or(1, |report| report.revision),
                db_bytes: known.as_ref().map_or(0, |report| report.db_bytes),
                db_in_use_bytes: known.as_ref().map_or(0, |report| report.db_in_use_bytes),
                quota_bytes: match (&member.external_url, &known) {
                    (Some(_), Some(report)) => report.quota_bytes,
                    _ => self.spec.options.quota_bytes,
                },
                version: match (&member.external_url, &known) {
                    (Some(_), Some(report)) => report.version.clone(),
                    _ => own_version.unwrap_or_else(|| version(&self.program)),
                },
                storage_version: known
                    .as_ref()
                    .map_or_else(String::new, |report| report.storage_version.clone()),
                downgrade: known.as_ref().and_then(|report| report.downgrade.clone()),
                alarms: known.map_or_else(Vec::new, |report| report.alarms),
                scrubbed: None,
                frees_space: false,
                sickness: None,
                space: Default::default(),
                linearizable: true,
                write_error: None,
                members: self.list.clone(),
            });

            member.in_service = true;
            if let Process::Pending { since, .. } = member.process {
                member.process = Process::Running { since };
            }
            if !member.healthy() && !member.disk_full {
                member.health = Health {
                    status: HealthStatus::Healthy,
                    message: String::new(),
                    since: now,
                    at: now,
                };
            }
        }
    }

    fn update_storage_versions(&mut self) {
        let reports = || self.state.reports();
        let oldest = reports()
            .filter_map(|report| MinorVersion::parse(&report.version))
            .min();

        // etcd ends a downgrade once all members run the earlier version.
        let is_downgraded = |report: &MemberReport| {
            let target = report.downgrade.as_deref().and_then(MinorVersion::parse);
            target.is_some() && target == MinorVersion::parse(&report.version)
        };
        if reports().all(is_downgraded) {
            self.end_downgrade();
        }

        // Without a downgrade, the data has the version of the oldest server.
        for report in self.state.members.iter_mut().filter_map(|m| m.report.as_mut()) {
            if let Some(oldest) = oldest
                && report.downgrade.is_none()
            {
                report.storage_version = oldest.to_string();
            }
        }
    }
}

/// What a member with this program reports.
fn version(program: &Program) -> String {
    program
        .version
        .clone()
        .unwrap_or_else(|| MinorVersion::SERVER.to_string())
}

fn voter(id: MemberId, name: &str, url: &str) -> ListedMember {
    ListedMember {
        id,
        name: name.into(),
        peer_urls: vec![url.into()],
        learner: false,
    }
}

fn run(member: &mut Member, now: Timestamp) {
    member.process = Process::Running { since: now };
    member.health = Health::unhealthy("starting".into(), now);
}

fn will_respond(member: &Member, now: Timestamp) -> bool {
    match member.process {
        Process::Running { since } | Process::Pending { since, .. } => member.healthy() || now.since(since) < STARTUP,
        Process::Absent | Process::Exited { .. } | Process::Unknown { .. } => false,
    }
}
