//! Tracks which pages may be written.
//!
//! In memory, free pages are stored as extents (start, length), indexed by position and by length, so that an
//! allocation takes O(log extents) regardless of the number of free pages. The list is never stored. One that bbolt
//! or an earlier release has stored, as sorted page ids, is decoded only to check it.
//!
//! Invariants:
//! - Extents never overlap or touch (they are merged) and are within 2..high_water.
//! - A page written by transaction W and freed by transaction F is *pending* while a reader R with W <= R < F is open,
//!   and becomes free when the next write transaction starts. If W is unknown, 0 is used.
//! - An open transaction only modifies the freelist by allocating pages. Its freed pages are added after the
//!   commit, and its allocated pages are returned if it does not commit.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use mutant::Bug;

use crate::error::Error;
use crate::page::{FREELIST, HEADER, Header, u64_at};

/// A commit prefers free extents of at least this length, because each extent costs a write. A higher number saves few
/// writes, and uses up the extents that large values need.
const RUN_PAGES: u64 = 16;
/// The shorter extents that a commit skips may add up to one page in so many. Without a limit, long-lived small pages
/// would break up every long extent, and the file would grow for each large value although most of it is free.
const FILE_PAGES_PER_SKIPPED: u64 = 8;

/// Pages `start..start + len`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Extent {
    pub start: u64,
    pub len: u64,
}

impl Extent {
    pub fn end(&self) -> u64 {
        self.start + self.len
    }
}

/// Free extents, indexed by position and by length.
#[derive(Debug, Clone, Default)]
pub(crate) struct Extents {
    by_start: BTreeMap<u64, u64>,
    by_len: BTreeSet<(u64, u64)>,
    pages: u64,
    /// The number of extents of each length.
    counts: BTreeMap<u64, u64>,
}

impl Extents {
    pub fn pages(&self) -> u64 {
        self.pages
    }

    pub fn iter(&self) -> impl Iterator<Item = Extent> + '_ {
        self.by_start.iter().map(|(&start, &len)| Extent { start, len })
    }

    pub fn longest(&self) -> u64 {
        self.by_len.last().map_or(0, |(len, _)| *len)
    }

    /// Each length, with its number of extents.
    pub fn lengths(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        self.counts.iter().map(|(&len, &count)| (len, count))
    }

    /// The extent at the highest position.
    pub fn last(&self) -> Option<Extent> {
        self.by_start
            .last_key_value()
            .map(|(&start, &len)| Extent { start, len })
    }

    /// Returns an extent that overlaps with `extent`, if any.
    pub fn overlap(&self, extent: Extent) -> Option<Extent> {
        let (&start, &len) = self.by_start.range(..extent.end()).next_back()?;
        (start + len > extent.start).then_some(Extent { start, len })
    }

    fn remove_extent(&mut self, extent: Extent) {
        self.by_start.remove(&extent.start);
        self.by_len.remove(&(extent.len, extent.start));
        self.pages -= extent.len;
        if let Entry::Occupied(mut count) = self.counts.entry(extent.len) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }

    fn add_extent(&mut self, extent: Extent) {
        if extent.len > 0 {
            self.by_start.insert(extent.start, extent.len);
            self.by_len.insert((extent.len, extent.start));
            self.pages += extent.len;
            *self.counts.entry(extent.len).or_default() += 1;
        }
    }

    /// Adds pages, some of which may already be present.
    pub fn insert(&mut self, extent: Extent) {
        if extent.len == 0 {
            return;
        }
        let (mut start, mut end) = (extent.start, extent.end());
        while let Some(touching) = self.touching(start, end) {
            start = start.min(touching.start);
            end = end.max(touching.end());
            self.remove_extent(touching);
        }
        self.add_extent(Extent {
            start,
            len: end - start,
        });
    }

    fn touching(&self, start: u64, end: u64) -> Option<Extent> {
        let (&start_before, &len) = self.by_start.range(..=end).next_back()?;
        (start_before + len >= start).then_some(Extent {
            start: start_before,
            len,
        })
    }

    /// Takes `len` contiguous pages. Single pages are taken from the lowest position, so that adjacent pages are
    /// written together and the end of the file empties. Longer runs are taken from the shortest extent that fits.
    fn take(&mut self, len: u64) -> Option<Extent> {
        let found = if len == 1 {
            self.by_start
                .first_key_value()
                .map(|(&start, &len)| Extent { start, len })
        } else {
            self.by_len
                .range((len, 0)..)
                .next()
                .map(|&(len, start)| Extent { start, len })
        }?;
        Some(self.take_from(found, len))
    }

    /// The length below which a file of `file_pages` can afford to skip extents.
    fn preferred_len(&self, file_pages: u64) -> u64 {
        let mut skipped = 0;
        let exceeds_limit = |(len, count): &(&u64, &u64)| {
            skipped += *len * *count;
            skipped > file_pages / FILE_PAGES_PER_SKIPPED
        };
        let first = self.counts.range(..RUN_PAGES).find(exceeds_limit);
        first.map_or(RUN_PAGES, |(len, _)| *len)
    }

    /// Takes the `len` pages that follow `previous`. If they are not free, it starts in the shortest extent of at least
    /// the preferred length, or else in the longest.
    fn take_after(&mut self, len: u64, previous: Option<Extent>, file_pages: u64) -> Option<Extent> {
        let fits = |extent: &Extent| extent.len >= len;
        let adjacent = previous.and_then(|previous| self.by_start.get_key_value(&previous.end()));
        let adjacent = adjacent.map(|(&start, &len)| Extent { start, len });
        let preferred = self.preferred_len(file_pages);
        // While short extents must be filled, small pages do not follow a large value into a long one.
        let adjacent = adjacent.filter(|extent| extent.len < RUN_PAGES || preferred == RUN_PAGES);
        let found = adjacent.filter(fits).or_else(|| {
            let roomy = self.by_len.range((len.max(preferred), 0)..).next();
            let &(len, start) = roomy.or(self.by_len.last())?;
            Some(Extent { start, len }).filter(fits)
        })?;
        Some(self.take_from(found, len))
    }

    /// Takes the first `len` pages of a free extent.
    fn take_from(&mut self, extent: Extent, len: u64) -> Extent {
        self.remove_extent(extent);
        self.add_extent(Extent {
            start: extent.start + len,
            len: extent.len - len,
        });
        Extent { len, ..extent }
    }

    /// Finds the lowest `len` contiguous pages that are entirely below page `limit`.
    fn find_below(&self, len: u64, limit: u64) -> Option<Extent> {
        let first = self.iter().next().filter(|extent| extent.len >= len);
        let lowest = first.or_else(|| {
            // There are far fewer lengths than extents.
            let lowest_from = |len: u64| self.by_len.range((len, 0)..).next();
            let lowest_of_each_length = std::iter::successors(lowest_from(len), |(len, _)| lowest_from(len + 1));
            lowest_of_each_length.map(|&(len, start)| Extent { start, len }).min()
        });
        lowest.filter(|extent| extent.start + len <= limit)
    }

    /// Whether [`Freelist::allocate_below`] would succeed.
    pub fn fits_below(&self, len: u64, limit: u64) -> bool {
        self.find_below(len, limit).is_some()
    }

    /// Like [`Extents::take`], but only returns pages below `limit`.
    fn take_below(&mut self, len: u64, limit: u64) -> Option<Extent> {
        let found = self.find_below(len, limit)?;
        Some(self.take_from(found, len))
    }
}

/// Pages that writers may use now or later.
#[derive(Debug, Default)]
pub(crate) struct Freelist {
    free: Extents,
    /// Freed pages that may still be read, by (freeing, writing) transaction.
    pending: BTreeMap<(u64, u64), Vec<Extent>>,
    pending_pages: u64,
    /// The transactions that wrote pages, as far as open readers require it. The key is the first page of a run.
    written_by: HashMap<u64, u64>,
}

impl Freelist {
    pub fn new(free: Extents) -> Freelist {
        Freelist {
            free,
            ..Freelist::default()
        }
    }

    pub fn free(&self) -> &Extents {
        &self.free
    }

    pub fn pending(&self) -> impl Iterator<Item = Extent> + '_ {
        self.pending.values().flatten().copied()
    }

    pub fn pending_pages(&self) -> u64 {
        self.pending_pages
    }

    /// Frees pending pages that no reader needs. `readers` contains the number of open read transactions by transaction
    /// id.
    pub fn release(&mut self, readers: &BTreeMap<u64, usize>) {
        let free = &mut self.free;
        let mut released = 0;
        self.pending.retain(|&(freed, writer), extents| {
            if !mutant::planted(Bug::ReusePagesWithReaders)
                && writer < freed
                && readers.range(writer..freed).next().is_some()
            {
                return true;
            }
            for extent in extents.drain(..) {
                released += extent.len;
                free.insert(extent);
            }
            false
        });
        self.pending_pages -= released;
        match readers.first_key_value() {
            // Entries up to the oldest reader are no longer needed.
            Some((&oldest, _)) => self.written_by.retain(|_, writer| *writer > oldest),
            None => self.written_by = HashMap::new(),
        }
    }

    /// Allocates `len` contiguous free pages.
    pub fn allocate(&mut self, len: u64) -> Option<Extent> {
        self.free.take(len)
    }

    /// Like [`Freelist::allocate`], but keeps the pages of a commit together, so that it needs few writes.
    pub fn allocate_after(&mut self, len: u64, previous: Option<Extent>, file_pages: u64) -> Option<Extent> {
        self.free.take_after(len, previous, file_pages)
    }

    /// Allocates the lowest free pages that are entirely below page `limit`.
    pub fn allocate_below(&mut self, len: u64, limit: u64) -> Option<Extent> {
        self.free.take_below(len, limit)
    }

    /// Returns pages allocated by an unfinished transaction.
    pub fn deallocate(&mut self, extent: Extent) {
        self.free.insert(extent);
    }

    /// Records the pages that a committed transaction wrote and freed.
    pub fn record_commit(&mut self, txid: u64, written: &[Extent], freed: &[Extent], readers: bool) {
        for extent in freed {
            let writer = self.written_by.remove(&extent.start).unwrap_or(0);
            self.pending.entry((txid, writer)).or_default().push(*extent);
            self.pending_pages += extent.len;
        }
        // Without readers this is not needed yet: a later reader sees this commit or a newer one, so these pages count
        // as written before it.
        if readers {
            for extent in written {
                self.written_by.insert(extent.start, txid);
            }
        }
    }

    /// Removes free pages at the end of the file. Returns the new high-water mark and the removed extent.
    pub fn trim(&mut self, high_water: u64) -> (u64, Option<Extent>) {
        match self.free.last() {
            Some(last) if last.end() == high_water => {
                self.free.remove_extent(last);
                (last.start, Some(last))
            }
            _ => (high_water, None),
        }
    }
}

/// Decodes the freelist page (run) `id`. `data` contains the whole run.
pub(crate) fn decode(id: u64, data: &[u8], high_water: u64) -> Result<Extents, Error> {
    if data.len() < HEADER {
        return Err(Error::corrupt(id, "the freelist is truncated"));
    }
    let header = Header::read(data);
    if header.id != id || header.flags != FREELIST {
        let reason = format!(
            "expected a freelist, found page {} with flags {:#x}",
            header.id, header.flags
        );
        return Err(Error::corrupt(id, reason));
    }

    // A count that does not fit into the header precedes the ids.
    let mut ids = data[HEADER..].chunks_exact(8).map(|chunk| u64_at(chunk, 0));
    let count = match header.count {
        0xFFFF => ids
            .next()
            .ok_or_else(|| Error::corrupt(id, "the freelist is truncated"))?,
        count => u64::from(count),
    };
    if count > ids.len() as u64 {
        return Err(Error::corrupt(
            id,
            format!("{count} free pages do not fit into {} bytes", data.len()),
        ));
    }

    let mut extents = Extents::default();
    let mut run: Option<Extent> = None;
    for free in ids.take(count as usize) {
        // Pages 0 and 1 are the meta pages, which are never free.
        let min = run.map_or(2, |run| run.end());
        if !(min..high_water).contains(&free) {
            return Err(Error::corrupt(
                id,
                format!("free page {free} is out of order or beyond page {high_water}"),
            ));
        }
        run = match run {
            Some(run) if run.end() == free => Some(Extent {
                start: run.start,
                len: run.len + 1,
            }),
            Some(run) => {
                extents.add_extent(run);
                Some(Extent { start: free, len: 1 })
            }
            None => Some(Extent { start: free, len: 1 }),
        };
    }
    if let Some(run) = run {
        extents.add_extent(run);
    }
    Ok(extents)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Number of pages needed to store a freelist with `count` ids.
    fn stored_pages(count: u64, page_size: usize) -> u64 {
        // If the count is 0xFFFF or more, it is stored in an additional id.
        let ids = if count >= 0xFFFF { count + 1 } else { count };
        (HEADER as u64 + ids * 8).div_ceil(page_size as u64).max(1)
    }

    /// Encodes sorted, non-overlapping extents as the freelist page (run) `at`.
    fn encode(at: Extent, extents: &[Extent], page_size: usize) -> Vec<u8> {
        let mut data = vec![0; at.len as usize * page_size];
        let count: u64 = extents.iter().map(|extent| extent.len).sum();
        let stored = if count >= 0xFFFF { 0xFFFF } else { count as u16 };
        Header {
            id: at.start,
            flags: FREELIST,
            count: stored,
            overflow: (at.len - 1) as u32,
        }
        .write(&mut data);
        let head = (count >= 0xFFFF).then_some(count);
        let ids = head
            .into_iter()
            .chain(extents.iter().flat_map(|extent| extent.start..extent.end()));
        for (chunk, id) in data[HEADER..].chunks_exact_mut(8).zip(ids) {
            chunk.copy_from_slice(&id.to_le_bytes());
        }
        data
    }

    fn extents(list: &[(u64, u64)]) -> Extents {
        let mut extents = Extents::default();
        for &(start, len) in list {
            extents.insert(Extent { start, len });
        }
        extents
    }

    fn list(extents: &Extents) -> Vec<(u64, u64)> {
        extents.iter().map(|extent| (extent.start, extent.len)).collect()
    }

    #[test]
    fn merges_adjacent_and_overlapping_extents() {
        assert_eq!(
            list(&extents(&[(10, 2), (14, 1), (12, 2), (20, 5), (22, 6)])),
            [(10, 5), (20, 8)]
        );
        assert_eq!(extents(&[(10, 2), (11, 2)]).pages(), 3);
    }

    #[test]
    fn allocates_lowest_page_or_best_fitting_run() {
        let mut free = extents(&[(5, 1), (10, 8), (30, 3)]);
        assert_eq!(free.take(1), Some(Extent { start: 5, len: 1 }));
        assert_eq!(free.take(3), Some(Extent { start: 30, len: 3 }));
        assert_eq!(free.take(9), None);
        assert_eq!(free.take_below(4, 13), None);
        assert_eq!(free.take_below(4, 14), Some(Extent { start: 10, len: 4 }));
        assert_eq!(list(&free), [(14, 4)]);
    }

    #[test]
    fn skips_short_extents_only_up_to_an_eighth_of_the_file() {
        let free = extents(&[(2, 1), (4, 1), (6, 3), (10, 3), (14, 20)]);
        let start = |file_pages| free.clone().take_after(1, None, file_pages).unwrap().start;
        assert_eq!((start(64), start(63)), (14, 6));
    }

    #[test]
    fn both_formats_round_trip() {
        for pages in [0, 1, 0xFFFE, 0xFFFF, 0x12345] {
            let free = extents(&[(100, pages)]);
            let at = Extent {
                start: 7,
                len: stored_pages(pages, 4096),
            };
            let data = encode(at, &free.iter().collect::<Vec<_>>(), 4096);
            assert_eq!(list(&decode(7, &data, 200_000).unwrap()), list(&free), "{pages}");
        }
    }

    #[test]
    fn rejects_corrupt_freelist() {
        let free = extents(&[(100, 3)]);
        let at = Extent { start: 7, len: 1 };
        let data = encode(at, &free.iter().collect::<Vec<_>>(), 512);
        assert!(decode(7, &data, 102).is_err(), "page beyond the high-water mark");
        assert!(decode(8, &data, 200).is_err(), "wrong page id");
        let mut unsorted = data.clone();
        unsorted[HEADER + 8] = 100;
        assert!(decode(7, &unsorted, 200).is_err(), "unsorted pages");
        let mut too_long = data;
        too_long[10] = 200;
        assert!(decode(7, &too_long, 200).is_err(), "more ids than fit");
    }

    #[test]
    fn pages_are_pending_while_a_reader_can_see_them() {
        let mut freelist = Freelist::default();
        let mut readers = BTreeMap::from([(5, 1)]);
        // Written by 3 and freed by 6: reader 5 can see it.
        freelist.record_commit(
            6,
            &[Extent { start: 50, len: 1 }],
            &[Extent { start: 30, len: 1 }],
            true,
        );
        freelist.release(&readers);
        assert_eq!(freelist.free().pages(), 0);
        // Written by 6 and freed by 7: no reader can see it.
        freelist.record_commit(7, &[], &[Extent { start: 50, len: 1 }], true);
        freelist.release(&readers);
        assert_eq!(list(freelist.free()), [(50, 1)]);
        readers = BTreeMap::from([(6, 1)]);
        freelist.release(&readers);
        assert_eq!(list(freelist.free()), [(30, 1), (50, 1)]);
        assert_eq!(freelist.pending_pages(), 0);
    }
}
