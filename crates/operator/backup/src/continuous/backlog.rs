//! The segments that wait for the store. They are files, so a recorder that restarts still has them.
//!
//! They are encrypted when they are uploaded, because the key may change while they wait.
//!
//! Invariant: a file with the name of a segment was written completely.
//! It is not synced, so its checksum is compared when it is read.

use crate::Error;
use archive::{Segment, TimelineId};
use planner::ClusterId;
use std::collections::VecDeque;
use std::io::Write;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

pub const BYTES_MAX: u64 = 1 << 30;
/// A segment counts as at least this large, which limits their number and so the memory for their names.
const SEGMENT_BYTES_MIN: u64 = 16 << 10;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Waiting {
    pub timeline: TimelineId,
    /// Describes the file, which is not encrypted.
    pub segment: Segment,
}

impl Waiting {
    fn name(&self) -> String {
        format!("{}_{}", self.timeline, self.segment.name())
    }

    fn parse(name: &str) -> Option<Waiting> {
        let (timeline, segment) = name.split_once('_')?;
        Some(Waiting {
            timeline: TimelineId::parse(timeline)?,
            segment: Segment::parse(segment)?,
        })
    }

    fn size(&self) -> u64 {
        self.segment.bytes.max(SEGMENT_BYTES_MIN)
    }
}

#[derive(Debug, Default)]
pub(super) struct Backlog {
    directory: PathBuf,
    /// Oldest first.
    waiting: VecDeque<Waiting>,
    size: u64,
}

impl Backlog {
    /// Finds the segments that an earlier recorder has left in the directory, and deletes everything else there.
    pub fn open(directory: &Path) -> Result<Backlog, Error> {
        let scan = || {
            let mut builder = std::fs::DirBuilder::new();
            builder.recursive(true).mode(0o700).create(directory)?;
            let mut found = Vec::new();
            for entry in std::fs::read_dir(directory)? {
                let entry = entry?;
                match entry.file_name().to_str().and_then(Waiting::parse) {
                    Some(waiting) => found.push(waiting),
                    None if entry.file_type()?.is_dir() => std::fs::remove_dir_all(entry.path())?,
                    None => std::fs::remove_file(entry.path())?,
                }
            }
            Ok(found)
        };
        let mut found = scan().map_err(Error::unwritable(directory))?;
        found.sort();
        Ok(Backlog {
            directory: directory.to_owned(),
            size: found.iter().map(Waiting::size).sum(),
            waiting: found.into(),
        })
    }

    pub fn push(&mut self, timeline: TimelineId, segment: Segment, file: &[u8]) -> Result<(), Error> {
        let segment = segment.stored_as(file, None);
        let waiting = Waiting { timeline, segment };
        let write = || {
            let mut partial = tempfile::NamedTempFile::new_in(&self.directory)?;
            partial.write_all(file)?;
            partial.persist(self.directory.join(waiting.name()))?;
            Ok(())
        };
        write().map_err(Error::unwritable(&self.directory))?;
        self.size += waiting.size();
        self.waiting.push_back(waiting);
        Ok(())
    }

    pub fn read(&self, waiting: &Waiting) -> Result<Vec<u8>, Error> {
        let path = self.directory.join(waiting.name());
        let uri = path.display().to_string();
        match std::fs::read(&path) {
            Ok(file) if waiting.segment.matches(&file) => Ok(file),
            Ok(_) => Err(Error::Damaged {
                uri,
                what: "its checksum differs from its name".to_owned(),
            }),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Err(Error::Missing { uri }),
            Err(source) => Err(Error::Spool {
                what: "reading",
                path,
                source,
            }),
        }
    }

    pub fn oldest(&self) -> Option<&Waiting> {
        self.waiting.front()
    }

    pub fn newest_of(&self, cluster_id: ClusterId) -> Option<&Waiting> {
        let mut all = self.waiting.iter();
        all.rfind(|waiting| waiting.timeline.cluster_id == cluster_id)
    }

    pub fn remove(&mut self, waiting: &Waiting) {
        if let Some(index) = self.waiting.iter().position(|other| other == waiting) {
            self.waiting.remove(index);
            self.size -= waiting.size();
            // A file that stays is uploaded again after a restart, which does no harm.
            std::fs::remove_file(self.directory.join(waiting.name())).ok();
        }
    }

    pub fn count(&self) -> usize {
        self.waiting.len()
    }

    pub fn is_full(&self) -> bool {
        self.size >= BYTES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(backlog: &mut Backlog, (start, cluster_id): (u64, u64), last: i64) {
        let segment = Segment {
            after: last - 1,
            last,
            ..Segment::default()
        };
        let timeline = TimelineId {
            start,
            cluster_id: ClusterId(cluster_id),
        };
        backlog.push(timeline, segment, &last.to_be_bytes()).unwrap();
    }

    #[test]
    fn a_restart_keeps_the_segments_in_order_and_deletes_other_files() {
        let spool = tempfile::tempdir().unwrap();
        let mut before = Backlog::open(spool.path()).unwrap();
        for (timeline, last) in [((9, 0xf), 8), ((9, 0xf), 9), ((9, 0xf), 10), ((10, 0xa), 2)] {
            push(&mut before, timeline, last);
        }
        before.remove(&before.oldest().unwrap().clone());
        std::fs::write(spool.path().join(".tmp-partial"), "x").unwrap();
        std::fs::create_dir_all(spool.path().join("proof/download")).unwrap();

        let after = Backlog::open(spool.path()).unwrap();
        assert_eq!((&after.waiting, after.size), (&before.waiting, before.size));
        assert_eq!(std::fs::read_dir(spool.path()).unwrap().count(), 3);
        assert_eq!(after.read(after.oldest().unwrap()).unwrap(), 9_i64.to_be_bytes());
        assert_eq!(after.newest_of(ClusterId(0xf)).unwrap().segment.last, 10);
    }

    #[test]
    fn a_file_that_was_cut_short_is_damaged() {
        let spool = tempfile::tempdir().unwrap();
        let mut backlog = Backlog::open(spool.path()).unwrap();
        push(&mut backlog, (1, 1), 5);
        let waiting = backlog.oldest().unwrap();
        std::fs::write(spool.path().join(waiting.name()), "").unwrap();
        assert!(matches!(backlog.read(waiting), Err(Error::Damaged { .. })));
    }
}
