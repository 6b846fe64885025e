//! The changes of one key. They take most of a member's memory between two compactions.
//!
//! Invariant: a history is never empty, and returns exactly the changes that it was given, however it stores them.
//! Only the exact sizes and the lease IDs of earlier writes may be forgotten.

use std::sync::Arc;

use super::{Modification, StoredSize};
use crate::mvcc::revision::Revision;

/// Oldest first.
#[derive(Debug, Clone)]
pub(crate) enum History {
    /// Most keys. Needs no memory of its own.
    One(Modification),
    /// Consecutive writes, which differ only in their revisions: their versions count up.
    Writes {
        created: i64,
        first_version: i64,
        revisions: Revisions,
        newest_bytes: u32,
        newest_lease: i64,
    },
    /// `One` write, and its deletion. Like the next form, it lets a deletion take no further memory.
    OneDeleted {
        created: i64,
        version: i64,
        write: PackedRevision,
        deletion: Deletion,
    },
    /// `Writes`, and their deletion.
    WritesDeleted {
        created: i64,
        first_version: u32,
        revisions: Revisions,
        deletion: Deletion,
    },
    /// Anything else, such as several generations.
    Mixed {
        all: Arc<Vec<Modification>>,
        stored_bytes: u64,
    },
}

/// A deletion in 16 bytes. Large ones have too many sub revisions for a [`PackedRevision`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct Deletion {
    main: i64,
    sub: u32,
    size: StoredSize,
}

impl Deletion {
    /// `None` unless [`Deletion::get`] would return exactly this change.
    fn new(change: Modification) -> Option<Deletion> {
        let deletion = Deletion {
            main: change.revision.main,
            sub: change.revision.sub.try_into().ok()?,
            size: change.size,
        };
        (deletion.get() == change).then_some(deletion)
    }

    fn get(self) -> Modification {
        Modification {
            revision: Revision {
                main: self.main,
                sub: self.sub.into(),
            },
            created: 0,
            version: 0,
            tombstone: true,
            bytes: 0,
            lease: 0,
            has_lease: false,
            size: self.size,
        }
    }
}

/// The revision, `has_lease` and size of a write in eight bytes. The revisions of all but huge transactions fit.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PackedRevision(u64);

impl PackedRevision {
    const SUB_BITS: u32 = 10;
    const HAS_LEASE: u64 = 1 << StoredSize::BITS;
    const REVISION_SHIFT: u32 = StoredSize::BITS + 1;

    fn new(write: Modification) -> Option<PackedRevision> {
        let revision = (write.revision.main << Self::SUB_BITS | write.revision.sub) as u64;
        let lease = if write.has_lease { Self::HAS_LEASE } else { 0 };
        let packed = PackedRevision(revision << Self::REVISION_SHIFT | lease | u64::from(write.size.0));
        (packed.unpack() == write.revision).then_some(packed)
    }

    fn unpack(self) -> Revision {
        let bits = (self.0 >> Self::REVISION_SHIFT) as i64;
        Revision {
            main: bits >> Self::SUB_BITS,
            sub: bits & ((1 << Self::SUB_BITS) - 1),
        }
    }

    /// The write at this revision, without its exact size and its lease ID.
    fn write(self, created: i64, version: i64) -> Modification {
        Modification {
            revision: self.unpack(),
            created,
            version,
            tombstone: false,
            bytes: 0,
            lease: 0,
            has_lease: self.0 & Self::HAS_LEASE != 0,
            size: self.size(),
        }
    }

    fn size(self) -> StoredSize {
        StoredSize((self.0 & ((1 << StoredSize::BITS) - 1)) as u16)
    }
}

/// A list in one allocation, where `Arc<Vec<_>>` has two. Unused slots follow the revisions.
#[derive(Debug, Clone)]
pub(crate) struct Revisions(Arc<[PackedRevision]>);

impl Revisions {
    /// The slots for the length of the list, the sum of its sizes, and its first revision.
    const LEN: usize = 0;
    const BYTES: usize = 1;
    const FIRST: usize = 2;

    fn new(first: PackedRevision, second: PackedRevision) -> Revisions {
        let bytes = first.size().bytes() + second.size().bytes();
        Revisions(Arc::new([PackedRevision(2), PackedRevision(bytes), first, second]))
    }

    fn all(&self) -> &[PackedRevision] {
        &self.0[Self::FIRST..][..self.0[Self::LEN].0 as usize]
    }

    fn bytes(&self) -> u64 {
        self.0[Self::BYTES].0
    }

    fn count_until(&self, at: i64) -> usize {
        self.all().partition_point(|revision| revision.unpack().main <= at)
    }

    fn push(&mut self, revision: PackedRevision) {
        let len = self.all().len();
        if Self::FIRST + len == self.0.len() {
            let unused = std::iter::repeat_n(revision, growth(len));
            self.0 = self.0.iter().copied().chain(unused).collect();
        }
        let slots = Arc::make_mut(&mut self.0);
        slots[Self::LEN].0 += 1;
        slots[Self::BYTES].0 += revision.size().bytes();
        slots[Self::FIRST + len] = revision;
    }
}

impl History {
    pub(super) fn len(&self) -> usize {
        match self {
            History::One(_) => 1,
            History::Writes { revisions, .. } => revisions.all().len(),
            History::OneDeleted { .. } => 2,
            History::WritesDeleted { revisions, .. } => revisions.all().len() + 1,
            History::Mixed { all, .. } => all.len(),
        }
    }

    pub(super) fn get(&self, position: usize) -> Modification {
        match self {
            History::One(only) => *only,
            History::Writes {
                created,
                first_version,
                revisions,
                newest_bytes,
                newest_lease,
            } => Modification {
                bytes: if position + 1 == self.len() { *newest_bytes } else { 0 },
                lease: if position + 1 == self.len() { *newest_lease } else { 0 },
                ..revisions.all()[position].write(*created, first_version + position as i64)
            },
            History::OneDeleted { deletion, .. } | History::WritesDeleted { deletion, .. }
                if position + 1 == self.len() =>
            {
                deletion.get()
            }
            History::OneDeleted {
                created,
                version,
                write,
                ..
            } => write.write(*created, *version),
            History::WritesDeleted {
                created,
                first_version,
                revisions,
                ..
            } => revisions.all()[position].write(*created, i64::from(*first_version) + position as i64),
            History::Mixed { all, .. } => all[position],
        }
    }

    /// The size of all records in the file.
    pub(super) fn stored_bytes(&self) -> u64 {
        match self {
            History::One(only) => only.size.bytes(),
            History::Writes { revisions, .. } => revisions.bytes(),
            History::OneDeleted { write, deletion, .. } => write.size().bytes() + deletion.size.bytes(),
            History::WritesDeleted {
                revisions, deletion, ..
            } => revisions.bytes() + deletion.size.bytes(),
            History::Mixed { stored_bytes, .. } => *stored_bytes,
        }
    }

    pub(super) fn newest(&self) -> Modification {
        self.get(self.len() - 1)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Modification> {
        (0..self.len()).map(|position| self.get(position))
    }

    /// The number of changes up to and including the main revision `at`.
    pub(super) fn count_until(&self, at: i64) -> usize {
        match self {
            History::One(only) => usize::from(only.revision.main <= at),
            History::Writes { revisions, .. } => revisions.count_until(at),
            History::OneDeleted { write, deletion, .. } => {
                usize::from(write.unpack().main <= at) + usize::from(deletion.main <= at)
            }
            History::WritesDeleted {
                revisions, deletion, ..
            } => revisions.count_until(at) + usize::from(deletion.main <= at),
            History::Mixed { all, .. } => all.partition_point(|change| change.revision.main <= at),
        }
    }

    /// This history with a deletion, if that has a compact form.
    fn deleted(&self, deletion: Deletion) -> Option<History> {
        match self {
            History::One(only) if !only.tombstone => Some(History::OneDeleted {
                created: only.created,
                version: only.version,
                write: PackedRevision::new(*only)?,
                deletion,
            }),
            History::Writes {
                created,
                first_version,
                revisions,
                ..
            } => Some(History::WritesDeleted {
                created: *created,
                first_version: (*first_version).try_into().ok()?,
                revisions: revisions.clone(),
                deletion,
            }),
            _ => None,
        }
    }

    pub(super) fn push(&mut self, next: Modification) {
        if next.tombstone
            && let Some(deleted) = Deletion::new(next).and_then(|deletion| self.deleted(deletion))
        {
            *self = deleted;
            return;
        }

        let newest = self.newest();
        // The compact form `Writes` holds only consecutive versions whose revisions can be packed. Anything else makes
        // the history `Mixed`.
        let is_next_write = !newest.tombstone
            && !next.tombstone
            && newest.created == next.created
            && newest.version.checked_add(1) == Some(next.version);
        let packed = PackedRevision::new(newest).zip(PackedRevision::new(next));

        match (&mut *self, packed.filter(|_| is_next_write)) {
            (History::One(_), Some((first, second))) => {
                *self = History::Writes {
                    created: newest.created,
                    first_version: newest.version,
                    revisions: Revisions::new(first, second),
                    newest_bytes: next.bytes,
                    newest_lease: next.lease,
                };
            }
            (
                History::Writes {
                    revisions,
                    newest_bytes,
                    newest_lease,
                    ..
                },
                Some((_, revision)),
            ) => {
                revisions.push(revision);
                (*newest_bytes, *newest_lease) = (next.bytes, next.lease);
            }
            (History::Mixed { all, stored_bytes }, _) => {
                append(all, next);
                *stored_bytes += next.size.bytes();
            }
            _ => {
                *self = History::Mixed {
                    all: Arc::new(self.iter().chain([next]).collect()),
                    stored_bytes: self.stored_bytes() + next.size.bytes(),
                };
            }
        }
    }

    /// Removes the oldest changes. Returns `false` if none is left.
    pub(super) fn remove_oldest(&mut self, count: usize) -> bool {
        if count >= self.len() {
            return false;
        }
        let mut rest = History::One(self.get(count));
        (count + 1..self.len()).for_each(|position| rest.push(self.get(position)));
        *self = rest;
        true
    }
}

/// A full list grows by half, where `Vec` would double.
fn growth(len: usize) -> usize {
    (len / 2).max(2)
}

fn append(list: &mut Arc<Vec<Modification>>, item: Modification) {
    let list = Arc::make_mut(list);
    if list.len() == list.capacity() {
        list.reserve_exact(growth(list.len()));
    }
    list.push(item);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_form_is_larger_than_one_change_and_its_tag() {
        assert_eq!(size_of::<History>(), size_of::<Modification>() + size_of::<usize>());
    }

    #[test]
    fn packs_only_revisions_that_fit() {
        let fits = |main, sub| {
            let write = Modification {
                revision: Revision { main, sub },
                ..PackedRevision(0).write(1, 1)
            };
            PackedRevision::new(write).is_some()
        };
        assert!(fits(2, 0) && fits((1 << 43) - 1, 1023));
        assert!(!fits(3, 1024) && !fits(1 << 43, 0) && !fits(i64::MAX, i64::MAX));
    }

    #[test]
    fn a_deletion_after_writes_has_a_compact_form() {
        for writes in 1..4 {
            let write = |n| Modification {
                revision: Revision::start_of(n),
                has_lease: n % 2 == 1,
                size: StoredSize::of_record(5),
                ..PackedRevision(0).write(1, n)
            };
            let deletion = Deletion {
                main: writes + 1,
                sub: 500_000,
                size: StoredSize::of_record(9),
            };
            let all: Vec<_> = (1..=writes).map(write).chain([deletion.get()]).collect();
            let mut history = History::One(all[0]);
            all[1..].iter().for_each(|change| history.push(*change));

            assert!(!matches!(history, History::Mixed { .. }));
            assert_eq!(history.iter().collect::<Vec<_>>(), all);
            assert!((0..=all.len()).all(|at| history.count_until(at as i64) == at));
            assert_eq!(
                history.stored_bytes(),
                all.iter().map(|change| change.size.bytes()).sum::<u64>()
            );
        }
    }

    #[test]
    fn a_copy_of_revisions_does_not_see_later_ones() {
        let mut revisions = Revisions::new(PackedRevision(0), PackedRevision(1));
        let mut copies = Vec::new();
        for next in 2..100 {
            copies.push((next, revisions.clone()));
            revisions.push(PackedRevision(next));
        }
        for (len, copy) in copies {
            assert!(copy.all().iter().map(|revision| revision.0).eq(0..len));
        }
    }

    #[test]
    fn returns_every_sequence_of_changes_as_it_was_given() {
        const LEN: usize = 5;
        for choices in 0..4_i64.pow(LEN as u32) {
            let mut all = vec![Modification {
                revision: Revision::start_of(0),
                created: 0,
                version: 7,
                bytes: 0,
                lease: 0,
                has_lease: true,
                size: StoredSize::of_record(5),
                tombstone: false,
            }];
            let mut history = History::One(all[0]);
            for n in 0..LEN {
                // The next write, a deletion, or what only a damaged file has: another creation, or a gap between
                // versions.
                let choice = choices >> (2 * n) & 3;
                all.push(Modification {
                    revision: Revision::start_of(n as i64 + 1),
                    created: all[n].created + i64::from(choice == 2),
                    version: all[n].version + 1 + i64::from(choice == 3),
                    tombstone: choice == 1,
                    bytes: if n + 1 == LEN { 9 } else { 0 },
                    lease: if n + 1 == LEN { 4 } else { 0 },
                    has_lease: n % 2 == 0,
                    size: StoredSize::of_record(1000 * n),
                });
                history.push(all[n + 1]);
            }
            assert_eq!(matches!(history, History::Writes { .. }), choices == 0);
            for count in 0..all.len() {
                assert_eq!(history.count_until(count as i64), count + 1);
                let mut rest = history.clone();
                assert!(rest.remove_oldest(count));
                assert_eq!(rest.iter().collect::<Vec<_>>(), all[count..]);
                assert_eq!(
                    rest.stored_bytes(),
                    rest.iter().map(|change| change.size.bytes()).sum::<u64>()
                );
            }
            assert!(!history.remove_oldest(all.len()));
        }
    }
}
