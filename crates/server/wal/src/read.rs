//! Reads the records of a log.
//!
//! Invariants:
//! - A later entry with the same index replaces the earlier one and all entries after it. This is an uncommitted tail
//!   that a new leader has overwritten.
//! - A snapshot from the leader replaces the whole log, including the entries with a higher index.
//! - All segments carry the same metadata, so a segment of another member or cluster is rejected.

use std::path::Path;

use bytes::Bytes;
use disk::{Disk, File, Open};
use mutant::Bug;
use prost::Message;
use proto::raftpb::{Entry, EntryType, HardState};
use proto::walpb;

use crate::Error;
use crate::catalog::{Catalog, Change, Span};
use crate::names::{consecutive, pair_name, segments, segments_from};
use crate::record::{Decoder, Kind, Segment};
use crate::repair::lock;

/// The contents of a log after the snapshot that it was opened at.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Contents {
    /// The metadata repeated in each segment. etcd stores the node id and cluster id here.
    pub metadata: Bytes,
    /// The last hard state, or zeros.
    pub hard_state: HardState,
    /// The entries after the snapshot, without gaps.
    pub entries: Vec<Entry>,
}

/// The result of reading all records.
#[derive(Debug, Default)]
pub(crate) struct Scan {
    pub contents: Contents,
    pub last_entry: u64,
    pub catalog: Catalog,
    /// All snapshot records, in order.
    pub snapshots: Vec<walpb::Snapshot>,
    /// End of the records in the last segment, and the running checksum there.
    pub end: u64,
    pub crc: u32,
    /// The running checksum at the start of the last segment.
    pub first_crc: u32,
    /// Set if the record at `end` is incomplete.
    pub torn: Option<Error>,
}

impl Scan {
    fn has_record_of(&self, snapshot: &walpb::Snapshot) -> bool {
        let mut records = self.snapshots.iter();
        records.any(|record| record.index() == snapshot.index() && record.term() == snapshot.term())
    }
}

/// Decides whether a snapshot has replaced the entries after its index. They stay in the file, and only the next entry
/// overwrites them.
#[derive(Debug, Default)]
struct Replacement {
    /// The log has an entry of another term at the snapshot's index.
    is_conflict: bool,
    /// The snapshot was recorded during that conflict, and the entries after its index are still the old ones.
    has_stale_entries: bool,
}

impl Replacement {
    fn entry(&mut self, entry: &Entry, start: &walpb::Snapshot) {
        if entry.index <= start.index() {
            self.is_conflict = entry.index == start.index() && entry.term != start.term();
        }
        self.has_stale_entries &= entry.index - 1 > start.index();
    }

    fn snapshot(&mut self, record: &walpb::Snapshot, start: &walpb::Snapshot) {
        self.has_stale_entries |= self.is_conflict && record.index() == start.index();
    }

    fn commit(&mut self, commit: u64, start: &walpb::Snapshot) {
        // From here on the log continues the snapshot, so a second record of it replaces nothing.
        self.is_conflict &= commit < start.index();
        // `--force-new-cluster` of earlier releases has committed such entries, and the database has them.
        self.has_stale_entries &= commit <= start.index();
    }
}

/// Like [`scan`], but keeps no entries.
pub(crate) fn scan_without_entries<F: File>(segments: &[Segment<F>]) -> Result<Scan, Error> {
    let after_all = walpb::Snapshot {
        index: Some(u64::MAX),
        ..walpb::Snapshot::default()
    };
    scan(segments, &after_all)
}

/// Reads all records. An incomplete tail is reported in the result, any other problem is an error.
/// Only the entries that follow `snapshot` are kept.
fn scan<F: File>(segments: &[Segment<F>], snapshot: &walpb::Snapshot) -> Result<Scan, Error> {
    let start = snapshot.index();
    let mut replacement = Replacement::default();
    let mut decoder = Decoder::new(segments)?;
    let mut scan = Scan::default();
    let mut metadata: Option<Bytes> = None;
    let numbers: Vec<_> = segments.iter().map(Segment::numbers).collect();
    let entries = &mut scan.contents.entries;
    loop {
        let record = match decoder.next() {
            Ok(Some(record)) => record,
            Ok(None) => break,
            Err(error @ Error::Torn { .. }) => {
                scan.torn = Some(error);
                break;
            }
            Err(error) => return Err(error),
        };

        let undecodable =
            |decoder: &Decoder<F>, error| decoder.corrupt(record.offset, format!("{:?}: {error}", record.kind));
        // The checksum covers the data of a record but not its type, so each record must be plausible for its type.
        // Metadata comes first in every segment and nowhere else. Entries and hard states are checked below.
        if record.first != (record.kind == Kind::Metadata) {
            return Err(decoder.corrupt(record.offset, format!("unexpected {:?} record", record.kind)));
        }

        match record.kind {
            Kind::Entry => {
                let entry = Entry::decode(record.data.clone()).map_err(|error| undecodable(&decoder, error))?;
                if !is_valid(&entry) {
                    return Err(decoder.corrupt(record.offset, "invalid entry"));
                }
                scan.last_entry = entry.index;
                let bytes = record.offset..decoder.offset();
                let span = Span::of(&entry, numbers[decoder.current()], bytes, record.previous_crc);
                scan.catalog.apply(Change::Entries(span));
                replacement.entry(&entry, snapshot);
                if entry.index > start {
                    let position = entry.index - start - 1;
                    if position > entries.len() as u64 {
                        let reason = format!("entry {} follows entry {}", entry.index, start + entries.len() as u64);
                        return Err(decoder.corrupt(record.offset, reason));
                    }
                    // A repeated index means that a new leader has overwritten the uncommitted tail.
                    entries.truncate(position as usize);
                    entries.push(entry);
                } else {
                    // This entry is not kept, but it still overwrites all entries with a higher index. Those stale
                    // entries would otherwise follow the snapshot at `start`, which has a later term.
                    entries.clear();
                }
            }
            Kind::State => {
                scan.contents.hard_state =
                    HardState::decode(record.data.clone()).map_err(|error| undecodable(&decoder, error))?;
                if scan.contents.hard_state.term == 0 {
                    return Err(decoder.corrupt(record.offset, "hard state without a term"));
                }
                replacement.commit(scan.contents.hard_state.commit, snapshot);
            }
            Kind::Metadata => match &metadata {
                // Different metadata means that the segment belongs to another member or cluster.
                Some(first) if *first != record.data => {
                    return Err(decoder.corrupt(record.offset, "the metadata differs from that of the previous file"));
                }
                _ => metadata = Some(record.data),
            },
            Kind::Snapshot => {
                let recorded =
                    walpb::Snapshot::decode(record.data.clone()).map_err(|error| undecodable(&decoder, error))?;
                replacement.snapshot(&recorded, snapshot);
                scan.catalog.apply(Change::snapshot(&recorded));
                scan.snapshots.push(recorded);
            }
            Kind::Crc => unreachable!("the decoder does not return checksum records"),
        }
    }

    if replacement.has_stale_entries && !mutant::planted(Bug::KeepEntriesReplacedBySnapshot) {
        entries.clear();
    }
    scan.contents.metadata = metadata.unwrap_or_default();
    (scan.end, scan.crc, scan.first_crc) = (decoder.offset(), decoder.crc(), decoder.first_crc());
    Ok(scan)
}

/// Whether etcd can have written this entry.
pub(crate) fn is_valid(entry: &Entry) -> bool {
    let has_valid_type = match entry.r#type() {
        EntryType::EntryNormal => entry.r#type == 0,
        EntryType::EntryConfChange => !entry.data.is_empty(),
        EntryType::EntryConfChangeV2 => false,
    };
    has_valid_type && entry.term != 0 && entry.index != 0
}

/// Checks that the snapshot `start` has a record and that the commit index is within the log.
pub(crate) fn check(scan: &Scan, dir: &Path, start: &walpb::Snapshot) -> Result<(), Error> {
    let (index, term) = (start.index(), start.term());
    if !scan.has_record_of(start) {
        return Err(Error::SnapshotMissing {
            dir: dir.to_owned(),
            index,
            term,
        });
    }
    let last = index + scan.contents.entries.len() as u64;
    let commit = scan.contents.hard_state.commit;
    if commit > last {
        return Err(Error::CommitBeyondLog {
            dir: dir.to_owned(),
            commit,
            last,
        });
    }
    Ok(())
}

/// Open segments, and their records.
type Scanned<F> = (Vec<Segment<F>>, Scan);

/// Opens and reads the segments from the one with the record of `start` on. Those opened for writing are locked.
pub(crate) fn scan_from<D: Disk>(
    disk: &D,
    dir: &Path,
    start: &walpb::Snapshot,
    mode: Open,
) -> Result<Scanned<D::File>, Error> {
    let read = |names| {
        let segments = open_named(disk, dir, names, mode)?;
        if mode == Open::Write {
            segments
                .iter()
                .try_for_each(|segment| lock(&segment.file, &segment.path))?;
        }
        let scan = scan(&segments, start)?;
        Ok::<_, Error>((segments, scan))
    };
    let (opened, scan) = read(segments_from(disk, dir, start.index())?)?;
    if scan.has_record_of(start) {
        return Ok((opened, scan));
    }
    // Earlier releases could name a segment after an index below that of a snapshot in the one before.
    drop((opened, scan));
    read(consecutive(dir, segments(disk, dir)?)?)
}

fn open_named<D: Disk>(
    disk: &D,
    dir: &Path,
    names: Vec<(u64, u64)>,
    mode: Open,
) -> Result<Vec<Segment<D::File>>, Error> {
    let open = |(sequence, first)| {
        let path = dir.join(pair_name(sequence, first, ".wal"));
        let file = disk.open(&path, mode).map_err(Error::io("opening", &path))?;
        Ok(Segment { path, file })
    };
    names.into_iter().map(open).collect()
}

/// Reads a log without locking or changing it. Like `etcdutl`, it ignores an incomplete tail.
pub fn read<D: Disk>(disk: &D, dir: &Path, start: &walpb::Snapshot) -> Result<Contents, Error> {
    let (_, scan) = scan_from(disk, dir, start, Open::Read)?;
    check(&scan, dir, start)?;
    Ok(scan.contents)
}

/// The snapshot records of a log, oldest first.
#[derive(Debug)]
pub struct SnapshotRecords {
    /// Those up to the persisted commit index.
    pub valid: Vec<walpb::Snapshot>,
    /// Snapshots from a leader whose commit index a crash has lost.
    pub uncommitted: Vec<walpb::Snapshot>,
    /// The entries that were found on the way.
    pub catalog: Catalog,
}

/// The snapshot records up to the persisted commit index, oldest first.
pub fn valid_snapshots<D: Disk>(disk: &D, dir: &Path) -> Result<Vec<walpb::Snapshot>, Error> {
    Ok(snapshot_records(disk, dir)?.valid)
}

/// Reads the snapshot records of all segments.
pub fn snapshot_records<D: Disk>(disk: &D, dir: &Path) -> Result<SnapshotRecords, Error> {
    let all = segments(disk, dir)?;
    if all.is_empty() {
        return Err(Error::NoSegment {
            dir: dir.to_owned(),
            index: 0,
        });
    }
    let segments = open_named(disk, dir, all, Open::Read)?;
    let scan = scan_without_entries(&segments)?;
    let commit = scan.contents.hard_state.commit;
    let mut records = scan.snapshots;
    // A snapshot from the leader can be recorded before an older one of the member itself.
    records.sort_by_key(walpb::Snapshot::index);
    let (valid, uncommitted) = records.into_iter().partition(|record| record.index() <= commit);
    Ok(SnapshotRecords {
        valid,
        uncommitted,
        catalog: scan.catalog,
    })
}
