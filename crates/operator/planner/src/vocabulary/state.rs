//! The observed state of a cluster: timestamped facts, never conclusions.
//!
//! Invariants, kept by the runtime:
//! - A fact that could not be determined is absent or `Unknown`, never the last good value with a new timestamp.
//! - `members` contains every volume that carries the cluster's uid and is not retired, whatever its process does.
//! - `fresh_names` were never used by any volume of the cluster, retired or not.

use core::time::Duration;

use super::journal::Journal;
use super::settings::MemberSettings;
use super::space::SpaceReport;
use crate::backups::backup;
use crate::prelude::*;
use crate::{ClusterId, MemberId, Timestamp, cause};

#[derive(Clone, Debug, Default, PartialEq)]
pub struct ClusterState {
    /// Members with a volume, sorted by name.
    pub members: Vec<Member>,
    /// Retained volumes of removed members.
    pub retired: Vec<RetiredVolume>,
    /// Names for new members, in order of preference; at least `replicas` + 1.
    pub fresh_names: Vec<String>,
    /// The last persisted [`Plan::journal`](crate::Plan::journal), or the default if it was lost; it is then rebuilt
    /// from the volumes.
    pub journal: Journal,
    /// Backups of this cluster, including those in progress.
    pub backups: Vec<backup::Run>,
    pub stores: crate::vocabulary::survey::Stores,
    /// Latest past tick of `maintenance.defrag.schedule`.
    pub defrag_tick: Option<Timestamp>,
    /// `None` on the local runtime and in previews.
    pub operator: Option<crate::vocabulary::update::Operator>,
    /// What a member serves with, if the journal has no settings and the spec has other ones.
    pub running_settings: Option<MemberSettings>,
    /// Problems of the runtime to report, such as an exceeded quota or a missing storage class.
    pub problems: Vec<String>,
    /// The nodes that the spec allows for members, including those that are down or cordoned. `None` if they cannot be
    /// listed, or if they do not matter, because no members share a zone or a node and none has to leave its own.
    pub eligible_nodes: Option<Vec<Node>>,
    /// What is left of an earlier cluster with the same name.
    pub predecessor: Predecessor,
    /// The Services in `bootstrap.adopt.services`.
    pub services: Vec<AdoptedService>,
    /// The use of the limits of clients; empty if no member has reported it.
    pub limits: Vec<super::limits::LimitUsage>,
    /// The comparison of members that has finished since the journal was last persisted.
    pub comparison: Option<crate::vocabulary::verification::Comparison>,
    pub is_comparing: bool,
    pub credentials: crate::vocabulary::credentials::Credentials,
}

/// A Service through which clients reach an adopted cluster.
#[derive(Clone, Debug, PartialEq)]
pub struct AdoptedService {
    pub name: String,
    pub route: Route,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Route {
    OldMembers,
    NewMembers,
    /// Why it cannot be pointed to other members.
    Unusable(String),
}

/// The type of the tokens that a member issues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tokens {
    Simple,
    Signed,
    /// Authentication is disabled.
    Unused,
}

/// The result of a TLS handshake with the peer port of an external member, unless it succeeded.
#[derive(Clone, Debug, PartialEq)]
pub enum PeerProblem {
    Rejected(String),
    /// Why only a member that joins can find out.
    Unchecked(String),
}

/// Volumes with the data of earlier clusters.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LeftVolumes {
    /// The one that was last known to be in use comes first.
    pub names: Vec<String>,
    /// No other volume can have newer data than the first.
    pub is_first_newest: bool,
    /// What each of them has recorded.
    pub contents: Vec<LeftContent>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct LeftContent {
    pub volume: String,
    pub cluster_id: Option<ClusterId>,
    /// `None` unless the operator has observed the cluster while it was deleted.
    pub last_write: Option<LastWrite>,
    /// When the operator stopped its member.
    pub stopped: Option<Timestamp>,
}

/// The last revision that was observed of a deleted cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LastWrite {
    pub revision: i64,
    /// No client could write after it.
    pub is_final: bool,
}

impl LeftVolumes {
    /// Whether this revision of a cluster includes the last write that the newest volume has recorded. Leases that
    /// expire after that write add further revisions.
    pub(crate) fn newest_ends_by(&self, cluster_id: ClusterId, revision: i64) -> bool {
        let newest = self
            .contents
            .first()
            .filter(|content| content.cluster_id == Some(cluster_id));
        let last_write = newest.and_then(|content| content.last_write);
        last_write.is_some_and(|last| last.is_final && last.revision <= revision)
    }

    /// Describes the writes that these volumes may have beyond a revision of a cluster.
    pub(crate) fn later_writes(&self, cluster_id: ClusterId, revision: i64) -> Option<String> {
        let known = |content: &LeftContent| Some(content.last_write?.revision).filter(|last| *last > revision);
        let may_be_later = |content: &&LeftContent| {
            let is_final = content.last_write.is_some_and(|last| last.is_final);
            known(content).is_some() || (content.cluster_id == Some(cluster_id) && !is_final)
        };
        let later = || self.contents.iter().filter(may_be_later);
        let names: Vec<&str> = later().map(|content| content.volume.as_str()).collect();
        let (writes, have) = match later().filter_map(known).max() {
            Some(last) => (
                format!("lacks the writes after revision {revision}, up to at least revision {last}"),
                "have them",
            ),
            None => (format!("may lack writes after revision {revision}"), "may have some"),
        };
        (!names.is_empty()).then(|| {
            format!(
                "the restored data {writes}: the volumes {} of the deleted cluster {have}",
                names.join(", ")
            )
        })
    }
}

/// What is left of an earlier cluster with the same name. This cluster uses nothing of it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Predecessor {
    pub volumes: LeftVolumes,
    /// Members that run although their cluster is gone: they were orphaned, or a backup tool has restored them.
    pub running: Vec<String>,
    /// A backup tool has restored its record, so its users expect its data.
    pub restored: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Member {
    /// Never reused.
    pub name: String,
    /// The URL for its peers. Until the member first starts, it identifies the member in the member list.
    pub peer_url: String,
    pub volume: Volume,
    pub process: Process,
    pub node: Node,
    /// Clients are routed to it.
    pub in_service: bool,
    /// Its process was started with [`StartMode::Fenced`](crate::step::StartMode::Fenced).
    pub is_fenced: bool,
    /// It has no process, but [`Step::SuspendMember`](crate::Step::SuspendMember) has kept its pod.
    pub is_suspended: bool,
    /// It has a pod in which its process has not run yet.
    pub has_unstarted_pod: bool,
    pub data: Data,
    /// Its disk has no free space: it writes nothing, or exits.
    pub disk_full: bool,
    pub health: Health,
    /// Why the operator cannot call it although it runs. Its health is unknown.
    pub access_denied: Option<Rejected>,
    /// When it last made progress in opening its data, or finished. Determined only while it is not healthy.
    pub opening_progress: Option<Timestamp>,
    /// Its own report, if it responded during this observation.
    pub report: Option<MemberReport>,
    /// Last log entry, read from the stopped data directory by [`Step::InspectLog`](crate::Step::InspectLog).
    pub log: Option<LogEnd>,
    /// What [`Step::InspectDamage`](crate::Step::InspectDamage) has found in its damaged data.
    pub salvage: Option<Salvage>,
    /// Its process is running again after a crash, and the runtime restarted it without the planner.
    pub last_crash: Option<Crash>,
    /// Hash of the [`resources::template`](crate::vocabulary::resources::template) that the process was started with.
    pub template: Option<String>,
    /// The current spec differs from its settings only in resources, which can change without a restart.
    pub is_resizable: bool,
    /// When its resources last changed without a restart.
    pub resized: Option<Timestamp>,
    pub certificate: Option<Certificate>,
    /// Client URL of an external member. It has no volume and no process here.
    pub external_url: Option<String>,
    /// Why a member of the operator could not connect to its peer URL. Determined only before the first one joins.
    pub peer_problem: Option<PeerProblem>,
    /// What a login at this external member returns. Determined for one of them, and only before the first member
    /// joins.
    pub tokens: Option<Tokens>,
    /// Some v2 keys of this external member; `None` if it does not list them. Determined only before the first member
    /// joins.
    pub v2_keys: Option<Vec<String>>,
}

/// What a running member, or the network in front of it, does not accept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejected {
    Login,
    /// The operator's certificate or the member's.
    Certificate,
    /// The platform confirms that the member serves clients, but the operator gets no response.
    Connection,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Volume {
    /// Unique, never reused.
    pub uid: String,
    pub created: Timestamp,
    pub member_id: Option<MemberId>,
    pub cluster_id: Option<ClusterId>,
    pub origin: Origin,
    /// A process was started on it; recorded before the first start.
    pub started: bool,
    pub topology: Topology,
    /// What it can hold; 0 if unknown or unlimited.
    pub size_bytes: u64,
    /// The size that was asked for, which it may never reach; 0 if unknown.
    pub requested_bytes: u64,
    /// Only its file system lacks that size. It grows at the latest when the member gets a new pod.
    pub grows_at_start: bool,
    /// Its storage class, and the one that was requested for it, which admission may have changed. Empty if unknown.
    pub classes: Vec<String>,
    /// The volume is being deleted or gone, but a process may still use it.
    pub deleted: bool,
    /// Its PersistentVolume is marked for deletion. The data stays as long as the claim does, but may not attach again.
    pub is_terminating: bool,
    /// Hash of the completed recovery, recorded together with its result.
    pub recovered: Option<String>,
    /// Hash of the recovery that started to change the data. Recorded before the change, cleared when a member responds
    /// on this data.
    pub recovering: Option<String>,
    /// Set if its data was restored.
    pub provenance: Option<crate::backups::backup::Provenance>,
}

impl Volume {
    /// Whether somebody has deleted the claim or its storage.
    pub fn is_marked_for_deletion(&self) -> bool {
        self.deleted || self.is_terminating
    }

    pub fn is_bound_to_node(&self) -> bool {
        self.topology == Topology::Node
    }
}

/// Where a volume can be used, according to its node affinity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Topology {
    /// It has no node affinity, or is not provisioned yet.
    #[default]
    Anywhere,
    /// On a group of nodes, which usually is a zone.
    Zone,
    Node,
    /// It cannot be read at the moment.
    Unknown,
}

/// How the volume got its data; recorded on the volume.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase", tag = "kind")]
pub enum Origin {
    /// Created by the static bootstrap.
    Initial {
        /// Names of all initial members.
        cluster: Vec<String>,
        /// `--initial-cluster-token`.
        token: String,
    },
    /// Joins as a learner.
    Joiner,
    /// Restored from a backup as the only member.
    Restored {
        /// `--initial-cluster-token`.
        token: String,
    },
}

#[derive(Clone, Debug, PartialEq)]
pub enum Process {
    /// Stopped on purpose or never started.
    Absent,
    /// Starting: scheduling, pulling the image, attaching the volume.
    Pending {
        since: Timestamp,
        /// What it is waiting for.
        reason: String,
    },
    Running {
        since: Timestamp,
    },
    /// The process exited on its own.
    Exited {
        at: Timestamp,
        /// Consecutive exits soon after a start.
        restarts: u32,
        /// Exit status and last log lines.
        message: String,
        /// True on Kubernetes, where the kubelet restarts it; false on the local runtime.
        restarts_automatically: bool,
        /// It may have been ended from outside, which says nothing about its settings.
        was_killed: bool,
    },
    /// The node does not respond.
    Unknown {
        since: Timestamp,
    },
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Node {
    /// Empty on the local runtime.
    pub name: String,
    pub zone: Option<String>,
    pub state: NodeState,
    /// When it last became ready. It has no meaning in another state.
    pub ready_since: Timestamp,
    pub scheduling: Scheduling,
}

impl Node {
    /// Whether it takes a new member now, if it has room.
    pub fn is_usable(&self) -> bool {
        self.state == NodeState::Ready && self.scheduling == Scheduling::Allowed
    }
}

/// Whether a node would take a new pod of its member, apart from resources.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scheduling {
    #[default]
    Allowed,
    /// It is being drained, or is about to be.
    Cordoned,
    /// The selector, the affinity or the tolerations in the spec exclude it, and it is not cordoned.
    Excluded,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NodeState {
    /// Ready, not assigned yet, or on a runtime without nodes.
    #[default]
    Ready,
    /// Not ready since this time.
    NotReady(Timestamp),
    /// Not ready, and marked `node.kubernetes.io/out-of-service` by an administrator: everything that ran there has stopped.
    OutOfService,
    Deleted,
}

/// The content of a member's volume. A runtime that cannot read the volume of a stopped member returns what it last
/// recorded there; it records `Present` before anything relies on the member.
#[derive(Clone, Debug, PartialEq)]
pub enum Data {
    Unknown,
    /// Empty and never written: no process was started, or all exited without creating a data directory.
    Fresh,
    /// The data directory of this member.
    Present,
    /// Empty, although a process wrote to it before: the disk was lost or wiped.
    Lost,
    /// The data directory of another member or cluster. It is reported, but never started or deleted.
    Foreign {
        /// For example `member 8e9e05c52164694d of cluster cdf818194e3a8c32`.
        found: String,
    },
    /// A data directory that the server refuses to open.
    Corrupt {
        /// The server's error message.
        reason: String,
    },
}

/// The health of a member as of `at`; never a stale result.
#[derive(Clone, Debug, PartialEq)]
pub struct Health {
    pub status: HealthStatus,
    /// Why the member is not healthy.
    pub message: String,
    /// When the member became healthy or stopped being healthy.
    pub since: Timestamp,
    /// Time of the observation.
    pub at: Timestamp,
}

impl Health {
    pub fn unhealthy(message: String, at: Timestamp) -> Health {
        Health {
            status: HealthStatus::Unhealthy,
            message,
            since: at,
            at,
        }
    }

    /// Keeps `since` from the previous observation while the member stays healthy or stays not healthy. A crash-looping
    /// process alternates between `Unknown` and `Unhealthy`, but the member is down the whole time.
    pub fn continue_from(&mut self, before: &Health) {
        if (before.status == HealthStatus::Healthy) == (self.status == HealthStatus::Healthy) {
            self.since = before.since;
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display, strum::EnumString)]
pub enum HealthStatus {
    /// The member responded and follows a leader: it returned a linearizable member list, or as a learner names a
    /// leader in its status. Key reads are not used, because alarms and authentication may refuse them.
    Healthy,
    /// The member reported a problem or is not running.
    Unhealthy,
    /// The member did not respond.
    Unknown,
}

/// What a member reports about itself.
#[derive(Clone, Debug, PartialEq)]
pub struct MemberReport {
    pub at: Timestamp,
    pub member_id: MemberId,
    pub cluster_id: ClusterId,
    /// The leader that it follows, possibly itself; `None` without quorum.
    pub leader: Option<MemberId>,
    pub learner: bool,
    /// Raft term.
    pub term: u64,
    /// Committed raft index.
    pub index: u64,
    /// Applied raft index.
    pub applied: u64,
    /// Revision of its key space.
    pub revision: i64,
    pub db_bytes: u64,
    /// Bytes in use inside the database file.
    pub db_in_use_bytes: u64,
    /// Backend quota; 0 if not reported.
    pub quota_bytes: u64,
    pub version: String,
    /// The version that its data is compatible with; empty before etcd 3.6.
    pub storage_version: String,
    /// The version that the cluster is being downgraded to.
    pub downgrade: Option<String>,
    /// When it last verified the checksums of its whole database. Only this project's server has checksums.
    pub scrubbed: Option<Timestamp>,
    /// It compacts and defragments by itself near its quota.
    pub frees_space: bool,
    pub space: SpaceReport,
    /// Why it is much slower than the others, or lacks a link. That is only reported, and no reason to replace it.
    pub sickness: Option<String>,
    /// Alarms of all members, as listed by this one.
    pub alarms: Vec<Alarm>,
    /// The member list was read linearizably, so a quorum confirmed it.
    pub linearizable: bool,
    /// The error of a write through this member, or the stall that it reports as the leader.
    pub write_error: Option<String>,
    pub members: Vec<ListedMember>,
}

/// An alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Alarm {
    pub member: MemberId,
    pub kind: AlarmKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AlarmKind {
    /// The backend quota is exceeded; writes are refused.
    NoSpace,
    /// The member's data differs from that of the other members.
    Corrupt,
}

/// An entry of the member list.
#[derive(Clone, Debug, PartialEq)]
pub struct ListedMember {
    pub id: MemberId,
    /// Empty until the member first starts.
    pub name: String,
    pub peer_urls: Vec<String>,
    pub learner: bool,
}

/// What can be read from a damaged data directory.
#[derive(Clone, Debug, PartialEq)]
pub struct Salvage {
    /// `None` if nothing can be read.
    pub content: Option<backup::Fingerprint>,
    pub keys: u64,
    /// The result is exactly the key space at its revision, not a mixture of several.
    pub consistent: bool,
    /// It holds everything that the member had committed.
    pub complete: bool,
    /// What is uncertain, or why nothing can be read.
    pub problem: String,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Crash {
    pub at: Timestamp,
    /// All crashes of this process so far.
    pub count: u32,
    pub message: String,
    /// A signal from outside has ended it, which says nothing about the binary.
    pub was_killed: bool,
}

/// The last entry of a member's log, as `etcdutl inspect` prints it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct LogEnd {
    pub term: u64,
    pub index: u64,
    /// Persisted commit index.
    pub commit: u64,
    pub revision: i64,
}

/// The certificate or CA that expires first, of those that a member or its clients depend on.
#[derive(Clone, Debug, PartialEq)]
pub struct Certificate {
    pub not_after: Timestamp,
    /// Names it in messages.
    pub description: String,
}

/// The retained volume of a removed member.
#[derive(Clone, Debug, PartialEq)]
pub struct RetiredVolume {
    pub name: String,
    /// UID of the volume.
    pub volume: String,
    pub member_id: Option<MemberId>,
    /// The cluster that its member belonged to, if that is known.
    pub cluster_id: Option<ClusterId>,
    /// `Fresh` if no member has ever responded on it.
    pub data: Data,
    /// When the volume was retired.
    pub at: Timestamp,
}

impl ClusterState {
    /// The reports of the members that have responded.
    pub(crate) fn reports(&self) -> impl Iterator<Item = &MemberReport> {
        self.members.iter().filter_map(|member| member.report.as_ref())
    }

    /// Adds a certificate on which access to every member depends.
    pub fn note_client_certificate(&mut self, certificate: &Certificate) {
        for known in self.members.iter_mut().filter_map(|member| member.certificate.as_mut()) {
            if certificate.not_after < known.not_after {
                known.clone_from(certificate);
            }
        }
    }

    /// What the data of the cluster with this id was last restored from. The volume of the restored member may be gone.
    pub fn provenance(&self, cluster_id: ClusterId) -> Option<crate::backups::backup::Provenance> {
        let serves = |member: &&Member| {
            member
                .report
                .as_ref()
                .is_some_and(|report| report.cluster_id == cluster_id)
        };
        let restored = self
            .members
            .iter()
            .filter(serves)
            .find_map(|member| member.volume.provenance.as_ref());
        let known = self.journal.provenance.as_ref();
        restored.map(|restored| restored.after(known)).or(known.cloned())
    }

    pub(crate) fn largest_database(&self) -> u64 {
        self.reports().map(|report| report.db_bytes).max().unwrap_or(0)
    }
}

impl Member {
    /// Whether it runs etcd 3.5, the last version with the v2 API.
    pub fn may_have_v2_keys(&self) -> bool {
        self.report
            .as_ref()
            .is_some_and(|report| report.version.starts_with("3.5."))
    }

    /// A member with a new, empty volume and no process.
    pub fn new(name: &str, peer_url: &str, volume_uid: &str, origin: Origin, now: Timestamp) -> Member {
        Member {
            name: name.into(),
            peer_url: peer_url.into(),
            volume: Volume {
                uid: volume_uid.into(),
                created: now,
                member_id: None,
                cluster_id: None,
                origin,
                started: false,
                topology: Topology::Anywhere,
                size_bytes: 0,
                requested_bytes: 0,
                grows_at_start: false,
                classes: Vec::new(),
                deleted: false,
                is_terminating: false,
                recovered: None,
                recovering: None,
                provenance: None,
            },
            process: Process::Absent,
            node: Node::default(),
            in_service: false,
            is_fenced: false,
            is_suspended: false,
            has_unstarted_pod: false,
            data: Data::Fresh,
            disk_full: false,
            access_denied: None,
            opening_progress: None,
            health: Health {
                status: HealthStatus::Unknown,
                message: "never started".into(),
                since: now,
                at: now,
            },
            report: None,
            log: None,
            salvage: None,
            last_crash: None,
            template: None,
            is_resizable: false,
            resized: None,
            certificate: None,
            external_url: None,
            peer_problem: None,
            tokens: None,
            v2_keys: None,
        }
    }

    /// The reported id, else the id recorded on the volume.
    pub fn id(&self) -> Option<MemberId> {
        self.report.as_ref().map(|a| a.member_id).or(self.volume.member_id)
    }

    /// Whether its process was started with these settings.
    pub fn has(&self, settings: &MemberSettings) -> bool {
        self.template.as_ref() == Some(&settings.template)
    }

    /// Whether it has never been seen with data.
    pub fn is_new(&self) -> bool {
        matches!(self.data, Data::Fresh | Data::Unknown) && self.report.is_none()
    }

    pub fn healthy(&self) -> bool {
        self.health.status == HealthStatus::Healthy
    }

    /// A learner gets no clients.
    pub(crate) fn serves(&self) -> bool {
        self.healthy() && (self.in_service || self.report.as_ref().is_some_and(|report| report.learner))
    }

    /// Whether a member could not run with any settings.
    pub(crate) fn awaits_its_node(&self) -> bool {
        let is_drained = matches!(self.process, Process::Pending { .. })
            && self.volume.is_bound_to_node()
            && self.node.scheduling == Scheduling::Cordoned;
        is_drained || self.node.state != NodeState::Ready
    }

    /// Whether its volume still exists, but on a node that is deleted or out of service. That proves that its process
    /// has ended. The data may come back, because remediation controllers do both only to reboot a node.
    pub(crate) fn is_stranded(&self) -> bool {
        let has_data = !self.volume.is_marked_for_deletion() && self.data != Data::Lost;
        let is_fenced = matches!(self.node.state, NodeState::Deleted | NodeState::OutOfService);
        has_data && is_fenced && self.volume.is_bound_to_node()
    }

    /// What an unhealthy member is waiting for.
    pub(crate) fn health_detail(&self) -> String {
        match &self.process {
            Process::Pending { reason, .. } => reason.clone(),
            Process::Exited { message, restarts, .. } => format!("exited {restarts} times: {}", cause::short(message)),
            Process::Absent | Process::Running { .. } | Process::Unknown { .. } => cause::short(&self.health.message),
        }
    }

    /// `None` unless its process runs.
    pub fn running_for(&self, now: Timestamp) -> Option<Duration> {
        match self.process {
            Process::Running { since } => Some(now.since(since)),
            _ => None,
        }
    }

    /// How its process has last exited, whether it runs again or not.
    pub fn last_exit(&self) -> Option<Crash> {
        let Process::Exited {
            at,
            restarts,
            message,
            was_killed,
            ..
        } = self.process.clone()
        else {
            return self.last_crash.clone();
        };
        Some(Crash {
            at,
            count: restarts,
            message,
            was_killed,
        })
    }

    /// Time since the member became healthy or stopped being healthy.
    pub fn health_for(&self, now: Timestamp) -> Duration {
        now.since(self.health.since)
    }

    /// When the timeouts of a process that was `started` at this time begin. Opening a large database on a slow volume
    /// can exceed any of them, and neither a restart nor a successor would be faster.
    pub fn last_start_progress(&self, started: Timestamp) -> Timestamp {
        self.opening_progress.map_or(started, |at| at.max(started))
    }

    /// Whether it does not respond yet, but has recently made progress in opening its data. Only messages use this.
    pub fn is_opening(&self, now: Timestamp) -> bool {
        let is_recent = |at| now.since(at) < Duration::from_secs(30);
        self.report.is_none() && self.opening_progress.is_some_and(is_recent)
    }

    /// Since when its process has waited for a node.
    pub fn awaits_node_since(&self) -> Option<Timestamp> {
        match self.process {
            Process::Pending { since, .. } if self.node.name.is_empty() => Some(since),
            _ => None,
        }
    }

    /// A process of this member may be running somewhere.
    pub fn may_run(&self) -> bool {
        match &self.process {
            Process::Absent
            | Process::Exited {
                restarts_automatically: false,
                ..
            } => false,
            Process::Pending { .. }
            | Process::Running { .. }
            | Process::Exited {
                restarts_automatically: true,
                ..
            }
            | Process::Unknown { .. } => !matches!(self.node.state, NodeState::Deleted | NodeState::OutOfService),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crash_loop_keeps_the_time_of_the_first_failure() {
        let view = |status, at| Health {
            status,
            message: String::new(),
            since: Timestamp(at),
            at: Timestamp(at),
        };
        let next = |before: &Health, mut now: Health| {
            now.continue_from(before);
            now
        };
        let dead = view(HealthStatus::Unhealthy, 1);
        let starting = next(&dead, view(HealthStatus::Unknown, 2));
        assert_eq!(starting.since, Timestamp(1));
        let serves = next(&starting, view(HealthStatus::Healthy, 3));
        assert_eq!(serves.since, Timestamp(3));
        assert_eq!(next(&serves, view(HealthStatus::Unknown, 4)).since, Timestamp(4));
    }

    #[test]
    fn restore_is_complete_only_at_a_final_revision_of_its_cluster() {
        let (own, other) = (ClusterId(1), ClusterId(2));
        let left = |cluster_id, is_final| LeftVolumes {
            names: vec!["a".to_owned()],
            is_first_newest: true,
            contents: vec![LeftContent {
                volume: "a".to_owned(),
                cluster_id: Some(cluster_id),
                last_write: Some(LastWrite { revision: 9, is_final }),
                stopped: None,
            }],
        };
        let judge = |left: LeftVolumes, revision| {
            let lacks_writes = left.later_writes(own, revision).is_some();
            (left.newest_ends_by(own, revision), lacks_writes)
        };

        assert_eq!(judge(left(own, true), 9), (true, false));
        assert_eq!(judge(left(own, true), 10), (true, false));
        assert_eq!(judge(left(own, true), 8), (false, true));
        assert_eq!(judge(left(own, false), 9), (false, true));
        assert_eq!(judge(left(other, true), 9), (false, false));
    }
}
