//! What was recovered and what is uncertain. The operator parses the JSON form.

use std::fmt;

use serde::Serialize;

use super::Log;
use crate::gotext::{human_bytes, quote};

const EXAMPLES_MAX: usize = 5;
const EXAMPLE_BYTES_MAX: usize = 100;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// Whether the snapshot provably has everything that the member had committed.
    pub complete: bool,
    pub revision: i64,
    /// The number of live keys.
    pub total_key: u64,
    /// The size of the database in bytes, without the checksum.
    pub total_size: u64,
    /// In hexadecimal; empty if unknown.
    pub cluster_id: String,
    /// The snapshot is provably the member's keyspace at this revision; 0 if it is a mixture.
    pub complete_revision: i64,
    /// Whether authentication is enabled in the snapshot.
    pub auth_enabled: bool,
    pub sources: Vec<String>,
    /// Sentences; empty if the snapshot is complete.
    pub uncertain: Vec<String>,
    /// The keys that were left out because their newest record may be damaged, with ASCII escapes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub damaged_keys: Vec<String>,
}

impl Report {
    /// Decides whether the result is complete. An incomplete one always states its consequence for authentication.
    pub(super) fn conclude(&mut self) {
        self.complete = self.uncertain.is_empty();
        if !self.complete {
            self.uncertain.push(if self.auth_enabled {
                "Authentication is enabled in the snapshot. The latest changes of users, passwords and roles may be \
                 missing."
                    .into()
            } else {
                "Authentication is disabled in the snapshot. If the cluster used it, enable it before clients can \
                 connect."
                    .into()
            });
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.complete, self.complete_revision) {
            (true, _) => writeln!(
                f,
                "Complete: the snapshot has everything that this member had committed."
            )?,
            (false, 0) => writeln!(f, "PARTIAL: the snapshot may be a mixture that the member never had.")?,
            (false, revision) => writeln!(
                f,
                "PARTIAL: the snapshot is exact at revision {revision}, but later changes may be missing."
            )?,
        }

        let cluster_id = if self.cluster_id.is_empty() {
            "unknown"
        } else {
            &self.cluster_id
        };
        writeln!(f, "Revision:   {}\nKeys:       {}", self.revision, self.total_key)?;
        writeln!(
            f,
            "Size:       {}\nCluster ID: {cluster_id}",
            human_bytes(self.total_size)
        )?;

        for (title, lines) in [
            ("Sources", &self.sources),
            ("Uncertain", &self.uncertain),
            ("Damaged keys", &self.damaged_keys),
        ] {
            if !lines.is_empty() {
                writeln!(f, "{title}:")?;
                lines.iter().try_for_each(|line| writeln!(f, "  - {line}"))?;
            }
        }
        Ok(())
    }
}

/// The first few keys, quoted.
pub(super) fn examples(mut keys: Vec<&[u8]>) -> String {
    keys.sort_unstable();
    let quoted = keys
        .iter()
        .take(EXAMPLES_MAX)
        .map(|key| quote(&key[..key.len().min(EXAMPLE_BYTES_MAX)]));
    let more = (keys.len() > EXAMPLES_MAX).then(|| "and others".to_owned());
    quoted.chain(more).collect::<Vec<_>>().join(", ")
}

/// Describes the entries after index `applied` that the member had, or may have had. `stored` is the highest index in
/// its database.
pub(super) fn missing_entries(log: &Log, applied: u64, stored: u64) -> Vec<String> {
    let mut sentences = Vec::new();
    // The database contains only committed entries, and the commit index in the log can be behind it.
    let committed = log.commit.max(stored);
    let place = |(path, offset): &(std::path::PathBuf, u64)| format!("{} at byte {offset}", path.display());

    if committed > applied {
        let cause = log
            .damage
            .first()
            .map(|first| format!(" The log is damaged in {}.", place(first)));
        sentences.push(format!(
            "The committed log entries {} to {committed} were not replayed.{}",
            applied + 1,
            cause.unwrap_or_default()
        ));
    }

    let mut reader = log.reader();
    let (first, last) = (committed.max(applied).saturating_add(1), log.last_index());
    // An unreadable entry may have been a write. Only the empty entry of a new leader is known to change nothing.
    if (first..=last).any(|index| reader.get(index).is_none_or(|entry| !entry.data.is_empty())) {
        sentences.push(format!(
            "The log entries {first} to {last} are beyond the stored commit index and were not replayed. Some of them \
             may have been acknowledged."
        ));
    }

    match log.damage.last() {
        Some(damage) if log.is_end_lost => sentences.push(format!(
            "The end of the log is torn or damaged ({}). A crash leaves this behind without loss, but acknowledged \
             writes may also be missing.",
            place(damage)
        )),
        None if log.is_end_lost => sentences.push(
            "No log entries were found, so the latest writes may be missing. Set --wal-dir if the log is elsewhere."
                .into(),
        ),
        // The log looks intact, but neither its entries nor its snapshot and commit records reach the database.
        _ if last.max(log.commit) < stored => {
            sentences.push(format!(
                "The log ends at index {last}, before the database ({stored}), so its end is lost."
            ));
        }
        _ => {}
    }
    sentences
}
