//! The entries that raft reads. Recent ones are in memory. Older ones that a follower needs can move to temporary
//! files, in blocks.
//!
//! Invariants:
//! - The blocks and the recent entries form one log without gaps. Only applied entries are in blocks, so no leader
//!   replaces them.
//! - Nothing here waits for the disk: jobs write and read the blocks, and raft gets no entries of a block meanwhile.
//! - The files are only a cache. If a job fails, its block is discarded, and the follower gets a snapshot.
//! - The applied entries in memory are charged to the account.

mod files;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use disk::Disk;
use proto::raftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{MemoryStorage, Storage, StorageError};
use state_machine::account::{Account, Charge};

use self::files::Extent;
pub(crate) use self::files::Files;
use crate::writer::index_of;

/// The blocks that are in memory for one follower: the one that it needs next, and those behind it.
const BLOCKS_AHEAD: usize = 2;

#[derive(Debug)]
pub(crate) struct Log<D: Disk> {
    pub recent: MemoryStorage,
    /// The last recent entry that is charged.
    counted: u64,
    recent_charge: Charge,
    blocks: VecDeque<Block<D>>,
    blocks_bytes: u64,
    /// The blocks that are being written or read, or that a follower needs next, by their first index.
    open: BTreeMap<u64, OpenBlock>,
    files: Arc<Files<D>>,
    account: Arc<Account>,
}

/// Entries of one term.
#[derive(Debug)]
struct Block<D: Disk> {
    first: u64,
    last: u64,
    term: u64,
    /// The term of the entry before the first.
    previous_term: u64,
    bytes: u64,
    /// `None` until it is written.
    extent: Option<Extent<D>>,
}

#[derive(Debug)]
struct OpenBlock {
    /// Empty until they are read.
    entries: Vec<Entry>,
    has_job: bool,
    _charge: Charge,
}

/// Writes or reads a block.
pub(crate) type BlockJob<D> = Box<dyn Fn() -> BlockReport<D> + Send>;

pub(crate) struct BlockReport<D: Disk> {
    first: u64,
    result: std::io::Result<Done<D>>,
}

enum Done<D: Disk> {
    Written(Extent<D>),
    Read(Vec<Entry>),
}

impl<D: Disk> Log<D> {
    pub fn new(recent: MemoryStorage, files: Files<D>, account: Arc<Account>) -> Log<D> {
        Log {
            counted: recent.first_index() - 1,
            recent,
            recent_charge: account.charge(0),
            blocks: VecDeque::new(),
            blocks_bytes: 0,
            open: BTreeMap::new(),
            files: Arc::new(files),
            account,
        }
    }

    /// The memory of the recent entries that are applied.
    pub fn recent_bytes(&self) -> u64 {
        self.recent_charge.bytes()
    }

    pub fn blocks_bytes(&self) -> u64 {
        self.blocks_bytes
    }

    pub fn has_blocks(&self) -> bool {
        !self.blocks.is_empty()
    }

    /// Charges the entries up to this one.
    pub fn count_applied(&mut self, applied: u64) {
        // A leader can apply entries that are not durable here yet.
        let last = applied.min(self.recent.last_index());
        if last > self.counted {
            let bytes = self.bytes_between(self.counted, last);
            self.recent_charge.resize(self.recent_bytes() + bytes);
            self.counted = last;
        }
    }

    fn bytes_between(&self, after: u64, last: u64) -> u64 {
        self.recent.payload_size(after, last) + (last - after) * size_of::<Entry>() as u64
    }

    /// Replaces all entries with a snapshot.
    pub fn apply_snapshot(&mut self, snapshot: Snapshot) -> Result<(), StorageError> {
        let index = index_of(&snapshot);
        self.recent.apply_snapshot(snapshot)?;
        self.discard_blocks(u64::MAX);
        self.recent_charge.resize(0);
        self.counted = index;
        Ok(())
    }

    /// Discards the applied entries up to `last`, except those that share a block with later ones.
    pub fn discard(&mut self, last: u64) -> Result<(), StorageError> {
        self.discard_blocks(last);
        self.remove_recent(last.min(self.counted))
    }

    pub fn discard_blocks(&mut self, last: u64) {
        while let Some(block) = self.blocks.pop_front_if(|block| block.last <= last) {
            self.blocks_bytes -= block.bytes;
            self.open.remove(&block.first);
        }
    }

    fn remove_recent(&mut self, last: u64) -> Result<(), StorageError> {
        let before = self.recent.first_index() - 1;
        if last <= before {
            return Ok(());
        }
        self.recent_charge
            .resize(self.recent_bytes() - self.bytes_between(before, last));
        self.recent.compact(last)
    }

    /// The oldest recent entries that can form a block: those of one term, up to `last` and about `bytes`.
    pub fn next_block(&self, last: u64, bytes: u64) -> Result<Vec<Entry>, StorageError> {
        let first = self.recent.first_index();
        let end = (last.min(self.counted) + 1).max(first);
        let mut entries = self.recent.entries(first, end, bytes)?;
        let term = entries.first().map(|entry| entry.term);
        entries.retain(|entry| Some(entry.term) == term);
        Ok(entries)
    }

    /// Moves the result of [`Log::next_block`], which must not be empty, to the disk.
    pub fn write_block(&mut self, entries: Vec<Entry>) -> Result<BlockJob<D>, StorageError> {
        let (first, last) = (entries[0].index, entries[entries.len() - 1].index);
        let block = Block {
            first,
            last,
            term: entries[0].term,
            previous_term: self.recent.term(first - 1)?,
            bytes: self.bytes_between(first - 1, last),
            extent: None,
        };
        self.remove_recent(last)?;

        let open = OpenBlock {
            entries: entries.clone(),
            has_job: true,
            _charge: self.account.charge(block.bytes),
        };
        self.open.insert(first, open);
        self.blocks_bytes += block.bytes;
        self.blocks.push_back(block);

        let files = self.files.clone();
        Ok(Box::new(move || BlockReport {
            first,
            result: files.write(&entries).map(Done::Written),
        }))
    }

    /// Keeps the blocks in memory at which followers continue, and no others. Returns the jobs for the missing ones.
    pub fn open_blocks(&mut self, next_indexes: &[u64]) -> Vec<BlockJob<D>> {
        let positions = next_indexes.iter().filter_map(|next| self.position_of(*next));
        let wanted: Vec<_> = positions
            .flat_map(|at| self.blocks.range(at..).take(BLOCKS_AHEAD))
            .collect();
        self.open
            .retain(|first, open| open.has_job || wanted.iter().any(|block| block.first == *first));

        let mut jobs: Vec<BlockJob<D>> = Vec::new();
        for &Block {
            first,
            bytes,
            ref extent,
            ..
        } in wanted
        {
            let Some(extent) = extent.clone().filter(|_| !self.open.contains_key(&first)) else {
                continue;
            };
            let open = OpenBlock {
                entries: Vec::new(),
                has_job: true,
                _charge: self.account.charge(bytes),
            };
            self.open.insert(first, open);
            jobs.push(Box::new(move || BlockReport {
                first,
                result: extent.read().map(Done::Read),
            }));
        }
        jobs
    }

    pub fn finish_job(&mut self, BlockReport { first, result }: BlockReport<D>) {
        // The block may have been discarded meanwhile.
        let (Some(at), Some(open)) = (self.position_of(first), self.open.get_mut(&first)) else {
            return;
        };
        open.has_job = false;
        match result {
            Ok(Done::Written(extent)) => self.blocks[at].extent = Some(extent),
            Ok(Done::Read(entries)) => open.entries = entries,
            Err(_) => self.discard_blocks(self.blocks[at].last),
        }
    }

    fn position_of(&self, index: u64) -> Option<usize> {
        let at = self.blocks.partition_point(|block| block.last < index);
        self.blocks.get(at).filter(|block| block.first <= index).map(|_| at)
    }
}

impl<D: Disk> Storage for Log<D> {
    fn initial_state(&self) -> Result<(HardState, ConfState), StorageError> {
        self.recent.initial_state()
    }

    /// A block is no larger than a message, so `max_size` does not concern it.
    fn entries(&self, lo: u64, hi: u64, max_size: u64) -> Result<Vec<Entry>, StorageError> {
        let Some(at) = self.position_of(lo) else {
            return self.recent.entries(lo, hi, max_size);
        };
        let entries = self
            .open
            .get(&self.blocks[at].first)
            .into_iter()
            .flat_map(|open| &open.entries);
        Ok(entries
            .filter(|entry| (lo..hi).contains(&entry.index))
            .cloned()
            .collect())
    }

    fn term(&self, index: u64) -> Result<u64, StorageError> {
        match self.blocks.front() {
            None => self.recent.term(index),
            Some(oldest) if index + 1 == oldest.first => Ok(oldest.previous_term),
            Some(_) => self
                .position_of(index)
                .map_or_else(|| self.recent.term(index), |at| Ok(self.blocks[at].term)),
        }
    }

    fn first_index(&self) -> u64 {
        self.blocks
            .front()
            .map_or_else(|| self.recent.first_index(), |block| block.first)
    }

    fn last_index(&self) -> u64 {
        self.recent.last_index()
    }

    fn snapshot(&self) -> Result<Snapshot, StorageError> {
        self.recent.snapshot()
    }
}
