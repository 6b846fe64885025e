//! Why a step is taken, delayed or refused: a stable name for machines and a sentence for people.
//!
//! Invariant: a reason that requires manual action names the remedy.

use core::fmt;
use core::time::Duration;

use super::spec::MinorVersion;
use super::state::{AlarmKind, LeftVolumes, Rejected};
use super::values::ConditionReason;
use crate::cause::{damage, short};
use crate::prelude::*;
use crate::{ClusterId, MemberId};

/// How to continue with the data of volumes that this cluster does not use.
pub(crate) struct UseVolumes<'a>(pub &'a LeftVolumes);

impl fmt::Display for UseVolumes<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(first) = self.0.names.first() else {
            return Ok(());
        };
        let which = if self.0.is_first_newest {
            format!("{first} has the newest data")
        } else {
            "compare their revisions with etcdutl snapshot status, because any may be the newest".to_owned()
        };
        write!(
            f,
            "To use one of the volumes {} ({which}), set bootstrap: {{restore: {{source: {{pvc: {{claimName: {first}, \
             subPath: data/member/snap/db}}}}, skipHashCheck: true}}}}",
            self.0.names.join(", ")
        )
    }
}

/// How to give up the earlier data that has this id. A plain `new: {}` is never advised: it would stay in Git, and
/// discard the data of the next loss too.
pub(crate) struct StartEmpty<'a>(pub &'a str);

impl fmt::Display for StartEmpty<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "To start empty, set bootstrap: {{new: {{discard: {}}}}}", self.0)
    }
}

/// For a new variant, also check `identity` here, and `rank` and `between_members` in `stages`: they have defaults.
#[derive(Clone, Debug, PartialEq)]
pub enum Reason {
    // --- cluster lifecycle
    Paused,
    Hibernating,
    /// The cluster is to hibernate, but stopping these members would complete the deletion of their volumes.
    VolumeDeleted {
        members: Vec<String>,
    },
    HibernatedDataLost {
        /// One entry for each affected voter.
        losses: Vec<String>,
        voters: usize,
    },
    Deleting,
    DeletingSaved {
        /// The final backup.
        backup: String,
    },
    /// The backups of a deleted cluster may lack its last writes.
    DeletingUnsaved {
        why: String,
    },
    /// The members of a deleted cluster are being closed to clients.
    Fencing {
        until: crate::Timestamp,
    },
    /// A deletion waits until these continuous policies have stored the last revision.
    LastWrites {
        policies: String,
        revision: i64,
        until: crate::Timestamp,
    },
    /// `SnapshotThenDelete` waits for a verified backup.
    FinalBackup {
        /// No policy of the cluster takes verified backups, and no such one-off backup was created for the deletion.
        no_destination: bool,
    },
    /// The same, while clients can write.
    FinalBackupUnfenced {
        cause: crate::vocabulary::journal::LiftCause,
    },
    /// The only destination for the final backup is a store that the cluster has never written to.
    FinalBackupSuspended {
        policy: String,
    },
    Bootstrap,
    BootstrapWithdrawn,
    /// A new cluster has a client with the format `Kamaji`, and no authentication.
    TenantsUnprotected,
    /// The peer port accepts the certificates of clients, which have only limited permissions.
    PeerPortOpen,
    /// The members are getting certificates with the name to which the peer port is then restricted.
    PeerNamePending,
    /// An earlier cluster with the same name has left data, or may have, and the spec does not say whether to use it.
    EarlierData {
        volumes: Box<LeftVolumes>,
        /// The name for `restore.backupRef`, and a description of the backups.
        backups: Option<(String, String)>,
        /// The stores whose content is unknown, each with the cause.
        unsearched: Vec<String>,
        /// The value for `bootstrap.new.discard`.
        discard: String,
    },
    Restore {
        backup: String,
    },
    /// The objects of an earlier cluster with the same name were orphaned, or restored by a backup tool.
    PredecessorRestored {
        cluster: String,
        /// Its members that run.
        running: Vec<String>,
        volumes: LeftVolumes,
    },
    /// The member has been started but does not respond yet.
    Starting {
        member: String,
        /// What it is waiting for, as the runtime reports it.
        detail: String,
    },
    /// The process exited although its data is intact.
    ProcessDied {
        member: String,
        /// Exit status and last log lines.
        message: String,
    },
    /// The process keeps exiting; the next start is delayed.
    CrashLoop {
        member: String,
        restarts: u32,
        /// Exit status and last log lines.
        message: String,
    },
    NotRunning {
        member: String,
    },
    /// The runtime has no unused name for a new member.
    NoFreshName,
    /// The last attempt failed; the next one is delayed.
    StepFailed {
        step: String,
        /// Why the step is taken.
        goal: Box<Reason>,
        error: String,
        /// Failed attempts in a row.
        count: u32,
    },

    // --- membership
    ScaleOut {
        from: usize,
        to: u32,
    },
    ScaleIn {
        from: usize,
        to: u32,
    },
    Replace {
        member: String,
        cause: ReplacementCause,
    },
    /// A member cannot leave its cordoned node. The text has the cause and the time of the next attempt.
    MoveFailed(String),
    /// The member should be replaced, but `repair.mode` is `Manual`.
    RepairIsManual {
        member: String,
        cause: ReplacementCause,
    },
    /// The member is unreachable, for less than `repair.after`.
    MemberUnreachable {
        member: String,
        since: Duration,
        /// `repair.after`.
        after: Duration,
    },
    /// The volume holds the data of another member or cluster.
    ForeignData {
        member: String,
        found: String,
    },
    /// A member that is down leaves before its successor has joined, because it holds the room that the successor
    /// needs.
    MakingRoom {
        member: String,
    },
    LearnerCatchingUp {
        member: String,
        /// Entries behind the leader.
        lag: u64,
    },
    LearnerReady {
        member: String,
    },
    /// The learner makes no progress or is no longer needed.
    LearnerUseless {
        member: String,
        detail: String,
    },
    /// A volume or an alarm of a member that was removed from the cluster.
    NotAMember {
        member: String,
    },
    /// Leadership is transferred before the leader is disrupted.
    LeaderFirst {
        member: String,
        /// What the transfer prepares.
        goal: Box<Reason>,
    },
    /// Requested by annotation.
    Requested {
        member: String,
    },
    /// The requested leader is not a voter.
    NoSuchVoter {
        member: String,
    },

    // --- vetoes
    QuorumAtRisk {
        /// The member to be removed or stopped.
        member: String,
        /// Healthy voters that would remain.
        healthy: usize,
        quorum: usize,
    },
    OtherUnhealthy {
        member: String,
        detail: String,
    },
    /// Another member has been healthy for less than `minReadySeconds`.
    SettlingDown {
        member: String,
    },
    /// The members are healthy, but the platform routes no clients to them.
    NotInService {
        /// What is known to be wrong with the platform.
        causes: Vec<String>,
    },
    FarBehind {
        member: String,
        /// Entries behind the leader.
        lag: u64,
    },
    /// Members report different cluster ids.
    SplitBrain {
        found: Vec<(String, ClusterId)>,
        expected: Option<ClusterId>,
    },

    // --- verification
    /// A step waits for a comparison of the members.
    Comparing {
        /// Why the last one failed.
        problem: Option<String>,
    },
    /// Members have different data, and it is unknown which is correct.
    MembersDisagree {
        difference: String,
        token: String,
    },
    /// Members have different data, and it is known which is damaged.
    DataDamaged {
        difference: String,
        remedy: String,
    },

    // --- quorum lost
    QuorumLost {
        /// Voters that respond or can be started.
        alive: usize,
        quorum: usize,
        missing: Vec<String>,
    },
    /// Members respond, but cannot be observed. They may have quorum.
    AccessDenied {
        rejected: Rejected,
        members: Vec<String>,
        /// The error of the first one.
        detail: String,
        remedy: &'static str,
    },
    /// No member list was ever confirmed and no member responds.
    ClusterUnreachable,
    /// The recovery plan needs approval.
    RecoveryRequired {
        /// The value to acknowledge.
        hash: String,
        /// The proposed recovery with its evidence.
        plan: String,
        loss_bound: String,
        /// Why the recovery is not automatic.
        approval_reason: String,
        occasion: Occasion,
        /// The `EtcdBackup` that would be restored.
        backup: Option<String>,
    },
    /// Jobs read these stores for the resolver.
    ReadingStores {
        stores: Vec<String>,
    },
    /// The resolver has refused `bootstrap.restore`.
    RestoreUnresolved {
        source: String,
        why: String,
    },
    /// Quorum has not come back by itself, and there is no plan that could be recommended.
    QuorumStuck {
        cause: Box<Reason>,
        cluster: String,
        /// The state of each member that does not serve.
        members: Vec<String>,
    },
    /// A rollback waits for a backup of the current state.
    BackupBeforeRestore {
        backup: String,
        problem: Option<String>,
    },
    RestoreRefused {
        why: String,
    },
    /// The last accepted spec is fulfilled, but the current one is rejected.
    SpecRefused {
        why: String,
    },
    Recovering {
        hash: String,
        /// The recovery with its evidence.
        plan: String,
        loss_bound: String,
    },
    /// There is neither a survivor nor a verified backup.
    AllMembersLost {
        /// Backups and damaged members that are of no use, each with the cause.
        unusable: Vec<String>,
    },

    // --- rollout
    /// The member runs with an old template.
    Outdated {
        member: String,
        /// Both programs, if it runs another one now.
        change: Option<String>,
    },
    /// The spec asks for the previous minor version, and etcd has to convert the data.
    Downgrade {
        to: MinorVersion,
    },
    /// The downgrade waits for a verified backup.
    DowngradeBackup {
        to: MinorVersion,
        policy: String,
    },
    /// A downgrade is in progress that the spec does not ask for any more.
    DowngradeUnwanted {
        to: MinorVersion,
    },
    Revoking {
        /// What has yet to happen.
        detail: String,
    },
    /// etcd accepts no new member during a downgrade.
    JoinsDuringDowngrade {
        member: String,
    },
    /// The members have to run the previous program of the spec first.
    ChangeUnfinished {
        program: String,
    },
    /// etcd moves by one minor version at a time.
    VersionTooFar {
        from: MinorVersion,
        to: MinorVersion,
    },
    UpdateHeld(crate::vocabulary::update::Hold),
    VolumeTooSmall {
        member: String,
    },
    /// A quorum confirms reads, but commits nothing.
    WritesStalled {
        error: String,
        unhealthy: Vec<String>,
    },
    /// A member cannot write.
    DiskFull {
        member: String,
    },
    /// The expansion of a volume was requested.
    VolumeGrowing {
        member: String,
        /// In bytes.
        size: u64,
        /// See [`Volume::grows_at_start`](crate::state::Volume::grows_at_start).
        grows_at_start: bool,
    },
    /// The volume has not grown, and the new quota could fill it.
    VolumeNotGrown {
        member: String,
        /// In bytes.
        size: u64,
        /// In bytes.
        quota: u64,
    },
    /// The database is larger than the new quota, so writes would be refused.
    QuotaTooSmall {
        member: String,
        /// Of the database file, in bytes.
        size: u64,
        /// In bytes.
        quota: u64,
    },

    // --- maintenance
    NoSpace,
    NearlyFull {
        member: String,
        /// Share of the quota in use.
        percent: u32,
    },
    /// Compaction and defragmentation did not free enough space.
    NoSpaceStillFull {
        member: String,
        /// Share of the quota in use.
        percent: u32,
        /// How much smaller its database must become.
        excess_bytes: u64,
        /// Enough space has been freed since then, and the file has yet to shrink.
        is_shrinking: bool,
        /// Somebody else runs the member, and sets its quota.
        external: bool,
        /// Why the quota of the spec is not in effect.
        obstacle: Option<Box<Reason>>,
    },
    /// `maintenance.alarms` says to report the alarm only.
    AlarmReported {
        member: String,
        kind: AlarmKind,
    },
    /// Too many members are corrupt to replace them automatically.
    CorruptMajority {
        members: Vec<MemberId>,
    },
    Fragmented {
        member: String,
        /// Free bytes in the database file.
        reclaim: u64,
    },
    /// Defragmentation was scheduled or requested.
    DefragDue {
        member: String,
    },
    /// Pause between the defragmentation of two members.
    Settle,
    /// A compaction waits for the recorder of a continuous backup.
    RecorderBehind {
        policy: String,
        revision: i64,
    },
    /// The operator compacts this cluster regularly.
    HistoryDue,
    /// A request to defragment asks for a compaction first.
    CompactionRequested,

    // --- external clusters
    /// A precondition of a migration does not hold.
    MigrationBlocked {
        /// Each with its remedy.
        problems: Vec<String>,
    },
    /// The operator's members join an adopted cluster, and the old ones leave.
    Adopting,
    /// The operator's members leave a cluster whose external members stay.
    HandingOver,
    /// An external learner.
    LearnerElsewhere {
        member: String,
        /// The oldest version that can join.
        version: Option<MinorVersion>,
    },
    ExternalUnreachable {
        /// What each member or endpoint returned, and problems of the runtime.
        details: Vec<String>,
    },
    /// Only its owner can repair the member.
    RepairElsewhere {
        member: String,
        detail: String,
    },
}

/// Why a member is replaced. The journal stores the names of the variants.
#[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub enum ReplacementCause {
    DataLost,
    Corrupt(String),
    /// A comparison has decided against its data.
    Outvoted,
    VolumeGone,
    /// The node that the volume is bound to is gone.
    NodeGone,
    Unreachable(Duration),
    /// It responds, but gets no clients, because this node has not been ready for `repair.after`.
    NodeNotReady(String),
    /// The member is in the member list but has no volume.
    NoVolume,
    Requested,
    /// It shares this node with another voter, and there is room elsewhere.
    SharesNode(String),
    /// It shares this zone with another voter, and a zone with fewer voters has a node.
    SharesZone(String),
    /// Its volume is bound to this cordoned node.
    NodeCordoned(String),
    /// Its volume is bound to this node, on which a pod with the current spec cannot run.
    NodeExcluded(String),
    /// Its volume is bound to this zone, in which a pod with the current spec cannot run.
    ZoneExcluded(String),
    /// Its volume is smaller than the spec says, and is not expanded in place.
    VolumeTooSmall,
    OtherStorageClass,
}

/// How much a cluster needs a replacement.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Need {
    /// The member is down, or its data cannot be trusted.
    Repair,
    /// The member may be healthy, but it cannot keep its node or its volume.
    Relocation,
    /// The member could also be evicted.
    Drain,
    /// The member could stay.
    Spread,
}

impl ReplacementCause {
    fn need(&self) -> Need {
        match self {
            ReplacementCause::DataLost
            | ReplacementCause::Corrupt(_)
            | ReplacementCause::Outvoted
            | ReplacementCause::NodeGone
            | ReplacementCause::Unreachable(_)
            | ReplacementCause::NoVolume => Need::Repair,
            ReplacementCause::VolumeGone
            | ReplacementCause::NodeNotReady(_)
            | ReplacementCause::Requested
            | ReplacementCause::NodeExcluded(_)
            | ReplacementCause::ZoneExcluded(_)
            | ReplacementCause::VolumeTooSmall
            | ReplacementCause::OtherStorageClass => Need::Relocation,
            ReplacementCause::NodeCordoned(_) => Need::Drain,
            ReplacementCause::SharesNode(_) | ReplacementCause::SharesZone(_) => Need::Spread,
        }
    }

    pub(crate) fn is_repair(&self) -> bool {
        self.need() == Need::Repair
    }

    /// Whether the replacement is given up if its new member finds no better node.
    pub(crate) fn is_move(&self) -> bool {
        matches!(self.need(), Need::Drain | Need::Spread)
    }

    /// Whether the replacement only improves the spread.
    pub(crate) fn is_optional(&self) -> bool {
        self.need() == Need::Spread
    }
}

impl fmt::Display for ReplacementCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ReplacementCause::DataLost => f.write_str("its data directory is lost"),
            ReplacementCause::Corrupt(reason) => f.write_str(damage(reason)),
            ReplacementCause::Outvoted => f.write_str("its data differs from that of the intact members"),
            ReplacementCause::VolumeGone => f.write_str("its volume was deleted"),
            ReplacementCause::NodeGone => f.write_str("the node that its volume is bound to is gone"),
            ReplacementCause::Unreachable(since) => write!(f, "unreachable for {} s", since.as_secs()),
            ReplacementCause::NodeNotReady(node) => write!(f, "its node {node} is not ready"),
            ReplacementCause::NoVolume => f.write_str("it is in the member list but has no volume"),
            ReplacementCause::VolumeTooSmall => f.write_str("its volume is smaller than spec.storage.size"),
            ReplacementCause::OtherStorageClass => {
                f.write_str("its volume does not have the class in spec.storage.storageClassName")
            }
            ReplacementCause::Requested => f.write_str("replacement requested"),
            ReplacementCause::NodeCordoned(node) => write!(f, "its volume is bound to node {node}, which is cordoned"),
            ReplacementCause::NodeExcluded(node) => {
                write!(
                    f,
                    "its volume is bound to node {node}, which is tainted or not matched by spec.podTemplate"
                )
            }
            ReplacementCause::ZoneExcluded(zone) => write!(
                f,
                "its volume is bound to zone {zone}, where no node matches spec.podTemplate"
            ),
            ReplacementCause::SharesZone(zone) => write!(
                f,
                "it shares zone {zone} with another member, and another zone has fewer"
            ),
            ReplacementCause::SharesNode(node) => write!(
                f,
                "it shares node {node} with another member, and another node has room"
            ),
        }
    }
}

/// A size as a manifest has it.
pub(crate) fn in_units(bytes: u64) -> String {
    match bytes % (1 << 30) {
        0 => format!("{}Gi", bytes >> 30),
        _ => format!("{}Mi", bytes >> 20),
    }
}

fn next_to(a: MinorVersion, b: MinorVersion) -> bool {
    a.major == b.major && a.minor.abs_diff(b.minor) == 1
}

/// A rounded duration, so that a message does not change every second.
pub fn rounded(time: Duration) -> String {
    match time.as_secs() {
        0..=59 => "less than a minute".into(),
        seconds @ 60..=7199 => format!("{} min", seconds / 60),
        seconds @ 7200..=172_799 => format!("{} h", seconds / 3600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

/// Why a plan to restore data is offered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Occasion {
    QuorumLoss,
    /// The annotation `quorate.dev/restore` requests it.
    Rollback,
    Bootstrap,
}

impl Reason {
    /// A key for deduplicating events: it does not change with the ages and counts in the message.
    pub fn identity(&self) -> String {
        match self {
            Reason::RecoveryRequired { hash, .. } => format!("{} {hash}", self.name()),
            Reason::StepFailed { step, error, .. } => format!("{} {step} {error}", self.name()),
            Reason::RepairIsManual { member, .. } | Reason::RepairElsewhere { member, .. } => {
                format!("{} {member}", self.name())
            }
            Reason::ExternalUnreachable { .. } | Reason::QuorumStuck { .. } => self.name().into(),
            other => other.to_string(),
        }
    }

    /// What a leader transfer or a step that has failed is for.
    pub fn goal(&self) -> &Reason {
        match self {
            Reason::StepFailed { goal, .. } | Reason::LeaderFirst { goal, .. } => goal.goal(),
            reason => reason,
        }
    }

    /// The CamelCase name in conditions, events and metrics.
    pub fn name(&self) -> &'static str {
        self.code().name()
    }

    /// The reason that conditions get.
    pub fn code(&self) -> ConditionReason {
        match self {
            Reason::Paused => ConditionReason::Paused,
            Reason::Hibernating => ConditionReason::Hibernating,
            Reason::VolumeDeleted { .. } => ConditionReason::VolumeDeleted,
            Reason::HibernatedDataLost { .. } => ConditionReason::HibernatedDataLost,
            Reason::Deleting
            | Reason::DeletingSaved { .. }
            | Reason::DeletingUnsaved { .. }
            | Reason::Fencing { .. }
            | Reason::LastWrites { .. } => ConditionReason::Deleting,
            Reason::FinalBackup { .. } | Reason::FinalBackupUnfenced { .. } | Reason::FinalBackupSuspended { .. } => {
                ConditionReason::FinalBackup
            }
            Reason::Bootstrap | Reason::BootstrapWithdrawn => ConditionReason::Bootstrap,
            Reason::EarlierData {
                volumes, backups: None, ..
            } if volumes.names.is_empty() => ConditionReason::StoreNotSearched,
            Reason::EarlierData { .. } => ConditionReason::EarlierData,
            Reason::Restore { .. } => ConditionReason::Restore,
            Reason::PredecessorRestored { .. } => ConditionReason::PredecessorRestored,
            Reason::Starting { .. } => ConditionReason::Starting,
            Reason::ProcessDied { .. } => ConditionReason::ProcessDied,
            Reason::CrashLoop { .. } => ConditionReason::CrashLoop,
            Reason::NotRunning { .. } => ConditionReason::NotRunning,
            Reason::NoFreshName => ConditionReason::NoFreshName,
            Reason::StepFailed { .. } => ConditionReason::StepFailed,
            Reason::ScaleOut { .. } => ConditionReason::ScaleOut,
            Reason::ScaleIn { .. } => ConditionReason::ScaleIn,
            Reason::Replace { .. } => ConditionReason::Replace,
            Reason::MoveFailed(_) => ConditionReason::MoveFailed,
            Reason::RepairIsManual { .. } => ConditionReason::RepairIsManual,
            Reason::MemberUnreachable { .. } => ConditionReason::MemberUnreachable,
            Reason::ForeignData { .. } => ConditionReason::ForeignData,
            Reason::MakingRoom { .. } => ConditionReason::MakingRoom,
            Reason::LearnerCatchingUp { .. } => ConditionReason::LearnerCatchingUp,
            Reason::LearnerReady { .. } => ConditionReason::LearnerReady,
            Reason::LearnerUseless { .. } => ConditionReason::LearnerUseless,
            Reason::NotAMember { .. } => ConditionReason::NotAMember,
            Reason::LeaderFirst { .. } => ConditionReason::LeaderFirst,
            Reason::Requested { .. } => ConditionReason::Requested,
            Reason::NoSuchVoter { .. } => ConditionReason::NoSuchVoter,
            Reason::QuorumAtRisk { .. } => ConditionReason::QuorumAtRisk,
            Reason::OtherUnhealthy { .. } => ConditionReason::OtherUnhealthy,
            Reason::NotInService { .. } => ConditionReason::NotInService,
            Reason::SettlingDown { .. } => ConditionReason::SettlingDown,
            Reason::FarBehind { .. } => ConditionReason::FarBehind,
            Reason::SplitBrain { .. } => ConditionReason::SplitBrain,
            Reason::Comparing { .. } => ConditionReason::Comparing,
            Reason::MembersDisagree { .. } => ConditionReason::MembersDisagree,
            Reason::DataDamaged { .. } => ConditionReason::DataDamaged,
            Reason::QuorumLost { .. } => ConditionReason::QuorumLost,
            Reason::AccessDenied { .. } => ConditionReason::AccessDenied,
            Reason::ClusterUnreachable => ConditionReason::ClusterUnreachable,
            Reason::RecoveryRequired { .. } => ConditionReason::RecoveryRequired,
            Reason::ReadingStores { .. } => ConditionReason::ReadingStores,
            Reason::RestoreUnresolved { .. } => ConditionReason::RestoreUnresolved,
            Reason::Recovering { .. } => ConditionReason::Recovering,
            Reason::AllMembersLost { .. } => ConditionReason::AllMembersLost,
            Reason::QuorumStuck { cause, .. } => cause.code(),
            Reason::BackupBeforeRestore { .. } => ConditionReason::BackupBeforeRestore,
            Reason::RestoreRefused { .. } => ConditionReason::RestoreRefused,
            Reason::SpecRefused { .. } | Reason::TenantsUnprotected => ConditionReason::SpecRefused,
            Reason::PeerPortOpen | Reason::PeerNamePending => ConditionReason::PeerPortOpen,
            Reason::Outdated { .. } => ConditionReason::Outdated,
            Reason::Downgrade { .. } => ConditionReason::Downgrade,
            Reason::DowngradeBackup { .. } => ConditionReason::DowngradeBackup,
            Reason::Revoking { .. } => ConditionReason::Revoking,
            Reason::DowngradeUnwanted { .. } => ConditionReason::DowngradeUnwanted,
            Reason::JoinsDuringDowngrade { .. } => ConditionReason::JoinsDuringDowngrade,
            Reason::ChangeUnfinished { .. } => ConditionReason::ChangeUnfinished,
            Reason::VersionTooFar { .. } => ConditionReason::VersionTooFar,
            Reason::UpdateHeld(hold) => hold.code(),
            Reason::VolumeTooSmall { .. } => ConditionReason::VolumeTooSmall,
            Reason::WritesStalled { .. } => ConditionReason::WritesStalled,
            Reason::DiskFull { .. } => ConditionReason::DiskFull,
            Reason::VolumeGrowing { .. } | Reason::VolumeNotGrown { .. } => ConditionReason::VolumeNotGrown,
            Reason::QuotaTooSmall { .. } => ConditionReason::QuotaTooSmall,
            Reason::NoSpace => ConditionReason::NoSpace,
            Reason::NearlyFull { .. } => ConditionReason::NearlyFull,
            Reason::NoSpaceStillFull { .. } => ConditionReason::NoSpaceStillFull,
            Reason::AlarmReported { .. } => ConditionReason::AlarmReported,
            Reason::CorruptMajority { .. } => ConditionReason::CorruptMajority,
            Reason::Fragmented { .. } => ConditionReason::Fragmented,
            Reason::DefragDue { .. } | Reason::CompactionRequested => ConditionReason::DefragDue,
            Reason::Settle => ConditionReason::Settle,
            Reason::RecorderBehind { .. } => ConditionReason::RecorderBehind,
            Reason::HistoryDue => ConditionReason::HistoryDue,
            Reason::MigrationBlocked { .. } => ConditionReason::MigrationBlocked,
            Reason::Adopting => ConditionReason::Adopting,
            Reason::HandingOver => ConditionReason::HandingOver,
            Reason::LearnerElsewhere { .. } => ConditionReason::LearnerElsewhere,
            Reason::ExternalUnreachable { .. } => ConditionReason::ExternalUnreachable,
            Reason::RepairElsewhere { .. } => ConditionReason::RepairElsewhere,
        }
    }
}

/// Why a plan is not automatic, from the message of [`Reason::RecoveryRequired`]. Any other message is returned whole.
pub fn approval_reason(message: &str) -> &str {
    let reason = message.rsplit_once("Not automatic because ").map(|(_, rest)| rest);
    let reason = reason.and_then(|rest| rest.rsplit_once(". To approve"));
    reason.map_or(message, |(reason, _)| reason)
}

/// The start of the remedy for a full database, and what takes its place once the user has acted.
pub const DELETE_KEYS: &str = "delete keys, or raise";
pub const SPACE_IS_BEING_FREED: &str = "enough has been removed since then, and the space is being freed";

const IF_VOLUME_STAYS: &str =
    "If it cannot grow while in use, set storage.expansion: Replace, or set storage.size back to status.volumeSize";

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reason::Paused => f.write_str("spec.paused is true: set it to false to resume reconciliation"),
            Reason::Hibernating => f.write_str(
                "spec.replicas is 0: the cluster hibernates and keeps its data; set an odd number to wake it",
            ),
            Reason::VolumeDeleted { members } => write!(
                f,
                "the volumes of {} are being deleted, and would be lost if their members stopped: set spec.replicas \
                 to its previous value until the operator has replaced them",
                members.join(", ")
            ),
            Reason::HibernatedDataLost { losses, voters } => write!(
                f,
                "{} of {voters} copies of the data are lost or unreachable ({}): wake the cluster, so that the \
                 operator repairs it or offers a recovery",
                losses.len(),
                losses.join("; ")
            ),
            Reason::Deleting => f.write_str("the cluster is being deleted"),
            Reason::DeletingSaved { backup } => {
                write!(f, "the cluster is being deleted, and its final backup is {backup}")
            }
            Reason::DeletingUnsaved { why } => write!(
                f,
                "the cluster is being deleted, and its backups may lack the last writes, because {why}"
            ),
            Reason::Fencing { until } => write!(
                f,
                "the cluster is being deleted: its members are closed to clients first, so that its backups get every \
                 write (given up at {until})"
            ),
            Reason::LastWrites {
                policies,
                revision,
                until,
            } => write!(
                f,
                "the cluster is being deleted: waiting until {policies} has stored the last revision, {revision} \
                 (given up at {until})"
            ),
            Reason::FinalBackup { no_destination: false } => f.write_str(
                "deletionPolicy SnapshotThenDelete: waiting for a final verified backup; to skip it, set \
                 deletionPolicy to Retain or Delete",
            ),
            Reason::FinalBackupUnfenced { cause } => write!(
                f,
                "deletionPolicy SnapshotThenDelete: waiting for a final verified backup, which may lack the last \
                 writes, because {cause}; to keep the volumes instead, set deletionPolicy to Retain"
            ),
            Reason::FinalBackupSuspended { policy } => write!(
                f,
                "deletionPolicy SnapshotThenDelete: if this cluster is a drill, set deletionPolicy to Delete. To keep \
                 its data, resume EtcdBackup {policy}, or set Retain. That policy has never run, so its store may \
                 belong to the original cluster"
            ),
            Reason::FinalBackup { no_destination: true } => f.write_str(
                "deletionPolicy SnapshotThenDelete needs a destination for the final backup: create an EtcdBackup for \
                 this cluster (with verify: Hash or Restore), or set deletionPolicy to Retain or Delete. The operator \
                 then takes one more backup with its settings, and only that one has the last writes. While the CRDs \
                 are being deleted, no EtcdBackup can be created, so use Retain",
            ),
            Reason::Bootstrap => f.write_str("bootstrapping a new cluster"),
            Reason::BootstrapWithdrawn => {
                f.write_str("no member has started, and the spec has changed or earlier data may exist")
            }
            Reason::PeerPortOpen => f.write_str(
                "the peer port accepts client certificates, so a client can pose as a member: give spec.tls.peer a CA \
                 of its own, or set peer-cert-allowed-cn or peer-cert-allowed-hostname in spec.extraArgs",
            ),
            Reason::PeerNamePending => f.write_str(
                "the peer port accepts client certificates, until all members have certificates with a name of their own",
            ),
            Reason::TenantsUnprotected => f.write_str(
                "a client has the format Kamaji, whose tenants could read and write each other's keys: set \
                 spec.auth.enabled to true",
            ),
            Reason::EarlierData {
                volumes,
                backups,
                unsearched,
                discard,
            } => {
                let has_find = backups.is_some() || !volumes.names.is_empty();
                f.write_str(if has_find {
                    "an earlier cluster with this name has left data, so no member starts until the spec chooses. "
                } else {
                    "an earlier cluster with this name may have left backups, so no member starts yet. "
                })?;
                if !unsearched.is_empty() {
                    write!(f, "The search has not ended in {}. ", unsearched.join(" and "))?;
                }
                if !has_find {
                    f.write_str(
                        "Let the policy list and read its store: the cluster starts by itself once the search ends \
                         without a find. ",
                    )?;
                }
                if !volumes.names.is_empty() {
                    write!(f, "{}. ", UseVolumes(volumes))?;
                }
                if let Some((name, description)) = backups {
                    // An optional restore asks before it takes the data of another namespace, or passes over newer volumes.
                    write!(
                        f,
                        "To restore the backups ({description}), set bootstrap: {{restore: {{backupRef: {{name: {name}}}, \
                         optional: true}}}}. "
                    )?;
                }
                write!(f, "{}", StartEmpty(discard))
            }
            Reason::Restore { backup } => write!(f, "restoring the cluster from {backup}"),
            Reason::PredecessorRestored {
                cluster,
                running,
                volumes,
            } => {
                write!(
                    f,
                    "an earlier cluster {cluster} was deleted without its objects, or a backup tool has restored them, so \
                     no members are started"
                )?;
                if !running.is_empty() {
                    write!(f, " (running: {})", running.join(", "))?;
                }
                write!(
                    f,
                    ". Delete this EtcdCluster and those objects: kubectl delete \
                     pod,service,secret,configmap,poddisruptionbudget,networkpolicy -l quorate.dev/cluster={cluster}. \
                     Then create the EtcdCluster again. {}",
                    UseVolumes(volumes)
                )
            }
            Reason::Starting { member, detail } if detail.is_empty() => write!(f, "{member} is starting"),
            Reason::Starting { member, detail } => write!(f, "{member} is starting: {detail}"),
            Reason::ProcessDied { member, message } => write!(f, "the process of {member} exited ({})", short(message)),
            Reason::CrashLoop {
                member,
                restarts,
                message,
            } => write!(
                f,
                "the process of {member} exited {restarts} times in a row ({}); it is restarted after a delay",
                short(message)
            ),
            Reason::MakingRoom { member } => write!(f, "{member} does not serve, and a new member needs its room"),
            Reason::NotRunning { member } => write!(f, "{member} is not running"),
            Reason::NoFreshName => f.write_str("could not generate a name for a new member"),
            Reason::StepFailed {
                step,
                goal,
                error,
                count,
            } => write!(
                f,
                "could not {step} ({count} times): {error}; retrying soon. Purpose: {goal}"
            ),
            Reason::ScaleOut { from, to } => write!(f, "scaling out from {from} to {to} voters"),
            Reason::ScaleIn { from, to } => write!(f, "scaling in from {from} to {to} voters"),
            Reason::Replace { member, cause } => write!(f, "replacing {member}: {cause}"),
            Reason::MoveFailed(text) => f.write_str(text),
            Reason::RepairIsManual { member, cause } => write!(
                f,
                "{member} needs to be replaced ({cause}), but repair.mode is Manual: annotate the cluster with \
                 quorate.dev/replace-member={member}, or set repair.mode to Automatic"
            ),
            Reason::MemberUnreachable { member, since, after } => write!(
                f,
                "{member} has been unreachable for {} s; it is replaced after {} s (repair.after)",
                since.as_secs(),
                after.as_secs()
            ),
            Reason::ForeignData { member, found } => write!(
                f,
                "the volume of {member} holds the data of {found}, which is neither used nor deleted: restore the \
                 member's own data, or request a replacement with quorate.dev/replace-member={member}"
            ),
            Reason::LearnerCatchingUp { member, lag } => {
                write!(f, "learner {member} is catching up, {lag} entries behind")
            }
            Reason::LearnerReady { member } => write!(f, "learner {member} has caught up"),
            Reason::LearnerUseless { member, detail } => write!(f, "removing learner {member}: {detail}"),
            Reason::NotAMember { member } => write!(f, "{member} is no longer a member of the cluster"),
            Reason::LeaderFirst { member, goal } => {
                write!(f, "{member} is the leader: transferring leadership first. Then: {goal}")
            }
            Reason::Requested { member } => write!(f, "requested by annotation for {member}"),
            Reason::NoSuchVoter { member } => write!(
                f,
                "quorate.dev/move-leader names {member}, which is not a voter of this cluster: name a voter, or \
                 remove the annotation"
            ),
            Reason::QuorumAtRisk {
                member,
                healthy,
                quorum,
            } => write!(
                f,
                "without {member}, only {healthy} healthy voters would remain; quorum is {quorum}"
            ),
            Reason::OtherUnhealthy { member, detail } if detail.is_empty() => write!(f, "{member} is unhealthy"),
            Reason::OtherUnhealthy { member, detail } => write!(f, "{member} is unhealthy ({})", short(detail)),
            Reason::NotInService { causes } if causes.is_empty() => {
                f.write_str("no pod is ready, so clients cannot connect")
            }
            Reason::NotInService { causes } => write!(f, "clients cannot connect: {}", causes.join("; ")),
            Reason::SettlingDown { member } => write!(f, "{member} has only just become healthy"),
            Reason::FarBehind { member, lag } => write!(f, "{member} is {lag} entries behind the leader"),
            Reason::SplitBrain { found, expected } => {
                f.write_str("members belong to different clusters (")?;
                for (i, (member, id)) in found.iter().enumerate() {
                    write!(f, "{}{member}: {id}", if i == 0 { "" } else { ", " })?;
                }
                match expected {
                    Some(id) => write!(f, "; this cluster is {id})")?,
                    None => f.write_str(")")?,
                }
                f.write_str(": manual action required, decide which data to keep")
            }
            Reason::Comparing { problem: None } => f.write_str("comparing the data of the members"),
            Reason::Comparing { problem: Some(problem) } => write!(
                f,
                "comparing the data of the members again, because the last attempt failed: {problem}. To continue \
                 without comparisons, set spec.maintenance.compareInterval to 0s"
            ),
            Reason::MembersDisagree { difference, token } => write!(
                f,
                "{difference}. No independent member can decide, so none is replaced: read the keys from each member, \
                 then name a correct one in the annotation quorate.dev/trust=MEMBER@{token}"
            ),
            Reason::DataDamaged { difference, remedy } => write!(f, "{difference}: {remedy}"),
            Reason::QuorumLost { alive, quorum, missing } => {
                if alive < quorum {
                    write!(f, "quorum is lost: {alive} of {quorum} required voters are available")?;
                } else {
                    write!(
                        f,
                        "quorum is lost: no leader responds, although {alive} voters were last seen running"
                    )?;
                }
                if !missing.is_empty() {
                    write!(f, "; missing: {}", missing.join(", "))?;
                }
                Ok(())
            }
            Reason::AccessDenied {
                rejected,
                members,
                detail,
                remedy,
            } => {
                let what = match rejected {
                    Rejected::Login => "the operator's login is rejected by",
                    Rejected::Certificate => "the TLS handshake fails with",
                    Rejected::Connection => "the operator cannot connect to the ready pods of",
                };
                write!(
                    f,
                    "{what} {} ({detail}), so the cluster's state is unknown: {remedy}",
                    members.join(", ")
                )
            }
            Reason::ClusterUnreachable => f.write_str("no member responds, and no member list was ever confirmed"),
            Reason::RecoveryRequired {
                hash,
                plan,
                loss_bound,
                approval_reason,
                occasion,
                ..
            } => write!(
                f,
                "{}. Recovery plan {hash}: {plan}. Potential data loss: {loss_bound}. Not automatic because \
                 {approval_reason}. To approve, set spec.recovery.acknowledge to {hash}",
                match occasion {
                    Occasion::QuorumLoss => "quorum is lost",
                    Occasion::Rollback => "an in-place restore is requested",
                    Occasion::Bootstrap => "bootstrap.restore needs approval",
                }
            ),
            Reason::ReadingStores { stores } => {
                write!(f, "reading {}, to decide what is restored", stores.join(" and "))
            }
            Reason::RestoreUnresolved { source, why } => {
                write!(f, "the cluster cannot be restored from {source}: {why}")
            }
            Reason::QuorumStuck {
                cause,
                cluster,
                members,
            } => write!(
                f,
                "{cause}. What is left: {}. To bring the members back with their data, uncordon their nodes, restart \
                 those that hang, revert an edit with which they fail, and look for the cause with kubectl quorate \
                 doctor {cluster}. Only if their volumes are unusable, set spec.recovery.from to Backup: a plan with \
                 its data loss is then offered",
                members.join("; ")
            ),
            Reason::BackupBeforeRestore { backup, problem: None } => {
                write!(f, "the restore waits for backup {backup} of the current state")
            }
            Reason::BackupBeforeRestore {
                backup,
                problem: Some(problem),
            } => write!(
                f,
                "the restore waits for backup {backup} of the current state. Request the restore again to retry, or \
                 with --no-backup. The backup reports: {problem}"
            ),
            Reason::RestoreRefused { why } => write!(f, "correct or remove the annotation quorate.dev/restore: {why}"),
            Reason::SpecRefused { why } => write!(f, "the last accepted spec remains in effect, because {why}"),
            // The plan and its loss bound are in status.recovery and in the event of the decision.
            Reason::Recovering { hash, .. } => write!(f, "recovery {hash} is in progress"),
            Reason::AllMembersLost { unusable } => {
                f.write_str(
                    "no member has usable data, and no usable verified backup is found in the destinations of the \
                     cluster's EtcdBackups: add an EtcdBackup whose destination holds one, or create a new cluster \
                     with bootstrap.restore from another backup; this cluster will not be re-bootstrapped \
                     automatically",
                )?;
                unusable.iter().try_for_each(|why| write!(f, ". {why}"))
            }
            Reason::Outdated { member, change: None } => write!(f, "{member} is out of date"),
            Reason::Outdated {
                member,
                change: Some(change),
            } => write!(f, "{member} changes from {change}"),
            Reason::Downgrade { to } => write!(
                f,
                "spec.version requests etcd {to}: members restart with it once their data is converted"
            ),
            Reason::DowngradeBackup { to, policy } => write!(
                f,
                "the downgrade to etcd {to} waits for a verified backup of EtcdBackup {policy}. If it fails, its \
                 status has the cause. To continue without one, set suspend: true there"
            ),
            Reason::Revoking { detail } => write!(f, "to revoke the earlier credentials, {detail}"),
            Reason::DowngradeUnwanted { to } => write!(f, "the spec no longer requests etcd {to}"),
            Reason::JoinsDuringDowngrade { member } => write!(f, "{member} cannot join the cluster during a downgrade"),
            Reason::ChangeUnfinished { program } => write!(f, "all members have to run {program} first"),
            // An adjacent version is refused only if it is older than the oldest target of a downgrade.
            Reason::VersionTooFar { from, to } if next_to(*from, *to) => write!(
                f,
                "etcd cannot be downgraded to {to}: set spec.version to {from}, or restore a backup into a new \
                 EtcdCluster"
            ),
            Reason::VersionTooFar { from, to } => write!(
                f,
                "the members' data has version {from}, and etcd moves by one minor version at a time: change to a \
                 version between it and {to} first"
            ),
            Reason::UpdateHeld(hold) => hold.fmt(f),
            Reason::VolumeTooSmall { member } => write!(f, "the volume of {member} is smaller than spec.storage.size"),
            Reason::WritesStalled { error, unhealthy } => {
                let members = if unhealthy.is_empty() {
                    "the members".to_owned()
                } else {
                    unhealthy.join(", ")
                };
                write!(f, "writes do not commit ({error}): check the disks of {members}")
            }
            Reason::DiskFull { member } => write!(
                f,
                "the disk of {member} is full, so it cannot write: raise spec.storage.size, or delete other files on \
                 that disk; {member} then resumes automatically"
            ),
            Reason::VolumeGrowing {
                member,
                size,
                grows_at_start,
            } => {
                let remedy = if *grows_at_start {
                    "If its file system does not grow while in use, set the annotation quorate.dev/restart to a new value"
                } else {
                    IF_VOLUME_STAYS
                };
                let size = in_units(*size);
                write!(
                    f,
                    "the volume of {member} still has {size}, and kubectl describe pvc {member} shows its expansion. \
                     {remedy}"
                )
            }
            Reason::VolumeNotGrown { member, size, quota } => write!(
                f,
                "{member} keeps its previous quota: its volume still has {}, too little for a quota of {}. kubectl \
                 describe pvc {member} shows why. {IF_VOLUME_STAYS}",
                in_units(*size),
                in_units(*quota)
            ),
            Reason::QuotaTooSmall { member, size, quota } => write!(
                f,
                "{member} keeps its previous quota: its database has {}, and writes would be refused with a quota \
                 of {}. Raise options.quotaBackendBytes (and storage.size), or delete keys and run kubectl \
                 quorate defrag",
                in_units(*size),
                in_units(*quota)
            ),
            Reason::NoSpace => f.write_str("alarm NOSPACE: the backend quota is exceeded and writes are refused"),
            Reason::NearlyFull { member, percent } => {
                write!(f, "{member} uses {percent}% of its quota: compacting to avoid NOSPACE")
            }
            Reason::NoSpaceStillFull {
                obstacle: Some(obstacle),
                ..
            } => {
                write!(f, "alarm NOSPACE persists, so writes are refused: {obstacle}")
            }
            Reason::NoSpaceStillFull {
                member,
                percent,
                excess_bytes,
                is_shrinking,
                external,
                ..
            } => {
                let excess = in_units(excess_bytes.next_multiple_of(1 << 20));
                write!(
                    f,
                    "alarm NOSPACE persists: {member} uses {percent}% of its quota after compaction and \
                     defragmentation, which is {excess} too much; "
                )?;
                match (is_shrinking, external) {
                    (true, _) => f.write_str(SPACE_IS_BEING_FREED),
                    (false, true) => write!(f, "{DELETE_KEYS} --quota-backend-bytes of the members"),
                    (false, false) => write!(f, "{DELETE_KEYS} options.quotaBackendBytes (and storage.size)"),
                }
            }
            Reason::AlarmReported { member, kind } => {
                write!(
                    f,
                    "alarm {kind:?} of {member}: maintenance.alarms is set to report only"
                )
            }
            Reason::CorruptMajority { members } => write!(
                f,
                "alarm CORRUPT names {} members, not a minority: compare their hashes and decide which to keep",
                members.len()
            ),
            Reason::Fragmented { member, reclaim } => write!(f, "{member} can free {reclaim} bytes by defragmentation"),
            Reason::DefragDue { member } => write!(f, "defragmentation of {member} is due"),
            Reason::Settle => f.write_str("waiting before defragmenting the next member"),
            Reason::RecorderBehind { policy, revision } => write!(
                f,
                "the compaction waits until EtcdBackup {policy} has archived revision {revision}"
            ),
            Reason::CompactionRequested => f.write_str("the history is discarded on request, before a defragmentation"),
            Reason::HistoryDue => f.write_str("history older than external.compactionRetention is deleted"),
            Reason::MigrationBlocked { problems } => write!(f, "the migration waits: {}", problems.join("; ")),
            Reason::Adopting => f.write_str("the operator's members take over the cluster"),
            Reason::HandingOver => f.write_str("the other members take over the cluster"),
            Reason::LearnerElsewhere { member, version } => {
                let version = version.map_or_else(String::new, |version| format!(" with etcd {version} or later"));
                write!(
                    f,
                    "{member} is an external learner: it is promoted once it has started{version} and caught up"
                )
            }
            Reason::ExternalUnreachable { details } => write!(
                f,
                "no quorum of the external cluster responds ({}): check external.endpoints, \
                 external.clientTLSSecretRef and the members; the operator cannot start them",
                details.join("; ")
            ),
            Reason::RepairElsewhere { member, detail } => write!(
                f,
                "{member} is unhealthy ({detail}): repair or replace it where it runs, because the operator only \
                 maintains this cluster"
            ),
        }
    }
}
