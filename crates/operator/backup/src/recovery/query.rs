//! Serves the commands that read the history of keys.
//! They survey each store, ask the resolver, and then read the routes that it names.

use super::survey;
use crate::Error;
use crate::artifact::worker::blocking;
use crate::catalog::LineageSnapshot;
use crate::continuous::failure;
use crate::continuous::replay::Replay;
use crate::objects::fetch;
use crate::objects::listing::Listing;
use crate::snapshot::member_file;
use crate::storage::location::StoreLocation;
use archive::database::Snapshot;
use history::excerpt::Writer;
use history::{Filter, Part};
use planner::ClusterId;
use planner::continuous::Target;
use planner::resolver::{self, Defect, Identity, Inventory, Question, Route};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::path::Path;

/// It is passed to pods as JSON.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Query {
    Survey(Question),
    /// The snapshots of a cluster and its ancestors, in its directory.
    Lineage {
        cluster: String,
        identity: Identity,
    },
    /// One part of an excerpt.
    Read {
        filter: Filter,
        cluster_id: Option<ClusterId>,
        route: Route,
    },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Response {
    Inventory(Inventory),
    Lineage(Vec<LineageSnapshot>),
    /// The part was appended to the excerpt.
    Part,
    /// The excerpt is incomplete, and must be discarded.
    Unusable(Defect),
}

/// Answers a query. The part that a [`Query::Read`] returns is appended to `out`.
pub async fn run(location: &StoreLocation, query: &Query, out: &File, spool: &Path) -> Result<Response, Error> {
    let (filter, cluster_id, route) = match query {
        Query::Survey(question) => return Ok(Response::Inventory(survey::run(location, question, spool).await?)),
        Query::Lineage { cluster, identity } => {
            let mut listing = Listing::new(location.clone(), format!("{}{cluster}/", location.below()));
            listing.refresh().await?;
            // An unread manifest may show that an ancestor still runs.
            if let Some(incomplete) = listing.incomplete {
                return Err(Error::Search(incomplete.why));
            }
            let uri = |key: &str| location.store.uri(key);
            let snapshots = listing.contents.lineage_snapshots(&listing.prefix, identity, uri);
            return Ok(Response::Lineage(snapshots));
        }
        Query::Read {
            filter,
            cluster_id,
            route,
        } => (filter, cluster_id, route),
    };

    let directory = tempfile::tempdir_in(spool).map_err(Error::unwritable(spool))?;
    let failed = || failure(spool.display().to_string());
    // The route may use deleted objects that a bucket with versioning still keeps.
    let mut replay = Replay::open(&location.with_hidden(), route).await?;
    let Some(snapshot) = replay
        .download(&route.snapshot, &directory.path().join("snapshot.db"))
        .await?
    else {
        return Ok(Response::Unusable(replay.defect(route)));
    };

    let part = Part {
        source: route.to_string(),
        cluster_id: cluster_id.map_or(0, |id| id.0),
        first: snapshot.compacted.max(1),
        last: route.revision,
    };
    let mut writer = Writer::new(filter, out.try_clone().map_err(Error::unwritable(spool))?).map_err(failed())?;
    writer.start_part(&part).map_err(failed())?;
    match replay.feed(&snapshot, route, writer).await? {
        Some(writer) => writer.finish().map(|()| Response::Part).map_err(failed()),
        None => Ok(Response::Unusable(replay.defect(route))),
    }
}

/// Reads the one snapshot that a user has named. It has no times, but it has the revisions since its compaction.
/// It must not belong to another cluster than `cluster_id`, if that is set.
pub async fn read_file(
    location: &StoreLocation,
    key: &str,
    cluster_id: Option<ClusterId>,
    unchecked: fetch::Unchecked,
    target: Target,
    mut writer: Writer,
) -> Result<(), Error> {
    let (spool, uri) = (tempfile::env::temp_dir(), location.store.uri(key));
    let directory = tempfile::tempdir_in(&spool).map_err(Error::unwritable(&spool))?;
    let path = directory.path().join("snapshot.db");
    let file = resolver::Snapshot {
        key: key.to_owned(),
        is_encrypted: location.requires_encryption(),
        ..resolver::Snapshot::default()
    };
    let manifest = fetch::fetch(location, &file, &path).await?;
    let found_id = manifest.as_ref().map(|manifest| manifest.cluster_id);
    fetch::must_be_of(cluster_id, found_id, &uri, unchecked)?;
    if manifest.is_none() {
        member_file::catch_up(&path, location.store.path(key).as_deref()).await;
    }
    let snapshot = Snapshot::open(&path).map_err(failure(uri.clone()))?;
    let (first, end) = (snapshot.compacted.max(1), snapshot.end.revision);
    let last = match target {
        Target::Latest => end,
        Target::Revision(revision) if (first..=end).contains(&revision) => revision,
        Target::Revision(_) | Target::Time(_) => {
            let why =
                format!("{uri} does not have {target}: it has the revisions {first} to {end}, without their times");
            return Err(Error::Search(why));
        }
    };
    let part = Part {
        source: format!("the snapshot {uri}"),
        cluster_id: 0,
        first,
        last,
    };
    let read = blocking(move || {
        writer.start_part(&part)?;
        snapshot.read(last, &mut writer)?;
        writer.finish()
    });
    read.await.map_err(failure(uri))
}
