//! Writes a replica's log, on a thread of its own.
//!
//! Invariants:
//! - Jobs are written in order, and reported only after one sync that covers them all.
//! - A snapshot is recorded in this order: `.snap` file durable, record in the log durable, then what depends on it. A
//!   restart in between finds either the old snapshot or the new one, complete.
//! - A snapshot record is valid once the log has a commit index that reaches it. That index is written right after the
//!   record at the latest, before any entry that follows the snapshot. Records never go back to an older snapshot.
//! - Any failure is fatal: the writer must not be used after one. The exception is a full disk: the same jobs are
//!   written again later.

use std::sync::Arc;

use disk::Disk;
use mutant::Bug;
use mutant::failpoint::{self, Point};
use proto::raftpb::{Entry, HardState, Message, Snapshot};
use proto::walpb;
use wal::{Change, Snapshotter, Wal};

use crate::config::Config;
use crate::error::Fatal;
use crate::observer::{Observer, Work, observe};

/// Data to make durable.
#[derive(Debug, Default)]
pub struct PersistJob {
    /// Counts jobs from 1 without gaps.
    pub(crate) number: u64,
    /// A snapshot from the leader; replaces the log up to it.
    pub(crate) received: Option<Snapshot>,
    pub(crate) hard_state: HardState,
    pub(crate) entries: Vec<Entry>,
    /// A snapshot of this member's own state, whose database is durable; the log before it is released.
    pub(crate) own: Option<Snapshot>,
    /// Syncs the log even if only the commit index has changed.
    pub(crate) must_sync: bool,
    /// Messages to raft and to peers that must wait until the job is durable.
    pub(crate) responses: Vec<Message>,
    /// Replaces that of earlier jobs.
    pub(crate) hold: Option<Hold>,
}

/// Obsolete segments that followers need.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Hold {
    /// The sequence number of the first one.
    pub segment: u64,
    /// They are removed anyway if the volume has less room than this.
    pub reserve_bytes: u64,
}

impl PersistJob {
    /// Approximate size of the entries in bytes.
    pub fn size(&self) -> usize {
        self.entries.iter().map(|entry| entry.data.len() + 32).sum()
    }

    /// The index of the own snapshot in this job.
    pub fn own_snapshot(&self) -> Option<u64> {
        self.own.as_ref().map(index_of)
    }
}

/// What waits for the log writer.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LogQueue {
    /// The jobs that it has reported so far, and the others with the size of their entries.
    pub persisted: u64,
    pub jobs: u64,
    pub bytes: u64,
    /// Jobs and responses that are durable, and wait until a received database is loaded.
    pub delayed: usize,
}

/// Jobs that are durable, for [`crate::Input::Persisted`].
#[derive(Debug)]
pub struct PersistReport {
    pub(crate) jobs: Vec<PersistJob>,
    pub(crate) changes: Vec<Change>,
}

#[derive(Debug)]
pub struct LogWriter<D: Disk> {
    wal: Wal<D>,
    snapshotter: Snapshotter<D>,
    segments_max: usize,
    /// As of the last sync.
    segments_in_use: usize,
    hold: Option<Hold>,
    /// The first held segment at the last purge.
    purged_for: Option<u64>,
    snapshots_max: usize,
    observer: Option<Arc<dyn Observer>>,
    /// Index of the newest snapshot that was recorded.
    recorded: u64,
    /// Written data is not synced yet.
    sync_due: bool,
    /// Jobs of the current batch that are in the log already.
    written: usize,
}

impl<D: Disk> LogWriter<D> {
    pub(crate) fn new(wal: Wal<D>, snapshotter: Snapshotter<D>, config: &Config) -> LogWriter<D> {
        let all_if_zero = |most: usize| if most == 0 { usize::MAX } else { most };
        LogWriter {
            segments_in_use: wal.segments_in_use(),
            wal,
            snapshotter,
            segments_max: all_if_zero(config.log_segments_max),
            hold: None,
            purged_for: None,
            snapshots_max: all_if_zero(config.snapshots_max),
            observer: config.observer.clone(),
            recorded: 0,
            sync_due: false,
            written: 0,
        }
    }

    /// Writes and syncs jobs, which must follow the previous ones, and takes them. [`LogWriter::write`] and
    /// [`LogWriter::sync`] are its two halves.
    ///
    /// # Errors
    /// The member must stop, unless [`Fatal::is_no_space`]: then call this again with the same jobs once there is
    /// space.
    pub fn persist(&mut self, jobs: &mut Vec<PersistJob>) -> Result<PersistReport, Fatal> {
        self.write(jobs)?;
        self.sync(jobs)
    }

    /// Writes jobs without making them durable. Returns whether a sync is due.
    ///
    /// # Errors
    /// As [`LogWriter::persist`].
    pub fn write(&mut self, jobs: &[PersistJob]) -> Result<bool, Fatal> {
        let result = self.write_jobs(jobs);
        self.make_space(&result)?;
        result
    }

    fn write_jobs(&mut self, jobs: &[PersistJob]) -> Result<bool, Fatal> {
        // After a full disk, the same batch is retried. Its first jobs may be in the log already.
        for job in jobs.iter().skip(self.written) {
            let mut due = self.sync_due || job.must_sync;
            self.hold = job.hold;
            if let Some(snapshot) = &job.received {
                if mutant::planted(Bug::StoreHardStateBeforeSnapshot) {
                    self.wal.append(&job.hard_state, &[])?;
                    self.wal.sync()?;
                }
                failpoint::reach(Point::BeforeSaveSnapshot);
                self.save_snapshot(snapshot)?;
                failpoint::reach(Point::AfterSaveSnapshot);
                // The commit index makes the snapshot's record valid, so it is written before the entries that follow.
                // Otherwise a power cut between the two would leave a gap in the log.
                let hard_state = HardState {
                    commit: index_of(snapshot),
                    ..job.hard_state
                };
                self.wal.append(&hard_state, &[])?;
            }

            failpoint::reach(Point::BeforeLogWrite);
            due |= self.wal.append(&job.hard_state, &job.entries)?;
            if let Some(snapshot) = &job.received {
                // The hard state must be durable before the segments with the old one are removed (etcd #10219).
                self.wal.sync()?;
                self.release_before(snapshot)?;
                failpoint::reach(Point::AfterLogRelease);
            }

            // On a slow disk, a newer snapshot from the leader may have been recorded first.
            if let Some(snapshot) = job.own.as_ref().filter(|own| index_of(own) > self.recorded) {
                self.save_snapshot(snapshot)?;
                self.release_before(snapshot)?;
                // This removes the databases that raft did not use. One that is still to be loaded is newer than this
                // snapshot.
                self.snapshotter.remove_databases_before(index_of(snapshot))?;
            }

            self.sync_due = due;
            self.written += 1;
        }
        Ok(self.sync_due)
    }

    /// Makes all written jobs durable and takes them; `jobs` are those since the last sync.
    ///
    /// # Errors
    /// As [`LogWriter::persist`].
    pub fn sync(&mut self, jobs: &mut Vec<PersistJob>) -> Result<PersistReport, Fatal> {
        if self.sync_due && !mutant::planted(Bug::ReportPersistedBeforeSync) {
            let result = self.wal.sync().map_err(Fatal::from);
            self.make_space(&result)?;
            result?;
            self.sync_due = false;
            failpoint::reach(Point::AfterLogSync);
        } else {
            // Until the next database commit, only this commit index tells a restore which entries to replay.
            self.wal.write_pending()?;
        }

        // A new segment takes the place of an obsolete one at once, so that the log has a fixed size.
        let has_grown = std::mem::replace(&mut self.segments_in_use, self.wal.segments_in_use()) < self.segments_in_use;
        if has_grown || self.purged_for != self.hold.map(|hold| hold.segment) {
            self.purge_segments()?;
        }

        self.written = 0;
        Ok(PersistReport {
            jobs: std::mem::take(jobs),
            changes: self.wal.take_changes(),
        })
    }

    fn purge_segments(&mut self) -> Result<(), Fatal> {
        let has_room = |hold: &Hold| {
            self.wal.free_bytes().is_ok_and(|bytes| bytes >= hold.reserve_bytes)
                || mutant::planted(Bug::HoldLogWithoutRoom)
        };
        let held = self.hold.filter(has_room).map_or(u64::MAX, |hold| hold.segment);
        self.wal.purge_before(held, self.segments_max)?;
        self.purged_for = self.hold.map(|hold| hold.segment);
        Ok(())
    }

    /// If the disk is full, removes the log before the last snapshot, which is kept only for followers and people.
    fn make_space<T>(&mut self, result: &Result<T, Fatal>) -> Result<(), Fatal> {
        let is_full = matches!(result, Err(fatal) if fatal.is_no_space());
        if is_full && self.segments_max != usize::MAX {
            self.wal.purge(0)?;
        }
        Ok(())
    }

    /// Syncs what was written without a sync, before the process exits.
    pub fn close(self) -> Result<(), Fatal> {
        Ok(self.wal.close()?)
    }

    fn save_snapshot(&mut self, snapshot: &Snapshot) -> Result<(), Fatal> {
        let observer = self.observer.as_deref();
        observe(observer, Work::SaveSnapshot, || {
            self.snapshotter.save(snapshot)?;
            let metadata = snapshot.metadata.clone().unwrap_or_default();
            self.wal.save_snapshot(&walpb::Snapshot {
                index: Some(metadata.index),
                term: Some(metadata.term),
                conf_state: metadata.conf_state,
            })?;
            self.recorded = index_of(snapshot);
            Ok(())
        })
    }

    fn release_before(&mut self, snapshot: &Snapshot) -> Result<(), Fatal> {
        self.wal.release_to(index_of(snapshot));
        self.purge_segments()?;
        self.snapshotter.purge(self.snapshots_max)?;
        Ok(())
    }
}

/// The last entry that a snapshot includes.
pub(crate) fn index_of(snapshot: &Snapshot) -> u64 {
    snapshot.metadata.as_ref().map_or(0, |metadata| metadata.index)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use disk::{MemoryDisk, Open};
    use proto::raftpb::{ConfState, SnapshotMetadata};
    use wal::valid_snapshots;

    use super::*;

    const LOG: &str = "/data/member/wal";

    fn entry(index: u64, bytes: usize) -> Entry {
        Entry {
            term: 1,
            index,
            data: vec![7; bytes].into(),
            ..Entry::default()
        }
    }

    fn snapshot(index: u64) -> Snapshot {
        let metadata = SnapshotMetadata {
            conf_state: Some(ConfState {
                voters: vec![1],
                ..ConfState::default()
            }),
            index,
            term: 1,
        };
        Snapshot {
            data: "{}".into(),
            metadata: Some(metadata),
        }
    }

    fn state(commit: u64) -> HardState {
        HardState {
            term: 1,
            vote: 1,
            commit,
        }
    }

    /// A writer whose log ends at entry 16.
    fn writer(disk: &MemoryDisk) -> LogWriter<MemoryDisk> {
        let snap = Path::new("/data/member/snap");
        disk.create_dir_all(snap).unwrap();
        disk.sync_dir(Path::new("/data/member")).unwrap();
        let entries: Vec<Entry> = (1..=16).map(|index| entry(index, 20)).collect();
        let wal = Wal::create_with(disk, Path::new(LOG), b"metadata", &state(12), &entries).unwrap();
        LogWriter::new(wal, Snapshotter::new(disk.clone(), snap), &Config::default())
    }

    /// The snapshot and the entries that a restart finds.
    fn found(disk: &MemoryDisk) -> Result<(u64, Vec<u64>), wal::Error> {
        let newest = valid_snapshots(disk, Path::new(LOG))?.pop().unwrap_or_default();
        let (_, contents) = Wal::open_or_repair(disk, Path::new(LOG), &newest)?;
        Ok((
            newest.index(),
            contents.entries.iter().map(|entry| entry.index).collect(),
        ))
    }

    #[test]
    fn skips_own_snapshot_older_than_received_one() {
        let disk = MemoryDisk::new(1);
        let mut writer = writer(&disk);
        let received = PersistJob {
            received: Some(snapshot(17)),
            hard_state: state(17),
            ..PersistJob::default()
        };
        let own = PersistJob {
            own: Some(snapshot(12)),
            ..PersistJob::default()
        };
        let next = PersistJob {
            entries: vec![entry(18, 20)],
            ..PersistJob::default()
        };
        writer.persist(&mut vec![received, own, next]).unwrap();
        drop(writer);
        disk.crash();
        assert_eq!(found(&disk).unwrap(), (17, vec![18]));
    }

    #[test]
    fn next_snapshot_deletes_unused_received_databases() {
        let disk = MemoryDisk::new(1);
        let mut writer = writer(&disk);
        let (old, new) = (
            writer.snapshotter.database_path(11),
            writer.snapshotter.database_path(13),
        );
        for path in [&old, &new] {
            disk.open(path, Open::CreateNew).unwrap();
        }
        let own = PersistJob {
            own: Some(snapshot(12)),
            ..PersistJob::default()
        };
        writer.persist(&mut vec![own]).unwrap();
        assert!(disk.open(&old, Open::Read).is_err());
        assert!(disk.open(&new, Open::Read).is_ok());
    }

    #[test]
    fn received_snapshot_survives_power_cut_at_any_write() {
        let mut outcomes = std::collections::BTreeSet::new();
        for seed in 0..60 {
            for at in 0.. {
                let disk = MemoryDisk::new(seed);
                disk.set_tear_sectors(false);
                let mut writer = writer(&disk);
                disk.cut_power_at(disk.operations() + at);
                let job = PersistJob {
                    received: Some(snapshot(17)),
                    hard_state: state(18),
                    entries: vec![entry(18, 700), entry(19, 700)],
                    ..PersistJob::default()
                };
                let result = writer.persist(&mut vec![job]);
                drop(writer);
                disk.crash();
                let (start, entries) = found(&disk).unwrap_or_else(|error| panic!("seed {seed}, call {at}: {error}"));
                outcomes.insert((start, entries.len()));
                if result.is_ok() {
                    break;
                }
            }
        }
        // Nothing of the job, only the snapshot, or everything.
        assert!(outcomes.contains(&(0, 16)) && outcomes.contains(&(17, 0)) && outcomes.contains(&(17, 2)));
    }
}
