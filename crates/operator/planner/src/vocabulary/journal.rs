//! The few facts that cannot be observed again. They are persisted before any step is carried out.
//!
//! Invariants:
//! - Losing the journal never endangers data: the bootstrap decision and the cluster id are also recorded on the
//!   volumes and are rebuilt from them.
//! - Once set, `cluster_id` changes only through a recovery that the journal records.

use super::reason::Reason;
use super::revocation::{Revocation, Stage};
use super::spec::{MinorVersion, Program};
use super::state::LastWrite;
use super::step::{RestoreData, Step, StepKind};
use super::stored::{is_default, or_default, readable_items};
use super::survey::Survey;
use super::verification::Verification;
use crate::backups::backup::Provenance;
use crate::backups::resolver::{Defect, Link};
use crate::prelude::*;
use crate::{ClusterId, MemberId, Next, Timestamp, backoff};
use alloc::collections::BTreeMap;
use core::time::Duration;
use serde::{Deserialize, Serialize};

/// Store it as the API crate's `JournalRecord`, which adds the fields that are skipped here.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Journal {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bootstrap: Option<BootstrapDecision>,
    /// Set when the first member responds.
    #[serde(
        rename = "clusterID",
        skip_serializing_if = "Option::is_none",
        deserialize_with = "or_default"
    )]
    pub cluster_id: Option<ClusterId>,
    /// The last member list that a quorum confirmed.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "readable_items")]
    pub members: Vec<KnownMember>,
    /// Since when no quorum confirms anything; none while one does.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quorum_lost_since: Option<Timestamp>,
    #[serde(skip_serializing_if = "is_default")]
    pub outage: Outage,
    /// The last leader observed with a quorum.
    #[serde(rename = "lastLed", skip_serializing_if = "Option::is_none")]
    pub last_leader: Option<LastLeader>,
    /// The highest revision ever observed.
    pub revision_high_water: i64,
    /// When a revision was last observed with a quorum.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision_seen: Option<Timestamp>,
    /// The recovery in progress.
    #[serde(skip)]
    pub recovery: Option<RecoveryDecision>,
    /// A recovery that has changed a survivor, and has given way to another source or misses that survivor's volume.
    /// Only this decision can use the survivor, so it is kept until a cluster serves.
    #[serde(skip)]
    pub set_aside: Option<RecoveryDecision>,
    /// Set while the cluster is being deleted, if its last writes have to be saved.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "or_default")]
    pub fence: Option<Fence>,
    /// Objects that could not be restored.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub rejected: Vec<Rejection>,
    /// The last `quorate.dev/restore` request that was fulfilled.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restored: Option<String>,
    /// What the data was last restored from.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub provenance: Option<Provenance>,
    /// The most recent restores and recoveries, oldest first.
    #[serde(skip)]
    pub links: Vec<Link>,
    /// The ids of the stores that are known to have the last of them.
    #[serde(skip)]
    pub recorded_in: Vec<String>,
    #[serde(skip)]
    pub surveys: Vec<Survey>,
    #[serde(skip)]
    pub offered_restore: Option<OfferedRestore>,
    #[serde(skip)]
    pub watched_archive: Option<WatchedArchive>,
    /// The last compaction by the operator.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compacted: Option<Compaction>,
    /// The revision up to which history is compacted next, and when it was the latest one. Only for clusters that the
    /// operator compacts regularly.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compact_next: Option<Compaction>,
    /// Set only until a member is defragmented for the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requested_compaction: Option<RequestedCompaction>,
    /// The last old member of an adopted cluster was removed.
    #[serde(skip_serializing_if = "is_default")]
    pub adopted: bool,
    /// The cluster is adopted, so its members compact only if the spec sets a retention.
    #[serde(skip_serializing_if = "is_default")]
    pub keeps_history: bool,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "or_default")]
    pub setbacks: Setbacks,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub defragmented: Vec<Defragmentation>,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "or_default")]
    pub verification: Verification,
    /// `None` until the cluster has formed.
    #[serde(skip)]
    pub updates: Option<crate::vocabulary::update::Updates>,
    /// The server that members run.
    #[serde(skip)]
    pub program: Option<Program>,
    /// The one before, until no member runs it any more.
    #[serde(skip)]
    pub previous_program: Option<Program>,
    /// The version that the data of all members is compatible with, as of the last observation with a quorum.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_version: Option<MinorVersion>,
    /// The downgrade in progress.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub downgrade: Option<Downgrade>,
    /// The last `quorate.dev/move-leader` request that was fulfilled.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leader_moved: Option<String>,
    #[serde(rename = "headway", skip_serializing_if = "Vec::is_empty")]
    pub learner_progress: Vec<LearnerProgress>,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "or_default")]
    pub replacements: crate::vocabulary::replacement::Replacements,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revocation: Option<Revocation>,
    #[serde(skip_serializing_if = "is_default")]
    pub requests: crate::vocabulary::requests::Requests,
    /// A restarted operator reports it before it has read the CA again.
    #[serde(rename = "clientCAChange", skip_serializing_if = "Option::is_none")]
    pub client_ca_change: Option<crate::vocabulary::credentials::CaChange>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_separation: Option<crate::vocabulary::credentials::CaSeparation>,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "or_default")]
    pub access: crate::vocabulary::credentials::AccessRecord,
    /// Failed steps; cleared when a step succeeds.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failures: Vec<StepFailure>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_since: Option<NextSince>,
    /// `None` while the cluster matches its spec, or is blocked while no member starts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub progress: Option<Progress>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<ConditionSince>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Compaction {
    pub revision: i64,
    pub at: Timestamp,
}

/// A request to compact and defragment.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RequestedCompaction {
    pub token: String,
    pub revision: i64,
}

/// The current step or wait and its start.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NextSince {
    pub what: String,
    pub at: Timestamp,
}

/// The last change of a condition.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ConditionSince {
    #[serde(rename = "type")]
    pub kind: String,
    pub status: String,
    pub at: Timestamp,
}

/// What is remembered of a loss of quorum until it ends.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Outage {
    /// Part of the hash of every recovery plan, so that an approval does not outlive its outage. Records without it
    /// keep their hashes until the outage ends.
    pub id: Option<u64>,
    /// When each voter was first seen with its volume on a node that is deleted or out of service.
    pub stranded: BTreeMap<String, Timestamp>,
}

/// How far a deleted cluster is closed to its clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum Fence {
    Restarting {
        since: Timestamp,
        /// The last observation, if it has found a quorum of fenced members and no other reachable one.
        closed: Option<Timestamp>,
    },
    Complete {
        at: Timestamp,
        /// The backups with this scheduled time or a later one were created behind the fence.
        backups_since: Timestamp,
        last_write: LastWrite,
    },
    /// Clients can write until the members stop.
    Lifted {
        /// A backup with an earlier scheduled time would lack more writes than necessary.
        backups_since: Timestamp,
        cause: LiftCause,
    },
    /// An earlier release has given it up, and has left members fenced.
    Abandoned,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum LiftCause {
    #[strum(to_string = "the members could not be closed to clients first")]
    Unfinished,
    #[strum(to_string = "the members could not be reached while they were closed to clients, and were opened again")]
    Unreachable,
}

/// What has worked against the current attempt of an adoption.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Setbacks {
    /// `bootstrap.adopt.attempt`.
    pub attempt: u32,
    /// Members that the operator removes, or whose removal it has noticed.
    pub removed: Vec<MemberId>,
    /// Learners that were given up since the last promotion.
    pub failed_learners: Vec<MemberId>,
    /// The operator has started to remove old members.
    pub is_replacing: bool,
    /// How many old members were added since then.
    pub returns: u32,
    /// Why the adoption has stopped.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stopped: Option<String>,
}

/// The initial members of the cluster; decided once.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BootstrapDecision {
    pub members: Vec<String>,
    /// `--initial-cluster-token`.
    pub token: String,
    pub at: Timestamp,
    /// What a restore has resolved, until its member exists.
    #[serde(skip)]
    pub restore: Option<BootstrapRestore>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BootstrapRestore {
    pub data: RestoreData,
    /// Hash of the settings that it rests on.
    #[serde(rename = "basis")]
    pub input_hash: String,
}

/// The latest state that was last offered for the approval of a `bootstrap.restore`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct OfferedRestore {
    pub revision: i64,
    /// How often that revision has fallen.
    pub setbacks: u32,
}

/// What a new cluster has seen of an archive from another site.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct WatchedArchive {
    /// Hash of the lineage and the stores that are watched. An outage of a store clears it.
    pub scope: String,
    /// Hash of what they held at `since`.
    pub state: String,
    pub since: Timestamp,
    /// That has changed, so its cluster was alive while this one existed.
    pub has_grown: bool,
}

/// A member as last confirmed by a quorum.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct KnownMember {
    pub id: MemberId,
    pub name: String,
    #[serde(default)]
    pub learner: bool,
    /// The operator does not run it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub external: bool,
    /// Where clients reach an external member. It is empty if that is unknown, and for the operator's own members.
    #[serde(default, rename = "clientURL", skip_serializing_if = "is_default")]
    pub client_url: String,
    /// Term, index and revision when it last responded.
    pub term: u64,
    pub index: u64,
    pub revision: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seen: Option<Timestamp>,
}

impl Journal {
    /// The restore or recovery that gave the cluster its current id.
    pub fn current_link(&self) -> Option<&Link> {
        self.links
            .last()
            .filter(|link| Some(link.cluster_id) == self.cluster_id)
    }

    /// Whether the errors of a member with this template are evidence about its data. Settings that have never worked
    /// may keep it from finding or reading intact data.
    pub fn trusts_errors_of(&self, template: Option<&str>) -> bool {
        self.updates
            .as_ref()
            .is_none_or(|updates| template.is_none_or(|template| updates.working.template == template))
    }

    /// Client URLs of the external members. Endpoints in the spec may be out of date.
    pub fn external_urls(&self) -> impl Iterator<Item = &String> {
        let urls = self.members.iter().map(|known| &known.client_url);
        urls.filter(|url| !url.is_empty())
    }

    /// Whether there are members, and none of them is the operator's.
    pub fn has_only_external_members(&self) -> bool {
        !self.members.is_empty() && self.members.iter().all(|known| known.external)
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LastLeader {
    pub leader: MemberId,
    /// When the leader last reported, or when it was seen to lead without a report.
    pub at: Timestamp,
    /// Voters that were already proven lost at that time.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gone: Vec<MemberId>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct RecoveryDecision {
    /// Hash of the published plan.
    pub hash: String,
    pub from: RecoverySource,
    pub at: Timestamp,
    /// The published plan with its evidence.
    pub plan: String,
    pub loss_bound: String,
    /// Hash of the settings that the decision rests on. Empty in decisions of earlier releases.
    pub input_hash: String,
    /// Members that had a process but did not respond. Stopping them does not make them available.
    pub hung: Vec<String>,
    /// The request, if a running cluster is rolled back.
    pub request: Option<String>,
    /// The number of log entries that upstream etcd drops from the survivor, once `loss_bound` reports it.
    pub dropped_entries: Option<u64>,
    /// Read from the survivor's log before the recovery commits it.
    pub doubtful_tail: Option<DoubtfulTail>,
    /// The last entry of the survivor's log that the recovery applies.
    pub survivor_index: Option<u64>,
}

/// The uncommitted end of a survivor's log, if another leader may have given its revisions to other writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DoubtfulTail {
    pub entries: u64,
    /// The revision of the survivor's database without them.
    pub applied_revision: i64,
    /// Another member was seen to lead in a later term. Otherwise the survivor is the last known leader.
    pub is_superseded: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Rejection {
    /// The id of a store, a slash, and the key of an object in it. Earlier releases stored a checksum, which no store
    /// matches.
    #[serde(rename = "checksum")]
    pub subject: String,
    #[serde(rename = "reason")]
    pub why: String,
    pub at: Timestamp,
}

impl Rejection {
    pub fn key_in(&self, store: &str) -> Option<&str> {
        self.subject
            .strip_prefix(store)?
            .strip_prefix('/')
            .filter(|key| !key.is_empty())
    }
}

#[derive(Clone, Debug, PartialEq)]
pub enum RecoverySource {
    /// Continue with the most complete surviving member.
    Survivor {
        name: String,
        /// All survivors; they are compared first.
        candidates: Vec<String>,
        stores: StoreCheck,
    },
    Replacement(Replacement),
}

/// The comparison of a survivor with the stores.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum StoreCheck {
    /// `accepted` is what the decided plan has said about the stores.
    Due { accepted: String },
    /// The survivor is started.
    Done,
    /// A store has more, so that is restored instead. The survivor is kept in case the restore fails.
    Newer(Replacement),
}

impl Default for StoreCheck {
    fn default() -> StoreCheck {
        StoreCheck::Due {
            accepted: String::new(),
        }
    }
}

impl RecoverySource {
    /// The member that is restored, if there is one.
    pub fn replacement(&self) -> Option<&Replacement> {
        match self {
            RecoverySource::Replacement(new)
            | RecoverySource::Survivor {
                stores: StoreCheck::Newer(new),
                ..
            } => Some(new),
            RecoverySource::Survivor { .. } => None,
        }
    }

    /// The name of the `EtcdBackup` that is restored.
    pub fn backup(&self) -> Option<String> {
        self.replacement()?.data.as_ref()?.backup()
    }
}

/// A backup or salvaged data, restored into a new member.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Replacement {
    /// `None` if an earlier release has decided to restore a backup. Such a recovery is planned again, unless its data
    /// is in place.
    pub data: Option<RestoreData>,
    /// Name of the new member.
    pub member: String,
    /// `--initial-cluster-token` of the restored cluster.
    pub token: String,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Defragmentation {
    pub member: String,
    pub at: Timestamp,
    /// The `quorate.dev/defrag` annotation at that time.
    #[serde(default, skip_serializing_if = "is_default")]
    pub token: String,
    /// What the database held before.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content: Option<DatabaseContent>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DatabaseContent {
    pub revision: i64,
    pub in_use_bytes: u64,
    #[serde(default)]
    pub file_bytes: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Downgrade {
    pub to: MinorVersion,
    /// When the spec first asked for it.
    pub since: Timestamp,
}

/// The last substantial progress of a learner.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LearnerProgress {
    pub member: String,
    /// Entries behind the leader at that time. Progress is recorded again when the lag has halved.
    pub lag: u64,
    pub at: Timestamp,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StepFailure {
    /// [`Step::key`].
    pub step: String,
    /// Consecutive failures.
    pub count: u32,
    pub at: Timestamp,
    pub error: String,
    /// Set if a quota has rejected the step.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "or_default")]
    pub shortage: Option<Shortage>,
}

impl StepFailure {
    /// What the step works on, if it is of this kind.
    fn subject(&self, kind: StepKind) -> Option<&str> {
        self.step.strip_prefix(kind.name())?.strip_prefix(' ')
    }

    /// Why `step`, which is taken for `goal`, is not done yet.
    pub(crate) fn reason(&self, step: &Step, goal: &Reason) -> Reason {
        Reason::StepFailed {
            step: step.to_string(),
            goal: Box::new(goal.clone()),
            error: self.error.clone(),
            count: self.count,
        }
    }
}

/// What a new member lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Shortage {
    Nodes,
    PodQuota,
    VolumeQuota,
    SecretQuota,
}

/// The last progress toward a spec.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    pub generation: i64,
    pub at: Timestamp,
}

impl Journal {
    /// Call after `step` succeeded, then persist the journal.
    pub fn note_done(&mut self, step: &Step, now: Timestamp) {
        // A success clears the recorded failures. A recovery keeps the failures to stop other members, because it needs
        // them to continue without a hung member.
        let is_recovering = self.recovery.is_some();
        self.failures.retain(|failure| {
            is_recovering && failure.subject(StepKind::StopMember).is_some() && failure.step != step.key()
        });
        if step.is_progress() {
            self.note_progress(now);
        }

        match step {
            &Step::Compact { revision } => self.compacted = Some(Compaction { revision, at: now }),
            Step::Defragment { member, token, content } => {
                self.defragmented.retain(|d| d.member != member.name);
                self.defragmented.push(Defragmentation {
                    member: member.name.clone(),
                    at: now,
                    token: token.clone(),
                    content: *content,
                });
            }
            Step::StartMember { member, .. } => {
                if let Some(updates) = &mut self.updates {
                    updates.note_started(&member.name);
                }
            }
            Step::RevokeCredentials { .. } => {
                if let Some(revocation) = &mut self.revocation {
                    revocation.stage = Stage::Replacing;
                }
            }
            Step::RestartMember {
                member,
                is_forced: true,
                ..
            } => {
                if let Some(revocation) = &mut self.revocation {
                    revocation.restarts.remove(&member.name);
                }
                if let Some(separation) = &mut self.ca_separation {
                    separation.restarts.remove(&member.name);
                }
                if let Some(open) = &mut self.access.open_connections {
                    open.members.remove(&member.name);
                    open.has_started = true;
                }
            }
            Step::Record { .. }
            | Step::CreateMember { .. }
            | Step::StopMember { .. }
            | Step::SuspendMember { .. }
            | Step::FenceMember { .. }
            | Step::RestartMember { .. }
            | Step::AddLearner { .. }
            | Step::Promote { .. }
            | Step::MoveLeader { .. }
            | Step::RemoveMember { .. }
            | Step::RetireMember { .. }
            | Step::InspectLog { .. }
            | Step::InspectDamage { .. }
            | Step::RecoverQuorum { .. }
            | Step::DisarmAlarm { .. }
            | Step::EnableDowngrade { .. }
            | Step::CancelDowngrade { .. }
            | Step::PointService { .. }
            | Step::ExpandVolume { .. }
            | Step::Release { .. } => {}
        }
    }

    /// Call after `step` failed, then persist the journal. The next plan backs off.
    pub fn note_failed(&mut self, step: &Step, error: &str, now: Timestamp) {
        let key = step.key();
        let before = self.failure_count(step);
        self.failures.retain(|f| f.step != key);
        self.failures.push(StepFailure {
            step: key,
            count: before.saturating_add(1),
            at: now,
            error: error.to_string(),
            shortage: None,
        });
    }

    /// As [`Journal::note_failed`], if a quota has rejected the step.
    pub fn note_exceeded_quota(&mut self, step: &Step, error: &str, now: Timestamp) {
        match step {
            Step::CreateMember { .. } => self.note_shortage(step, Shortage::VolumeQuota, error, now),
            Step::StartMember { .. } => self.note_shortage(step, Shortage::PodQuota, error, now),
            _ => self.note_failed(step, error, now),
        }
    }

    /// As [`Journal::note_failed`], if it is known what the step lacks.
    pub fn note_shortage(&mut self, step: &Step, shortage: Shortage, error: &str, now: Timestamp) {
        self.note_failed(step, error, now);
        if let Some(failure) = self.failures.last_mut() {
            failure.shortage = Some(shortage);
        }
    }

    /// The quota that has last rejected a step, if nothing has succeeded since.
    pub fn shortage(&self) -> Option<Shortage> {
        self.failures.iter().rev().find_map(|failure| failure.shortage)
    }

    pub(crate) fn note_progress(&mut self, now: Timestamp) {
        if let Some(progress) = &mut self.progress {
            progress.at = now;
        }
    }

    /// The last failure of a step, if nothing has succeeded since.
    pub(crate) fn failure(&self, step: &Step) -> Option<&StepFailure> {
        self.failures.iter().find(|failure| failure.step == step.key())
    }

    /// The last failure of this step and the remaining delay; `None` if the step may be tried.
    pub(crate) fn failure_backoff(&self, step: &Step, now: Timestamp) -> Option<(&StepFailure, Duration)> {
        let failure = self.failure(step)?;
        let pause = backoff::doubled(Duration::from_millis(500), failure.count.min(6));
        let left = pause
            .checked_sub(now.since(failure.at))
            .filter(|left| !left.is_zero())?;
        Some((failure, left))
    }

    /// Call after the data of a restore turned out to be unusable. Nothing was changed yet, so the resolver is asked
    /// again. The key of the defect is empty if no single object is to blame.
    pub fn note_unusable(&mut self, data: &RestoreData, defect: &Defect, now: Timestamp) {
        let subject = match data {
            RestoreData::Backup(plan) => format!("{}/{}", plan.store, defect.key),
            RestoreData::Salvage { expected, .. } => expected.checksum.clone(),
            RestoreData::Empty => String::new(),
        };
        let why = match data {
            RestoreData::Backup(plan) if plan.route.snapshot.key == defect.key => {
                format!("Backup {} is unusable: {}", plan.route.snapshot.backup, defect.cause)
            }
            _ => defect.cause.clone(),
        };
        self.rejected.retain(|known| known.subject != subject);
        self.rejected.push(Rejection { subject, why, at: now });
        match self.recovery.as_mut().map(|decision| &mut decision.from) {
            Some(RecoverySource::Survivor { stores, .. }) => *stores = StoreCheck::default(),
            Some(RecoverySource::Replacement(_)) | None => self.recovery = None,
        }
        if let Some(bootstrap) = &mut self.bootstrap {
            bootstrap.restore = None;
        }
        self.failures.clear();
    }

    pub fn has_failed_to_create(&self, member: &str) -> bool {
        self.failure_on(StepKind::CreateMember, member).is_some()
    }

    fn failure_on(&self, kind: StepKind, member: &str) -> Option<&StepFailure> {
        self.failures
            .iter()
            .find(|failure| failure.subject(kind) == Some(member))
    }

    /// How often in a row a step has failed.
    pub(crate) fn failure_count(&self, step: &Step) -> u32 {
        self.failure(step).map_or(0, |failure| failure.count)
    }

    /// The last failure to start this member, if nothing has succeeded since.
    pub(crate) fn start_failure(&self, member: &str) -> Option<&StepFailure> {
        let start = self.failure_on(StepKind::StartMember, member);
        start.or_else(|| self.failure_on(StepKind::RestartMember, member))
    }

    /// Records when the current step or wait started.
    pub(crate) fn note_next(&mut self, next: &Next, now: Timestamp) {
        let what = next_key(next);
        if self.next_since.as_ref().is_none_or(|known| known.what != what) {
            self.next_since = Some(NextSince { what, at: now });
        }
    }

    /// Since when a condition has had this status. `None` if it has had another one, or is new.
    pub(crate) fn condition_since(&self, kind: &str, status: &str) -> Option<Timestamp> {
        let known = self.conditions.iter().find(|known| known.kind == kind)?;
        (known.status == status).then_some(known.at)
    }

    pub(crate) fn note_condition(&mut self, kind: &str, status: String, at: Timestamp) {
        match self.conditions.iter_mut().find(|known| known.kind == kind) {
            Some(known) => (known.status, known.at) = (status, at),
            None => self.conditions.push(ConditionSince {
                kind: kind.into(),
                status,
                at,
            }),
        }
    }

    pub fn last_defrag(&self, name: &str) -> Option<&Defragmentation> {
        self.defragmented.iter().find(|d| d.member == name)
    }
}

fn next_key(next: &Next) -> String {
    match next {
        Next::Settled => "Settled".into(),
        Next::Take { step, .. } => step.key(),
        Next::Wait { reason, .. } | Next::Blocked { reason } => Reason::name(reason).into(),
    }
}
