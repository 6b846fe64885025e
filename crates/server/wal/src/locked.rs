//! A log that is locked and read, but not changed yet.
//!
//! Without a sync mark behind it, a zeroed sector looks like the end of the log, and opening the log erases everything
//! after its end. A member therefore compares the contents with its database first. If entries are missing, the rest of
//! the log is kept for a salvage.

use std::path::Path;

use disk::{Disk, Open};
use mutant::Bug;
use proto::walpb;

use crate::read::{Contents, Scan, check, scan_from};
use crate::record::Segment;
use crate::{Error, Wal, repair};

#[derive(Debug)]
pub struct LockedLog<'a, D: Disk> {
    pub(crate) disk: &'a D,
    pub(crate) dir: &'a Path,
    start: &'a walpb::Snapshot,
    pub(crate) segments: Vec<Segment<D::File>>,
    pub(crate) scan: Scan,
}

impl<'a, D: Disk> LockedLog<'a, D> {
    /// Reads the records after a snapshot that has a record in the log, up to an incomplete tail.
    pub fn read(disk: &'a D, dir: &'a Path, start: &'a walpb::Snapshot) -> Result<Self, Error> {
        let (segments, scan) = scan_from(disk, dir, start, Open::Write)?;
        check(&scan, dir, start)?;
        Ok(LockedLog {
            disk,
            dir,
            start,
            segments,
            scan,
        })
    }

    pub fn contents(&self) -> &Contents {
        &self.scan.contents
    }

    /// Repairs an incomplete tail, and prepares the log for appending.
    pub fn open_or_repair(self) -> Result<(Wal<D>, Contents), Error> {
        let (disk, dir, start) = (self.disk, self.dir, self.start);
        match Wal::resume(self) {
            Err(Error::Torn { .. }) if !mutant::planted(Bug::RejectTornWalTail) => {
                repair(disk, dir)?;
                Wal::open(disk, dir, start)
            }
            other => other,
        }
    }
}
