//! Reads what is left of a damaged file: meta pages, trees with gaps, and leaves that no tree refers to.
//!
//! Invariants:
//! - Nothing is written, and damage is never an error: it is reported as a gap or as a record that is not intact.
//! - A page that matches its checksum is intact. If it does not match, none of its records is.
//! - In a page without a checksum, a sector of zeros or one that cannot be read is the only damage inside of a value
//!   that can be recognized, and it cannot be distinguished from zeros that were stored.

use std::cell::RefCell;
use std::collections::HashSet;
use std::io;
use std::ops::{ControlFlow, Range};

use bytes::Bytes;
use disk::File;

use crate::bucket::{BUCKET_HEADER, root_link};
pub use crate::link::Link;
use crate::meta::Meta;
use crate::page::{BRANCH, BUCKET_FLAG, ELEMENT, FREELIST, HEADER, Header, LEAF, Page, u32_at};
use crate::read::MAX_DEPTH;

const SECTOR: usize = 512;
static ZEROS: [u8; 1 << 16] = [0; 1 << 16];
/// Limits the memory that a damaged page header can claim.
const RUN_BYTES_MAX: u64 = 256 << 20;
const SCAN_BYTES: usize = 1 << 20;

/// Whether the pages that are read are known to be in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pages {
    /// They belong to the last commit.
    Live,
    /// They may have been freed and partly reused.
    MaybeFreed,
}

/// A key and its value, as found in a leaf.
#[derive(Debug, Clone)]
pub struct Record {
    pub key: Bytes,
    pub value: Bytes,
    /// The number of leading bytes of key and value that show no sign of damage.
    pub intact_len: usize,
    /// Whether its page does not match its checksum, so that any byte may be wrong.
    pub fails_checksum: bool,
    is_bucket: bool,
}

impl Record {
    pub fn is_intact(&self) -> bool {
        !self.fails_checksum && self.intact_len == self.key.len() + self.value.len()
    }

    /// The tree of the bucket that this record describes.
    pub fn bucket(&self) -> Option<Tree> {
        if !self.is_bucket || !self.is_intact() || self.value.len() < BUCKET_HEADER {
            return None;
        }
        Some(match root_link(&self.value) {
            None => Tree::Inline(self.value.slice(BUCKET_HEADER..)),
            Some(root) => Tree::Page(root),
        })
    }
}

/// The root of a tree.
#[derive(Debug, Clone)]
pub enum Tree {
    Page(Link),
    Inline(Bytes),
}

/// A database file that may be damaged anywhere.
#[derive(Debug)]
pub struct DamagedFile<F> {
    file: F,
    len: u64,
    page_size: usize,
    /// The pages in use that a walk has found not to match their checksums.
    mismatches: RefCell<HashSet<u64>>,
}

/// Receives the records of a tree in order. `None` stands for an unknown number of lost records.
pub type Visitor<'a, B> = dyn FnMut(Option<Record>) -> ControlFlow<B> + 'a;

impl<F: File> DamagedFile<F> {
    /// Takes the page size from a meta page or, if both are lost, from the page headers.
    pub fn new(file: F) -> io::Result<DamagedFile<F>> {
        let len = file.len()?;
        let mut damaged = DamagedFile {
            file,
            len,
            page_size: 0,
            mismatches: RefCell::default(),
        };
        let sizes = || (9..=16).map(|shift| 1usize << shift);
        let second = |size: &usize| {
            damaged
                .meta_at(*size as u64)
                .is_some_and(|meta| meta.page_size as usize == *size)
        };
        let headers = |size: &usize| {
            let pages = len / *size as u64;
            let sample = (2..pages).step_by((pages / 1024).max(1) as usize);
            sample
                .filter(|id| is_header(&damaged.read(id * *size as u64, HEADER), *id))
                .count()
        };
        damaged.page_size = (damaged.meta_at(0).map(|meta| meta.page_size as usize))
            .or_else(|| sizes().find(second))
            .or_else(|| sizes().max_by_key(headers))
            .unwrap_or(4096);
        Ok(damaged)
    }

    /// The root pages of the valid meta pages, newest first. Only if there are two is the first known to be the last
    /// commit.
    pub fn meta_roots(&self) -> Vec<Link> {
        let mut metas: Vec<Meta> = [0, self.page_size as u64]
            .into_iter()
            .filter_map(|at| self.meta_at(at))
            .collect();
        metas.sort_by_key(|meta| std::cmp::Reverse(meta.txid));
        metas.iter().map(|meta| meta.root).collect()
    }

    /// Calls `found` with the id, the offset and the first key of every tree page, used or free. The key is empty if it
    /// is not in the first page of a run.
    pub fn scan(&self, mut found: impl FnMut(u64, u64, &[u8])) {
        for start in (0..self.len).step_by(SCAN_BYTES) {
            let chunk = self.read(start, SCAN_BYTES);
            for (page, id) in chunk.chunks(self.page_size).zip(start / self.page_size as u64..) {
                if !is_header(page, id) {
                    continue;
                }
                let at = match Header::read(page).flags {
                    LEAF => HEADER + 4,
                    BRANCH => HEADER,
                    _ => continue,
                };
                let key = page.get(HEADER + u32_at(page, at) as usize..);
                let key = key.and_then(|rest| rest.get(..u32_at(page, at + 4) as usize));
                found(id, start, key.unwrap_or_default());
            }
        }
    }

    /// The records of a page that may be free; `None` for each one that is lost. Empty if the page is not a leaf. Its
    /// checksum is in its parent, so walk the live tree first.
    pub fn leaf(&self, id: u64) -> Vec<Option<Record>> {
        match self.run(id) {
            Some((header, data)) if header.flags == LEAF => self.records(id, &data, Pages::MaybeFreed),
            _ => Vec::new(),
        }
    }

    /// Visits a tree. A page that is unreadable, or whose checksum or keys do not fit its parent, is a gap.
    pub fn walk<B>(&self, tree: &Tree, pages: Pages, visit: &mut Visitor<'_, B>) -> ControlFlow<B> {
        match tree {
            Tree::Page(link) => self.descend(*link, pages, (None, None), 0, visit),
            Tree::Inline(data) if data.len() >= HEADER && Header::read(data).flags == LEAF => {
                elements(data, &[]).into_iter().try_for_each(visit)
            }
            Tree::Inline(_) => visit(None),
        }
    }

    /// Visits the records below `link`, whose keys must be in `low..high`. `visit(None)` reports a gap.
    fn descend<B>(
        &self,
        link: Link,
        pages: Pages,
        (low, high): (Option<&[u8]>, Option<&[u8]>),
        depth: usize,
        visit: &mut Visitor<'_, B>,
    ) -> ControlFlow<B> {
        let within = |key: &[u8]| low.is_none_or(|low| key >= low) && high.is_none_or(|high| key < high);
        // A freed page may have been reused. It then rarely starts with `low`, the first key that its parent recorded.
        // A live page cannot have been reused.
        let starts = |key: &[u8]| pages == Pages::Live || low.is_none_or(|low| key == low);

        // The depth limit ends a cycle of damaged links.
        let run = self.run(link.id).filter(|_| depth <= MAX_DEPTH);
        if let (Some(digest), Some((_, data))) = (link.digest, &run)
            && !digest.matches(data)
        {
            // A page that may have been freed can be an intact part of a newer tree.
            if pages == Pages::Live {
                self.mismatches.borrow_mut().insert(link.id);
            }
            return visit(None);
        }

        match run {
            Some((header, data)) if header.flags == LEAF => {
                // A digest has matched above. Only a page without one is searched for damaged sectors.
                let records = match link.digest {
                    Some(_) => elements(&data, &[]),
                    None => self.records(link.id, &data, pages),
                };

                fn key(record: &Option<Record>) -> Option<&[u8]> {
                    let readable = record.as_ref().filter(|record| record.intact_len >= record.key.len());
                    readable.map(|record| &record.key[..])
                }
                let mut keys = records.iter().filter_map(key);
                let fits = match records.first() {
                    Some(first) => {
                        key(first).is_none_or(starts) && keys.clone().is_sorted_by(|a, b| a < b) && keys.all(within)
                    }
                    // Only the root may be empty.
                    None => depth == 0,
                };
                if fits {
                    records.into_iter().try_for_each(visit)
                } else {
                    visit(None)
                }
            }
            Some((header, data)) if header.flags == BRANCH => match Page::parse(link, data) {
                Ok(page) if starts(page.key(0)) && within(page.key(0)) && within(page.key(page.count() - 1)) => {
                    (0..page.count()).try_for_each(|index| {
                        let next = (index + 1 < page.count()).then(|| page.key(index + 1));
                        self.descend(
                            page.child(index),
                            pages,
                            (Some(page.key(index)), next.or(high)),
                            depth + 1,
                            visit,
                        )
                    })
                }
                _ => visit(None),
            },
            _ => visit(None),
        }
    }

    fn records(&self, id: u64, data: &Bytes, pages: Pages) -> Vec<Option<Record>> {
        let sectors = data.chunks(SECTOR).zip((0..).step_by(SECTOR));
        let zeroed = sectors.filter(|(sector, _)| is_zero(sector));
        let mut suspect: Vec<Range<usize>> = zeroed.map(|(_, at)| at..at + SECTOR).collect();
        // If the end of a freed run was reused, the first reused page has a header, unless that was zeroed later.
        let mut overflow = data.chunks(self.page_size).zip(id..).skip(1);
        let reused =
            overflow.position(|(page, id)| is_header(page, id) || (pages == Pages::MaybeFreed && is_zero(page)));
        if let Some(position) = reused {
            let start = (position + 1) * self.page_size;
            suspect.retain(|range| range.start < start);
            suspect.push(start..data.len());
        }
        let mut records = elements(data, &suspect);
        if self.mismatches.borrow().contains(&id) {
            records
                .iter_mut()
                .flatten()
                .for_each(|record| record.fails_checksum = true);
        }
        records
    }

    /// Reads a page with its overflow pages.
    fn run(&self, id: u64) -> Option<(Header, Bytes)> {
        let offset = id
            .checked_mul(self.page_size as u64)
            .filter(|offset| *offset < self.len)?;
        let mut data = self.read(offset, self.page_size);
        let header = Header::read(&data);
        let len = (u64::from(header.overflow) + 1) * self.page_size as u64;
        if !is_header(&data, id) || len > RUN_BYTES_MAX {
            return None;
        }
        if header.overflow > 0 {
            data = self.read(offset, len as usize);
        }
        Some((header, data.into()))
    }

    fn meta_at(&self, offset: u64) -> Option<Meta> {
        Meta::read(&self.read(offset, SECTOR)).ok()
    }

    /// Sectors that are unreadable or beyond the end of the file are returned as zeros.
    fn read(&self, offset: u64, len: usize) -> Vec<u8> {
        let mut data = vec![0; len];
        match self.file.read_at(&mut data, offset) {
            Ok(read) if read == len => {}
            Ok(read) => data[read - read % SECTOR..read].fill(0),
            Err(_) => {
                for (sector, at) in data.chunks_mut(SECTOR).zip((offset..).step_by(SECTOR)) {
                    if self.file.read_exact_at(sector, at).is_err() {
                        sector.fill(0);
                    }
                }
            }
        }
        data
    }
}

fn is_zero(data: &[u8]) -> bool {
    *data == ZEROS[..data.len()]
}

fn is_header(data: &[u8], id: u64) -> bool {
    let header = Header::read(data);
    id >= 2 && header.id == id && [BRANCH, LEAF, FREELIST].contains(&header.flags)
}

/// Parses the elements of a leaf one by one. `suspect` is sorted.
fn elements(data: &Bytes, suspect: &[Range<usize>]) -> Vec<Option<Record>> {
    let table_end = HEADER + usize::from(Header::read(data).count) * ELEMENT;
    if table_end > data.len() {
        return vec![None];
    }
    // Keys and values are stored without space between them.
    let mut expected = Some(table_end);
    let element = |at: usize| {
        let start = at + u32_at(data, at + 4) as usize;
        let middle = start + u32_at(data, at + 8) as usize;
        let end = middle + u32_at(data, at + 12) as usize;
        let follows = expected.take().is_none_or(|expected| expected == start);
        if !follows || start < table_end || middle == start || end > data.len() {
            return None;
        }
        expected = Some(end);
        let damage = suspect.get(suspect.partition_point(|range| range.end <= start));
        Some(Record {
            key: data.slice(start..middle),
            value: data.slice(middle..end),
            intact_len: damage.map_or(end, |range| range.start.clamp(start, end)) - start,
            fails_checksum: false,
            is_bucket: u32_at(data, at) & BUCKET_FLAG != 0,
        })
    };
    (HEADER..table_end).step_by(ELEMENT).map(element).collect()
}
