//! The disruptive steps of a plan. Each carries its preconditions: the runtime checks them again before it acts and
//! refuses the step if they no longer hold, so a stale operator is harmless.

pub use super::step_kind::StepKind;

use core::fmt;

use super::spec::MinorVersion;
use super::state::{Alarm, AlarmKind, LastWrite, Node, Origin};
use crate::backups::backup::Fingerprint;
use crate::backups::resolver::RestorePlan;
use crate::prelude::*;
use crate::{ClusterId, MemberId};

/// Identifies one member: a step is refused if the volume or the member id has changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberRef {
    pub name: String,
    /// UID of its volume.
    pub volume: String,
    pub id: Option<MemberId>,
}

impl fmt::Display for MemberRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

/// How a new member gets its data; the runtime records it on the volume.
#[derive(Clone, Debug, PartialEq)]
pub enum CreateMode {
    /// An initial member of a new cluster.
    Initial {
        /// Names of all initial members.
        cluster: Vec<String>,
        /// `--initial-cluster-token`.
        token: String,
    },
    /// Joins as a learner.
    Joiner,
    /// The only member of a cluster restored from a backup. The runtime fetches and verifies the backup, restores it
    /// next to the data directory and renames it into place when complete: the data is either `Fresh` or `Present`,
    /// never partial.
    Restored {
        data: RestoreData,
        /// Hash of the recovery. The volume records it, so that it is never started if the recovery is withdrawn.
        recovery: Option<String>,
        /// `--initial-cluster-token`.
        token: String,
        /// Restored revisions start above this one, with older history marked compacted. `None`: far above the highest
        /// revision in the stores.
        above_revision: Option<i64>,
        /// Revision bump set by the user.
        revision_bump: Option<u64>,
        skip_hash_check: bool,
    },
}

/// What a new member is restored from. The runtime refuses anything else.
#[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum RestoreData {
    Backup(Box<RestorePlan>),
    /// What can be read from the damaged data of a member.
    Salvage {
        member: String,
        expected: Fingerprint,
    },
    /// The restore is optional, and no store holds anything of the cluster.
    Empty,
}

impl RestoreData {
    /// The name of the `EtcdBackup` whose snapshot is restored.
    pub fn backup(&self) -> Option<String> {
        match self {
            RestoreData::Backup(plan) => Some(plan.route.snapshot.backup.clone()),
            RestoreData::Salvage { .. } | RestoreData::Empty => None,
        }
    }
}

impl fmt::Display for RestoreData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RestoreData::Backup(plan) if plan.route.timeline.is_some() => {
                write!(
                    f,
                    "backup {} and the archive up to revision {}",
                    plan.route.snapshot.backup, plan.route.revision
                )
            }
            RestoreData::Backup(plan) => write!(f, "backup {}", plan.route.snapshot.backup),
            RestoreData::Salvage { member, .. } => write!(f, "the salvaged data of {member}"),
            RestoreData::Empty => f.write_str("an empty snapshot"),
        }
    }
}

impl CreateMode {
    /// The recovery that the new member belongs to.
    pub fn recovery(&self) -> Option<String> {
        match self {
            CreateMode::Restored { recovery, .. } => recovery.clone(),
            CreateMode::Initial { .. } | CreateMode::Joiner => None,
        }
    }

    /// What the volume of the new member records.
    pub fn origin(&self) -> Origin {
        match self {
            CreateMode::Initial { cluster, token } => Origin::Initial {
                cluster: cluster.clone(),
                token: token.clone(),
            },
            CreateMode::Joiner => Origin::Joiner,
            CreateMode::Restored { token, .. } => Origin::Restored { token: token.clone() },
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub enum StartMode {
    /// `--initial-cluster-state=new`; refused unless the data is `Fresh` and the volume belongs to an initial member.
    New {
        /// Names and peer URLs of all initial members.
        initial_cluster: Vec<(String, String)>,
        /// `--initial-cluster-token`.
        token: String,
    },
    /// `--initial-cluster-state=existing` on a `Fresh` volume whose id is in the member list.
    Join {
        /// Names and peer URLs of all members, including this one.
        initial_cluster: Vec<(String, String)>,
        placement: Placement,
    },
    /// Starts on existing data (`Present`).
    Resume,
    /// As `Resume`, but it listens on a port that clients do not know.
    Fenced,
}

/// Which node a new member runs on, besides avoiding those of the other members.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Placement {
    /// The member that it replaces: its node counts as free.
    pub replaces: Option<String>,
    /// It must not share a node with these members. Empty unless the replacement is a move.
    pub apart_from: Vec<String>,
    /// It must run in one of these zones. Empty if any will do.
    pub zones: Vec<String>,
}

impl Placement {
    /// Whether a node meets the requirements. `members` are the names and nodes of the other members.
    pub(crate) fn allows<'a>(&self, node: &Node, mut members: impl Iterator<Item = (&'a String, &'a Node)>) -> bool {
        (self.zones.is_empty() || node.zone.as_ref().is_some_and(|zone| self.zones.contains(zone)))
            && !members.any(|(name, other)| other.name == node.name && self.apart_from.contains(name))
    }
}

#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Persists the journal and does nothing else, so that a decision is read back before it is carried out.
    Record {
        what: String,
    },
    /// Creates the volume, identity and certificates of a new member, but starts nothing.
    CreateMember {
        /// Refused if a volume, retired or not, ever had this name.
        name: String,
        create: CreateMode,
    },
    /// Starts a member's process; refused if it is running.
    StartMember {
        member: MemberRef,
        start: StartMode,
    },
    /// Stops a member's process and keeps its data. Done when the process has exited.
    StopMember {
        member: MemberRef,
    },
    /// Stops a member's process, and keeps its pod, so that a drain of its node keeps waiting. [`Step::StartMember`]
    /// starts the process again, and [`Step::StopMember`] deletes the pod.
    SuspendMember {
        member: MemberRef,
    },
    /// Restarts a member with [`StartMode::Fenced`]; refused unless there is evidence that it can start again.
    FenceMember {
        member: MemberRef,
    },
    /// Restarts a member with the [settings](crate::Plan::settings) of the plan.
    RestartMember {
        member: MemberRef,
        /// Hash of the new template.
        template: String,
        /// Only its resources change, so it keeps running if the platform can resize it.
        in_place: bool,
        /// It returns from settings that have failed.
        falls_back: bool,
        /// Its process must end, although its settings are up to date.
        is_forced: bool,
        /// A learner that waits for a node, and would take the room that the restart frees. Its pod is deleted first.
        displaces: Option<String>,
    },
    /// `MemberAddAsLearner`; records the new id on the volume. Done if a member with this URL is already listed.
    AddLearner {
        /// Has no id yet.
        member: MemberRef,
        peer_url: String,
    },
    /// `MemberPromote`; refused unless the learner responds right now, because etcd would promote one that died after
    /// it had caught up.
    Promote {
        member: MemberRef,
    },
    /// `MoveLeader`, sent to the leader.
    MoveLeader {
        /// Refused if this member no longer leads.
        from: MemberId,
        to: MemberRef,
    },
    /// `MemberRemove`, checked against a linearizable member list. Done if `id` is not listed. Refused for a voter
    /// unless the healthy voters that remain are a quorum of the remaining voters.
    RemoveMember {
        id: MemberId,
        /// The member's name, or its URL if it never started.
        name: String,
        learner: bool,
    },
    /// Stops an unlisted member and retires its volume: the data is retained, but never used again. Refused while a
    /// linearizable member list contains the member's id.
    RetireMember {
        member: MemberRef,
    },
    /// Reads the last log entry of a stopped member; refused while it runs.
    InspectLog {
        member: MemberRef,
    },
    /// Finds out what can be salvaged from damaged data, without changing it.
    InspectDamage {
        member: MemberRef,
    },
    /// Makes the survivor the only member, keeps its whole log and bumps its revisions. The survivor is left stopped.
    RecoverQuorum {
        survivor: MemberRef,
        /// The recorded cluster id, which the data must match.
        cluster_id: Option<ClusterId>,
        /// Revisions continue above this one, with older history marked compacted.
        above_revision: i64,
        /// Hash of the recovery plan, recorded on the volume so that the recovery runs only once.
        hash: String,
    },
    /// Physical `Compact`; done if the revision is already compacted.
    Compact {
        revision: i64,
    },
    Defragment {
        member: MemberRef,
        /// The `quorate.dev/defrag` annotation, recorded in the journal.
        token: String,
        /// Also recorded in the journal.
        content: Option<crate::vocabulary::journal::DatabaseContent>,
    },
    DisarmAlarm {
        member: MemberId,
        kind: AlarmKind,
    },
    /// `Downgrade` with ENABLE: all members convert their data to this version. Done if they already do.
    EnableDowngrade {
        to: MinorVersion,
    },
    /// `Downgrade` with CANCEL. Done if no downgrade to this version is in progress.
    CancelDowngrade {
        to: MinorVersion,
    },
    /// Replaces the generated passwords and the token key, and starts to replace the CAs.
    RevokeCredentials {
        token: String,
    },
    /// Changes the selector of a Service in `bootstrap.adopt.services`.
    PointService {
        name: String,
        /// Otherwise its previous selector is restored.
        to_new_members: bool,
    },
    /// Expands a volume in place.
    ExpandVolume {
        member: MemberRef,
        bytes: u64,
    },
    /// Removes the finalizer of a deleted cluster after cleanup.
    Release {
        /// Delete all volumes, including retired ones. Otherwise they are kept.
        delete_data: bool,
        /// The members whose volumes are kept, with what to record there.
        retained: Vec<(String, LastWrite)>,
    },
}

impl Step {
    pub(crate) fn disarm(Alarm { member, kind }: Alarm) -> Step {
        Step::DisarmAlarm { member, kind }
    }

    /// Identifies the step and its target across plans.
    pub fn key(&self) -> String {
        match self {
            Step::Record { what } => format!("Record {what}"),
            Step::CreateMember { name, .. } => format!("CreateMember {name}"),
            Step::StartMember { member, .. } => format!("StartMember {member}"),
            Step::StopMember { member } => format!("StopMember {member}"),
            Step::SuspendMember { member } => format!("SuspendMember {member}"),
            Step::FenceMember { member } => format!("FenceMember {member}"),
            Step::RestartMember { member, .. } => format!("RestartMember {member}"),
            Step::AddLearner { member, .. } => format!("AddLearner {member}"),
            Step::Promote { member } => format!("Promote {member}"),
            Step::MoveLeader { to, .. } => format!("MoveLeader {to}"),
            Step::RemoveMember { id, name, .. } => format!("RemoveMember {name} {id}"),
            Step::RetireMember { member } => format!("RetireMember {member}"),
            Step::InspectLog { member } => format!("InspectLog {member}"),
            Step::InspectDamage { member } => format!("InspectDamage {member}"),
            Step::RecoverQuorum { survivor, .. } => format!("RecoverQuorum {survivor}"),
            Step::Compact { .. } => "Compact".into(),
            Step::Defragment { member, .. } => format!("Defragment {member}"),
            Step::DisarmAlarm { member, kind } => format!("DisarmAlarm {kind:?} {member}"),
            Step::EnableDowngrade { to } => format!("EnableDowngrade {to}"),
            Step::RevokeCredentials { .. } => "RevokeCredentials".into(),
            Step::CancelDowngrade { to } => format!("CancelDowngrade {to}"),
            Step::PointService { name, .. } => format!("PointService {name}"),
            Step::ExpandVolume { member, .. } => format!("ExpandVolume {member}"),
            Step::Release { .. } => "Release".into(),
        }
    }

    /// Whether a step that has succeeded brings a cluster closer to its spec for good.
    pub(crate) fn is_progress(&self) -> bool {
        match self {
            Step::CreateMember { create, .. } => *create != CreateMode::Joiner,
            Step::RemoveMember { learner, .. } => !learner,
            Step::RestartMember { .. }
            | Step::Promote { .. }
            | Step::InspectLog { .. }
            | Step::InspectDamage { .. }
            | Step::RecoverQuorum { .. }
            | Step::EnableDowngrade { .. }
            | Step::CancelDowngrade { .. }
            | Step::RevokeCredentials { .. }
            | Step::PointService { .. }
            | Step::ExpandVolume { .. } => true,
            // A plan may be decided and withdrawn again and again.
            Step::Record { .. }
            | Step::StartMember { .. }
            | Step::StopMember { .. }
            | Step::SuspendMember { .. }
            | Step::FenceMember { .. }
            | Step::AddLearner { .. }
            | Step::MoveLeader { .. }
            | Step::RetireMember { .. }
            | Step::Compact { .. }
            | Step::Defragment { .. }
            | Step::DisarmAlarm { .. }
            | Step::Release { .. } => false,
        }
    }

    /// The CamelCase name in events and metrics.
    pub fn kind(&self) -> StepKind {
        match self {
            Step::Record { .. } => StepKind::Record,
            Step::CreateMember { .. } => StepKind::CreateMember,
            Step::StartMember { .. } => StepKind::StartMember,
            Step::StopMember { .. } => StepKind::StopMember,
            Step::SuspendMember { .. } => StepKind::SuspendMember,
            Step::FenceMember { .. } => StepKind::FenceMember,
            Step::RestartMember { .. } => StepKind::RestartMember,
            Step::AddLearner { .. } => StepKind::AddLearner,
            Step::Promote { .. } => StepKind::Promote,
            Step::MoveLeader { .. } => StepKind::MoveLeader,
            Step::RemoveMember { .. } => StepKind::RemoveMember,
            Step::RetireMember { .. } => StepKind::RetireMember,
            Step::InspectLog { .. } => StepKind::InspectLog,
            Step::InspectDamage { .. } => StepKind::InspectDamage,
            Step::RecoverQuorum { .. } => StepKind::RecoverQuorum,
            Step::Compact { .. } => StepKind::Compact,
            Step::Defragment { .. } => StepKind::Defragment,
            Step::DisarmAlarm { .. } => StepKind::DisarmAlarm,
            Step::EnableDowngrade { .. } => StepKind::EnableDowngrade,
            Step::RevokeCredentials { .. } => StepKind::RevokeCredentials,
            Step::CancelDowngrade { .. } => StepKind::CancelDowngrade,
            Step::PointService { .. } => StepKind::PointService,
            Step::ExpandVolume { .. } => StepKind::ExpandVolume,
            Step::Release { .. } => StepKind::Release,
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::Record { what } => write!(f, "record {what}"),
            Step::CreateMember {
                name,
                create: CreateMode::Initial { cluster, .. },
            } => {
                write!(f, "create {name} as one of the initial members {}", cluster.join(", "))
            }
            Step::CreateMember {
                name,
                create: CreateMode::Joiner,
            } => write!(f, "create {name} as a learner"),
            Step::CreateMember {
                name,
                create: CreateMode::Restored { data, .. },
            } => write!(f, "create {name} from {data}"),
            Step::StartMember {
                member,
                start: StartMode::New { .. },
            } => write!(f, "start {member} in the new cluster"),
            Step::StartMember {
                member,
                start: StartMode::Join { .. },
            } => write!(f, "start {member} to join the cluster"),
            Step::StartMember {
                member,
                start: StartMode::Resume,
            } => write!(f, "start {member} with its existing data"),
            Step::StartMember {
                member,
                start: StartMode::Fenced,
            } => write!(f, "start {member} closed to clients"),
            Step::StopMember { member } => write!(f, "stop {member}"),
            Step::SuspendMember { member } => write!(f, "stop {member} and keep its pod"),
            Step::FenceMember { member } => write!(f, "restart {member} closed to clients"),
            Step::RestartMember {
                member, in_place: true, ..
            } => write!(f, "resize {member}, without a restart if possible"),
            Step::RestartMember {
                member,
                falls_back: true,
                ..
            } => write!(f, "restart {member} with the last settings that worked"),
            Step::RestartMember { member, .. } => write!(f, "restart {member} with the current spec"),
            Step::AddLearner { member, .. } => write!(f, "add {member} to the cluster as a learner"),
            Step::Promote { member } => write!(f, "promote {member} to a voter"),
            Step::MoveLeader { to, .. } => write!(f, "move leadership to {to}"),
            Step::RemoveMember { id, name, .. } => write!(f, "remove {name} ({id}) from the cluster"),
            Step::RetireMember { member } => write!(f, "retire {member} and its volume"),
            Step::InspectLog { member } => write!(f, "read the last log entry of {member}"),
            Step::InspectDamage { member } => {
                write!(f, "determine what can be salvaged from the damaged data of {member}")
            }
            Step::RecoverQuorum { survivor, .. } => write!(f, "recover the cluster from {survivor}"),
            Step::Compact { revision } => write!(f, "compact up to revision {revision}"),
            Step::Defragment { member, .. } => write!(f, "defragment {member}"),
            Step::DisarmAlarm { member, kind } => write!(f, "disarm alarm {kind:?} of member {member}"),
            Step::EnableDowngrade { to } => write!(f, "prepare the data of all members for etcd {to}"),
            Step::RevokeCredentials { .. } => f.write_str("replace the CAs, the generated passwords and the token key"),
            Step::CancelDowngrade { to } => write!(f, "cancel the downgrade to etcd {to}"),
            Step::PointService {
                name,
                to_new_members: true,
            } => write!(f, "point Service {name} to the new members"),
            Step::PointService { name, .. } => write!(f, "point Service {name} back to the old members"),
            Step::ExpandVolume { member, bytes } => write!(f, "expand the volume of {member} to {bytes} bytes"),
            Step::Release { delete_data: true, .. } => f.write_str("delete the volumes and remove the finalizer"),
            Step::Release { delete_data: false, .. } => {
                f.write_str("remove the finalizer without deleting the volumes")
            }
        }
    }
}
