//! Finds the moment before a deletion.
//!
//! A Kubernetes object counts as deleted from the write that sets its `deletionTimestamp`. Keys that come and go by themselves,
//! such as those with a lease, do not count.
//!
//! Invariant: the choice depends on past deletions only, not on what is missing now. So an interrupted undelete finds it again.

use crate::kubernetes::{self, ObjectKey};
use crate::undelete::{Skip, skip_reason};
use crate::{Excerpt, Filter};
use archive::{Change, Error};
use std::collections::HashMap;

/// Deletions belong together if they are at most this many milliseconds apart, ...
const PAUSE: u64 = 10_000;
/// ... or this many revisions, if their times are unknown.
const PAUSE_REVISIONS: i64 = 100;
/// An earlier deletion is preferred if it is this many times as large as the newest, ...
const DOMINANCE: u64 = 10;
/// ... and at most this many milliseconds older.
pub const LOOK_BACK: u64 = 3_600_000;
const REMEMBERED_MAX: usize = 4096;

/// Deletions in quick succession.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Deletion {
    /// The part of the excerpt, and the last revision in it before the deletion.
    pub part: usize,
    pub before: i64,
    /// 0 if it is unknown.
    pub time: u64,
    pub keys: u64,
    /// It started with the deletion of a namespace.
    pub is_namespace: bool,
    /// It happened in a gap of the history, so the keys may have changed after `before`.
    pub is_in_gap: bool,
    /// Revision and time of its last key.
    last: (i64, u64),
    /// Its revisions delete several keys each.
    is_range: bool,
}

/// The deletion that a user most likely wants to undo: the newest, unless a much larger one came shortly before it.
pub fn choose(all: &[Deletion]) -> Option<&Deletion> {
    let newest = all.last().filter(|newest| !newest.is_namespace);
    let Some(newest) = newest else { return all.last() };
    let is_recent = |other: &&Deletion| other.last.1 == 0 || newest.time <= other.last.1 + LOOK_BACK;
    let dominates = |other: &&Deletion| other.is_namespace || other.keys >= newest.keys * DOMINANCE;
    let earlier = all.iter().filter(is_recent).filter(dominates);
    earlier
        .max_by_key(|other| (other.is_namespace, if other.is_namespace { 0 } else { other.keys }))
        .or(Some(newest))
}

struct Search<'a> {
    filter: &'a Filter,
    /// The keys that exist, and whether their deletion would count.
    keys: HashMap<Vec<u8>, bool>,
    found: Vec<Deletion>,
    /// The deletions of the current revision.
    current: Option<Deletion>,
    /// The namespace of the filter is being deleted.
    is_terminating: bool,
    /// A key was written since the last deletion.
    was_written: bool,
}

/// All deletions, oldest first.
pub fn find(excerpt: &Excerpt, filter: &Filter) -> Result<Vec<Deletion>, Error> {
    let mut search = Search {
        filter,
        keys: HashMap::new(),
        found: Vec::new(),
        current: None,
        is_terminating: false,
        was_written: false,
    };
    for (index, part) in excerpt.parts.iter().enumerate() {
        let previous = index.checked_sub(1).map(|before| &excerpt.parts[before]);
        let overlap = previous.filter(|before| before.cluster_id == part.cluster_id && before.last >= part.first);
        let seen = overlap.map_or(part.first, |before| before.last);
        if overlap.is_none() {
            let earlier = std::mem::take(&mut search.keys);
            excerpt.for_each(index, &mut |_, change| {
                if change.revision <= seen {
                    search.apply(&change);
                }
            })?;
            search.is_terminating = false;
            let is_gone = |key: &Vec<u8>| search.keys.get(key) != Some(&true);
            let keys = earlier.iter().filter(|(key, counts)| **counts && is_gone(key)).count() as u64;
            if let Some(previous) = previous.filter(|_| keys > 0) {
                let (part, before) = (index - 1, previous.last);
                search.found.push(Deletion {
                    part,
                    before,
                    keys,
                    is_in_gap: true,
                    ..Deletion::default()
                });
            }
        }
        excerpt.for_each(index, &mut |_, change| {
            if change.revision > seen {
                search.observe(index, &change);
            }
        })?;
        search.end_revision();
    }
    Ok(search.found)
}

impl Search<'_> {
    fn is_own_namespace(&self, change: &Change) -> bool {
        matches!(self.filter, Filter::Namespace { root, .. }
            if ObjectKey::parse(root, &change.key).is_some_and(|key| key.is_namespace()))
    }

    /// Updates the keys. Returns whether the change counts as a deletion.
    fn apply(&mut self, change: &Change) -> bool {
        if change.deleted {
            return self.keys.remove(&change.key[..]) == Some(true);
        }
        let metadata = kubernetes::metadata(&change.value);
        let skip = skip_reason(metadata.as_ref(), self.filter);
        let counts = skip.is_none() && change.lease == 0;
        let counted = match self.keys.get_mut(&change.key[..]) {
            Some(known) => std::mem::replace(known, counts),
            None => self.keys.insert(change.key.to_vec(), counts).is_some(),
        };
        // Any update of an encrypted namespace may be the start of its deletion.
        counted && (skip == Some(Skip::Terminating) || (metadata.is_none() && self.is_own_namespace(change)))
    }

    fn observe(&mut self, part: usize, change: &Change) {
        if self
            .current
            .as_ref()
            .is_some_and(|current| current.last.0 != change.revision)
        {
            self.end_revision();
        }
        let is_own_namespace = self.is_own_namespace(change);
        if self.apply(change) {
            let current = self.current.get_or_insert_with(|| Deletion {
                part,
                before: change.revision - 1,
                time: change.time,
                last: (change.revision, change.time),
                ..Deletion::default()
            });
            current.keys += 1;
            current.is_range = current.keys > 1;
            current.is_namespace |= is_own_namespace && !change.deleted && !kubernetes::is_encrypted(&change.value);
        } else if !change.deleted {
            self.was_written = true;
        }
        if is_own_namespace && (change.deleted || self.keys.get(&change.key[..]) == Some(&true)) {
            self.end_revision();
            self.is_terminating = false;
        }
    }

    fn end_revision(&mut self) {
        let Some(next) = self.current.take() else { return };
        let was_written = std::mem::take(&mut self.was_written);
        let continues = |last: &Deletion| {
            let is_close = match (last.last.1, next.time) {
                (0, _) | (_, 0) => next.last.0 - last.last.0 <= PAUSE_REVISIONS,
                (end, start) => start <= end + PAUSE,
            };
            is_close && !last.is_in_gap && last.is_range == next.is_range && !(next.is_range && was_written)
        };
        match self.found.last_mut() {
            Some(last) if !next.is_namespace && (self.is_terminating || continues(last)) => {
                (last.keys, last.last) = (last.keys + next.keys, next.last);
            }
            _ => {
                self.is_terminating = next.is_namespace;
                if self.found.len() >= REMEMBERED_MAX {
                    let mut sizes: Vec<u64> = self.found.iter().map(|known| known.keys).collect();
                    let median = *sizes.select_nth_unstable(REMEMBERED_MAX / 2).1;
                    self.found.retain(|known| known.is_namespace || known.keys > median);
                }
                self.found.push(next);
            }
        }
    }
}
