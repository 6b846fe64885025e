//! A small model of a cluster: volumes, processes, logs, partitions and an operator that crashes. Seeded runs check
//! every plan, that no acknowledged write is lost, and that the cluster converges once the faults stop.
//!
//! Only what can lose a write or create two leaders is modelled of etcd. A log is a length. A leader is a running voter
//! that reaches a quorum of its own configuration and has the longest log among them. A write is acknowledged once a
//! quorum holds it. A wiped volume forgets.

mod check;
mod damage;
mod external;
mod faults;
mod forecasts;
mod observe;
mod scripts;
mod seeds;
mod steps;
mod stores;
mod updates;
mod versions;

use std::time::Duration;

use crate::backups::backup;
use crate::prelude::*;
use crate::vocabulary::spec::{ClusterSpec, MinorVersion, Program};
use crate::vocabulary::state::{
    AdoptedService, Alarm, AlarmKind, Data, HealthStatus, ListedMember, Node, Predecessor, RetiredVolume, Salvage,
    Volume,
};
use crate::vocabulary::step::{CreateMode, Placement, Step};
use crate::{BackgroundTask, ClusterId, Journal, MemberId, Next, Timestamp, plan};
use check::check;

/// SplitMix64.
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let z = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn below(&mut self, n: usize) -> usize {
        usize::try_from(self.next() % (n.max(1) as u64)).unwrap_or(0)
    }

    /// True with a probability of 1/`n`.
    fn one_in(&mut self, n: usize) -> bool {
        self.below(n) == 0
    }
}

#[derive(Clone, Debug)]
struct Disk {
    id: MemberId,
    cluster: ClusterId,
    log_length: u64,
    config: Vec<ListedMember>,
    /// Number of configuration changes so far.
    config_version: u64,
}

/// What a member does to stay writable.
#[derive(Clone, Copy, Debug, Default)]
struct Remedies {
    cuts: bool,
    refuses: bool,
}

/// Sizes of a database in bytes.
#[derive(Clone, Copy, Debug)]
struct Database {
    size: u64,
    used: u64,
    /// In use after compaction.
    live: u64,
    frees_space: bool,
    space: Remedies,
}

#[derive(Clone, Debug)]
struct SimMember {
    name: String,
    volume: Volume,
    peer_url: String,
    disk: Option<Disk>,
    is_sick: bool,
    /// A process has written to the volume.
    wrote: bool,
    running: Option<Timestamp>,
    exited: Option<(Timestamp, u32)>,
    template: Option<String>,
    health: (HealthStatus, Timestamp),
    inspected: bool,
    is_fenced: bool,
    is_suspended: bool,
    /// The entries at the end of its log that it has appended as the leader of an earlier term.
    uncommitted: u64,
    /// The pod has been waiting for a node or an image since then.
    pending: Option<Timestamp>,
    /// Unreachable for the operator and for the members outside the partition.
    partitioned: bool,
    /// It serves, but the operator's calls fail until then.
    silent_until: Timestamp,
    /// It makes progress in opening its data until then.
    opens_until: Option<Timestamp>,
    database: Database,
    node: Node,
    /// Reported instead of the actual content of the volume.
    data_override: Option<Data>,
    /// The result of the inspection of its damaged data.
    salvage: Option<Salvage>,
    /// Receives nothing from the leader.
    stalled: bool,
    /// Responds, but writes nothing.
    disk_full: bool,
    disk_hangs: bool,
    server_version: MinorVersion,
    /// The version that its data is compatible with.
    data_version: MinorVersion,
    /// Somebody else runs it.
    external: bool,
    /// Members with the same number have the same data; 0 is the correct data.
    damage: u64,
}

/// Faults during a reconcile.
#[derive(Clone, Copy, PartialEq)]
enum Faults {
    None,
    /// The operator crashes, steps fail, responses are lost.
    Operator,
    /// Members also fail between observation and step.
    World,
}

struct World {
    random: Random,
    now: Timestamp,
    spec: ClusterSpec,
    members: Vec<SimMember>,
    retired: Vec<(RetiredVolume, SimMember)>,
    journal: Journal,
    counter: u64,
    names_used: u64,
    /// Scripts name members a, b, c, ...
    single_letter_names: bool,
    alarms: Vec<Alarm>,
    /// Length of the acknowledged log.
    acknowledged: u64,
    /// A recovery may have lost acknowledged writes.
    loss_accepted: bool,
    recovered: bool,
    backups: Vec<backup::Run>,
    operator: Option<crate::vocabulary::update::Operator>,
    /// Followers never lag.
    no_delays: bool,
    /// Started members wait for a node.
    unschedulable: bool,
    /// The same for the members with this template.
    unschedulable_template: Option<String>,
    /// New members receive nothing from the leader.
    stall_learners: bool,
    /// Why silent members do not respond.
    rejected: Option<crate::vocabulary::state::Rejected>,
    /// Recoveries fail after they have started to change data.
    interrupt_recovery: bool,
    fail_restores: bool,
    /// Volumes cannot be expanded.
    no_expansion: bool,
    /// Volumes accept a new size, but do not grow.
    volumes_stay: bool,
    trace: Vec<String>,
    preferred_leader: Option<MemberId>,
    predecessor: Predecessor,
    /// Nodes that can run members; empty for a runtime without nodes.
    nodes: Vec<Node>,
    /// The server that members are started with.
    program: Program,
    /// Hash of the settings that members are started with.
    template: String,
    services: Vec<AdoptedService>,
    cluster_version: MinorVersion,
    /// The version that the cluster is being downgraded to.
    downgrade: Option<MinorVersion>,
    /// What an inspection of damaged data finds: its revision, and whether it is consistent.
    salvageable: Option<(i64, bool)>,
    /// Names of the backups that cannot be restored.
    unusable: Vec<String>,
    /// No backup completes.
    no_backups: bool,
    /// What the archive adds to a backup.
    archive: Option<crate::backups::continuous::Window>,
    is_store_down: bool,
    is_store_foreign: bool,
    has_no_room: bool,
}

const START: Timestamp = Timestamp::from_seconds(1_800_000_000);

impl World {
    fn new(seed: u64, replicas: u32) -> World {
        let mut spec = ClusterSpec::new("db", "uid-1", replicas);
        spec.repair.after = Duration::from_secs(60);
        spec.storage.retain_for = Duration::from_secs(120);
        let program = spec.program();
        World {
            random: Random(seed),
            now: START,
            spec,
            members: Vec::new(),
            retired: Vec::new(),
            journal: Journal::default(),
            counter: 0,
            names_used: 0,
            single_letter_names: false,
            alarms: Vec::new(),
            acknowledged: 0,
            loss_accepted: false,
            recovered: false,
            backups: Vec::new(),
            operator: None,
            no_delays: false,
            unschedulable: false,
            unschedulable_template: None,
            stall_learners: false,
            rejected: None,
            interrupt_recovery: false,
            fail_restores: false,
            no_expansion: false,
            volumes_stay: false,
            trace: Vec::new(),
            preferred_leader: None,
            predecessor: Predecessor::default(),
            nodes: Vec::new(),
            program,
            template: String::new(),
            services: Vec::new(),
            cluster_version: MinorVersion::SERVER,
            downgrade: None,
            salvageable: None,
            unusable: Vec::new(),
            no_backups: false,
            archive: None,
            is_store_down: false,
            is_store_foreign: false,
            has_no_room: false,
        }
    }

    fn log(&mut self, text: String) {
        let at = self.now.since(START).as_secs();
        self.trace.push(format!("{at:>5}s {text}"));
    }

    /// Index of the leader inside or outside the partition.
    fn leader(&self, partitioned: bool) -> Option<usize> {
        let side = |m: &SimMember| m.partitioned == partitioned && m.running.is_some();
        let mut best: Option<usize> = None;
        for (i, member) in self.members.iter().enumerate() {
            let Some(disk) = member.disk.as_ref().filter(|_| side(member)) else {
                continue;
            };
            if !disk.config.iter().any(|l| l.id == disk.id && !l.learner) {
                continue;
            }
            let voters: Vec<MemberId> = disk.config.iter().filter(|l| !l.learner).map(|l| l.id).collect();
            let votes = self
                .members
                .iter()
                .filter(|m| side(m))
                .filter_map(|m| m.disk.as_ref())
                .filter(|d| d.cluster == disk.cluster && voters.contains(&d.id) && d.log_length <= disk.log_length)
                .count();
            let rank = |m: &SimMember| {
                let d = m.disk.as_ref();
                (
                    d.map(|d| d.config_version),
                    d.map(|d| d.log_length),
                    d.map(|d| Some(d.id) == self.preferred_leader),
                )
            };
            if votes > voters.len() / 2 && best.is_none_or(|b| rank(&self.members[b]) < rank(member)) {
                best = Some(i);
            }
        }
        best
    }

    /// Advances the cluster by one second.
    fn tick(&mut self) {
        self.now = self.now.plus(Duration::from_secs(1));
        for partitioned in [false, true] {
            let Some(leader) = self.leader(partitioned) else {
                continue;
            };
            let mut disk = self.members[leader].disk.clone().expect("a leader has data");
            assert!(
                self.loss_accepted || disk.log_length >= self.acknowledged,
                "an acknowledged write is lost: {} leads with {} of {}\n{}",
                self.members[leader].name,
                disk.log_length,
                self.acknowledged,
                self.trace.join("\n")
            );
            // Writes are refused without space.
            disk.log_length += u64::from(!self.alarms.iter().any(|alarm| alarm.kind == AlarmKind::NoSpace));
            let voters: Vec<MemberId> = disk.config.iter().filter(|l| !l.learner).map(|l| l.id).collect();
            let mut copies = 0;
            for i in 0..self.members.len() {
                let slow = !self.no_delays && self.random.one_in(8) && i != leader;
                let member = &mut self.members[i];
                if member.partitioned != partitioned || member.running.is_none() {
                    continue;
                }
                let Some(own) = member.disk.as_mut() else { continue };
                if own.cluster != disk.cluster {
                    continue;
                }
                if !disk.config.iter().any(|l| l.id == own.id) {
                    // An etcd member exits when it learns of its removal.
                    if own.config_version <= disk.config_version {
                        member.running = None;
                        member.exited = Some((self.now, 0));
                    }
                    continue;
                }
                if slow || member.stalled || member.disk_full || member.disk_hangs {
                    continue;
                }
                own.log_length = disk.log_length;
                own.config.clone_from(&disk.config);
                own.config_version = disk.config_version;
                copies += usize::from(voters.contains(&own.id));
            }
            if copies > voters.len() / 2 {
                self.acknowledged = self.acknowledged.max(disk.log_length);
            }
        }
        self.update_versions();
        self.start_joining_members();
        self.publish_names();
        let leaders = [self.leader(false), self.leader(true)];
        if let [Some(a), Some(b)] = leaders {
            panic!(
                "two leaders: {} and {}\n{}",
                self.members[a].name,
                self.members[b].name,
                self.trace.join("\n")
            );
        }
        for i in 0..self.members.len() {
            let status = self.health(i);
            let now = self.now;
            let member = &mut self.members[i];
            if member.health.0 != status {
                member.health = (status, now);
            }
            if status == HealthStatus::Healthy {
                member.volume.recovering = None;
            }
        }
    }

    /// A member has no name in the list before it runs.
    fn publish_names(&mut self) {
        let running = self.members.iter().filter(|m| m.running.is_some() && !m.partitioned);
        let names: Vec<(MemberId, String)> = running
            .filter_map(|m| Some((m.disk.as_ref()?.id, m.name.clone())))
            .collect();
        let Some(leader) = self.leader(false) else { return };
        let config = &self.members[leader].disk.as_ref().expect("a leader has data").config;
        let is_unnamed = |id| config.iter().any(|listed| listed.id == id && listed.name.is_empty());
        for (id, name) in names.into_iter().filter(|(id, _)| is_unnamed(*id)).collect::<Vec<_>>() {
            let published = self.change_membership(|config| {
                config
                    .iter_mut()
                    .filter(|l| l.id == id)
                    .for_each(|l| l.name.clone_from(&name));
                Ok(())
            });
            published.expect("there is a leader");
        }
    }

    /// Schedules a member that has no node yet: where the fewest others run. A volume keeps its node.
    fn schedule(&mut self, name: &str, placement: &Placement) {
        let others = |node: &&Node| {
            let here = self
                .members
                .iter()
                .filter(|m| m.node.name == node.name && m.name != name);
            here.filter(|m| Some(&m.name) != placement.replaces.as_ref()).count()
        };
        // Among equals the scheduler prefers any: here the last.
        let members = || self.members.iter().map(|m| (&m.name, &m.node));
        let allowed = self
            .nodes
            .iter()
            .filter(|node| node.is_usable() && placement.allows(node, members()));
        let Some(node) = allowed.rev().min_by_key(others).cloned() else {
            return;
        };
        let member = self
            .members
            .iter_mut()
            .find(|m| m.name == name && m.node.name.is_empty());
        if let Some(member) = member {
            member.node = node;
        }
    }

    fn health(&self, i: usize) -> HealthStatus {
        let member = &self.members[i];
        if member.partitioned || member.silent_until > self.now {
            return HealthStatus::Unknown;
        }
        let follows = || {
            let leader = self.leader(false)?;
            let (lead, own) = (self.members[leader].disk.as_ref()?, member.disk.as_ref()?);
            (lead.cluster == own.cluster && lead.config.iter().any(|l| l.id == own.id)).then_some(())
        };
        if member.running.is_some() && !member.disk_full && !member.disk_hangs && follows().is_some() {
            HealthStatus::Healthy
        } else {
            HealthStatus::Unhealthy
        }
    }

    fn apply_backup(&mut self, request: &backup::Request) {
        let backup::Request {
            policy,
            name,
            scheduled,
        } = request;
        let phase = if self.no_backups {
            backup::Phase::Failed
        } else {
            backup::Phase::Completed
        };
        self.log(format!("backup {name} {phase:?}"));
        self.backups.push(backup::Run {
            name: name.clone(),
            policy: Some(policy.clone()),
            scheduled: *scheduled,
            phase,
            completed: (!self.no_backups).then_some(self.now),
            verifies: true,
            verified: !self.no_backups,
            stored: backup::Fingerprint {
                cluster_id: self.journal.cluster_id,
                revision: self.journal.revision_high_water,
                checksum: name.clone(),
            },
            ..Default::default()
        });
    }

    /// One reconcile: observe, plan, check, persist, act. The operator may crash in between.
    fn reconcile(&mut self, faults: Faults) -> Next {
        let faulty = faults != Faults::None;
        let mut state = self.observe();
        if faults == Faults::World && self.random.one_in(6) {
            // The observation becomes stale before the plan is carried out.
            self.inject_fault();
            self.tick();
        }
        let first = plan(&self.spec, &state, self.now);
        state.comparison = self.compare(&first);
        let mut plan = if state.comparison.is_some() {
            plan(&self.spec, &state, self.now)
        } else {
            first
        };
        // Surveys finish at once.
        if !plan.surveys.is_empty() {
            state.journal.surveys = plan.journal.surveys.clone();
            state.stores.progress = plan.surveys.iter().map(|job| self.survey(job)).collect();
            plan = crate::plan(&self.spec, &state, self.now);
        }
        let wrong = check(&self.spec, &state, &plan);
        assert!(
            wrong.is_empty(),
            "{wrong:#?}\n{:?}\n{}",
            plan.next,
            self.trace.join("\n")
        );
        if faulty && self.random.one_in(20) {
            return plan.next;
        }
        self.journal = plan.journal.clone();
        self.program = plan.settings.program.clone();
        self.template = plan.settings.template.clone();
        if faulty && self.random.one_in(20) {
            return plan.next;
        }
        for task in &plan.background {
            match task {
                BackgroundTask::PurgeVolume { name, volume } => {
                    self.retired.retain(|(r, _)| r.name != *name || r.volume != *volume);
                }
                BackgroundTask::Backup(action) => self.apply_backup(action),
                BackgroundTask::Compare { .. } => {}
            }
        }
        if let Next::Take { step, reason } = &plan.next {
            let fails = faulty && self.random.one_in(12);
            let after = self.random.one_in(2);
            let result = if fails && !after {
                Err("no response".to_string())
            } else {
                self.carry_out(step)
            };
            let result = if fails { Err("no response".to_string()) } else { result };
            self.log(format!("{step} [{}] {result:?}", reason.name()));
            if faulty && self.random.one_in(20) {
                return plan.next;
            }
            match (result, step) {
                (Ok(()), _) => self.journal.note_done(step, self.now),
                (
                    Err(cause),
                    Step::CreateMember {
                        create: CreateMode::Restored { data, .. },
                        ..
                    },
                ) if cause == steps::UNUSABLE => {
                    let key = data.backup().unwrap_or_default();
                    self.journal
                        .note_unusable(data, &crate::backups::resolver::Defect { key, cause }, self.now);
                }
                (Err(error), _) => self.journal.note_failed(step, &error, self.now),
            }
        }
        plan.next
    }
}
