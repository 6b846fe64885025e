//! An in-memory disk that simulates power failures, crashes and I/O errors.
//!
//! Invariants:
//! - Synced data (contents by [`File::sync_data`], names by [`Disk::sync_dir`]) survives a crash. Each unsynced sector
//!   may survive, be lost, torn or zeroed. Bytes next to a write are never damaged.
//! - The same seed and the same calls give the same results.
//! - A failed sync loses data as on Linux: the page cache looks clean and later syncs succeed, but some earlier writes
//!   never reach the disk.
//! - The space of a file without a name is reused as soon as it is closed. If a crash restores the name because the
//!   directory was not synced, the file contains data of other files, as on ext4 with data=writeback.
//!
//! Tests can crash at each call in turn with [`MemoryDisk::cut_power_at`] and [`MemoryDisk::operations`]. A simulator
//! gives each member its own disk and calls [`MemoryDisk::crash`] at any time.

mod content;
mod names;
mod page_cache;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::{Disk, File, LockKind, Open, Upcoming};
use content::{Change, Content, WriteOutcome};
use names::{Entry, NameChange, Names};
pub use page_cache::DeviceReads;
use page_cache::PageCache;
use parking_lot::{Mutex, MutexGuard};

/// An in-memory disk. Clones share the same disk.
#[derive(Clone)]
pub struct MemoryDisk {
    state: Arc<Mutex<State>>,
}

/// An open file of a [`MemoryDisk`]. After a crash all calls fail.
pub struct MemoryFile {
    state: Arc<Mutex<State>>,
    inode: u64,
    handle: u64,
    writable: bool,
}

/// A planned failure of an operation.
#[derive(Debug, Clone, Copy)]
enum Fault {
    PowerLoss,
    Error(io::ErrorKind),
}

#[derive(Clone)]
struct State {
    random: Random,
    powered: bool,
    operations: u64,
    faults: BTreeMap<u64, Fault>,
    capacity: Option<u64>,
    /// Whether syncs return `Ok` without making anything durable.
    ignore_syncs: bool,
    ignored_syncs: u64,
    failed_syncs: u64,
    is_cold: bool,
    bytes_read: u64,
    page_cache: Option<PageCache>,
    /// Whether a crash may leave a sector half old and half new.
    tear_sectors: bool,
    torn_sectors: u64,
    /// The operation of [`MemoryDisk::tear_write_at`].
    torn_write: Option<u64>,
    /// The operation and file hit by the last planned fault.
    last_fault: Option<(&'static str, PathBuf)>,
    inodes: BTreeMap<u64, Inode>,
    names: Names,
    /// Inodes by file handle.
    handles: BTreeMap<u64, u64>,
    next_id: u64,
}

#[derive(Clone, Default)]
struct Inode {
    /// The contents that programs see.
    live: Content,
    /// The contents that survive a crash.
    durable: Content,
    /// Changes between `durable` and `live`, except those lost by failed syncs.
    journal: Vec<Change>,
    locks: BTreeMap<u8, u64>,
}

/// SplitMix64.
#[derive(Debug, Clone)]
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn below(&mut self, n: usize) -> usize {
        (self.next() % n.max(1) as u64) as usize
    }
}

impl MemoryDisk {
    /// An empty disk. The seed determines the effects of crashes.
    pub fn new(seed: u64) -> MemoryDisk {
        let state = State {
            random: Random(seed),
            powered: true,
            operations: 0,
            faults: BTreeMap::new(),
            capacity: None,
            ignore_syncs: false,
            ignored_syncs: 0,
            failed_syncs: 0,
            is_cold: false,
            bytes_read: 0,
            page_cache: None,
            tear_sectors: true,
            torn_sectors: 0,
            torn_write: None,
            last_fault: None,
            inodes: BTreeMap::new(),
            names: Names::default(),
            handles: BTreeMap::new(),
            next_id: 1,
        };
        MemoryDisk {
            state: Arc::new(Mutex::new(state)),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Number of calls so far that change contents, lengths or names, or sync, including failed ones.
    pub fn operations(&self) -> u64 {
        self.state().operations
    }

    /// Cuts the power during an operation (the next one has the number `operations()`). That operation fails with or
    /// without effect, and all later ones fail until [`MemoryDisk::crash`].
    pub fn cut_power_at(&self, operation: u64) {
        self.state().faults.insert(operation, Fault::PowerLoss);
    }

    /// Like [`MemoryDisk::cut_power_at`], but if the operation is a write, the device works in order: the file keeps its
    /// earlier changes, and the first sectors of this one.
    pub fn tear_write_at(&self, operation: u64) {
        self.cut_power_at(operation);
        self.state().torn_write = Some(operation);
    }

    /// Makes one operation fail: a write after a part of it, a sync after losing some of the data, any other operation
    /// without effect.
    pub fn fail_at(&self, operation: u64, kind: io::ErrorKind) {
        self.state().faults.insert(operation, Fault::Error(kind));
    }

    /// Whether the power is off.
    pub fn is_off(&self) -> bool {
        !self.state().powered
    }

    /// Cuts the power, if it is not off already, and restores it. Unsynced data may be lost, open files and locks
    /// become invalid, and planned faults are cleared.
    pub fn crash(&self) {
        self.state().crash();
    }

    /// Kills the process but not the machine: open files and locks become invalid, but all written data remains
    /// readable and as durable as before.
    pub fn kill(&self) {
        let mut state = self.state();
        state.handles.clear();
        state.faults.clear();
        for inode in state.inodes.values_mut() {
            inode.locks.clear();
        }
        state.delete_unused();
    }

    /// Clears all planned faults.
    pub fn clear_faults(&self) {
        self.state().faults.clear();
    }

    /// If set, syncs return `Ok` without making anything durable.
    pub fn set_ignore_syncs(&self, ignore: bool) {
        self.state().ignore_syncs = ignore;
    }

    /// If set, every read needs the device, as [`without_waiting`](crate::without_waiting) sees it.
    pub fn set_cold(&self, is_cold: bool) {
        self.state().is_cold = is_cold;
    }

    /// Number of ignored syncs.
    pub fn ignored_syncs(&self) -> u64 {
        self.state().ignored_syncs
    }

    /// Whether crashes and failed writes may leave a sector half old and half new, which disks promise not to do.
    /// Unsynced writes can then be indistinguishable from corruption.
    pub fn set_tear_sectors(&self, tear: bool) {
        self.state().tear_sectors = tear;
    }

    /// Number of sectors that crashes left half old and half new.
    pub fn torn_sectors(&self) -> u64 {
        self.state().torn_sectors
    }

    /// Number of syncs of files or directories that failed while the power was on. A process that continues after one
    /// may serve data that is lost.
    pub fn failed_syncs(&self) -> u64 {
        self.state().failed_syncs
    }

    /// Number of bytes requested by all reads so far.
    pub fn bytes_read(&self) -> u64 {
        self.state().bytes_read
    }

    /// Runs `work` with an empty page cache of `cache_bytes`, and counts the reads that reach the device.
    pub fn device_reads(&self, cache_bytes: u64, work: impl FnOnce()) -> DeviceReads {
        self.state().page_cache = Some(PageCache::new(cache_bytes));
        work();
        self.state().page_cache.take().unwrap_or_default().reads
    }

    /// The operation and file hit by the last planned fault.
    pub fn last_fault(&self) -> Option<(&'static str, PathBuf)> {
        self.state().last_fault.clone()
    }

    /// Bytes used by files.
    pub fn used(&self) -> u64 {
        self.state().used()
    }

    /// Limits the total size of all files. Existing files may exceed the limit but not grow.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.state().capacity = bytes;
    }

    /// Simulates bit rot: flips the bits of `mask` in one byte of a file.
    pub fn flip_bits(&self, path: &Path, offset: u64, mask: u8) -> io::Result<()> {
        let mut state = self.state();
        let inode = state.file_at(path)?;
        let inode = state.inodes.get_mut(&inode).ok_or(io::ErrorKind::NotFound)?;
        for content in [&mut inode.live, &mut inode.durable] {
            let mut byte = [0];
            if content.read(&mut byte, offset) == 1 {
                content.write(&[byte[0] ^ mask], offset);
            }
        }
        Ok(())
    }

    /// An independent copy of this disk with its own seed, to try several crashes at the same point.
    pub fn fork(&self, seed: u64) -> MemoryDisk {
        let state = State {
            random: Random(seed),
            ..self.state().clone()
        };
        MemoryDisk {
            state: Arc::new(Mutex::new(state)),
        }
    }
}

impl fmt::Debug for MemoryDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.state();
        f.debug_struct("MemoryDisk")
            .field("files", &state.inodes.len())
            .field("powered", &state.powered)
            .finish()
    }
}

impl fmt::Debug for MemoryFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryFile")
            .field("inode", &self.inode)
            .field("handle", &self.handle)
            .finish()
    }
}

fn power_is_off() -> io::Error {
    io::Error::other("the power is off")
}

impl State {
    /// Counts an operation and returns its planned fault. `Err` if the power is off.
    fn start_operation(&mut self, call: &'static str, path: &dyn Fn(&State) -> PathBuf) -> io::Result<Option<Fault>> {
        if !self.powered {
            return Err(power_is_off());
        }
        let operation = self.operations;
        self.operations += 1;
        let fault = self.faults.remove(&operation);
        if fault.is_some() {
            self.last_fault = Some((call, path(self)));
        }
        self.powered = !matches!(fault, Some(Fault::PowerLoss));
        Ok(fault)
    }

    fn file_at(&self, path: &Path) -> io::Result<u64> {
        match self.names.get(path) {
            Some(Entry::File(inode)) => Ok(inode),
            Some(Entry::Directory) => Err(io::ErrorKind::IsADirectory.into()),
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }

    /// Changes names. If the power fails during the change, it is applied but an error is returned.
    fn change_names(&mut self, change: NameChange) -> io::Result<()> {
        let (call, path) = match &change {
            NameChange::Create { path, .. } => ("create", path),
            NameChange::Remove { path } => ("remove", path),
            NameChange::Rename { to, .. } => ("rename", to),
        };
        match self.start_operation(call, &|_| path.clone())? {
            Some(Fault::Error(kind)) => Err(kind.into()),
            Some(Fault::PowerLoss) => {
                self.names.apply(change);
                Err(power_is_off())
            }
            None => {
                self.names.apply(change);
                Ok(())
            }
        }
    }

    fn used(&self) -> u64 {
        self.inodes.values().map(|inode| inode.live.allocated()).sum()
    }

    /// Bytes that can still be allocated.
    fn free(&self) -> u64 {
        self.capacity
            .map_or(1 << 40, |capacity| capacity.saturating_sub(self.used()))
    }

    /// Deletes files that have no name and are not open.
    fn delete_unused(&mut self) {
        let named: BTreeSet<u64> = self
            .names
            .possibly_named_files()
            .chain(self.handles.values().copied())
            .collect();
        self.inodes.retain(|inode, _| named.contains(inode));
    }

    fn crash(&mut self) {
        // What happens to the unsynced changes. The fifth mode may damage any of them.
        const LOSE_ALL: usize = 0;
        const KEEP_ALL: usize = 1;
        const KEEP_PREFIX: usize = 2;
        const DAMAGE_LAST: usize = 3;

        let mode = self.random.below(5);
        for inode in self.inodes.values_mut() {
            let mut content = inode.durable.clone();
            let survivors = self.random.below(inode.journal.len() + 1);
            let in_flight = inode.journal.len().saturating_sub(1);
            // Writes to a file end with the sector that was being written when the power failed.
            let mut torn = false;
            for (index, change) in inode.journal.drain(..).enumerate() {
                // The closure decides for each sector of the change. `random_outcome` is the default random choice.
                content.survive(&change, |random_outcome| match mode {
                    _ if torn => WriteOutcome::Lost,
                    LOSE_ALL => WriteOutcome::Lost,
                    KEEP_ALL => WriteOutcome::Written,
                    KEEP_PREFIX if index < survivors => WriteOutcome::Written,
                    KEEP_PREFIX => WriteOutcome::Lost,
                    // Only the last write was in progress and can be damaged.
                    DAMAGE_LAST if index < in_flight => WriteOutcome::Written,
                    _ => {
                        let draw: content::Draw = if mode == DAMAGE_LAST {
                            content::draw_in_flight
                        } else {
                            random_outcome
                        };
                        match draw(&mut self.random) {
                            WriteOutcome::Torn(_) if !self.tear_sectors => WriteOutcome::Lost,
                            outcome => {
                                torn = matches!(outcome, WriteOutcome::Torn(_));
                                self.torn_sectors += u64::from(torn);
                                outcome
                            }
                        }
                    }
                });
            }
            inode.live = content.clone();
            inode.durable = content;
            inode.locks.clear();
        }

        let pending = self.names.pending();
        let kept = match mode {
            LOSE_ALL => 0,
            KEEP_ALL => pending,
            _ => self.random.below(pending + 1),
        };

        // A name that the crash brings back refers to space that other files have reused.
        let users: BTreeSet<u64> = self.names.named_files().chain(self.handles.values().copied()).collect();
        self.names.crash(kept);
        for inode in self.names.named_files().filter(|inode| !users.contains(inode)) {
            if let Some(inode) = self.inodes.get_mut(&inode) {
                inode.live.overwrite_randomly(&mut || self.random.next());
                inode.durable = inode.live.clone();
            }
        }

        self.handles.clear();
        self.faults.clear();
        self.delete_unused();
        self.powered = true;
    }
}

impl Disk for MemoryDisk {
    type File = MemoryFile;

    fn open(&self, path: &Path, mode: Open) -> io::Result<MemoryFile> {
        let mut state = self.state();
        if !state.powered {
            return Err(power_is_off());
        }

        let inode = match (state.file_at(path), mode) {
            (Ok(_), Open::CreateNew) => return Err(io::ErrorKind::AlreadyExists.into()),
            (Ok(inode), Open::Read | Open::Write | Open::WriteOrCreate) => inode,
            (Err(error), Open::WriteOrCreate | Open::CreateNew) if error.kind() == io::ErrorKind::NotFound => {
                state.names.parent_exists(path)?;
                let inode = state.next_id;
                state.next_id += 1;
                state.inodes.insert(inode, Inode::default());
                state.change_names(NameChange::Create {
                    path: path.into(),
                    entry: Entry::File(inode),
                })?;
                inode
            }
            (Err(error), _) => return Err(error),
        };

        let handle = state.next_id;
        state.next_id += 1;
        state.handles.insert(handle, inode);
        Ok(MemoryFile {
            state: Arc::clone(&self.state),
            inode,
            handle,
            writable: mode != Open::Read,
        })
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.names.get(from).ok_or(io::ErrorKind::NotFound)?;
        state.names.parent_exists(to)?;
        if state.names.get(to) == Some(Entry::Directory) && state.names.children(to).next().is_some() {
            return Err(io::ErrorKind::DirectoryNotEmpty.into());
        }
        state.change_names(NameChange::Rename {
            from: from.into(),
            to: to.into(),
        })
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.file_at(path)?;
        state.change_names(NameChange::Remove { path: path.into() })
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        match state.names.get(path) {
            None => Ok(()),
            Some(_) => state.change_names(NameChange::Remove { path: path.into() }),
        }
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        let mut missing = Vec::new();
        let mut at = Some(path);
        while let Some(dir) = at.filter(|dir| !names::is_root(dir)) {
            match state.names.get(dir) {
                Some(Entry::Directory) => break,
                Some(Entry::File(_)) => return Err(io::ErrorKind::NotADirectory.into()),
                None => missing.push(dir),
            }
            at = dir.parent();
        }
        for dir in missing.into_iter().rev() {
            state.change_names(NameChange::Create {
                path: dir.into(),
                entry: Entry::Directory,
            })?;
        }
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let state = self.state();
        if !state.powered {
            return Err(power_is_off());
        }
        match state.names.get(dir) {
            Some(Entry::File(_)) => return Err(io::ErrorKind::NotADirectory.into()),
            None if !names::is_root(dir) => return Err(io::ErrorKind::NotFound.into()),
            Some(Entry::Directory) | None => {}
        }
        // Paths are sorted by component, so the names are sorted too.
        Ok(state
            .names
            .children(dir)
            .filter_map(|path| Some(path.file_name()?.to_str()?.to_owned()))
            .collect())
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        let state = self.state();
        if !state.powered {
            return Err(power_is_off());
        }
        Ok(names::is_root(path) || state.names.get(path).is_some())
    }

    fn free_bytes(&self, _dir: &Path) -> io::Result<u64> {
        Ok(self.state().free())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state();
        if !names::is_root(dir) && state.names.get(dir) != Some(Entry::Directory) {
            return Err(io::ErrorKind::NotFound.into());
        }
        match state.start_operation("sync directory", &|_| dir.to_owned())? {
            Some(Fault::PowerLoss) => Err(power_is_off()),
            Some(Fault::Error(kind)) => {
                state.failed_syncs += 1;
                Err(kind.into())
            }
            None if state.ignore_syncs => {
                state.ignored_syncs += 1;
                Ok(())
            }
            None => {
                state.names.sync(dir);
                state.delete_unused();
                Ok(())
            }
        }
    }
}

impl MemoryFile {
    /// The state of the disk, if this file is still open.
    fn state(&self) -> io::Result<MutexGuard<'_, State>> {
        let state = self.state.lock();
        if state.powered && state.handles.contains_key(&self.handle) {
            Ok(state)
        } else {
            Err(power_is_off())
        }
    }

    fn change(&self, change: Change) -> io::Result<()> {
        let mut state = self.state()?;
        if !self.writable {
            return Err(io::ErrorKind::PermissionDenied.into());
        }

        let (mut change, tears_sectors) = (change, state.tear_sectors);
        let call = match &change {
            Change::Write { .. } => "write",
            Change::SetLen(_) => "truncate",
            Change::Preallocate(_) => "preallocate",
        };
        let is_due = state.torn_write == Some(state.operations);
        // A failed call still changes the file. After a power loss, `crash` decides how much of the change survives.
        let mut result = match state.start_operation(call, &|state| state.names.path_of(self.inode))? {
            None => Ok(()),
            Some(Fault::PowerLoss) => Err(power_is_off()),
            Some(Fault::Error(kind)) => {
                change.shorten(&mut |n| state.random.below(n), tears_sectors);
                Err(kind.into())
            }
        };

        let is_torn = is_due && !state.powered;
        if is_torn {
            change.shorten(&mut |n| state.random.below(n), false);
        }

        let free = state.free();
        let State { inodes, random, .. } = &mut *state;
        let inode = inodes.get_mut(&self.inode).ok_or(io::ErrorKind::NotFound)?;
        if inode.live.growth(&change) > free {
            // Like the kernel, write a part before returning the error. Its length is random, so it may not fit either.
            change.shorten(&mut |n| random.below(n), tears_sectors);
            result = Err(io::ErrorKind::StorageFull.into());
            if inode.live.growth(&change) > free {
                return result;
            }
        }

        inode.live.apply(&change);
        // Consecutive writes that share a sector are merged. The page cache has one version of each sector, so a crash
        // must not keep the later bytes without the earlier ones.
        if !inode.journal.last_mut().is_some_and(|last| last.absorb(&change)) {
            inode.journal.push(change);
        }
        if is_torn {
            inode.journal.drain(..).for_each(|change| inode.durable.apply(&change));
        }
        result
    }
}

impl File for MemoryFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.scan_at(buf, offset, &mut std::iter::empty())
    }

    fn scan_at(&self, buf: &mut [u8], offset: u64, upcoming: Upcoming<'_>) -> io::Result<usize> {
        let mut state = self.state()?;
        if !crate::cached::may_wait() {
            crate::cached::spend(buf.len())?;
            if state.is_cold {
                return Err(crate::cached::miss());
            }
        }
        state.bytes_read += buf.len() as u64;
        let inode = state.inodes.get(&self.inode).ok_or(io::ErrorKind::NotFound)?;
        let read = inode.live.read(buf, offset);

        let cache = state.page_cache.as_mut();
        if cache.is_some_and(|cache| cache.read(self.inode, &(offset..offset + read as u64))) {
            // The iterator may read from this disk.
            let batch = MutexGuard::unlocked(&mut state, || page_cache::batch(upcoming));
            if let Some(cache) = &mut state.page_cache {
                batch.iter().for_each(|range| cache.load(self.inode, range));
            }
        }
        Ok(read)
    }

    fn write_all_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        if let Some(cache) = &mut self.state()?.page_cache {
            cache.write(self.inode, &(offset..offset + buf.len() as u64));
        }
        self.change(Change::Write {
            offset,
            data: buf.to_vec(),
        })
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.change(Change::SetLen(len))
    }

    fn preallocate(&self, len: u64) -> io::Result<()> {
        self.change(Change::Preallocate(len))
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut state = self.state()?;
        let fault = state.start_operation("sync", &|state| state.names.path_of(self.inode))?;
        // This simulates a disk that lies about syncs. Injected faults still take effect.
        if state.ignore_syncs && fault.is_none() {
            state.ignored_syncs += 1;
            return Ok(());
        }

        let State { inodes, random, .. } = &mut *state;
        let inode = inodes.get_mut(&self.inode).ok_or(io::ErrorKind::NotFound)?;
        match fault {
            Some(Fault::PowerLoss) => Err(power_is_off()),
            Some(Fault::Error(kind)) => {
                // As on Linux, the changes leave the journal, so a later sync does not write the lost ones.
                let mut torn = false;
                for change in inode.journal.drain(..) {
                    inode.durable.survive(&change, |random_outcome| {
                        // As in a crash, nothing is written after a torn sector.
                        let outcome = if torn {
                            WriteOutcome::Lost
                        } else {
                            random_outcome(random)
                        };
                        torn |= matches!(outcome, WriteOutcome::Torn(_));
                        outcome
                    });
                }
                state.failed_syncs += 1;
                Err(kind.into())
            }
            None => {
                for change in inode.journal.drain(..) {
                    inode.durable.apply(&change);
                }
                Ok(())
            }
        }
    }

    fn len(&self) -> io::Result<u64> {
        let state = self.state()?;
        Ok(state.inodes.get(&self.inode).ok_or(io::ErrorKind::NotFound)?.live.len())
    }

    fn try_lock(&self, kind: LockKind) -> io::Result<()> {
        let mut state = self.state()?;
        let inode = state.inodes.get_mut(&self.inode).ok_or(io::ErrorKind::NotFound)?;
        match inode.locks.entry(kind as u8).or_insert(self.handle) {
            holder if *holder == self.handle => Ok(()),
            _ => Err(io::ErrorKind::WouldBlock.into()),
        }
    }
}

impl Drop for MemoryFile {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        if !state.powered {
            // The power failed before the file was closed.
            return;
        }
        state.handles.remove(&self.handle);
        if let Some(inode) = state.inodes.get_mut(&self.inode) {
            inode.locks.retain(|_, holder| *holder != self.handle);
        }
    }
}

#[cfg(test)]
mod tests;
