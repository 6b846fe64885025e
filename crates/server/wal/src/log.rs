//! The write-ahead log: appending, syncing, and switching segments.
//!
//! Invariants:
//! - A new log gets its final name only once its first segment is durable.
//! - Space for the next segment is reserved if there is enough. The log needs the reserve only on a full disk.
//! - If a write fails because the disk is full, the records stay in memory, and a later [`Wal::sync`] writes them.
//! - The index in a segment's name is above those of all snapshots recorded before it, because a start at a snapshot
//!   finds its segment by name.
//! - Zeros are written only behind the last record, and only into space that the segment already has.
//! - All segments that may still be read are locked, and so is the preallocated one.

use std::io;
use std::path::{Path, PathBuf};

use disk::{Disk, File, Open};
use mutant::Bug;
use prost::Message as _;
use proto::raftpb::{Entry, HardState};
use proto::walpb;

use crate::catalog::{Change, Span};
use crate::error::is_full;
use crate::locked::LockedLog;
use crate::names::{pair_name, segments};
use crate::read::Contents;
use crate::record::{Encoder, Kind, Segment};
use crate::repair::lock;
use crate::{Error, sync_mark};

/// A new segment starts before the write that would exceed this size (etcd storage/wal SegmentSizeBytes). On a full
/// disk, only what fits has space.
pub const SEGMENT_BYTES: u64 = 64 * 1000 * 1000;
/// Unsynced records beyond this size are written to the file early.
const MAX_PENDING_BYTES: usize = 8 << 20;
/// The most that a record adds to its data, and the size of a record with a hard state and a sync mark.
const RECORD_BYTES: usize = 32;
const STATE_BYTES: usize = 72;
/// Capacity of the write buffer that is kept between writes. Batches under load vary below this size, and each change
/// of the capacity costs page faults.
const MIN_PENDING_CAPACITY: usize = 1 << 20;
/// Synced records leave the page cache in aligned pieces of this size.
const EVICTION_BYTES: u64 = 2 << 20;
/// Zeros are written ahead of the records up to a multiple of this size, which cloud volumes count as one operation.
const ZEROS_BYTES: usize = 256 << 10;
static ZEROS: [u8; ZEROS_BYTES] = [0; ZEROS_BYTES];
/// For a larger write, the zeros would cost more than the journal commit that they save.
const SMALL_WRITE_BYTES: usize = 64 << 10;

/// Whether a directory contains a log.
pub fn exists<D: Disk>(disk: &D, dir: &Path) -> Result<bool, Error> {
    let found = disk.exists(dir).map_err(Error::io("checking", dir))?;
    Ok(found && !segments(disk, dir)?.is_empty())
}

/// A log open for appending.
#[derive(Debug)]
pub struct Wal<D: Disk> {
    disk: D,
    dir: PathBuf,
    metadata: Vec<u8>,
    state: HardState,
    encoder: Encoder,
    /// Encoded records that are not written to the file yet.
    pending: Vec<u8>,
    /// Offset of `pending` in the last segment.
    offset: u64,
    /// The last segment was evicted from the page cache up to this offset.
    evicted: u64,
    /// The last segment was filled with zeros up to this offset.
    zeroed: u64,
    /// End of the header of the last segment; 0 if unknown.
    header_end: u64,
    /// The running checksum at the start of the last segment.
    first_crc: u32,
    last_entry: u64,
    /// The highest index of a snapshot record. It is beyond the entries after a snapshot from the leader.
    last_snapshot: u64,
    /// Locked segments, oldest first. The last one is written to.
    segments: Vec<Segment<D::File>>,
    /// The numbers in the name of the last segment.
    tail_numbers: (u64, u64),
    changes: Vec<Change>,
    /// The preallocated next segment, with a `.tmp` name.
    next_segment: Option<Segment<D::File>>,
    preallocated: u64,
    segment_bytes: u64,
    poisoned: bool,
}

impl<D: Disk> Wal<D> {
    /// Creates a log whose segments contain `metadata`. Its first record is a snapshot at index 0, term 0.
    pub fn create(disk: &D, dir: &Path, metadata: &[u8]) -> Result<Wal<D>, Error> {
        Wal::build(disk, dir, metadata, SEGMENT_BYTES, &HardState::default(), &[])
    }

    /// Like [`Wal::create`], but atomically includes the initial entries.
    pub fn create_with(
        disk: &D,
        dir: &Path,
        metadata: &[u8],
        hard_state: &HardState,
        entries: &[Entry],
    ) -> Result<Wal<D>, Error> {
        Wal::build(disk, dir, metadata, SEGMENT_BYTES, hard_state, entries)
    }

    /// Like [`Wal::create`], but with a custom segment size.
    pub fn create_sized(disk: &D, dir: &Path, metadata: &[u8], segment_bytes: u64) -> Result<Wal<D>, Error> {
        Wal::build(disk, dir, metadata, segment_bytes, &HardState::default(), &[])
    }

    /// Changes the size of new segments from [`SEGMENT_BYTES`].
    pub fn set_segment_bytes(&mut self, segment_bytes: u64) {
        self.segment_bytes = segment_bytes;
    }

    fn build(
        disk: &D,
        dir: &Path,
        metadata: &[u8],
        segment_bytes: u64,
        hard_state: &HardState,
        entries: &[Entry],
    ) -> Result<Wal<D>, Error> {
        if exists(disk, dir)? {
            return Err(Error::Exists { dir: dir.to_owned() });
        }

        // The log gets its final name only once it is durable, so that a crash cannot leave a partial one.
        let mut temporary = dir.as_os_str().to_owned();
        temporary.push(".tmp");
        let temporary = PathBuf::from(temporary);
        disk.remove_dir_all(&temporary)
            .map_err(Error::io("removing", &temporary))?;
        disk.create_dir_all(&temporary)
            .map_err(Error::io("creating", &temporary))?;

        let name = pair_name(0, 0, ".wal");
        let mut wal = Wal {
            disk: disk.clone(),
            dir: dir.to_owned(),
            metadata: metadata.to_vec(),
            state: HardState::default(),
            encoder: Encoder::default(),
            pending: Vec::new(),
            offset: 0,
            evicted: 0,
            zeroed: 0,
            header_end: 0,
            first_crc: 0,
            last_entry: 0,
            last_snapshot: 0,
            segments: vec![new_segment(disk, temporary.join(&name), segment_bytes)?],
            tail_numbers: (0, 0),
            changes: Vec::new(),
            next_segment: None,
            preallocated: 0,
            segment_bytes,
            poisoned: false,
        };

        wal.write_header();
        // A log is always opened at a recorded snapshot, so a new one needs a record for index 0.
        wal.encoder.message(&mut wal.pending, Kind::Snapshot, &zero_snapshot());
        entries.iter().for_each(|entry| wal.encode_entry(entry));
        // An empty hard state has no term, and would be read as a corrupt record.
        if *hard_state != HardState::default() {
            wal.encoder.message(&mut wal.pending, Kind::State, hard_state);
            wal.state = *hard_state;
        }
        wal.sync()?;
        disk.sync_dir(&temporary).map_err(Error::io("syncing", &temporary))?;

        // An empty directory may already exist, for example one created by hand below a mount point.
        disk.remove_dir_all(dir).map_err(Error::io("removing", dir))?;
        disk.rename(&temporary, dir)
            .map_err(Error::io("renaming", &temporary))?;
        if let Some(parent) = dir.parent() {
            disk.sync_dir(parent).map_err(Error::io("syncing", parent))?;
        }
        wal.segments[0].path = dir.join(name);

        wal.reserve_next()?;
        Ok(wal)
    }

    /// Opens a log at a snapshot that has a record in it, reads all later records and prepares the log for appending.
    ///
    /// Returns [`Error::Torn`] for an incomplete tail: call [`crate::repair()`] and open the log again, or use
    /// [`Wal::open_or_repair`].
    pub fn open(disk: &D, dir: &Path, start: &walpb::Snapshot) -> Result<(Wal<D>, Contents), Error> {
        Wal::resume(LockedLog::read(disk, dir, start)?)
    }

    /// Prepares a log that has been read for appending. Returns [`Error::Torn`] if it needs a repair first.
    pub(crate) fn resume(log: LockedLog<'_, D>) -> Result<(Wal<D>, Contents), Error> {
        let LockedLog {
            disk,
            dir,
            segments,
            mut scan,
            ..
        } = log;

        for name in disk.list(dir).map_err(Error::io("listing", dir))? {
            if name.ends_with(".tmp") {
                // The previous run preallocated this segment. Locking it fails if that process still uses it.
                let path = dir.join(name);
                let file = disk.open(&path, Open::Write).map_err(Error::io("opening", &path))?;
                lock(&file, &path)?;
                disk.remove(&path).map_err(Error::io("removing", &path))?;
            }
        }

        if let Some(torn) = scan.torn.take() {
            return Err(torn);
        }

        // After the end of the records there may be bytes of an incomplete write. New records would overwrite only part
        // of them and leave the rest to be read as records.
        let tail = segments.last().expect("segments_from returns at least one segment");
        let len = tail
            .file
            .len()
            .map_err(Error::io("reading the length of", &tail.path))?;
        if !mutant::planted(Bug::KeepBytesAfterTornWalTail) {
            keep_space(tail, scan.end, tail.file.zero(scan.end, len))?;
        }
        // Without this sync, another crash could restore those bytes after the start of a new record and make it look
        // complete.
        tail.file.sync_data().map_err(Error::io("syncing", &tail.path))?;

        let mut wal = Wal {
            disk: disk.clone(),
            dir: dir.to_owned(),
            metadata: scan.contents.metadata.to_vec(),
            state: scan.contents.hard_state,
            encoder: Encoder::after(scan.crc),
            pending: Vec::new(),
            offset: scan.end,
            evicted: 0,
            zeroed: 0,
            header_end: 0,
            first_crc: scan.first_crc,
            last_entry: scan.last_entry,
            last_snapshot: scan.snapshots.iter().map(walpb::Snapshot::index).max().unwrap_or(0),
            tail_numbers: tail.numbers(),
            changes: Vec::new(),
            segments,
            next_segment: None,
            preallocated: 0,
            segment_bytes: SEGMENT_BYTES,
            poisoned: false,
        };

        wal.mark_synced();
        if wal.offset == 0 {
            // The start of the last segment was lost. Without a new one, later records could not be read.
            wal.write_header();
            if wal.state != HardState::default() {
                wal.encoder.message(&mut wal.pending, Kind::State, &wal.state);
            }
        }

        wal.reserve_next()?;
        Ok((wal, scan.contents))
    }

    /// Like [`Wal::open`], but first repairs an incomplete tail.
    pub fn open_or_repair(disk: &D, dir: &Path, start: &walpb::Snapshot) -> Result<(Wal<D>, Contents), Error> {
        LockedLog::read(disk, dir, start)?.open_or_repair()
    }

    /// Appends entries and a hard state (zeros: none). Returns whether a sync is required, which is the case for
    /// entries and a changed term or vote. A commit index alone can wait for the next sync.
    ///
    /// On a full disk, the records stay in memory until a sync succeeds.
    pub fn append(&mut self, hard_state: &HardState, entries: &[Entry]) -> Result<bool, Error> {
        self.check_poisoned()?;
        let sizes = entries.iter().map(|entry| entry.encoded_len() + RECORD_BYTES);
        self.make_room(sizes.sum::<usize>() + STATE_BYTES)?;
        entries.iter().for_each(|entry| self.encode_entry(entry));
        let mut must_sync = !entries.is_empty();
        if *hard_state != HardState::default() {
            must_sync |= hard_state.term != self.state.term || hard_state.vote != self.state.vote;
            if mutant::planted(Bug::ForgetVote) {
                let forgotten = HardState { vote: 0, ..*hard_state };
                self.encoder.message(&mut self.pending, Kind::State, &forgotten);
                self.state = *hard_state;
                return Ok(must_sync);
            }
            self.encoder.message(&mut self.pending, Kind::State, hard_state);
            self.state = *hard_state;
        }
        if self.pending.len() > MAX_PENDING_BYTES {
            self.write_pending()?;
        }
        Ok(must_sync)
    }

    fn encode_entry(&mut self, entry: &Entry) {
        let (start, crc) = (self.end(), self.encoder.checksum());
        self.encoder.message(&mut self.pending, Kind::Entry, entry);
        self.last_entry = entry.index;

        let span = Span::of(entry, self.tail_numbers, start..self.end(), crc);
        if let Some(Change::Entries(newest)) = self.changes.last_mut()
            && newest.extend(&span)
        {
            return;
        }
        self.changes.push(Change::Entries(span));
    }

    /// The offset of the next record in the last segment.
    fn end(&self) -> u64 {
        self.offset + self.pending.len() as u64
    }

    /// What has changed since the last call, for a [`crate::Catalog`]. Entries can be read once they are synced.
    pub fn take_changes(&mut self) -> Vec<Change> {
        std::mem::take(&mut self.changes)
    }

    /// Writes the appended records without a sync, so that they survive the end of the process. On a full disk, they
    /// stay in memory.
    pub fn write_pending(&mut self) -> Result<(), Error> {
        match self.flush() {
            Err(error) if error.is_no_space() => Ok(()),
            result => result,
        }
    }

    /// Makes all appended records durable. After [`Error::NoSpace`] this can be repeated.
    pub fn sync(&mut self) -> Result<(), Error> {
        self.flush()?;
        if mutant::planted(Bug::SkipWalSync) {
            return Ok(());
        }
        let tail = self.segments.last().expect("a log has a segment");
        if mutant::planted(Bug::RetryFailedWalSync) {
            tail.file.sync_data().or_else(|_| tail.file.sync_data()).ok();
            return Ok(());
        }
        tail.file.sync_data().map_err(|error| {
            self.poisoned = true;
            Error::io("syncing", &tail.path)(error)
        })?;
        // The log is rarely read, so its pages would displace those of the database for nothing.
        let end = self.offset - self.offset % EVICTION_BYTES;
        if end > self.evicted {
            tail.file.evict(self.evicted, end - self.evicted);
            self.evicted = end;
        }
        self.mark_synced();
        Ok(())
    }

    /// Lets the next record show that everything before it is durable.
    fn mark_synced(&mut self) {
        if !self.disk.skips_syncs() {
            self.encoder.mark_next(sync_mark::value(self.first_crc, self.offset));
        }
    }

    /// [`Wal::append`], followed by [`Wal::sync`] if required.
    pub fn save(&mut self, hard_state: &HardState, entries: &[Entry]) -> Result<(), Error> {
        if self.append(hard_state, entries)? {
            self.sync()
        } else {
            Ok(())
        }
    }

    /// Records a snapshot whose `.snap` file is durable, and syncs the log.
    pub fn save_snapshot(&mut self, snapshot: &walpb::Snapshot) -> Result<(), Error> {
        self.check_poisoned()?;
        if snapshot.index() > 0 && snapshot.conf_state.is_none() {
            return Err(Error::SnapshotWithoutConfState {
                index: snapshot.index(),
            });
        }
        self.make_room(snapshot.encoded_len() + RECORD_BYTES)?;
        self.encoder.message(&mut self.pending, Kind::Snapshot, snapshot);
        self.last_snapshot = self.last_snapshot.max(snapshot.index());
        self.changes.push(Change::snapshot(snapshot));
        self.sync()
    }

    /// Releases the segments that a start at `index` does not need, except the newest of them. [`Wal::purge`] may then
    /// remove them.
    pub fn release_to(&mut self, index: u64) {
        let reached = self.segments.iter().position(|segment| segment.numbers().1 >= index);
        let mut keep_from = reached.unwrap_or(self.segments.len()).saturating_sub(1);
        if mutant::planted(Bug::ReleaseOneSegmentTooMany) {
            keep_from = (keep_from + 1).min(self.segments.len() - 1);
        }
        self.segments.drain(..keep_from);
    }

    /// Removes the oldest released segments until at most `keep` segments remain. Returns the removed file names.
    pub fn purge(&mut self, keep: usize) -> Result<Vec<String>, Error> {
        self.purge_before(u64::MAX, keep)
    }

    /// Like [`Wal::purge`], but also keeps the segments from the sequence number `held` on.
    pub fn purge_before(&mut self, held: u64, keep: usize) -> Result<Vec<String>, Error> {
        let all = segments(&self.disk, &self.dir)?;
        let mut removed = Vec::new();
        // Until the directory is synced, a crash may restore a removed file. If its space was reused by then (possible
        // on ext4 with data=writeback), it would contain data of another file. Keeping the files open prevents that.
        let mut open = Vec::new();
        for &(sequence, first) in all.iter().take(all.len().saturating_sub(keep)) {
            let name = pair_name(sequence, first, ".wal");
            let path = self.dir.join(&name);
            if sequence >= held || self.segments.iter().any(|segment| segment.path == path) {
                break;
            }
            open.push(self.disk.open(&path, Open::Read).map_err(Error::io("opening", &path))?);
            self.disk.remove(&path).map_err(Error::io("removing", &path))?;
            self.changes.push(Change::Purged(sequence));
            removed.push(name);
        }
        if !removed.is_empty() {
            self.disk.sync_dir(&self.dir).map_err(Error::io("syncing", &self.dir))?;
            self.disk.close_removed(open);
        }
        Ok(removed)
    }

    /// The space that is left on the log's volume.
    pub fn free_bytes(&self) -> io::Result<u64> {
        self.disk.free_bytes(&self.dir)
    }

    /// The number of segments that have not been released.
    pub fn segments_in_use(&self) -> usize {
        self.segments.len()
    }

    /// Syncs pending records and removes the preallocated segment.
    pub fn close(mut self) -> Result<(), Error> {
        self.sync()?;
        if let Some(next) = self.next_segment.take() {
            self.disk
                .remove(&next.path)
                .map_err(Error::io("removing", &next.path))?;
        }
        Ok(())
    }

    fn check_poisoned(&self) -> Result<(), Error> {
        if self.poisoned {
            Err(Error::Poisoned { dir: self.dir.clone() })
        } else {
            Ok(())
        }
    }

    fn write_header(&mut self) {
        if mutant::planted(Bug::RestartWalChecksumPerSegment) {
            self.encoder = Encoder::default();
        }
        self.encoder.crc(&mut self.pending);
        self.encoder.data(&mut self.pending, Kind::Metadata, &self.metadata);
    }

    fn flush(&mut self) -> Result<(), Error> {
        self.check_poisoned()?;
        if self.pending.is_empty() {
            return Ok(());
        }
        let tail = self.segments.last().expect("a log has a segment");
        tail.file.write_all_at(&self.pending, self.offset).map_err(|error| {
            self.poisoned |= !is_full(&error);
            Error::allocating("writing", &tail.path)(error)
        })?;
        self.offset += self.pending.len() as u64;
        let is_small = self.pending.len() <= SMALL_WRITE_BYTES;
        // Release the memory of an unusually large batch.
        self.pending
            .shrink_to((2 * self.pending.len()).max(MIN_PENDING_CAPACITY));
        self.pending.clear();
        if is_small && self.offset > self.zeroed {
            self.write_zeros().inspect_err(|_| self.poisoned = true)?;
        }
        Ok(())
    }

    /// The first write to a block that is only preallocated changes the file's metadata, so its sync needs a journal
    /// commit. After these zeros, the following syncs write only data.
    fn write_zeros(&mut self) -> Result<(), Error> {
        let Segment { path, file } = self.segments.last().expect("a log has a segment");
        let len = file.len().map_err(Error::io("reading the length of", path))?;
        self.zeroed = self.offset.next_multiple_of(ZEROS_BYTES as u64);
        let zeros = &ZEROS[..self.zeroed.min(len).saturating_sub(self.offset) as usize];
        if zeros.is_empty() {
            return Ok(());
        }
        match file.write_all_at(zeros, self.offset) {
            // A copy-on-write file system needs new space even for preallocated blocks.
            Err(error) if is_full(&error) => Ok(()),
            result => result.map_err(Error::io("writing", path)),
        }
    }

    /// Starts a new segment if records of this size do not fit into the current one.
    fn make_room(&mut self, bytes: usize) -> Result<(), Error> {
        let end = self.end();
        if end <= self.header_end || end + bytes as u64 <= self.segment_bytes {
            return Ok(());
        }
        match self.cut() {
            Err(error) if error.is_no_space() => Ok(()),
            result => result,
        }
    }

    /// Continues in a new segment. If there is no space for one, everything stays as it is, and the next write tries
    /// again.
    fn cut(&mut self) -> Result<(), Error> {
        self.flush()?;
        let next = match self.next_segment.take() {
            Some(next) => next,
            None => self.create_next()?,
        };
        let checksum = self.encoder.checksum();
        self.write_header();
        if self.state != HardState::default() && !mutant::planted(Bug::OmitHardStateFromNewSegment) {
            self.encoder.message(&mut self.pending, Kind::State, &self.state);
        }
        let header = std::mem::take(&mut self.pending);
        if let Err(error) = next.file.write_all_at(&header, 0) {
            self.encoder = Encoder::after(checksum);
            self.poisoned |= !is_full(&error);
            // The next header may be shorter and would leave bytes of this one to be read as records.
            self.disk
                .remove(&next.path)
                .map_err(Error::io("removing", &next.path))?;
            return Err(Error::allocating("writing", &next.path)(error));
        }
        let result = self.switch_to(next, header.len() as u64, checksum);
        // A partially completed switch cannot be resumed.
        self.poisoned |= result.is_err();
        result
    }

    /// Ends the last segment and gives the next one, which has its header, its final name.
    fn switch_to(&mut self, next: Segment<D::File>, header_len: u64, first_crc: u32) -> Result<(), Error> {
        let tail = self.segments.last().expect("a log has a segment");
        tail.file
            .set_len(self.offset)
            .map_err(Error::io("truncating", &tail.path))?;
        let (sequence, first) = (self.tail_numbers.0 + 1, self.last_entry.max(self.last_snapshot) + 1);
        let path = self.dir.join(pair_name(sequence, first, ".wal"));
        self.sync()?;
        self.segments.push(next);
        (self.offset, self.header_end, self.evicted, self.zeroed) = (header_len, header_len, 0, 0);
        (self.first_crc, self.tail_numbers) = (first_crc, (sequence, first));
        self.sync()?;
        let next = self.segments.last_mut().expect("pushed above");
        self.disk
            .rename(&next.path, &path)
            .map_err(Error::io("renaming", &next.path))?;
        next.path = path;
        if !mutant::planted(Bug::SkipWalDirectorySync) {
            self.disk.sync_dir(&self.dir).map_err(Error::io("syncing", &self.dir))?;
        }
        self.reserve_next()
    }

    /// Creates the next segment ahead of time, unless its space cannot be reserved.
    fn reserve_next(&mut self) -> Result<(), Error> {
        if self.next_segment.is_some() {
            return Ok(());
        }
        match self.create_next() {
            Ok(next) => {
                let len = next
                    .file
                    .len()
                    .map_err(Error::io("reading the length of", &next.path))?;
                if len > 0 {
                    self.next_segment = Some(next);
                } else {
                    self.disk
                        .remove(&next.path)
                        .map_err(Error::io("removing", &next.path))?;
                }
                Ok(())
            }
            Err(error) if error.is_no_space() => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn create_next(&mut self) -> Result<Segment<D::File>, Error> {
        let path = self.dir.join(format!("{}.tmp", self.preallocated % 2));
        let next = new_segment(&self.disk, path, self.segment_bytes)?;
        self.preallocated += 1;
        Ok(next)
    }
}

/// Creates a file, with space for `len` bytes if there is enough.
fn new_segment<D: Disk>(disk: &D, path: PathBuf, len: u64) -> Result<Segment<D::File>, Error> {
    if disk.exists(&path).map_err(Error::io("checking", &path))? {
        disk.remove(&path).map_err(Error::io("removing", &path))?;
    }
    let file = disk
        .open(&path, Open::CreateNew)
        .map_err(Error::allocating("creating", &path))?;
    lock(&file, &path)?;
    let segment = Segment { path, file };
    keep_space(&segment, 0, segment.file.preallocate(len))?;
    Ok(segment)
}

/// Handles the result of reserving space for a segment of which the first `used` bytes are in use. On a full disk it
/// has no reserve, and writes fail if there is still no space.
fn keep_space<F: File>(segment: &Segment<F>, used: u64, result: io::Result<()>) -> Result<(), Error> {
    let Segment { path, file } = segment;
    match result {
        // The part that did fit would be missing elsewhere.
        Err(error) if is_full(&error) => file.set_len(used).map_err(Error::io("truncating", path)),
        result => result.map_err(Error::io("allocating", path)),
    }
}

/// Like etcd, encodes both fields even though they are zero.
fn zero_snapshot() -> walpb::Snapshot {
    walpb::Snapshot {
        index: Some(0),
        term: Some(0),
        conf_state: None,
    }
}
