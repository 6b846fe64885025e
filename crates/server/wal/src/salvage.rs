//! Reads what is left of a damaged log, and continues behind damage.
//!
//! Invariants:
//! - Nothing is written or locked. One segment is in memory at a time; of an entry, only the position is kept.
//! - Every record that is used has a valid checksum. The first record behind damage only provides the running checksum.
//! - Lost records may have overwritten earlier entries. A commit index therefore applies only to the entries of its own
//!   *run*: the records between two damaged places, or two snapshots from a leader.

use std::path::{Path, PathBuf};

use bytes::{Buf, Bytes};
use disk::{Disk, File, Open};
use prost::Message;
use proto::raftpb::{Entry, HardState};
use proto::walpb;

use crate::Error;
use crate::names::{pair_name, segments};
use crate::read::is_valid;
use crate::record::{FRAME_HEADER, Kind, padding_byte, split_length};

/// Segments have about 64 MB. The rest of a longer file counts as damage.
const SEGMENT_BYTES_MAX: u64 = 1 << 30;
const BLOCK: usize = 4096;
const HEADER: usize = FRAME_HEADER as usize;

#[derive(Debug, Clone, Copy)]
struct Position {
    term: u64,
    segment: u32,
    offset: u32,
    len: u32,
}

/// Consecutive entries.
#[derive(Debug, Default)]
struct Run {
    first: u64,
    entries: Vec<Position>,
    commit: u64,
}

impl Run {
    fn get(&self, index: u64) -> Option<&Position> {
        self.entries.get(usize::try_from(index.checked_sub(self.first)?).ok()?)
    }
}

/// The readable parts of a log.
#[derive(Debug)]
pub struct DamagedLog<D: Disk> {
    disk: D,
    paths: Vec<PathBuf>,
    runs: Vec<Run>,
    /// Whether the last run can take further records.
    is_open: bool,
    /// Whether an entry that a leader has created was read.
    has_elected: bool,
    /// The metadata of the segments: node id and cluster id.
    pub metadata: Option<Bytes>,
    /// The highest index that a hard state or snapshot record shows to be committed.
    pub commit: u64,
    /// The file and offset at which each damaged part starts.
    pub damage: Vec<(PathBuf, u64)>,
    /// Whether entries may be missing at the end: there is no log, or no entry follows its last damage.
    pub is_end_lost: bool,
    /// Whether the member may have started with data that is not in the log, as it does after a restore.
    pub may_be_restored: bool,
}

impl<D: Disk> DamagedLog<D> {
    /// Reads all segments, and calls `progress` before each. A missing directory is an empty log.
    ///
    /// # Errors
    /// [`Error::Io`] if the directory or a segment cannot be opened.
    pub fn read(disk: &D, dir: &Path, mut progress: impl FnMut(&Path)) -> Result<DamagedLog<D>, Error> {
        let mut log = DamagedLog {
            disk: disk.clone(),
            paths: Vec::new(),
            runs: Vec::new(),
            is_open: false,
            has_elected: false,
            metadata: None,
            commit: 0,
            damage: Vec::new(),
            is_end_lost: true,
            may_be_restored: false,
        };
        if !disk.exists(dir).map_err(Error::io("looking for", dir))? {
            return Ok(log);
        }

        let names = segments(disk, dir)?;
        let mut crc = None;
        for (number, &(sequence, first)) in names.iter().enumerate() {
            let path = dir.join(pair_name(sequence, first, ".wal"));
            progress(&path);
            let data = read_segment(disk, &path)?;
            log.paths.push(path);

            // A gap in the sequence numbers means that a segment is missing.
            if number > 0 && names[number - 1].0.checked_add(1) != Some(sequence) {
                log.damaged(0);
            }
            let end = log.scan(&data, &mut crc);
            let is_empty_or_foreign = end == 0;
            // The last segment ends with preallocated space. Without it, the file was truncated or later ones are
            // missing.
            let is_tail_missing = number + 1 == names.len() && end == data.len();
            if is_empty_or_foreign || is_tail_missing {
                log.damaged(end);
            }
        }
        Ok(log)
    }

    /// The index of the last readable entry; 0 if there is none.
    pub fn last_index(&self) -> u64 {
        self.runs
            .last()
            .map_or(0, |run| run.first + run.entries.len() as u64 - 1)
    }

    /// The indexes of all readable entries, in the order of the log.
    pub fn indexes(&self) -> impl Iterator<Item = u64> + '_ {
        self.runs
            .iter()
            .flat_map(|run| run.first..run.first + run.entries.len() as u64)
    }

    /// The term of an entry, if it is readable.
    pub fn term(&self, index: u64) -> Option<u64> {
        self.find(index).map(|(_, position)| position.term)
    }

    /// Whether an entry is readable and the log proves that it was committed.
    pub fn is_committed(&self, index: u64) -> bool {
        self.find(index).is_some_and(|(run, _)| index <= run.commit)
    }

    /// Returns a reader for entries.
    pub fn reader(&self) -> EntryReader<'_, D> {
        EntryReader { log: self, open: None }
    }

    fn find(&self, index: u64) -> Option<(&Run, &Position)> {
        let run = self.runs[..self.runs.partition_point(|run| run.first <= index)].last()?;
        Some((run, run.get(index)?))
    }

    fn damaged(&mut self, offset: usize) {
        let path = self.paths.last().cloned().unwrap_or_default();
        if self.is_open || self.damage.last().is_none_or(|(last, _)| *last != path) {
            self.damage.push((path, offset as u64));
        }
        (self.is_open, self.is_end_lost) = (false, true);
        // The snapshot record of a restore may be among the lost ones.
        self.may_be_restored |= !self.has_elected;
    }

    /// Reads the records of the last segment in `paths`, and returns their end. `crc` is `None` while the running
    /// checksum is unknown.
    fn scan(&mut self, data: &Bytes, crc: &mut Option<u32>) -> usize {
        let used = used_len(data);
        let mut at = 0;
        let mut is_searching = false;
        while at < used {
            let Some((kind, record, body_end)) = frame(data, at) else {
                // Search for the next frame, which starts at a multiple of the header size.
                if !std::mem::replace(&mut is_searching, true) {
                    self.damaged(at);
                }
                *crc = None;
                at += HEADER;
                continue;
            };
            is_searching = false;

            let content = record.data.unwrap_or_default();
            let is_valid = match (kind, crc.replace(record.crc)) {
                // A segment starts with its only checksum record, which repeats the previous segment's final checksum.
                (Kind::Crc, previous) => at == 0 && previous.is_none_or(|previous| previous == record.crc),
                (_, Some(previous)) => at > 0 && disk::crc::append(previous, &content) == record.crc,
                // The first record after damage cannot be verified. It only provides the running checksum.
                (_, None) => false,
            };

            // A slice would keep the whole segment in memory.
            let copy = || Bytes::copy_from_slice(&content);
            if kind == Kind::Metadata && is_valid && *self.metadata.get_or_insert_with(copy) != content {
                // The segment belongs to another member.
                *crc = None;
                return 0;
            }

            let is_added = is_valid && self.add(kind, body_end - content.len(), content).is_some();
            if !is_added {
                self.damaged(at);
            }
            at = body_end.next_multiple_of(HEADER);
        }
        at.min(data.len())
    }

    /// Adds a record whose content starts at `offset`. Returns `None` if it is malformed, which is possible because the
    /// checksum does not cover the type.
    fn add(&mut self, kind: Kind, offset: usize, content: Bytes) -> Option<()> {
        let open = self.runs.last_mut().filter(|_| self.is_open);
        match kind {
            Kind::Entry => {
                let len = content.len() as u32;
                // No real log reaches index 2^62. The limit keeps arithmetic on indexes from overflowing.
                let entry = Entry::decode(content)
                    .ok()
                    .filter(|entry| is_valid(entry) && entry.index < 1 << 62)?;
                // After damage, no run is open, and the search for a frame may have ended inside a client's value that
                // contains a log. An index that is already committed reveals this: such entries are never written
                // again.
                if !self.is_open && self.runs.last().is_some_and(|run| entry.index <= run.commit) {
                    return None;
                }

                let position = Position {
                    term: entry.term,
                    segment: self.paths.len() as u32 - 1,
                    offset: offset as u32,
                    len,
                };
                self.add_entry(entry.index, position);
            }
            Kind::State => {
                let state = HardState::decode(content).ok().filter(|state| state.term > 0)?;
                self.commit = self.commit.max(state.commit);
                // The commit index covers only the open run: lost records may have overwritten earlier entries.
                if let Some(run) = open {
                    run.commit = run.commit.max(state.commit);
                }
            }
            Kind::Snapshot => {
                let snapshot = walpb::Snapshot::decode(content).ok()?;
                let (index, term) = (snapshot.index(), snapshot.term());
                // A snapshot from the leader replaces the log, whose last entries may never have been committed.
                let replaces = |run: &mut Run| index >= run.first && run.get(index).is_none_or(|own| own.term != term);
                if open.is_some_and(replaces) {
                    self.is_open = false;
                }

                self.commit = self.commit.max(index);
                // The first leader has term 2. Only a restore takes a snapshot before that.
                self.may_be_restored |= term == 1;
            }
            Kind::Metadata | Kind::Crc => {}
        }
        Some(())
    }

    fn add_entry(&mut self, index: u64, position: Position) {
        let continues = self.is_open && index <= self.last_index() + 1;
        // An entry replaces all that have the same or a higher index.
        while self.runs.pop_if(|run| run.first >= index).is_some() {
            self.is_open = false;
        }
        if let Some(run) = self.runs.last_mut() {
            run.entries
                .truncate(usize::try_from(index - run.first).unwrap_or(usize::MAX));
        }
        match self.runs.last_mut() {
            Some(run) if continues && self.is_open => run.entries.push(position),
            _ => self.runs.push(Run {
                first: index,
                entries: vec![position],
                commit: 0,
            }),
        }
        (self.is_open, self.is_end_lost) = (true, false);
        self.has_elected |= position.term > 1;
    }
}

/// Reads the entries of a [`DamagedLog`].
#[derive(Debug)]
pub struct EntryReader<'a, D: Disk> {
    log: &'a DamagedLog<D>,
    open: Option<(u32, D::File)>,
}

impl<D: Disk> EntryReader<'_, D> {
    /// The entry with this index, committed or not. `None` if it is lost.
    pub fn get(&mut self, index: u64) -> Option<Entry> {
        let (_, position) = self.log.find(index)?;
        if self
            .open
            .as_ref()
            .is_none_or(|(segment, _)| *segment != position.segment)
        {
            let file = self
                .log
                .disk
                .open(&self.log.paths[position.segment as usize], Open::Read);
            self.open = Some((position.segment, file.ok()?));
        }
        let mut data = vec![0; position.len as usize];
        self.open
            .as_ref()?
            .1
            .read_exact_at(&mut data, position.offset.into())
            .ok()?;
        Entry::decode(Bytes::from(data))
            .ok()
            .filter(|entry| entry.index == index)
    }
}

/// Unreadable blocks are filled with ones, because zeros would look like the end of the log.
fn read_segment<D: Disk>(disk: &D, path: &Path) -> Result<Bytes, Error> {
    let file = disk.open(path, Open::Read).map_err(Error::io("opening", path))?;
    let len = file.len().map_err(Error::io("reading the length of", path))?;
    let mut data = vec![0; len.min(SEGMENT_BYTES_MAX) as usize];
    if file.read_exact_at(&mut data, 0).is_err() {
        for (block, at) in data.chunks_mut(BLOCK).zip((0..).step_by(BLOCK)) {
            if file.read_exact_at(block, at).is_err() {
                block.fill(0xFF);
            }
        }
    }
    Ok(data.into())
}

/// The length without trailing zeros.
fn used_len(data: &[u8]) -> usize {
    static ZEROS: [u8; BLOCK] = [0; BLOCK];
    let blocks = data.chunks(BLOCK).rposition(|block| *block != ZEROS[..block.len()]);
    let end = blocks.map_or(0, |last| data.len().min((last + 1) * BLOCK));
    data[..end]
        .iter()
        .rposition(|byte| *byte != 0)
        .map_or(0, |last| last + 1)
}

/// Parses the frame at `at` without verifying its checksum. Also returns the end of its body.
fn frame(data: &Bytes, at: usize) -> Option<(Kind, walpb::Record, usize)> {
    let (body, padding) = split_length(data.get(at..at + HEADER)?.get_u64_le());
    let end = (at + HEADER).checked_add(usize::try_from(body).ok()?)?;
    if body == 0 || padding != padding_byte(body) || end > data.len() {
        return None;
    }
    let record = walpb::Record::decode(data.slice(at + HEADER..end)).ok()?;
    Some((Kind::from_number(record.r#type)?, record, end))
}
