//! The serialized form of the planner's journal, in the record of a cluster or a file of the local runtime.
//!
//! Invariants: a written journal reads back unchanged (times to the millisecond). An unreadable entry is dropped, which
//! is harmless, see [`planner::journal`]. [`JournalRecord::check`] detects that.

pub mod resolver;
mod updates;

pub use resolver::ResolverRecord;
pub use updates::SettingsRecord;
pub mod verification;

use planner::backup::Fingerprint;
use planner::journal::{Rejection, Replacement};
use planner::replacement::Replacements;
use planner::step::RestoreData;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::etcd_cluster as spec;
use super::stored::{self, Unreadable};
use planner::journal::{
    BootstrapDecision, Defragmentation, Downgrade, Journal, KnownMember, LastLeader, LearnerProgress, Progress,
    RecoveryDecision, RecoverySource, Setbacks, StepFailure, StoreCheck,
};
use planner::spec::{MinorVersion, Program};
use planner::verification::Verification;
use planner::{ClusterId, MemberId, Timestamp};

/// The operator's journal. Times are milliseconds since the Unix epoch, ids are hexadecimal.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct JournalRecord {
    /// It is only in the record of a cluster, and never in its status.
    #[serde(skip_serializing_if = "ResolverRecord::is_empty")]
    #[serde(serialize_with = "resolver::as_json")]
    #[schemars(skip)]
    pub resolver: ResolverRecord,
    /// The bootstrap decision.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bootstrap: Option<BootstrapRecord>,
    /// The cluster id, recorded once a member has responded.
    #[serde(rename = "clusterID", skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,
    /// The last member list that a quorum confirmed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<MemberRecord>,
    /// Time since which quorum has been lost.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quorum_lost_since: Option<i64>,
    /// What is remembered of that loss.
    #[serde(skip_serializing_if = "planner::journal::Outage::is_empty")]
    #[schemars(skip)]
    pub outage: planner::journal::Outage,
    /// The last leader observed with a quorum.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_led: Option<LeaderRecord>,
    /// Highest revision ever observed.
    pub revision_high_water: i64,
    /// Time of the last revision observed with a quorum.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision_seen: Option<i64>,
    /// The recovery in progress.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recovery: Option<RecoveryRecord>,
    /// Data that a recovery could not restore.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub rejected: Vec<RejectionRecord>,
    /// The last fulfilled request for a restore in place.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restored: Option<String>,
    /// What the data was last restored from.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub provenance: Option<planner::backup::Provenance>,
    /// The last compaction by the operator.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compacted: Option<CompactionRecord>,
    /// The revision of the next regular compaction, and when it was the latest one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compact_next: Option<CompactionRecord>,
    /// A compaction that was requested with a defragmentation, until that begins.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requested_compaction: Option<RequestedCompactionRecord>,
    /// Whether the last old member of an adopted cluster was removed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub adopted: bool,
    /// Whether members compact only if the spec sets a retention.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub keeps_history: bool,
    /// What has worked against the current attempt of an adoption.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub setbacks: Option<SetbacksRecord>,
    /// The last defragmentation of each member.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub defragmented: Vec<DefragmentationRecord>,
    /// What the comparisons of the members have shown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub verification: Option<verification::VerificationRecord>,
    /// The settings that members may be restarted with, and the update that waits or is being watched.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub updates: Option<updates::UpdatesRecord>,
    /// The server that members run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub program: Option<ProgramRecord>,
    /// The server before, until no member runs it any more.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub previous_program: Option<ProgramRecord>,
    /// The etcd version that the data of all members is compatible with, e.g. `3.7`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_version: Option<String>,
    /// The downgrade in progress.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub downgrade: Option<DowngradeRecord>,
    /// The last fulfilled request for a leadership transfer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leader_moved: Option<String>,
    /// Progress of learners.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub headway: Vec<LearnerProgressRecord>,
    /// The replacement in progress, and recent moves.
    #[serde(
        skip_serializing_if = "Replacements::is_empty",
        serialize_with = "resolver::as_json",
        deserialize_with = "resolver::or_default"
    )]
    #[schemars(skip)]
    pub replacements: Replacements,
    /// The last request to revoke the credentials.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(skip)]
    pub revocation: Option<planner::revocation::Revocation>,
    /// How far a deleted cluster is closed to its clients.
    #[serde(
        skip_serializing_if = "Option::is_none",
        serialize_with = "resolver::as_json",
        deserialize_with = "resolver::or_default"
    )]
    #[schemars(skip)]
    pub fence: Option<planner::journal::Fence>,
    /// The tokens of earlier requests.
    #[serde(skip_serializing_if = "planner::requests::Requests::is_empty")]
    #[schemars(skip)]
    pub requests: planner::requests::Requests,
    #[serde(default, rename = "clientCAChange", skip_serializing_if = "Option::is_none")]
    #[schemars(skip)]
    pub client_ca_change: Option<planner::credentials::CaChange>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(skip)]
    pub ca_separation: Option<planner::credentials::CaSeparation>,
    /// What is known of the clients' access.
    #[serde(
        skip_serializing_if = "planner::credentials::AccessRecord::is_empty",
        serialize_with = "resolver::as_json",
        deserialize_with = "resolver::or_default"
    )]
    #[schemars(skip)]
    pub access: planner::credentials::AccessRecord,
    /// Failed steps since the last success.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failures: Vec<FailureRecord>,
    /// The current step or wait and its start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_since: Option<NextActionRecord>,
    /// The last progress toward the spec, while the cluster does not match it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub progress: Option<ProgressRecord>,
    /// Conditions with the time of their last change.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<ConditionRecord>,
}

/// Fields of earlier releases that are ignored on purpose.
pub const OBSOLETE: [&str; 10] = [
    ".moveStarted",
    ".drainWithoutRoom",
    ".failedWithGoodSettings",
    ".recovery.target",
    ".recovery.expected",
    ".updates.image",
    ".updates.previous",
    ".updates.previousImage",
    ".updates.settings.candidate.wasComplete",
    ".updates.settings.previous.successor.failure",
];

impl JournalRecord {
    /// Checks that everything in a stored journal reaches the planner.
    pub fn check(content: &[u8]) -> Result<(), Unreadable> {
        let journal = Journal::from(&serde_json::from_slice::<JournalRecord>(content)?);
        stored::compare(content, &JournalRecord::from(&journal), &OBSOLETE)
    }
}

/// What has worked against an attempt of an adoption.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SetbacksRecord {
    /// The value of `bootstrap.adopt.attempt`.
    pub attempt: i64,
    /// Members that the operator removes, or whose removal it has noticed.
    pub removed: Vec<String>,
    /// Learners that were given up since the last promotion.
    pub failed_learners: Vec<String>,
    /// Whether the operator has started to remove old members.
    pub is_replacing: bool,
    /// How many old members were added since then.
    pub returns: i64,
    /// Why the adoption has stopped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stopped: Option<String>,
}

impl From<&Setbacks> for SetbacksRecord {
    fn from(setbacks: &Setbacks) -> Self {
        SetbacksRecord {
            attempt: setbacks.attempt.into(),
            removed: texts(&setbacks.removed),
            failed_learners: texts(&setbacks.failed_learners),
            is_replacing: setbacks.is_replacing,
            returns: setbacks.returns.into(),
            stopped: setbacks.stopped.clone(),
        }
    }
}

impl From<&SetbacksRecord> for Setbacks {
    fn from(record: &SetbacksRecord) -> Self {
        Setbacks {
            attempt: record.attempt.try_into().unwrap_or(0),
            removed: member_ids(&record.removed),
            failed_learners: member_ids(&record.failed_learners),
            is_replacing: record.is_replacing,
            returns: record.returns.try_into().unwrap_or(0),
            stopped: record.stopped.clone(),
        }
    }
}

/// The initial members of the cluster.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct BootstrapRecord {
    pub members: Vec<String>,
    pub token: String,
    pub at: i64,
}

/// A member as last confirmed by a quorum.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct MemberRecord {
    pub id: String,
    pub name: String,
    #[serde(default)]
    pub learner: bool,
    /// Whether it is external: the operator does not run it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub external: bool,
    /// Of an external member, if it is known.
    #[serde(default, rename = "clientURL", skip_serializing_if = "String::is_empty")]
    pub client_url: String,
    pub term: i64,
    pub index: i64,
    pub revision: i64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seen: Option<i64>,
}

/// A leader observed with a quorum, and the voters proven lost at that time.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct LeaderRecord {
    pub leader: String,
    pub at: i64,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gone: Vec<String>,
}

/// A recovery: from the survivor `survivor` of `candidates`, or from `backup` into the new member `survivor` with
/// `token`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RecoveryRecord {
    pub hash: String,
    pub survivor: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub candidates: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    pub at: i64,
    pub reason: String,
    pub loss_bound: String,
    /// The damaged member whose data is salvaged, instead of `backup`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub salvage: Option<String>,
    /// Cluster id, revision and checksum of the data to restore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expected: Option<String>,
    /// Hash of the settings that the decision rests on.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub basis: String,
    /// Members that had a process but did not respond.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hung: Vec<String>,
    /// The number of log entries that upstream etcd drops from the survivor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dropped_entries: Option<i64>,
    /// The request for a restore in place.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<String>,
}

/// Data that a recovery could not restore.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct RejectionRecord {
    pub checksum: String,
    pub reason: String,
    pub at: i64,
}

/// A revision to compact up to, and its time.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct CompactionRecord {
    pub revision: i64,
    pub at: i64,
}

/// The token of a request, and the revision that it compacts up to.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct RequestedCompactionRecord {
    pub token: String,
    pub revision: i64,
}

/// The last defragmentation of a member.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct DefragmentationRecord {
    pub member: String,
    pub at: i64,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub token: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(skip)]
    pub content: Option<planner::journal::DatabaseContent>,
}

/// A server: the values of `engine`, `version` and `image`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ProgramRecord {
    pub engine: spec::Engine,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
}

/// A downgrade to an earlier minor version, and when it was requested.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct DowngradeRecord {
    pub to: String,
    pub since: i64,
}

/// The current step or wait and its start.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct NextActionRecord {
    pub what: String,
    pub at: i64,
}

/// The last progress toward a generation of the spec.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ProgressRecord {
    pub generation: i64,
    pub at: i64,
}

/// The last progress of a learner.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct LearnerProgressRecord {
    pub member: String,
    pub lag: i64,
    pub at: i64,
}

/// A failed step.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct FailureRecord {
    pub step: String,
    pub count: i32,
    pub at: i64,
    pub error: String,
    /// The quota that has rejected the step.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shortage: Option<String>,
}

/// The last change of a condition.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ConditionRecord {
    #[serde(rename = "type")]
    pub kind: String,
    pub status: String,
    pub at: i64,
}

fn millis(t: Timestamp) -> i64 {
    i64::try_from(t.0).unwrap_or(i64::MAX)
}

fn moment(millis: i64) -> Timestamp {
    Timestamp(u64::try_from(millis).unwrap_or(0))
}

fn signed(n: u64) -> i64 {
    i64::try_from(n).unwrap_or(i64::MAX)
}

fn unsigned(n: i64) -> u64 {
    u64::try_from(n).unwrap_or(0)
}

fn compaction((revision, at): (i64, Timestamp)) -> CompactionRecord {
    CompactionRecord {
        revision,
        at: millis(at),
    }
}

fn member_id(text: &str) -> Option<MemberId> {
    u64::from_str_radix(text, 16).ok().map(MemberId)
}

fn member_ids(texts: &[String]) -> Vec<MemberId> {
    texts.iter().filter_map(|text| member_id(text)).collect()
}

fn texts(ids: &[MemberId]) -> Vec<String> {
    ids.iter().map(MemberId::to_string).collect()
}

impl From<&Journal> for JournalRecord {
    fn from(j: &Journal) -> Self {
        JournalRecord {
            bootstrap: j.bootstrap.as_ref().map(|b| BootstrapRecord {
                members: b.members.clone(),
                token: b.token.clone(),
                at: millis(b.at),
            }),
            cluster_id: j.cluster_id.map(|id| id.to_string()),
            members: j.members.iter().map(MemberRecord::from).collect(),
            quorum_lost_since: j.quorum_lost_since.map(millis),
            outage: j.outage.clone(),
            last_led: j.last_leader.as_ref().map(|l| LeaderRecord {
                leader: l.leader.to_string(),
                at: millis(l.at),
                gone: l.gone.iter().map(|id| id.to_string()).collect(),
            }),
            revision_high_water: j.revision_high_water,
            revision_seen: j.revision_seen.map(millis),
            recovery: j.recovery.as_ref().map(RecoveryRecord::from),
            compacted: j.compacted.map(compaction),
            compact_next: j.compact_next.map(compaction),
            requested_compaction: (j.requested_compaction.clone())
                .map(|(token, revision)| RequestedCompactionRecord { token, revision }),
            verification: (j.verification != Verification::default()).then(|| (&j.verification).into()),
            updates: j.updates.clone().map(Into::into),
            adopted: j.adopted,
            keeps_history: j.keeps_history,
            setbacks: (j.setbacks != Setbacks::default()).then(|| (&j.setbacks).into()),
            defragmented: j
                .defragmented
                .iter()
                .map(|d| DefragmentationRecord {
                    member: d.member.clone(),
                    at: millis(d.at),
                    token: d.token.clone(),
                    content: d.content,
                })
                .collect(),
            program: j.program.as_ref().map(ProgramRecord::from),
            previous_program: j.previous_program.as_ref().map(ProgramRecord::from),
            data_version: j.data_version.map(|version| version.to_string()),
            downgrade: j.downgrade.as_ref().map(|d| DowngradeRecord {
                to: d.to.to_string(),
                since: millis(d.since),
            }),
            leader_moved: j.leader_moved.clone(),
            restored: j.restored.clone(),
            provenance: j.provenance.clone(),
            resolver: ResolverRecord::of(j),
            rejected: j
                .rejected
                .iter()
                .map(|r| RejectionRecord {
                    checksum: r.subject.clone(),
                    reason: r.why.clone(),
                    at: millis(r.at),
                })
                .collect(),
            replacements: j.replacements.clone(),
            revocation: j.revocation.clone(),
            requests: j.requests.clone(),
            client_ca_change: j.client_ca_change,
            ca_separation: j.ca_separation.clone(),
            access: j.access.clone(),
            fence: j.fence,
            headway: j
                .learner_progress
                .iter()
                .map(|h| LearnerProgressRecord {
                    member: h.member.clone(),
                    lag: signed(h.lag),
                    at: millis(h.at),
                })
                .collect(),
            failures: j
                .failures
                .iter()
                .map(|f| FailureRecord {
                    step: f.step.clone(),
                    count: i32::try_from(f.count).unwrap_or(i32::MAX),
                    at: millis(f.at),
                    shortage: f.shortage.map(|shortage| shortage.to_string()),
                    error: f.error.clone(),
                })
                .collect(),
            progress: j.progress.map(|progress| ProgressRecord {
                generation: progress.generation,
                at: millis(progress.at),
            }),
            next_since: j.next_since.as_ref().map(|(what, at)| NextActionRecord {
                what: what.clone(),
                at: millis(*at),
            }),
            conditions: j
                .conditions
                .iter()
                .map(|(kind, status, at)| ConditionRecord {
                    kind: kind.clone(),
                    status: status.clone(),
                    at: millis(*at),
                })
                .collect(),
        }
    }
}

impl From<&JournalRecord> for Journal {
    fn from(t: &JournalRecord) -> Self {
        // `apply` fills in the fields that are left empty here.
        t.resolver.apply(Journal {
            bootstrap: t.bootstrap.as_ref().map(|b| BootstrapDecision {
                restore: None,
                members: b.members.clone(),
                token: b.token.clone(),
                at: moment(b.at),
            }),
            cluster_id: t
                .cluster_id
                .as_deref()
                .and_then(|id| u64::from_str_radix(id, 16).ok())
                .map(ClusterId),
            members: t.members.iter().filter_map(known).collect(),
            quorum_lost_since: t.quorum_lost_since.map(moment),
            outage: t.outage.clone(),
            last_leader: t.last_led.as_ref().and_then(|l| {
                let gone = l.gone.iter().filter_map(|id| member_id(id)).collect();
                Some(LastLeader {
                    leader: member_id(&l.leader)?,
                    at: moment(l.at),
                    gone,
                })
            }),
            revision_high_water: t.revision_high_water,
            revision_seen: t.revision_seen.map(moment),
            recovery: t.recovery.as_ref().map(RecoveryDecision::from),
            compacted: t.compacted.as_ref().map(|c| (c.revision, moment(c.at))),
            compact_next: t.compact_next.as_ref().map(|c| (c.revision, moment(c.at))),
            requested_compaction: t.requested_compaction.clone().map(|c| (c.token, c.revision)),
            verification: t.verification.as_ref().map(Verification::from).unwrap_or_default(),
            updates: t.updates.clone().map(Into::into),
            adopted: t.adopted,
            keeps_history: t.keeps_history,
            setbacks: t.setbacks.as_ref().map(Setbacks::from).unwrap_or_default(),
            defragmented: t
                .defragmented
                .iter()
                .map(|d| Defragmentation {
                    member: d.member.clone(),
                    at: moment(d.at),
                    token: d.token.clone(),
                    content: d.content,
                })
                .collect(),
            program: t.program.as_ref().map(Program::from),
            previous_program: t.previous_program.as_ref().map(Program::from),
            data_version: t.data_version.as_deref().and_then(MinorVersion::parse),
            downgrade: t.downgrade.as_ref().and_then(|d| {
                Some(Downgrade {
                    to: MinorVersion::parse(&d.to)?,
                    since: moment(d.since),
                })
            }),
            leader_moved: t.leader_moved.clone(),
            restored: t.restored.clone(),
            provenance: t.provenance.clone(),
            links: Vec::new(),
            recorded_in: Vec::new(),
            surveys: Vec::new(),
            offered_restore: None,
            watched_archive: None,
            rejected: t
                .rejected
                .iter()
                .map(|r| Rejection {
                    subject: r.checksum.clone(),
                    why: r.reason.clone(),
                    at: moment(r.at),
                })
                .collect(),
            replacements: t.replacements.clone(),
            revocation: t.revocation.clone(),
            requests: t.requests.clone(),
            client_ca_change: t.client_ca_change,
            ca_separation: t.ca_separation.clone(),
            access: t.access.clone(),
            fence: t.fence,
            set_aside: None,
            learner_progress: t
                .headway
                .iter()
                .map(|h| LearnerProgress {
                    member: h.member.clone(),
                    lag: unsigned(h.lag),
                    at: moment(h.at),
                })
                .collect(),
            failures: t
                .failures
                .iter()
                .map(|f| StepFailure {
                    step: f.step.clone(),
                    count: u32::try_from(f.count).unwrap_or(0),
                    at: moment(f.at),
                    shortage: f.shortage.as_ref().and_then(|shortage| shortage.parse().ok()),
                    error: f.error.clone(),
                })
                .collect(),
            progress: t.progress.as_ref().map(|progress| Progress {
                generation: progress.generation,
                at: moment(progress.at),
            }),
            next_since: t.next_since.as_ref().map(|s| (s.what.clone(), moment(s.at))),
            conditions: t
                .conditions
                .iter()
                .map(|c| (c.kind.clone(), c.status.clone(), moment(c.at)))
                .collect(),
        })
    }
}

impl From<&Program> for ProgramRecord {
    fn from(program: &Program) -> Self {
        ProgramRecord {
            engine: program.engine.into(),
            version: program.version.clone(),
            image: program.image.clone(),
        }
    }
}

impl From<&ProgramRecord> for Program {
    fn from(record: &ProgramRecord) -> Self {
        Program {
            engine: record.engine.into(),
            version: record.version.clone(),
            image: record.image.clone(),
        }
    }
}

impl From<&KnownMember> for MemberRecord {
    fn from(k: &KnownMember) -> Self {
        MemberRecord {
            id: k.id.to_string(),
            name: k.name.clone(),
            learner: k.learner,
            external: k.external_url.is_some(),
            client_url: k.external_url.clone().unwrap_or_default(),
            term: signed(k.term),
            index: signed(k.index),
            revision: k.revision,
            seen: k.seen.map(millis),
        }
    }
}

fn known(t: &MemberRecord) -> Option<KnownMember> {
    Some(KnownMember {
        id: member_id(&t.id)?,
        name: t.name.clone(),
        learner: t.learner,
        external_url: t.external.then(|| t.client_url.clone()),
        term: unsigned(t.term),
        index: unsigned(t.index),
        revision: t.revision,
        seen: t.seen.map(moment),
    })
}

impl From<&RecoveryDecision> for RecoveryRecord {
    fn from(d: &RecoveryDecision) -> Self {
        // For a replacement, the record's `survivor` names the new member. The record is read back as a replacement
        // only if it has `backup` or `salvage`, so `backup` is set even without a name.
        let (survivor, candidates, new) = match &d.from {
            RecoverySource::Survivor { name, candidates, .. } => (name.clone(), candidates.clone(), None),
            RecoverySource::Replacement(new) => (new.member.clone(), Vec::new(), Some(new)),
        };
        let (backup, salvage, expected) = match new.map(|new| &new.data) {
            Some(Some(RestoreData::Salvage { member, expected })) => {
                (None, Some(member.clone()), Some(expected.encode()))
            }
            Some(_) => (Some(d.from.backup().unwrap_or_default()), None, None),
            None => (None, None, None),
        };

        RecoveryRecord {
            hash: d.hash.clone(),
            survivor,
            candidates,
            backup,
            salvage,
            token: new.map(|new| new.token.clone()),
            expected,
            basis: d.input_hash.clone(),
            hung: d.hung.clone(),
            dropped_entries: d.dropped_entries.map(u64::cast_signed),
            request: d.request.clone(),
            at: millis(d.at),
            reason: d.plan.clone(),
            loss_bound: d.loss_bound.clone(),
        }
    }
}

impl From<&RecoveryRecord> for RecoveryDecision {
    fn from(t: &RecoveryRecord) -> Self {
        // `ResolverRecord::apply` later adds the restore plan and the other fields that are left empty here.
        let salvage = t.salvage.clone().map(|member| RestoreData::Salvage {
            member,
            expected: t.expected.as_deref().and_then(Fingerprint::decode).unwrap_or_default(),
        });

        // The record has no field for the kind of recovery. A replacement is recognized by its token and its source of
        // data, and `survivor` then names the new member.
        let from = match &t.token {
            Some(token) if t.backup.is_some() || salvage.is_some() => RecoverySource::Replacement(Replacement {
                data: salvage,
                member: t.survivor.clone(),
                token: token.clone(),
            }),
            _ => RecoverySource::Survivor {
                name: t.survivor.clone(),
                candidates: t.candidates.clone(),
                stores: StoreCheck::default(),
            },
        };

        RecoveryDecision {
            hash: t.hash.clone(),
            from,
            at: moment(t.at),
            plan: t.reason.clone(),
            loss_bound: t.loss_bound.clone(),
            input_hash: t.basis.clone(),
            hung: t.hung.clone(),
            dropped_entries: t.dropped_entries.map(i64::cast_unsigned),
            doubtful_tail: None,
            survivor_index: None,
            request: t.request.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use planner::ClusterSpec;
    use planner::spec::Engine;
    use planner::update::{Pending, Previous, Probation, Requested, Rollout, Updates, Verdict};
    use planner::verification::{Difference, DifferentKeys, LastComparison};

    #[test]
    fn journal_round_trips() {
        let at = Timestamp(1_790_000_000_123);
        let known = KnownMember {
            id: MemberId(0x8e9e_05c5_2164_694d),
            name: "db-abc".into(),
            learner: true,
            external_url: Some("https://10.0.0.1:2379".into()),
            term: 3,
            index: 77,
            revision: 12,
            seen: Some(at),
        };
        let decision = |from| RecoveryDecision {
            hash: "0123456789abcdef".into(),
            from,
            at,
            plan: "because".into(),
            loss_bound: "nothing".into(),
            input_hash: "s".into(),
            hung: vec!["c".into()],
            dropped_entries: Some(2),
            survivor_index: Some(90),
            doubtful_tail: Some(planner::journal::DoubtfulTail {
                entries: 3,
                applied_revision: 7,
                is_superseded: true,
            }),
            request: Some("b 2".into()),
        };
        let journal = Journal {
            bootstrap: Some(BootstrapDecision {
                restore: None,
                members: vec!["a".into(), "b".into()],
                token: "t".into(),
                at,
            }),
            cluster_id: Some(ClusterId(u64::MAX)),
            members: vec![known],
            quorum_lost_since: Some(at),
            outage: planner::journal::Outage {
                id: Some(at.0),
                stranded: [("a".to_owned(), at)].into(),
            },
            last_leader: Some(LastLeader {
                leader: MemberId(1),
                at,
                gone: vec![MemberId(2)],
            }),
            revision_high_water: 99,
            revision_seen: Some(at),
            recovery: Some(decision(RecoverySource::Survivor {
                stores: StoreCheck::Done,
                name: "a".into(),
                candidates: vec!["a".into()],
            })),
            set_aside: Some(decision(RecoverySource::Survivor {
                stores: StoreCheck::Done,
                name: "b".into(),
                candidates: vec!["b".into()],
            })),
            fence: Some(planner::journal::Fence::Restarting {
                since: at,
                closed: Some(at),
            }),
            compacted: Some((5, at)),
            compact_next: Some((7, at)),
            requested_compaction: Some(("now compact".into(), 8)),
            verification: Verification {
                last: Some(LastComparison {
                    at,
                    generation: 2,
                    compared: vec![MemberId(1)],
                    failed: vec![MemberId(3)],
                    problem: Some("timed out".into()),
                }),
                verified: [(MemberId(1), at)].into(),
                difference: Some(Difference {
                    since: at,
                    groups: vec![vec![MemberId(1)], vec![MemberId(u64::MAX)]],
                    is_decided: true,
                    keys: Some(DifferentKeys {
                        count: 12,
                        first: vec!["a".into()],
                    }),
                }),
            },
            updates: Some(Updates {
                working: planner::MemberSettings::of(&planner::ClusterSpec::new("c", "u", 3)),
                rollout: Rollout::Finished,
                has_mixed_access: true,
                deferred_quota: Some(1 << 30),
                previous: Some(Previous {
                    settings: Default::default(),
                    successor: Default::default(),
                    origin: Some("i".into()),
                    usable_until: at,
                }),
                started_at: at,
                requested: Requested {
                    template: "c".into(),
                    release: "r".into(),
                    is_from_release: true,
                },
                pending: Pending::Admitted {
                    since: at,
                    template: "d".into(),
                },
                probation: Some(Probation {
                    origin: "server:2".into(),
                    template: "d".into(),
                    since: at,
                    verdict: Verdict::Failed("crashed".into()),
                }),
            }),
            adopted: true,
            keeps_history: true,
            setbacks: Setbacks {
                attempt: 1,
                removed: vec![MemberId(10)],
                failed_learners: vec![MemberId(11)],
                is_replacing: true,
                returns: 2,
                stopped: Some("why".into()),
            },
            defragmented: vec![Defragmentation {
                member: "a".into(),
                at,
                token: "2".into(),
                content: None,
            }],
            program: Some(Program {
                engine: Engine::Etcd,
                version: Some("3.6.8".into()),
                image: None,
            }),
            previous_program: Some(ClusterSpec::new("c", "u", 3).program()),
            data_version: Some(MinorVersion::SERVER),
            downgrade: Some(Downgrade {
                to: MinorVersion { major: 3, minor: 6 },
                since: at,
            }),
            leader_moved: Some("a 1".into()),
            restored: Some("b 1".into()),
            provenance: Some(Default::default()),
            links: vec![planner::resolver::Link {
                cluster_id: ClusterId(u64::MAX),
                parent: planner::backup::Parent::decode("u_ffffffffffffffff_5_9").unwrap(),
                at: Some(Timestamp(4)),
            }],
            recorded_in: vec!["s".into()],
            surveys: Vec::new(),
            offered_restore: Some(planner::journal::OfferedRestore {
                revision: 7,
                setbacks: 1,
            }),
            watched_archive: Some(planner::journal::WatchedArchive {
                scope: "a".into(),
                state: "b".into(),
                since: Timestamp(5),
                has_grown: true,
            }),
            rejected: vec![Rejection {
                subject: "c".into(),
                why: "damaged".into(),
                at: Timestamp(3),
            }],
            client_ca_change: Some(planner::credentials::CaChange {
                published: planner::Timestamp(1),
                deadline: planner::Timestamp(2),
            }),
            ca_separation: Some(planner::credentials::CaSeparation {
                stage: planner::credentials::SeparationStage::BothCas,
                restarts: ["a".into()].into(),
            }),
            access: serde_json::from_str(
                r#"{"peerPort": {"restricted": "p"}, "openConnections": {"members": {"a": 1}}}"#,
            )
            .unwrap(),
            requests: serde_json::from_str(r#"{"revoke": ["a", "b"]}"#).unwrap(),
            revocation: Some(planner::revocation::Revocation {
                token: "t".into(),
                stage: planner::revocation::Stage::EndingConnections,
                restarts: ["a".into()].into(),
                cluster: Some("c1".into()),
            }),
            replacements: Replacements {
                current: Some(planner::replacement::MemberReplacement {
                    old: "a".into(),
                    new: Some("d".into()),
                    cause: planner::reason::ReplacementCause::SharesZone("z".into()),
                    attempts: 2,
                    stage: planner::replacement::Stage::Failed("no room".into()),
                    deadline: Timestamp(13),
                }),
                arrivals: Vec::new(),
            },
            learner_progress: vec![LearnerProgress {
                member: "a".into(),
                lag: 4000,
                at,
            }],
            failures: vec![StepFailure {
                step: "StopMember a".into(),
                count: 2,
                at,
                error: "busy".into(),
                shortage: Some(planner::journal::Shortage::PodQuota),
            }],
            progress: Some(Progress { generation: 2, at }),
            next_since: Some(("Settled".into(), at)),
            conditions: vec![("Available".into(), "True".into(), at)],
        };
        let reread = |journal: &Journal| {
            let json = serde_json::to_string(&JournalRecord::from(journal)).expect("a journal is JSON");
            Journal::from(&serde_json::from_str::<JournalRecord>(&json).expect("written by us"))
        };
        assert_eq!(reread(&journal), journal);
        // Local directories store it as YAML.
        let yaml = serde_yaml::to_string(&JournalRecord::from(&journal)).expect("a journal is YAML");
        let from_yaml: JournalRecord = serde_yaml::from_str(&yaml).expect("written by us");
        assert_eq!(Journal::from(&from_yaml), journal);
        let from = RecoverySource::Replacement(Replacement {
            data: Some(RestoreData::Backup(Box::default())),
            member: "m".into(),
            token: "t".into(),
        });
        let from_backup = Journal {
            recovery: Some(decision(from)),
            ..Journal::default()
        };
        assert_eq!(reread(&from_backup), from_backup);
    }
}
