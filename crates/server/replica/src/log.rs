//! The entries that raft reads. Recent ones are in memory. Older ones are read from the write-ahead log, in blocks, when
//! a follower needs them.
//!
//! Invariants:
//! - The stored and the recent entries form one log without gaps. Only applied entries are read from the disk, so no
//!   leader replaces them.
//! - Nothing here waits for the disk: jobs read the blocks, and raft gets no entries of a block meanwhile.
//! - If a job fails, the entries up to its block are discarded, and the follower gets a snapshot.
//! - The applied entries in memory and the blocks are charged to the account.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;

use disk::Disk;
use mutant::Bug;
use proto::raftpb::{ConfState, Entry, EntryType, HardState, Snapshot};
use raft::{MemoryStorage, Storage, StorageError};
use state_machine::account::{Account, Charge};
use state_machine::apply::stops_new_members;
use state_machine::v2;
use wal::{Catalog, Span};

use crate::writer::index_of;

#[derive(Debug)]
pub struct Log<D: Disk> {
    pub recent: MemoryStorage,
    /// The durable entries, including the recent ones.
    pub stored: Catalog,
    /// The last recent entry that is charged.
    counted: u64,
    recent_charge: Charge,
    blocks: Vec<Block>,
    disk: D,
    wal_dir: PathBuf,
    account: Arc<Account>,
}

/// Stored entries that a follower needs next.
#[derive(Debug)]
struct Block {
    indexes: RangeInclusive<u64>,
    /// Empty until they are read.
    entries: Vec<Entry>,
    _charge: Charge,
}

/// What followers need from the disk.
pub(crate) struct Demand {
    pub needs_disk: bool,
    /// The block to read next, unless one is being read.
    pub block: Option<MissingBlock>,
}

pub struct MissingBlock {
    span: Span,
    indexes: RangeInclusive<u64>,
}

impl MissingBlock {
    pub fn bytes(&self) -> u64 {
        self.span.bytes()
    }
}

pub struct BlockReport {
    indexes: RangeInclusive<u64>,
    /// The error says why followers cannot get these entries.
    result: Result<Vec<Entry>, String>,
}

impl<D: Disk> Log<D> {
    pub fn new(recent: MemoryStorage, stored: Catalog, disk: D, wal_dir: PathBuf, account: Arc<Account>) -> Log<D> {
        Log {
            counted: recent.first_index() - 1,
            recent,
            stored,
            recent_charge: account.charge(0),
            blocks: Vec::new(),
            disk,
            wal_dir,
            account,
        }
    }

    /// The entry before the first recent one.
    pub fn recent_base(&self) -> u64 {
        self.recent.first_index() - 1
    }

    /// The memory of the recent entries that are applied.
    pub fn recent_bytes(&self) -> u64 {
        self.recent_charge.bytes()
    }

    /// Charges the entries up to this one.
    pub fn count_applied(&mut self, applied: u64) {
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
        self.stored.discard(index);
        self.recent_charge.resize(0);
        self.counted = index;
        Ok(())
    }

    /// Discards the applied entries up to `last`. A follower that lacks them gets a snapshot.
    pub fn discard(&mut self, last: u64) -> Result<(), StorageError> {
        self.unload(last)?;
        self.stored.discard(last.min(self.counted));
        Ok(())
    }

    /// Removes the applied entries up to `last` from memory.
    pub fn unload(&mut self, last: u64) -> Result<(), StorageError> {
        let (before, last) = (self.recent_base(), last.min(self.counted));
        if last <= before {
            return Ok(());
        }
        self.recent_charge
            .resize(self.recent_bytes() - self.bytes_between(before, last));
        self.recent.compact(last)
    }

    /// Removes the oldest entries from memory until the rest take at most `bytes_max`, but none after `last`.
    pub fn shrink(&mut self, bytes_max: u64, last: u64) -> Result<(), StorageError> {
        let (mut base, mut bytes) = (self.recent_base(), self.recent_bytes());
        while bytes > bytes_max && base < last.min(self.counted) {
            bytes -= self.bytes_between(base, base + 1);
            base += 1;
        }
        self.unload(base)
    }

    /// Keeps the blocks in memory at which followers continue, about `ahead_bytes` for each, and no others. Returns the
    /// missing one that is needed soonest, unless one is being read.
    pub fn keep_blocks(&mut self, next_indexes: Vec<u64>, ahead_bytes: u64) -> Option<MissingBlock> {
        let (mut wanted, mut missing) = (Vec::new(), Vec::new());
        for mut next in next_indexes {
            let mut distance = 0;
            while distance <= ahead_bytes
                && next <= self.recent_base()
                && let Some(&span) = self.stored.span(next)
            {
                let Some(block) = self.blocks.iter().find(|block| block.indexes.contains(&next)) else {
                    let indexes = next..=span.last().min(self.recent_base());
                    missing.push((distance, MissingBlock { span, indexes }));
                    break;
                };
                (next, distance) = (block.indexes.end() + 1, distance + span.bytes());
                wanted.push(block.indexes.clone());
            }
        }

        let is_being_read = |block: &Block| block.entries.is_empty();
        self.blocks
            .retain(|block| is_being_read(block) || wanted.contains(&block.indexes));
        let (_, soonest) = missing.into_iter().min_by_key(|(distance, _)| *distance)?;
        (!self.blocks.iter().any(is_being_read)).then_some(soonest)
    }

    /// Whether this entry is stored, and has not been read yet.
    pub fn must_read(&self, index: u64) -> bool {
        let has_it = |block: &Block| block.indexes.contains(&index) && !block.entries.is_empty();
        (self.first_index()..=self.recent_base()).contains(&index) && !self.blocks.iter().any(has_it)
    }

    pub fn start_reading(&mut self, MissingBlock { span, indexes }: MissingBlock) -> impl Fn() -> BlockReport + use<D> {
        self.blocks.push(Block {
            indexes: indexes.clone(),
            entries: Vec::new(),
            _charge: self.account.charge(span.bytes()),
        });

        let (disk, dir) = (self.disk.clone(), self.wal_dir.clone());
        move || {
            let read = span.read(&disk, &dir, *indexes.end());
            let result = read.map_err(|error| error.to_string()).and_then(|mut entries| {
                entries.retain(|entry| indexes.contains(&entry.index));
                match entries.iter().find(|entry| is_legacy(entry)) {
                    Some(entry) => Err(format!("entry {} is in a format of etcd 3.5 or older", entry.index)),
                    None => Ok(entries),
                }
            });
            let indexes = indexes.clone();
            BlockReport { indexes, result }
        }
    }

    /// # Errors
    /// Why the entries could not be read. They are discarded.
    pub fn finish_reading(&mut self, BlockReport { indexes, result }: BlockReport) -> Result<(), String> {
        let Some(at) = self.blocks.iter().position(|block| block.indexes == indexes) else {
            return Ok(());
        };
        self.blocks[at].entries = result.inspect_err(|_| {
            self.blocks.swap_remove(at);
            self.stored.discard(*indexes.end());
        })?;
        Ok(())
    }
}

/// Whether the entry may stop a follower, which can be a later release of etcd.
fn is_legacy(entry: &Entry) -> bool {
    let has_request = entry.r#type() == EntryType::EntryNormal && !entry.data.is_empty();
    has_request
        && (v2::is_request(&entry.data) || stops_new_members(&entry.data))
        && !mutant::planted(Bug::ServeV2Requests)
}

impl<D: Disk> Storage for Log<D> {
    fn initial_state(&self) -> Result<(HardState, ConfState), StorageError> {
        self.recent.initial_state()
    }

    fn entries(&self, lo: u64, hi: u64, max_size: u64) -> Result<Vec<Entry>, StorageError> {
        if lo > self.recent_base() || lo < self.first_index() {
            return self.recent.entries(lo, hi, max_size);
        }
        let block = self.blocks.iter().find(|block| block.indexes.contains(&lo));
        let entries = block.and_then(|block| block.entries.get((lo - block.indexes.start()) as usize..));
        let entries = entries.unwrap_or_default().iter();
        Ok(raft::limit_size(entries.take_while(|entry| entry.index < hi), max_size))
    }

    fn term(&self, index: u64) -> Result<u64, StorageError> {
        if index >= self.recent_base() {
            return self.recent.term(index);
        }
        self.stored.term(index).ok_or(StorageError::Compacted)
    }

    fn first_index(&self) -> u64 {
        self.stored.base().min(self.recent_base()) + 1
    }

    fn last_index(&self) -> u64 {
        self.recent.last_index()
    }

    fn snapshot(&self) -> Result<Snapshot, StorageError> {
        self.recent.snapshot()
    }
}
