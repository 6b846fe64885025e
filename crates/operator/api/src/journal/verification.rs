//! The serialized form of [`Verification`].

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

use super::{member_id, member_ids, millis, moment, signed, texts, unsigned};
use planner::verification::{Difference, DifferentKeys, LastComparison, Verification};

/// What the comparisons of the members have shown.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct VerificationRecord {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last: Option<ComparisonRecord>,
    /// When the data of each member was last verified, by member id.
    pub verified: BTreeMap<String, i64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub difference: Option<DifferenceRecord>,
}

/// The last comparison.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ComparisonRecord {
    pub at: i64,
    pub generation: i64,
    pub compared: Vec<String>,
    pub failed: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// Groups of members that have different data. If it is decided, the first group has the correct data.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct DifferenceRecord {
    pub since: i64,
    pub groups: Vec<Vec<String>>,
    pub decided: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_count: Option<i64>,
    pub keys: Vec<String>,
}

impl From<&Verification> for VerificationRecord {
    fn from(known: &Verification) -> Self {
        VerificationRecord {
            last: known.last.as_ref().map(|last| ComparisonRecord {
                at: millis(last.at),
                generation: last.generation,
                compared: texts(&last.compared),
                failed: texts(&last.failed),
                problem: last.problem.clone(),
            }),
            verified: known
                .verified
                .iter()
                .map(|(id, at)| (id.to_string(), millis(*at)))
                .collect(),
            difference: known.difference.as_ref().map(|found| DifferenceRecord {
                since: millis(found.since),
                groups: found.groups.iter().map(|group| texts(group)).collect(),
                decided: found.is_decided,
                key_count: found.keys.as_ref().map(|keys| signed(keys.count)),
                keys: found.keys.clone().unwrap_or_default().first,
            }),
        }
    }
}

impl From<&VerificationRecord> for Verification {
    fn from(record: &VerificationRecord) -> Self {
        let verified = record.verified.iter();
        Verification {
            last: record.last.as_ref().map(|last| LastComparison {
                at: moment(last.at),
                generation: last.generation,
                compared: member_ids(&last.compared),
                failed: member_ids(&last.failed),
                problem: last.problem.clone(),
            }),
            verified: verified
                .filter_map(|(id, at)| Some((member_id(id)?, moment(*at))))
                .collect(),
            difference: record.difference.as_ref().map(|found| Difference {
                since: moment(found.since),
                groups: found.groups.iter().map(|group| member_ids(group)).collect(),
                is_decided: found.decided,
                keys: found.key_count.map(|count| DifferentKeys {
                    count: unsigned(count),
                    first: found.keys.clone(),
                }),
            }),
        }
    }
}
