//! The reasons of events. docs/metadata.md is generated from them.
//!
//! Invariant: the names of the variants are released.

use planner::step::StepKind;
use strum::{EnumIter, EnumMessage, EnumProperty, IntoStaticStr};

#[derive(Clone, Copy, Debug, PartialEq, Eq, EnumIter, EnumMessage, EnumProperty, IntoStaticStr)]
pub enum EventReason {
    /// The operator has taken a step, or the step has failed.
    #[strum(disabled)]
    Step(StepKind),
    /// The operator cannot continue. The message starts with the reason of the plan.
    #[strum(props(object = "EtcdCluster"))]
    Blocked,
    /// A reconciliation has failed, and is retried.
    #[strum(props(object = "EtcdCluster"))]
    Reconcile,
    /// The platform has rejected an object that the cluster needs.
    #[strum(props(object = "EtcdCluster"))]
    Platform,
    /// A member has crashed, and runs again.
    #[strum(props(object = "EtcdCluster"))]
    MemberCrashed,
    /// Members have different data.
    #[strum(props(object = "EtcdCluster"))]
    DataDiffers,
    /// The message lists what uses the space of a database that is nearly full.
    #[strum(props(object = "EtcdCluster"))]
    SpaceUsed,
    /// Members have compacted the history early to stay writable. The message names the key that fills it.
    #[strum(props(object = "EtcdCluster"))]
    HistoryCutShort,
    /// Members refuse new Kubernetes objects under a prefix that fills the quota.
    #[strum(props(object = "EtcdCluster"))]
    ResourceRefused,
    /// A client has used 80% of a limit.
    #[strum(props(object = "EtcdCluster"))]
    LimitNearlyUsed,
    /// An earlier cluster with this name has left volumes.
    #[strum(props(object = "EtcdCluster"))]
    VolumesLeft,
    /// The backups of a cluster that is being deleted may lack its last writes.
    #[strum(props(object = "EtcdCluster"))]
    LastWritesUnsaved,
    /// The record or the state of a volume cannot be read completely. The message names a copy of the original.
    #[strum(props(object = "EtcdCluster"))]
    StateUnreadable,
    /// The key of a CA is lost, and the CA is replaced.
    #[strum(props(object = "EtcdCluster"))]
    AuthorityLost,
    /// Copies of a client's certificate must be renewed before they stop working.
    #[strum(props(object = "EtcdCluster"))]
    CopiesOutdated,
    /// A restore has read its data from a store.
    #[strum(props(object = "EtcdCluster"))]
    BackupFound,
    /// A policy has created a backup.
    #[strum(props(object = "EtcdBackup"))]
    BackupScheduled,
    /// A waiting backup was replaced, because its policy has changed.
    #[strum(props(object = "EtcdBackup"))]
    BackupReplaced,
    /// The backup is stored. It is a warning if the backup is disputed or not listed.
    #[strum(props(object = "EtcdBackup"))]
    BackupCompleted,
    /// An attempt has failed, and is retried.
    #[strum(props(object = "EtcdBackup"))]
    BackupRetried,
    /// The backup has failed, and is not retried.
    #[strum(props(object = "EtcdBackup"))]
    BackupFailed,
    /// A check has found that the backup cannot be restored.
    #[strum(props(object = "EtcdBackup"))]
    BackupUnusable,
    /// A check could not read the store.
    #[strum(props(object = "EtcdBackup"))]
    BackupUnchecked,
    /// A restore could not find or read what the policy writes.
    #[strum(props(object = "EtcdBackup"))]
    NotRestorable,
    /// The store does not allow the deletion of the backup yet.
    #[strum(props(object = "EtcdBackup"))]
    RemoveDelayed,
    /// The stored backup could not be deleted.
    #[strum(props(object = "EtcdBackup"))]
    RemoveFailed,
    /// A continuous backup no longer archives every write.
    #[strum(props(object = "EtcdBackup"))]
    ArchivingFailed,
    /// The archive lacks a range of times.
    #[strum(props(object = "EtcdBackup"))]
    ArchiveGap,
    /// A recorder was replaced before it had uploaded its backlog.
    #[strum(props(object = "EtcdBackup"))]
    BacklogDiscarded,
    /// The object cannot be decoded.
    #[strum(props(object = "EtcdBackup"))]
    Undecodable,
    /// The spec is invalid.
    #[strum(props(object = "EtcdBackup"))]
    Invalid,
    /// A Secret that the spec names does not exist.
    #[strum(props(object = "EtcdBackup"))]
    SecretMissing,
    /// The cluster does not exist, or has no healthy member.
    #[strum(props(object = "EtcdBackup"))]
    NoSource,
    /// No pod can start, because the namespace is being deleted.
    #[strum(props(object = "EtcdBackup"))]
    Terminating,
    /// A pod of the backup or the policy does not run.
    #[strum(props(object = "EtcdBackup"))]
    PodBlocked,
    /// A request of the operator keeps failing.
    #[strum(props(object = "EtcdBackup"))]
    ReconcileFailed,
    /// The cluster is up to date.
    #[strum(props(object = "local"))]
    Settled,
    /// Certificates have been issued or renewed.
    #[strum(props(object = "local"))]
    Certificates,
    /// A backup has completed or failed.
    #[strum(props(object = "local"))]
    Backup,
    /// The manifest file is invalid.
    #[strum(props(object = "local"))]
    ManifestRefused,
    /// The directory has a cluster that the manifest file lacks.
    #[strum(props(object = "local"))]
    NotInFile,
}

impl EventReason {
    pub fn name(self) -> &'static str {
        match self {
            EventReason::Step(kind) => kind.name(),
            _ => self.into(),
        }
    }
}
