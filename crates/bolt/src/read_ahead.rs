//! Reads the leaves of a scan in large pieces. Leaves that were written together are neighbours in the file.
//!
//! Invariants:
//! - A piece may contain free pages, which a commit may write meanwhile. Only pages of the scanned tree are taken from it.
//! - A piece is no larger than what the scan has read before, because a value keeps its whole piece in memory.
//! - These pages are not cached: a scan would evict everything else.

use bytes::Bytes;
use disk::Disk;

use crate::db::Shared;
use crate::error::Error;
use crate::page::{Header, Page};

const PIECE_PAGES_MAX: u64 = 64;
/// Leaves that start further apart are read separately.
const DISTANCE_PAGES_MAX: u64 = 12;

#[derive(Debug, Default)]
pub(crate) struct ReadAhead {
    /// The id of the first page in `piece`.
    first: u64,
    piece: Bytes,
    /// The piece before `piece`. The scan has usually dropped its values by the next read.
    previous: Bytes,
    /// Pages that the scan has visited.
    visited: u64,
}

impl ReadAhead {
    /// Returns a child of a branch, during a forward scan.
    pub fn child<D: Disk>(
        &mut self,
        shared: &Shared<D>,
        high_water: u64,
        branch: &Page,
        index: usize,
    ) -> Result<Page, Error> {
        let (link, page_size) = (branch.child(index), shared.page_size);
        let mut data = self.find(link.id, page_size);
        if data.is_none() && self.read(shared, high_water, branch, index) {
            data = self.find(link.id, page_size);
        }
        let intact = data.filter(|data| link.digest.is_none_or(|digest| digest.matches(data)));
        let page = match intact.and_then(|data| Page::parse(link, data).ok()) {
            Some(page) => page,
            // A damaged page is read again here, which records the damage.
            None => shared.page(link, high_water)?,
        };
        self.visited += page.span();
        Ok(page)
    }

    /// A page with its overflow pages, if the piece contains all of them.
    fn find(&self, id: u64, page_size: usize) -> Option<Bytes> {
        let start = usize::try_from(id.checked_sub(self.first)?)
            .ok()?
            .checked_mul(page_size)?;
        let rest = self.piece.get(start..).filter(|rest| !rest.is_empty())?;
        let len = (Header::read(rest).overflow as usize + 1) * page_size;
        (len <= rest.len()).then(|| self.piece.slice(start..start + len))
    }

    /// Reads a child and its neighbours. The size of a page may be unknown before it is read, so the piece ends where the last one starts.
    /// Returns `false` if there are too few, or if the read fails: reading the child alone then reports the right page.
    fn read<D: Disk>(&mut self, shared: &Shared<D>, high_water: u64, branch: &Page, index: usize) -> bool {
        let first = branch.child(index).id;
        let limit = first.saturating_add(self.visited.min(PIECE_PAGES_MAX)).min(high_water);
        let (mut end, mut children) = (first, 0);
        for next in (index + 1..branch.count()).map(|index| branch.child(index).id) {
            if next <= end || next > limit || next - end > DISTANCE_PAGES_MAX {
                break;
            }
            (end, children) = (next, children + 1);
        }
        if children < 2 {
            return false;
        }
        self.first = first;
        let mut buffer = self.take_buffer((end - first) as usize * shared.page_size);
        if shared.fill(first, &mut buffer, shared.offset(first)).is_ok() {
            self.piece = buffer.into();
        }
        !self.piece.is_empty()
    }

    /// Empties `piece`, and returns a buffer for the next one. It reuses memory if possible, because the allocator returns blocks of
    /// this size to the system, and a new block causes a page fault for every page.
    fn take_buffer(&mut self, len: usize) -> Vec<u8> {
        let oldest = std::mem::replace(&mut self.previous, std::mem::take(&mut self.piece));
        let mut buffer = oldest.try_into_mut().map(Vec::from).unwrap_or_default();
        buffer.reserve_exact(len.saturating_sub(buffer.len()));
        buffer.resize(len, 0);
        buffer
    }
}
