//! Counts writes and deletions over time, and notices mass deletions.

use crate::filter::DEFAULT_ROOT;
use crate::kubernetes::ObjectKey;
use archive::{Change, Error, Sink};
use std::collections::BTreeMap;

/// Resolution in milliseconds.
pub const STEP: u64 = 5_000;
/// A deletion of fewer keys is not reported, unless it is that of a namespace.
const MASS_KEYS: u64 = 20;
/// Limits the memory for each segment.
const GROUPS_MAX: usize = 1024;
const GROUPS_KEPT: usize = 8;

/// Keys of one namespace, or with one first path segment, that were deleted in quick succession.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MassDeletion {
    pub time: u64,
    /// The last revision with the keys.
    pub before: i64,
    pub keys: u64,
    /// Common start of the keys, up to a slash.
    pub prefix: Vec<u8>,
    pub namespace: Option<String>,
    /// The namespace itself was deleted.
    pub is_namespace: bool,
    end: u64,
    /// The namespace or the first path segment.
    scope: Vec<u8>,
}

impl MassDeletion {
    fn continues_with(&self, next: &MassDeletion) -> bool {
        self.scope == next.scope && next.time <= self.end + 2 * STEP
    }

    fn extend(&mut self, next: &MassDeletion) {
        let common = self.prefix.iter().zip(&next.prefix).take_while(|(a, b)| a == b).count();
        self.prefix.truncate(directory(&self.prefix[..common]).len());
        (self.keys, self.end) = (self.keys + next.keys, next.end);
        self.is_namespace |= next.is_namespace;
    }
}

fn directory(key: &[u8]) -> &[u8] {
    &key[..key.iter().rposition(|byte| *byte == b'/').map_or(0, |at| at + 1)]
}

/// The activity in one segment.
#[derive(Clone, Debug, Default)]
pub struct Activity {
    /// The time of changes that have none.
    default_time: u64,
    /// Writes and deletions by the start of their step.
    pub counts: BTreeMap<u64, (u64, u64)>,
    groups: Vec<MassDeletion>,
}

impl Activity {
    pub fn new(default_time: u64) -> Activity {
        Activity {
            default_time,
            ..Activity::default()
        }
    }

    /// Forgets all but the largest deletions.
    pub fn shrink(&mut self) {
        self.groups
            .sort_by_key(|group| std::cmp::Reverse((group.is_namespace, group.keys)));
        self.groups.truncate(GROUPS_KEPT);
        self.groups.sort_by_key(|group| group.before);
        self.groups.shrink_to_fit();
    }
}

impl Sink for Activity {
    fn add(&mut self, change: Change) -> Result<(), Error> {
        // A time of 0 means that the time of the write is unknown.
        let time = if change.time == 0 {
            self.default_time
        } else {
            change.time
        };
        let (writes, deletions) = self.counts.entry(time - time % STEP).or_default();
        if !change.deleted {
            *writes += 1;
            return Ok(());
        }
        *deletions += 1;

        let object = ObjectKey::parse(DEFAULT_ROOT, &change.key);
        // Controllers and timers delete these all the time.
        if object.is_some_and(|object| ["events", "leases", "pods"].contains(&object.resource)) {
            return Ok(());
        }

        let is_namespace = object.is_some_and(|object| object.is_namespace());
        let namespace = object.and_then(|object| object.namespace.or(is_namespace.then_some(object.name)));
        // Deletions are grouped by namespace, or else by the first path segment with its slashes, such as `/app/`.
        let name_len = change.key.iter().skip(1).position(|byte| *byte == b'/');
        let first_segment = &change.key[..name_len.map_or(0, |len| len + 2)];
        let next = MassDeletion {
            time,
            before: change.revision - 1,
            keys: 1,
            prefix: directory(&change.key).to_vec(),
            namespace: namespace.map(str::to_owned),
            is_namespace,
            end: time,
            scope: namespace.map_or(first_segment, str::as_bytes).to_vec(),
        };

        match self.groups.iter_mut().rfind(|group| group.continues_with(&next)) {
            Some(group) => group.extend(&next),
            None => self.groups.push(next),
        }
        // To limit memory, only the largest deletions are kept.
        if self.groups.len() > GROUPS_MAX {
            self.shrink();
        }
        Ok(())
    }
}

/// The mass deletions in consecutive segments, oldest first.
pub fn mass_deletions<'a>(segments: impl Iterator<Item = &'a Activity>) -> Vec<MassDeletion> {
    let (mut found, mut open) = (Vec::new(), BTreeMap::<&[u8], MassDeletion>::new());
    for next in segments.flat_map(|activity| &activity.groups) {
        match open
            .get_mut(next.scope.as_slice())
            .filter(|group| group.continues_with(next))
        {
            Some(group) => group.extend(next),
            None => found.extend(open.insert(&next.scope, next.clone())),
        }
    }
    found.extend(open.into_values());
    found.retain(|group| group.is_namespace || group.keys >= MASS_KEYS);
    found.sort_by_key(|group| group.time);
    found
}
