//! Contents of an in-memory file. Blocks are sparse and shared between copies until modified.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Random;

const BLOCK: u64 = 4096;
/// Disks write a sector completely or not at all.
const SECTOR: u64 = 512;

/// Missing blocks read as zeros.
#[derive(Debug, Clone, Default)]
pub struct Content {
    len: u64,
    /// Number of reserved bytes from the start of the file.
    reserved: u64,
    blocks: BTreeMap<u64, Arc<[u8; BLOCK as usize]>>,
}

/// A modification of a file.
#[derive(Debug, Clone)]
pub enum Change {
    Write { offset: u64, data: Vec<u8> },
    SetLen(u64),
    Preallocate(u64),
}

/// The effect of a crash on an unsynced sector or change of length.
#[derive(Debug, Clone, Copy)]
pub enum WriteOutcome {
    Written,
    Lost,
    /// Only this many bytes at the start of the sector are new.
    Torn(u64),
    Zeroed,
}

/// Chooses a random outcome.
pub type Draw = fn(&mut Random) -> WriteOutcome;

fn draw(random: &mut Random) -> WriteOutcome {
    match random.below(20) {
        0 => WriteOutcome::Torn(random.next() % SECTOR),
        1 => WriteOutcome::Zeroed,
        2..=10 => WriteOutcome::Lost,
        _ => WriteOutcome::Written,
    }
}

/// Chooses the outcome for a sector that was being written when the power failed. All outcomes are equally likely.
pub fn draw_in_flight(random: &mut Random) -> WriteOutcome {
    match random.below(4) {
        // Prefer the headers of pages and records.
        0 => WriteOutcome::Torn(1 + random.next() % if random.below(2) == 0 { 96 } else { SECTOR - 1 }),
        1 => WriteOutcome::Zeroed,
        2 => WriteOutcome::Lost,
        _ => WriteOutcome::Written,
    }
}

impl Change {
    /// Adds a later write that starts within one of this write's sectors, and returns whether it did. The page cache
    /// holds one version of a sector, so the later bytes cannot reach the disk without the earlier ones.
    pub fn absorb(&mut self, later: &Change) -> bool {
        let (Change::Write { offset, data }, Change::Write { offset: at, data: more }) = (self, later) else {
            return false;
        };
        if at.is_multiple_of(SECTOR) || !(*offset..=*offset + data.len() as u64).contains(at) {
            return false;
        }
        let start = (at - *offset) as usize;
        data.resize(data.len().max(start + more.len()), 0);
        data[start..start + more.len()].copy_from_slice(more);
        true
    }

    /// Keeps a random prefix of a write, or makes any other change a no-op.
    pub fn shorten(&mut self, below: &mut dyn FnMut(usize) -> usize, tears_sectors: bool) {
        match self {
            Change::Write { offset, data } => {
                let len = below(data.len());
                let torn = if tears_sectors {
                    0
                } else {
                    (*offset + len as u64) % SECTOR
                };
                data.truncate(len.saturating_sub(torn as usize));
            }
            Change::SetLen(_) | Change::Preallocate(_) => {
                *self = Change::Write {
                    offset: 0,
                    data: Vec::new(),
                }
            }
        }
    }
}

impl Content {
    pub fn len(&self) -> u64 {
        self.len
    }

    /// Allocated bytes.
    pub fn allocated(&self) -> u64 {
        let beyond = self.blocks.range(self.reserved.div_ceil(BLOCK)..).count() as u64;
        self.reserved.next_multiple_of(BLOCK) + beyond * BLOCK
    }

    /// Additional bytes that a change would allocate.
    pub fn growth(&self, change: &Change) -> u64 {
        match change {
            Change::Write { data, .. } if data.is_empty() => 0,
            Change::Write { offset, data } => {
                let reserved = self.reserved.div_ceil(BLOCK);
                let blocks = offset / BLOCK..(offset + data.len() as u64).div_ceil(BLOCK);
                blocks
                    .filter(|block| *block >= reserved && !self.blocks.contains_key(block))
                    .count() as u64
                    * BLOCK
            }
            Change::SetLen(_) => 0,
            Change::Preallocate(len) => {
                let after = Content {
                    reserved: self.reserved.max(*len),
                    ..self.clone()
                };
                after.allocated() - self.allocated()
            }
        }
    }

    pub fn read(&self, buf: &mut [u8], offset: u64) -> usize {
        let n = self.len.saturating_sub(offset).min(buf.len() as u64) as usize;
        let mut done = 0;
        while done < n {
            let at = offset + done as u64;
            let (block, within) = (at / BLOCK, (at % BLOCK) as usize);
            let step = (n - done).min(BLOCK as usize - within);
            match self.blocks.get(&block) {
                Some(block) => buf[done..done + step].copy_from_slice(&block[within..within + step]),
                None => buf[done..done + step].fill(0),
            }
            done += step;
        }
        n
    }

    pub fn write(&mut self, data: &[u8], offset: u64) {
        let mut done = 0;
        while done < data.len() {
            let at = offset + done as u64;
            let (block, within) = (at / BLOCK, (at % BLOCK) as usize);
            let step = (data.len() - done).min(BLOCK as usize - within);
            let block = self
                .blocks
                .entry(block)
                .or_insert_with(|| Arc::new([0; BLOCK as usize]));
            Arc::make_mut(block)[within..within + step].copy_from_slice(&data[done..done + step]);
            done += step;
        }
        if !data.is_empty() {
            self.len = self.len.max(offset + data.len() as u64);
        }
    }

    /// Overwrites about half of the blocks with data of other files.
    pub fn overwrite_randomly(&mut self, random: &mut dyn FnMut() -> u64) {
        let len = self.len;
        for (number, block) in &mut self.blocks {
            if number * BLOCK < len && random().is_multiple_of(2) {
                let byte = (random() % 255) as u8 + 1;
                Arc::make_mut(block)[..(len - number * BLOCK).min(BLOCK) as usize].fill(byte);
            }
        }
    }

    fn set_len(&mut self, len: u64) {
        if len < self.len {
            self.blocks.split_off(&len.div_ceil(BLOCK));
            if let Some(last) = self.blocks.get_mut(&(len / BLOCK)) {
                Arc::make_mut(last)[(len % BLOCK) as usize..].fill(0);
            }
            self.reserved = self.reserved.min(len);
        }
        self.len = len;
    }

    pub fn apply(&mut self, change: &Change) {
        match change {
            Change::Write { offset, data } => self.write(data, *offset),
            Change::SetLen(len) => self.set_len(*len),
            Change::Preallocate(len) => {
                self.reserved = self.reserved.max(*len);
                self.len = self.len.max(*len);
            }
        }
    }

    /// Applies the part of a change that survives a crash. `outcome` is called for each sector of a write, or once for
    /// any other change, with the default random choice as its argument.
    pub fn survive(&mut self, change: &Change, mut outcome: impl FnMut(Draw) -> WriteOutcome) {
        let Change::Write { offset, data } = change else {
            match outcome(draw) {
                WriteOutcome::Written => self.apply(change),
                WriteOutcome::Lost | WriteOutcome::Torn(_) | WriteOutcome::Zeroed => {}
            }
            return;
        };
        let mut done = 0;
        while done < data.len() {
            let at = offset + done as u64;
            let step = (data.len() - done).min((SECTOR - at % SECTOR) as usize);
            let sector = &data[done..done + step];
            match outcome(draw) {
                WriteOutcome::Written => self.write(sector, at),
                WriteOutcome::Lost => {}
                WriteOutcome::Torn(bytes) => self.write(&sector[..step.min(bytes as usize)], at),
                WriteOutcome::Zeroed => self.write(&vec![0; step], at),
            }
            done += step;
        }
    }
}
