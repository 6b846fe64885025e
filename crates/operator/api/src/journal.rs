//! The serialized form of the planner's journal, in the record of a cluster or a file of the local runtime.
//!
//! The planner's types are stored as they are. Only the parts whose JSON has another structure have a type here.
//!
//! Invariants: a written journal reads back unchanged. An unreadable entry is dropped, which is harmless, see
//! [`planner::journal`]. [`JournalRecord::check`] detects that.

pub mod resolver;
mod updates;

pub use resolver::ResolverRecord;
pub use updates::{SettingsRecord, UpdatesRecord};

use planner::Timestamp;
use planner::backup::Fingerprint;
use planner::journal::{Journal, RecoveryDecision, RecoverySource, Replacement, StoreCheck};
use planner::spec::Program;
use planner::step::RestoreData;
use planner::stored::is_default;
use serde::{Deserialize, Serialize};

use super::etcd_cluster as spec;
use super::stored::{self, Unreadable};

/// The operator's journal. Times are milliseconds since the Unix epoch, ids are hexadecimal.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct JournalRecord {
    #[serde(default, skip_serializing_if = "is_default")]
    resolver: ResolverRecord,
    #[serde(skip_serializing_if = "Option::is_none")]
    recovery: Option<RecoveryRecord>,
    #[serde(skip_serializing_if = "Option::is_none")]
    updates: Option<UpdatesRecord>,
    #[serde(skip_serializing_if = "Option::is_none")]
    program: Option<ProgramRecord>,
    #[serde(skip_serializing_if = "Option::is_none")]
    previous_program: Option<ProgramRecord>,
    #[serde(flatten)]
    rest: Journal,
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

impl From<&Journal> for JournalRecord {
    fn from(journal: &Journal) -> Self {
        JournalRecord {
            resolver: ResolverRecord::of(journal),
            recovery: journal.recovery.as_ref().map(Into::into),
            updates: journal.updates.clone().map(Into::into),
            program: journal.program.as_ref().map(Into::into),
            previous_program: journal.previous_program.as_ref().map(Into::into),
            rest: journal.clone(),
        }
    }
}

impl From<&JournalRecord> for Journal {
    fn from(record: &JournalRecord) -> Self {
        record.resolver.apply(Journal {
            recovery: record.recovery.as_ref().map(Into::into),
            updates: record.updates.clone().map(Into::into),
            program: record.program.as_ref().map(Into::into),
            previous_program: record.previous_program.as_ref().map(Into::into),
            ..record.rest.clone()
        })
    }
}

/// A [`Program`] with the spec's spelling of the engine.
#[derive(Debug, Serialize, Deserialize)]
pub struct ProgramRecord {
    engine: spec::Engine,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    image: Option<String>,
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

/// A recovery: from the survivor `survivor` of `candidates`, or from `backup` into the new member `survivor` with
/// `token`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RecoveryRecord {
    pub hash: String,
    pub survivor: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub candidates: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    pub at: Timestamp,
    pub reason: String,
    pub loss_bound: String,
    /// The damaged member whose data is salvaged, instead of `backup`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub salvage: Option<String>,
    /// Cluster id, revision and checksum of the data to restore.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expected: Option<String>,
    /// Hash of the settings that the decision rests on.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub basis: String,
    /// Members that had a process but did not respond.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hung: Vec<String>,
    /// The number of log entries that upstream etcd drops from the survivor.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dropped_entries: Option<u64>,
    /// The request for a restore in place.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request: Option<String>,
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
            dropped_entries: d.dropped_entries,
            request: d.request.clone(),
            at: d.at,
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
            at: t.at,
            plan: t.reason.clone(),
            loss_bound: t.loss_bound.clone(),
            input_hash: t.basis.clone(),
            hung: t.hung.clone(),
            dropped_entries: t.dropped_entries,
            doubtful_tail: None,
            survivor_index: None,
            request: t.request.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use planner::journal::*;
    use planner::replacement::Replacements;
    use planner::spec::{Engine, MinorVersion};
    use planner::update::*;
    use planner::verification::{Difference, LastComparison, Verification};
    use planner::{ClusterId, ClusterSpec, MemberId};
    use serde_json::{Value, json};

    #[test]
    fn journal_round_trips_and_keeps_its_json() {
        let at = Timestamp(1_790_000_000_123);
        let known = KnownMember {
            id: MemberId(0x8e9e_05c5_2164_694d),
            name: "db-abc".into(),
            learner: true,
            external: true,
            client_url: "https://10.0.0.1:2379".into(),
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
            doubtful_tail: Some(DoubtfulTail {
                entries: 3,
                applied_revision: 7,
                is_superseded: true,
            }),
            request: Some("b 2".into()),
        };
        let attempt = Attempt {
            since: at,
            lost_pods: [("a".into(), 1)].into(),
            crashes: [("b".into(), at)].into(),
        };
        let candidate = Candidate {
            settings: Default::default(),
            origin: Some("o".into()),
            scope: Scope::NewMembers,
            db_bytes: 9,
            given_to: ["a".into()].into(),
            retries: 1,
            swaps: 2,
            attempt,
        };
        let failure = CandidateFailure {
            member: "b".into(),
            why: "crashed".into(),
            at,
            evidence: Evidence::Crash,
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
            outage: Outage {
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
            fence: Some(Fence::Restarting {
                since: at,
                closed: Some(at),
            }),
            compacted: Some(Compaction { revision: 5, at }),
            compact_next: Some(Compaction { revision: 7, at }),
            requested_compaction: Some(RequestedCompaction {
                token: "now compact".into(),
                revision: 8,
            }),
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
                    key_count: Some(12),
                    keys: vec!["a".into()],
                }),
            },
            updates: Some(Updates {
                working: planner::MemberSettings::of(&planner::ClusterSpec::new("c", "u", 3)),
                rollout: Rollout::FallenBack(candidate, failure),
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
            offered_restore: Some(OfferedRestore {
                revision: 7,
                setbacks: 1,
            }),
            watched_archive: Some(WatchedArchive {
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
                shortage: Some(Shortage::PodQuota),
            }],
            progress: Some(Progress { generation: 2, at }),
            next_since: Some(NextSince {
                what: "Settled".into(),
                at,
            }),
            conditions: vec![ConditionSince {
                kind: "Available".into(),
                status: "True".into(),
                at,
            }],
        };
        let reread = |journal: &Journal| {
            let json = serde_json::to_string(&JournalRecord::from(journal)).expect("a journal is JSON");
            Journal::from(&serde_json::from_str::<JournalRecord>(&json).expect("written by us"))
        };
        assert_eq!(reread(&journal), journal);
        // The previous release must be able to read it after a rollback.
        let pinned: Value = serde_json::from_str(include_str!("../testdata/journal.json")).unwrap();
        assert_eq!(json!(JournalRecord::from(&journal)), pinned);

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
