//! The stores of a cluster, and what the status of its `EtcdBackup`s claims about their content.
//!
//! Previews use those claims in place of a survey, and restore nothing.

use super::inventory::{BackupRef, Branch, Defect, Inventory, Request, Route, Scope, Snapshot};
use crate::backups::continuous::{Target, Window};
use crate::cause::abridge;
use crate::prelude::*;
use crate::{ClusterId, Timestamp};
use alloc::collections::BTreeMap;

/// Defects are passed to a pod in one argument, which Linux limits to 128 KiB.
const DEFECTS_MAX: usize = 32;
const DEFECT_BYTES_MAX: usize = 600;

/// One directory in a bucket or on a volume, with one encryption Secret.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct KnownStore {
    /// Stays the same when the credentials change.
    pub id: String,
    /// For messages, such as `the store of EtcdBackup daily`.
    pub name: String,
    /// The name under which the backups are stored.
    pub cluster: String,
    pub scope: Scope,
    /// The only object, if the location has a key.
    pub key: Option<String>,
    /// It is opened with an encryption key, so its unencrypted objects may be forged.
    pub has_key: bool,
    /// `bootstrap.restore` names it.
    pub is_origin: bool,
    /// An `EtcdBackup` of the cluster has it as its destination.
    pub is_own: bool,
    /// Only suspended policies that have never run name it. The cluster may be a drill, and the store that of the
    /// original, whose rebuild would follow anything that the drill writes there.
    pub is_read_only: bool,
    /// The policies that write to it now.
    pub policies: Vec<String>,
    /// It cannot hold a higher revision of the cluster, because nothing writes to it any more.
    pub revision_max: Option<i64>,
    /// Changes with the credentials, with a requested check, and when a recorder starts or stops working.
    pub version: String,
    /// The completed backups that have an `EtcdBackup`, oldest first.
    pub backups: Vec<StoredBackup>,
    /// What its recorders have last reported.
    pub windows: Vec<Window>,
    /// The highest revision that a recorder holds for it, and could not upload yet.
    pub queued_revision: Option<i64>,
}

/// What the status of an `EtcdBackup` says about its snapshot.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StoredBackup {
    pub snapshot: Snapshot,
    pub cluster_id: ClusterId,
    pub is_verified: bool,
    /// Why the last check has found it unusable.
    pub defect: Option<String>,
    pub checked: Option<Timestamp>,
}

impl KnownStore {
    /// Whether the cluster's restores are recorded in it.
    pub(crate) fn keeps_links(&self) -> bool {
        self.is_own && !self.is_read_only
    }

    /// The newest snapshots that a check has found unusable. A restore that reaches an older one finds its defect
    /// itself.
    pub fn defects(&self) -> impl Iterator<Item = Defect> {
        let unusable = self
            .backups
            .iter()
            .filter_map(|backup| Some((&backup.snapshot, backup.defect.as_ref()?)));
        let older = unusable.clone().count().saturating_sub(DEFECTS_MAX);
        unusable.skip(older).map(|(snapshot, defect)| Defect {
            key: snapshot.key.clone(),
            cause: format!(
                "Backup {} is unusable: {}",
                snapshot.backup,
                abridge(defect, DEFECT_BYTES_MAX)
            ),
        })
    }

    /// The highest revision of a branch that the store has held or is about to get, according to the status.
    pub fn claimed_revision(&self, id: ClusterId) -> Option<i64> {
        let backups = self
            .backups
            .iter()
            .filter(|backup| backup.cluster_id == id && backup.is_verified);
        let windows = self.windows.iter().filter(|window| window.cluster_id == Some(id));
        let revisions = backups.map(|backup| backup.snapshot.revision);
        revisions
            .chain(windows.map(|window| window.last))
            .chain(self.queued_revision)
            .max()
    }

    /// The inventory that the status suggests. It serves previews, and the status until the store has been read.
    /// Nothing is restored from it. A route to a time has the last revision of its window, because only the store knows
    /// the exact one.
    pub fn claims(&self, request: &Request) -> Inventory {
        let mut branches: BTreeMap<ClusterId, Branch> = BTreeMap::new();
        let mut windows = self.windows.clone();
        let mut by_revision: BTreeMap<i64, Vec<&StoredBackup>> = BTreeMap::new();
        for backup in &self.backups {
            let Snapshot { revision, taken, .. } = backup.snapshot;
            let branch = extend(&mut branches, backup.cluster_id, (taken, taken), revision);
            branch.has_snapshots = true;
            by_revision.entry(revision).or_default().push(backup);
            if backup.is_verified {
                branch.verified_revision = branch.verified_revision.max(revision);
            }
            // A defective backup gives no route. Its revision still counts above, so that the loss is reported.
            if backup.defect.is_some() {
                continue;
            }
            match request {
                Request::Backup { backup: named, .. } if is_named(backup, named) => {
                    branch.routes.push(Route::to_snapshot(backup.snapshot.clone()));
                }
                Request::State(_) if backup.is_verified => windows.push(Window {
                    base: backup.snapshot.backup.clone(),
                    ..Window::instant(backup.cluster_id, revision, taken)
                }),
                Request::Backup { .. } | Request::State(_) => {}
            }
        }

        let all = Vec::from_iter(&self.backups);
        for (index, window) in windows.iter().enumerate() {
            let Some(id) = window.cluster_id else { continue };
            let branch = extend(&mut branches, id, (window.from, window.to), window.last);
            branch.verified_revision = branch.verified_revision.max(window.last);
            let Request::State(target) = *request else { continue };
            if target == Target::Latest || window.contains(target) {
                // Every snapshot has a window, so a search among all would take quadratic time.
                let is_of_snapshot = index >= self.windows.len();
                let candidates = if is_of_snapshot {
                    &by_revision[&window.last]
                } else {
                    &all
                };
                branch.routes.extend(self.claimed_route(window, target, candidates));
            } else {
                branch.nearest.push(window.clone());
            }
        }

        for branch in branches.values_mut() {
            branch.cluster.clone_from(&self.cluster);
        }
        Inventory {
            has_objects: !branches.is_empty(),
            branches: branches.into_values().collect(),
            remarks: self.defects().map(|defect| defect.cause).collect(),
            ..Inventory::default()
        }
    }

    /// The route to a target in a window, according to the status. It starts at the newest usable snapshot before the
    /// target. `window.base` names the backup with which the window starts.
    fn claimed_route(&self, window: &Window, target: Target, candidates: &[&StoredBackup]) -> Option<Route> {
        let revision = match target {
            Target::Revision(revision) => revision,
            Target::Latest | Target::Time(_) => window.last,
        };

        let precedes = |snapshot: &Snapshot| {
            (window.first..=revision).contains(&snapshot.revision)
                && !matches!(target, Target::Time(time) if snapshot.taken > time)
        };
        let is_base = |backup: &&StoredBackup| {
            Some(backup.cluster_id) == window.cluster_id
                && backup.is_verified
                && (backup.snapshot.backup == window.base || precedes(&backup.snapshot))
        };
        let bases = || candidates.iter().copied().filter(is_base);
        let snapshot = match bases().rfind(|backup| backup.defect.is_none()) {
            Some(backup) => backup.snapshot.clone(),
            // The window's own base is known to have a defect, and no other snapshot can replace it.
            None if bases().any(|backup| backup.snapshot.backup == window.base) => return None,
            // The base has no `EtcdBackup` if the cluster was recreated from its store, so the window describes it.
            None => Snapshot {
                backup: window.base.clone(),
                revision: window.first,
                taken: window.from,
                is_encrypted: self.has_key,
                ..Snapshot::default()
            },
        };

        Some(Route {
            timeline: Some(window.timeline.clone()).filter(|timeline| !timeline.is_empty()),
            revision,
            ..Route::to_snapshot(snapshot)
        })
    }
}

fn is_named(backup: &StoredBackup, named: &BackupRef) -> bool {
    match named {
        BackupRef::Name(name) => backup.snapshot.backup == *name,
        BackupRef::Stored(snapshot) => backup.snapshot.fingerprint == snapshot.fingerprint,
        BackupRef::Key(key) => backup.snapshot.key == *key,
    }
}

fn extend(
    branches: &mut BTreeMap<ClusterId, Branch>,
    id: ClusterId,
    (from, to): (Timestamp, Timestamp),
    revision: i64,
) -> &mut Branch {
    let branch = branches.entry(id).or_insert_with(|| Branch {
        id,
        from,
        ..Branch::default()
    });
    (branch.from, branch.to) = (branch.from.min(from), branch.to.max(to));
    branch.last_revision = branch.last_revision.max(revision);
    branch
}
