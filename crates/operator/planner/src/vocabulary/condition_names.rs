//! The types and reasons of conditions. docs/conditions.md has their meaning.
//!
//! Invariant: the names of the variants are their wire format. Objects store them as text, so that a value from a later
//! release does not make an object unreadable. That text can be compared with a variant.

use super::values::ConditionStatus;
use alloc::string::String;
use strum::{AsRefStr, Display, EnumIter, EnumString, IntoStaticStr};

#[derive(Clone, Copy, Debug, PartialEq, Eq, AsRefStr, Display, EnumIter, EnumString, IntoStaticStr)]
pub enum ConditionType {
    Ready,
    Reconciling,
    Stalled,
    Available,
    QuorumHealthy,
    Progressing,
    Degraded,
    Upgrading,
    RecoveryRequired,
    Paused,
    AlarmsClear,
    DataVerified,
    StorageReady,
    DiskFull,
    VolumeGone,
    CertificatesValid,
    PlatformReady,
    BackupReady,
    BackupWarning,
    RestoreRecorded,
    Spread,
    DrainWaiting,
    ClientsWithinLimits,
    UpdateHalted,
    MembersCrashed,
    MembersWell,
    VolumesLeft,
    OldQuorumKept,
    BackupsLeft,
    Started,
    ClientsMustReload,
    AuthenticationEnabled,
    CredentialsRevoked,
    SpecApplied,
    VolumesProtected,
    // Only of backups and policies.
    Verified,
    Listed,
    Restorable,
    Archiving,
}

impl ConditionType {
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// The status of this condition in a healthy object at rest.
    pub fn normal_status(self) -> ConditionStatus {
        match self {
            Self::Reconciling
            | Self::Stalled
            | Self::Progressing
            | Self::Degraded
            | Self::Upgrading
            | Self::RecoveryRequired
            | Self::Paused
            | Self::DiskFull
            | Self::VolumeGone
            | Self::BackupWarning
            | Self::DrainWaiting
            | Self::UpdateHalted
            | Self::MembersCrashed
            | Self::VolumesLeft
            | Self::ClientsMustReload
            | Self::BackupsLeft => ConditionStatus::False,
            Self::Ready
            | Self::Available
            | Self::QuorumHealthy
            | Self::AlarmsClear
            | Self::DataVerified
            | Self::StorageReady
            | Self::CertificatesValid
            | Self::PlatformReady
            | Self::BackupReady
            | Self::RestoreRecorded
            | Self::Spread
            | Self::ClientsWithinLimits
            | Self::MembersWell
            | Self::OldQuorumKept
            | Self::Started
            | Self::AuthenticationEnabled
            | Self::CredentialsRevoked
            | Self::SpecApplied
            | Self::VolumesProtected
            | Self::Verified
            | Self::Listed
            | Self::Restorable
            | Self::Archiving => ConditionStatus::True,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, AsRefStr, Display, EnumIter, EnumString, IntoStaticStr)]
pub enum ConditionReason {
    // The reasons of a plan. See `Reason::code`.
    Paused,
    Hibernating,
    VolumeDeleted,
    HibernatedDataLost,
    Deleting,
    FinalBackup,
    Bootstrap,
    EarlierData,
    StoreNotSearched,
    Restore,
    PredecessorRestored,
    Starting,
    ProcessDied,
    CrashLoop,
    NotRunning,
    NoFreshName,
    StepFailed,
    ScaleOut,
    ScaleIn,
    Replace,
    MoveFailed,
    RepairIsManual,
    MemberUnreachable,
    ForeignData,
    MakingRoom,
    LearnerCatchingUp,
    LearnerReady,
    LearnerUseless,
    NotAMember,
    LeaderFirst,
    Requested,
    NoSuchVoter,
    QuorumAtRisk,
    OtherUnhealthy,
    SettlingDown,
    FarBehind,
    SplitBrain,
    Comparing,
    MembersDisagree,
    DataDamaged,
    QuorumLost,
    AccessDenied,
    ClusterUnreachable,
    RecoveryRequired,
    ReadingStores,
    RestoreUnresolved,
    Recovering,
    AllMembersLost,
    BackupBeforeRestore,
    RestoreRefused,
    SpecRefused,
    Outdated,
    Downgrade,
    DowngradeBackup,
    DowngradeUnwanted,
    JoinsDuringDowngrade,
    ChangeUnfinished,
    VersionTooFar,
    VolumeTooSmall,
    DiskFull,
    WritesStalled,
    VolumeNotGrown,
    QuotaTooSmall,
    NoSpace,
    NearlyFull,
    NoSpaceStillFull,
    AlarmReported,
    CorruptMajority,
    Fragmented,
    DefragDue,
    Settle,
    RecorderBehind,
    HistoryDue,
    MigrationBlocked,
    Adopting,
    HandingOver,
    LearnerElsewhere,
    ExternalUnreachable,
    RepairElsewhere,
    OutsideWindow,
    OthersFirst,
    UpdateHalted,
    TryingImage,
    ImageUnusable,
    UpdateFailed,
    Revoking,
    PeerPortOpen,
    // The other reasons of a cluster's conditions.
    NeedsNewMembers,
    AsWanted,
    MembersUnhealthy,
    QuorumConfirmsReads,
    NotInService,
    NoQuorum,
    Quorum,
    Settled,
    DeadlineExceeded,
    UpToDate,
    NoAlarms,
    AlarmRaised,
    VolumesPresent,
    SpaceLeft,
    QuotaNearlyUsed,
    ResourceRefused,
    HistoryCutShort,
    NoSpaceOnDisk,
    NothingInTheWay,
    PlatformRefused,
    ClientNotPublished,
    Valid,
    Expired,
    ExpiresSoon,
    ChangeIsScheduled,
    ChangeIsNear,
    PermissionsIgnored,
    CertificatesRefused,
    EditNotInEffect,
    AdmitsOtherClients,
    NoBudget,
    Revoked,
    PartlyRevoked,
    HasServed,
    Unusable,
    Failing,
    StoreUnreadable,
    Disproved,
    Incomplete,
    DestinationEmpty,
    NoneVerified,
    Overdue,
    Verified,
    StoreNeedsAttention,
    Recorded,
    RecordingFailed,
    Recording,
    NodesIndependent,
    NodeHoldsQuorum,
    ZoneHoldsQuorum,
    Uneven,
    LastCopy,
    MemberNeeded,
    EarlierCluster,
    Restarted,
    MemberSick,
    BelowLimits,
    LimitNearlyUsed,
    Active,
    NotRequired,
    ChecksumsMatch,
    SingleMember,
    ComparisonDisabled,
    NotCompared,
    ComparisonFailed,
    MembersAgree,
    ReconcileFailed,
    // Only of backups and policies.
    Stored,
    Invalid,
    SecretMissing,
    NoSource,
    Terminating,
    Queued,
    PodBlocked,
    Retrying,
    Failed,
    HashMatches,
    Found,
    ListingFailed,
    WriteFailed,
    ReadFailed,
    StoreUnreachable,
    Damaged,
    Missing,
    Replaced,
    KeyMissing,
    Inaccessible,
    Scheduled,
    Suspended,
    Missed,
    LastBackupFailed,
    Proven,
    Checking,
    SnapshotNeeded,
    NotRecording,
    Lagging,
    MaintenanceFailed,
    ClockDiffers,
    NoReport,
}

impl ConditionReason {
    pub fn name(self) -> &'static str {
        self.into()
    }
}

impl PartialEq<ConditionType> for String {
    fn eq(&self, other: &ConditionType) -> bool {
        self == other.name()
    }
}

impl PartialEq<ConditionReason> for String {
    fn eq(&self, other: &ConditionReason) -> bool {
        self == other.name()
    }
}
