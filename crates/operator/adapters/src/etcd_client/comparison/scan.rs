//! Reads the current keys of several members side by side.
//!
//! The key space is read in parts of a few thousand keys, so memory does not grow with it. All members read a part at
//! the same revision, but each part has its own, so that a long scan survives compactions.

use super::once_applied;
use crate::etcd_client::key_space::KeySpace;
use crate::etcd_client::range::RangeReader;
use crate::etcd_client::{Error, Member};
use bytes::Bytes;
use futures_util::future::join_all;
use history::filter::Range;
use planner::verification::DifferentKeys;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

/// How often a part is read if compactions remove its revision.
const ATTEMPTS: u32 = 5;

pub(super) struct Scan {
    /// For each member, the digest of its keys, or why they could not be read.
    pub digests: Vec<Result<u64, String>>,
    pub keys: DifferentKeys,
    /// A member was read, and has no keys.
    pub is_empty: bool,
}

/// The keys after `after` and up to `last`. A missing bound is the end of the key space.
struct Part {
    after: Option<Bytes>,
    last: Option<Bytes>,
    revision: i64,
}

/// The digests of entries by key.
type Content = BTreeMap<Vec<u8>, u64>;

/// Returns the keys in which the members differ, and for each member a digest of all its keys or its read error.
pub(super) async fn scan(members: &[&Member]) -> Scan {
    let mut scan = Scan {
        digests: vec![Ok(0); members.len()],
        keys: DifferentKeys::default(),
        is_empty: true,
    };

    let (mut after, mut attempt) = (None, 1);
    // The first member that has not failed determines the next part. One that fails is not read again.
    while let Some(first) = scan.digests.iter().position(Result::is_ok) {
        let part = match next_part(members[first], after.clone()).await {
            Ok(part) => part,
            Err(error) => {
                scan.digests[first] = Err(error.to_string());
                continue;
            }
        };

        let readable: Vec<usize> = (0..members.len()).filter(|i| scan.digests[*i].is_ok()).collect();
        let contents = join_all(readable.iter().map(|i| once_applied(|| read(members[*i], &part)))).await;

        // A compaction of the part's revision is no fault of a member. The part is read again at a newer revision.
        let is_compacted = contents
            .iter()
            .any(|read| read.as_ref().is_err_and(Error::is_compacted));
        if is_compacted && attempt < ATTEMPTS {
            attempt += 1;
            continue;
        }

        scan.add(&readable, &contents);
        (after, attempt) = (part.last, 1);
        // Only the final part has no upper bound.
        if after.is_none() {
            break;
        }
    }

    // If every member has failed, the key space is not known to be empty.
    scan.is_empty &= scan.digests.iter().any(Result::is_ok);
    scan
}

impl Scan {
    fn add(&mut self, members: &[usize], contents: &[Result<Content, Error>]) {
        for (member, content) in members.iter().zip(contents) {
            self.digests[*member] = match content {
                Ok(content) => Ok(digest(&(&self.digests[*member], content))),
                Err(error) => Err(error.to_string()),
            };
        }
        let read: Vec<&Content> = contents.iter().flatten().collect();
        let keys: BTreeSet<&Vec<u8>> = read.iter().flat_map(|content| content.keys()).collect();
        self.is_empty &= keys.is_empty();
        for key in keys {
            if read.windows(2).any(|pair| pair[0].get(key) != pair[1].get(key)) {
                self.keys.add(key);
            }
        }
    }
}

/// etcd counts all keys of a range for every page, so values are read only from the short ranges that this call
/// returns.
async fn next_part(member: &Member, after: Option<Bytes>) -> Result<Part, Error> {
    let (keys, all) = (KeySpace::new(member)?, Range::Prefix(String::new()));
    let listed = keys.keys(&all, after.as_ref(), 0).await?;
    // A damaged member may return keys that are out of order.
    let last = listed.into_iter().rfind(|key| Some(key) > after.as_ref());
    let (_, revision) = keys.head(&all).await?;
    Ok(Part { after, last, revision })
}

async fn read(member: &Member, part: &Part) -> Result<Content, Error> {
    // A single zero byte is the first key, and as an end it means that there is none.
    let successor = |key: &Option<Bytes>| [key.as_deref().unwrap_or_default(), &[0]].concat();
    let mut reader = RangeReader::new(successor(&part.after), successor(&part.last), part.revision);
    let mut content = Content::new();
    while !reader.done() {
        for entry in member.page(&mut reader).await? {
            let digest = digest(&entry);
            content.insert(entry.key, digest);
        }
    }
    Ok(content)
}

fn digest(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
