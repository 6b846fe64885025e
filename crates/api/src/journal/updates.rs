//! The serialized form of [`Updates`].

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{millis, moment};
use planner::update::{Probation, Updates};

/// The state of a cluster's updates. Settings are identified by their hash.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct UpdatesRecord {
    pub started: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    pub restart_token: String,
    pub started_at: i64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous_image: Option<String>,
    pub requested: String,
    pub release: String,
    pub is_inherited: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending_since: Option<i64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub admitted: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub probation: Option<ProbationRecord>,
}

/// How the cluster has fared with a change of the operator.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ProbationRecord {
    pub origin: String,
    pub template: String,
    pub since: i64,
    pub is_proven: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

impl From<Updates> for UpdatesRecord {
    fn from(updates: Updates) -> Self {
        UpdatesRecord {
            started: updates.started,
            image: updates.image,
            restart_token: updates.restart_token,
            started_at: millis(updates.started_at),
            previous: updates.previous,
            previous_image: updates.previous_image,
            requested: updates.requested,
            release: updates.release,
            is_inherited: updates.is_inherited,
            pending_since: updates.pending_since.map(millis),
            admitted: updates.admitted,
            probation: updates.probation.map(|probation| ProbationRecord {
                origin: probation.origin,
                template: probation.template,
                since: millis(probation.since),
                is_proven: probation.is_proven,
                failure: probation.failure,
            }),
        }
    }
}

impl From<UpdatesRecord> for Updates {
    fn from(record: UpdatesRecord) -> Self {
        Updates {
            started: record.started,
            image: record.image,
            restart_token: record.restart_token,
            started_at: moment(record.started_at),
            previous: record.previous,
            previous_image: record.previous_image,
            requested: record.requested,
            release: record.release,
            is_inherited: record.is_inherited,
            pending_since: record.pending_since.map(moment),
            admitted: record.admitted,
            probation: record.probation.map(|probation| Probation {
                origin: probation.origin,
                template: probation.template,
                since: moment(probation.since),
                is_proven: probation.is_proven,
                failure: probation.failure,
            }),
        }
    }
}
