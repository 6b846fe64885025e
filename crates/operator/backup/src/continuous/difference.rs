//! Names the keys in which a replay of the archive differs from a snapshot.

use super::replay::Replay;
use crate::Error;
use archive::{Change, Sink};
use planner::resolver::Route;
use planner::verification::DifferentKeys;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::path::Path;

/// The digest of each key's last change in two copies of the data; 0 if the key does not exist.
#[derive(Default)]
struct Copies {
    digests: BTreeMap<Box<[u8]>, [u64; 2]>,
    /// The copy that is being read.
    current: usize,
    hasher: RandomState,
}

impl Sink for Copies {
    fn add(&mut self, change: Change) -> Result<(), archive::Error> {
        let content = (
            change.value,
            change.create_revision,
            change.revision,
            change.version,
            change.lease,
        );
        let digests = self.digests.entry(change.key[..].into()).or_default();
        digests[self.current] = if change.deleted {
            0
        } else {
            self.hasher.hash_one(content)
        };
        if *digests == [0, 0] {
            self.digests.remove(&change.key[..]);
        }
        Ok(())
    }
}

/// Reads one route after the other, with its snapshot in `scratch`. `None` if a part is unusable.
pub(super) async fn different_keys(
    replay: &mut Replay,
    routes: [Route; 2],
    scratch: &Path,
) -> Result<Option<DifferentKeys>, Error> {
    let mut copies = Copies::default();
    for (current, route) in routes.iter().enumerate() {
        tokio::fs::remove_file(scratch).await.ok();
        let Some(snapshot) = replay.download(&route.snapshot, scratch).await? else {
            return Ok(None);
        };
        let Some(read) = replay.feed(&snapshot, route, Copies { current, ..copies }).await? else {
            return Ok(None);
        };
        copies = read;
    }
    let mut keys = DifferentKeys::default();
    for (key, _) in copies.digests.iter().filter(|(_, [first, second])| first != second) {
        keys.add(key);
    }
    Ok(Some(keys))
}
