//! Reads what a store contains, for the [catalog](super::catalog).
//!
//! Invariant: a store that cannot be read is an error, and never an empty store.

use super::catalog::{self, Contents, Unreadable};
use super::location::StoreLocation;
use super::manifest::SUFFIX;
use super::store::Cause;
use super::{Error, fetch};
use crate::planner::Timestamp;
use futures_util::StreamExt;

/// Manifests that are read at the same time.
const CONCURRENCY: usize = 16;

/// The objects below one prefix, as of the last refresh.
#[derive(Clone, Debug)]
pub struct Listing {
    pub location: StoreLocation,
    pub prefix: String,
    pub contents: Contents,
    pub incomplete: Option<Incomplete>,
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
            ..Contents::default()
        };
        Listing {
            location,
            prefix,
            contents,
            incomplete: None,
        }
    }

    /// Lists the directory of the snapshot `key`, in which the other backups of its cluster are, or else the whole location.
    pub async fn read(location: &StoreLocation, key: Option<&str>) -> Result<Listing, Error> {
        let directory = key.map(|key| key.rfind('/').map_or("", |at| &key[..=at]).to_owned());
        let mut listing = Listing::new(location.clone(), directory.unwrap_or_else(|| location.below()));
        listing.refresh().await?;
        Ok(listing)
    }

    /// Lists the store. Manifests never change, so only new ones are read.
    pub async fn refresh(&mut self) -> Result<(), Error> {
        let (store, contents) = (&self.location.store, &mut self.contents);
        contents.keys = store.list(&self.prefix).await?.into_iter().collect();
        self.incomplete = None;
        let keys = &contents.keys;
        contents
            .manifests
            .retain(|artifact, _| keys.contains(&format!("{artifact}{SUFFIX}")));
        contents.defects.retain(|key, _| keys.contains(key));
        contents.unreadable.clear();
        let mut reads = Vec::new();
        for artifact in keys.iter().filter_map(|key| key.strip_suffix(SUFFIX)) {
            if !contents.manifests.contains_key(artifact) {
                let artifact = artifact.to_owned();
                reads.push(async move { (fetch::read_manifest(store, &artifact).await, artifact) });
            }
        }
        let mut results = futures_util::stream::iter(reads).buffer_unordered(CONCURRENCY);
        let (mut failure, mut absent) = (None, Vec::new());
        while let Some((result, artifact)) = results.next().await {
            match result {
                Ok(manifest) => drop(contents.manifests.insert(artifact, manifest)),
                Err(Error::Missing { .. }) => absent.push(format!("{artifact}{SUFFIX}")),
                Err(error) => {
                    let is_stalled = error.cause() == Some(Cause::Stalled);
                    if is_stalled || error.defect().is_none() && (error.retryable() || error.cause().is_some()) {
                        self.incomplete = Some(Incomplete {
                            why: format!("the manifest of {artifact}: {error}"),
                            is_lasting: error.is_lasting(),
                        });
                    } else {
                        let (cause, stored) = (error.to_string(), None);
                        contents.unreadable.insert(artifact, Unreadable { cause, stored });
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
        for (artifact, unreadable) in &mut contents.unreadable {
            // Whatever has damaged the manifest may have changed its time, so that of the snapshot is preferred.
            let manifest = format!("{artifact}{SUFFIX}");
            let key = contents.keys.get(artifact).unwrap_or(&manifest);
            let Ok(time) = store.modified(key).await else { break };
            unreadable.stored = time.map(|time| Timestamp(catalog::milliseconds(time)));
        }
        // Only a second listing shows that they were deleted after the first one.
        if !absent.is_empty() && failure.is_none() {
            let listed = store.list(&self.prefix).await?;
            absent.retain(|key| listed.binary_search(key).is_ok());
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
            Some(error) if contents.manifests.is_empty() => Err(error),
            // A store that fails to list as well is down, which says nothing about single objects.
            Some(_) => Ok(store.list(&self.prefix).await.map(drop)?),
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
