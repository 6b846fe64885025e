//! The serialized form of [`Updates`].

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use planner::stored::or_default;
use planner::update::{
    Attempt, Candidate, CandidateFailure, Pending, Previous, Probation, Requested, Rollout, Scope, Updates, Verdict,
};
use planner::{MemberSettings, Timestamp};

/// The state of a cluster's updates.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UpdatesRecord {
    pub started: String,
    pub restart_token: String,
    pub started_at: Timestamp,
    pub requested: String,
    pub release: String,
    pub is_inherited: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending_since: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub admitted: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub probation: Option<ProbationRecord>,
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "or_default")]
    pub settings: Option<SettingsRecord>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SettingsRecord {
    working: MemberSettings,
    candidate: Option<CandidateRecord>,
    previous: Option<Previous>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_mixed_access: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    deferred_quota: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct CandidateRecord {
    settings: MemberSettings,
    origin: Option<String>,
    scope: Scope,
    /// Ignored. Commit 7b8004d9 requires it after a rollback.
    #[serde(default)]
    was_healthy: bool,
    db_bytes: u64,
    given_to: BTreeSet<String>,
    retries: u32,
    swaps: u32,
    attempt: AttemptRecord,
}

impl CandidateRecord {
    /// Returns `None` if the rollout has finished.
    fn of(rollout: &Rollout) -> Option<CandidateRecord> {
        let candidate = rollout.candidate()?.clone();
        Some(CandidateRecord {
            was_healthy: true,
            settings: candidate.settings,
            origin: candidate.origin,
            scope: candidate.scope,
            db_bytes: candidate.db_bytes,
            given_to: candidate.given_to,
            retries: candidate.retries,
            swaps: candidate.swaps,
            attempt: AttemptRecord {
                since: candidate.attempt.since,
                lost_pods: candidate.attempt.lost_pods,
                crashes: candidate.attempt.crashes,
                failure: rollout.failure().cloned(),
            },
        })
    }
}

impl From<CandidateRecord> for Rollout {
    fn from(record: CandidateRecord) -> Self {
        let candidate = Candidate {
            settings: record.settings,
            origin: record.origin,
            scope: record.scope,
            db_bytes: record.db_bytes,
            given_to: record.given_to,
            retries: record.retries,
            swaps: record.swaps,
            attempt: Attempt {
                since: record.attempt.since,
                lost_pods: record.attempt.lost_pods,
                crashes: record.attempt.crashes,
            },
        };
        Rollout::unfinished(candidate, record.attempt.failure)
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct AttemptRecord {
    since: Timestamp,
    lost_pods: BTreeMap<String, u32>,
    crashes: BTreeSet<(String, Timestamp)>,
    failure: Option<CandidateFailure>,
}

/// How the cluster has fared with a change of the operator.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ProbationRecord {
    pub origin: String,
    pub template: String,
    pub since: Timestamp,
    pub is_proven: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

impl From<Updates> for UpdatesRecord {
    fn from(updates: Updates) -> Self {
        // A reader that cannot decode `settings` falls back to the hash and the restart token of the target.
        let target = updates.target().clone();
        let (pending_since, admitted) = match updates.pending {
            Pending::Nothing => (None, None),
            Pending::Waiting { since } => (Some(since), None),
            Pending::Admitted { since, template } => (Some(since), Some(template)),
        };

        UpdatesRecord {
            started: target.template,
            restart_token: target.restart_token,
            started_at: updates.started_at,
            settings: Some(SettingsRecord {
                working: updates.working,
                candidate: CandidateRecord::of(&updates.rollout),
                has_mixed_access: updates.has_mixed_access,
                deferred_quota: updates.deferred_quota,
                previous: updates.previous,
            }),
            requested: updates.requested.template,
            release: updates.requested.release,
            is_inherited: updates.requested.is_from_release,
            pending_since,
            admitted,
            probation: updates.probation.map(|probation| ProbationRecord {
                is_proven: probation.verdict == Verdict::Proven,
                failure: probation.failure().map(str::to_owned),
                origin: probation.origin,
                template: probation.template,
                since: probation.since,
            }),
        }
    }
}

impl From<UpdatesRecord> for Updates {
    fn from(record: UpdatesRecord) -> Self {
        // `settings` is missing if an earlier release wrote the record, or if it could not be decoded.
        let settings = record.settings.unwrap_or_else(|| SettingsRecord {
            working: MemberSettings {
                template: record.started,
                restart_token: record.restart_token,
                ..MemberSettings::default()
            },
            ..SettingsRecord::default()
        });

        Updates {
            working: settings.working,
            rollout: settings.candidate.map_or(Rollout::Finished, Into::into),
            has_mixed_access: settings.has_mixed_access,
            deferred_quota: settings.deferred_quota,
            previous: settings.previous,
            started_at: record.started_at,
            requested: Requested {
                template: record.requested,
                release: record.release,
                is_from_release: record.is_inherited,
            },
            pending: match (record.pending_since, record.admitted) {
                (None, _) => Pending::Nothing,
                (Some(since), None) => Pending::Waiting { since },
                (Some(since), Some(template)) => Pending::Admitted { since, template },
            },
            probation: record.probation.map(|probation| Probation {
                origin: probation.origin,
                template: probation.template,
                since: probation.since,
                verdict: match probation.failure {
                    Some(why) => Verdict::Failed(why),
                    None if probation.is_proven => Verdict::Proven,
                    None => Verdict::Open,
                },
            }),
        }
    }
}
