//! Reads one store, and answers the resolver's [`Question`] about it.
//! It runs in a pod, in a task, or in the command line.
//!
//! A marker is an empty object. Its name states that a branch existed at a certain time, and may include the branch's
//! parent link, which says what the branch was restored from.
//!
//! Invariants:
//! - A store that cannot be read is an error, and a part that cannot be read is named in the inventory.
//! - The status and a restore of the latest state read the same objects.
//! - Only the markers of the asking cluster are ever written, and only into its own directory.
//!
//! Of the deleted segments, a survey lists only those that a replay can use, so those that it skips change no route. A
//! listing that omits objects is reported. `tests/old_bucket` checks both. With a year of delete markers in one
//! timeline (about 7,000 pages), `quorate backups` makes 5 requests for versions, or 31 after all objects were deleted.

pub mod message;

use crate::artifact::manifest::SUFFIX;
use crate::catalog::{self, Contents, Lookups, Marker, Place, Replays, Unread};
use crate::continuous::{revision_at, upload_empty};
use crate::objects::fetch;
use crate::objects::listing::{Incomplete, Listing};
use crate::storage::location::StoreLocation;
use crate::{Error, Store};
use archive::Segment;
use planner::Timestamp;
use planner::continuous::Target;
use planner::resolver::graph::Graph;
use planner::resolver::{BackupRef, Identity, Inventory, Question, Request, Subject};
use quorate_adapters::system::environment::{Environment, SystemEnvironment};
use std::path::Path;
use std::time::{Duration, Instant};

/// A target just after the end of a growing archive is waited for this long.
const UPLOAD_WAIT: Duration = Duration::from_secs(12);

fn place(location: &StoreLocation) -> Place {
    let name = match &location.store {
        Store::Directory(path) => path.file_name().unwrap_or_default().to_string_lossy().into_owned(),
        Store::S3(_) | Store::Cloud(_) => location.prefix.rsplit('/').next().unwrap_or_default().to_owned(),
    };
    Place {
        prefix: if location.key.is_some() {
            String::new()
        } else {
            location.below()
        },
        name,
        key: location.key.clone(),
    }
}

/// Surveys the store and returns its inventory. If `question.records_links` is set, it also uploads the markers that
/// the store lacks. Only that needs the temporary directory `spool`.
pub async fn run(location: &StoreLocation, question: &Question, spool: &Path) -> Result<Inventory, Error> {
    let (place, mut question) = (place(location), question.clone());
    // A directory store has a key if its path is really a file. The resolver could not know that, so its request for a
    // state becomes a request for this file.
    if let (Store::Directory(_), Some(key), Request::State(target)) =
        (&location.store, &location.key, &question.request)
    {
        question.request = Request::Backup {
            backup: BackupRef::Key(key.clone()),
            replay: Some(*target).filter(|target| *target != Target::Latest),
        };
    }
    let (question, location) = (&question, &location.with_hidden());
    let mut listing = read(location, &place, question).await?;

    // `unlisted` has keys that only the bucket's version listing returned, so the plain listing may be faulty.
    // Confirming that takes another listing, and only the cluster's status reports it. The check is therefore limited
    // to the surveys for the status, which are those that record links.
    let suspects = if question.records_links {
        listing.unlisted.as_slice()
    } else {
        &[]
    };
    let omission = listing.find_omission(suspects).await?;

    let mut unrecorded = None;
    if let (true, Subject::Known(identity)) = (question.records_links, &question.subject) {
        for marker in missing_markers(&listing.contents, identity, SystemEnvironment.timestamp()) {
            let key = format!("{}{}", listing.prefix, marker.name());
            if let Err(error) = upload_empty(location, &key, spool).await {
                unrecorded = Some(error.to_string());
                break;
            }
            listing.contents.hidden.remove(&key);
            listing.contents.keys.insert(key);
        }
    }
    // The catalog does no I/O. It is called again after the segments that it needs were read, and while a recorder is
    // about to upload the target.
    let (mut lookups, end) = (Lookups::new(), Instant::now() + UPLOAD_WAIT);
    loop {
        note_missing_keys(&mut listing);
        let draft = catalog::inventory(
            &listing.contents,
            &place,
            question,
            &lookups,
            SystemEnvironment.timestamp(),
        );
        if !draft.unread.is_empty() {
            for Unread {
                key,
                timeline,
                segment,
                time,
            } in draft.unread
            {
                match revision_at(location, &key, timeline, &segment, time).await {
                    Ok(revision) => drop(lookups.insert((key, time), revision)),
                    // A merge may have replaced the segment since the listing.
                    Err(error) => {
                        listing.note_defect(&key, error)?;
                        listing.refresh().await?;
                    }
                }
            }
        } else if draft.is_upload_due && Instant::now() < end {
            tokio::time::sleep(Duration::from_secs(1)).await;
            listing.refresh().await?;
        } else {
            if let Some(why) = &listing.incomplete {
                tracing::warn!("a part of the store cannot be read: {why}");
            }
            return Ok(Inventory {
                incomplete: listing.incomplete.map(|incomplete| incomplete.why),
                unrecorded,
                omission: omission.map(|omission| omission.to_string()),
                // This reports a path that has turned out to be one file.
                only_key: match location.store {
                    Store::Directory(_) => location.key.clone(),
                    Store::S3(_) | Store::Cloud(_) => None,
                },
                ..draft.inventory
            });
        }
    }
}

/// Lists the store. If that is denied, the snapshots whose keys are known are read instead.
async fn read(location: &StoreLocation, place: &Place, question: &Question) -> Result<Listing, Error> {
    let mut listing = Listing::new(location.clone(), place.directory(question));
    listing.replays = Replays::of(question);
    let defects = question.defects.iter().cloned();
    listing
        .contents
        .defects
        .extend(defects.map(|defect| (defect.key, defect.cause)));

    let mut keys: Vec<&str> = question.known_keys.iter().map(String::as_str).collect();
    match &question.request {
        // Only a manifest connects a file to a lineage, so the surroundings of other files are not listed.
        Request::Backup {
            backup: BackupRef::Key(key),
            ..
        } => {
            add_object(&mut listing, key).await?;
            if listing.contents.manifests.is_empty() {
                return Ok(listing);
            }
        }
        Request::Backup {
            backup: BackupRef::Stored(snapshot),
            ..
        } => keys.push(&snapshot.key),
        Request::Backup {
            backup: BackupRef::Name(_),
            ..
        }
        | Request::State(_) => keys.extend(place.key.as_deref()),
    }

    let denial = match listing.refresh().await {
        Ok(()) => return Ok(listing),
        // A transient failure is left to a retry, unless a manifest has already been read and can be reported.
        Err(error) if error.retryable() && listing.contents.manifests.is_empty() => return Err(error),
        Err(error) => error,
    };

    for key in keys {
        // If this fallback fails too, the listing's error is the one to report.
        if add_object(&mut listing, key).await.is_err() {
            break;
        }
    }
    if listing.contents.manifests.is_empty() {
        return Err(denial);
    }

    listing.incomplete = Some(Incomplete {
        why: denial.to_string(),
        is_lasting: denial.is_lasting(),
    });
    Ok(listing)
}

/// Adds an object and its manifest, as far as they exist, without a listing.
async fn add_object(listing: &mut Listing, key: &str) -> Result<(), Error> {
    let (store, contents) = (&listing.location.store, &mut listing.contents);
    if let Some(manifest) = fetch::expected_manifest(store, key, None).await? {
        contents.keys.insert(format!("{key}{SUFFIX}"));
        contents.manifests.insert(key.to_owned(), manifest);
    }
    if store.get(key).await?.is_some() {
        contents.keys.insert(key.to_owned());
    }
    Ok(())
}

/// Marks the objects as unusable whose encryption key is not at hand.
fn note_missing_keys(listing: &mut Listing) {
    let (location, contents) = (&listing.location, &mut listing.contents);
    let snapshots = contents
        .manifests
        .iter()
        .filter_map(|(key, manifest)| Some((key, manifest.encryption.clone()?.key_id)));
    let segments = contents
        .keys
        .iter()
        .filter_map(|key| Some((key, Segment::from_key(key)?.key_id?)));
    // All objects with one key get the same cause, so that it is reported once.
    let what = format!("a backup in {}", location.store.uri(&location.below()));
    for (key, id) in snapshots
        .chain(segments)
        .filter(|(_, id)| !contents.key_ids.contains(id))
    {
        if let Err(error) = fetch::must_have_key(location, &id, &what) {
            contents.defects.insert(key.clone(), error.to_string());
        }
    }
}

/// The markers that a store needs, so that a cluster without a record finds the current branch of this one.
pub fn missing_markers(contents: &Contents, identity: &Identity, now: Timestamp) -> Vec<Marker> {
    // A deleted marker is written again, because its version will expire.
    let visible = contents.markers().filter(|(key, _)| !contents.hidden.contains(*key));
    let stored: Vec<Marker> = visible.map(|(_, marker)| marker).collect();
    let marker = |cluster_id, at, parent| Marker {
        cluster_id,
        uid: identity.uid.clone(),
        at,
        parent,
    };
    // The newest link comes first, because it matters most.
    let links = identity.links.iter().rev();
    let missing = links.filter(|link| {
        !stored
            .iter()
            .any(|known| known.cluster_id == link.cluster_id && known.parent.is_some())
    });
    let mut markers =
        Vec::from_iter(missing.map(|link| marker(link.cluster_id, link.at.unwrap_or(now), Some(link.parent.clone()))));

    // A clone is another cluster that was restored from this cluster's backups. It appears to have replaced this
    // cluster if this one has stored nothing since. A marker that is dated after the clone's start disproves that.
    let branches = contents.branches();
    let graph = Graph::new(branches.iter().map(|branch| (0, branch)), Some(identity));
    if let Some(start) = graph.replaced_at(identity.cluster_id) {
        // The clone's clock may be ahead of this one.
        markers.push(marker(identity.cluster_id, now.max(Timestamp(start.0 + 1)), None));
    }
    markers
}
