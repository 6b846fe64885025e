//! The output of the resolver: a plan, or a refusal with the choices.
//!
//! A plan names the store, the snapshot, the timeline and the final revision. It does not list segments, because merges
//! rename them.

use super::inventory::Route;
use crate::backups::continuous::Target;
use crate::cause::abridge;
use crate::prelude::*;
use crate::{ClusterId, LineageLabel, Timestamp};
use core::fmt;
use serde::{Deserialize, Serialize};

/// A cause must leave room for the rest of a status message.
const CAUSE_BYTES_MAX: usize = 400;

/// Everything that a restore job needs. The job chooses nothing.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RestorePlan {
    /// See [`super::KnownStore::id`].
    pub store: String,
    pub route: Route,
    /// The branch that is restored. `None` for a file that another tool has written.
    pub cluster_id: Option<ClusterId>,
    /// The label of the lineage, which the restored cluster records.
    pub lineage: LineageLabel,
    /// The highest revision that any source has of the lineage. The restored cluster continues above it.
    pub highest_revision: i64,
    /// What the stores hold beyond the plan, and which of them were not read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

impl RestorePlan {
    /// Identifies the state, whichever store and snapshot lead to it.
    pub fn state(&self) -> String {
        match self.cluster_id {
            Some(id) => format!("{id}@{}", self.route.revision),
            None => self.lineage.to_string(),
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct Resolution {
    pub choice: Choice,
    /// Why the choice may not be the newest state that was stored.
    pub caveats: Vec<Caveat>,
    /// The stores that were not read, and may hold a better choice.
    pub unread: Vec<Unread>,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Choice {
    /// No store has more than the survivor.
    Survivor,
    Backup(Box<RestorePlan>),
}

/// A store whose content is unknown.
#[derive(Clone, Debug, PartialEq)]
pub struct Unread {
    pub store: String,
    /// `None` while the store is being read.
    pub cause: Option<String>,
    /// A revision beyond the choice that the store had when it was last seen.
    pub newer_revision: Option<i64>,
}

impl fmt::Display for Unread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.cause {
            Some(cause) => write!(f, "{} cannot be read ({})", self.store, abridge(cause, CAUSE_BYTES_MAX))?,
            None => write!(f, "{} has not been read yet", self.store)?,
        }
        match self.newer_revision {
            Some(revision) => write!(f, ", and it had revision {revision}"),
            None => Ok(()),
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub enum Caveat {
    /// A revision was stored, but the usable objects do not lead to it.
    Unreachable {
        revision: i64,
        reached: i64,
        causes: Vec<String>,
    },
    /// The cluster was restored to a revision that no store has.
    ParentMissing {
        revision: i64,
        reached: i64,
    },
    /// It is unknown whether the branch after this one was a rollback.
    UnknownCut {
        cluster_id: ClusterId,
    },
    /// A manifest is damaged, and nothing shows that its backup is older than the chosen state.
    NewerManifestDamaged {
        cause: String,
    },
    WentBack {
        revision: i64,
        since: Timestamp,
    },
    /// An object has a later time than one with a higher revision.
    WrongClock {
        revision: i64,
        time: Timestamp,
    },
    Disproved {
        from: i64,
        to: i64,
    },
    /// Only objects that are not verified, or not encrypted although there is a key, have this revision.
    Untrusted {
        revision: i64,
    },
    /// The plan uses unencrypted data although its store has a key, and nothing in Kubernetes vouches for that data.
    Unencrypted,
    /// A manifest is damaged, but the store received its backup before the chosen state.
    ManifestDamaged {
        key: String,
    },
    /// A cluster that was restored from this lineage has stored writes of its own.
    Descendant {
        cluster_id: ClusterId,
        revision: i64,
        store: String,
    },
    /// The named backup was taken from another cluster.
    Foreign,
    /// The target is in the cluster that this one was restored from, which seems to have kept running.
    OriginContinued,
}

impl Caveat {
    /// Whether the choice is not the latest state, or may be wrong. The other caveats are warnings.
    pub fn is_serious(&self) -> bool {
        !matches!(
            self,
            Caveat::Untrusted { .. } | Caveat::ManifestDamaged { .. } | Caveat::WrongClock { .. }
        )
    }
}

impl fmt::Display for Caveat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Caveat::Unreachable {
                revision,
                reached,
                causes,
            } => {
                write!(
                    f,
                    "revision {revision} was backed up, but only revision {reached} can be reached"
                )?;
                causes
                    .iter()
                    .try_for_each(|cause| write!(f, " ({})", abridge(cause, CAUSE_BYTES_MAX)))
            }
            Caveat::ParentMissing { revision, reached } => write!(
                f,
                "the cluster continued from revision {revision} and has had no verified snapshot since, but only \
                 revision {reached} can be reached"
            ),
            Caveat::UnknownCut { cluster_id } => write!(
                f,
                "the cluster has had no verified snapshot since it had the id {cluster_id}, and a rollback may have \
                 discarded that state"
            ),
            Caveat::NewerManifestDamaged { cause } => {
                write!(
                    f,
                    "a backup that may be newer cannot be read: {}",
                    abridge(cause, CAUSE_BYTES_MAX)
                )
            }
            Caveat::WentBack { revision, since } => write!(
                f,
                "the cluster went back to revision {revision} by {}, unless a clock was wrong",
                since.exact()
            ),
            Caveat::WrongClock { revision, time } => write!(
                f,
                "the backup of revision {revision} has the time {}, which is later than that of higher revisions: \
                 synchronize the clocks of the nodes",
                time.exact()
            ),
            Caveat::Disproved { from, to } => write!(
                f,
                "the archive contradicts the snapshot of revision {to}, and no second member has confirmed the data, \
                 so it may be corrupt after revision {from}"
            ),
            Caveat::Untrusted { revision } => write!(
                f,
                "the store has newer data, up to revision {revision}, which is not verified or not encrypted"
            ),
            Caveat::Unencrypted => f.write_str(
                "the data is not encrypted although a key is given, so anyone who can write to the store may have \
                 written it",
            ),
            Caveat::ManifestDamaged { key } => write!(
                f,
                "the manifest of {key} cannot be read; the store lists that backup as older"
            ),
            Caveat::Descendant {
                cluster_id,
                revision,
                store,
            } => write!(
                f,
                "a cluster was restored from this data before, and {store} has its later writes, up to revision \
                 {revision} of cluster id {cluster_id}"
            ),
            Caveat::Foreign => f.write_str("the backup was taken from another cluster with this name"),
            Caveat::OriginContinued => f.write_str(
                "the target is from the cluster that this one was restored from, and may have been written after \
                 that restore",
            ),
        }
    }
}

/// Why nothing is restored. The messages name the choices, or the target that can be reached instead.
#[derive(Clone, Debug, PartialEq)]
pub struct Refusal {
    pub cause: RefusalCause,
    /// Why objects were not used.
    pub remarks: Vec<String>,
    pub unread: Vec<Unread>,
}

#[derive(Clone, Debug, PartialEq)]
pub enum RefusalCause {
    /// Every store was read, and none holds any object of the cluster.
    Empty,
    NoUsableBackup,
    /// No usable backup descends to a cluster with a record, but there are others.
    OnlyOtherClusters {
        choices: Vec<String>,
    },
    /// Only the cluster's own stores have data, and the restore names others.
    OnlyInOwnStores,
    UnknownClusterId {
        id: ClusterId,
        choices: Vec<String>,
    },
    SeveralClusters {
        count: usize,
        choices: Vec<String>,
    },
    Forked {
        sides: Vec<String>,
    },
    /// The data that a returning cluster finds belongs to another namespace, or was continued there.
    OtherNamespace {
        choices: Vec<String>,
    },
    NoSuchBackup {
        name: String,
    },
    SeveralBackups {
        name: String,
        choices: Vec<String>,
    },
    /// The latest state cannot be restored without a decision. `reached` can be.
    Incomplete {
        caveat: Caveat,
        reached: i64,
    },
    /// A wrong clock has given several revisions the same time.
    AmbiguousTime {
        target: Target,
        revisions: Vec<i64>,
    },
    /// `explanation` names the nearest targets.
    OutsideWindows {
        target: Target,
        explanation: String,
    },
}

impl fmt::Display for RefusalCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RefusalCause::Empty => f.write_str("no matching verified backup was found"),
            RefusalCause::NoUsableBackup => f.write_str("there is no usable verified backup"),
            RefusalCause::OnlyOtherClusters { choices } => write!(
                f,
                "there is no usable verified backup of this cluster. Those of other clusters with its name are \
                 restored only if you name one: {}",
                choices.join("; ")
            ),
            RefusalCause::OnlyInOwnStores => f.write_str(
                "the source has no backup, but the cluster's own stores hold data: name its own policy in \
                 restore.backupRef, or delete that data",
            ),
            RefusalCause::UnknownClusterId { id, choices } => {
                write!(f, "no matching verified backup was found for cluster id {id}")?;
                choices.iter().try_for_each(|choice| write!(f, "; there is {choice}"))
            }
            RefusalCause::SeveralClusters { count, choices } => write!(
                f,
                "there are backups of several clusters ({count}). Choose one with restore.clusterID or --cluster-id, \
                 or name its key or path: {}",
                choices.join("; ")
            ),
            RefusalCause::Forked { sides } => write!(
                f,
                "the lineage has forked, because several clusters have continued it. Choose one with \
                 restore.clusterID or --cluster-id: {}",
                sides.join("; ")
            ),
            RefusalCause::OtherNamespace { choices } => write!(
                f,
                "the store has backups of a cluster with this name in another namespace. To restore one of these, set \
                 restore.clusterID: {}. If it has continued this cluster's data, also set restore.target to get the state \
                 before that. For a separate cluster, give the policy its own prefix",
                choices.join("; ")
            ),
            RefusalCause::NoSuchBackup { name } => write!(f, "no usable backup {name} of this cluster was found"),
            RefusalCause::SeveralBackups { name, choices } => write!(
                f,
                "several backups have the name {name}. Choose one with restore.clusterID, or name its key or path: {}",
                choices.join("; ")
            ),
            RefusalCause::Incomplete {
                caveat: caveat @ Caveat::WentBack { .. },
                reached,
            } => write!(
                f,
                "{caveat}: set a time as the target, name a backup, or set the target to revision {reached}"
            ),
            RefusalCause::Incomplete {
                caveat: caveat @ Caveat::Disproved { from, .. },
                reached,
            } => write!(
                f,
                "{caveat}. Set the target to revision {from}, or to revision {reached} to accept the data of the \
                 snapshot"
            ),
            RefusalCause::Incomplete { caveat, reached } => {
                write!(f, "{caveat}. To accept that loss, set the target to revision {reached}")
            }
            RefusalCause::AmbiguousTime { target, revisions } => write!(
                f,
                "{target} was recorded more than once, because a recorder's clock was wrong. Set the target to \
                 revision {}",
                Vec::from_iter(revisions.iter().map(ToString::to_string)).join(" or ")
            ),
            RefusalCause::OutsideWindows { explanation, .. } => f.write_str(explanation),
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cause = self.cause.to_string();
        // An unread store may be the whole explanation.
        let mut sentences: Vec<String> = self.unread.iter().map(ToString::to_string).collect();
        if sentences.is_empty() || self.cause != RefusalCause::NoUsableBackup {
            sentences.insert(0, cause.clone());
        }
        let remarks = self.remarks.iter().map(|remark| abridge(remark, CAUSE_BYTES_MAX));
        sentences.extend(remarks.filter(|remark| !cause.contains(remark)));
        f.write_str(&sentences.join(". "))
    }
}

impl core::error::Error for Refusal {}
