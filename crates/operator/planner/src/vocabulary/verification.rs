//! The results of comparing the members' data.

use alloc::collections::BTreeMap;
use core::fmt;
use serde::{Deserialize, Serialize};

use crate::prelude::*;
use crate::{MemberId, Timestamp};

/// The result of [`Compare`](crate::BackgroundTask::Compare).
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Comparison {
    /// The generation of the spec when the comparison started.
    pub generation: i64,
    /// The members in each group have equal data.
    pub groups: Vec<Vec<MemberId>>,
    /// The members that could not be compared.
    pub failed: Vec<MemberId>,
    /// Why the first of them could not be compared.
    pub problem: Option<String>,
    /// `None` if the keys were not read from every group.
    pub keys: Option<DifferentKeys>,
}

/// The current keys in which copies of the data differ.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DifferentKeys {
    pub count: u64,
    /// The first ones, escaped and shortened.
    pub first: Vec<String>,
}

impl DifferentKeys {
    const SHOWN_MAX: usize = 10;
    const KEY_BYTES_MAX: usize = 200;

    pub fn add(&mut self, key: &[u8]) {
        self.count += 1;
        if self.first.len() < Self::SHOWN_MAX {
            let text = match core::str::from_utf8(key) {
                Ok(text) => format!("{text:?}"),
                Err(_) => format!("\"{}\"", key.escape_ascii()),
            };
            self.first.push(crate::cause::abridge(&text, Self::KEY_BYTES_MAX));
        }
    }
}

impl fmt::Display for DifferentKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = self.first.join(", ");
        match (self.count, self.count.saturating_sub(self.first.len() as u64)) {
            (0, _) => f.write_str("old revisions, but not in any current key"),
            (1, _) => write!(f, "the key {shown}"),
            (_, 0) => write!(f, "the keys {shown}"),
            (_, more) => write!(f, "the keys {shown} and {more} more"),
        }
    }
}

/// What the comparisons have shown so far. It is part of the journal.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Verification {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last: Option<LastComparison>,
    /// When each member last agreed with another one. For a single voter, when it last verified its checksums.
    pub verified: BTreeMap<MemberId, Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub difference: Option<Difference>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LastComparison {
    pub at: Timestamp,
    pub generation: i64,
    pub compared: Vec<MemberId>,
    pub failed: Vec<MemberId>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// Listed members that have different data.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Difference {
    /// When it was first found. The annotation `quorate.dev/trust` names this time, so that it cannot decide a later
    /// difference.
    pub since: Timestamp,
    /// At least two groups of members with equal data.
    pub groups: Vec<Vec<MemberId>>,
    /// The first group has the correct data. Otherwise it is unknown which one has.
    #[serde(rename = "decided")]
    pub is_decided: bool,
    /// The number of keys that differ, if it is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_count: Option<u64>,
    /// See [`DifferentKeys::first`].
    pub keys: Vec<String>,
}

impl Difference {
    pub(crate) fn different_keys(&self) -> Option<DifferentKeys> {
        let (count, first) = (self.key_count?, self.keys.clone());
        Some(DifferentKeys { count, first })
    }

    pub(crate) fn token(&self) -> String {
        (self.since.0 / 1000).to_string()
    }
}

impl Verification {
    pub fn verified_at(&self, id: MemberId) -> Option<Timestamp> {
        self.verified.get(&id).copied()
    }

    /// Whether independent members or the user have decided against the data of this member.
    pub fn is_damaged(&self, id: MemberId) -> bool {
        let decided = self.difference.iter().filter(|difference| difference.is_decided);
        let mut damaged = decided.flat_map(|difference| difference.groups.iter().skip(1));
        damaged.any(|group| group.contains(&id))
    }

    /// The members that have different data, while it is unknown whose is correct.
    pub fn undecided_members(&self) -> Vec<MemberId> {
        let undecided = self.difference.iter().filter(|found| !found.is_decided);
        undecided.flat_map(|found| found.groups.concat()).collect()
    }

    pub fn is_undecided(&self) -> bool {
        self.difference.as_ref().is_some_and(|found| !found.is_decided)
    }
}
