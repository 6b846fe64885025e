//! Read-ahead: a scan names the pages that it reads next, and neighbours in the file are read together (decision 0031).
//!
//! Invariants:
//! - A scan in key order reads at most a fifth more than its pages, if their sizes are known. Anything else that it
//!   loaded could be evicted before the scan needs it.
//! - A piece may contain free pages, which a commit may write meanwhile. Only pages of the scanned tree are taken
//!   from it.
//! - A piece is no larger than what the scan has read before, because a value keeps its whole piece in memory.
//! - The pages of a piece are not cached: a scan would evict everything else.

use std::iter;
use std::ops::Range;

use bytes::Bytes;
use disk::{Disk, REQUEST_BYTES};

use crate::db::Shared;
use crate::error::Error;
use crate::link::Link;
use crate::page::{Header, Page};

/// In key order, a request may include one unneeded byte for this many needed ones.
const NEEDED_PER_GAP: u64 = 5;
/// In file order, a request includes gaps up to this size. Reading them costs about as much as another request.
const GAP_BYTES_MAX: u64 = 64 << 10;
/// A cursor may stop at any time, so it names only this many pages for each that it has visited.
const AHEAD_PER_VISITED: usize = 4;
/// Limits the guess for the size of a page without a digest.
const GUESSED_SPAN_MAX: u64 = 16;

/// The order in which a scan visits pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Order {
    Key,
    /// The scan never returns to a gap that it has passed.
    File,
}

impl<D: Disk> Shared<D> {
    /// Like [`Shared::page`], for a caller that reads the `following` pages next. The iterator is used only if the page
    /// is not cached.
    pub fn page_before(
        &self,
        link: Link,
        following: impl Iterator<Item = Link>,
        high_water: u64,
    ) -> Result<Page, Error> {
        self.scan_page(link, high_water, &mut self.upcoming(link, following, high_water))
    }

    /// Like [`Shared::page_before`], for the writer, whose reads the pacer limits.
    pub fn paced_page_before(
        &self,
        link: Link,
        following: impl Iterator<Item = Link>,
        high_water: u64,
    ) -> Result<Page, Error> {
        let Some(pacer) = &self.options.pacer else {
            return self.page_before(link, following, high_water);
        };
        let mut upcoming = self.upcoming(link, following, high_water).take(pacer.start_read());
        let page = self.scan_page(link, high_water, &mut upcoming);
        pacer.finish_read();
        page
    }

    /// The requests that read a page and the `following` ones.
    fn upcoming(
        &self,
        link: Link,
        following: impl Iterator<Item = Link>,
        high_water: u64,
    ) -> impl Iterator<Item = Range<u64>> {
        let ranges = self.ranges(iter::once(link).chain(following), high_water, 1);
        requests(ranges, Order::Key, REQUEST_BYTES)
    }

    /// The bytes that pages occupy. Ends at a link that leaves the database.
    fn ranges(
        &self,
        links: impl Iterator<Item = Link>,
        high_water: u64,
        guessed_span: u64,
    ) -> impl Iterator<Item = Range<u64>> {
        links.take_while(move |link| link.id < high_water).map(move |link| {
            let span = link.digest.map_or(guessed_span, |digest| digest.span.into());
            self.offset(link.id)..self.offset(high_water.min(link.id + span))
        })
    }
}

/// Joins consecutive ranges that are neighbours in the file, up to `bytes_max`.
fn requests(
    ranges: impl Iterator<Item = Range<u64>>,
    order: Order,
    bytes_max: u64,
) -> impl Iterator<Item = Range<u64>> {
    let mut ranges = ranges.peekable();
    iter::from_fn(move || {
        let (mut request, mut gaps) = (ranges.next()?, 0);
        while let Some(next) = ranges.peek().filter(|next| next.start >= request.start) {
            let gap = next.start.saturating_sub(request.end);
            let len = next.end.max(request.end) - request.start;
            gaps += gap;
            let is_near = match order {
                Order::Key => gaps * NEEDED_PER_GAP <= len - gaps,
                Order::File => gap <= GAP_BYTES_MAX,
            };
            if !is_near || len > bytes_max {
                break;
            }
            request.end = request.start + len;
            ranges.next();
        }
        Some(request)
    })
}

/// Reads the pages of one scan, with a single system call for a *piece* of adjacent ones.
#[derive(Debug, Default)]
pub(crate) struct ReadAhead {
    /// Pages that are read alone are not cached either.
    pub spares_cache: bool,
    /// The id of the first page in `piece`.
    first: u64,
    piece: Bytes,
    /// The piece before `piece`. The scan has usually dropped its values by the next read.
    previous: Bytes,
    /// The number of tree pages that the scan has visited, their total size, and the largest span among them.
    visited: usize,
    visited_bytes: u64,
    largest_span: u64,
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
        let following = branch.children_from(index + 1).take(self.visited * AHEAD_PER_VISITED);
        self.page(shared, high_water, branch.child(index), following, Order::Key)
    }

    /// Returns a page. The scan reads the `following` ones next.
    pub fn page<D: Disk>(
        &mut self,
        shared: &Shared<D>,
        high_water: u64,
        link: Link,
        following: impl Iterator<Item = Link> + Clone,
        order: Order,
    ) -> Result<Page, Error> {
        // A link without a digest does not record how many pages it spans, so the largest span so far is assumed.
        let guessed_span = self.largest_span.clamp(1, GUESSED_SPAN_MAX);
        let ranges = || shared.ranges(iter::once(link).chain(following.clone()), high_water, guessed_span);
        // A read that has to wait for the disk also asks the system to fetch these ranges into its page cache.
        let upcoming = || requests(ranges(), order, REQUEST_BYTES);

        // A piece holds the neighbouring pages of one read. If the current piece lacks this page, read a new one,
        // unless it would hold only this page.
        let mut data = self.find(link.id, shared.page_size);
        if data.is_none()
            // `Order::File` would include large gaps, which are not worth copying from the system's page cache.
            && let Some(piece) = requests(ranges(), Order::Key, self.visited_bytes.min(REQUEST_BYTES)).next()
            && ranges().next().is_some_and(|own| own != piece)
        {
            let mut buffer = self.take_buffer((piece.end - piece.start) as usize);
            if shared.fill(link.id, &mut buffer, piece.start, &mut upcoming()).is_ok() {
                (self.first, self.piece) = (link.id, buffer.into());
                data = self.find(link.id, shared.page_size);
            }
        }

        let intact = data.filter(|data| link.digest.is_none_or(|digest| digest.matches(data)));
        let page = match intact.and_then(|data| Page::parse(link, data).ok()) {
            Some(page) => page,
            // Read the page alone. This also retries the failures that were ignored above, so that an error is reported
            // and recorded for the page that causes it.
            None if self.spares_cache => shared.read_verified(link, high_water, &mut upcoming())?,
            None => shared.scan_page(link, high_water, &mut upcoming())?,
        };

        self.visited += 1;
        self.visited_bytes += page.len() as u64;
        self.largest_span = self.largest_span.max(page.span());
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

    /// Empties `piece`, and returns a buffer for the next one. It reuses memory if possible, because the allocator
    /// returns blocks of this size to the system, and a new block causes a page fault for every page.
    fn take_buffer(&mut self, len: usize) -> Vec<u8> {
        let oldest = std::mem::replace(&mut self.previous, std::mem::take(&mut self.piece));
        let mut buffer = oldest.try_into_mut().map(Vec::from).unwrap_or_default();
        buffer.reserve_exact(len.saturating_sub(buffer.len()));
        buffer.resize(len, 0);
        buffer
    }
}
