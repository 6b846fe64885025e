//! Executes a [`RestorePlan`]: writes the planned state as a snapshot file.
//!
//! Invariants:
//! 1. Nothing is chosen here. An object that turns out to be unusable is reported, and the resolver is asked again.
//! 2. A file with a manifest is checked against it. A file without one, such as a snapshot of `etcdctl snapshot save`,
//!    is checked by `etcdutl snapshot restore` with the hash at its end.

use super::survey;
use crate::Error;
use crate::continuous::replay::Replay;
use crate::objects::fetch;
use crate::storage::location::StoreLocation;
use planner::backup::Provenance;
use planner::cause::abridge;
use planner::continuous::Target;
use planner::resolver::graph::Graph;
use planner::resolver::{
    self, BackupRef, Caveat, Choice, Defect, Inventory, KnownStore, Question, Reading, Request, RestorePlan, Scope,
    Source, Subject,
};
use planner::{ClusterId, Timestamp};
use std::path::{Path, PathBuf};

/// A description must fit into a termination message and an annotation.
const TEXT_BYTES_MAX: usize = 1200;
/// How the user of a command accepts a [`Caveat::Unencrypted`].
pub const ALLOW_UNENCRYPTED: &str = "If you trust it, pass --allow-unencrypted";

/// What a snapshot file holds.
#[derive(Debug, Default)]
pub struct Fetched {
    pub provenance: Provenance,
    /// The highest revision that the stores have of the lineage.
    pub highest_revision: Option<i64>,
    /// When the snapshot was taken. For a file without a manifest, when it was last modified.
    pub taken: Option<Timestamp>,
    /// The restore is optional, and there was nothing to restore.
    pub is_empty: bool,
    /// The revision of the last record, if the file has been verified completely.
    pub verified_revision: Option<i64>,
    /// The file that was copied, if the store is a directory. A member's log may be beside it.
    pub original: Option<PathBuf>,
    /// The key of the snapshot that the data starts from.
    pub snapshot_key: Option<String>,
}

impl Fetched {
    /// Data that does not come from a store.
    pub fn described(source: String) -> Fetched {
        let provenance = Provenance {
            source: abridge(&source, TEXT_BYTES_MAX),
            ..Provenance::default()
        };
        Fetched {
            provenance,
            ..Fetched::default()
        }
    }

    /// Appends sentences to the description, which the status and an event show.
    pub fn add_remarks(&mut self, sentences: &[String]) {
        if !sentences.is_empty() {
            let source = format!("{}. {}", self.provenance.source, sentences.join(" "));
            self.provenance.source = abridge(&source, TEXT_BYTES_MAX);
        }
    }
}

impl std::fmt::Display for Fetched {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.provenance.source)?;
        self.provenance
            .warning
            .iter()
            .try_for_each(|warning| write!(f, "; warning: {warning}"))
    }
}

/// Writes the state of a plan into a file. A route with a timeline is replayed from its snapshot and segments, and any
/// other route only needs its snapshot downloaded.
///
/// The inner error reports an unusable object, which the next plan must avoid. The outer error is any other failure.
pub async fn execute(
    location: &StoreLocation,
    plan: &RestorePlan,
    into: &Path,
) -> Result<Result<Fetched, Defect>, Error> {
    // The route may use deleted objects that a bucket with versioning still has.
    let (route, location) = (&plan.route, &location.with_hidden());
    let (source, verified_revision) = if route.timeline.is_some() {
        let mut replay = Replay::open(location, route).await?;
        let written = replay.write(route, into).await;
        if !matches!(written, Ok(Some(_))) {
            tokio::fs::remove_file(into).await.ok();
        }
        let Some(snapshot) = written? else {
            return Ok(Err(replay.defect(route)));
        };
        (
            format!("revision {} from {route}", route.revision),
            Some(snapshot.last_record),
        )
    } else {
        let (key, uri) = (&route.snapshot.key, location.store.uri(&route.snapshot.key));
        tracing::info!("downloading {uri}");
        match fetch::fetch(location, &route.snapshot, into).await {
            Ok(Some(manifest)) => {
                if manifest.verified.is_none() && !manifest.disputed_by.is_empty() {
                    tracing::warn!("{uri} may contain damaged data: the members disagreed when it was taken");
                }
                let mut source = format!(
                    "{uri}, according to its manifest: backup {} of cluster {} (id {}), revision {}, taken {:.0}",
                    manifest.backup, manifest.cluster, manifest.cluster_id, manifest.revision, manifest.taken_at
                );
                source.extend(route.notes.iter().map(|note| format!("; {note}")));
                (source, Some(manifest.revision))
            }
            Ok(None) => (uri, None),
            Err(error) if error.defect().is_some() => {
                return Ok(Err(Defect {
                    key: key.clone(),
                    cause: error.to_string(),
                }));
            }
            Err(error) => return Err(error),
        }
    };

    let taken = match route.snapshot.fingerprint {
        Some(_) => Some(route.snapshot.taken),
        None => {
            let modified = location.store.modified(&route.snapshot.key).await?;
            modified.map(|time| Timestamp(crate::catalog::milliseconds(time)))
        }
    };
    Ok(Ok(Fetched {
        provenance: provenance(plan, &source),
        taken,
        highest_revision: Some(plan.highest_revision),
        is_empty: false,
        verified_revision,
        original: location.store.path(&route.snapshot.key),
        snapshot_key: Some(route.snapshot.key.clone()),
    }))
}

/// What a cluster records after the restore of a plan. Its start revision is not known yet.
pub fn provenance(plan: &RestorePlan, source: &str) -> Provenance {
    Provenance {
        source: abridge(source, TEXT_BYTES_MAX),
        lineage: Some(plan.lineage.to_string()),
        cluster_id: plan.cluster_id.map(|id| id.to_string()),
        revision: plan.route.revision,
        start_revision: 0,
        warning: plan.warning.clone(),
        origin: None,
    }
}

pub async fn write_empty(into: &Path) -> Result<Fetched, Error> {
    tokio::fs::remove_file(into).await.ok();
    archive::database::write_empty(into).map_err(|error| Error::Tool(format!("writing an empty snapshot: {error}")))?;
    Ok(Fetched {
        is_empty: true,
        ..Fetched::described("no backup of this cluster in its stores, so it starts empty".to_owned())
    })
}

/// A location that a user has named, as the only source of a cluster without a record.
pub fn named_store(location: &StoreLocation) -> KnownStore {
    KnownStore {
        name: location.store.uri(&location.below()),
        is_origin: true,
        has_key: location.requires_encryption(),
        ..KnownStore::default()
    }
}

fn resolve(store: &KnownStore, inventory: &Inventory, question: &Question) -> Result<RestorePlan, Error> {
    let sources = [Source {
        store,
        reading: Reading::Read(inventory),
    }];
    let refused = |why: &dyn std::fmt::Display| Error::Search(format!("{}: {why}", store.name));
    let is_named = |branch: &resolver::Branch| !question.cluster.is_empty() && branch.cluster == question.cluster;
    let can_select = |cause: &resolver::RefusalCause| match cause {
        resolver::RefusalCause::SeveralClusters { .. } => true,
        // If the copies have replaced the named cluster, its data is outdated.
        resolver::RefusalCause::Forked { .. } => {
            let graph = Graph::new(inventory.branches.iter().map(|branch| (0, branch)), None);
            let tips = graph.tips(|_| true);
            tips.iter()
                .any(|tip| tip.entries.iter().any(|(_, branch)| is_named(branch)))
        }
        _ => false,
    };
    let resolution = match resolver::resolve(&question.subject, &sources, None, &question.request) {
        Err(why)
            if can_select(&why.cause)
                && inventory.branches.iter().any(is_named)
                && !inventory.branches.iter().all(is_named) =>
        {
            let mut named = inventory.clone();
            named.branches.retain(is_named);
            return resolve(store, &named, question);
        }
        // Whoever has deleted the backups of a cluster does not mean those while another cluster has some.
        Err(why)
            if matches!(why.cause, resolver::RefusalCause::SeveralClusters { .. })
                && inventory.branches.iter().any(|branch| branch.is_deleted) =>
        {
            let mut visible = inventory.clone();
            visible.branches.retain(|branch| !branch.is_deleted);
            let plan = resolve(store, &visible, question).map_err(|_| refused(&why))?;
            tracing::warn!("the deleted backups of other clusters are ignored; `quorate backups` lists them");
            return Ok(plan);
        }
        resolution => resolution.map_err(|why| refused(&why))?,
    };
    if resolution.caveats.contains(&Caveat::Unencrypted) {
        return Err(refused(&format!("{}. {ALLOW_UNENCRYPTED}", Caveat::Unencrypted)));
    }
    match (resolution.choice, resolution.unread.first()) {
        (_, Some(unread)) => Err(Error::Search(format!(
            "{unread}, so its latest state is unknown: try again, or set a target"
        ))),
        (Choice::Backup(plan), None) => Ok(*plan),
        (Choice::Survivor, None) => Err(refused(&resolver::RefusalCause::NoUsableBackup)),
    }
}

/// Fails if the latest state is newer than `plan`, and was passed over only because it is not encrypted.
async fn must_omit_no_writes(
    location: &StoreLocation,
    question: &Question,
    inventory: &Inventory,
    plan: &RestorePlan,
) -> Result<(), Error> {
    let reached = plan.route.revision;
    let Some(revision) = inventory.unencrypted_revision.filter(|revision| *revision > reached) else {
        return Ok(());
    };
    // That revision may belong to another cluster in the location.
    let trusting = StoreLocation {
        allows_unencrypted: true,
        ..location.clone()
    };
    let (store, all) = (
        named_store(&trusting),
        survey::run(&trusting, question, Path::new("")).await?,
    );
    if resolve(&store, &all, question).is_ok_and(|latest| latest.state() == plan.state()) {
        return Ok(());
    }
    Err(Error::Search(format!(
        "{}: the newer data, up to revision {revision}, is not encrypted, so anyone who can write to the store may have \
         written it. {ALLOW_UNENCRYPTED}. To get the last encrypted state instead, pass --at {reached}",
        store.name
    )))
}

/// Resolves a question in one location and executes the plan.
/// After an unusable object, another route may lead to the same state.
pub async fn download(location: &StoreLocation, mut question: Question, into: &Path) -> Result<Fetched, Error> {
    let (store, mut failed) = (named_store(location), None);
    loop {
        let inventory = survey::run(location, &question, Path::new("")).await?;
        let plan = resolve(&store, &inventory, &question)?;
        must_omit_no_writes(location, &question, &inventory, &plan).await?;
        match execute(location, &plan, into).await? {
            Ok(fetched) => return Ok(fetched),
            // A file that was named has no alternative.
            Err(defect) if failed.as_ref() == Some(&plan) || plan.cluster_id.is_none() => {
                return Err(Error::Search(defect.cause));
            }
            Err(defect) => question.defects.push(defect),
        }
        failed = Some(plan);
    }
}

/// Downloads what a user has named: the file `key`, or else a state of the cluster `subject` anywhere in the location.
/// The name `cluster` selects among several.
pub async fn download_named(
    location: &StoreLocation,
    key: Option<&str>,
    subject: Subject,
    cluster: Option<&str>,
    at: Option<Target>,
    into: &Path,
) -> Result<Fetched, Error> {
    let request = match key {
        Some(key) => Request::Backup {
            backup: BackupRef::Key(key.to_owned()),
            replay: at,
        },
        None => Request::State(at.unwrap_or(Target::Latest)),
    };
    let requested_id = subject.anchor();
    let question = Question {
        cluster: cluster.unwrap_or_default().to_owned(),
        scope: Scope::Everything,
        subject,
        request,
        ..Question::default()
    };

    let found = download(location, question, into).await?;
    if let Some(key) = key {
        let id = found.provenance.cluster_id.as_deref().and_then(ClusterId::parse);
        fetch::must_be_of(requested_id, id, &location.store.uri(key), fetch::Unchecked::Warn)?;
    }
    Ok(found)
}
