//! Reads an excerpt once, and assigns each deletion to a run.
//!
//! A known cause decides first: an object joins the run of its deleted owner, or of its terminating namespace. Other
//! deletions belong together if they have the same shape and no pause between them.

use super::{Criteria, DeletedKey, Deletions, Fate, Released, Run, Shape, Start};
use crate::excerpt::Offset;
use crate::kubernetes::{self, Metadata};
use crate::undelete::{self, Skip};
use crate::{Excerpt, Filter};
use archive::{Change, Error};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// A run ends after a pause of this many milliseconds, ...
const PAUSE: u64 = 10_000;
/// ... or of this many revisions, if the times are unknown.
const PAUSE_REVISIONS: i64 = 100;

#[derive(Clone, Copy, Default)]
struct Moment {
    revision: i64,
    time: u64,
}

impl Moment {
    fn is_close_to(self, later: Moment) -> bool {
        match (self.time, later.time) {
            (0, _) | (_, 0) => later.revision - self.revision <= PAUSE_REVISIONS,
            (earlier, later) => later <= earlier + PAUSE,
        }
    }
}

struct Existing {
    offset: Offset,
    /// An encrypted value hides its `deletionTimestamp`, so this is its value before the deletion of its namespace
    /// started.
    before_namespace: Option<(Start, Offset)>,
}

struct Deleted {
    /// `None` if the key is never restored, and no run was under way.
    start: Option<Start>,
    offset: Offset,
    revision: i64,
    lease: i64,
    /// It was deleted together with the key before or after it. Determined only if it has a lease.
    is_swept: bool,
    /// The number of runs that had started before its revision.
    runs_before: u64,
    fate: Fate,
    skip: Option<Skip>,
    uid: String,
    owners: Vec<String>,
}

struct Terminating {
    key: Vec<u8>,
    contents: Filter,
    start: Start,
    /// Any update of an encrypted namespace may be the start of its deletion.
    is_encrypted: bool,
    has_deletions: bool,
}

struct Search<'a> {
    excerpt: &'a Excerpt,
    filter: &'a Filter,
    criteria: &'a Criteria,
    part: usize,
    now: Moment,
    runs: u64,
    existing: BTreeMap<Vec<u8>, Existing>,
    deleted: HashMap<Vec<u8>, Deleted>,
    /// The runs of deleted objects, by UID.
    owners: HashMap<String, Start>,
    namespaces: Vec<Terminating>,
    /// The deletions of the current revision.
    current: Vec<(Vec<u8>, Deleted)>,
    /// The run that the next deletion may continue, and its last deletion.
    open: Option<(Start, Moment)>,
    /// Keys that were skipped as released while no run was open, and the last of these deletions. A loop may have
    /// started with them.
    leading: (BTreeSet<Vec<u8>>, Moment),
    /// A key was written since the last deletion.
    was_written: bool,
    /// Set while the first state of a part is compared with the last state of the previous one.
    gap: Option<Start>,
    selected: Option<Start>,
    /// The runs up to this number precede one that may have no keys left, because they came back and are gone again.
    superseded: u64,
    leases: BTreeSet<i64>,
}

pub fn find(excerpt: &Excerpt, filter: &Filter, criteria: &Criteria) -> Result<Deletions, Error> {
    let mut search = Search {
        excerpt,
        filter,
        criteria,
        part: 0,
        now: Moment::default(),
        runs: 0,
        existing: BTreeMap::new(),
        deleted: HashMap::new(),
        owners: HashMap::new(),
        namespaces: Vec::new(),
        current: Vec::new(),
        open: None,
        leading: Default::default(),
        was_written: false,
        gap: None,
        selected: None,
        superseded: 0,
        leases: BTreeSet::new(),
    };

    // Parts can overlap, so changes up to this revision are skipped.
    let mut seen = 0;
    for (index, part) in excerpt.parts.iter().enumerate() {
        let continues_previous =
            index > 0 && excerpt.parts[index - 1].cluster_id == part.cluster_id && seen >= part.first;
        if !continues_previous {
            search.cross_gap(index, seen)?;
            seen = part.first;
        }

        search.part = index;
        let mut result = Ok(());
        excerpt.for_each(index, &mut |offset, change| {
            if change.revision > seen && result.is_ok() {
                result = search.observe(offset, &change);
            }
        })?;
        result?;
        search.end_revision();
        seen = seen.max(part.last);
    }

    Ok(search.finish())
}

impl Search<'_> {
    fn start_run(&mut self, shape: Shape) -> Start {
        (self.runs, self.open) = (self.runs + 1, None);
        let first = self.excerpt.parts[0].first;
        let is_early = self.part == 0 && first > 1 && self.now.revision <= first + PAUSE_REVISIONS;
        Start {
            number: self.runs,
            part: self.part,
            revision: self.now.revision,
            time: self.now.time,
            shape,
            is_partial: shape == Shape::Keys && is_early,
        }
    }

    /// Moves from the revision `seen` to the first state of a part.
    fn cross_gap(&mut self, part: usize, seen: i64) -> Result<(), Error> {
        let (revision, time) = (seen + 1, 0);
        self.now = Moment { revision, time };
        self.gap = Some(self.start_run(Shape::Gap));
        (self.part, self.namespaces) = (part, Vec::new());
        let state = self.excerpt.state(part, self.excerpt.parts[part].first)?;
        let gone = self.existing.keys().filter(|key| !state.contains_key(&key[..]));
        for key in gone.cloned().collect::<Vec<_>>() {
            self.delete(&key, false)?;
        }
        for offset in state.into_values() {
            self.put(offset, &self.excerpt.change(offset)?)?;
        }
        self.end_revision();
        self.gap = None;
        Ok(())
    }

    fn observe(&mut self, offset: Offset, change: &Change) -> Result<(), Error> {
        if change.revision != self.now.revision {
            self.end_revision();
        }
        let (revision, time) = (change.revision, change.time);
        self.now = Moment { revision, time };
        self.open = self.open.filter(|(_, last)| last.is_close_to(self.now));
        if !change.deleted {
            return self.put(offset, change);
        }
        self.delete(&change.key, false)?;
        self.namespaces.retain(|namespace| namespace.key != change.key[..]);
        Ok(())
    }

    fn put(&mut self, offset: Offset, change: &Change) -> Result<(), Error> {
        let (key, metadata) = (&change.key[..], kubernetes::metadata(&change.value));
        let is_encrypted = kubernetes::is_encrypted(&change.value);
        // Encryption hides the kind, so `track_namespace` decides by the key whether such a value is a namespace.
        if is_encrypted || metadata.as_ref().and_then(Metadata::builtin_kind) == Some("Namespace") {
            self.track_namespace(key, metadata.as_ref());
        }

        // The deletion of an object starts with the write that marks it as terminating.
        if metadata.as_ref().is_some_and(|metadata| metadata.is_terminating) {
            return self.delete(key, true);
        }

        self.was_written = true;
        let mut before_namespace = None;
        match self.existing.get(key) {
            Some(previous) if is_encrypted => {
                // Encryption hides whether this write marks the object as terminating. So the value from before the
                // deletion of its namespace is remembered, to be restored instead.
                let namespace = self.namespaces.iter().find(|found| found.contents.matches(key));
                before_namespace = namespace.map(|namespace| {
                    // Further writes during the same deletion of the namespace must not replace that value.
                    let known = previous.before_namespace.filter(|(start, _)| *start == namespace.start);
                    known.unwrap_or((namespace.start, previous.offset))
                });
            }
            Some(_) => {}
            // Nothing can be created in a terminating namespace. The write to the encrypted namespace was therefore an
            // ordinary update.
            None => (self.namespaces).retain(|found| !found.is_encrypted || !found.contents.matches(key)),
        }
        let existing = Existing {
            offset,
            before_namespace,
        };
        self.existing.insert(key.to_vec(), existing);

        self.update_fate(change, metadata)
    }

    /// Records whether a write to a deleted key has restored or replaced the deleted object.
    fn update_fate(&mut self, change: &Change, metadata: Option<Metadata>) -> Result<(), Error> {
        let key = &change.key[..];
        if let Some(deleted) = self.deleted.get_mut(key).filter(|found| found.fate != Fate::Restored) {
            let same_object = metadata.filter(|found| !found.uid.is_empty() && found.uid == deleted.uid);
            deleted.fate = match same_object {
                Some(found) if found.lacks_owners(&deleted.owners) => Fate::Detached,
                Some(_) => Fate::Restored,
                None if self.excerpt.change(deleted.offset)?.value == change.value => Fate::Restored,
                None => Fate::Replaced,
            };
            if deleted.fate != Fate::Replaced {
                self.owners.remove(&deleted.uid);
            }
            // Such keys form no run once their lease has ended. An expiry cannot be followed by the same lease.
            if deleted.is_swept && deleted.skip == Some(Skip::LeaseEnded) && deleted.lease == change.lease {
                self.superseded = self.superseded.max(deleted.runs_before);
            }
        }
        Ok(())
    }

    /// Notices the start of a namespace's deletion. `metadata` is `None` if the value is encrypted.
    fn track_namespace(&mut self, key: &[u8], metadata: Option<&Metadata>) {
        let Some(contents) = Filter::of_namespace(key) else {
            return;
        };
        let existed = self.existing.contains_key(key);
        let is_terminating = metadata.map_or(existed && self.gap.is_none(), |found| found.is_terminating);
        self.namespaces
            .retain(|found| found.key != key || (is_terminating && (found.has_deletions || !found.is_encrypted)));
        if is_terminating && self.namespaces.iter().all(|found| found.key != key) {
            let start = match self.gap {
                Some(gap) if existed => gap,
                _ => Start {
                    is_partial: !existed,
                    ..self.start_run(Shape::Namespace)
                },
            };
            // The first write to an encrypted namespace is not a deletion, but plans identify the run by its revision.
            if self.criteria.revision == Some(start.revision) {
                self.selected = Some(start);
            }
            self.namespaces.push(Terminating {
                key: key.to_vec(),
                contents,
                start,
                is_encrypted: metadata.is_none(),
                has_deletions: false,
            });
        }
    }

    /// The run of the terminating namespace that contains a deleted key.
    fn namespace_run(&mut self, key: &[u8]) -> Option<Start> {
        let namespace = self.namespaces.iter_mut().find(|found| found.contents.matches(key))?;
        let Start { revision, time, .. } = namespace.start;
        namespace.has_deletions |= !namespace.is_encrypted || Moment { revision, time }.is_close_to(self.now);
        namespace.has_deletions.then_some(namespace.start)
    }

    /// `is_graceful`: the object got a `deletionTimestamp`.
    fn delete(&mut self, key: &[u8], is_graceful: bool) -> Result<(), Error> {
        let Some(existing) = self.existing.remove(key) else {
            return Ok(());
        };
        let namespace = self.namespace_run(key);
        let earlier = existing.before_namespace.filter(|(start, _)| Some(*start) == namespace);
        let offset = earlier.map_or(existing.offset, |(_, offset)| offset);
        let old = self.excerpt.change(offset)?;
        let metadata = kubernetes::metadata(&old.value);
        let mut skip = undelete::skip_reason(&old, metadata.as_ref(), self.filter, is_graceful);
        if skip.is_none() && old.lease != 0 {
            self.leases.insert(old.lease);
            skip = (!self.criteria.live_leases.contains(&old.lease)).then_some(Skip::LeaseEnded);
        }
        let (uid, owners) = metadata.map(|found| (found.uid, found.owners)).unwrap_or_default();
        // The garbage collector deletes an object when the last of its owners is gone.
        let owner_runs: Option<Vec<Start>> = owners.iter().map(|uid| self.owners.get(uid).copied()).collect();
        let owner_run = owner_runs.and_then(|runs| runs.into_iter().max_by_key(|start| start.number));
        let deleted = Deleted {
            start: self.gap.or(owner_run).or(namespace),
            offset,
            revision: self.now.revision,
            lease: old.lease,
            is_swept: false,
            runs_before: self.runs,
            fate: Fate::Missing,
            skip,
            uid,
            owners,
        };
        self.current.push((key.to_vec(), deleted));
        Ok(())
    }

    /// Skips the leased keys of the current revision that their holders have released. Nobody could take such a lock
    /// again. The deletion of a range differs from a release in that it takes neighbors.
    fn skip_released(&mut self) {
        if self.current.iter().all(|(_, deleted)| deleted.lease == 0) {
            return;
        }

        self.current.sort_by(|(first, _), (second, _)| first.cmp(second));
        for index in 1..self.current.len() {
            let between = self.current[index - 1].0.clone()..self.current[index].0.clone();
            if self.existing.range(between).next().is_none() {
                (self.current[index - 1].1.is_swept, self.current[index].1.is_swept) = (true, true);
            }
        }

        // Whoever names the revision of a single deletion asks for that key.
        let is_named = self.criteria.revision == Some(self.now.revision) && self.current.len() == 1;
        let leased = self.current.iter_mut().map(|(_, deleted)| deleted);
        for deleted in leased.filter(|deleted| deleted.lease != 0 && deleted.skip.is_none()) {
            if self.gap.is_some() {
                deleted.skip = Some(Skip::MayBeReleased);
            } else if !deleted.is_swept && !is_named {
                deleted.skip = Some(Skip::Released);
            }
        }
    }

    /// The run for the deletions of the current revision that have no known cause.
    fn run_by_time(&mut self) -> Option<Start> {
        let counts = |(_, deleted): &&(Vec<u8>, Deleted)| deleted.start.is_none() && deleted.skip.is_none();
        let shape = match self.current.iter().filter(counts).count() {
            0 => return self.open.map(|(start, _)| start),
            1 => Shape::Keys,
            _ => Shape::Transaction,
        };
        // One transaction is usually a whole command, so it takes timestamps to show that it continues another one.
        let continues =
            |last: Moment| shape == Shape::Keys || (last.time != 0 && self.now.time != 0 && !self.was_written);
        let open = self
            .open
            .filter(|(start, last)| start.shape == shape && continues(*last));
        let start = open.map_or_else(|| self.start_run(shape), |(start, _)| start);
        (self.open, self.was_written) = (Some((start, self.now)), false);
        Some(start)
    }

    /// Adds the released keys to a run of single deletions that follows them without a pause.
    fn assign_leading(&mut self, run: Option<Start>) {
        if !self.leading.1.is_close_to(self.now) {
            self.leading.0.clear();
        }
        let Some(start) = run else { return };
        let keys = std::mem::take(&mut self.leading.0);
        for key in keys.iter().filter(|_| start.shape == Shape::Keys) {
            if let Some(deleted) = self
                .deleted
                .get_mut(key)
                .filter(|found| found.skip == Some(Skip::Released))
            {
                deleted.start.get_or_insert(start);
            }
        }
    }

    /// Records the deletions of the current revision. Those without a known cause are assigned to a run by their time.
    fn end_revision(&mut self) {
        self.skip_released();
        let by_time = self.run_by_time();
        self.assign_leading(by_time);
        for (key, mut deleted) in std::mem::take(&mut self.current) {
            deleted.start = deleted.start.or(by_time);
            if (deleted.start, deleted.skip) == (None, Some(Skip::Released)) {
                self.leading.0.insert(key.clone());
                self.leading.1 = self.now;
            }
            // `start` identifies the run. A key that an undelete skips can neither select a run nor prolong it.
            if let (Some(start), None) = (deleted.start, deleted.skip) {
                if self.criteria.revision == Some(self.now.revision) {
                    self.selected = Some(start);
                }
                // The pause that ends the open run is measured from its last deletion.
                if let Some((_, last)) = self.open.as_mut().filter(|(open, _)| *open == start) {
                    *last = self.now;
                }
            }

            // Only one deletion is kept for each key, usually the latest.
            if let Some(previous) = self.deleted.get_mut(&key) {
                // The deletion of a replacement does not take the original out of the run that the user asked for.
                let is_selected = self.selected.is_some() && previous.start == self.selected;
                let is_released = deleted.skip == Some(Skip::Released);
                if is_selected && previous.fate == Fate::Replaced && deleted.start != self.selected && !is_released {
                    previous.fate = Fate::Missing;
                    continue;
                }
                self.owners.remove(&previous.uid);
                if let (Some(start), None) = (previous.start, previous.skip) {
                    self.superseded = self.superseded.max(start.number - 1);
                }
            }

            // Dependents that are deleted later join this object's run.
            let is_restorable_object = deleted.skip.is_none() && !deleted.uid.is_empty();
            if is_restorable_object && let Some(start) = deleted.start {
                self.owners.insert(deleted.uid.clone(), start);
            }
            self.deleted.insert(key, deleted);
        }
    }

    fn finish(self) -> Deletions {
        // A key that was written again keeps its new value, unless the user asks to overwrite it.
        let stays_replaced = |deleted: &Deleted| deleted.fate == Fate::Replaced && !self.criteria.overwrite;
        let stays_gone =
            |deleted: &Deleted| deleted.fate != Fate::Restored && (deleted.skip.is_some() || stays_replaced(deleted));

        // An object is skipped if the garbage collector would delete it again because its owners are not restored.
        let gone = self.deleted.values().filter(|found| stays_gone(found));
        let unrestored = self.deleted.values().filter(|found| found.fate != Fate::Restored);
        let abandoned = undelete::abandoned(
            gone.map(|found| found.uid.as_str()),
            unrestored.map(|found| (found.uid.as_str(), found.owners.as_slice())),
        );

        let mut runs = BTreeMap::new();
        for (key, deleted) in &self.deleted {
            // Only a skipped key can be without a run.
            let Some(start) = deleted.start else { continue };
            let skip = (deleted.skip).or(abandoned.contains(&deleted.uid).then_some(Skip::OwnerGone));
            let keys = Vec::new();
            let run = runs.entry(start.number).or_insert(Run { start, keys });
            run.keys.push(DeletedKey {
                key: Bytes::copy_from_slice(key),
                offset: deleted.offset,
                fate: deleted.fate,
                skip,
                is_pending: skip.is_none() && deleted.fate != Fate::Restored && !stays_replaced(deleted),
            });
        }

        let mut runs: Vec<Run> = runs.into_values().collect();
        // A run with only skipped keys has nothing to restore.
        runs.retain(|run| run.keys.iter().any(|key| key.skip.is_none()));
        for run in &mut runs {
            run.keys.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        }

        // An older run may have been intentional, so only the user selects it.
        let selected = match self.criteria.revision {
            Some(_) => runs.iter().position(|run| Some(run.start) == self.selected),
            None => runs.iter().rposition(|run| run.start.number > self.superseded),
        };
        let released = self
            .deleted
            .iter()
            .filter(|(_, deleted)| deleted.skip == Some(Skip::Released) && deleted.fate == Fate::Missing);
        Deletions {
            runs,
            selected,
            released: released
                .map(|(key, &Deleted { revision, offset, .. })| {
                    (Bytes::copy_from_slice(key), Released { revision, offset })
                })
                .collect(),
            leases: self.leases,
        }
    }
}
