//! The input of the resolver: what a store is asked, and the facts that it reports. Both are passed to and from pods as
//! JSON.
//!
//! Invariant: an inventory describes each branch separately. It never says which branch is the right one.

use crate::backups::backup::{Fingerprint, Parent};
use crate::backups::continuous::{Target, Window};
use crate::prelude::*;
use crate::{ClusterId, Timestamp};
use alloc::collections::BTreeSet;
use core::fmt;
use serde::{Deserialize, Serialize};

/// What is to be restored.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Request {
    /// The latest state, a time or a revision, from whichever store has it.
    State(Target),
    /// One snapshot. With `replay`, the archive is replayed on top of it.
    Backup { backup: BackupRef, replay: Option<Target> },
}

impl Request {
    pub const LATEST: Request = Request::State(Target::Latest);

    pub fn target(&self) -> Option<Target> {
        match self {
            Request::State(target) => Some(*target),
            Request::Backup { replay, .. } => *replay,
        }
    }
}

impl Default for Request {
    fn default() -> Request {
        Request::LATEST
    }
}

/// Identifies one snapshot.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum BackupRef {
    /// The exact name of an `EtcdBackup` whose status is lost.
    Name(String),
    /// The snapshot that the status of an `EtcdBackup` describes, or a copy of it.
    Stored(Snapshot),
    /// The key of an object, which does not need a manifest.
    Key(String),
}

impl fmt::Display for BackupRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            BackupRef::Name(name) | BackupRef::Key(name) => f.write_str(name),
            BackupRef::Stored(snapshot) => f.write_str(&snapshot.backup),
        }
    }
}

/// The cluster that data is resolved for.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Subject {
    Known(Identity),
    /// A cluster without a record.
    New {
        /// A cluster id that the user has chosen.
        anchor: Option<ClusterId>,
        /// Set if the cluster asks only for its own earlier data, which is that of this namespace.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        namespace: Option<String>,
    },
}

impl Default for Subject {
    fn default() -> Subject {
        Subject::chosen(None)
    }
}

impl Subject {
    /// A cluster without a record that accepts the data of any namespace.
    pub fn chosen(anchor: Option<ClusterId>) -> Subject {
        Subject::New {
            anchor,
            namespace: None,
        }
    }

    /// A cluster without a record that looks for its own earlier data.
    pub fn returning_to(namespace: &str) -> Subject {
        Subject::New {
            anchor: None,
            namespace: Some(namespace.to_owned()),
        }
    }

    /// The cluster id that a user has chosen.
    pub fn anchor(&self) -> Option<ClusterId> {
        match self {
            Subject::New { anchor, .. } => *anchor,
            Subject::Known(_) => None,
        }
    }

    pub fn namespace(&self) -> Option<&str> {
        match self {
            Subject::New { namespace, .. } => namespace.as_deref(),
            Subject::Known(_) => None,
        }
    }
}

/// What the record of a cluster says about its data.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Identity {
    pub cluster_id: ClusterId,
    /// UID of the EtcdCluster. External and adopted clusters have none, because their data is older than their object.
    pub uid: Option<String>,
    /// Its most recent restores and recoveries, oldest first.
    pub links: Vec<Link>,
}

/// One restore or recovery: the branch that it started, and where that branch left its parent.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Link {
    pub cluster_id: ClusterId,
    pub parent: Parent,
    /// When the branch first served clients, if that is known.
    pub at: Option<Timestamp>,
}

/// The directories of a location that count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Scope {
    /// The directory with the name of [`Question::cluster`].
    #[default]
    Cluster,
    /// That directory and the location itself, which a user may have pointed at the directory of a cluster.
    ClusterOrLocation,
    /// The location and the directories directly in it.
    Children,
    Everything,
}

/// What a survey asks one store.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Question {
    /// The name under which the backups are stored.
    pub cluster: String,
    pub scope: Scope,
    pub subject: Subject,
    pub request: Request,
    /// Objects that are known to be unusable.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub defects: Vec<Defect>,
    /// Keys of snapshots that can be read even if the credentials do not allow a listing.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub known_keys: Vec<String>,
    /// The survey first stores the links of the subject that the store lacks.
    pub records_links: bool,
    /// The inventory includes [`Branch::parts`].
    pub lists_parts: bool,
}

/// An object that cannot be used.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Defect {
    pub key: String,
    pub cause: String,
}

/// What one store holds, as far as a question needs it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Inventory {
    /// Whether any object is in the scope, usable or not.
    pub has_objects: bool,
    pub branches: Vec<Branch>,
    /// Set if the location is a path, and that has turned out to be one file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub only_key: Option<String>,
    /// The requested object, if it exists and has no manifest.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file: Option<Box<Snapshot>>,
    /// Why a part of the store could not be read. A later survey may find more.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub incomplete: Option<String>,
    /// The newest manifests that are damaged.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub damaged: Vec<DamagedManifest>,
    /// Why objects were not used, for refusals.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub remarks: Vec<String>,
    /// The highest revision of the unencrypted objects that were ignored, because anyone who can write to the store can
    /// forge them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unencrypted_revision: Option<i64>,
    /// Why the links of the subject could not be stored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unrecorded: Option<String>,
    /// Describes an object that only the version listing has, although it is not deleted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub omission: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DamagedManifest {
    pub defect: Defect,
    /// When the store received the snapshot, by the store's clock. The snapshot holds no later data.
    pub stored: Option<Timestamp>,
}

/// What a store holds of one cluster id.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Branch {
    pub id: ClusterId,
    /// Name of the cluster.
    pub cluster: String,
    /// That of its newest snapshot that names one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uid: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub parent: Option<Parent>,
    /// The cluster is known to have had this id between these times.
    pub from: Timestamp,
    pub to: Timestamp,
    /// The highest revision in any object. It is 0 if only the link is stored.
    pub last_revision: i64,
    /// The highest revision in segments and verified snapshots, whether they are usable or not.
    pub verified_revision: i64,
    pub has_snapshots: bool,
    /// Identifies the last segments of its timelines, if it has an archive.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub archive_end: Option<String>,
    /// Where it has run, as far as its backups and archives record that. See [`crate::survey::Stores::site`].
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub sites: BTreeSet<String>,
    /// It has usable snapshots, but only as the versions of deleted objects.
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    pub is_deleted: bool,
    /// Describes the newest verified snapshot, for a list of choices.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub newest: Option<Summary>,
    /// The ways to what was requested. For the latest state, they lead to the end of the branch, and as close as
    /// possible to each revision at which another branch has left it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<Route>,
    /// The windows next to a time or a revision that the branch does not have.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nearest: Vec<Window>,
    /// One for each usable snapshot.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub parts: Vec<Part>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub doubt: Option<Doubt>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Summary {
    pub key: String,
    pub taken: Timestamp,
    pub keys: u64,
    pub bytes: u64,
}

/// Why the end of a branch may not be its latest state.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Doubt {
    /// The cluster may have kept its id when it was restored by hand, because a lower revision has a later time.
    WentBack { revision: i64, since: Timestamp },
    /// The same for a cluster that gets a new id with every restore. Only the time can be wrong.
    WrongClock { revision: i64, time: Timestamp },
    /// The replay from one revision differs from the snapshot of another, which no second member has confirmed.
    Disproved { from: i64, to: i64 },
}

/// A snapshot in a store.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Snapshot {
    pub key: String,
    /// Name of its `EtcdBackup`.
    pub backup: String,
    /// `None` for a file that another tool has written.
    pub fingerprint: Option<Fingerprint>,
    pub revision: i64,
    pub taken: Timestamp,
    pub keys: u64,
    pub is_encrypted: bool,
    /// A second member had the same hash.
    pub is_confirmed: bool,
    /// It contains the log up to this index. Earlier releases did not record it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub raft_index: Option<u64>,
}

/// The objects that lead to a revision.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Route {
    pub snapshot: Snapshot,
    /// The directory of the segments between the snapshot and the revision. Merges rename segments, so they are not
    /// listed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeline: Option<String>,
    pub revision: i64,
    /// Unencrypted segments must not be used.
    pub is_encrypted_only: bool,
    /// The last revision that comes from an unencrypted segment, although the store has a key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unencrypted_until: Option<i64>,
    /// For a time: the revisions a few seconds before and after it. Clocks that agree give ranges that overlap.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub around: Option<(i64, i64)>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<Note>,
}

impl Route {
    pub fn to_snapshot(snapshot: Snapshot) -> Route {
        Route {
            revision: snapshot.revision,
            snapshot,
            ..Route::default()
        }
    }
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Snapshot {
            backup,
            revision,
            taken,
            ..
        } = &self.snapshot;
        match self.timeline {
            Some(_) => write!(f, "the archive, on top of backup {backup} (revision {revision})")?,
            None => write!(f, "backup {backup}, taken {}", taken.exact())?,
        }
        self.notes.iter().try_for_each(|note| write!(f, "; {note}"))
    }
}

/// What a user should know about a route.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Note {
    UsersChangedAt(Timestamp),
    UsersChangedBeforeTarget,
    SnapshotAfterTarget,
    /// The target is after the last segment, in which the cluster was idle at this time.
    IdleSince(Timestamp),
    GapAfter(i64),
    /// The recorder's clock jumped when it showed this time.
    ClockChanged(Timestamp),
    /// Some of the objects were deleted from a bucket with versioning.
    Hidden,
    NearestEarlier(Target, Timestamp),
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Note::UsersChangedAt(time) => {
                write!(
                    f,
                    "users and roles are those of the snapshot; they changed at {}",
                    time.exact()
                )
            }
            Note::UsersChangedBeforeTarget => {
                f.write_str("users and roles are those of the snapshot; they changed before the target")
            }
            Note::SnapshotAfterTarget => {
                f.write_str("users, roles and leases are those of the snapshot, which was taken after the target")
            }
            Note::IdleSince(time) => {
                write!(
                    f,
                    "the cluster was idle at {}, and the archive has no later write",
                    time.exact()
                )
            }
            Note::ClockChanged(time) => write!(
                f,
                "warning: the recorder's clock jumped after {}, so it may have been wrong at the target",
                time.exact()
            ),
            Note::Hidden => f.write_str("deleted objects are read from their last versions"),
            Note::GapAfter(revision) => write!(f, "warning: the archive has a gap after revision {revision}"),
            Note::NearestEarlier(target, time) => {
                write!(
                    f,
                    "{target} is not stored, so this is the nearest earlier state, of {}",
                    time.exact()
                )
            }
        }
    }
}

/// The history that can be read from one snapshot and the segments after it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Part {
    pub route: Route,
    /// The snapshot has every revision since its compaction.
    pub first_revision: i64,
    /// The last time at which the cluster had the revision of the route.
    pub to: Timestamp,
}
