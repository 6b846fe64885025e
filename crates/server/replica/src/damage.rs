//! Classifies the errors that end a member by what they show about its data directory.
//!
//! Invariants:
//! - The class depends on the type of an error, never on its message.
//! - An error that a configuration change or another binary can fix is not damage, because the operator replaces
//!   damaged members.

use std::io;

use state_machine::{ApplyError, EntryError};

use crate::error::{Fatal, OpenError};

/// What is wrong with the data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Damage {
    /// The error has another cause.
    None,
    /// A file is damaged or incomplete.
    Corrupt(Part),
    /// The data belongs to another cluster or member.
    Foreign,
    DiskFull,
}

/// A part of the data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    Database,
    Log,
}

impl Damage {
    /// The value of the field `damage` in a fatal log line. The operator parses it.
    pub fn name(self) -> &'static str {
        match self {
            Damage::None => "none",
            Damage::Corrupt(_) => "corrupt",
            Damage::Foreign => "foreign",
            Damage::DiskFull => "disk-full",
        }
    }

    /// The value of the field `damaged-part` in a fatal log line.
    pub fn part(self) -> Option<&'static str> {
        match self {
            Damage::Corrupt(Part::Database) => Some("database"),
            Damage::Corrupt(Part::Log) => Some("log"),
            Damage::None | Damage::Foreign | Damage::DiskFull => None,
        }
    }

    /// Classifies an error of the database.
    pub fn of_storage(error: &state_machine::Error) -> Damage {
        use state_machine::Error;
        match error {
            Error::StorageCorrupt(_) => Damage::Corrupt(Part::Database),
            Error::DiskFull(_) | Error::StorageFull(_) => Damage::DiskFull,
            _ => Damage::None,
        }
    }

    fn of_io(error: &io::Error) -> Damage {
        if disk::is_full(error) {
            Damage::DiskFull
        } else {
            Damage::None
        }
    }

    fn of_log(error: &wal::Error) -> Damage {
        use wal::Error;
        match error {
            Error::Io { source, .. } => Damage::of_io(source),
            Error::NoSpace { .. } => Damage::DiskFull,
            Error::NoSegment { .. }
            | Error::SequenceGap { .. }
            | Error::Torn { .. }
            | Error::Corrupt { .. }
            | Error::SnapshotMissing { .. }
            | Error::CommitBeyondLog { .. } => Damage::Corrupt(Part::Log),
            Error::Exists { .. }
            | Error::Locked { .. }
            | Error::SnapshotWithoutConfState { .. }
            | Error::Poisoned { .. } => Damage::None,
        }
    }

    fn of_database(error: &state_machine::OpenError) -> Damage {
        use state_machine::OpenError;
        match error {
            OpenError::Storage(error) => Damage::of_storage(error),
            OpenError::Members(_) | OpenError::Record { .. } => Damage::Corrupt(Part::Database),
            OpenError::StorageTooNew { .. } | OpenError::ServerTooOld { .. } => Damage::None,
        }
    }

    fn of_raft(error: &raft::Error) -> Damage {
        use raft::Error;
        match error {
            Error::CommitBeyondLog { .. } | Error::ConflictWithCommitted { .. } | Error::HardStateOutOfRange { .. } => {
                Damage::Corrupt(Part::Log)
            }
            _ => Damage::None,
        }
    }
}

impl OpenError {
    /// What the error shows about the data directory.
    pub fn damage(&self) -> Damage {
        match self {
            OpenError::Io { source, .. } => Damage::of_io(source),
            OpenError::Log(error) => Damage::of_log(error),
            OpenError::Database { source, .. } => Damage::of_database(source),
            OpenError::Raft(error) => Damage::of_raft(error),
            OpenError::DatabaseBehindLog { .. } => Damage::Corrupt(Part::Database),
            OpenError::Metadata { .. } | OpenError::DatabaseAheadOfLog { .. } | OpenError::LogMissing { .. } => {
                Damage::Corrupt(Part::Log)
            }
            OpenError::OtherIdentity { .. } | OpenError::ForeignDatabase { .. } => Damage::Foreign,
            OpenError::NotInInitialCluster { .. }
            | OpenError::LogElsewhere { .. }
            | OpenError::TooManyLearners { .. }
            | OpenError::LostPromotions { .. }
            | OpenError::NoData { .. }
            | OpenError::V2Keys { .. }
            | OpenError::LogDirectoryInUse { .. }
            | OpenError::ForcedWithoutVote { .. } => Damage::None,
        }
    }
}

impl Fatal {
    /// What the error shows about the data directory.
    pub fn damage(&self) -> Damage {
        match self {
            Fatal::Io { source, .. } => Damage::of_io(source),
            Fatal::Log(error) => Damage::of_log(error),
            Fatal::Storage(error) | Fatal::State(ApplyError::Storage { error, .. }) => Damage::of_storage(error),
            Fatal::Database { source, .. } => Damage::of_database(source),
            Fatal::Raft(error) => Damage::of_raft(error),
            Fatal::Uncommitted { is_disk_full: true } => Damage::DiskFull,
            Fatal::Uncommitted { is_disk_full: false } | Fatal::V2Keys(_) => Damage::None,
            Fatal::ReceivedDatabase { .. } => Damage::Corrupt(Part::Database),
            Fatal::State(ApplyError::Entry {
                reason: EntryError::Gap { .. },
                ..
            }) => Damage::Corrupt(Part::Log),
            // The entry has a valid checksum, so every member has the same one.
            Fatal::State(ApplyError::Entry { .. }) | Fatal::OutOfOrder { .. } => Damage::None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use disk::{Disk, File, MemoryDisk, Open};
    use state_machine::{Config, StateMachine};

    use super::*;

    #[test]
    fn io_errors_are_damage_only_on_a_full_disk() {
        for (kind, damage) in [
            (io::ErrorKind::StorageFull, Damage::DiskFull),
            (io::ErrorKind::QuotaExceeded, Damage::DiskFull),
            (io::ErrorKind::PermissionDenied, Damage::None),
        ] {
            let path = Path::new("crc mismatch");
            assert_eq!(OpenError::io("creating", path)(kind.into()).damage(), damage);
            let sync = wal::Error::Io {
                operation: "syncing",
                path: path.into(),
                source: kind.into(),
            };
            assert_eq!(Fatal::Log(sync).damage(), damage);
        }
    }

    #[test]
    fn locked_database_is_not_corrupt() {
        let (disk, path) = (MemoryDisk::new(0), Path::new("/db"));
        let damage = || Damage::of_database(&StateMachine::open(disk.clone(), path, Config::default()).unwrap_err());
        let running = StateMachine::open(disk.clone(), path, Config::default()).unwrap();
        assert_eq!(damage(), Damage::None);
        drop(running);
        disk.open(path, Open::Write)
            .unwrap()
            .write_all_at(&[1; 8192], 0)
            .unwrap();
        assert_eq!(damage(), Damage::Corrupt(Part::Database));
    }
}
