//! Reads what a store contains, for the [catalog](crate::catalog).
//!
//! A backup is two objects: the artifact, which contains the snapshot, and a manifest that describes it. The manifest's
//! key is the artifact's key plus `SUFFIX`. A defect is an error that shows a backup to be unusable, unlike a request
//! that has merely failed.
//!
//! Invariant: a store that cannot be read is an error, and never an empty store.

mod bulk;
mod omissions;
mod versions;

pub use omissions::{Omission, unlisted};

use super::fetch;
use crate::Error;
use crate::artifact::manifest::SUFFIX;
use crate::catalog::{self, Contents, Replays, Thinning, Unreadable};
use crate::storage::location::StoreLocation;
use crate::storage::store::{self, ErrorCause, Store};
use futures_util::{FutureExt, StreamExt, stream};
use planner::Timestamp;
use versions::{LongTimeline, TimelinePass};

/// Manifests that are read at the same time.
const CONCURRENCY: usize = 16;

/// The objects below one prefix, as of the last refresh.
#[derive(Clone, Debug)]
pub struct Listing {
    pub location: StoreLocation,
    pub prefix: String,
    pub contents: Contents,
    pub incomplete: Option<Incomplete>,
    /// The archive in which the reader deletes the segments that others contain.
    /// A large listing leaves them out elsewhere.
    pub garbage_prefix: Option<String>,
    /// The number of visible objects, including those that were left out.
    pub objects: u64,
    /// The replays for which deleted segments are listed.
    pub replays: Replays,
    /// Some live keys that only the version listing had. They may have been written after the plain listing.
    pub unlisted: Vec<String>,
    /// Only some manifests are read if there are many. Data must never be chosen from such a listing.
    pub is_sample: bool,
    /// The number of manifests that a sample has left out.
    pub skipped: usize,
}

/// Why the store has not returned some manifests. They may be intact, and newer than all others.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{why}")]
pub struct Incomplete {
    pub why: String,
    /// It will last until someone changes a permission or a setting.
    pub is_lasting: bool,
}

impl Listing {
    /// It is empty until it is refreshed.
    pub fn new(location: StoreLocation, prefix: String) -> Listing {
        let contents = Contents {
            key_ids: location.keys.iter().map(|key| key.id().to_owned()).collect(),
            allows_unencrypted: location.allows_unencrypted,
            ..Contents::default()
        };
        Listing {
            location,
            prefix,
            contents,
            incomplete: None,
            garbage_prefix: None,
            objects: 0,
            replays: Replays::All,
            unlisted: Vec::new(),
            is_sample: false,
            skipped: 0,
        }
    }

    /// The directory of the object `key`, in which the backups of its cluster are. It is empty until it is refreshed.
    pub fn beside(location: &StoreLocation, key: &str) -> Listing {
        let directory = key.rfind('/').map_or("", |at| &key[..=at]);
        Listing::new(location.clone(), directory.to_owned())
    }

    /// Lists the whole location.
    pub async fn read(location: &StoreLocation) -> Result<Listing, Error> {
        let mut listing = Listing::new(location.clone(), location.below());
        listing.refresh().await?;
        Ok(listing)
    }

    /// The pages of a listing arrive one after the other, so manifests are read in the meantime.
    async fn list(&mut self) -> Result<Thinning, Error> {
        let store = &self.location.store;
        let (mut keys, mut objects) = (Thinning::new(&self.contents, self.garbage_prefix.clone()), 0_u64);
        let (sender, mut receiver) = tokio::sync::mpsc::unbounded_channel();
        let list = async {
            // Dropping it ends the reader's stream.
            let sender = sender;
            let mut add = |key: String| {
                if let Some(artifact) = self.to_read_ahead(&key) {
                    // The reader may have given up.
                    let _ = sender.send(artifact);
                }
                keys.add(key);
                objects += 1;
                if objects.is_multiple_of(100_000) {
                    tracing::info!("listed {objects} objects");
                }
            };
            store.list_each(&self.prefix, &mut add).await
        };
        let artifacts = stream::poll_fn(move |context| receiver.poll_recv(context));
        let ((), manifests) = tokio::try_join!(biased; list, bulk::read_ahead(store, artifacts).map(Ok))?;

        self.contents.manifests.extend(manifests);
        (self.incomplete, self.objects) = (None, objects);
        Ok(keys)
    }

    fn to_read_ahead(&self, key: &str) -> Option<String> {
        unread_artifact(&self.contents, key).filter(|_| !self.is_sample)
    }

    /// Lists the store, and reads the manifests.
    pub async fn refresh(&mut self) -> Result<(), Error> {
        let keys = self.list().await?;
        if matches!(&self.location.store, Store::S3(bucket) if bucket.shows_hidden) {
            Box::pin(self.read_with_versions(keys)).await?;
        } else {
            keys.finish(&mut self.contents);
            self.read_manifests().await?;
        }
        let Contents { keys, defects, .. } = &mut self.contents;
        defects.retain(|key, _| keys.contains(key));
        Ok(())
    }

    /// Adds the deleted objects to `keys`, and the live ones that only the version listing has.
    async fn read_with_versions(&mut self, mut keys: Thinning) -> Result<(), Error> {
        let mut plain = Contents::default();
        keys.clone().finish(&mut plain);
        let timelines = match &mut self.location.store {
            Store::S3(bucket) => versions::list(bucket, &self.prefix, &mut keys).await,
            Store::Cloud(_) | Store::Directory(_) => Ok(Vec::new()),
        };
        keys.clone().finish(&mut self.contents);
        let added = self.contents.keys.difference(&plain.keys);
        let artifacts = Vec::from_iter(added.filter_map(|key| self.to_read_ahead(key)));
        let manifests = bulk::read_ahead(&self.location.store, stream::iter(artifacts)).await;
        self.contents.manifests.extend(manifests);
        self.read_manifests().await?;

        let listed = async { self.list_timelines(&timelines?, &mut keys).await }.await;
        if let Err(error) = listed {
            self.incomplete = Some(Incomplete {
                why: error.to_string(),
                is_lasting: !error.retryable(),
            });
        }
        keys.finish(&mut self.contents);

        let Contents { keys, hidden, .. } = &mut self.contents;
        // A merge between the two listings must not look like a loss of its parts.
        hidden.retain(|key| !plain.keys.contains(key));
        self.unlisted = unlisted(keys.iter().filter(|key| !hidden.contains(*key)), &plain.keys);
        Ok(())
    }

    async fn list_timelines(&self, timelines: &[LongTimeline], keys: &mut Thinning) -> Result<(), store::Error> {
        let Store::S3(bucket) = &self.location.store else {
            return Ok(());
        };
        for timeline in timelines {
            let pass = TimelinePass {
                bucket,
                prefix: &self.prefix,
                timeline,
                replays: self.replays.revisions(&self.contents, &timeline.directory),
                key_id: self.contents.key_ids.first().cloned(),
            };
            pass.run(keys).await?;
        }
        Ok(())
    }

    /// Reads the manifests of the listed keys into `contents`. Manifests never change, so only new ones are read. An
    /// unusable manifest is recorded in `contents.unreadable`, and a failure of the store in `self.incomplete`.
    async fn read_manifests(&mut self) -> Result<(), Error> {
        let (store, contents) = (&self.location.store, &mut self.contents);
        // Deleted manifests are forgotten. Unreadable ones are retried, unless only their owner can make them readable.
        let keys = &contents.keys;
        contents
            .manifests
            .retain(|artifact, _| keys.contains(&format!("{artifact}{SUFFIX}")));
        contents
            .unreadable
            .retain(|artifact, known| known.is_inaccessible && keys.contains(&format!("{artifact}{SUFFIX}")));

        let mut reads = Vec::from_iter(keys.iter().filter_map(|key| unread_artifact(contents, key)));
        if self.is_sample {
            self.skipped = bulk::thin_out(&mut reads);
        }
        let mut progress = bulk::Progress::new(reads.len());

        let read = |artifact: String| async move {
            let result = fetch::read_manifest(store, &artifact).await;
            let mut stored = None;
            if result.as_ref().is_err_and(|error| error.defect().is_some()) {
                // The modification time has to date this backup. The artifact's time is preferred, because whatever has
                // damaged the manifest may also have changed the manifest's time.
                let manifest = format!("{artifact}{SUFFIX}");
                let time = store.modified(keys.get(&artifact).unwrap_or(&manifest)).await;
                stored = time.ok().flatten().map(|time| Timestamp(catalog::milliseconds(time)));
            }
            (result, artifact, stored)
        };
        let mut results = stream::iter(reads).map(read).buffer_unordered(CONCURRENCY);

        let (mut failure, mut absent) = (None, Vec::new());
        while let Some((result, artifact, stored)) = results.next().await {
            progress.advance();
            match result {
                Ok(manifest) => drop(contents.manifests.insert(artifact, bulk::trimmed(manifest))),
                Err(Error::Missing { .. }) => absent.push(format!("{artifact}{SUFFIX}")),
                Err(error) => {
                    let is_stalled = error.cause() == Some(ErrorCause::Stalled);
                    // A failed request proves nothing about the backup, so it must not count as a damaged manifest.
                    let is_store_failure = error.defect().is_none() && (error.retryable() || error.cause().is_some());
                    if is_stalled || is_store_failure {
                        self.incomplete = Some(Incomplete {
                            why: format!("the manifest of {artifact}: {error}"),
                            is_lasting: error.is_lasting(),
                        });
                    } else {
                        let cause = error.to_string();
                        let is_inaccessible = matches!(error, Error::Store(store::Error::Inaccessible { .. }));
                        contents.unreadable.insert(
                            artifact,
                            Unreadable {
                                cause,
                                is_inaccessible,
                                stored,
                            },
                        );
                    }

                    if error.defect().is_none() {
                        failure = Some(error);
                    }
                    // Each further batch might stall as long.
                    if is_stalled {
                        break;
                    }
                }
            }
        }
        drop(results);

        // Only a second listing shows whether the absent manifests were deleted after the first one.
        if !absent.is_empty() && failure.is_none() {
            let mut listed = Vec::new();
            store
                .list_each(&self.prefix, &mut |key| {
                    listed.extend(absent.contains(&key).then_some(key))
                })
                .await?;
            absent = listed;
        }
        if let Some(key) = absent.first() {
            self.incomplete.get_or_insert_with(|| Incomplete {
                why: format!(
                    "{} is listed, but the store reports that it does not exist",
                    store.uri(key)
                ),
                is_lasting: false,
            });
        }

        match failure {
            // Without any manifest, a store that cannot be read would look like one without backups.
            Some(error) if contents.manifests.is_empty() => Err(error),
            // Another listing shows whether only single objects fail. If the whole store is down, that is an error.
            Some(_) => Ok(store.list_each(&self.prefix, &mut drop).await?),
            None => Ok(()),
        }
    }

    /// Remembers that an object is unusable. Returns any other error.
    pub fn note_defect(&mut self, key: &str, error: Error) -> Result<(), Error> {
        if error.defect().is_none() {
            return Err(error);
        }
        self.contents.defects.insert(key.to_owned(), error.to_string());
        Ok(())
    }
}

/// The key of the artifact, if `key` is that of a manifest which has not been read.
fn unread_artifact(contents: &Contents, key: &str) -> Option<String> {
    let artifact = key.strip_suffix(SUFFIX)?;
    let is_known = contents.manifests.contains_key(artifact) || contents.unreadable.contains_key(artifact);
    (!is_known).then(|| artifact.to_owned())
}
