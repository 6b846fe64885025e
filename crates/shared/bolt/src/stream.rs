//! A snapshot as a complete database file of [`ReadTx::size`] bytes, like bbolt's `Tx.WriteTo`.
//!
//! Invariants:
//! - Both meta pages are created from the snapshot, with the second one a transaction older, because those in the file
//!   may have changed.
//! - The open transaction protects the tree pages. Free pages are copied as they are, or as zeros if the file was
//!   truncated.
//! - The bytes that are returned are the ones that are verified. A stream with a damaged page ends with an error before
//!   its last byte.

use bytes::Bytes;
use disk::{Disk, File, REQUEST_BYTES};

use crate::error::Error;
use crate::meta::Meta;
use crate::reachable;
use crate::read::ReadTx;

/// An iterator over the chunks of the file, which are read on demand.
#[derive(Debug)]
pub struct Stream<D: Disk> {
    tx: ReadTx<D>,
    offset: u64,
    chunk_bytes: usize,
    /// The tree pages that have not been returned completely, in descending order.
    unverified: Vec<Expected>,
    /// The checksum of the part of the current page that earlier chunks contained.
    checksum: u32,
}

#[derive(Debug, Clone, Copy)]
struct Expected {
    id: u64,
    span: u32,
    checksum: u32,
}

impl<D: Disk> ReadTx<D> {
    /// Returns this snapshot as a database file in chunks of `chunk_bytes`; the last one may be shorter. The stream
    /// keeps the snapshot open.
    pub fn stream(&self, chunk_bytes: usize) -> Stream<D> {
        self.shared().state().streams += 1;
        Stream {
            tx: self.clone(),
            offset: 0,
            chunk_bytes: chunk_bytes.max(1),
            unverified: Vec::new(),
            checksum: 0,
        }
    }
}

impl<D: Disk> Drop for Stream<D> {
    fn drop(&mut self) {
        self.tx.shared().state().streams -= 1;
    }
}

impl<D: Disk> Stream<D> {
    /// Number of remaining bytes.
    pub fn remaining(&self) -> u64 {
        self.tx.size() - self.offset
    }

    fn collect_checksums(&mut self) -> Result<(), Error> {
        reachable::walk(self.tx.shared(), self.tx.meta(), |run, digest| {
            self.unverified.extend(digest.map(|digest| Expected {
                id: run.start,
                span: run.len as u32,
                checksum: digest.checksum,
            }));
        })?;
        self.unverified.sort_unstable_by_key(|page| std::cmp::Reverse(page.id));
        Ok(())
    }

    /// Verifies the pages that end in the next chunk.
    fn verify(&mut self, chunk: &[u8]) -> Result<(), Error> {
        let shared = self.tx.shared();
        let chunk_end = self.offset + chunk.len() as u64;
        let position = |offset: u64| (offset.clamp(self.offset, chunk_end) - self.offset) as usize;
        while let Some(&page) = self.unverified.last() {
            let (start, end) = (shared.offset(page.id), shared.offset(page.id + u64::from(page.span)));
            self.checksum = disk::crc::append(self.checksum, &chunk[position(start)..position(end)]);
            if end > chunk_end {
                break;
            }
            if std::mem::take(&mut self.checksum) != page.checksum {
                shared.mismatch(page.id)?;
            }
            self.unverified.pop();
        }
        Ok(())
    }

    fn read(&mut self, len: usize) -> Result<Bytes, Error> {
        if self.offset == 0 {
            self.collect_checksums()?;
        }
        let mut chunk = vec![0; len];
        let size = self.tx.size();
        let starts = (self.offset..size).step_by(REQUEST_BYTES as usize);
        let mut upcoming = starts.map(|start| start..size.min(start + REQUEST_BYTES));
        // Reads can be short if the file was truncated. Only free pages were removed.
        self.tx
            .shared()
            .file
            .scan_at(&mut chunk, self.offset, &mut upcoming)
            .map_err(self.tx.shared().io("read"))?;
        self.verify(&chunk)?;
        let (meta, page_size) = (*self.tx.meta(), self.tx.shared().page_size);
        for slot in 0..2 {
            let start = slot * page_size as u64;
            if self.offset < start + page_size as u64 {
                let page = Meta {
                    txid: meta.txid.saturating_sub(slot),
                    ..meta
                }
                .encode(slot, page_size);
                overlay(&mut chunk, self.offset, &page, start);
            }
        }
        Ok(Bytes::from(chunk))
    }
}

/// Copies the part of `page` (at `start`) that overlaps with `chunk` (at `offset`).
fn overlay(chunk: &mut [u8], offset: u64, page: &[u8], start: u64) {
    let from = start.max(offset);
    let to = (start + page.len() as u64).min(offset + chunk.len() as u64);
    if from < to {
        chunk[(from - offset) as usize..(to - offset) as usize]
            .copy_from_slice(&page[(from - start) as usize..(to - start) as usize]);
    }
}

impl<D: Disk> Iterator for Stream<D> {
    type Item = Result<Bytes, Error>;

    fn next(&mut self) -> Option<Result<Bytes, Error>> {
        let len = self.remaining().min(self.chunk_bytes as u64) as usize;
        if len == 0 {
            return None;
        }
        let chunk = self.read(len);
        self.offset += len as u64;
        if chunk.is_err() {
            // Stop after an error, so that an incomplete file is not mistaken for a complete one.
            self.offset = self.tx.size();
        }
        Some(chunk)
    }
}
