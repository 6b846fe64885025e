//! Copies and reports the record entries and volume annotations that cannot be read completely.
//!
//! Invariant: a copy is stored in the same object as its original, no later than the write that replaces the original.

use super::VolumeRecord;
use crate::api::convert::Accepted;
use crate::api::journal::JournalRecord;
use crate::api::keys::{CLUSTER_UID, UNREADABLE_VOLUME, VOLUME};
use crate::api::stored::{self, Unreadable};
use crate::operator::reconciler::volume::VolumeState;
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim};
use kube::ResourceExt;
use std::collections::BTreeMap;

const COPY_SUFFIX: &str = ".unreadable";
/// The API server rejects a ConfigMap with more than 1 MiB of data.
const RECORD_BYTES_MAX: usize = 1_000_000;

/// The last unreadable value of each entry in a record.
#[derive(Debug, Clone, Default)]
pub struct UnreadableEntries {
    copies: BTreeMap<String, String>,
    /// One message for each copy that is not stored yet.
    pub warnings: Vec<String>,
}

impl UnreadableEntries {
    pub(super) fn of(record: &ConfigMap) -> UnreadableEntries {
        let mut entries = UnreadableEntries::default();
        for (key, text) in record.data.iter().flatten() {
            if key.ends_with(COPY_SUFFIX) {
                entries.copies.entry(key.clone()).or_insert_with(|| text.clone());
            } else if let Err(cause) = check_entry(key, text.as_bytes()) {
                entries.copies.insert(format!("{key}{COPY_SUFFIX}"), text.clone());
                entries.warnings.push(format!(
                    "the key {key} of ConfigMap {} {cause}: the operator continues with what it can read; \
                     inspect the original in the key {key}{COPY_SUFFIX}",
                    record.name_any()
                ));
            }
        }
        entries
    }

    /// Truncates copies that do not fit, because the operator takes no step while it cannot write the record.
    pub(super) fn add_to(&self, data: &mut BTreeMap<String, String>) {
        for (key, text) in &self.copies {
            let room = RECORD_BYTES_MAX.saturating_sub(data.values().map(String::len).sum());
            data.insert(key.clone(), text[..text.floor_char_boundary(room)].to_owned());
        }
    }
}

fn check_entry(key: &str, content: &[u8]) -> Result<(), Unreadable> {
    match key {
        "journal" => JournalRecord::check(content),
        "volumes" => stored::check::<BTreeMap<String, VolumeRecord>>(content),
        "spec" => stored::check::<Accepted>(content),
        _ => Ok(()),
    }
}

/// Why the state on a claim of this cluster cannot be read, unless it has been copied already.
pub fn uncopied_state(claim: &PersistentVolumeClaim, cluster_uid: &str) -> Option<Unreadable> {
    let annotations = claim.annotations();
    let state = annotations.get(VOLUME)?;
    if annotations.get(CLUSTER_UID)? != cluster_uid || annotations.get(UNREADABLE_VOLUME) == Some(state) {
        return None;
    }
    stored::check::<VolumeState>(state.as_bytes()).err()
}
