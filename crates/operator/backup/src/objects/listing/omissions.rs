//! Notices a store whose listing lacks objects without reporting an error. Some servers end a listing after a page of
//! delete markers.
//!
//! Invariant: an object counts as omitted only if it exists both before and after a listing that lacks it.

use super::Listing;
use crate::catalog::PROBE_SUFFIX;
use crate::storage::store::Error;
use archive::Segment;
use std::collections::BTreeSet;

/// Limits the requests for objects that turn out to be deleted.
const CHECKS_MAX: usize = 8;

#[derive(Clone, Debug, thiserror::Error)]
#[error(
    "the store's listing lacks {uri}, which exists: upgrade the server or remove the bucket's delete markers, and \
     check that no proxy caches listings"
)]
pub struct Omission {
    pub key: String,
    uri: String,
}

/// The keys of `expected` that `listed` lacks, last one first. A segment is not needed if a listed one contains it.
pub fn unlisted<'a>(expected: impl DoubleEndedIterator<Item = &'a String>, listed: &BTreeSet<String>) -> Vec<String> {
    fn split(key: &str) -> Option<(&str, Segment)> {
        Some((key.rsplit_once('/')?.0, Segment::from_key(key)?))
    }
    let segments = Vec::from_iter(listed.iter().filter_map(|key| split(key)));
    let is_merged = |key: &str| {
        split(key).is_some_and(|(directory, part)| {
            segments
                .iter()
                .any(|(other, merged)| merged.contains(&part) && *other == directory)
        })
    };
    // A probe is deleted and written again under the same key.
    let lacking = expected
        .rev()
        .filter(|key| !listed.contains(*key) && !key.ends_with(PROBE_SUFFIX) && !is_merged(key));
    lacking.take(CHECKS_MAX).cloned().collect()
}

impl Listing {
    /// Finds out whether one of these keys, which a listing has lacked, is omitted and not just new or deleted.
    pub async fn find_omission(&self, suspects: &[String]) -> Result<Option<Omission>, Error> {
        let (store, mut existing) = (&self.location.store, Vec::new());
        for key in suspects {
            if store.confirms(key).await {
                existing.push(key.clone());
            }
        }
        if !existing.is_empty() {
            store
                .list_each(&self.prefix, &mut |listed| existing.retain(|key| *key != listed))
                .await?;
        }

        for key in existing {
            if store.confirms(&key).await {
                return Ok(Some(Omission {
                    uri: store.uri(&key),
                    key,
                }));
            }
        }
        Ok(None)
    }
}
