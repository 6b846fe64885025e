//! Answers a [`Question`] from the contents of one store.
//!
//! A base is a snapshot that a replay may start from. A hidden object was deleted, but a bucket with versioning still
//! has its last version.
//!
//! Invariant: every branch is described in the same way. Which of them is restored is for the resolver to decide.

use super::branches::SITE_SUFFIX;
use super::routes::{BranchObjects, Lookups, Unread};
use super::{Contents, PROBE_SUFFIX, Place};
use crate::Manifest;
use archive::Base;
use planner::cause::abridge;
use planner::continuous::Target;
use planner::resolver::{
    BackupRef, Branch, DamagedManifest, Defect, Inventory, Question, Request, Route, Snapshot, Subject,
};
use planner::{ClusterId, Timestamp};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of remarks, and of damaged manifests, in an inventory.
const LISTED_MAX: usize = 3;
const CAUSE_BYTES_MAX: usize = 400;

#[derive(Debug, Default)]
pub struct Draft {
    pub inventory: Inventory,
    /// The inventory lacks the routes through these segments.
    /// They must be read to find the revision of the requested time.
    pub unread: Vec<Unread>,
    /// A recorder is about to upload the target.
    pub is_upload_due: bool,
}

fn is_named(manifest: &Manifest, backup: &BackupRef, place: &Place) -> bool {
    match backup {
        BackupRef::Name(name) => {
            manifest.backup == *name && place.key.as_ref().is_none_or(|key| *key == manifest.artifact)
        }
        BackupRef::Stored(snapshot) => snapshot.fingerprint == Some(manifest.fingerprint()),
        BackupRef::Key(key) => manifest.artifact == *key,
    }
}

/// Describes each branch in the question's scope, with its routes to the requested state or backup. Finding the
/// revision at a time may require a segment's content: the caller then reads the segments in [`Draft::unread`], and
/// calls again with the results in `lookups`.
pub fn inventory(contents: &Contents, place: &Place, question: &Question, lookups: &Lookups, now: Timestamp) -> Draft {
    let (mut contents, mut draft) = (contents.clone(), Draft::default());
    let defects = question
        .defects
        .iter()
        .map(|defect| (defect.key.clone(), defect.cause.clone()));
    contents.defects.extend(defects);

    if contents.narrow(place, question) {
        let remark = "backups in deeper directories are not considered: name their prefix, or set restore.clusterID";
        draft.inventory.remarks.push(remark.to_owned());
    }
    draft.inventory.has_objects = match place.named_key(question) {
        Some(key) => contents.keys.contains(key) || contents.manifests.contains_key(key),
        // Directory entries, sites, and the objects with which policies test the store are not backup data.
        None => {
            let is_data = |key: &String| !["/", SITE_SUFFIX, PROBE_SUFFIX].iter().any(|end| key.ends_with(end));
            contents.keys.iter().any(is_data)
        }
    };
    if contents.manifests.is_empty() && !contents.hidden.is_empty() {
        let remark = "the bucket keeps deleted objects of this cluster: to start empty, remove \
            bootstrap.restore or use another prefix";
        draft.inventory.remarks.push(remark.to_owned());
    }

    contents.drop_other_names(place, question);
    // Anyone who can write to the store can forge an unencrypted backup, so it must not supersede encrypted ones as the
    // latest state. An explicit target and a listing of the history do not choose that state.
    if question.request == Request::LATEST && !question.lists_parts {
        draft.inventory.unencrypted_revision = contents.drop_unencrypted();
    }

    let mut branches = contents.branches();
    // A cut is a revision from which another branch was restored. A request for the latest state gets routes to the
    // cuts too, because the restored branch shares its parent's history only up to there.
    let cuts = cuts(&branches, &question.subject);
    let wanted = |target: Target| Wanted {
        target,
        question,
        lookups,
        now,
    };
    let mut objects = BranchObjects::of_each(&contents);
    for branch in &mut branches {
        let Some(objects) = objects.remove(&branch.id) else {
            continue;
        };
        (branch.verified_revision, branch.doubt) = (objects.verified_revision(), objects.doubt());
        let is_hidden = |base: &Base| contents.is_deleted(&base.name);
        branch.is_deleted = !objects.bases.is_empty() && objects.bases.iter().all(is_hidden);

        match &question.request {
            Request::State(Target::Latest) => {
                branch.routes.extend(objects.end(&objects.bases));
                let cuts = cuts.get(&branch.id).into_iter().flatten();
                branch
                    .routes
                    .extend(cuts.filter_map(|revision| objects.closest(&objects.bases, *revision)));
                branch.routes.dedup();
            }
            Request::State(target) => {
                add_route_to_target(&mut draft, branch, &objects, &objects.bases, wanted(*target))
            }
            Request::Backup { backup, replay } => {
                let named =
                    contents.bases(|manifest| is_named(manifest, backup, place) && manifest.cluster_id == branch.id);
                match replay {
                    _ if named.is_empty() => {}
                    None => branch
                        .routes
                        .extend(named.iter().map(|base| Route::to_snapshot(contents.snapshot(base)))),
                    Some(Target::Latest) => branch.routes.extend(objects.end(&named)),
                    Some(target) => add_route_to_target(&mut draft, branch, &objects, &named, wanted(*target)),
                }
            }
        }

        if question.lists_parts {
            branch.parts = objects.parts();
        }
        let routes_of_parts = branch.parts.iter_mut().map(|part| &mut part.route);
        for route in branch.routes.iter_mut().chain(routes_of_parts) {
            objects.note_encryption(route);
        }
    }

    draft.inventory.branches = branches;
    add_findings(&mut draft.inventory, &contents, place, question);
    draft
}

/// Returns, for each branch, the revisions from which other branches were restored.
fn cuts(branches: &[Branch], subject: &Subject) -> BTreeMap<ClusterId, BTreeSet<i64>> {
    let mut cuts: BTreeMap<ClusterId, BTreeSet<i64>> = BTreeMap::new();
    let recorded = match subject {
        Subject::Known(identity) => identity.links.as_slice(),
        Subject::New { .. } => &[],
    };
    for parent in branches
        .iter()
        .filter_map(|branch| branch.parent.as_ref())
        .chain(recorded.iter().map(|link| &link.parent))
    {
        if let Some(id) = parent.cluster_id {
            cuts.entry(id).or_default().insert(parent.revision);
        }
    }
    cuts
}

/// The revision or time that a survey asks for, with what is known to find it.
#[derive(Clone, Copy)]
struct Wanted<'a> {
    target: Target,
    question: &'a Question,
    lookups: &'a Lookups,
    now: Timestamp,
}

fn add_route_to_target(
    draft: &mut Draft,
    branch: &mut Branch,
    objects: &BranchObjects<'_>,
    bases: &[Base],
    wanted: Wanted<'_>,
) {
    let Wanted {
        target,
        question,
        lookups,
        now,
    } = wanted;
    match objects.exact(bases, target, lookups, now) {
        Ok(routes) => branch.routes.extend(routes),
        Err(unread) => draft.unread.push(*unread),
    }
    branch.nearest = objects.nearest(bases, target);
    let may_be_current = match &question.subject {
        Subject::Known(identity) => identity.cluster_id == branch.id,
        Subject::New { .. } => true,
    };
    draft.is_upload_due |= may_be_current && branch.routes.is_empty() && objects.is_upload_due(target, now);
}

/// Adds what is known of the objects that belong to no branch, or cannot be used.
fn add_findings(inventory: &mut Inventory, contents: &Contents, place: &Place, question: &Question) {
    // A request that has a snapshot's key can use it without a manifest, although it then belongs to no branch.
    let file = match &question.request {
        Request::Backup {
            backup: BackupRef::Key(key),
            ..
        } => Some(Snapshot {
            key: key.clone(),
            backup: key.clone(),
            ..Snapshot::default()
        }),
        // The EtcdBackup's status has the checksum, so a lost manifest is not needed.
        Request::Backup {
            backup: BackupRef::Stored(snapshot),
            ..
        } => Some(snapshot.clone()),
        Request::Backup {
            backup: BackupRef::Name(_),
            ..
        }
        | Request::State(_) => None,
    };
    if let Some(file) =
        file.filter(|file| contents.keys.contains(&file.key) && !contents.defects.contains_key(&file.key))
    {
        match contents.manifests.get(&file.key) {
            None => inventory.file = Some(Box::new(file)),
            Some(other)
                if file
                    .fingerprint
                    .as_ref()
                    .is_some_and(|expected| *expected != other.fingerprint()) =>
            {
                inventory.remarks.push(format!(
                    "{} is not the expected backup: it holds {}",
                    file.key,
                    other.fingerprint()
                ));
            }
            Some(_) => {}
        }
    }

    let concerns_request = |key: &String| match (&question.request, contents.manifests.get(key)) {
        (Request::Backup { backup, .. }, Some(manifest)) => is_named(manifest, backup, place),
        _ => true,
    };
    let missing = contents
        .manifests
        .keys()
        .rev()
        .filter(|key| !contents.keys.contains(*key) && concerns_request(key));
    let defects = contents.defects.iter().rev().filter(|(key, _)| concerns_request(key));
    let causes = defects.map(|(_, cause)| abridge(cause, CAUSE_BYTES_MAX));
    let causes = causes.chain(missing.map(|key| format!("{key} does not exist")));
    let mut listed = BTreeSet::new();
    let causes = causes.filter(|cause| listed.insert(cause.clone()));
    inventory.remarks.extend(causes.take(LISTED_MAX));

    let mut damaged = Vec::from_iter(contents.unreadable.iter().map(|(key, unreadable)| DamagedManifest {
        defect: Defect {
            key: key.clone(),
            cause: abridge(&unreadable.cause, CAUSE_BYTES_MAX),
        },
        stored: unreadable.stored,
    }));
    // A restore must wait if a damaged backup may be the newest, so those with an unknown or a late time are kept.
    damaged.sort_by_key(|manifest| (manifest.stored.is_some(), std::cmp::Reverse(manifest.stored)));
    damaged.truncate(LISTED_MAX);
    inventory.damaged = damaged;
}
