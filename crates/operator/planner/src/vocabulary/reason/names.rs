//! The stable names of reasons, for conditions, events and metrics.

use super::Reason;
use crate::prelude::*;
use crate::vocabulary::values::ConditionReason;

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
