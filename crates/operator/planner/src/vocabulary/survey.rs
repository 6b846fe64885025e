//! A *survey* is a job that asks one store one question. Its result is kept in the journal, so a restarted operator and
//! a preview plan from the same facts.
//!
//! A survey's *input hash* covers its question, and the events that make earlier results stale.

use core::time::Duration;
use serde::{Deserialize, Serialize};

use crate::Timestamp;
use crate::backups::continuous::Target;
use crate::backups::resolver::{BackupRef, Inventory, KnownStore, Question, Reading, Request, Subject};
use crate::ids::short_hash;
use crate::prelude::*;

/// The newest backups whose keys a survey gets, in case it may not list the store.
const KNOWN_KEYS_MAX: usize = 8;

/// What is known of the stores of a cluster, besides the results in the journal.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Stores {
    pub known: Vec<KnownStore>,
    /// The names that stand for a policy. Its object may be gone while its backups exist.
    pub policies: Vec<String>,
    /// The names of the single backups, whether they have completed or not.
    pub singles: Vec<String>,
    /// By [`SurveyJob::id`].
    pub progress: Vec<(String, Progress)>,
    pub intervals: Intervals,
    /// Identifies the Kubernetes cluster, or the host and the path of a local directory. `None` if that is unknown.
    pub site: Option<String>,
}

/// How often a runtime can afford to read a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Intervals {
    /// The first pause after a failure, or while a restore waits. It doubles up to three times.
    pub retry: Duration,
    /// The pause while all is well.
    pub routine: Duration,
}

impl Default for Intervals {
    /// For surveys that run in pods.
    fn default() -> Intervals {
        Intervals {
            retry: Duration::from_secs(15),
            routine: Duration::from_secs(900),
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub enum Progress {
    /// The job cannot start for now, for this reason.
    Blocked(String),
    Ended(Outcome),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Outcome {
    Read(Inventory),
    Failed(String),
}

impl Outcome {
    pub(crate) fn is_complete(&self) -> bool {
        matches!(self, Outcome::Read(inventory) if inventory.incomplete.is_none())
    }

    pub fn reading(&self) -> Reading<'_> {
        match self {
            Outcome::Read(inventory) => Reading::Read(inventory),
            Outcome::Failed(cause) => Reading::Failed(cause),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Purpose {
    /// The conditions about backups. This survey also records the restores of the cluster in the store.
    Status,
    /// A bootstrap or a recovery.
    Recovery,
    /// The request in the annotation `quorate.dev/restore`.
    Rollback,
}

/// A survey that must be running. The runtime stops all others.
#[derive(Clone, Debug, PartialEq)]
pub struct SurveyJob {
    /// Differs from that of every earlier survey.
    pub id: String,
    /// See [`KnownStore::id`].
    pub store: String,
    pub purpose: Purpose,
    pub question: Question,
}

/// The surveys of one store for one purpose, as the journal keeps them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Survey {
    pub store: String,
    pub purpose: Purpose,
    /// Hash of the current question, and of the events that make earlier answers to it stale.
    #[serde(rename = "basis")]
    pub input_hash: String,
    /// The [`KnownStore::version`] for which the last survey started.
    #[serde(default)]
    pub version: String,
    /// When the last survey started.
    pub started: Timestamp,
    pub is_running: bool,
    /// How many surveys have started with this input hash since the last one that needed no retry.
    pub count: u32,
    pub last: Option<Finding>,
    /// The job of the running survey cannot start.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub is_blocked: bool,
    /// When the store was last read after a failure, or its job was no longer blocked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovered: Option<Timestamp>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Finding {
    #[serde(rename = "basis")]
    pub input_hash: String,
    #[serde(default)]
    pub version: String,
    pub at: Timestamp,
    pub outcome: Outcome,
}

impl Survey {
    pub(crate) fn failed_at(&self) -> Option<Timestamp> {
        let last = self.last.as_ref()?;
        matches!(last.outcome, Outcome::Failed(_)).then_some(last.at)
    }

    pub(crate) fn id(&self) -> String {
        short_hash(&format!(
            "{} {:?} {} {}",
            self.store, self.purpose, self.input_hash, self.started.0
        ))
    }
}

impl Stores {
    /// What the name of an `EtcdBackup` requests. A policy stands for the state of its cluster, in any of its stores.
    pub fn request(&self, name: &str, target: Option<Target>) -> Request {
        if self.policies.iter().any(|policy| policy == name) {
            return Request::State(target.unwrap_or(Target::Latest));
        }
        let mut stored = self.known.iter().flat_map(|store| &store.backups);
        let backup = match stored.find(|backup| backup.snapshot.backup == name) {
            Some(backup) => BackupRef::Stored(backup.snapshot.clone()),
            None => BackupRef::Name(name.to_owned()),
        };
        Request::Backup { backup, replay: target }
    }

    pub(crate) fn has_object(&self, name: &str) -> bool {
        self.policies.iter().chain(&self.singles).any(|known| known == name)
    }

    pub(crate) fn name_of(&self, id: &str) -> &str {
        let store = self.known.iter().find(|store| store.id == id);
        store.map_or("a store that is no longer known", |store| &store.name)
    }
}

impl KnownStore {
    /// The question that reads this store for a request.
    pub fn question(&self, subject: &Subject, request: &Request) -> Question {
        let newest = self.backups.iter().rev().take(KNOWN_KEYS_MAX);
        Question {
            cluster: self.cluster.clone(),
            scope: self.scope,
            subject: subject.clone(),
            request: request.clone(),
            defects: self.defects().collect(),
            known_keys: newest.map(|backup| backup.snapshot.key.clone()).collect(),
            records_links: false,
            lists_parts: false,
        }
    }
}
