//! Why a step is taken, delayed or refused: a stable name for machines and a sentence for people.
//!
//! Invariant: a reason that requires manual action names the remedy.

mod names;
mod replacement;
mod texts;

use core::time::Duration;

use derive_more::Display;

pub use self::replacement::ReplacementCause;
use self::texts::framed;
pub use self::texts::{DELETE_KEYS, SPACE_IS_BEING_FREED, approval_reason, rounded};
pub(crate) use self::texts::{StartEmpty, UseVolumes, in_units};
use super::spec::MinorVersion;
use super::state::{AlarmKind, LeftVolumes, Rejected};
use crate::cause::short;
use crate::prelude::*;
use crate::{ClusterId, MemberId};

/// For a new variant, also check `identity` in `names`, and `rank` and `between_members` in `stages`: they have defaults.
#[derive(Clone, Debug, Display, PartialEq)]
pub enum Reason {
    // --- cluster lifecycle
    #[display("spec.paused is true: set it to false to resume reconciliation")]
    Paused,
    #[display("spec.replicas is 0: the cluster hibernates and keeps its data; set an odd number to wake it")]
    Hibernating,
    /// The cluster is to hibernate, but stopping these members would complete the deletion of their volumes.
    #[display(
        "the volumes of {} are being deleted, and would be lost if their members stopped: set spec.replicas to its \
         previous value until the operator has replaced them",
        members.join(", ")
    )]
    VolumeDeleted { members: Vec<String> },
    #[display(
        "{} of {voters} copies of the data are lost or unreachable ({}): wake the cluster, so that the operator \
         repairs it or offers a recovery",
        losses.len(), losses.join("; ")
    )]
    HibernatedDataLost {
        /// One entry for each affected voter.
        losses: Vec<String>,
        voters: usize,
    },
    #[display("the cluster is being deleted")]
    Deleting,
    #[display("the cluster is being deleted, and its final backup is {backup}")]
    DeletingSaved {
        /// The final backup.
        backup: String,
    },
    /// The backups of a deleted cluster may lack its last writes.
    #[display("the cluster is being deleted, and its backups may lack the last writes, because {why}")]
    DeletingUnsaved { why: String },
    /// The members of a deleted cluster are being closed to clients.
    #[display(
        "the cluster is being deleted: its members are closed to clients first, so that its backups get every write \
         (given up at {until})"
    )]
    Fencing { until: crate::Timestamp },
    /// A deletion waits until these continuous policies have stored the last revision.
    #[display(
        "the cluster is being deleted: waiting until {policies} has stored the last revision, {revision} (given up \
         at {until})"
    )]
    LastWrites {
        policies: String,
        revision: i64,
        until: crate::Timestamp,
    },
    /// `SnapshotThenDelete` waits for a verified backup.
    #[display("deletionPolicy SnapshotThenDelete{}", texts::final_backup(*no_destination))]
    FinalBackup {
        /// No policy of the cluster takes verified backups, and no such one-off backup was created for the deletion.
        no_destination: bool,
    },
    /// The same, while clients can write.
    #[display(
        "deletionPolicy SnapshotThenDelete: waiting for a final verified backup, which may lack the last writes, \
         because {cause}; to keep the volumes instead, set deletionPolicy to Retain"
    )]
    FinalBackupUnfenced {
        cause: crate::vocabulary::journal::LiftCause,
    },
    /// The only destination for the final backup is a store that the cluster has never written to.
    #[display(
        "deletionPolicy SnapshotThenDelete: if this cluster is a drill, set deletionPolicy to Delete. To keep its \
         data, resume EtcdBackup {policy}, or set Retain. That policy has never run, so its store may belong to the \
         original cluster"
    )]
    FinalBackupSuspended { policy: String },
    #[display("bootstrapping a new cluster")]
    Bootstrap,
    #[display("no member has started, and the spec has changed or earlier data may exist")]
    BootstrapWithdrawn,
    /// A new cluster has a client with the format `Kamaji`, and no authentication.
    #[display(
        "a client has the format Kamaji, whose tenants could read and write each other's keys: set \
         spec.auth.enabled to true"
    )]
    TenantsUnprotected,
    /// The peer port accepts the certificates of clients, which have only limited permissions.
    #[display(
        "the peer port accepts client certificates, so a client can pose as a member: give spec.tls.peer a CA of \
         its own, or set peer-cert-allowed-cn or peer-cert-allowed-hostname in spec.extraArgs"
    )]
    PeerPortOpen,
    /// The members are getting certificates with the name to which the peer port is then restricted.
    #[display(
        "the peer port accepts client certificates, until all members have certificates with a name of their own"
    )]
    PeerNamePending,
    /// An earlier cluster with the same name has left data, or may have, and the spec does not say whether to use it.
    #[display("{}{}", texts::earlier_data(volumes, backups.as_ref(), unsearched), StartEmpty(discard))]
    EarlierData {
        volumes: Box<LeftVolumes>,
        /// The name for `restore.backupRef`, and a description of the backups.
        backups: Option<(String, String)>,
        /// The stores whose content is unknown, each with the cause.
        unsearched: Vec<String>,
        /// The value for `bootstrap.new.discard`.
        discard: String,
    },
    #[display("restoring the cluster from {backup}")]
    Restore { backup: String },
    /// The objects of an earlier cluster with the same name were orphaned, or restored by a backup tool.
    #[display(
        "an earlier cluster {cluster} was deleted without its objects, or a backup tool has restored them, so no \
         members are started{}. Delete this EtcdCluster and those objects: kubectl delete \
         pod,service,secret,configmap,poddisruptionbudget,networkpolicy -l quorate.dev/cluster={cluster}. Then \
         create the EtcdCluster again. {}",
        framed(" (running: ", &running.join(", "), ")"),
        UseVolumes(volumes)
    )]
    PredecessorRestored {
        cluster: String,
        /// Its members that run.
        running: Vec<String>,
        volumes: LeftVolumes,
    },
    /// The member has been started but does not respond yet.
    #[display("{member} is starting{}", framed(": ", detail, ""))]
    Starting {
        member: String,
        /// What it is waiting for, as the runtime reports it.
        detail: String,
    },
    /// The process exited although its data is intact.
    #[display("the process of {member} exited ({})", short(message))]
    ProcessDied {
        member: String,
        /// Exit status and last log lines.
        message: String,
    },
    /// The process keeps exiting; the next start is delayed.
    #[display(
        "the process of {member} exited {restarts} times in a row ({}); it is restarted after a delay",
        short(message)
    )]
    CrashLoop {
        member: String,
        restarts: u32,
        /// Exit status and last log lines.
        message: String,
    },
    #[display("{member} is not running")]
    NotRunning { member: String },
    /// The runtime has no unused name for a new member.
    #[display("could not generate a name for a new member")]
    NoFreshName,
    /// The last attempt failed; the next one is delayed.
    #[display("could not {step} ({count} times): {error}; retrying soon. Purpose: {goal}")]
    StepFailed {
        step: String,
        /// Why the step is taken.
        goal: Box<Reason>,
        error: String,
        /// Failed attempts in a row.
        count: u32,
    },

    // --- membership
    #[display("scaling out from {from} to {to} voters")]
    ScaleOut { from: usize, to: u32 },
    #[display("scaling in from {from} to {to} voters")]
    ScaleIn { from: usize, to: u32 },
    #[display("replacing {member}: {cause}")]
    Replace { member: String, cause: ReplacementCause },
    /// A member cannot leave its cordoned node. The text has the cause and the time of the next attempt.
    #[display("{_0}")]
    MoveFailed(String),
    /// The member should be replaced, but `repair.mode` is `Manual`.
    #[display(
        "{member} needs to be replaced ({cause}), but repair.mode is Manual: annotate the cluster with \
         quorate.dev/replace-member={member}, or set repair.mode to Automatic"
    )]
    RepairIsManual { member: String, cause: ReplacementCause },
    /// The member is unreachable, for less than `repair.after`.
    #[display(
        "{member} has been unreachable for {} s; it is replaced after {} s (repair.after)",
        since.as_secs(), after.as_secs()
    )]
    MemberUnreachable {
        member: String,
        since: Duration,
        /// `repair.after`.
        after: Duration,
    },
    /// The volume holds the data of another member or cluster.
    #[display(
        "the volume of {member} holds the data of {found}, which is neither used nor deleted: restore the member's \
         own data, or request a replacement with quorate.dev/replace-member={member}"
    )]
    ForeignData { member: String, found: String },
    /// A member that is down leaves before its successor has joined, because it holds the room that the successor
    /// needs.
    #[display("{member} does not serve, and a new member needs its room")]
    MakingRoom { member: String },
    #[display("learner {member} is catching up, {lag} entries behind")]
    LearnerCatchingUp {
        member: String,
        /// Entries behind the leader.
        lag: u64,
    },
    #[display("learner {member} has caught up")]
    LearnerReady { member: String },
    /// The learner makes no progress or is no longer needed.
    #[display("removing learner {member}: {detail}")]
    LearnerUseless { member: String, detail: String },
    /// A volume or an alarm of a member that was removed from the cluster.
    #[display("{member} is no longer a member of the cluster")]
    NotAMember { member: String },
    /// Leadership is transferred before the leader is disrupted.
    #[display("{member} is the leader: transferring leadership first. Then: {goal}")]
    LeaderFirst {
        member: String,
        /// What the transfer prepares.
        goal: Box<Reason>,
    },
    /// Requested by annotation.
    #[display("requested by annotation for {member}")]
    Requested { member: String },
    /// The requested leader is not a voter.
    #[display(
        "quorate.dev/move-leader names {member}, which is not a voter of this cluster: name a voter, or remove the \
         annotation"
    )]
    NoSuchVoter { member: String },

    // --- vetoes
    #[display("without {member}, only {healthy} healthy voters would remain; quorum is {quorum}")]
    QuorumAtRisk {
        /// The member to be removed or stopped.
        member: String,
        /// Healthy voters that would remain.
        healthy: usize,
        quorum: usize,
    },
    #[display("{member} is unhealthy{}", framed(" (", &short(detail), ")"))]
    OtherUnhealthy { member: String, detail: String },
    /// Another member has been healthy for less than `minReadySeconds`.
    #[display("{member} has only just become healthy")]
    SettlingDown { member: String },
    /// The members are healthy, but the platform routes no clients to them.
    #[display("{}", texts::not_in_service(causes))]
    NotInService {
        /// What is known to be wrong with the platform.
        causes: Vec<String>,
    },
    #[display("{member} is {lag} entries behind the leader")]
    FarBehind {
        member: String,
        /// Entries behind the leader.
        lag: u64,
    },
    /// Members report different cluster ids.
    #[display(
        "members belong to different clusters ({}): manual action required, decide which data to keep",
        texts::cluster_ids(found, *expected)
    )]
    SplitBrain {
        found: Vec<(String, ClusterId)>,
        expected: Option<ClusterId>,
    },

    // --- verification
    /// A step waits for a comparison of the members.
    #[display("comparing the data of the members{}", texts::failed_comparison(problem.as_deref()))]
    Comparing {
        /// Why the last one failed.
        problem: Option<String>,
    },
    /// Members have different data, and it is unknown which is correct.
    #[display(
        "{difference}. No independent member can decide, so none is replaced: read the keys from each member, then \
         name a correct one in the annotation quorate.dev/trust=MEMBER@{token}"
    )]
    MembersDisagree { difference: String, token: String },
    /// Members have different data, and it is known which is damaged.
    #[display("{difference}: {remedy}")]
    DataDamaged { difference: String, remedy: String },

    // --- quorum lost
    #[display("quorum is lost: {}{}", texts::voters(*alive, *quorum), framed("; missing: ", &missing.join(", "), ""))]
    QuorumLost {
        /// Voters that respond or can be started.
        alive: usize,
        quorum: usize,
        missing: Vec<String>,
    },
    /// Members respond, but cannot be observed. They may have quorum.
    #[display(
        "{} {} ({detail}), so the cluster's state is unknown: {remedy}",
        texts::rejection(*rejected), members.join(", ")
    )]
    AccessDenied {
        rejected: Rejected,
        members: Vec<String>,
        /// The error of the first one.
        detail: String,
        remedy: &'static str,
    },
    /// No member list was ever confirmed and no member responds.
    #[display("no member responds, and no member list was ever confirmed")]
    ClusterUnreachable,
    /// The recovery plan needs approval.
    #[display(
        "{occasion}. Recovery plan {hash}: {plan}. Potential data loss: {loss_bound}. Not automatic because \
         {approval_reason}. To approve, set spec.recovery.acknowledge to {hash}"
    )]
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
    #[display("reading {}, to decide what is restored", stores.join(" and "))]
    ReadingStores { stores: Vec<String> },
    /// The resolver has refused `bootstrap.restore`.
    #[display("the cluster cannot be restored from {source}: {why}")]
    RestoreUnresolved { source: String, why: String },
    /// Quorum has not come back by itself, and there is no plan that could be recommended.
    #[display(
        "{cause}. What is left: {}. To bring the members back with their data, uncordon their nodes, restart those \
         that hang, revert an edit with which they fail, and look for the cause with kubectl quorate doctor \
         {cluster}. Only if their volumes are unusable, set spec.recovery.from to Backup: a plan with its data loss \
         is then offered",
        members.join("; ")
    )]
    QuorumStuck {
        cause: Box<Reason>,
        cluster: String,
        /// The state of each member that does not serve.
        members: Vec<String>,
    },
    /// A rollback waits for a backup of the current state.
    #[display("the restore waits for backup {backup} of the current state{}", texts::failed_backup(problem.as_deref()))]
    BackupBeforeRestore { backup: String, problem: Option<String> },
    #[display("correct or remove the annotation quorate.dev/restore: {why}")]
    RestoreRefused { why: String },
    /// The last accepted spec is fulfilled, but the current one is rejected.
    #[display("the last accepted spec remains in effect, because {why}")]
    SpecRefused { why: String },
    /// The plan and its loss bound are in `status.recovery` and in the event of the decision.
    #[display("recovery {hash} is in progress")]
    Recovering {
        hash: String,
        /// The recovery with its evidence.
        plan: String,
        loss_bound: String,
    },
    /// There is neither a survivor nor a verified backup.
    #[display(
        "no member has usable data, and no usable verified backup is found in the destinations of the cluster's \
         EtcdBackups: add an EtcdBackup whose destination holds one, or create a new cluster with bootstrap.restore \
         from another backup; this cluster will not be re-bootstrapped automatically{}",
        framed(". ", &unusable.join(". "), "")
    )]
    AllMembersLost {
        /// Backups and damaged members that are of no use, each with the cause.
        unusable: Vec<String>,
    },

    // --- rollout
    /// The member runs with an old template.
    #[display(
        "{member} {}",
        change.as_ref().map_or("is out of date".into(), |change| format!("changes from {change}"))
    )]
    Outdated {
        member: String,
        /// Both programs, if it runs another one now.
        change: Option<String>,
    },
    /// The spec asks for the previous minor version, and etcd has to convert the data.
    #[display("spec.version requests etcd {to}: members restart with it once their data is converted")]
    Downgrade { to: MinorVersion },
    /// The downgrade waits for a verified backup.
    #[display(
        "the downgrade to etcd {to} waits for a verified backup of EtcdBackup {policy}. If it fails, its status has \
         the cause. To continue without one, set suspend: true there"
    )]
    DowngradeBackup { to: MinorVersion, policy: String },
    /// A downgrade is in progress that the spec does not ask for any more.
    #[display("the spec no longer requests etcd {to}")]
    DowngradeUnwanted { to: MinorVersion },
    #[display("to revoke the earlier credentials, {detail}")]
    Revoking {
        /// What has yet to happen.
        detail: String,
    },
    /// etcd accepts no new member during a downgrade.
    #[display("{member} cannot join the cluster during a downgrade")]
    JoinsDuringDowngrade { member: String },
    /// The members have to run the previous program of the spec first.
    #[display("all members have to run {program} first")]
    ChangeUnfinished { program: String },
    /// etcd moves by one minor version at a time.
    #[display("{}", texts::version_too_far(*from, *to))]
    VersionTooFar { from: MinorVersion, to: MinorVersion },
    #[display("{_0}")]
    UpdateHeld(crate::vocabulary::update::Hold),
    #[display("the volume of {member} is smaller than spec.storage.size")]
    VolumeTooSmall { member: String },
    /// A quorum confirms reads, but commits nothing.
    #[display(
        "writes do not commit ({error}): check the disks of {}",
        if unhealthy.is_empty() { "the members".into() } else { unhealthy.join(", ") }
    )]
    WritesStalled { error: String, unhealthy: Vec<String> },
    /// A member cannot write.
    #[display(
        "the disk of {member} is full, so it cannot write: raise spec.storage.size, or delete other files on that \
         disk; {member} then resumes automatically"
    )]
    DiskFull { member: String },
    /// The expansion of a volume was requested.
    #[display(
        "the volume of {member} still has {}, and kubectl describe pvc {member} shows its expansion. {}",
        in_units(*size),
        if *grows_at_start { texts::IF_FILE_SYSTEM_STAYS } else { texts::IF_VOLUME_STAYS }
    )]
    VolumeGrowing {
        member: String,
        /// In bytes.
        size: u64,
        /// See [`Volume::grows_at_start`](crate::state::Volume::grows_at_start).
        grows_at_start: bool,
    },
    /// The volume has not grown, and the new quota could fill it.
    #[display(
        "{member} keeps its previous quota: its volume still has {}, too little for a quota of {}. kubectl describe \
         pvc {member} shows why. {}",
        in_units(*size), in_units(*quota), texts::IF_VOLUME_STAYS
    )]
    VolumeNotGrown {
        member: String,
        /// In bytes.
        size: u64,
        /// In bytes.
        quota: u64,
    },
    /// The database is larger than the new quota, so writes would be refused.
    #[display(
        "{member} keeps its previous quota: its database has {}, and writes would be refused with a quota of {}. \
         Raise options.quotaBackendBytes (and storage.size), or delete keys and run kubectl quorate defrag",
        in_units(*size), in_units(*quota)
    )]
    QuotaTooSmall {
        member: String,
        /// Of the database file, in bytes.
        size: u64,
        /// In bytes.
        quota: u64,
    },

    // --- maintenance
    #[display("alarm NOSPACE: the backend quota is exceeded and writes are refused")]
    NoSpace,
    #[display("{member} uses {percent}% of its quota: compacting to avoid NOSPACE")]
    NearlyFull {
        member: String,
        /// Share of the quota in use.
        percent: u32,
    },
    /// Compaction and defragmentation did not free enough space.
    #[display(
        "alarm NOSPACE persists{}",
        match obstacle {
            Some(obstacle) => format!(", so writes are refused: {obstacle}"),
            None => texts::still_full(member, *percent, *excess_bytes, *is_shrinking, *external),
        }
    )]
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
    #[display("alarm {kind:?} of {member}: maintenance.alarms is set to report only")]
    AlarmReported { member: String, kind: AlarmKind },
    /// Too many members are corrupt to replace them automatically.
    #[display(
        "alarm CORRUPT names {} members, not a minority: compare their hashes and decide which to keep",
        members.len()
    )]
    CorruptMajority { members: Vec<MemberId> },
    #[display("{member} can free {reclaim} bytes by defragmentation")]
    Fragmented {
        member: String,
        /// Free bytes in the database file.
        reclaim: u64,
    },
    /// Defragmentation was scheduled or requested.
    #[display("defragmentation of {member} is due")]
    DefragDue { member: String },
    /// Pause between the defragmentation of two members.
    #[display("waiting before defragmenting the next member")]
    Settle,
    /// A compaction waits for the recorder of a continuous backup.
    #[display("the compaction waits until EtcdBackup {policy} has archived revision {revision}")]
    RecorderBehind { policy: String, revision: i64 },
    /// The operator compacts this cluster regularly.
    #[display("history older than external.compactionRetention is deleted")]
    HistoryDue,
    /// A request to defragment asks for a compaction first.
    #[display("the history is discarded on request, before a defragmentation")]
    CompactionRequested,

    // --- external clusters
    /// A precondition of a migration does not hold.
    #[display("the migration waits: {}", problems.join("; "))]
    MigrationBlocked {
        /// Each with its remedy.
        problems: Vec<String>,
    },
    /// The operator's members join an adopted cluster, and the old ones leave.
    #[display("the operator's members take over the cluster")]
    Adopting,
    /// The operator's members leave a cluster whose external members stay.
    #[display("the other members take over the cluster")]
    HandingOver,
    /// An external learner.
    #[display(
        "{member} is an external learner: it is promoted once it has started{} and caught up",
        version.map_or_else(String::new, |version| format!(" with etcd {version} or later"))
    )]
    LearnerElsewhere {
        member: String,
        /// The oldest version that can join.
        version: Option<MinorVersion>,
    },
    #[display(
        "no quorum of the external cluster responds ({}): check external.endpoints, external.clientTLSSecretRef and \
         the members; the operator cannot start them",
        details.join("; ")
    )]
    ExternalUnreachable {
        /// What each member or endpoint returned, and problems of the runtime.
        details: Vec<String>,
    },
    /// Only its owner can repair the member.
    #[display(
        "{member} is unhealthy ({detail}): repair or replace it where it runs, because the operator only maintains \
         this cluster"
    )]
    RepairElsewhere { member: String, detail: String },
}

/// Why a plan to restore data is offered.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq)]
pub enum Occasion {
    #[display("quorum is lost")]
    QuorumLoss,
    /// The annotation `quorate.dev/restore` requests it.
    #[display("an in-place restore is requested")]
    Rollback,
    #[display("bootstrap.restore needs approval")]
    Bootstrap,
}
