//! The kinds of steps. Their names are the reasons of events and the labels of metrics, and docs/metadata.md shows
//! their descriptions.

use strum::{Display, EnumIter, EnumMessage, IntoStaticStr};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Display, EnumIter, EnumMessage, IntoStaticStr)]
pub enum StepKind {
    /// A decision is stored before it is executed.
    Record,
    /// The volume and the certificates of a new member are created.
    CreateMember,
    /// A member is started.
    StartMember,
    /// A member is stopped, and keeps its data.
    StopMember,
    /// A survivor is stopped for a recovery, and keeps its pod.
    SuspendMember,
    /// A member of a deleted cluster is restarted so that clients cannot reach it.
    FenceMember,
    /// A member is restarted or resized for new settings.
    RestartMember,
    /// A new member is added to the cluster as a learner.
    AddLearner,
    /// A learner becomes a voter.
    Promote,
    /// Leadership is transferred.
    MoveLeader,
    /// A member is removed from the cluster.
    RemoveMember,
    /// The volume of a removed member is taken out of use.
    RetireMember,
    /// The end of a survivor's log is read for a recovery.
    InspectLog,
    /// Damaged data is examined for a salvage.
    InspectDamage,
    /// A survivor becomes the only member of the cluster.
    RecoverQuorum,
    /// The history is compacted.
    Compact,
    /// A member is defragmented.
    Defragment,
    /// An alarm is disarmed.
    DisarmAlarm,
    /// A downgrade is started.
    EnableDowngrade,
    /// A downgrade is canceled.
    CancelDowngrade,
    /// The CAs, the generated passwords and the token key are replaced.
    RevokeCredentials,
    /// A Service of an adopted cluster gets another selector.
    PointService,
    /// A volume is expanded.
    ExpandVolume,
    /// A deleted cluster is cleaned up, and its finalizer is removed.
    Release,
}

impl StepKind {
    pub fn name(self) -> &'static str {
        self.into()
    }
}
