//! Reads pages from the file, verifies them, and remembers damage.
//!
//! Invariants:
//! - A page with a digest is parsed or cached only if it matches, unless [`OnDamage::Report`] is set.
//! - Damage is recorded here, whichever thread finds it and whatever its caller does with the error.
//! - Nothing is written to a file with recorded damage, because a salvage needs its free pages.

use std::iter;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use disk::{Disk, File, Upcoming};
use mutant::Bug;

use crate::check::Problem;
use crate::db::{Db, Shared};
use crate::error::Error;
use crate::freelist::{self, Extent, Extents};
use crate::link::Link;
use crate::meta::Meta;
use crate::page::{Header, Kind, Page};

/// What happens when a page does not match its checksum.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum OnDamage {
    /// The read fails, and so do all later writes.
    #[default]
    Stop,
    /// The page is used as if it had no checksum. Only [`Db::damage`] shows the mismatch.
    Report,
}

impl<D: Disk> Db<D> {
    /// The first damaged page that was found since the database was opened.
    pub fn damage(&self) -> Option<&Problem> {
        self.shared.damage.get()
    }

    /// Fails with [`Error::Corrupt`] once any thread has found damage, unless [`OnDamage::Report`] is set.
    pub fn ensure_intact(&self) -> Result<(), Error> {
        self.shared.ensure_intact()
    }
}

impl<D: Disk> Shared<D> {
    pub fn ensure_intact(&self) -> Result<(), Error> {
        match self.damage.get() {
            Some(problem) if self.trusts_digests() => Err(Error::corrupt(problem.page, &problem.message)),
            _ => Ok(()),
        }
    }

    pub fn trusts_digests(&self) -> bool {
        self.options.on_damage == OnDamage::Stop && !mutant::planted(Bug::IgnorePageChecksum)
    }

    /// Remembers an error if it is damage, and returns it.
    pub fn record(&self, error: Error) -> Error {
        if let Error::Corrupt { page, reason } = &error {
            self.damage.get_or_init(|| Problem {
                page: *page,
                message: reason.clone(),
            });
        }
        error
    }

    /// Records that a page does not match its checksum, and fails unless it may still be used.
    pub fn mismatch(&self, id: u64) -> Result<(), Error> {
        let error = self.record(Error::corrupt(id, "it does not match its checksum"));
        if self.trusts_digests() { Err(error) } else { Ok(()) }
    }

    /// Returns a tree page of a database with `high_water` pages.
    pub fn page(&self, link: Link, high_water: u64) -> Result<Page, Error> {
        self.scan_page(link, high_water, &mut iter::empty())
    }

    /// Like [`Shared::page`], for a caller that knows its next reads.
    pub fn scan_page(&self, link: Link, high_water: u64, upcoming: Upcoming<'_>) -> Result<Page, Error> {
        if let Some(page) = self.cached_page(link) {
            return Ok(page);
        }
        let page = self.read_verified(link, high_water, upcoming)?;
        // A few large values would evict all branches, and they are in the page cache of the system.
        if page.kind == Kind::Branch || page.overflow == 0 {
            self.cache.insert(page.clone());
        }
        Ok(page)
    }

    pub fn cached_page(&self, link: Link) -> Option<Page> {
        self.cache.get(link.id).filter(|page| page.digest == link.digest)
    }

    /// Like [`Shared::page`], without the cache.
    pub fn load(&self, link: Link, high_water: u64) -> Result<Page, Error> {
        self.read_verified(link, high_water, &mut iter::empty())
    }

    /// Like [`Shared::scan_page`], without the cache.
    pub fn read_verified(&self, link: Link, high_water: u64, upcoming: Upcoming<'_>) -> Result<Page, Error> {
        let span = link.digest.map_or(1, |digest| digest.span.into());
        let page = self.run(link.id, high_water, span, upcoming).and_then(|(_, data)| {
            if link.digest.is_some_and(|digest| !digest.matches(&data)) {
                self.mismatch(link.id)?;
            }
            Page::parse(link, Bytes::from(data))
        });
        page.map_err(|error| self.record(error))
    }

    /// Reads page `id` and its overflow pages. The first read takes `span` pages.
    fn run(&self, id: u64, high_water: u64, span: u64, upcoming: Upcoming<'_>) -> Result<(Header, Vec<u8>), Error> {
        if !(2..high_water).contains(&id) {
            return Err(Error::corrupt(
                id,
                format!("the page is outside the database of {high_water} pages"),
            ));
        }

        let file_pages = self.file_len.load(Ordering::Relaxed) / self.page_size as u64;
        // The read must stay within both the database and the file, which is shorter if it was truncated.
        let span = span.min(high_water.min(file_pages).saturating_sub(id)).max(1);
        let mut data = vec![0; span as usize * self.page_size];
        self.fill(id, &mut data, self.offset(id), upcoming)?;

        let header = Header::read(&data);
        let end = id + 1 + u64::from(header.overflow);
        // Check the length before allocating memory: a corrupt count can mean 16 TiB.
        // The count is meaningless in a header with the wrong id. Without overflow pages, the caller checks the id.
        if header.overflow > 0 && (header.id != id || end > high_water.min(file_pages)) {
            let reason = format!(
                "invalid number of overflow pages: {} in a database of {high_water} pages",
                header.overflow
            );
            return Err(Error::corrupt(id, reason));
        }

        // `span` was an estimate. The header shows whether it was exact, too short or too long.
        let read = data.len();
        data.resize((header.overflow as usize + 1) * self.page_size, 0);
        match data.get_mut(read..) {
            Some([]) => {}
            Some(rest) => self.fill(id, rest, self.offset(id + span), &mut iter::empty())?,
            None => data.shrink_to_fit(),
        }
        Ok((header, data))
    }

    /// Reads bytes of the page `id`, or of the pages after it, without verifying them.
    pub fn fill(&self, id: u64, buf: &mut [u8], offset: u64, upcoming: Upcoming<'_>) -> Result<(), Error> {
        let read = self.file.scan_at(buf, offset, upcoming).map_err(self.io("read"))?;
        if read < buf.len() {
            return Err(Error::corrupt(id, "the page is beyond the end of the file"));
        }
        Ok(())
    }

    /// The freelist that another program has stored, and the pages that contain it.
    pub fn stored_freelist(&self, meta: &Meta) -> Result<(Extent, Extents), Error> {
        let (header, data) = self.run(meta.freelist, meta.high_water, 1, &mut iter::empty())?;
        let run = Extent {
            start: meta.freelist,
            len: u64::from(header.overflow) + 1,
        };
        let free = freelist::decode(meta.freelist, &data, meta.high_water)?;
        if free.overlap(run).is_some() {
            return Err(Error::corrupt(run.start, "the freelist contains its own pages"));
        }
        Ok((run, free))
    }
}
